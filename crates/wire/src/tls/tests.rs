#![allow(clippy::unwrap_used)]
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::extract::Extension;
use axum::routing::{get, post};
use rustls::HandshakeKind;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::newcomers::{Applicant, JoinToken, NODE_FILE, Secrets, hash};
use super::*;
use crate::listen::{Call, Ends, Limits, Listener, Port, Protocol, exposition};
use crate::raft::CertifyReply;

const SOON: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);

/// The length of a request.
const LARGE: usize = 32 << 10;

/// The id of the node in these tests.
const ID: u128 = 7;

fn authority() -> Authority {
    let data = tempfile::tempdir().unwrap();
    std::fs::create_dir(data.path().join("secure")).unwrap();
    let file = data.path().join(AUTHORITY_FILE);
    std::fs::write(file, Authority::make().unwrap()).unwrap();
    Authority::read(data.path()).unwrap().unwrap()
}

/// The identifier of a key that a certificate names with this extension, such as `2.5.29.35`.
fn key_identifier(certificate: &CertificateDer<'_>, last: u8, wrapped: &[u8]) -> Option<Vec<u8>> {
    // OBJECT IDENTIFIER 2.5.29.x, and an OCTET STRING with the 20 bytes in a string of their own.
    let length = u8::try_from(wrapped.len() + 20).unwrap();
    let head = [&[6, 3, 0x55, 0x1d, last, 4, length], wrapped].concat();
    let at = certificate.windows(head.len()).position(|it| it == head)?;
    certificate
        .get(at + head.len()..)?
        .get(..20)
        .map(<[u8]>::to_vec)
}

/// Python has refused others since version 3.13, like every library that goes by RFC 5280 to the letter.
#[test]
fn every_certificate_says_which_key_has_signed_it() {
    let authority = authority();
    let client = authority.credential("shop", Role::Writer, HOUR).unwrap();
    let applicant = Applicant::with_token(&authority.token().unwrap().to_string()).unwrap();
    let joined = applicant.file(ID, &certify(&authority, &applicant, ID));
    let node = authority.node(ID).unwrap().own_certificate.present();
    let node = node.end_entity_cert().unwrap().clone();
    let in_file = |text: &str| -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(text.as_bytes())
            .map(Result::unwrap)
            .collect()
    };
    let own = authority.issuer.der().clone();
    for certificates in [
        vec![node, own],
        in_file(&client),
        in_file(&joined.unwrap().text),
    ] {
        let [leaf, signer] = <[CertificateDer<'_>; 2]>::try_from(certificates).unwrap();
        let of_signer = key_identifier(&signer, 14, &[4, 20]).unwrap();
        assert_eq!(
            key_identifier(&leaf, 35, &[0x30, 22, 0x80, 20]),
            Some(of_signer)
        );
    }
}

/// All its callers seem to come from another machine.
struct FromAfar(TcpListener);

impl Listener for FromAfar {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, Ends)> {
        let (stream, ends) = Listener::accept(&mut self.0).await?;
        let from = ([192, 0, 2, 7], 7).into();
        Ok((stream, Ends { from, ..ends }))
    }
}

/// A port of the node [`ID`], which answers each request with the name of its caller.
async fn open_port(
    authority: &Authority,
    limits: Limits,
    from_afar: bool,
) -> (Arc<Port>, SocketAddr) {
    port_of(authority.node(ID).unwrap(), limits, from_afar).await
}

async fn port_of(identity: Identity, limits: Limits, from_afar: bool) -> (Arc<Port>, SocketAddr) {
    let identity = Some(Arc::new(identity));
    let port = Port::secured("RPCPort", Protocol::Both, limits, identity);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let name = async |Extension(call): Extension<Arc<Call>>| {
        let speaker = call.connection().speaker().unwrap();
        match speaker {
            Speaker::Client(_, role) => format!("{speaker}, {}", role.name()),
            _ => speaker.to_string(),
        }
    };
    let router = axum::Router::new()
        .route("/", get(name))
        .route("/", post(async |body: String| body.len().to_string()))
        .route(
            "/used",
            get(async |Extension(call): Extension<Arc<Call>>| call.connection().note_caller()),
        );
    let never = std::future::pending();
    match from_afar {
        true => tokio::spawn(port.clone().serve(FromAfar(listener), router, never)),
        false => tokio::spawn(port.clone().serve(listener, router, never)),
    };
    (port, address)
}

/// The answer to a request on this connection.
async fn ask(mut io: impl AsyncRead + AsyncWrite + Unpin) -> String {
    let request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    io.write_all(request).await.unwrap();
    let mut answer = String::new();
    let read = tokio::time::timeout(SOON, io.read_to_string(&mut answer));
    read.await.unwrap().unwrap();
    answer.rsplit("\r\n").next().unwrap().to_owned()
}

async fn dial(
    credential: &Credential,
    node: Option<u128>,
    address: SocketAddr,
) -> io::Result<SecuredStream<TcpStream>> {
    let stream = TcpStream::connect(address).await.unwrap();
    let connecting = credential.connect(node, stream);
    tokio::time::timeout(SOON, connecting).await.unwrap()
}

#[tokio::test]
async fn a_port_knows_who_calls() {
    let authority = authority();
    let (_, near) = open_port(&authority, Limits::default(), false).await;
    let (_, far) = open_port(&authority, Limits::default(), true).await;
    let text = authority.credential("shop", Role::Writer, HOUR).unwrap();
    let shop = Credential::parse(text.as_bytes()).unwrap();
    let node = authority.node(9).unwrap().credential;
    for address in [near, far] {
        let client = ask(dial(&shop, None, address).await.unwrap()).await;
        assert_eq!(client, "the client \"shop\", writer");
        let peer = ask(dial(&node, Some(ID), address).await.unwrap()).await;
        assert_eq!(peer, format!("node {:032x}", 9));
    }
    let plain = async |address| ask(TcpStream::connect(address).await.unwrap()).await;
    assert_eq!(plain(near).await, "a program on this machine");
    assert_eq!(plain(far).await, "a stranger");
}

#[tokio::test]
async fn who_only_looks_is_no_caller() {
    let (port, address) = open_port(&authority(), Limits::default(), true).await;
    let mut caller = TcpStream::connect(address).await.unwrap();
    for (path, callers) in [("/", vec![]), ("/used", vec![IpAddr::from([192, 0, 2, 7])])] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
        caller.write_all(request.as_bytes()).await.unwrap();
        assert!(caller.read(&mut [0; 1024]).await.unwrap() > 0);
        assert_eq!(
            port.callers(|_| true),
            callers.into_iter().collect(),
            "{path}"
        );
    }
}

#[tokio::test]
async fn who_is_refused_hears_why() {
    let (ours, theirs) = (authority(), authority());
    let (_, address) = open_port(&ours, Limits::default(), false).await;
    let refusal =
        async |credential: &Credential, node| dial(credential, node, address).await.unwrap_err();
    let text = theirs.credential("shop", Role::Writer, HOUR).unwrap();
    let foreign = Credential::parse(text.as_bytes()).unwrap();
    for credential in [&foreign, &theirs.node(9).unwrap().credential] {
        let error = refusal(credential, None).await;
        assert_eq!(error.kind(), PermissionDenied);
        assert!(error.to_string().contains("another authority"), "{error}");
    }
    let ended = ours.credential_until("shop", Role::Writer, HOUR).unwrap();
    let ended = Credential::parse(ended.as_bytes()).unwrap();
    let error = refusal(&ended, None).await;
    assert_eq!(error.kind(), PermissionDenied);
    assert!(error.to_string().contains("has ended"), "{error}");
    let node = ours.node(9).unwrap().credential;
    let error = refusal(&node, Some(8)).await;
    assert!(error.to_string().contains("not valid for name"), "{error}");
    // A credential does not make a node.
    let text = ours.credential("shop", Role::Writer, HOUR).unwrap();
    let shop = Credential::parse(text.as_bytes()).unwrap();
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).take(1);
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            certificates.map(Result::unwrap).collect(),
            PrivateKeyDer::from_pem_slice(text.as_bytes()).unwrap(),
        )
        .unwrap();
    let (one, other) = tokio::io::duplex(LARGE);
    let accepting = TlsAcceptor::from(Arc::new(config)).accept(other);
    let (error, _) = tokio::join!(shop.connect(None, one), accepting);
    let error = error.unwrap_err();
    assert!(error.to_string().contains("it is no node"), "{error}");
}

/// Other libraries do not wait until their certificate is accepted.
#[tokio::test]
async fn who_has_sent_a_request_already_still_hears_why() {
    let authority = authority();
    let (port, address) = open_port(&authority, Limits::default(), false).await;
    let ended = authority
        .credential_until("shop", Role::Writer, HOUR)
        .unwrap();
    let hasty = Credential {
        is_endless: true,
        ..Credential::parse(ended.as_bytes()).unwrap()
    };
    let mut stream = dial(&hasty, None, address).await.unwrap();
    // This may fail in its middle.
    let _ = stream.write_all(&[b'x'; LARGE]).await;
    let error = stream.read_u8().await.unwrap_err();
    assert!(error.to_string().contains("CertificateExpired"), "{error}");
    drop(stream);
    let counted = exposition("x", &[&port]);
    assert!(counted.contains("reason=\"untrusted\"} 1\n"), "{counted}");
}

#[tokio::test]
async fn who_breaks_off_is_not_called_untrusted() {
    let (port, address) = open_port(&authority(), Limits::default(), false).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&[0x16, 3, 1]).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(SOON, stream.read_to_end(&mut rest));
    closed.await.unwrap().unwrap();
    let counted = exposition("x", &[&port]);
    assert!(counted.contains("reason=\"untrusted\"} 0\n"), "{counted}");
}

#[tokio::test]
async fn no_session_is_resumed() {
    let authority = authority();
    let (_, address) = open_port(&authority, Limits::default(), false).await;
    let text = authority.credential("shop", Role::Writer, HOUR).unwrap();
    let mut shop = Credential::parse(text.as_bytes()).unwrap();
    let mut config = ClientConfig::clone(&shop.config);
    config.resumption = Resumption::in_memory_sessions(9);
    shop.config = Arc::new(config);
    for _ in 0..3 {
        let stream = dial(&shop, None, address).await.unwrap();
        let kind = stream.get_ref().1.handshake_kind();
        assert_eq!(kind, Some(HandshakeKind::Full));
        ask(stream).await;
    }
}

#[tokio::test]
async fn who_is_silent_before_in_or_after_the_handshake_goes() {
    let authority = authority();
    let limits = Limits {
        greeting: Duration::from_millis(300),
        ..Limits::default()
    };
    let (port, address) = open_port(&authority, limits, false).await;
    let before = TcpStream::connect(address).await.unwrap();
    let mut inside = TcpStream::connect(address).await.unwrap();
    inside.write_all(&[0x16, 3, 1]).await.unwrap();
    let node = authority.node(9).unwrap().credential;
    let after = dial(&node, None, address).await.unwrap();
    let (after, _) = after.into_inner();
    for mut silent in [before, inside, after] {
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(SOON, silent.read_to_end(&mut rest));
        // A connection with unread bytes is reset.
        let _ = closed.await.unwrap();
    }
    let counted = exposition("x", &[&port]);
    assert!(counted.contains("reason=\"silent\"} 3\n"), "{counted}");
}

/// Strangers begin handshakes and send no more. Together they use no more memory than all connections may.
#[tokio::test]
async fn the_memory_of_handshakes_is_limited() {
    let limits = Limits {
        held_bytes: 200 << 10,
        ..Limits::default()
    };
    let (port, address) = open_port(&authority(), limits, false).await;
    let mut strangers = Vec::new();
    for _ in 0..4 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&[0x16, 3, 1]).await.unwrap();
        strangers.push(stream);
    }
    // The first one has been idle for longest.
    let closed = tokio::time::timeout(SOON, strangers[0].read_u8());
    closed.await.unwrap().unwrap_err();
    let counted = exposition("x", &[&port]);
    assert!(counted.contains("reason=\"bytes\"} 1\n"), "{counted}");
}

#[test]
fn a_file_that_is_not_whole_never_makes_an_open_cluster() {
    let data = tempfile::tempdir().unwrap();
    let read = || Authority::read(data.path()).map(|authority| authority.is_some());
    assert!(!read().unwrap());
    let folder = data.path().join("secure");
    std::os::unix::fs::symlink("not mounted yet", &folder).unwrap();
    assert!(matches!(read(), Err(TlsError::Missing { .. })));
    std::fs::remove_file(&folder).unwrap();
    std::fs::write(data.path().join(SECURED_FILE), "").unwrap();
    assert!(matches!(read(), Err(TlsError::Missing { .. })));
    std::fs::remove_file(data.path().join(SECURED_FILE)).unwrap();
    std::fs::create_dir(&folder).unwrap();
    assert!(matches!(read(), Err(TlsError::Missing { .. })));
    let file = data.path().join(AUTHORITY_FILE);
    let text = Authority::make().unwrap();
    for damaged in ["", &text[..text.len() / 2], &text.replace("MIG", "MIH")] {
        std::fs::write(&file, damaged).unwrap();
        assert!(matches!(read(), Err(TlsError::Damaged { .. })), "{damaged}");
    }
    std::fs::write(&file, &text).unwrap();
    assert!(read().unwrap());
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    assert!(matches!(read(), Err(TlsError::Unreadable { .. })));
}

/// What a node answers to one that asks for a certificate.
fn certify(authority: &Authority, applicant: &Applicant, id: u128) -> CertifyReply {
    let request = &applicant.request;
    let earlier = authority.node_in(&request.certificate);
    let public_key = earlier.map_or(request.public_key.to_vec(), |(_, key)| key);
    let reply = CertifyReply {
        certificate: authority.certify(id, &public_key, &[]).unwrap(),
        ..CertifyReply::default()
    };
    reply.with_gossip_keys(authority.gossip_keys())
}

#[tokio::test]
async fn a_node_joins_with_a_token_and_renews_its_certificate() {
    let data = tempfile::tempdir().unwrap();
    let life = Duration::from_secs(3);
    let text = Authority::make_for(life).unwrap();
    let authority = Authority::parse(text.as_bytes()).unwrap();
    assert_eq!(authority.text(), text);
    let patient = Limits {
        greeting: 10 * SOON,
        ..Limits::default()
    };
    let (_, address) = open_port(&authority, patient, true).await;
    let token = authority.token().unwrap();
    let applicant = Applicant::with_token(&token.to_string()).unwrap();
    assert_eq!(hash(&applicant.request.secret), token.hash());
    let newcomer = dial(&applicant.credential, None, address).await.unwrap();
    assert_eq!(ask(newcomer).await, "somebody without a certificate");
    let (_, elsewhere) = open_port(&self::authority(), Limits::default(), true).await;
    let error = dial(&applicant.credential, None, elsewhere).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("another authority"), "{error}");

    let answer = certify(&authority, &applicant, 9);
    let file = applicant.file(9, &answer).unwrap();
    let by_client = Credential::parse(file.text.as_bytes());
    assert!(matches!(by_client, Err(TlsError::OfNode)));
    let identity = file.identity().unwrap();
    let stream = dial(&identity.credential, Some(ID), address).await.unwrap();
    assert_eq!(ask(stream).await, format!("node {:032x}", 9));
    std::fs::create_dir(data.path().join("secure")).unwrap();
    assert!(Secrets::read(data.path(), "").is_err());
    assert!(Secrets::read(data.path(), "a token").unwrap().is_none());
    std::fs::write(data.path().join(NODE_FILE), file.text).unwrap();
    let secrets = Secrets::read(data.path(), "").unwrap().unwrap();
    assert_eq!(secrets.gossip_keys(), authority.gossip_keys());
    assert!(secrets.identity(9).is_ok());
    assert!(matches!(
        secrets.identity(8),
        Err(TlsError::OtherNode { .. })
    ));

    // An open connection goes when the certificate of its caller has ended. A certificate that has ended is good for another.
    let mut open = dial(&identity.credential, None, address).await.unwrap();
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(SOON, open.read_to_end(&mut rest));
    let _ = closed.await.unwrap();
    assert!(identity.left().is_zero());
    let late = applicant.file(9, &answer);
    assert!(matches!(late, Err(TlsError::Clocks { .. })));
    let (_, address) = open_port(&authority, patient, true).await;
    let refused = dial(&identity.credential, None, address).await.unwrap_err();
    assert!(refused.to_string().contains("has ended"), "{refused}");
    let Secrets::Node(file) = secrets else {
        panic!("it has not got the key of the authority")
    };
    let applicant = file.applicant("").unwrap();
    let earlier = authority.node_in(&applicant.request.certificate).unwrap();
    assert_eq!(earlier.0, 9);
    let others = self::authority();
    assert!(others.node_in(&applicant.request.certificate).is_none());
    let answer = certify(&authority, &applicant, 9);
    let newer = applicant.file(9, &answer).unwrap();
    identity.renew(&newer.identity().unwrap());
    assert_eq!(identity.renewals(), 1);
    let stream = dial(&identity.credential, None, address).await.unwrap();
    assert_eq!(ask(stream).await, format!("node {:032x}", 9));
}

/// Any node of a cluster can answer one that asks for a certificate. What it says is written down for good.
#[test]
fn no_answer_makes_a_node_believe_another_authority() {
    let (ours, theirs) = (authority(), authority());
    let token = ours.token().unwrap().to_string();
    let newcomer = Applicant::with_token(&token).unwrap();
    let right = certify(&ours, &newcomer, 9);
    let file = newcomer.file(9, &right).unwrap();
    let node = file.applicant("").unwrap();
    for applicant in [&newcomer, &node] {
        let foreign = CertifyReply {
            certificate: theirs
                .certify(9, &newcomer.request.public_key, &[])
                .unwrap(),
            ..right.clone()
        };
        let both = CertifyReply {
            certificate: [&*foreign.certificate, &theirs.issuer.pem()].concat(),
            ..right.clone()
        };
        for wrong in [foreign, both, certify(&ours, &newcomer, 8)] {
            let refused = applicant.file(9, &wrong);
            assert!(matches!(refused, Err(TlsError::NotSigned)));
        }
    }
    let with_key = |authority: &Authority| CertifyReply {
        authority: authority.text(),
        ..CertifyReply::default()
    };
    assert!(file.authority_in(&with_key(&ours)).is_ok());
    assert!(file.authority_in(&with_key(&theirs)).is_err());
    assert!(file.authority_in(&right).is_err(), "there is no key");
}

#[test]
fn half_a_token_is_none() {
    let token = authority().token().unwrap().to_string();
    assert!(token.parse::<JoinToken>().is_ok());
    for wrong in ["", "leeky-", &token[..token.len() - 1], &token[1..]] {
        assert!(wrong.parse::<JoinToken>().is_err(), "{wrong}");
    }
}

/// The file of an authority, made for this test.
const AUTHORITY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgMHmCiFRBQEcVLQIN
q8F2fW0R1RvnDldlj6JYIXoKhPOhRANCAASyuzaBbjZJ0/BiG2cpCxNHkPs+cNuV
uc39ICoyeyPI/gXc2FSB2PY5epz6lxGI4GNjPsUakn825O0rlnP8Gqoi
-----END PRIVATE KEY-----
";

#[test]
fn the_key_of_gossip_follows_from_the_authority_in_every_version() {
    let data = tempfile::tempdir().unwrap();
    std::fs::create_dir(data.path().join("secure")).unwrap();
    std::fs::write(data.path().join(AUTHORITY_FILE), AUTHORITY).unwrap();
    let keys = Authority::read(data.path()).unwrap().unwrap().gossip_keys;
    let [(1, key)] = keys[..] else {
        panic!("{}", keys.len())
    };
    let digits: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        digits,
        "516843a478e5b5441ed175ba40217d661971592935f796c85267e86316b722c8"
    );
    assert_ne!(authority().gossip_keys, keys);
}

/// Rule: another gossip key. A node that was stolen has a certificate, and could answer with a key of its own.
#[tokio::test]
async fn only_a_node_that_has_the_key_of_the_authority_is_asked_for_keys_of_gossip() {
    let authority = authority();
    let joins = |id| {
        let applicant = Applicant::with_token(&authority.token().unwrap().to_string()).unwrap();
        applicant
            .file(id, &certify(&authority, &applicant, id))
            .unwrap()
    };
    let (asker, other) = (joins(9), joins(ID).identity().unwrap());
    let shown = asker.identity().unwrap().credential;
    let (_, signer) = open_port(&authority, Limits::default(), true).await;
    let (_, other) = port_of(other, Limits::default(), true).await;
    assert!(dial(&shown, None, other).await.is_ok());
    let refused = dial(&shown.to_signers(), None, other).await.unwrap_err();
    assert!(
        refused.to_string().contains("not valid for name"),
        "{refused}"
    );
    assert!(dial(&shown.to_signers(), None, signer).await.is_ok());

    let (asker, signer) = (Secrets::Node(asker), Secrets::Authority(authority.into()));
    let keys = signer.gossip_keys_with(&[5, 1]).unwrap();
    for secrets in [&signer, &asker] {
        let newer = secrets.with_gossip_keys(&keys).unwrap();
        assert_eq!(newer.gossip_keys(), &keys);
        let older = newer.gossip_keys_with(&[1]).unwrap();
        let older = newer.with_gossip_keys(&older).unwrap();
        assert_eq!(older.file(), secrets.file(), "older programs can read this");
    }
    assert!(asker.gossip_keys_with(&[5]).is_none());

    let now = gossip::new_number();
    let keys = signer.gossip_keys_with(&[1, now]).unwrap();
    let whole = CertifyReply::default().with_gossip_keys(&keys);
    let only_numbers = CertifyReply::default().with_gossip_numbers(&keys);
    let told = |secrets: &Secrets, reply| secrets.newer_gossip_keys(reply, &[]).unwrap();
    assert_eq!(told(&asker, &whole), keys);
    assert!(told(&asker, &only_numbers).is_empty());
    let forged = vec![(1, [7; 32]), (now, [7; 32])];
    for reply in [
        &only_numbers,
        &CertifyReply::default().with_gossip_keys(&forged),
    ] {
        assert_eq!(told(&signer, reply), keys, "it makes them by itself");
    }
    let last = vec![(u32::MAX, [7; 32])];
    let last = CertifyReply::default().with_gossip_keys(&last);
    for secrets in [&signer, &asker] {
        let refused = |reply, agreed| secrets.newer_gossip_keys(reply, agreed).is_err();
        assert!(refused(&last, &[]), "no later key would be newer");
        assert!(!refused(&last, &[u32::MAX]), "the log names it");
        let newer = secrets.with_gossip_keys(&keys).unwrap();
        assert!(newer.newer_gossip_keys(&whole, &[]).is_err());
    }
}

#[test]
fn who_has_a_role_may_do_what_a_lesser_one_may() {
    let roles = [Role::Unspecified, Role::Reader, Role::Writer, Role::Admin];
    for (has, role) in roles.into_iter().enumerate() {
        assert_eq!(Role::named(role.name()), role);
        for (takes, needed) in roles.into_iter().enumerate() {
            let includes = has >= takes && takes > 0;
            assert_eq!(role.includes(needed), includes, "{role:?} {needed:?}");
        }
    }
    assert_eq!(Role::named("of a newer program"), Role::Unspecified);
}

#[test]
fn the_names_of_credentials() {
    let authority = authority();
    assert!(authority.credential("shop-2", Role::Writer, HOUR).is_ok());
    let long = "a".repeat(MAX_NAME + 1);
    for wrong in ["", "Shop", "a b", "a.b", "-a", "a-", &long] {
        let error = authority.credential(wrong, Role::Writer, HOUR).unwrap_err();
        assert!(matches!(error, TlsError::Name(_)), "{wrong}");
    }
    assert!(Credential::parse(Authority::make().unwrap().as_bytes()).is_err());
    // It cannot be revoked, so nobody may ever have made it for a client.
    assert!(!may_be_client(LOCAL_CLIENT));
}
