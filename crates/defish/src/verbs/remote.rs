//! Requests of S3, signed with a key: AWS Signature Version 4, with the body left out of the signature.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, Uri, request::Builder};
use bytes::Bytes;
use clap::Args;
use crc_fast::{CrcAlgorithm::Crc32IsoHdlc, Digest};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioExecutor;
use percent_encoding::utf8_percent_encode;
use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::{sync::Notify, time::timeout};
use wire::tls::believing;

use super::retry::Temporary;
use crate::s3::{REGION, UNRESERVED, iso_date};
use crate::{checksum::crc_text, hex, locked};

/// The longest answer in XML that is read.
const XML_BYTES_MAX: usize = 16 << 10;

/// How long a node may neither take nor give a byte. It may need a minute for its disks, and half a minute for the log.
pub const SILENCE: Duration = Duration::from_secs(120);

/// How long it may take to connect. If the name has several addresses, they share this time.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// What it means that no connection was made, or that TLS has failed at its beginning.
const NOT_CONNECTED: &str = ", and the request was not sent. AWS_ENDPOINT_URL must name a node that runs, and its port 6006. Write \
    https:// only for a secure cluster. Then use a name or address that is in the node's certificate, and let AWS_CA_BUNDLE name its \
    authority.crt (behind a proxy: the authority of the proxy). The cause";

/// Where S3 is, and who asks. The variables are those of other clients of S3.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The address of S3 on any node
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    #[arg(default_value = "http://127.0.0.1:6006")]
    endpoint: String,
    /// The public half of a key; `defish keys create` makes one
    #[arg(long, value_name = "ID", env = "AWS_ACCESS_KEY_ID", default_value = "")]
    key: String,
    /// Its secret half: set the variable, since others can see the arguments of a program
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", default_value = "")]
    #[arg(hide = true, hide_env_values = true)]
    secret: String,
    /// For https://: the certificates with which that of the node is verified
    #[arg(long, value_name = "FILE", env = "AWS_CA_BUNDLE", default_value = "")]
    authority: String,
}

impl Options {
    /// Checks the options, and makes a client of S3 with them. It does not connect yet.
    pub fn open(mut self) -> Result<Remote> {
        // A file of variables that was saved on Windows leaves a carriage return behind each value.
        for value in [&mut self.endpoint, &mut self.key, &mut self.secret] {
            *value = value.trim().to_owned();
        }
        self.endpoint = self.endpoint.trim_end_matches('/').to_owned();
        let endpoint = &self.endpoint;
        let is_secure = endpoint.starts_with("https://");
        ensure!(
            (is_secure || endpoint.starts_with("http://")) && endpoint.parse::<Uri>().is_ok(),
            "{endpoint:?} is no address of S3: write http://HOST:6006, or https:// if the cluster is secure. An IPv6 address needs brackets"
        );
        // A path would be taken for the bucket, and the file would be stored under another name.
        ensure!(
            endpoint.matches('/').count() == 2 && !endpoint.contains(['?', '#']),
            "the address of S3 must end with its host or port, and {endpoint:?} does not. The bucket belongs in BUCKET/NAME"
        );
        // The cluster's CA certificate, the only one that this client trusts. Plain HTTP needs none.
        let mut authority = Vec::new();
        if is_secure {
            let file = self.authority.trim_end_matches('\r');
            let advice = "AWS_CA_BUNDLE must name the file authority.crt of a node (behind a proxy: the authority of the proxy)";
            ensure!(!file.is_empty(), "{advice}, and is not set");
            authority = std::fs::read(file)
                .with_context(|| format!("{advice}, and {file:?} cannot be read"))?;
        }
        ensure!(
            !self.key.is_empty() && !self.secret.is_empty(),
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY: defish keys create me --role admin prints both"
        );
        ensure!(
            self.key.bytes().all(|it| it.is_ascii_graphic()),
            "AWS_ACCESS_KEY_ID has a space, or a character that is not ASCII, and no request was sent: copy it again"
        );
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_DEADLINE));
        let connector = HttpsConnectorBuilder::new()
            // `believing` makes a TLS configuration that trusts this CA.
            .with_tls_config(believing(&authority)?)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        let options = self;
        Ok(Remote { options, client })
    }
}

/// A client of S3 on one node.
pub struct Remote {
    options: Options,
    client: Client<HttpsConnector<HttpConnector>, Body>,
}

impl Remote {
    fn host(&self) -> &str {
        let endpoint = &self.options.endpoint;
        endpoint.split_once("://").unwrap_or_default().1
    }

    /// Begins a request. `path` is a bucket, or a bucket and a name. `query` is empty, or written as the signature has it:
    /// `one=1&two=`, in the order of the names.
    pub fn request(&self, method: Method, path: &str, query: &str) -> Builder {
        let path = format!("/{}", utf8_percent_encode(path, UNRESERVED));
        let address = format!("{}{path}?{query}", self.options.endpoint);
        Request::builder()
            .uri(address.trim_end_matches('?'))
            .header("host", self.host())
            // Otherwise Traefik and Caddy unpack a file that was stored with `Content-Encoding: gzip`.
            .header("accept-encoding", "identity")
            .method(method)
    }

    /// Sends so many bytes of a file, and then their checksum, so that the node stores nothing that was damaged on its way.
    ///
    /// The body has S3's encoding `aws-chunked`: one chunk with all bytes, an empty chunk, and a trailer with the checksum.
    pub async fn upload(&self, request: Builder, size: u64, bytes: Body) -> Result<Response<Body>> {
        let head = Bytes::from(format!("{size:x}\r\n"));
        // The chunk of an empty file is the last one.
        let last_chunk = if size > 0 { "\r\n0\r\n" } else { "" };
        let tail = move |sum: &Digest| {
            let sum = crc_text(Crc32IsoHdlc, sum.finalize());
            format!("{last_chunk}{TRAILER}:{sum}\r\n\r\n")
        };
        let sum = Arc::new(Mutex::new(Digest::new(Crc32IsoHdlc)));
        let length = size + (head.len() + tail(&locked(&sum)).len()) as u64;
        let (bytes, adding) = (bytes.into_data_stream(), sum.clone());
        let body = stream::iter([Ok(head)])
            .chain(bytes.inspect_ok(move |piece| locked(&adding).update(piece)))
            .chain(stream::once(async move { Ok(tail(&locked(&sum)).into()) }));
        let request = request
            .header("content-encoding", "aws-chunked")
            .header(PAYLOAD, "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
            .header("x-amz-decoded-content-length", size)
            .header("x-amz-trailer", TRAILER);
        let answer = self.send(request, length, Body::from_stream(body)).await;
        // If the body has failed, the node is not to blame, and has got no end of it.
        answer.map_err(|it| match it.chain().find(|it| it.is::<axum::Error>()) {
            Some(why) => anyhow!("the local file cannot be read: {why}. Nothing was changed"),
            None => it,
        })
    }

    /// Signs and sends a request whose body has so many bytes.
    pub async fn send(&self, request: Builder, length: u64, body: Body) -> Result<Response<Body>> {
        let request = self.signed(request.header("content-length", length).body(body)?)?;
        let only_reads = request.method().is_safe();
        self.send_within(SILENCE, request).await.map_err(|error| {
            let no_answer = |meaning| format!("no answer of {}{meaning}", self.host());
            let doubt = no_answer(match only_reads {
                true => "",
                false => ", so it is not known whether anything was changed",
            });
            match error.downcast_ref().map(legacy::Error::is_connect) {
                Some(true) => error.context(Temporary::NotSent(no_answer(NOT_CONNECTED))),
                Some(false) => error.context(Temporary::InDoubt(doubt)),
                // The node has been silent for minutes. Nobody wants to wait for that again.
                None => error.context(doubt),
            }
        })
    }

    /// Gives up when `silence` has passed without an answer, and without a piece of the request being taken.
    async fn send_within(
        &self,
        silence: Duration,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let taken = Arc::new(Notify::new());
        let note = taken.clone();
        let request = request.map(|body| {
            Body::from_stream(body.into_data_stream().inspect(move |_| note.notify_one()))
        });
        let silent = async { while timeout(silence, taken.notified()).await.is_ok() {} };
        tokio::select! {
            answer = self.client.request(request) => Ok(answer?.map(Body::new)),
            () = silent => bail!("it was silent for {silence:?}: try another node"),
        }
    }

    /// Sends a request without a body.
    pub async fn ask(&self, method: Method, path: &str, query: &str) -> Result<Response<Body>> {
        let request = self.request(method, path, query);
        self.send(request, 0, Body::empty()).await
    }

    /// Adds the date and the header `Authorization`, as AWS Signature Version 4 defines them. The body is not signed.
    fn signed(&self, mut request: Request<Body>) -> Result<Request<Body>> {
        let (date, Options { key, secret, .. }) = (date(SystemTime::now()), &self.options);
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let headers = request.headers_mut();
        headers.insert("x-amz-date", date.parse()?);
        headers.entry(PAYLOAD).or_insert(UNSIGNED.parse()?);
        let mut names = Vec::from_iter(headers.keys().map(|name| name.as_str()));
        names.retain(|name| *name == "host" || name.starts_with("x-amz-"));
        names.sort_unstable();
        let (path, query) = (uri.path(), uri.query().unwrap_or_default());
        let mut canonical_request = format!("{method}\n{path}\n{query}\n");
        for name in &names {
            canonical_request += &format!("{name}:{}\n", headers[*name].to_str()?);
        }
        let names = names.join(";");
        canonical_request += &format!("\n{names}\n{}", headers[PAYLOAD].to_str()?);
        let day = &date[.."20130524".len()];
        let scope = format!("{day}/{REGION}/s3/aws4_request");
        let hash = hex(digest(&SHA256, canonical_request.as_bytes()));
        let string_to_sign = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{hash}");
        // A chain of HMACs, of which each is the key of the next. Four derive the signing key, and the last is the signature.
        let mut mac = format!("AWS4{secret}").into_bytes();
        for text in [day, REGION, "s3", "aws4_request", &string_to_sign] {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &mac);
            mac = hmac::sign(&key, text.as_bytes()).as_ref().to_vec();
        }
        let mac = hex(mac);
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={key}/{scope}, SignedHeaders={names}, Signature={mac}"
        );
        headers.insert("authorization", authorization.parse()?);
        Ok(request)
    }
}

/// The header that says how the body is signed, and its usual value.
const PAYLOAD: &str = "x-amz-content-sha256";
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// The checksum of uploads. Other clients can verify this kind without further libraries.
const TRAILER: &str = "x-amz-checksum-crc32";

/// A date as signatures have it: 20130524T000000Z.
fn date(now: SystemTime) -> String {
    let seconds = "2013-05-24T00:00:00".len();
    iso_date(now)[..seconds].replace(['-', ':'], "") + "Z"
}

/// `BUCKET/NAME` without the `/` or `s3://` that people write before it. `s3:///NAME` keeps its slash: it has no bucket, and a folder
/// must not be taken for one.
pub fn bare_name(remote: &str) -> &str {
    let after_scheme = remote.strip_prefix("s3://");
    after_scheme.unwrap_or(remote.trim_start_matches('/'))
}

/// The bucket and the name in `BUCKET/NAME`.
pub fn split_name(remote: &str) -> Result<(&str, &str)> {
    let split = bare_name(remote).split_once('/');
    let split = split.filter(|(bucket, key)| !bucket.is_empty() && !key.is_empty());
    let advice = "write BUCKET/NAME, for example photos/cat.jpg";
    split.with_context(|| format!("{remote:?} is no file: {advice}"))
}

/// The answer 412: a condition of the request did not hold.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConditionFailed(String);

/// Returns the S3 response `answer` if it has the status `expected`. Otherwise returns an error with the code and the message from the
/// XML body of the response, or with the status if the body has no code.
pub async fn expect(expected: StatusCode, answer: Response<Body>) -> Result<Response<Body>> {
    let status = answer.status();
    if status == expected {
        return Ok(answer);
    }
    let xml = read_xml(answer).await;
    let code = element(&xml, "Code");
    let sentence = match (code.as_deref(), element(&xml, "Message")) {
        (Some(code @ "SignatureDoesNotMatch"), _) => format!(
            "refused: {code}. Check AWS_SECRET_ACCESS_KEY, and that no proxy changes the path or the header Host"
        ),
        (Some(code), Some(message)) if message != code => format!("{message} ({code})"),
        (Some(code), _) => format!("refused: {code}"),
        // A proxy answers so also if the node has done the work.
        _ if status.is_server_error() => format!(
            "{status}: the outcome is not known. Try again, unless it is a lock: then first look who has it"
        ),
        _ => format!("refused with {status}, but not by S3: check AWS_ENDPOINT_URL (port 6006)"),
    };
    match code.as_deref() {
        Some("SlowDown" | "ServiceUnavailable" | "RequestTimeout") => {
            bail!(Temporary::Unavailable(sentence))
        }
        Some("PreconditionFailed") => bail!(ConditionFailed(sentence)),
        _ if status.is_server_error() => bail!(Temporary::InDoubt(sentence)),
        _ => bail!(sentence),
    }
}

/// The body of a short answer. Empty: it cannot be read.
pub async fn read_xml(answer: Response<Body>) -> String {
    let body = axum::body::to_bytes(answer.into_body(), XML_BYTES_MAX);
    let body = timeout(SILENCE, body).await.ok().and_then(Result::ok);
    String::from_utf8_lossy(&body.unwrap_or_default()).into_owned()
}

/// The text of the first element with this name, without the escapes of XML.
pub fn element(xml: &str, name: &str) -> Option<String> {
    let (text, _) = xml.split_once(&format!("<{name}>"))?.1.split_once("</")?;
    let unescaped = s3s::xml::Deserializer::new(text.as_bytes()).content();
    Some(unescaped.unwrap_or_else(|_| text.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn dates_are_written_as_signatures_have_them() {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_369_353_600 + 3723);
        assert_eq!(date(at), "20130524T010203Z");
    }

    fn client_of(node: &std::net::TcpListener) -> Remote {
        let options = Options {
            endpoint: format!("http://{}", node.local_addr().unwrap()),
            key: "id".into(),
            secret: "secret".into(),
            authority: String::new(),
        };
        options.open().unwrap()
    }

    #[test]
    fn a_key_that_was_copied_with_other_characters_is_named() {
        for key in ["\u{201c}id\u{201d}", "id\u{200b}x", "i d"] {
            let options = Options {
                endpoint: "http://127.0.0.1:6006".into(),
                key: key.into(),
                secret: "secret".into(),
                authority: String::new(),
            };
            let error = options.open().err().unwrap().to_string();
            assert!(error.starts_with("AWS_ACCESS_KEY_ID has"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_machine_that_is_switched_off_leaves_no_doubt() {
        let vanished = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // A filter of one instruction, "return 0": the kernel drops all packets for this port.
        let drop_all = [socket2::SockFilter::new(0x06, 0, 0, 0)];
        socket2::SockRef::from(&vanished)
            .attach_filter(&drop_all)
            .unwrap();
        let s3 = client_of(&vanished);
        let sent = s3.send(s3.request(Method::PUT, "photos/cat", ""), 0, Body::empty());
        let error = sent.await.unwrap_err();
        assert!(error.to_string().contains("was not sent"), "{error}");
    }

    #[tokio::test]
    async fn nobody_waits_for_ever_for_a_node_that_hangs() {
        let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let s3 = client_of(&hanging);
        let request = s3.request(Method::GET, "photos/cat", "");
        let sent = s3.send_within(SILENCE / 1000, request.body(Body::empty()).unwrap());
        let error = timeout(SILENCE / 4, sent).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("silent"), "{error}");
    }

    #[tokio::test]
    async fn a_proxy_is_told_not_to_unpack_and_may_change_that_header() {
        let s3 = client_of(&std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let request = s3.request(Method::GET, "photos/cat", "");
        let request = s3.signed(request.body(Body::empty()).unwrap()).unwrap();
        assert_eq!(request.headers()["accept-encoding"], "identity");
        let signature = request.headers()["authorization"].to_str().unwrap();
        assert!(!signature.contains("accept-encoding"), "{signature}");
    }

    #[tokio::test]
    async fn the_timeout_of_a_proxy_is_no_refusal() {
        let answer = Response::builder().status(504).body(Body::empty()).unwrap();
        let error = expect(StatusCode::OK, answer).await.unwrap_err();
        assert!(error.to_string().contains("not known"), "{error}");
    }

    #[test]
    fn errors_are_read_without_the_escapes_of_xml() {
        assert_eq!(
            element("<M>no &quot;a&amp;lt;b&quot; &lt;here&gt;</M>", "M").as_deref(),
            Some("no \"a&lt;b\" <here>")
        );
    }
}
