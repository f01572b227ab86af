// SHA-256 (FIPS 180-4) and HMAC (RFC 2104), from arrays of bytes to arrays of bytes. Browsers offer their own only over HTTPS and on
// loopback. Only short texts are hashed, never files.

const primes = [];
for (let number = 2; primes.length < 64; number++) if (primes.every((prime) => number % prime !== 0)) primes.push(number);

// The standard defines its constants as the first 32 bits behind the point of the roots of primes.
const fractionBits = (root) => Math.floor((root % 1) * 2 ** 32);
const FIRST_STATE = primes.slice(0, 8).map(Math.sqrt).map(fractionBits);
const ROUND_CONSTANTS = primes.map(Math.cbrt).map(fractionBits);

const rotate = (word, bits) => (word >>> bits) | (word << (32 - bits));

// Mixes a block of 16 words into the 8 words of the state. The letters are those of the standard. `| 0` cuts a sum to 32 bits.
function mix(state, w) {
  for (let t = 16; t < 64; t++) {
    const sigma0 = rotate(w[t - 15], 7) ^ rotate(w[t - 15], 18) ^ (w[t - 15] >>> 3);
    const sigma1 = rotate(w[t - 2], 17) ^ rotate(w[t - 2], 19) ^ (w[t - 2] >>> 10);
    w[t] = (w[t - 16] + sigma0 + w[t - 7] + sigma1) | 0;
  }
  let [a, b, c, d, e, f, g, h] = state;
  for (let t = 0; t < 64; t++) {
    const t1 = h + (rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25)) + ((e & f) ^ (~e & g)) + ROUND_CONSTANTS[t] + w[t];
    const t2 = (rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    [a, b, c, d, e, f, g, h] = [(t1 + t2) | 0, a, b, c, (d + t1) | 0, e, f, g];
  }
  return [a, b, c, d, e, f, g, h].map((word, place) => (word + state[place]) | 0);
}

export function sha256(bytes) {
  // Whole blocks of 64 bytes: the message, the byte 0x80, zeros, and in the last 8 bytes the number of bits of the message.
  const padded = new DataView(new ArrayBuffer(Math.ceil((bytes.length + 9) / 64) * 64));
  new Uint8Array(padded.buffer).set([...bytes, 0x80]);
  padded.setBigUint64(padded.byteLength - 8, BigInt(bytes.length * 8));
  const blockAt = (start) => Array.from({ length: 16 }, (_, word) => padded.getInt32(start + 4 * word));
  let state = FIRST_STATE;
  for (let start = 0; start < padded.byteLength; start += 64) state = mix(state, blockAt(start));
  return state.flatMap((word) => [24, 16, 8, 0].map((bits) => (word >>> bits) & 0xff));
}

export function hmac(key, bytes) {
  const shortKey = key.length > 64 ? sha256(key) : key;
  const masked = (mask) => Array.from({ length: 64 }, (_, place) => (shortKey[place] ?? 0) ^ mask);
  return sha256([...masked(0x5c), ...sha256([...masked(0x36), ...bytes])]);
}
