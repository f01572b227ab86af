//! Nodes that join with a token.
//!
//! Such a node makes its own key, and asks a node that has the authority's key to sign a certificate for it. The token holds
//! the public key of the authority, so the new node speaks to no other cluster, and a secret, so the cluster believes the new
//! node. The certificate ends after some time. For a new one, the node only has to show an earlier one, even if that has
//! ended long ago: nobody else can use a certificate for its key.
//!
//! If an open cluster becomes a secure one, its nodes get their first certificates without a token. Then the agreement has the
//! public key of the authority, and the node that signs asks the other one back.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use rcgen::{Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;

use super::gossip::{self, GossipKeys};
use super::{
    AUTHORITY_FILE, Authority, Credential, Identity, LOCAL_CLIENT, NODE_LIFE, Speaker, TlsError,
    authority_params, certificates_in, fingerprint, key_in, left, provider, roots, speaker,
};
use crate::raft::{CertifyReply, CertifyRequest, Role};
use crate::{date, hex, unix_ms};

/// Key and certificate of a node that has not got the key of the authority, in its data directory.
pub const NODE_FILE: &str = "secure/node.pem";

/// The request for the first token of a cluster, in the data directory of the node that founds it. The node carries it out
/// when it leads, and removes the file.
pub const FIRST_FILE: &str = "secure/first-token";

/// How a token begins, for people.
const TOKEN: &str = "leeky-";

/// The length of a secret, in bytes.
const SECRET_BYTES: usize = 16;

/// The length of a public key, in bytes: a mark, and a point.
const KEY_BYTES: usize = 65;

/// The mark at the beginning of a public key.
const KEY_MARK: u8 = 4;

/// The public key of another machine.
struct PublicKey([u8; KEY_BYTES]);

impl PublicKey {
    fn new(bytes: &[u8]) -> Result<PublicKey, rcgen::Error> {
        match bytes.try_into() {
            Ok(key) if bytes[0] == KEY_MARK => Ok(PublicKey(key)),
            _ => Err(rcgen::Error::UnsupportedSignatureAlgorithm),
        }
    }

    /// The key in a certificate.
    fn of(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        // Keys of this kind are at the end.
        let info = certificate.subject_public_key_info();
        PublicKey::new(info.last_chunk::<KEY_BYTES>()?).ok()
    }

    /// A certificate that says the same as that of the authority with this key. Only its signature is another one, and nobody
    /// looks at that.
    fn authority(&self) -> Result<rcgen::Certificate, TlsError> {
        let params = authority_params(&self.0);
        let signer = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(params.signed_by(self, &Issuer::new(params.clone(), signer))?)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// What a new node needs to join a secure cluster. Whoever has it can read what is in the cluster.
pub struct JoinToken {
    authority: PublicKey,
    secret: [u8; SECRET_BYTES],
}

impl JoinToken {
    /// A new secret for the cluster of this authority.
    fn new(authority: &CertificateDer<'_>) -> Result<JoinToken, TlsError> {
        let mut secret = [0; SECRET_BYTES];
        let filled = SystemRandom::new().fill(&mut secret);
        filled.map_err(|_| rcgen::Error::RingUnspecified)?;
        Ok(JoinToken {
            authority: PublicKey::of(authority).ok_or(TlsError::NoToken)?,
            secret,
        })
    }

    /// The cluster keeps only this of a token.
    pub fn hash(&self) -> Vec<u8> {
        hash(&self.secret)
    }
}

/// What people call the token whose secret has this hash.
pub fn token_name(secret_hash: &[u8]) -> String {
    hex(&secret_hash[..secret_hash.len().min(4)])
}

/// The hash of a secret, or of a public key that nobody else must know yet.
pub fn hash(secret: &[u8]) -> Vec<u8> {
    digest(&SHA256, secret).as_ref().to_vec()
}

/// The [`Identity::fingerprint`] of all nodes of the authority that has this public key.
///
/// # Errors
/// That is no public key.
pub fn fingerprint_of(public_key: &[u8]) -> Result<Bytes, TlsError> {
    let roots = roots(PublicKey::new(public_key)?.authority()?.der())?;
    Ok(fingerprint(&roots))
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // All public keys have the same mark.
        let bytes = [&self.authority.0[1..], &self.secret].concat();
        write!(f, "{TOKEN}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for JoinToken {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<JoinToken, TlsError> {
        let read = || {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(TOKEN)?);
            let bytes = bytes.ok()?;
            let (key, secret) = bytes.split_at_checked(KEY_BYTES - 1)?;
            Some(JoinToken {
                authority: PublicKey::new(&[&[KEY_MARK], key].concat()).ok()?,
                secret: secret.try_into().ok()?,
            })
        };
        read().ok_or(TlsError::NoToken)
    }
}

impl Authority {
    /// A new token. The cluster must still learn of it.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn token(&self) -> Result<JoinToken, TlsError> {
        JoinToken::new(self.issuer.der())
    }

    /// Signs a certificate for the node `id`, which has this public key, and which clients call by these names and addresses.
    ///
    /// # Errors
    /// That is no public key.
    pub fn certify(
        &self,
        id: u128,
        public_key: &[u8],
        names: &[String],
    ) -> Result<String, TlsError> {
        let key = PublicKey::new(public_key)?;
        let life = self.life.unwrap_or(NODE_LIFE);
        Ok(self.sign_node(id, &key, Some(life), names)?.pem())
    }

    /// The node, and its public key, in a certificate of this authority. It may have ended.
    pub fn node_in(&self, certificate: &[u8]) -> Option<(u128, Vec<u8>)> {
        node_in(&certificate.into(), self.issuer.der())
    }
}

/// Checks that `certificate` is that of a node and was signed by this `authority`, and returns the node's id and public key. It does not
/// matter whether the certificate has expired: a node shows an old one to get a new one.
fn node_in(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
) -> Option<(u128, Vec<u8>)> {
    // `speaker` reads the owner's name. The input is untrusted, so the cheap checks come before the costly one of the signature.
    let Speaker::Node(id) = speaker(certificate)? else {
        return None;
    };
    let public_key = PublicKey::of(certificate)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(authority).ok()?, provider());
    // All our certificates are valid from 1970 on. So verifying at that time checks the signature, and ignores the expiry.
    let in_1970 = UnixTime::since_unix_epoch(Duration::ZERO);
    let verifier = verifier.build().ok()?;
    verifier
        .verify_client_cert(certificate, &[], in_1970)
        .ok()?;
    Some((id, public_key.0.to_vec()))
}

impl Identity {
    /// A new token. The cluster must still learn of it.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn token(&self) -> Result<JoinToken, TlsError> {
        JoinToken::new(&self.authority)
    }
}

/// A node that asks for a certificate.
pub struct Applicant {
    /// For the call. It shows no certificate.
    pub credential: Credential,
    /// What the node shows. Its id must still be added.
    pub request: CertifyRequest,
    key: KeyPair,
    authority: rcgen::Certificate,
    /// Empty: the answer says them.
    gossip_keys: GossipKeys,
}

impl Applicant {
    /// A new node with this token. It makes a key for itself.
    ///
    /// # Errors
    /// The token is not whole.
    pub fn with_token(token: &str) -> Result<Applicant, TlsError> {
        let token: JoinToken = token.parse()?;
        Applicant::new(&token.authority, token.secret.to_vec())
    }

    /// A node of an open cluster that becomes a secure one. This is the public key of its authority.
    ///
    /// # Errors
    /// That is no public key.
    pub fn of_member(authority_key: &[u8]) -> Result<Applicant, TlsError> {
        Applicant::new(&PublicKey::new(authority_key)?, Vec::new())
    }

    /// Prepares a node's request for its first certificate, with a new key pair. `authority` is the public key of the cluster's
    /// certificate authority: only nodes that it has signed are trusted. `secret` is that of the node's join token. It is empty for an
    /// existing member of a cluster that is switching to TLS.
    fn new(authority: &PublicKey, secret: Vec<u8>) -> Result<Applicant, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let request = CertifyRequest {
            public_key: key.public_key_raw().to_vec().into(),
            secret: secret.into(),
            ..CertifyRequest::default()
        };
        // TLS needs a root certificate, so build one around the public key.
        let authority = authority.authority()?;
        let (own_certificate, is_endless) = (None, false);
        Ok(Applicant {
            credential: Credential::new(authority.der(), own_certificate, is_endless)?,
            request,
            key,
            authority,
            // Empty: the keys that encrypt gossip come with the reply.
            gossip_keys: GossipKeys::new(),
        })
    }

    /// Checks the `reply` to this node's request for a certificate, and builds the content of its [`NODE_FILE`]: the keys that encrypt
    /// gossip, its private key, the new certificate, and that of the certificate authority. The authority is the one that the node
    /// knew before it asked. It is never taken from the reply, or a lying node could make this one trust a false authority for good.
    ///
    /// # Errors
    /// The reply has no certificate of that authority for the node `id` and its key, or the certificate has already expired.
    pub fn file(&self, id: u128, reply: &CertifyReply) -> Result<NodeFile, TlsError> {
        // A new node takes the gossip keys from the reply. A node that renews its certificate keeps its own.
        let gossip_keys = match self.gossip_keys.is_empty() {
            true => gossip::keys_of(reply),
            false => self.gossip_keys.clone(),
        };
        let gossip_keys = gossip::lines(&gossip_keys);
        let (key, authority) = (self.key.serialize_pem(), self.authority.pem());
        let text = format!("{gossip_keys}{key}{}{authority}", reply.certificate);
        let file = NodeFile::parse(text).ok_or(TlsError::NotSigned)?;
        // `node_in` verifies the signature, and returns the node id and the public key in the certificate.
        let signed = node_in(&file.certificate, &file.authority);
        if signed != Some((id, self.key.public_key_raw().to_vec())) {
            return Err(TlsError::NotSigned);
        }
        // No lifetime is left on a new certificate, so the clocks of the two machines must differ.
        if left(&file.certificate).is_zero() {
            let now = date(unix_ms());
            return Err(TlsError::Clocks { now });
        }
        Ok(file)
    }
}

/// What is in a [`NODE_FILE`].
pub struct NodeFile {
    /// All of it.
    pub text: String,
    /// The node that the certificate names.
    pub id: u128,
    certificate: CertificateDer<'static>,
    authority: CertificateDer<'static>,
    pub(super) gossip_keys: GossipKeys,
}

impl NodeFile {
    /// Reads the text of a [`NODE_FILE`]. It must have the certificate of a node, then that of the authority, and at least one gossip key.
    /// `None`: it is damaged. The private key in it is only read when it is needed.
    pub(super) fn parse(text: String) -> Option<NodeFile> {
        let [certificate, authority] = certificates_in(text.as_bytes())?;
        let Speaker::Node(id) = speaker(&certificate)? else {
            return None;
        };
        let gossip_keys = gossip::keys_in(&text).filter(|keys| !keys.is_empty())?;
        Some(NodeFile {
            text,
            id,
            certificate,
            authority,
            gossip_keys,
        })
    }

    fn key(&self) -> Result<KeyPair, TlsError> {
        key_in(self.text.as_bytes()).ok_or(TlsError::NoCredential)
    }

    /// What the node shows to others.
    ///
    /// # Errors
    /// Key and certificate do not belong together.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        let certificate = self.certificate.clone();
        Identity::new(certificate, self.key()?.into(), &self.authority, false)
    }

    /// The authority whose key is in the answer to a node that votes.
    ///
    /// # Errors
    /// There is none, or it is not the one that has signed the certificate of this node.
    pub fn authority_in(&self, reply: &CertifyReply) -> Result<Authority, TlsError> {
        if reply.authority.is_empty() {
            return Err(TlsError::NotYet);
        }
        let authority = Authority::parse(reply.authority.as_bytes());
        let authority = authority.filter(|it| it.node_in(&self.certificate).is_some());
        authority.ok_or(TlsError::NotSigned)
    }

    /// Prepares the request with which this node asks for a new certificate for its present key. The old certificate is in the request
    /// as proof. The secret of the join `token` is sent too, unless `token` is empty: the old certificate proves nothing if an
    /// operator has removed its node id from the cluster.
    ///
    /// # Errors
    /// The file is damaged, or the token is malformed.
    pub fn applicant(&self, token: &str) -> Result<Applicant, TlsError> {
        let secret = match token {
            "" => Vec::new(),
            token => token.parse::<JoinToken>()?.secret.to_vec(),
        };
        let authority = PublicKey::of(&self.authority).ok_or(TlsError::NoCredential)?;
        // The TLS connection itself shows no certificate, because the old one may have expired.
        let (own_certificate, is_endless) = (None, false);
        Ok(Applicant {
            credential: Credential::new(&self.authority, own_certificate, is_endless)?,
            // The certificate of the certificate authority, rebuilt from its public key.
            authority: authority.authority()?,
            request: CertifyRequest {
                certificate: self.certificate.to_vec().into(),
                secret: secret.into(),
                ..CertifyRequest::default()
            },
            key: self.key()?,
            gossip_keys: self.gossip_keys.clone(),
        })
    }
}

/// What makes a node one of a secure cluster.
pub enum Secrets {
    /// It signs its own certificate.
    Authority(Box<Authority>),
    /// Others sign it.
    Node(NodeFile),
}

impl Secrets {
    /// Reads the secrets of a node from its data directory: the key of the certificate authority if it has that, or else its own key and
    /// certificate. `None`: the cluster is not secure; or the secrets are missing, but the node has a join `token` (not empty) with which it
    /// will get new ones.
    ///
    /// # Errors
    /// A file is unreadable or damaged. Or the secrets are missing although the node has used TLS before, and there is no token.
    pub fn read(data: &Path, token: &str) -> Result<Option<Secrets>, TlsError> {
        match Authority::read(data) {
            // The node has no key of the authority, but a certificate of its own, which is read below.
            Err(TlsError::OfVoters { .. }) => {}
            Err(TlsError::Missing { .. }) if !token.is_empty() => return Ok(None),
            authority => return Ok(authority?.map(Box::new).map(Secrets::Authority)),
        }
        let file = data.join(NODE_FILE);
        let path = file.display().to_string();
        match std::fs::read_to_string(&file) {
            Ok(text) => match NodeFile::parse(text) {
                Some(file) => Ok(Some(Secrets::Node(file))),
                None => Err(TlsError::Damaged { path }),
            },
            Err(error) => Err(TlsError::Unreadable { path, error }),
        }
    }

    /// The file that holds them, in the data directory, and its content.
    pub fn file(&self) -> (&'static str, String) {
        match self {
            Secrets::Authority(authority) => (AUTHORITY_FILE, authority.text()),
            Secrets::Node(file) => (NODE_FILE, file.text.clone()),
        }
    }

    /// What the node `id` shows to others.
    ///
    /// # Errors
    /// The certificate is that of another node.
    pub fn identity(&self, id: u128) -> Result<Identity, TlsError> {
        match self {
            Secrets::Authority(authority) => authority.node(id),
            Secrets::Node(file) if file.id == id => file.identity(),
            Secrets::Node(_) => Err(TlsError::OtherNode {
                path: NODE_FILE.to_owned(),
            }),
        }
    }

    /// The same for a port of HTTP/1, which clients call by these names and addresses. If others sign the certificate of this node, it
    /// has only the address from which the node has asked for it.
    ///
    /// # Errors
    /// As [`Secrets::identity`].
    pub fn web_identity(&self, id: u128, names: &[String]) -> Result<Identity, TlsError> {
        let identity = match self {
            Secrets::Authority(authority) => authority.node_called(id, names),
            Secrets::Node(_) => self.identity(id),
        };
        identity.map(Identity::for_web)
    }

    /// The certificate of the authority, as other programs read it. It is no secret.
    pub fn authority(&self) -> String {
        match self {
            Secrets::Authority(authority) => authority.issuer.pem(),
            // It is the last one in the file.
            Secrets::Node(file) => {
                let begin = file.text.rfind("-----BEGIN").unwrap_or_default();
                file.text[begin..].to_owned()
            }
        }
    }

    /// What a client shows that can read these secrets. It may do everything. `life`: how long it is good, if there is a choice.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn credential(&self, life: Duration) -> Result<Credential, TlsError> {
        match self {
            Secrets::Authority(authority) => {
                let text = authority.credential(LOCAL_CLIENT, Role::Admin, life)?;
                Credential::parse(text.as_bytes())
            }
            // A node may do what an administrator may.
            Secrets::Node(file) => Ok(file.identity()?.credential),
        }
    }
}
