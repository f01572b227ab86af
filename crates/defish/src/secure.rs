//! How this node speaks with clients and with other stores.
//!
//! | the cluster | clients speak | stores speak |
//! |---|---|---|
//! | is open | plain text | plain text |
//! | becomes secure | plain text, or TLS | plain text |
//! | is secure | TLS | TLS, and both sides show that they are nodes |
//!
//! `raft` gets what the node needs for that, and renews it ([`wire::tls`]). The store reads the same files. When plain text ends, the
//! store begins again.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use config::Config;
use wire::listen::Port;
use wire::raft::NodeReference;
use wire::tls::newcomers::Secrets;
use wire::tls::{ClientConfig, Identity, TlsError, believing, heard_plain_text};

/// How often the files are read.
const PAUSE: Duration = Duration::from_secs(2);

/// Where the certificate of the authority is, in the data directory: with this, clients of S3 verify that of a node.
const AUTHORITY: &str = "files/authority.crt";

/// The certificate of this node, and whether it still hears plain text.
#[derive(Default)]
pub struct Security {
    /// Empty: the cluster is open.
    identity: OnceLock<Arc<Identity>>,
    /// Nobody is heard in plain text.
    pub is_tls_only: bool,
}

impl Security {
    /// Reads the files of a node that others reach at `ip`.
    ///
    /// # Errors
    /// They are damaged or missing: the sentence says what to do.
    pub fn read(config: &Config, node: &NodeReference, ip: IpAddr) -> Result<Security> {
        let mut security = Security::default();
        security.load_certificate(config, node, ip)?;
        security.is_tls_only = security.has_plain_text_ended(config);
        Ok(security)
    }

    /// The certificate of this node. `None`: the cluster is open.
    pub fn identity(&self) -> Option<&Arc<Identity>> {
        self.identity.get()
    }

    /// How other stores are called.
    ///
    /// # Errors
    /// The system has no encryption.
    pub fn tls(&self) -> Result<ClientConfig, TlsError> {
        let identity = self.identity();
        identity.map_or_else(|| believing(b""), |it| Ok(it.credential.config()))
    }

    /// How clients and stores call this port.
    pub fn scheme(&self) -> &'static str {
        if self.is_tls_only { "https" } else { "http" }
    }

    fn has_plain_text_ended(&self, config: &Config) -> bool {
        self.identity().is_some() && !heard_plain_text(&config.data_dir)
    }

    /// Makes a certificate for S3 from the secrets that `raft` keeps in the data directory; in an open cluster there are none. The first
    /// one is taken into use, and later ones renew it when it has less than half of their time left.
    fn load_certificate(&self, config: &Config, node: &NodeReference, ip: IpAddr) -> Result<()> {
        let Some(secrets) = Secrets::read(&config.data_dir, "")? else {
            return Ok(());
        };
        let id = wire::id_from_bytes("node_id", &node.node_id)?;
        let names = [config.called_hosts(), vec![ip.to_string()]].concat();
        let newer = Arc::new(secrets.web_identity(id, &names)?);
        let Some(present) = self.identity() else {
            // With this file, clients verify the node.
            std::fs::write(config.data_dir.join(AUTHORITY), secrets.authority())?;
            let _ = self.identity.set(newer);
            return Ok(());
        };
        // Somebody may have put the files of another cluster there.
        let is_same_authority = present.fingerprint == newer.fingerprint;
        if is_same_authority && present.left() <= newer.left() / 2 {
            present.renew(&newer);
        }
        Ok(())
    }

    /// Reads the files again and again, and so renews the certificate. If the cluster becomes secure, the port speaks TLS, too.
    ///
    /// # Errors
    /// Plain text has ended: the process must begin again, to call other stores by TLS. Or the first certificate cannot be made.
    pub async fn watch(
        &self,
        config: &Config,
        node: &NodeReference,
        ip: IpAddr,
        port: &Port,
    ) -> Result<()> {
        loop {
            tokio::time::sleep(PAUSE).await;
            let loaded = self.load_certificate(config, node, ip);
            match self.identity() {
                // An error does not count: without the files, the certificate is as good as before.
                Some(identity) => port.secure(identity.clone()),
                None => loaded?,
            }
            anyhow::ensure!(
                self.is_tls_only || !self.has_plain_text_ended(config),
                "the cluster is secure from now on: the file store begins again, and hears only clients that call https://"
            );
        }
    }
}
