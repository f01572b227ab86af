//! Who may speak to a secure cluster, and how callers prove who they are.
//!
//! A cluster is secure if it has an *authority*: a key, in a file that all voters have in their data directories
//! ([`AUTHORITY_FILE`]). Each time such a node starts, it makes a certificate for itself, and signs that with this key. The
//! certificate is only in memory, and has no end, so nobody needs to renew anything, even if the cluster was switched off
//! for years. A node that joins with a token has a key of its own, and others sign its certificate, which ends and is renewed
//! ([`newcomers`]). A client on another machine has a *credential*, a file with a certificate that ends.
//!
//! A certificate names a node by its id, and a client by its name. It says who somebody is. What a node may do is decided by the
//! log. What a client may do is its [`Role`], which its certificate names, too. Our own programs look at nothing else. Clients of
//! S3 only know the address that they call, or a name of it. So the certificate of a node has these, too ([`Authority::node_called`]).

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, date_time_ymd,
};
use ring::digest;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{
    ClientHello, ResolvesServerCert, StoresServerSessions, VerifierBuilderError,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    AlertDescription, CertificateError, RootCertStore, ServerConfig, ServerConnection,
    SignatureScheme,
};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};

use crate::dates::since_1970;
use crate::raft::Role;
use crate::tls::gossip::GossipKeys;
use crate::{date, hex};

pub mod gossip;
pub mod newcomers;

/// How a client speaks TLS, for a library that does that by itself.
pub use rustls::ClientConfig;
/// A connection on which the caller has shown its certificate.
pub use tokio_rustls::client::TlsStream as SecuredStream;

/// The folder of the [`AUTHORITY_FILE`].
const FOLDER: &str = "secure";

/// The key of the authority, in the data directory of each voter. Whoever has this file can speak as any node.
pub const AUTHORITY_FILE: &str = "secure/authority.pem";

/// The key of the authority that a running open cluster is to get, in the data directory of one of its nodes. That node tells
/// the others (rule: secure while it runs).
pub const NEW_AUTHORITY_FILE: &str = "new-authority.pem";

/// In the data directory of a node that has been in a secure cluster. Without it, a node that loses the whole folder of the
/// [`AUTHORITY_FILE`] would go on as one of an open cluster.
pub const SECURED_FILE: &str = "secured";

/// The [`SECURED_FILE`] of a node says so until plain text ends. So a node that has lost its log still hears those that speak
/// nothing else.
pub const UNTIL_CLOSED: &str = "plain text counts until `raft-client secure close`\n";

/// Whether the node with this data directory has a certificate, and heard plain text all the same when it was last up.
pub fn heard_plain_text(data: &Path) -> bool {
    std::fs::read(data.join(SECURED_FILE)).is_ok_and(|text| text == UNTIL_CLOSED.as_bytes())
}

/// Checks that the node with this data directory can sign its own certificate, as the first node of a recovered cluster must. Otherwise
/// it would be silent until old nodes return and sign one, and then both clusters would take writes.
///
/// # Errors
/// The node is of a secure cluster, and cannot read its [`AUTHORITY_FILE`]. The sentence says what to do.
pub fn check_may_begin_cluster(data: &Path) -> Result<(), String> {
    match Authority::read(data) {
        Ok(_) => Ok(()),
        Err(TlsError::OfVoters { path } | TlsError::Missing { path, .. }) => Err(format!(
            "{path} is missing, so this node cannot begin a cluster. Copy it from a node that has voted, or from your backup, and \
             recover again. If it is lost, make a new one: raft-client secure init --data DIR, with an empty DIR on which you start no \
             node. Copy DIR/{AUTHORITY_FILE} here, restart this node, and recover again. Then all clients need new credentials, and \
             each old node needs the new file before you start it, or both clusters may take writes"
        )),
        Err(error) => Err(format!("this node cannot begin a cluster: {error}")),
    }
}

/// Every node has this name in its certificate, for callers to whom it does not matter which node answers.
pub const ANY_NODE: &str = "node.leeky.internal";

/// By these, programs call the node on their own machine.
const OWN_MACHINE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A node that has the key of the authority has this name, too.
const SIGNER: &str = "authority.leeky.internal";

/// The end of the name that says which node it is: the id, in 32 hexadecimal digits, stands before it.
const OF_NODE: &str = ".node.leeky.internal";

/// The end of the name of a client. Its name and its role stand before it: `shop.writer`.
const OF_CLIENT: &str = ".client.leeky.internal";

/// A line in the [`AUTHORITY_FILE`] that begins so says how long certificates of nodes are good, in milliseconds. It is for
/// tests.
const LIFE_LINE: &str = "certificate-life-ms ";

/// A node signs its own certificate, and renews it at half of its life, or others sign it. This is how long the latter is
/// good, if no [`LIFE_LINE`] says otherwise.
const NODE_LIFE: Duration = Duration::from_secs(90 * 24 * 3600);

/// The longest name of a client, in letters.
const MAX_NAME: usize = 40;

/// Whoever can read the data directory of a node makes credentials with this name for himself. It cannot be revoked. No other
/// client ever had it, because of the dot.
pub const LOCAL_CLIENT: &str = "data.local";

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The sentence of each says what it is.
pub enum TlsError {
    #[error("{path} cannot be read: {error}. Only the user that runs the node may read it")]
    Unreadable { path: String, error: io::Error },
    #[error(
        "{path} is missing, and this node belongs to a secure cluster. Copy it from another node. If no node has it any \
         more, stop all, make a new one in an empty directory (raft-client secure init --data DIR), and copy \
         DIR/secure/authority.pem to the same place in each data directory. If the cluster is to be open from now on, remove \
         {} and {} on all nodes. This is possible as long as nobody has made a credential or a join token while it ran",
        .data.join(FOLDER).display(), .data.join(SECURED_FILE).display()
    )]
    Missing { path: String, data: PathBuf },
    #[error(
        "{path} is missing, because this node does not vote. Make credentials on the machine of a node that does: \
         raft-client status shows them"
    )]
    OfVoters { path: String },
    #[error("{path} is damaged. Copy it from another node")]
    Damaged { path: String },
    #[error("it holds no whole credential, as `raft-client credentials create` makes them")]
    NoCredential,
    #[error(
        "it is the certificate of a node, and not for clients. Make a credential (raft-client credentials create); or, on the \
         machine of that node, name its data directory"
    )]
    OfNode,
    #[error("it holds no whole certificate")]
    NoCertificate,
    #[error("JoinToken is not whole: copy all of it, as `raft-client secure token` prints it")]
    NoToken,
    #[error("its answer is not signed by the authority of this cluster, or not for this node")]
    NotSigned,
    #[error("it has not got yet what this node needs")]
    NotYet,
    #[error(
        "the certificate that it has signed has ended already. Compare the clocks of the two machines: here it is {now}"
    )]
    Clocks { now: String },
    #[error("{path} is the certificate of another node: was a data directory copied?")]
    OtherNode { path: String },
    #[error(
        "{0:?} is no name for a credential: use up to {MAX_NAME} small letters, digits and hyphens"
    )]
    Name(String),
    #[error("no certificate could be made: {0}")]
    Made(#[from] rcgen::Error),
    #[error("the certificate cannot be used: {0}")]
    Used(#[from] rustls::Error),
    #[error("the certificate cannot be used: {0}")]
    Verifier(#[from] VerifierBuilderError),
}

/// Who is at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Speaker {
    /// A node of this cluster, with this id.
    Node(u128),
    /// A client with the credential of this name, and what it may do.
    Client(String, Role),
    /// Somebody who speaks TLS and has no certificate. A new node begins so: see [`newcomers`].
    Newcomer,
    /// A process of this machine, without a certificate.
    Local,
    /// Anybody else.
    Stranger,
}

impl fmt::Display for Speaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Speaker::Node(id) => write!(f, "node {id:032x}"),
            Speaker::Client(name, _) => write!(f, "the client {name:?}"),
            Speaker::Newcomer => f.write_str("somebody without a certificate"),
            Speaker::Local => f.write_str("a program on this machine"),
            Speaker::Stranger => f.write_str("a stranger"),
        }
    }
}

impl Role {
    /// As people write it.
    pub fn name(self) -> &'static str {
        match self {
            Role::Unspecified => "none",
            Role::Reader => "reader",
            Role::Writer => "writer",
            Role::Admin => "admin",
        }
    }

    /// The role of this name. Everything else is no role, and allows nothing.
    pub fn named(name: &str) -> Role {
        let all = [Role::Reader, Role::Writer, Role::Admin];
        let named = all.into_iter().find(|role| role.name() == name);
        named.unwrap_or_default()
    }

    /// Whether who has this role may do what takes the role `needed`.
    pub fn includes(self, needed: Role) -> bool {
        // The higher the number, the less is allowed.
        self != Role::Unspecified && self <= needed
    }
}

/// The key with which a cluster signs certificates.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// See [`LIFE_LINE`].
    life: Option<Duration>,
    gossip_keys: GossipKeys,
}

/// What the certificate of the authority with this public key says. It follows from the key, so that all nodes make the same.
fn authority_params(public_key: &[u8]) -> CertificateParams {
    let mut params = CertificateParams::default();
    // A certificate names its authority. Two authorities never have the same name.
    let digits = hex(public_key.get(1..9).unwrap_or_default());
    let name = format!("Leeky Raft authority {digits}");
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

impl Authority {
    /// Makes the content of an [`AUTHORITY_FILE`] for a new authority.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn make() -> Result<String, TlsError> {
        Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem())
    }

    /// Like [`Authority::make`], for tests: certificates of nodes end after the time `life`.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn make_for(life: Duration) -> Result<String, TlsError> {
        Ok(life_line(life) + &Authority::make()?)
    }

    /// The content of its [`AUTHORITY_FILE`].
    pub fn text(&self) -> String {
        let life = self.life.map(life_line);
        let gossip_keys = match self.gossip_keys == self.first_gossip_key() {
            true => String::new(),
            false => gossip::lines(&self.gossip_keys),
        };
        gossip_keys + &life.unwrap_or_default() + &self.issuer.key().serialize_pem()
    }

    /// Reads the private key of the cluster's certificate authority from a node's data directory. `None`: the cluster does not use
    /// TLS.
    ///
    /// # Errors
    /// The file is unreadable or damaged. Or it is missing, although its folder or the marker [`SECURED_FILE`] shows that the node has
    /// used TLS: perhaps a volume is not mounted yet, and the node must not fall back to plain text.
    pub fn read(data: &Path) -> Result<Option<Authority>, TlsError> {
        if let Some(authority) = Authority::read_file(data, AUTHORITY_FILE)? {
            return Ok(Some(authority));
        }
        let path = data.join(AUTHORITY_FILE).display().to_string();
        // `symlink_metadata`, because a link to a volume that is not mounted yet must count, too.
        let is_there = |name: &str| data.join(name).symlink_metadata().is_ok();
        // This node has only a certificate that another node has signed. The error says that only voters have the authority's key.
        if is_there(newcomers::NODE_FILE) {
            return Err(TlsError::OfVoters { path });
        }
        let data = data.to_owned();
        match is_there(FOLDER) || is_there(SECURED_FILE) {
            true => Err(TlsError::Missing { path, data }),
            false => Ok(None),
        }
    }

    /// Reads the [`NEW_AUTHORITY_FILE`] of the node with this data directory. `None`: there is none.
    ///
    /// # Errors
    /// It cannot be read, or is damaged.
    pub fn read_new(data: &Path) -> Result<Option<Authority>, TlsError> {
        Authority::read_file(data, NEW_AUTHORITY_FILE)
    }

    fn read_file(data: &Path, name: &str) -> Result<Option<Authority>, TlsError> {
        let file = data.join(name);
        let path = file.display().to_string();
        match std::fs::read(&file) {
            Ok(text) => match Authority::parse(&text) {
                Some(authority) => Ok(Some(authority)),
                None => Err(TlsError::Damaged { path }),
            },
            // If the data directory itself is a file, whoever opens it says so.
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
            // A process that has too many open files gets that error also for a file that is not there.
            Err(_) if file.try_exists().is_ok_and(|is_there| !is_there) => Ok(None),
            Err(error) => Err(TlsError::Unreadable { path, error }),
        }
    }

    /// Reads the content of an [`AUTHORITY_FILE`]. It has the private key of the certificate authority as PEM, and perhaps lines with the
    /// lifetime of certificates and with the keys for gossip. The authority's own certificate is not stored, but made anew from the key.
    /// `None`: the file is damaged.
    pub fn parse(text: &[u8]) -> Option<Authority> {
        let key = key_in(text)?;
        let text = String::from_utf8_lossy(text);
        let life = text.lines().find_map(|line| line.strip_prefix(LIFE_LINE));
        let life = life.and_then(|life| life.trim().parse().ok());
        let params = authority_params(key.public_key_raw());
        let mut authority = Authority {
            issuer: CertifiedIssuer::self_signed(params, key).ok()?,
            life: life.map(Duration::from_millis),
            gossip_keys: gossip::keys_in(&text)?,
        };
        // The first gossip key of a cluster is derived from the authority's key, and so it is not in the file.
        if authority.gossip_keys.is_empty() {
            authority.gossip_keys = authority.first_gossip_key();
        }
        Some(authority)
    }

    /// Its public key: a point on P-256.
    pub fn public_key(&self) -> Bytes {
        Bytes::copy_from_slice(self.issuer.key().public_key_raw())
    }

    /// The keys with which the nodes seal their gossip.
    pub fn gossip_keys(&self) -> &GossipKeys {
        &self.gossip_keys
    }

    /// Makes a certificate for this public key, signed by the authority. It has these DNS names or IP addresses, and is valid until
    /// `expiry`, which counts from 1970; `None`: for ever. It is valid from 1970 on, because the clocks of two machines differ.
    fn sign(
        &self,
        key: &impl PublicKeyData,
        names: Vec<String>,
        usages: Vec<ExtendedKeyUsagePurpose>,
        expiry: Option<Duration>,
    ) -> Result<rcgen::Certificate, TlsError> {
        let mut params = CertificateParams::new(names)?;
        let subject = &mut params.distinguished_name;
        subject.push(DnType::CommonName, "Leeky Raft");
        params.not_before = date_time_ymd(1970, 1, 1);
        if let Some(expiry) = expiry {
            params.not_after = params.not_before + expiry;
        }
        params.extended_key_usages = usages;
        // Strict libraries want to read by which key it was signed, such as `ssl` since Python 3.13.
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?)
    }

    /// Makes a certificate for the node `id`, which has this public key, as a server and as a client. It is valid for the time `life`;
    /// `None`: for ever. It has a name with the node's id, the names that every node has, and `more` names; those of them that are no valid
    /// DNS names or IP addresses are left out.
    fn sign_node(
        &self,
        id: u128,
        key: &impl PublicKeyData,
        life: Option<Duration>,
        more: &[String],
    ) -> Result<rcgen::Certificate, TlsError> {
        let usages = vec![ServerAuth, ClientAuth];
        let mut names = vec![format!("{id:032x}{OF_NODE}"), ANY_NODE.to_owned()];
        names.extend(OWN_MACHINE.map(str::to_owned));
        let is_name = |name: &&String| ServerName::try_from(name.as_str()).is_ok();
        names.extend(more.iter().filter(is_name).cloned());
        self.sign(key, names, usages, life.map(|life| since_1970() + life))
    }

    /// A new key and certificate for the node `id`.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn node(&self, id: u128) -> Result<Identity, TlsError> {
        self.node_called(id, &[])
    }

    /// The same for a node that clients call by these names and addresses.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn node_called(&self, id: u128, names: &[String]) -> Result<Identity, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let names = [&[SIGNER.to_owned()], names].concat();
        let certificate = self.sign_node(id, &key, self.life, &names)?;
        let (authority, is_endless) = (self.issuer.der(), self.life.is_none());
        Identity::new(certificate.into(), key.into(), authority, is_endless)
    }

    /// Makes a credential for a client, which is good for the time `life`. Returns the content of its file: certificate
    /// and key of the client, and the certificate of the authority.
    ///
    /// # Errors
    /// The name cannot be in a certificate.
    pub fn credential(&self, name: &str, role: Role, life: Duration) -> Result<String, TlsError> {
        self.credential_until(name, role, since_1970() + life)
    }

    fn credential_until(&self, name: &str, role: Role, end: Duration) -> Result<String, TlsError> {
        if name != LOCAL_CLIENT && !may_be_client(name) {
            return Err(TlsError::Name(name.to_owned()));
        }
        let usages = vec![ClientAuth];
        let names = vec![format!("{name}.{}{OF_CLIENT}", role.name())];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = self.sign(&key, names, usages, Some(end))?;
        Ok([certificate.pem(), key.serialize_pem(), self.issuer.pem()].concat())
    }
}

/// The [`LIFE_LINE`] that says this time.
fn life_line(life: Duration) -> String {
    format!("{LIFE_LINE}{}\n", life.as_millis())
}

/// The certificates in the text of a file: that of its owner, and that of the authority. `None` unless there are exactly two.
fn certificates_in(text: &[u8]) -> Option<[CertificateDer<'static>; 2]> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    certificates.ok()?.try_into().ok()
}

/// The private key in the text of a file.
fn key_in(text: &[u8]) -> Option<KeyPair> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(text).ok()?;
    KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256).ok()
}

/// How long this certificate is still valid. Zero if it has expired, or cannot be read.
///
/// `webpki` has no function for the end of a certificate, but its error for an expired one names it. So this verifies the
/// certificate at the latest possible time, which always fails.
fn left(certificate: &CertificateDer<'_>) -> Duration {
    let Ok(certificate) = webpki::EndEntityCert::try_from(certificate) else {
        return Duration::ZERO;
    };
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let usage = webpki::KeyUsage::client_auth();
    match certificate.verify_for_usage(&[], &[], &[], end_of_time, usage, None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            // It is valid during the whole of its last second.
            let end = Duration::from_secs(not_after.as_secs().saturating_add(1));
            end.saturating_sub(since_1970())
        }
        _ => Duration::ZERO,
    }
}

/// Whether a client can have this name.
pub fn may_be_client(name: &str) -> bool {
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-');
    (1..=MAX_NAME).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// The library that encrypts. It is deprecated because it has nothing against the quantum computers of the future, with
/// which somebody could read what he records today. The one that has takes far longer to build.
#[expect(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Only certificates of this authority are believed.
fn roots(authority: &CertificateDer<'_>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone())?;
    Ok(Arc::new(roots))
}

/// SHA-256 of the public key of the authority.
fn fingerprint(roots: &RootCertStore) -> Bytes {
    let mut hash = digest::Context::new(&digest::SHA256);
    for root in &roots.roots {
        hash.update(&root.subject_public_key_info);
    }
    Bytes::copy_from_slice(hash.finish().as_ref())
}

/// No session is ever resumed, because that would skip the check of the certificate.
#[derive(Debug)]
struct NoSessions;

impl StoresServerSessions for NoSessions {
    fn put(&self, _: Vec<u8>, _: Vec<u8>) -> bool {
        true // Otherwise no ticket would be sent.
    }

    fn get(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn take(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn can_cache(&self) -> bool {
        false
    }
}

/// What a caller shows, and which nodes it believes.
#[derive(Clone, Debug)]
pub struct Credential {
    config: Arc<ClientConfig>,
    /// Its certificate never ends, so a node that it believes believes it, too.
    is_endless: bool,
    /// The name that a node must have if it does not matter which one answers.
    any: &'static str,
}

impl Credential {
    /// The TLS settings of a caller that trusts only nodes with a certificate of this `authority`. `own_certificate` is what the caller shows
    /// to them; a new node has none yet.
    ///
    /// If that certificate never expires (`is_endless`), `connect` does not wait for the node to accept it.
    fn new(
        authority: &CertificateDer<'_>,
        own_certificate: Option<Arc<OwnCertificate>>,
        is_endless: bool,
    ) -> Result<Credential, TlsError> {
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots(authority)?);
        let mut config = match own_certificate {
            Some(own_certificate) => config.with_client_cert_resolver(own_certificate),
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the check of the certificates.
        config.resumption = Resumption::disabled();
        Ok(Credential {
            config: Arc::new(config),
            is_endless,
            // The server name to verify when any node may answer. Every node's certificate has this name.
            any: ANY_NODE,
        })
    }

    /// The same for a library that speaks TLS by itself.
    pub fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols.clear();
        config
    }

    /// The same, for calls to nodes that have the key of the authority. It believes no other node.
    #[must_use]
    pub fn to_signers(&self) -> Credential {
        Credential {
            any: SIGNER,
            ..self.clone()
        }
    }

    /// Reads what [`Authority::credential`] has made.
    ///
    /// # Errors
    /// The text is something else, or damaged.
    pub fn parse(text: &[u8]) -> Result<Credential, TlsError> {
        let [own, authority] = certificates_in(text).ok_or(TlsError::NoCredential)?;
        let key = PrivateKeyDer::from_pem_slice(text).map_err(|_| TlsError::NoCredential)?;
        if let Some(Speaker::Node(_)) = speaker(&own) {
            return Err(TlsError::OfNode);
        }
        Credential::new(&authority, Some(OwnCertificate::new(own, key)?), false)
    }

    /// Begins to speak TLS on a connection to `node`; `None`: to any node of the cluster. The caller has a deadline.
    ///
    /// # Errors
    /// If one side does not accept the certificate of the other, the kind is `PermissionDenied`, and the sentence says what
    /// it means. Then the node has received no request.
    pub async fn connect<IO>(&self, node: Option<u128>, io: IO) -> io::Result<SecuredStream<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let name = node.map_or(self.any.to_owned(), |id| format!("{id:032x}{OF_NODE}"));
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connecting = TlsConnector::from(self.config.clone()).connect(name, io);
        let mut stream = connecting.await.map_err(explained)?;
        if !self.is_endless {
            await_acceptance(&mut stream).await.map_err(explained)?;
        }
        Ok(stream)
    }
}

/// For a client that shows no certificate, and believes whom one of the authorities in this text (PEM) has signed.
///
/// # Errors
/// There is something else in it.
pub fn believing(authorities: &[u8]) -> Result<ClientConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(authorities) {
        roots.add(authority.map_err(|_| TlsError::NoCertificate)?)?;
    }
    let config =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// After the TLS handshake of a client: waits until the node has accepted the client's certificate. In TLS 1.3 the client's side of the
/// handshake ends before the server has checked that. Without this wait, the client would learn of a refusal only when it has sent a
/// request, and would not know what became of it. The sign of acceptance is a session ticket, which every node sends, or any data.
async fn await_acceptance<IO>(stream: &mut SecuredStream<IO>) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    poll_fn(|cx| {
        // This processes what has arrived, and leaves the data for the next reader. A refusal is an error here.
        let is_closed = Pin::new(&mut *stream)
            .poll_fill_buf(cx)?
            .map(<[u8]>::is_empty);
        match is_closed {
            Poll::Ready(true) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Pending if stream.get_ref().1.tls13_tickets_received() == 0 => Poll::Pending,
            _ => Poll::Ready(Ok(())),
        }
    })
    .await
}

/// These words are in the error of [`Credential::connect`] if the other end does not speak TLS.
pub const SPEAKS_PLAIN_TEXT: &str = "it speaks plain text";

/// Why there is no TLS on a connection: the other end does not speak it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{}: its cluster is not secure, it has no certificate yet, secure/authority.pem is missing in its data \
     directory, or its program is too old",
    SPEAKS_PLAIN_TEXT
)]
struct PlainText;

/// Whether [`Credential::connect`] has failed because the other end speaks plain text.
pub fn is_plain_text(error: &io::Error) -> bool {
    let cause = error.get_ref();
    cause.is_some_and(|cause| cause.is::<PlainText>())
}

/// Takes the error of a failed TLS handshake with a node. If it means that one side does not accept the other, returns an error of the
/// kind `PermissionDenied` with a sentence for people, in which "it" is the node. Any other error is returned as it is.
fn explained(error: io::Error) -> io::Error {
    let cause = error.get_ref();
    let sentence = match cause.and_then(|cause| cause.downcast_ref()) {
        // The node's answer was not TLS at all.
        Some(rustls::Error::InvalidMessage(_)) => {
            return io::Error::new(PermissionDenied, PlainText);
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => {
            "it belongs to another cluster: its certificate is of another authority. If this cluster has changed its authority, \
             a node with the old one needs the new secure/authority.pem, and a client needs a new credential"
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        )) => "it is no node: it shows the credential of a client",
        Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            time,
            not_after,
        })) => {
            let date = |time: &UnixTime| date(time.as_secs().saturating_mul(1000));
            let sentence = format!(
                "its certificate has ended on {}, and the clock here says {}. If the clock is right, it asks for a new one \
                 by itself",
                date(not_after),
                date(time)
            );
            return io::Error::new(PermissionDenied, sentence);
        }
        // The arms above are our refusals of the node. An alert is the node's refusal of us. "Has ended" means "has expired".
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the credential has ended, by the clock there. Make a new one (raft-client credentials create); or, if it \
             should still be good, compare the clocks of the two machines. In the log of a node, this is about its own certificate, \
             which it renews by itself"
        }
        // Current nodes allow callers without a certificate, because a joining node has none. Older versions demand one.
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "its program is too old for join tokens. Start the present one there, or copy secure/authority.pem from it"
        }
        Some(rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        )) => "it does not accept the credential, which is of another authority",
        _ => return error,
    };
    io::Error::new(PermissionDenied, sentence)
}

/// The certificate that is shown to others, with its key.
#[derive(Debug)]
struct OwnCertificate(RwLock<Arc<CertifiedKey>>);

impl OwnCertificate {
    fn new(
        certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Arc<OwnCertificate>, TlsError> {
        let own_certificate = CertifiedKey::from_der(vec![certificate], key, &provider())?;
        Ok(Arc::new(OwnCertificate(RwLock::new(Arc::new(
            own_certificate,
        )))))
    }

    fn present(&self) -> Arc<CertifiedKey> {
        let present = self.0.read();
        present.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.present())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.present())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The certificate of a node, for both directions. It can be replaced while the node runs.
#[derive(Debug)]
pub struct Identity {
    /// For connections that the node opens.
    pub credential: Credential,
    /// Of the authority. Another authority has another one.
    pub fingerprint: Bytes,
    config: Arc<ServerConfig>,
    own_certificate: Arc<OwnCertificate>,
    authority: CertificateDer<'static>,
    renewals: AtomicU64,
}

impl Identity {
    /// The TLS settings of a node with this `certificate` and `key`, as a server and as a client. In both roles it trusts only certificates of
    /// this `authority`. `is_endless`: its certificate never expires.
    fn new(
        certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
        authority: &CertificateDer<'_>,
        is_endless: bool,
    ) -> Result<Identity, TlsError> {
        let own_certificate = OwnCertificate::new(certificate, key)?;
        let roots = roots(authority)?;
        let fingerprint = fingerprint(&roots);
        let callers = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            // Callers without a certificate pass the handshake, because a joining node has none yet. The services check what each may
            // do.
            .with_client_cert_verifier(callers.allow_unauthenticated().build()?)
            .with_cert_resolver(own_certificate.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // In TLS 1.3 a client is not told that its certificate was accepted, so our clients wait for this ticket as the sign.
        // `NoSessions` prevents resuming with it, which would skip the check of the certificate.
        config.send_tls13_tickets = 1;
        config.session_storage = Arc::new(NoSessions);
        Ok(Identity {
            credential: Credential::new(authority, Some(own_certificate.clone()), is_endless)?,
            fingerprint,
            config: Arc::new(config),
            own_certificate,
            authority: authority.clone().into_owned(),
            renewals: AtomicU64::new(0),
        })
    }

    /// The same for a port that speaks HTTP/1 alone. Otherwise many callers would choose HTTP/2.
    #[must_use]
    pub fn for_web(mut self) -> Identity {
        Arc::make_mut(&mut self.config).alpn_protocols = vec![b"http/1.1".to_vec()];
        self
    }

    /// From now on, new connections show the certificate of `newer`, which must be of the same authority.
    pub fn renew(&self, newer: &Identity) {
        let present = self.own_certificate.0.write();
        *present.unwrap_or_else(PoisonError::into_inner) = newer.own_certificate.present();
        self.renewals.fetch_add(1, Relaxed);
    }

    /// How often [`Identity::renew`] was called. Connections that are older still show an earlier certificate, and are closed
    /// when that one ends.
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Relaxed)
    }

    /// How long the certificate is still good.
    pub fn left(&self) -> Duration {
        let own_certificate = self.own_certificate.present();
        own_certificate
            .end_entity_cert()
            .map_or(Duration::ZERO, left)
    }

    /// Whether clients that call this host name or IP address accept the certificate for it.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let own_certificate = self.own_certificate.present();
        let certificate = own_certificate
            .end_entity_cert()
            .map(webpki::EndEntityCert::try_from);
        match (certificate, ServerName::try_from(host)) {
            (Ok(Ok(it)), Ok(name)) => it.verify_is_valid_for_subject_name(&name).is_ok(),
            _ => false,
        }
    }

    /// Does the server's side of a TLS handshake on `io`, and finds out from the caller's certificate who it is. The `first` byte of the
    /// handshake was read from `io` already, to see that this is TLS.
    ///
    /// # Errors
    /// If the handshake fails, `io` is returned with the error, so that it can stay open until the peer has read the TLS alert.
    pub(crate) async fn accept<IO>(
        &self,
        first: u8,
        io: IO,
    ) -> Result<(server::TlsStream<IO>, Speaker), (io::Error, IO)>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let acceptor = TlsAcceptor::from(self.config.clone());
        let accepting = acceptor.accept_with(io, |session| {
            // Hands TLS the byte that it has missed. One byte always fits into its buffer.
            let _ = session.read_tls(&mut &[first][..]);
        });
        let stream = accepting.into_fallible().await?;
        let speaker = match certificate_of(stream.get_ref().1) {
            // TLS without a client certificate: this is how a new node asks for its first one.
            None => Speaker::Newcomer,
            // A newer version may make certificates with names that this version cannot read. Such a caller counts as unauthenticated.
            Some(certificate) => speaker(certificate).unwrap_or(Speaker::Stranger),
        };
        Ok((stream, speaker))
    }
}

/// The certificate that a caller has shown. It was verified in the handshake.
fn certificate_of(session: &ServerConnection) -> Option<&CertificateDer<'static>> {
    session.peer_certificates()?.first()
}

/// How long a caller may speak on its connection: until its certificate ends. `None`: it has none.
pub(crate) fn may_speak(session: &ServerConnection) -> Option<Duration> {
    certificate_of(session).map(left)
}

/// Whom a certificate names.
fn speaker(certificate: &CertificateDer<'_>) -> Option<Speaker> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_dns_names().find_map(|name| {
        let id = name.strip_suffix(OF_NODE);
        let id = id.and_then(|id| u128::from_str_radix(id, 16).ok());
        let client = || {
            let (name, role) = name.strip_suffix(OF_CLIENT)?.rsplit_once('.')?;
            Some(Speaker::Client(name.to_owned(), Role::named(role)))
        };
        id.map(Speaker::Node).or_else(client)
    })
}

#[cfg(test)]
mod tests;
