//! What a client says about the bytes that it sends, and whether that is true.

use axum::http::{HeaderMap, HeaderName};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::checksum_combine;
use defish_core::model::{Headers, UploadPart};
use md5::{Digest as _, Md5};
use s3s::{S3Result, TrailingHeaders, s3_error};

use crate::checksum::{CHECKSUM_PREFIX, Sum, checksum_names, crc_algorithm, crc_text};
use crate::hex;

/// The header that says of what the checksum is: of all bytes of a file, or of the checksums of its parts.
pub const CHECKSUM_TYPE: &str = "x-amz-checksum-type";

/// The type of a checksum of all bytes, and the default.
pub const FULL_OBJECT: &str = "FULL_OBJECT";

/// The header that names the checksum which comes after the body.
const TRAILER: &str = "x-amz-trailer";

/// The header of a checksum in base64 that has its name in front: `crc32=AAAAAA==`.
pub fn as_header(checksum: &str) -> Option<(String, Vec<u8>)> {
    let (name, sum) = checksum.split_once('=')?;
    Some((format!("{CHECKSUM_PREFIX}{name}"), sum.into()))
}

/// The headers that tell a writer the checksum of what it has sent in one request. That of a whole file also has its type.
pub fn checksum_headers(checksum: &str, is_part: bool) -> Headers {
    let mut headers = Headers::from_iter(as_header(checksum));
    if !headers.is_empty() && !is_part {
        headers.insert(CHECKSUM_TYPE.to_owned(), FULL_OBJECT.into());
    }
    headers
}

/// What a client promises about its bytes, compared when they are there.
#[derive(Default)]
pub struct Checks {
    headers: HeaderMap,
    trailers: Option<TrailingHeaders>,
    md5: Md5,
    /// Each with the name of its kind. All are verified, and the first is stored.
    sums: Vec<(String, Sum)>,
}

impl Checks {
    /// Prepares to check the body of a request. Its client may promise checksums: in headers, or in a trailer after the body, which
    /// the header `x-amz-trailer` announces. MD5 is always computed, for the ETag.
    pub fn new(headers: HeaderMap, trailers: Option<TrailingHeaders>) -> Checks {
        let announced = headers.get(TRAILER).and_then(|it| it.to_str().ok());
        let announced = announced.map(str::to_ascii_lowercase);
        let named = headers
            .keys()
            .map(HeaderName::as_str)
            .chain(announced.as_deref());
        let promised = Vec::from_iter(named.filter_map(|it| it.strip_prefix(CHECKSUM_PREFIX)));
        let mut checks = Checks::default();
        for name in checksum_names().filter(|it| promised.contains(it)) {
            checks.also_compute(name);
        }
        (checks.headers, checks.trailers) = (headers, trailers);
        checks
    }

    /// Checks only the header `Content-MD5`.
    pub fn of_md5(headers: HeaderMap) -> Checks {
        Checks {
            headers,
            ..Checks::default()
        }
    }

    /// Whether a checksum is computed, besides the MD5.
    pub fn has_checksum(&self) -> bool {
        !self.sums.is_empty()
    }

    /// Computes a checksum of this kind, too, unless the kind is unknown. Call this before the first bytes.
    pub fn also_compute(&mut self, name: &str) {
        let sum = Sum::new(name).map(|it| (name.to_owned(), it));
        self.sums.extend(sum);
    }

    /// Takes the next bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        for (_, sum) in &mut self.sums {
            sum.add(bytes);
        }
    }

    /// At the end of an upload, verifies the received bytes against the checksums that the client has sent: `Content-MD5`, and S3
    /// checksums in headers or an HTTP trailer. Returns the ETag, and the S3 checksum to store, like `crc32=AAAAAA==`; that is empty
    /// if none was computed.
    ///
    /// # Errors
    /// A checksum does not match or is missing, or `Content-MD5` is malformed.
    pub fn finish(self) -> S3Result<(String, String)> {
        let md5 = self.md5.finalize();
        check_md5(&self.headers, &md5)?;
        let (mut stored, trailers) = (None, self.trailers.as_ref());
        for (name, sum) in self.sums {
            let sum = sum.into_text();
            let find = |it: &HeaderMap| it.get(format!("{CHECKSUM_PREFIX}{name}")).cloned();
            // The client's value is in a header, or else in a trailer.
            let expected = find(&self.headers).or_else(|| trailers?.read(find)?);
            match expected {
                Some(expected) if expected != sum => return Err(checksum_mismatch()),
                None if self.headers.contains_key(TRAILER) => {
                    let sentence = "announces a checksum after the last chunk (aws-chunked), and none came. Nothing was changed";
                    return Err(s3_error!(BadDigest, "{TRAILER} {sentence}"));
                }
                // Nobody has promised this checksum.
                _ => {}
            }
            stored.get_or_insert(format!("{name}={sum}"));
        }
        Ok((hex(md5), stored.unwrap_or_default()))
    }
}

/// Compares the `md5` of a body with the header `Content-MD5`, if there is one.
fn check_md5(headers: &HeaderMap, md5: &[u8]) -> S3Result<()> {
    let Some(expected) = headers.get("content-md5") else {
        return Ok(());
    };
    let expected = BASE64_STANDARD.decode(expected).unwrap_or_default();
    if expected.len() != md5.len() {
        let sentence = "Content-MD5 must be 16 bytes in base64. Nothing was changed";
        return Err(s3_error!(InvalidDigest, "{sentence}"));
    }
    (expected == md5).ok_or_else(checksum_mismatch)
}

/// The answer when a checksum differs.
pub fn checksum_mismatch() -> s3s::S3Error {
    let sentence = "the bytes do not have the checksum that came with them: they may have been damaged on their way. Nothing was changed";
    s3_error!(BadDigest, "{sentence}")
}

/// Computes the S3 checksum of a multipart upload from the checksums of its parts, which are written like `crc32=BASE64`.
///
/// With `is_full_object` (S3's FULL_OBJECT), the result is the CRC of all bytes, combined from the CRCs and sizes of the parts.
/// Otherwise (COMPOSITE) it is the checksum of the parts' checksums, followed by the number of parts. `None`: a part has no checksum
/// or another algorithm, or FULL_OBJECT is wanted for an algorithm that is no CRC.
pub fn combined(parts: &[UploadPart], is_full_object: bool) -> Option<String> {
    let (name, _) = parts.first()?.checksum.split_once('=')?;
    let (mut sum_of_sums, mut crc) = (Sum::new(name)?, 0);
    for part in parts {
        let part_checksum = part.checksum.strip_prefix(name)?.strip_prefix('=')?;
        let part_checksum = BASE64_STANDARD.decode(part_checksum).ok()?;
        if is_full_object {
            // Reads the four or eight bytes as a big-endian number.
            let crc_of_part = part_checksum
                .iter()
                .fold(0, |all, it| all << 8 | u64::from(*it));
            crc = checksum_combine(crc_algorithm(name)?, crc, crc_of_part, part.size);
        }
        sum_of_sums.add(&part_checksum);
    }
    Some(match is_full_object {
        true => format!("{name}={}", crc_text(crc_algorithm(name)?, crc)),
        false => format!("{name}={}-{}", sum_of_sums.into_text(), parts.len()),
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
            let mut checks = Checks::default();
            checks.also_compute(name);
            checks.add(bytes);
            checks.finish().unwrap().1
        };
        for name in checksum_names() {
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
