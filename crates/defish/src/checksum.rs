//! The checksums of S3, as the gateway and the command line compute them.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use s3s::crypto::{self, Checksum};

/// The header of a checksum is called so, followed by the name of its kind. A client that computes one while it sends has it in a
/// trailer, which `x-amz-trailer` announces.
pub const CHECKSUM_PREFIX: &str = "x-amz-checksum-";

/// The name of a kind of checksum, and the function that begins to compute one.
type Kind = (&'static str, fn() -> Sum);

const KINDS: [Kind; 10] = [
    ("crc32", Sum::of::<crypto::Crc32>),
    ("crc32c", Sum::of::<crypto::Crc32c>),
    ("crc64nvme", Sum::of::<crypto::Crc64Nvme>),
    ("sha1", Sum::of::<crypto::Sha1>),
    ("sha256", Sum::of::<crypto::Sha256>),
    ("sha512", Sum::of::<crypto::Sha512>),
    ("md5", Sum::of::<crypto::Md5>),
    ("xxhash3", Sum::of::<crypto::XxHash3>),
    ("xxhash64", Sum::of::<crypto::XxHash64>),
    ("xxhash128", Sum::of::<crypto::XxHash128>),
];

/// The names of all kinds.
pub fn checksum_names() -> impl Iterator<Item = &'static str> {
    KINDS.into_iter().map(|(name, _)| name)
}

/// Whether there is a kind with this name, in small letters.
pub fn is_checksum_name(name: &str) -> bool {
    checksum_names().any(|it| it == name)
}

/// The checksums in a message of the S3 library, which has a field for each kind. Each comes with the name of its kind.
macro_rules! checksum_fields {
    ($message:expr) => {
        [
            ("crc32", &$message.checksum_crc32),
            ("crc32c", &$message.checksum_crc32c),
            ("crc64nvme", &$message.checksum_crc64nvme),
            ("sha1", &$message.checksum_sha1),
            ("sha256", &$message.checksum_sha256),
            ("sha512", &$message.checksum_sha512),
            ("md5", &$message.checksum_md5),
            ("xxhash3", &$message.checksum_xxhash3),
            ("xxhash64", &$message.checksum_xxhash64),
            ("xxhash128", &$message.checksum_xxhash128),
        ]
    };
}
pub(crate) use checksum_fields;

/// A checksum while the bytes come.
pub struct Sum(Box<dyn Hasher>);

impl Sum {
    /// `None`: no kind has this name.
    pub fn new(name: &str) -> Option<Sum> {
        let kind = KINDS.into_iter().find(|it| it.0 == name);
        kind.map(|(_, begin)| begin())
    }

    fn of<T: Checksum + Send + Sync + 'static>() -> Sum {
        Sum(Box::new(T::new()))
    }

    pub fn add(&mut self, bytes: &[u8]) {
        self.0.add(bytes);
    }

    /// The checksum of all bytes, as its header has it.
    pub fn into_text(self) -> String {
        self.0.into_text()
    }
}

/// Lets one `Box` hold a checksum of any kind. The trait of the S3 library cannot be used with `dyn`.
trait Hasher: Send + Sync {
    fn add(&mut self, bytes: &[u8]);
    fn into_text(self: Box<Self>) -> String;
}

impl<T: Checksum + Send + Sync> Hasher for T {
    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }

    fn into_text(self: Box<Self>) -> String {
        BASE64_STANDARD.encode(self.finalize())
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
