//! What stores say to each other, on the port that serves S3: one brings a part, or asks for some of its bytes.
//!
//! The path begins with a name that no bucket can have. Who calls shows the secret of the cluster, which is in the log.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use defish_core::limits::{BLOCK_BYTES, TRANSFERS};
use futures_util::TryStreamExt as _;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use ring::hmac;
use tokio::time::timeout;
use wire::listen::Call;
use wire::tls::{ANY_NODE, ClientConfig, Speaker};

use crate::{disk::WRITE_DEADLINE, hex, label::Label, node::Node};

/// How long a store may take to accept a connection.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

/// How long a store may be silent, before its answer or within it. Then another one is asked.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);

/// How long the bytes of one answer may flow. With [`TRANSFERS`] downloads on a link of 100 Mbit/s, a block needs 43 s.
const BODY_DEADLINE: Duration = Duration::from_secs(60);

/// The kernel gives up a connection on which the other machine has taken nothing for so long: it has lost its power, its cable or its
/// address. Otherwise an upload would wait for it as long as for a slow sync. A store that stops reading for so long is given up, too.
const MACHINE_SILENCE: Duration = Duration::from_secs(10);

/// On a connection without traffic, the kernel asks so often whether the other machine is still there (TCP keep-alive).
const KEEP_ALIVE_PAUSE: Duration = Duration::from_secs(2);

/// This node closes a connection that it has not used for so long. Otherwise the other store would close it, perhaps just when this
/// node sends a request.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// The longest body of an answer whose status is not 200.
const ERROR_MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The name of the header that holds proof that the caller knows the secret.
const PROOF: &str = "x-defish-proof";

/// How the paths of these requests begin. No bucket can have this name.
const PREFIX: &str = "/_defish/";

/// Shows that the caller knows the secret of the cluster, without showing it to whom it calls.
#[derive(Clone)]
pub struct Secret(Arc<hmac::Key>);

impl Secret {
    /// The secret that the log has.
    pub fn new(secret: &[u8]) -> Secret {
        Secret(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    fn proof(&self, method: &Method, path: &str) -> String {
        hex(hmac::sign(&self.0, format!("{method} {path}").as_bytes()))
    }

    fn has_signed(&self, request: &Request) -> bool {
        let words = format!("{} {}", request.method(), request.uri().path());
        let tag = request.headers().get(PROOF).map(hex_simd::decode_to_vec);
        let tag = tag.and_then(Result::ok);
        tag.is_some_and(|tag| hmac::verify(&self.0, words.as_bytes(), &tag).is_ok())
    }
}

/// Calls other stores.
#[derive(Clone)]
pub struct Peers {
    client: Arc<Client<HttpsConnector<HttpConnector>, Body>>,
    scheme: &'static str,
    secret: Secret,
}

impl Peers {
    /// Makes the HTTP client with which this node exchanges file bytes with other nodes. `secret` is the cluster's shared secret,
    /// which authenticates the requests. `own` is this node's IP address, from which it connects. `scheme` is `https` or `http`.
    ///
    /// # Errors
    /// Only if the constant `ANY_NODE` were no valid TLS server name.
    pub fn new(
        secret: Secret,
        own: IpAddr,
        scheme: &'static str,
        tls: ClientConfig,
    ) -> Result<Peers> {
        let mut connector = HttpConnector::new();
        // Allow `https://` URLs too: the TLS connector below uses this one for its TCP connections.
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_DEADLINE));
        connector.set_keepalive(Some(KEEP_ALIVE_PAUSE));
        connector.set_keepalive_interval(Some(KEEP_ALIVE_PAUSE));
        connector.set_tcp_user_timeout(Some(MACHINE_SILENCE));
        connector.set_local_address((!own.is_unspecified()).then_some(own));
        // A node's address may have changed since its certificate was issued. So verify a name that is in every node's certificate.
        let any_node = FixedServerNameResolver::new(ANY_NODE.try_into()?);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .with_server_name_resolver(any_node)
            .enable_http1()
            .wrap_connector(connector);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIME)
            // A store answers many uploads at the same moment. A smaller pool would close most of their connections, and the next
            // uploads would open new ones.
            .pool_max_idle_per_host(TRANSFERS)
            .build(connector);
        Ok(Peers {
            client: Arc::new(client),
            scheme,
            secret,
        })
    }

    /// Sends a part, followed by its label, to a store. The answer is the number of the store's present start.
    ///
    /// # Errors
    /// The part may have been stored all the same: its id is not used again.
    pub async fn store(&self, to: &str, id: u64, size: u64, body: Body) -> Result<u64> {
        let path = format!("{PREFIX}part/{id}/{size}/0");
        let answer = self.call(to, Method::PUT, &path, body).await?;
        number(&read_answer(to, answer).await?)
    }

    /// Asks a store for bytes of a part.
    ///
    /// # Errors
    /// Another store may have the part.
    pub async fn read(&self, from: &str, id: u64, begin: u64, length: usize) -> Result<Bytes> {
        self.get(from, &format!("part/{id}/{begin}/{length}")).await
    }

    /// Asks a store whose a part is.
    ///
    /// # Errors
    /// Another store may know.
    pub async fn label(&self, from: &str, id: u64) -> Result<Label> {
        let label = Label::read(&self.get(from, &format!("label/{id}/0/0")).await?);
        label.with_context(|| format!("{from} gave no label of part {id}"))
    }

    /// Tells a store that it has given damaged bytes of a part. If it does not hear that, the next reader tells it again.
    pub async fn suspect(&self, at: &str, id: u64) {
        let _ = self.get(at, &format!("suspect/{id}/0/0")).await;
    }

    /// Asks who is at an address.
    ///
    /// # Errors
    /// There is no store, or its disk hangs.
    pub async fn store_at(&self, address: &str) -> Result<u64> {
        number(&self.get(address, "store/0/0/0").await?)
    }

    /// Asks a store whether its folder has a file for this part.
    ///
    /// # Errors
    /// The store has not told.
    pub async fn has_file(&self, at: &str, id: u64) -> Result<bool> {
        let answer = self.ask(at, &format!("part/{id}/0/0")).await?;
        match answer.status() {
            StatusCode::NOT_FOUND => Ok(false),
            _ => read_answer(at, answer).await.map(|_| true),
        }
    }

    async fn get(&self, from: &str, path: &str) -> Result<Bytes> {
        read_answer(from, self.ask(from, path).await?).await
    }

    async fn ask(&self, from: &str, path: &str) -> Result<Response> {
        let path = format!("{PREFIX}{path}");
        let answer = self.call(from, Method::GET, &path, Body::empty());
        let answer = timeout(ANSWER_DEADLINE, answer).await;
        let silent = || format!("{from} did not answer within {ANSWER_DEADLINE:?}");
        answer.with_context(silent)?
    }

    /// Sends an HTTP request to the node at the address `to`. The header `PROOF` authenticates the request, by an HMAC of method and
    /// path with the cluster's shared secret.
    async fn call(&self, to: &str, method: Method, path: &str, body: Body) -> Result<Response> {
        let request = Request::builder()
            .uri(format!("{}://{to}{path}", self.scheme))
            .header(PROOF, self.secret.proof(&method, path))
            .method(method)
            .body(body)?;
        let answer = self.client.request(request).await;
        Ok(answer.with_context(|| to.to_owned())?.map(Body::new))
    }
}

/// The body of the answer of the store at the address `from`: at most one block of a file. Any status but 200 is an error, and then the
/// body is the error message.
async fn read_answer(from: &str, answer: Response) -> Result<Bytes> {
    let is_ok = answer.status() == StatusCode::OK;
    let limit = match is_ok {
        true => BLOCK_BYTES as usize,
        false => ERROR_MESSAGE_BYTES_MAX,
    };
    let mut body = Vec::with_capacity(limit.min(answer.size_hint().lower() as usize));
    let mut pieces = answer.into_body().into_data_stream();
    let read = async {
        // Each piece is copied at once. On a slow link pieces are short, and each keeps a whole receive buffer in memory.
        while let Some(piece) = timeout(ANSWER_DEADLINE, pieces.try_next()).await?? {
            ensure!(body.len() + piece.len() <= limit, "the answer is too long");
            body.extend_from_slice(&piece);
        }
        Ok(Bytes::from(body))
    };
    let body = timeout(BODY_DEADLINE, read).await;
    let address = || from.to_owned();
    let body = body.with_context(address)?.with_context(address)?;
    ensure!(is_ok, "{from}: {}", String::from_utf8_lossy(&body));
    Ok(body)
}

fn number(answer: &[u8]) -> Result<u64> {
    let answer = String::from_utf8_lossy(answer);
    let number = answer.parse();
    number.with_context(|| format!("a store answered {answer:?}"))
}

/// The four words in the path of another store's request: see [`answer`]. `None`: it is no such path.
pub fn parse_path(path: &str) -> Option<(&str, u64, u64, u64)> {
    let mut words = path.strip_prefix(PREFIX)?.splitn(4, '/');
    let what = words.next()?;
    let mut number = || words.next()?.parse().ok();
    Some((what, number()?, number()?, number()?))
}

/// The HTTP handler with which nodes exchange *parts* (pieces of files). A *store* is a node's folder of parts. The request must have
/// an HMAC made with the cluster's shared secret. The path is `what/id/number/length`, and unused numbers are 0:
///
/// - `PUT part/ID/SIZE/0` stores a part, and answers with the incarnation number of this process (`start`).
/// - `GET part/ID/BEGIN/LENGTH` reads up to one block of a part.
/// - `GET label/ID/0/0` reads the trailer of a part, which has its checksums and the name of its file.
/// - `GET suspect/ID/0/0` has this store check its copy of a part soon.
/// - `GET store/0/0/0` answers with the id of this store. While its disk hangs it fails, so the store counts as away.
pub async fn answer(node: &Node, request: Request) -> Response {
    let call = request.extensions().get::<Arc<Call>>();
    let speaker = call.and_then(|call| call.connection().speaker());
    // Even with the secret, a caller is refused if it uses TLS with a client's certificate, or with none (`Newcomer`).
    let is_client = matches!(speaker, Some(Speaker::Newcomer | Speaker::Client(..)));
    if is_client || !node.peers.secret.has_signed(&request) {
        let sentence = "only stores of this cluster may ask for parts";
        return (StatusCode::FORBIDDEN, sentence).into_response();
    }
    if let Some(call) = call {
        // At its connection limit the server closes connections to admit new ones. Exempt this one.
        call.connection().keep();
    }
    let (what, id, size_or_offset, length) = parse_path(request.uri().path()).unwrap_or_default();
    let disk = &node.disk;
    let read = match (request.method(), what) {
        (&Method::PUT, "part") => {
            let pieces = request.into_body().into_data_stream();
            return match disk.store(id, size_or_offset, pieces, WRITE_DEADLINE).await {
                Ok(()) => node.index.owner.start.to_string().into_response(),
                Err(error) => (StatusCode::CONFLICT, error.to_string()).into_response(),
            };
        }
        (&Method::GET, "part") if length <= BLOCK_BYTES => {
            disk.read_soon(id, size_or_offset, length as usize).await
        }
        // `ending` encodes the label as it is stored on disk.
        (&Method::GET, "label") => disk.run(move |disk| Ok(disk.label(id)?.ending())).await,
        (&Method::GET, "suspect") => {
            let noted = disk.run(move |disk| disk.note_suspect(id)).await;
            noted.map(|()| Bytes::new())
        }
        (&Method::GET, "store") if disk.probe.hangs() => Err(ErrorKind::TimedOut.into()),
        (&Method::GET, "store") => Ok(disk.id.to_string().into()),
        _ => return StatusCode::BAD_REQUEST.into_response(),
    };
    match read {
        Ok(bytes) => bytes.into_response(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            (StatusCode::NOT_FOUND, "this store has no such part").into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::Ipv4Addr;

    use config::Config;
    use futures_util::stream;
    use tokio::net::TcpListener;
    use wire::listen::{Limits, Port, Protocol};
    use wire::raft::{NodeReference, Role};
    use wire::tls::{AUTHORITY_FILE, Authority, Credential, believing};

    use super::*;
    use crate::index::{IndexClient, raft_client};
    use crate::{disk::Disk, secure::Security};

    #[tokio::test]
    async fn in_a_secure_cluster_the_secret_is_not_enough() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("secure")).unwrap();
        std::fs::write(data.path().join(AUTHORITY_FILE), Authority::make().unwrap()).unwrap();
        let config = Config {
            data_dir: data.path().to_owned(),
            ..Config::default()
        };
        let disk = Arc::new(Disk::open(&data.path().join("files")).unwrap());
        let here = Ipv4Addr::LOCALHOST.into();
        let node = NodeReference {
            node_id: wire::id_bytes(7),
            ..NodeReference::default()
        };
        let security = Security::read(&config, &node, here).unwrap();
        let identity = security.identity().cloned();
        let port = Port::secured("S3", Protocol::Web, Limits::default(), identity);
        let secret = Secret::new(b"of the log");
        let connect = |tls| Peers::new(secret.clone(), here, security.scheme(), tls).unwrap();
        let listener = TcpListener::bind((here, 0)).await.unwrap();
        let (store, address) = (disk.id, listener.local_addr().unwrap());
        let unused = raft_client(&address.to_string(), Default::default()).unwrap();
        let served = Node {
            index: Arc::new(IndexClient::new(unused, None)),
            peers: connect(security.tls().unwrap()),
            disk,
            first_start: 0,
            failures: Arc::default(),
        };
        let answer = |request| async move { answer(&served, request).await };
        let router = axum::Router::new().fallback(answer);
        wire::task::spawn(port.serve(listener, router, std::future::pending()));

        let ask = async |tls: ClientConfig| {
            let there = connect(tls).store_at(&address.to_string()).await;
            there.map_err(|error| format!("{error:#}"))
        };
        assert_eq!(ask(security.tls().unwrap()).await, Ok(store));
        let authority = Authority::read(data.path()).unwrap().unwrap();
        let client = authority.credential("shop", Role::Admin, Duration::from_secs(60));
        let client = Credential::parse(client.unwrap().as_bytes()).unwrap();
        let certificate = std::fs::read(data.path().join("files/authority.crt")).unwrap();
        for tls in [client.config(), believing(&certificate).unwrap()] {
            let refused = ask(tls).await.unwrap_err();
            assert!(refused.contains("only stores of this cluster"), "{refused}");
        }
        // Nor is somebody else taken for a store.
        let refused = ask(believing(b"").unwrap()).await.unwrap_err();
        assert!(refused.contains("UnknownIssuer"), "{refused}");
    }

    #[tokio::test]
    async fn an_upload_notices_a_machine_that_has_vanished() {
        use socket2::{SockFilter, SockRef};
        use tokio::io::AsyncReadExt as _;

        // The machine vanishes before it has acknowledged the bytes, or while its disk writes them.
        let fails = async |has_the_bytes: bool| {
            let here = Ipv4Addr::LOCALHOST.into();
            let peers = Peers::new(Secret::new(b""), here, "http", believing(b"").unwrap());
            let listener = TcpListener::bind((here, 0)).await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (vanished, awaited) = tokio::sync::oneshot::channel();
            let body = Body::from_stream(stream::once(async move {
                if !has_the_bytes {
                    awaited.await?;
                }
                anyhow::Ok("meow")
            }));
            let stored = async { peers.unwrap().store(&address, 1, 4, body).await };
            let machine = async {
                let (mut connection, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while has_the_bytes && !request.ends_with(b"\r\n0\r\n\r\n") {
                    request.push(connection.read_u8().await.unwrap());
                }
                // A filter of one instruction, "return 0": the kernel drops all packets of this connection.
                let drop_all = [SockFilter::new(0x06, 0, 0, 0)];
                SockRef::from(&connection).attach_filter(&drop_all).unwrap();
                let _ = vanished.send(());
                connection
            };
            let (stored, _connection) = tokio::join!(stored, machine);
            let error = stored.unwrap_err();
            assert!(format!("{error:#}").contains("timed out"), "{error:#}");
        };
        let both = async { tokio::join!(fails(false), fails(true)) };
        timeout(MACHINE_SILENCE * 5, both).await.unwrap();
    }

    #[tokio::test]
    async fn a_block_is_given_up_when_its_bytes_stop_and_not_while_they_flow() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let read = async |sent_bytes| {
            let here = Ipv4Addr::LOCALHOST.into();
            let peers =
                Peers::new(Secret::new(b""), here, "http", believing(b"").unwrap()).unwrap();
            let listener = TcpListener::bind((here, 0)).await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let store = async {
                let (mut connection, _) = listener.accept().await.unwrap();
                connection.read_u8().await.unwrap();
                let head = b"HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n";
                connection.write_all(head).await.unwrap();
                for _ in 0..sent_bytes {
                    tokio::time::sleep(ANSWER_DEADLINE / 10).await;
                    connection.write_all(b"x").await.unwrap();
                }
                connection
            };
            let (read, _connection) = tokio::join!(peers.read(&address, 1, 0, 12), store);
            read.is_ok()
        };
        let both = async { tokio::join!(read(12), read(1)) };
        assert_eq!(timeout(BODY_DEADLINE / 2, both).await, Ok((true, false)));
    }
}
