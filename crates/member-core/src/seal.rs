//! The seal of a secure cluster: only who has its key can write or read gossip (rules: sealed gossip; another gossip key).
//!
//! [`Seal`] is a value beside [`Member`](crate::Member). The caller passes each packet that the member puts out to
//! [`Seal::write`], and each datagram that arrives to [`Seal::read`].
//!
//! A seal begins with the magic `LS`, a version, the number of the key (4 bytes), and 24 random bytes that are never used
//! twice. Then follows the packet, encrypted with XChaCha20-Poly1305. It may also be empty, and stand behind the plain packet
//! for which it vouches. A program from before the seal reads the plain packet, and ignores what is behind it.
//!
//! Whoever listens can send a sealed packet again, to anybody and from any address. The answer then goes to that address. But
//! nobody learns anything wrong: stamps and incarnations are made for packets that come late or twice.

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};

use crate::packet::{DecodeError, MAX_PACKET_BYTES, set_checksum};
use crate::packet::{NONCE_BYTES, SEAL_BYTES, SEALED_MAGIC};

/// Magic, and version 1. The number of the key follows.
const HEAD: [u8; 3] = [SEALED_MAGIC[0], SEALED_MAGIC[1], 1];

/// The keys of a secure cluster, as one member uses them.
pub struct Seal {
    /// With their numbers. The first one seals.
    keys: Vec<(u32, XChaCha20Poly1305)>,
    /// No member of the cluster has a program from before the seal, so this one neither sends nor believes plain text. Only
    /// the log can say so. It stays true for ever.
    pub refuses_plain: bool,
}

impl Seal {
    /// The seal with these keys, each with its number. It is written with the first one, and read with any of them.
    pub fn new(keys: &[(u32, [u8; 32])], refuses_plain: bool) -> Self {
        let cipher = |(number, key): &(u32, [u8; 32])| {
            let cipher = XChaCha20Poly1305::new(&(*key).into());
            (*number, cipher)
        };
        Self {
            keys: keys.iter().map(cipher).collect(),
            refuses_plain,
        }
    }

    /// The numbers of its keys.
    pub fn numbers(&self) -> Vec<u32> {
        self.keys.iter().map(|(number, _)| *number).collect()
    }

    /// What to send instead of `packet`. The `nonce` must be random.
    pub fn write(&self, mut packet: Vec<u8>, nonce: [u8; NONCE_BYTES]) -> Vec<u8> {
        if self.refuses_plain {
            return self.sealed(&packet, &[], nonce);
        }
        let seal = self.sealed(&[], &packet, nonce);
        packet.extend(seal);
        set_checksum(&mut packet);
        packet
    }

    /// A seal around `inside`, which also vouches for `before`.
    fn sealed(&self, inside: &[u8], before: &[u8], nonce: [u8; NONCE_BYTES]) -> Vec<u8> {
        let payload = Payload {
            msg: inside,
            aad: before,
        };
        let Some((number, cipher)) = self.keys.first() else {
            return Vec::new();
        };
        // This fails only for texts of many gigabytes.
        let encrypted = cipher.encrypt(&XNonce::from(nonce), payload);
        let number = number.to_be_bytes();
        [&HEAD[..], &number, &nonce, &encrypted.unwrap_or_default()].concat()
    }

    /// What is inside of a seal, if it is one of this cluster, and vouches for `before`.
    fn opened(&self, seal: &[u8], before: &[u8]) -> Option<Vec<u8>> {
        let (number, rest) = seal.strip_prefix(&HEAD)?.split_first_chunk()?;
        let (nonce, encrypted) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let number = u32::from_be_bytes(*number);
        let (_, cipher) = self.keys.iter().find(|(it, _)| *it == number)?;
        let payload = Payload {
            msg: encrypted,
            aad: before,
        };
        cipher.decrypt(&XNonce::from(*nonce), payload).ok()
    }

    /// Authenticates a received datagram, and returns the gossip packet in it, for [`Member::handle`](crate::Member::handle). A
    /// *seal* is an AEAD message under the cluster's key. `opened(seal, associated_data)` verifies and decrypts one.
    ///
    /// # Errors
    /// The datagram lacks the seal of this cluster, and this member refuses plain text.
    pub fn read(&self, datagram: &[u8]) -> Result<Vec<u8>, DecodeError> {
        if datagram.len() > MAX_PACKET_BYTES {
            return Err(DecodeError::TooLarge(datagram.len()));
        }
        // Form 1: the whole packet is encrypted inside the seal.
        if let Some(packet) = self.opened(datagram, &[]) {
            return Ok(packet);
        }
        // Form 2: a plain packet, which older releases can read too, followed by an empty seal that authenticates it.
        let seal_at = datagram.len().saturating_sub(SEAL_BYTES);
        let (packet, seal) = datagram.split_at(seal_at);
        let mut packet = packet.to_vec();
        // After sealing, the sender changed the checksum to cover the seal too. Restore the checksum that was sealed.
        set_checksum(&mut packet);
        match self.opened(seal, &packet) {
            Some(_) => Ok(packet),
            None if self.refuses_plain => Err(DecodeError::Unsealed),
            // Form 3: no valid seal. This is accepted while the cluster may have members of older releases.
            None => Ok(datagram.to_vec()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Packet;
    use crate::packet::testing::packet;

    /// The key in force, and the next one.
    const KEYS: [(u32, [u8; 32]); 2] = [(1, [7; 32]), (9, [9; 32])];

    fn seal(refuses_plain: bool) -> Seal {
        Seal::new(&KEYS, refuses_plain)
    }

    proptest! {
        #[test]
        fn members_with_the_key_understand_each_other_and_strangers_do_not(
            packet in packet(),
            nonce in any::<[u8; NONCE_BYTES]>(),
            place in any::<prop::sample::Index>(),
            bit in 0..8,
        ) {
            let Some(plain) = packet.encode() else { return Ok(()) };
            for is_strict in [true, false] {
                let sent = seal(is_strict).write(plain.clone(), nonce);
                prop_assert_eq!(sent.len(), plain.len() + SEAL_BYTES);
                prop_assert!(sent.len() <= MAX_PACKET_BYTES);
                // This is all that an older program does.
                let by_older = Packet::decode(&sent);
                prop_assert_eq!(by_older.ok(), (!is_strict).then(|| packet.clone()));
                for reader in [true, false] {
                    prop_assert_eq!(seal(reader).read(&sent), Ok(plain.clone()));
                }
                // Each of these lacks the key, whatever number it has.
                for keys in [[(1, [8; 32])], [(9, [7; 32])], [KEYS[1]]] {
                    let other = Seal::new(&keys, true);
                    prop_assert_eq!(other.read(&sent), Err(DecodeError::Unsealed));
                    let sent = other.write(plain.clone(), nonce);
                    let is_known = keys == [KEYS[1]];
                    prop_assert_eq!(seal(true).read(&sent).is_ok(), is_known);
                }
                let mut damaged = sent;
                let place = place.index(damaged.len());
                damaged[place] ^= 1_u8 << bit;
                // The seal makes up for a checksum that is wrong.
                let read = seal(true).read(&damaged);
                prop_assert!(read == Err(DecodeError::Unsealed) || read == Ok(plain.clone()));
            }
            prop_assert_eq!(seal(true).read(&plain), Err(DecodeError::Unsealed));
            prop_assert_eq!(seal(false).read(&plain), Ok(plain));
        }

        #[test]
        fn any_bytes_without_the_key_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..1300)) {
            let mut bytes = bytes;
            prop_assert!(seal(true).read(&bytes).is_err());
            let head = HEAD.into_iter().chain([0, 0, 0, 1]);
            for (place, byte) in bytes.iter_mut().zip(head) {
                *place = byte;
            }
            prop_assert!(seal(true).read(&bytes).is_err());
        }
    }
}
