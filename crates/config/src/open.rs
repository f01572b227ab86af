//! Whether a node may be open: without certificates, whoever reaches it may do everything.

use std::io::ErrorKind;
use std::path::Path;

use crate::Config;

/// Files in the data directory of a node that was in a cluster before: what it has promised there, or the id that it has given
/// up.
const FROM_BEFORE: [&str; 2] = ["member/witness", "retired"];

impl Config {
    /// Whether other machines may give this node orders, if it has no certificate. With a join token, it gets one before it
    /// listens to them.
    pub fn is_open_to_network(&self) -> bool {
        self.join_token.is_empty() && !self.bind_ip.to_canonical().is_loopback()
    }
}

/// Decides whether a node without a certificate may start. Both daemons ask this before they write anything, so that they decide
/// alike, and a node that was refused is still a new one at its next start.
///
/// # Errors
/// The node is new, and nobody has said that it may be open. The sentence says what to do.
pub fn may_be_open(config: &Config) -> Result<(), String> {
    if config.insecure || !config.is_open_to_network() || is_old(&config.data_dir) {
        return Ok(());
    }
    Err(format!(
        "whoever reaches this new node over the network could do everything. If it has run before, its disk may not be mounted. \
         If it is to join an open cluster, or you trust everybody on that network, set LEEKY_INSECURE=true. If it is to join a secure \
         cluster, set LEEKY_JOIN_TOKEN, as `raft-client secure token` prints it there. If it is to found a secure cluster: \
         raft-client secure init --data {}",
        config.data_dir.display()
    ))
}

/// Whether the node was in a cluster before. If the directory cannot be read, it may have been, and the daemon soon says what is
/// wrong.
fn is_old(data: &Path) -> bool {
    let is_there = |name| data.join(name).try_exists().unwrap_or(true);
    // A node that was killed while it waited to be taken in leaves `log-next-*.tmp`, which is no part of a log.
    let is_of_log = |name: &[u8]| name.starts_with(b"log-") && !name.ends_with(b".tmp");
    let has_log = || match std::fs::read_dir(data.join("raft")) {
        Ok(files) => files
            .flatten()
            .any(|file| is_of_log(file.file_name().as_encoded_bytes())),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    FROM_BEFORE.into_iter().any(is_there) || has_log()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_new_node_is_open_to_its_network_only_if_somebody_says_so() {
        let data = tempfile::tempdir().unwrap();
        let at = |bind_ip: &str| Config {
            data_dir: data.path().to_owned(),
            bind_ip: bind_ip.parse().unwrap(),
            ..Config::default()
        };
        for loopback in ["127.77.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(may_be_open(&at(loopback)), Ok(()), "{loopback}");
        }
        for network in ["0.0.0.0", "::", "10.0.0.1"] {
            let refusal = may_be_open(&at(network)).unwrap_err();
            for way in ["secure init --data /", "LEEKY_JOIN_TOKEN", "LEEKY_INSECURE"] {
                assert!(refusal.contains(way), "{refusal}");
            }
        }
        let open = at("0.0.0.0");
        let insecure = Config {
            insecure: true,
            ..open.clone()
        };
        let with_token = Config {
            join_token: "leeky-".to_owned(),
            ..open.clone()
        };
        assert!(may_be_open(&insecure).is_ok() && may_be_open(&with_token).is_ok());

        // What a node leaves behind that only waited to be taken in.
        for folder in ["member", "raft"] {
            std::fs::create_dir(data.path().join(folder)).unwrap();
        }
        for file in ["identity", "log-next-00000000000000a1.tmp"] {
            std::fs::write(data.path().join("raft").join(file), "").unwrap();
        }
        assert!(may_be_open(&open).is_err());
        for file in ["raft/log-0000000000000001", "member/witness", "retired"] {
            let file = data.path().join(file);
            std::fs::write(&file, "").unwrap();
            assert_eq!(may_be_open(&open), Ok(()), "{}", file.display());
            std::fs::remove_file(file).unwrap();
        }
    }
}
