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
use axum::http::Extensions;
use config::Config;
use wire::listen::{Call, Port};
use wire::raft::NodeReference;
use wire::tls::newcomers::Secrets;
use wire::tls::{
    ClientConfig, Identity, SECURED_FILE, Speaker, TlsError, UNTIL_CLOSED, believing,
    heard_plain_text,
};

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
        security.is_tls_only = security.identity().is_some() && !heard_plain_text(&config.data_dir);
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

    /// Issues this node's TLS certificate for the S3 port, from the cluster's keys that the Raft daemon keeps in the data directory. A
    /// cluster without TLS has no such keys, and nothing is done. It is called periodically: the first certificate is installed, and a
    /// later one replaces it only when the installed one has at most half as much lifetime left, or lacks one of its names.
    fn load_certificate(&self, config: &Config, node: &NodeReference, ip: IpAddr) -> Result<()> {
        let Some(secrets) = Secrets::read(&config.data_dir, "")? else {
            return Ok(());
        };
        let id = wire::id_from_bytes("node_id", &node.node_id)?;
        let names = [config.called_hosts(), vec![ip.to_string()]].concat();
        let newer = Arc::new(secrets.web_identity(id, &names)?);
        let Some(installed) = self.identity() else {
            // The first certificate. Also write the CA certificate to a file, with which S3 clients verify the node.
            let path = config.data_dir.join(AUTHORITY);
            // If the disk is read-only or full, the old file stays whole, and the store serves all the same.
            let new = path.with_extension("new");
            let written = std::fs::write(&new, secrets.authority());
            if let Err(error) = written.and_then(|()| std::fs::rename(new, &path)) {
                tracing::error!("check this disk: cannot write {path:?}: {error}");
            }
            let _ = self.identity.set(newer);
            return Ok(());
        };
        // Never switch to another CA: somebody may have put the keys of another cluster into the directory.
        let is_same_authority = installed.fingerprint == newer.fingerprint;
        let has_new_name = names
            .iter()
            .any(|it| newer.is_valid_for(it) && !installed.is_valid_for(it));
        if is_same_authority && (has_new_name || installed.left() <= newer.left() / 2) {
            installed.renew(&newer);
        }
        Ok(())
    }

    /// A background task that periodically reads the cluster's TLS keys from the data directory, and renews this node's certificate.
    /// If TLS is turned on in a running cluster, the S3 `port` gets the certificate, and accepts TLS too.
    ///
    /// # Errors
    /// The first certificate cannot be made. Or the cluster has stopped allowing plain text since this process started (`is_tls_only`
    /// is the value from the start): the process must restart, to call other nodes by TLS. Or it has started just before `raft` noted
    /// that plain text is still allowed.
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
                // An error in `loaded` is ignored here, because the installed certificate can still be used.
                Some(identity) => port.secure(identity.clone()),
                None => loaded?,
            }
            // `raft` writes this file a moment after the first certificate, and again when plain text ends.
            let Ok(note) = std::fs::read(config.data_dir.join(SECURED_FILE)) else {
                continue; // An error, such as a lack of file descriptors, says nothing about the cluster.
            };
            let has_ended = self.identity().is_some() && note != UNTIL_CLOSED.as_bytes();
            anyhow::ensure!(
                self.is_tls_only || !has_ended,
                "the cluster is secure from now on: the file store begins again, and hears only clients that call https://"
            );
            anyhow::ensure!(
                !self.is_tls_only || has_ended,
                "plain text is still allowed: the file store begins again, and hears clients that call http://, too"
            );
        }
    }
}

/// Whether the request with these extensions has come without TLS.
pub fn is_plain_text(extensions: &Extensions) -> bool {
    // The `speaker` is the peer of the connection. A peer without TLS is `Local` (this machine) or `Stranger` (any other).
    let call = extensions.get::<Arc<Call>>();
    let speaker = call.and_then(|call| call.connection().speaker());
    matches!(speaker, None | Some(Speaker::Local | Speaker::Stranger))
}
