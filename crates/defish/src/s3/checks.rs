//! What a client says about the bytes that it sends, and whether that is true.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::{CrcAlgorithm, checksum_combine};
use defish_core::model::UploadPart;
use md5::{Digest as _, Md5};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use s3s::{S3Result, TrailingHeaders, s3_error};

use crate::hex;

/// The header of a checksum is called so, followed by the name of its kind. A client that computes one while it sends has it in a trailer, which
/// `x-amz-trailer` announces.
pub const CHECKSUM_PREFIX: &str = "x-amz-checksum-";

/// The header that says of what the checksum is: of all bytes of a file, or of the checksums of its parts.
pub const CHECKSUM_TYPE: &str = "x-amz-checksum-type";

/// The names of all kinds.
pub const CHECKSUM_NAMES: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The header of a checksum in base64 that has its name in front: `crc32=AAAAAA==`.
pub fn as_header(checksum: &str) -> Option<(String, Vec<u8>)> {
    let (name, sum) = checksum.split_once('=')?;
    Some((format!("{CHECKSUM_PREFIX}{name}"), sum.into()))
}

/// A checksum while the bytes come.
enum Sum {
    Crc(crc_fast::Digest),
    Sha(Context),
}

fn algorithm(name: &str) -> Option<CrcAlgorithm> {
    match name {
        "crc32" => Some(CrcAlgorithm::Crc32IsoHdlc),
        "crc32c" => Some(CrcAlgorithm::Crc32Iscsi),
        "crc64nvme" => Some(CrcAlgorithm::Crc64Nvme),
        _ => None,
    }
}

fn crc_text(name: &str, crc: u64) -> String {
    let unused = if name == "crc64nvme" { 0 } else { 4 };
    BASE64_STANDARD.encode(&crc.to_be_bytes()[unused..])
}

impl Sum {
    fn new(name: &str) -> Sum {
        match (algorithm(name), name) {
            (Some(algorithm), _) => Sum::Crc(crc_fast::Digest::new(algorithm)),
            (None, "sha1") => Sum::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            (None, _) => Sum::Sha(Context::new(&SHA256)),
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        match self {
            Sum::Crc(digest) => digest.update(bytes),
            Sum::Sha(context) => context.update(bytes),
        }
    }

    fn text(self, name: &str) -> String {
        match self {
            Sum::Crc(digest) => crc_text(name, digest.finalize()),
            Sum::Sha(context) => BASE64_STANDARD.encode(context.finish()),
        }
    }
}

/// What a client promises about its bytes, compared when they are there.
#[derive(Default)]
pub struct Checks {
    headers: HeaderMap,
    trailers: Option<TrailingHeaders>,
    md5: Md5,
    sum: Option<(&'static str, Sum)>,
}

impl Checks {
    /// Prepares to check the body of a request. Its client may promise one checksum: in a header, or in a trailer after the body, which
    /// the header `x-amz-trailer` announces. MD5 is always computed, for the ETag.
    pub fn new(headers: HeaderMap, trailers: Option<TrailingHeaders>) -> Checks {
        let announced = headers
            .get("x-amz-trailer")
            .map_or(&b""[..], |it| it.as_bytes());
        let is_promised = |name: &&str| {
            let header = format!("{CHECKSUM_PREFIX}{name}");
            headers.contains_key(&header) || announced.eq_ignore_ascii_case(header.as_bytes())
        };
        let mut checks =
            Checks::computing(CHECKSUM_NAMES.into_iter().find(is_promised).unwrap_or(""));
        (checks.headers, checks.trailers) = (headers, trailers);
        checks
    }

    /// Computes a checksum of this kind that nobody has promised. For an unknown kind, it computes none.
    pub fn computing(name: &str) -> Checks {
        let name = CHECKSUM_NAMES
            .into_iter()
            .find(|it| name.eq_ignore_ascii_case(it));
        Checks {
            sum: name.map(|name| (name, Sum::new(name))),
            ..Checks::default()
        }
    }

    /// Takes the next bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some((_, sum)) = &mut self.sum {
            sum.add(bytes);
        }
    }

    /// At the end of an upload, verifies the received bytes against the checksums that the client has sent: `Content-MD5`, and an S3
    /// checksum in a header or an HTTP trailer. Returns the ETag, and the S3 checksum to store, like `crc32=AAAAAA==`; that is empty
    /// if none was computed.
    ///
    /// # Errors
    /// A checksum does not match, or `Content-MD5` is malformed.
    pub fn finish(self) -> S3Result<(String, String)> {
        let md5 = self.md5.finalize();
        if let Some(expected) = self.headers.get("content-md5") {
            let expected = BASE64_STANDARD.decode(expected).unwrap_or_default();
            if expected.len() != md5.len() {
                let sentence = "Content-MD5 must be 16 bytes in base64. Nothing was changed";
                return Err(s3_error!(InvalidDigest, "{sentence}"));
            }
            if expected != md5[..] {
                return Err(checksum_mismatch());
            }
        }
        // `name` is the algorithm of the S3 checksum, and `sum` is its running state.
        let Some((name, sum)) = self.sum else {
            return Ok((hex(md5), String::new()));
        };
        let (computed, trailers) = (sum.text(name), self.trailers.as_ref());
        let find = |headers: &HeaderMap| headers.get(format!("{CHECKSUM_PREFIX}{name}")).cloned();
        // The client's value is in a header, or else in a trailer.
        let expected = find(&self.headers).or_else(|| trailers?.read(find)?);
        let is_valid = match expected {
            Some(expected) => expected == computed,
            // A server-side copy has no value to compare, and no trailers. If there are trailers, they must have the value.
            None => trailers.is_none(),
        };
        match is_valid {
            true => Ok((hex(md5), format!("{name}={computed}"))),
            false => Err(checksum_mismatch()),
        }
    }
}

/// The answer when a checksum differs.
pub fn checksum_mismatch() -> s3s::S3Error {
    let sentence = "the checksum is of other bytes. Nothing was changed";
    s3_error!(BadDigest, "{sentence}")
}

/// Computes the S3 checksum of a multipart upload from the checksums of its parts, which are written like `crc32=BASE64`.
///
/// With `is_full_object` (S3's FULL_OBJECT), the result is the CRC of all bytes, combined from the CRCs and sizes of the parts.
/// Otherwise (COMPOSITE) it is the checksum of the parts' checksums, followed by the number of parts. `None`: a part has no checksum
/// or another algorithm, or FULL_OBJECT is wanted for an algorithm that is no CRC.
pub fn combined(parts: &[UploadPart], is_full_object: bool) -> Option<String> {
    let (name, _) = parts.first()?.checksum.split_once('=')?;
    let (mut sum_of_sums, mut crc) = (Sum::new(name), 0);
    for part in parts {
        let part_checksum = part.checksum.strip_prefix(name)?.strip_prefix('=')?;
        let part_checksum = BASE64_STANDARD.decode(part_checksum).ok()?;
        if is_full_object {
            // Reads the four or eight bytes as a big-endian number.
            let crc_of_part = part_checksum
                .iter()
                .fold(0, |all, it| all << 8 | u64::from(*it));
            crc = checksum_combine(algorithm(name)?, crc, crc_of_part, part.size);
        }
        sum_of_sums.add(&part_checksum);
    }
    Some(match is_full_object {
        true => format!("{name}={}", crc_text(name, crc)),
        false => format!("{name}={}-{}", sum_of_sums.text(name), parts.len()),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_checksum_of_parts_is_that_of_the_whole() {
        let bytes: Vec<u8> = (0..100_000u32).map(|n| (n * 7 / 3) as u8).collect();
        let of = |name: &str, bytes: &[u8]| {
            let mut checks = Checks::computing(name);
            checks.add(bytes);
            checks.finish().unwrap().1
        };
        for name in CHECKSUM_NAMES {
            let part = |bytes: &[u8]| UploadPart {
                checksum: of(name, bytes),
                size: bytes.len() as u64,
                ..UploadPart::default()
            };
            let mut parts = [part(&bytes[..60_000]), part(&bytes[60_000..])];
            let is_crc = name.starts_with("crc");
            let whole = is_crc.then(|| of(name, &bytes));
            assert_eq!(combined(&parts, true), whole);
            assert!(combined(&parts, false).unwrap().ends_with("=-2") || is_crc);
            parts[1].checksum = String::new();
            assert_eq!(combined(&parts, false), None);
        }
        assert_eq!(of("crc32", b"123456789"), "crc32=y/Q5Jg==");
    }
}
