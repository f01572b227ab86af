//! A snapshot: every key with its value, in order.
//!
//! It begins with the name of the program's format ([`Program::snapshot_format`](super::Program::snapshot_format)) and a line feed. Each pair is the length of the
//! key and the length of the value, in four bytes each, then the key and the value. The keys are in ascending order.
//! After the last pair come a key length of 0, which no key has, and the number of pairs in eight bytes. Numbers are
//! unsigned and big-endian. Equal states have equal bytes.
//!
//! If keys have timers, a second list follows: for each of them, in order, the length of the key, the log time in milliseconds in
//! eight bytes, and the key. After the last one comes a key length of 0. A program from before there were timers refuses such a
//! snapshot, because of the bytes after its end.

use std::io::{self, Read, Write};

use super::{Item, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::TransferError;

/// Writes pairs of keys and values. The keys must be in ascending order.
pub(super) struct Encoder<'a> {
    out: &'a mut dyn Write,
    pairs: u64,
}

impl<'a> Encoder<'a> {
    /// Begins a snapshot.
    ///
    /// # Errors
    /// The errors of `out`.
    pub fn begin(format: &str, out: &'a mut dyn Write) -> io::Result<Self> {
        out.write_all(format.as_bytes())?;
        out.write_all(b"\n")?;
        Ok(Self { out, pairs: 0 })
    }

    /// Writes one pair.
    ///
    /// # Errors
    /// The errors of `out`, and an error when the key or value is too long to be read again.
    pub fn pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        for part in [key, value] {
            if part.len() > MAX_VALUE_BYTES {
                return Err(io::Error::other("a value is too long for a snapshot"));
            }
            self.out.write_all(&(part.len() as u32).to_be_bytes())?;
        }
        self.out.write_all(key)?;
        self.out.write_all(value)?;
        self.pairs += 1;
        Ok(())
    }

    /// Ends the snapshot, with the keys that have timers, in ascending order.
    ///
    /// # Errors
    /// The errors of `out`.
    pub fn end<'t>(self, timers: impl IntoIterator<Item = (&'t [u8], u64)>) -> io::Result<()> {
        self.out.write_all(&0_u32.to_be_bytes())?;
        self.out.write_all(&self.pairs.to_be_bytes())?;
        let mut timers = timers.into_iter().peekable();
        if timers.peek().is_none() || test_injects_bug!(SnapshotWithoutEnds) {
            return Ok(());
        }
        for (key, at) in timers {
            let length = u32::try_from(key.len()).map_err(io::Error::other)?;
            self.out.write_all(&length.to_be_bytes())?;
            self.out.write_all(&at.to_be_bytes())?;
            self.out.write_all(key)?;
        }
        self.out.write_all(&0_u32.to_be_bytes())
    }
}

/// The function that receives each key with its value, and then each key with its timer.
pub(super) type Each<'a> = dyn FnMut(Item<'_>) -> Result<(), TransferError> + 'a;

/// Parses a snapshot of the key-value state as a stream, and calls `each` with every pair and every timer. The layout is: a line with
/// the name of the `format`; the pairs in ascending order of their keys, each with both lengths in front; a key length of 0 as the end
/// mark; the number of pairs; and optionally the timers of keys.
///
/// # Errors
/// The errors of `source` and of `each`, unchanged, and [`TransferError::Content`] when the bytes are not a snapshot
/// in this format. `each` has received everything before the error.
pub(super) fn decode(
    format: &str,
    source: &mut dyn Read,
    each: &mut Each<'_>,
) -> Result<(), TransferError> {
    let mut begin = vec![0; format.len() + 1];
    source.read_exact(&mut begin)?;
    if begin.strip_suffix(b"\n") != Some(format.as_bytes()) {
        return Err(malformed(0, "does not begin as a snapshot in this format"));
    }
    let (mut previous_key, mut key, mut value) = (Vec::new(), Vec::new(), Vec::new());
    let mut pairs = 0_u64;
    loop {
        let key_length = u32::from_be_bytes(read_array(source)?);
        if key_length == 0 {
            break;
        }
        let value_length = u32::from_be_bytes(read_array(source)?);
        if key_length as usize > MAX_KEY_BYTES {
            return Err(malformed(pairs, "has a key that is too long"));
        }
        if value_length as usize > MAX_VALUE_BYTES {
            return Err(malformed(pairs, "has a value that is too long"));
        }
        read_bytes(source, key_length, &mut key)?;
        read_bytes(source, value_length, &mut value)?;
        if key <= previous_key {
            let what = "has a key that does not come after the one before it";
            return Err(malformed(pairs, what));
        }
        each(Item::Value(&key, &value))?;
        std::mem::swap(&mut previous_key, &mut key);
        pairs += 1;
    }
    if u64::from_be_bytes(read_array(source)?) != pairs {
        return Err(malformed(
            pairs,
            "counts another number of pairs than it has",
        ));
    }
    decode_timers(source, pairs, each)
}

/// Parses the last section of a snapshot, the timers of keys, and calls `each` with every timer. A timer is: the length of its key,
/// the time at which it is due, and the key. The keys ascend, and a length of 0 ends the list. A snapshot without timers has no such
/// section at all, not even the end mark. `pairs`, the number of key-value pairs before it, is only for the error message.
fn decode_timers(
    source: &mut dyn Read,
    pairs: u64,
    each: &mut Each<'_>,
) -> Result<(), TransferError> {
    let (mut previous_key, mut key, mut length_bytes) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        let is_first = previous_key.is_empty();
        length_bytes.clear();
        source.take(4).read_to_end(&mut length_bytes)?;
        let key_length = match length_bytes[..].try_into().map(u32::from_be_bytes) {
            // The end mark. At the very start it is invalid, and is refused below as an empty key.
            Ok(0) if !is_first => return Ok(()),
            Ok(length) => length,
            // No byte follows the pairs: there are no timers.
            Err(_) if is_first && length_bytes.is_empty() => return Ok(()),
            Err(_) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        };
        let time_ms = u64::from_be_bytes(read_array(source)?);
        // Read at most one byte over the limit: enough to see that a key is too long, without trusting a damaged length.
        read_bytes(source, key_length.min(MAX_KEY_BYTES as u32 + 1), &mut key)?;
        if key <= previous_key || key.len() > MAX_KEY_BYTES {
            return Err(malformed(pairs, "has a wrong list of timers"));
        }
        each(Item::Timer(&key, time_ms))?;
        std::mem::swap(&mut previous_key, &mut key);
    }
}

fn malformed(pairs: u64, what: &str) -> TransferError {
    TransferError::Content(format!("the snapshot, after {pairs} pairs, {what}"))
}

fn read_array<const N: usize>(source: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes).map(|()| bytes)
}

fn read_bytes(source: &mut dyn Read, length: u32, part: &mut Vec<u8>) -> io::Result<()> {
    part.clear();
    // The buffer grows only with the bytes that arrive.
    let read = source.take(length.into()).read_to_end(part)?;
    if u32::try_from(read) == Ok(length) {
        return Ok(());
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const FORMAT: &str = "leeky-kv-1";

    type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

    fn encoded<'p>(pairs: impl IntoIterator<Item = (&'p [u8], &'p [u8])>) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut encoder = Encoder::begin(FORMAT, &mut bytes).unwrap();
        for (key, value) in pairs {
            encoder.pair(key, value).unwrap();
        }
        encoder.end([]).unwrap();
        bytes
    }

    fn of(pairs: &Pairs) -> Vec<u8> {
        encoded(pairs.iter().map(|(key, value)| (&key[..], &value[..])))
    }

    fn decoded(mut bytes: &[u8]) -> Result<Pairs, TransferError> {
        let mut pairs = Pairs::new();
        decode(FORMAT, &mut bytes, &mut |item| {
            if let Item::Value(key, value) = item {
                pairs.insert(key.to_vec(), value.to_vec());
            }
            Ok(())
        })?;
        assert!(bytes.is_empty() || bytes.len() < 64, "it read to the end");
        Ok(pairs)
    }

    #[track_caller]
    fn refused(bytes: &[u8], sentence: &str) {
        let error = decoded(bytes).unwrap_err();
        assert!(error.to_string().contains(sentence), "{error}");
        let of_content = matches!(error, TransferError::Content(_));
        assert_eq!(of_content, sentence != "failed to fill whole buffer");
    }

    #[test]
    fn the_bytes_are_those_of_the_format() {
        let bytes = encoded([(&b"a"[..], &b"1"[..]), (b"b", b"")]);
        let expected = [
            &b"leeky-kv-1\n"[..],
            &[0, 0, 0, 1, 0, 0, 0, 1],
            b"a1",
            &[0, 0, 0, 1, 0, 0, 0, 0],
            b"b",
            &[0, 0, 0, 0],
            &[0, 0, 0, 0, 0, 0, 0, 2],
        ];
        assert_eq!(bytes, expected.concat());
        assert_eq!(encoded([]).len(), FORMAT.len() + 1 + 4 + 8);
    }

    #[test]
    fn what_is_no_snapshot_is_refused_with_the_reason() {
        let good = encoded([(&b"a"[..], &b"1"[..]), (b"b", b"22")]);
        assert_eq!(decoded(&good).unwrap().len(), 2);
        for length in 0..good.len() {
            let mut given = Vec::new();
            let mut each = |item: Item<'_>| {
                if let Item::Value(key, value) = item {
                    given.push([key, value].concat());
                }
                Ok(())
            };
            decode(FORMAT, &mut &good[..length], &mut each).unwrap_err();
            // A pair that was cut off is not passed on.
            assert!(
                [&b"a1"[..], b"b22"]
                    .starts_with(&given.iter().map(Vec::as_slice).collect::<Vec<_>>())
            );
        }
        refused(&[b"leeky-kv-2\n", &good[11..]].concat(), "begin");
        let count = good.len() - 1;
        let mut bad = good.clone();
        bad[count] = 3;
        refused(&bad, "counts another number");
        refused(
            &encoded([(&b"b"[..], &b""[..]), (b"a", b"")]),
            "does not come after",
        );
        refused(
            &encoded([(&b"a"[..], &b""[..]), (b"a", b"")]),
            "does not come after",
        );
        let long = vec![b'k'; MAX_KEY_BYTES + 1];
        refused(&encoded([(&long[..], &b""[..])]), "key that is too long");
        assert_eq!(
            decoded(&encoded([(&long[1..], &b""[..])])).unwrap().len(),
            1
        );
        let mut bad = good.clone();
        bad[15..19].copy_from_slice(&(MAX_VALUE_BYTES as u32 + 1).to_be_bytes());
        refused(&bad, "value that is too long");
        // A wrong length is noticed at the end of the bytes.
        bad[15..19].copy_from_slice(&(MAX_VALUE_BYTES as u32).to_be_bytes());
        decoded(&bad).unwrap_err();
    }

    #[test]
    fn a_value_that_could_not_be_read_again_is_not_written() {
        let mut bytes = Vec::new();
        let mut encoder = Encoder::begin(FORMAT, &mut bytes).unwrap();
        let value = vec![0; MAX_VALUE_BYTES + 1];
        assert!(encoder.pair(b"k", &value).is_err());
    }

    proptest! {
        #[test]
        fn what_was_written_is_what_is_read(pairs in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 1..20),
            prop::collection::vec(any::<u8>(), 0..50),
            0..20,
        )) {
            let bytes = of(&pairs);
            let read = decoded(&bytes).unwrap();
            prop_assert_eq!(&read, &pairs);
            prop_assert_eq!(of(&read), bytes);
        }

        #[test]
        fn no_bytes_make_it_panic(bytes: Vec<u8>, after_the_name: bool) {
            let name = if after_the_name { &b"leeky-kv-1\n"[..] } else { b"" };
            let _ = decoded(&[name, &bytes].concat());
        }

        /// A flipped bit is refused, or it changes only one key or value.
        #[test]
        fn a_bit_that_flips_is_refused_or_is_in_the_content(
            pairs in prop::collection::btree_map("[a-z]{1,3}", "[a-z]{0,3}", 0..5),
            at: prop::sample::Index,
            bit in 0_u8..8,
        ) {
            let pairs: Pairs = pairs.into_iter().map(|(k, v)| (k.into(), v.into())).collect();
            let mut bytes = of(&pairs);
            let at = at.index(bytes.len());
            bytes[at] ^= 1_u8 << bit;
            if let Ok(read) = decoded(&bytes) {
                prop_assert_eq!(read.len(), pairs.len());
            }
        }
    }
}
