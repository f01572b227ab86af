//! The checksums of S3, as the gateway and the command line compute them.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use md5::{Digest as _, Md5};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use crate::hex;

/// The header of a checksum is called so, followed by the name of its kind. A client that computes one while it sends has it in a
/// trailer, which `x-amz-trailer` announces.
pub const CHECKSUM_PREFIX: &str = "x-amz-checksum-";

/// The names of all kinds.
pub const CHECKSUM_NAMES: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// A checksum while the bytes come.
pub enum Sum {
    Crc(CrcAlgorithm, crc_fast::Digest),
    Sha(Context),
    /// The ETag of a file that has come in one request.
    ETag(Md5),
}

impl Sum {
    /// `name` is one of [`CHECKSUM_NAMES`].
    pub fn new(name: &str) -> Sum {
        match (crc_algorithm(name), name) {
            (Some(algorithm), _) => Sum::Crc(algorithm, crc_fast::Digest::new(algorithm)),
            (None, "sha1") => Sum::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            (None, _) => Sum::Sha(Context::new(&SHA256)),
        }
    }

    pub fn add(&mut self, bytes: &[u8]) {
        match self {
            Sum::Crc(_, digest) => digest.update(bytes),
            Sum::Sha(context) => context.update(bytes),
            Sum::ETag(md5) => md5.update(bytes),
        }
    }

    /// The checksum of all bytes so far, as its header has it.
    pub fn text(&self) -> String {
        match self {
            Sum::Crc(algorithm, digest) => crc_text(*algorithm, digest.finalize()),
            Sum::Sha(context) => BASE64_STANDARD.encode(context.clone().finish()),
            Sum::ETag(md5) => format!("\"{}\"", hex(md5.clone().finalize())),
        }
    }
}

/// `None`: this kind of checksum is no CRC.
pub fn crc_algorithm(name: &str) -> Option<CrcAlgorithm> {
    match name {
        "crc32" => Some(CrcAlgorithm::Crc32IsoHdlc),
        "crc32c" => Some(CrcAlgorithm::Crc32Iscsi),
        "crc64nvme" => Some(CrcAlgorithm::Crc64Nvme),
        _ => None,
    }
}

/// A CRC as its header has it.
pub fn crc_text(algorithm: CrcAlgorithm, crc: u64) -> String {
    let is_long = matches!(algorithm, CrcAlgorithm::Crc64Nvme);
    BASE64_STANDARD.encode(&crc.to_be_bytes()[if is_long { 0 } else { 4 }..])
}
