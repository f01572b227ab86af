//! A small client of S3, which signs each request, and keeps its connection. It costs little, so that it can also measure.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Any region will do: the signature only has to name the same one.
const SCOPE: &str = "us-east-1/s3/aws4_request";

/// The body is no part of the signature.
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// How long a server may take to accept a connection.
const CONNECT: Duration = Duration::from_secs(2);

/// The longest answer.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Both halves of a key.
#[derive(Clone, Debug)]
pub struct Key {
    /// The public half.
    pub id: String,
    /// The secret half.
    pub secret: String,
}

/// What is asked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// `PUT`, for example.
    pub method: &'a str,
    /// With a slash in front. Only letters, digits, `-`, `.`, `_`, `~` and slashes: nothing is encoded.
    pub path: &'a str,
    /// `a=1&b=2`, in the order of the names, and encoded.
    pub query: &'a str,
    /// More lines of the head, each with its end. They are not signed, except for `x-amz-copy-source` as the only line.
    pub headers: &'a str,
    /// What is sent.
    pub body: &'a [u8],
}

/// What a server says.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// 200, for example.
    pub status: u16,
    /// Without quotation marks.
    pub etag: String,
    /// What came.
    pub body: Vec<u8>,
}

impl Answer {
    /// What stands between the first `<name>` and the end of that.
    pub fn between(&self, name: &str) -> Option<String> {
        let text = String::from_utf8_lossy(&self.body);
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once("</")?.0.to_owned())
    }
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// Nobody has accepted a connection, so nothing has happened.
    NotSent,
    /// Nobody knows what has happened.
    Unknown(String),
}

/// A client of one server.
pub struct Client {
    at: SocketAddr,
    key: Key,
    patience: Duration,
    kept: Option<BufReader<TcpStream>>,
    /// What signs on a day, which is the first part.
    signing: (String, hmac::Key),
}

fn sign(key: &[u8], words: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), words.as_bytes())
}

fn hex(bytes: &[u8]) -> String {
    let mut digits = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}

/// A date as signatures have it: 20130524T000000Z.
fn date() -> String {
    const MONTHS: &str = "JanFebMarAprMayJunJulAugSepOctNovDec";
    // Fri, 24 May 2013 00:00:00 GMT
    let text = httpdate::fmt_http_date(SystemTime::now());
    let month = MONTHS.find(&text[8..11]).map_or(0, |at| at / 3 + 1);
    let (year, day, time) = (&text[12..16], &text[5..7], text[17..25].replace(':', ""));
    format!("{year}{month:02}{day}T{time}Z")
}

impl Client {
    /// A client of the server at this address, which waits so long for each answer.
    pub fn new(at: SocketAddr, key: Key, patience: Duration) -> Client {
        let signing = (String::new(), hmac::Key::new(hmac::HMAC_SHA256, b""));
        Client {
            at,
            key,
            patience,
            kept: None,
            signing,
        }
    }

    /// Asks, once.
    pub async fn ask(&mut self, request: Request<'_>) -> Result<Answer, NoAnswer> {
        let mut connection = match self.kept.take() {
            Some(kept) => kept,
            None => match timeout(CONNECT, TcpStream::connect(self.at)).await {
                Ok(Ok(stream)) => {
                    let _ = stream.set_nodelay(true);
                    BufReader::with_capacity(16 << 10, stream)
                }
                _ => return Err(NoAnswer::NotSent),
            },
        };
        let head = self.head(&request);
        let unknown = |reason: String| NoAnswer::Unknown(reason);
        let asked = exchange(&mut connection, head, &request);
        let asked = timeout(self.patience, asked).await;
        let (answer, stays) = asked
            .map_err(|_| unknown("no answer in time".to_owned()))?
            .map_err(|error| unknown(error.to_string()))?;
        if stays {
            self.kept = Some(connection);
        }
        Ok(answer)
    }

    /// The head of a request, signed with AWS Signature Version 4.
    pub fn head(&mut self, request: &Request<'_>) -> Vec<u8> {
        let (host, date) = (self.at, date());
        let day = &date[..8];
        if self.signing.0 != day {
            let mut key = sign(format!("AWS4{}", self.key.secret).as_bytes(), day);
            for part in SCOPE.split('/') {
                key = sign(key.as_ref(), part);
            }
            let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_ref());
            self.signing = (day.to_owned(), key);
        }
        let Request {
            method,
            path,
            query,
            headers,
            body,
        } = request;
        let (signed, source) = match headers.strip_prefix("x-amz-copy-source: ") {
            Some(source) => (
                "host;x-amz-content-sha256;x-amz-copy-source;x-amz-date",
                format!("x-amz-copy-source:{}\n", source.trim_end()),
            ),
            None => ("host;x-amz-content-sha256;x-amz-date", String::new()),
        };
        let canonical = format!(
            "{method}\n{path}\n{query}\nhost:{host}\nx-amz-content-sha256:{UNSIGNED}\n{source}x-amz-date:{date}\n\n{signed}\n{UNSIGNED}"
        );
        let canonical = hex(digest(&SHA256, canonical.as_bytes()).as_ref());
        let words = format!("AWS4-HMAC-SHA256\n{date}\n{day}/{SCOPE}\n{canonical}");
        let signature = hex(hmac::sign(&self.signing.1, words.as_bytes()).as_ref());
        let (id, length) = (&self.key.id, body.len());
        let asked = if query.is_empty() { "" } else { "?" };
        format!(
            "{method} {path}{asked}{query} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {length}\r\nx-amz-date: {date}\r\n\
             x-amz-content-sha256: {UNSIGNED}\r\nauthorization: AWS4-HMAC-SHA256 Credential={id}/{day}/{SCOPE}, \
             SignedHeaders={signed}, Signature={signature}\r\n{headers}\r\n"
        )
        .into_bytes()
    }
}

/// Sends a request, and reads the answer. Returns also whether the connection can be used again.
async fn exchange(
    connection: &mut BufReader<TcpStream>,
    mut head: Vec<u8>,
    request: &Request<'_>,
) -> io::Result<(Answer, bool)> {
    let (together, later) = match request.body.len() {
        0..=65_536 => (request.body, &[][..]),
        _ => (&[][..], request.body),
    };
    head.extend(together);
    let mut sent = connection.write_all(&head).await;
    if sent.is_ok() {
        // A server that refuses may answer before it has read everything.
        sent = connection.write_all(later).await;
    }
    let mut answer = Answer::default();
    let (mut length, mut chunked, mut stays) = (0, false, sent.is_ok());
    let mut line = String::new();
    loop {
        line.clear();
        if connection.read_line(&mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let text = line.trim_end();
        if let Some(status) = text.strip_prefix("HTTP/1.1 ") {
            answer.status = status.get(..3).and_then(|it| it.parse().ok()).unwrap_or(0);
        } else if let Some((name, value)) = text.split_once(':') {
            let value = value.trim();
            match &*name.to_ascii_lowercase() {
                "content-length" => length = value.parse().map_err(io::Error::other)?,
                "transfer-encoding" => chunked = value == "chunked",
                "connection" => stays &= value != "close",
                "etag" => answer.etag = value.trim_matches('"').to_owned(),
                _ => {}
            }
        } else if text.is_empty() && answer.status >= 200 {
            break;
        }
    }
    if request.method == "HEAD" || [204, 304].contains(&answer.status) {
        return Ok((answer, stays));
    }
    loop {
        if chunked {
            line.clear();
            connection.read_line(&mut line).await?;
            length = usize::from_str_radix(line.trim_end(), 16).map_err(io::Error::other)?;
        }
        let begin = answer.body.len();
        if begin + length > ANSWER_BYTES_MAX {
            return Err(io::Error::other("the answer is too long"));
        }
        answer.body.reserve(length);
        let mut piece = (&mut *connection).take(length as u64);
        if piece.read_to_end(&mut answer.body).await? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !chunked {
            break;
        }
        line.clear();
        connection.read_line(&mut line).await?;
        if length == 0 {
            break;
        }
    }
    Ok((answer, stays))
}
