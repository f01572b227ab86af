//! Requests of web pages. A browser lets every page send requests, even to 127.0.0.1, so a daemon refuses them wherever a
//! request can change or tell something. Only our own pages may send them, to the port that has served them.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::HeaderValue;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::response::{IntoResponse, Response};
use tonic::transport::server::TcpConnectInfo;

use crate::listen::Call;
use crate::tls::Speaker;

/// By this header, a browser says where the page comes from that sends a request.
const SITE_HEADER: &str = "sec-fetch-site";

/// Nobody on the Internet can own a name that ends so. Kubernetes and clouds give such names.
const PRIVATE_NAMES: [&str; 3] = [".local", ".internal", ".svc"];

/// The style sheet that our own pages share.
pub const STYLE: &str = include_str!("page.css");

/// Our own pages load and call nothing but their own port, run no script that stands in HTML, and no other page may show them in a frame.
const PAGE_POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The answer with a file of one of our own pages. `kind` is `html`, `css` or `javascript`.
pub fn page_file(kind: &str, text: &'static str) -> Response {
    let kind = format!("text/{kind}; charset=utf-8");
    let headers = [
        (CONTENT_TYPE, kind.as_str()),
        (CONTENT_SECURITY_POLICY, PAGE_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // After an upgrade, the browser must not keep the script of the older program.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

/// The names by which the configuration allows clients to call this node over HTTP.
#[derive(Clone, Debug)]
pub struct CalledNames(Arc<[String]>);

impl CalledNames {
    /// Each name may have a port behind it, which is ignored.
    pub fn new<'a>(names: impl Iterator<Item = &'a String>) -> CalledNames {
        CalledNames(names.filter_map(|name| host(name)).collect())
    }

    /// Protects a node from requests that a browser sends for some web page. Returns the sentence with which to refuse such a request, and
    /// `None` for any other.
    ///
    /// A browser names the page in `Origin`, or says in `Sec-Fetch-Site` that the page comes from another site. A page can avoid both by
    /// giving its own host name the address of this node ("DNS rebinding"). So the host name in the request must be one of this node's. A
    /// request without any host name is not from a browser.
    pub fn refusal(&self, request: &Parts) -> Option<&'static str> {
        let headers = &request.headers;
        // "same-site" also means another origin, such as another port or subdomain.
        let is_other_origin = |site: &HeaderValue| site == "cross-site" || site == "same-site";
        if headers.contains_key(ORIGIN) || headers.get(SITE_HEADER).is_some_and(is_other_origin) {
            return Some(
                "a web page has sent this request, as the header Origin or Sec-Fetch-Site says, and may not: nothing \
                 was done. If it is the page of this node, open it by an IP address, or add its name to HTTPHosts. \
                 A proxy must pass on the header Host",
            );
        }
        let call = request.extensions.get::<Arc<Call>>();
        let speaker = call.and_then(|call| call.connection().speaker());
        // A caller with a client certificate speaks TLS, and has verified the node's name itself, so rebinding cannot work.
        if let Some(Speaker::Node(_) | Speaker::Client(..)) = speaker {
            return None;
        }
        let host_name = called_name(request)?;
        let tcp_info = request.extensions.get::<TcpConnectInfo>();
        let to = tcp_info.and_then(|tcp_info| tcp_info.local_addr);
        // Private names (without a dot, or such as `.local`) are accepted, but not on a loopback address: no real node has such a name
        // there.
        let is_loopback = to.is_none_or(|to| to.ip().to_canonical().is_loopback());
        (!self.contains(host_name, is_loopback)).then_some(
            "this node does not know the name that it was called by: nothing was done. Use its IP address, or add the \
             name to HTTPHosts. A proxy must pass on the header Host",
        )
    }

    /// Whether the page that this port has served sends the request. Such a page may write, so it must have been opened by an IP address,
    /// as `localhost`, or by one of these names: somebody in the same network could own any other.
    pub fn is_own_page(&self, request: &Parts) -> bool {
        let header = |name: &str| request.headers.get(name)?.to_str().ok();
        let origin = header("origin").and_then(|origin| origin.split_once("://"));
        // Behind a proxy, only the browser knows whether the scheme is the same, too.
        header(SITE_HEADER).is_none_or(|site| site == "same-origin")
            && origin
                .is_some_and(|(_, it)| Some(it) == called_name(request) && self.contains(it, true))
    }

    /// Whether this is a name for this node, and not one that a web page can have: an IP address, `localhost`, a name that ends with it, or one of
    /// the configuration. In a network, nodes also have names without a dot, such as those of containers, and private ones.
    /// At a loopback address no node has such a name, but somebody in the same network can give one that address.
    fn contains(&self, authority: &str, is_loopback: bool) -> bool {
        host(authority).is_some_and(|host| {
            let is_private = || PRIVATE_NAMES.iter().any(|end| host.ends_with(end));
            host.parse::<IpAddr>().is_ok()
                || host == "localhost"
                || host.ends_with(".localhost")
                || self.0.contains(&host)
                || (!is_loopback && (!host.contains('.') || is_private()))
        })
    }
}

/// The host and port by which a request calls this node. HTTP/2 has them in the address instead of a header.
fn called_name(request: &Parts) -> Option<&str> {
    match request.headers.get(HOST) {
        Some(header) => Some(header.to_str().unwrap_or_default()),
        None => request.uri.authority().map(Authority::as_str),
    }
}

/// The host in `host:port`, in small letters; of an IPv6 address without its brackets.
fn host(authority: &str) -> Option<String> {
    let authority: Authority = authority.parse().ok()?;
    let host = authority.host().trim_end_matches('.');
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_page_has_the_same_host_and_port_and_a_name_that_nobody_else_can_own() {
        let names = CalledNames::new(["raft.example.com".to_owned()].iter());
        for (host, origin, is_own) in [
            ("10.0.0.1:6004", "http://10.0.0.1:6004", true),
            ("raft.example.com", "https://raft.example.com", true),
            ("10.0.0.1:6004", "http://10.0.0.1:6006", false),
            ("10.0.0.1:6004", "http://10.0.0.2:6004", false),
            ("10.0.0.1:6004", "null", false),
            ("evil.example:6004", "http://evil.example:6004", false),
            ("printer.local:6004", "http://printer.local:6004", false),
        ] {
            let of_http_1 = axum::http::Request::post("/").header(HOST, host);
            let of_http_2 = axum::http::Request::post(format!("http://{host}/"));
            for request in [of_http_1, of_http_2] {
                let request = request.header(ORIGIN, origin).body(()).expect("a request");
                let (mut request, ()) = request.into_parts();
                assert_eq!(names.is_own_page(&request), is_own, "{request:?}");
                let site = HeaderValue::from_static("same-site");
                request.headers.insert(SITE_HEADER, site);
                assert!(!names.is_own_page(&request));
            }
        }
    }

    #[test]
    fn the_names_of_a_node() {
        let names = CalledNames::new(["raft.example.com:6000".to_owned()].iter());
        for known in [
            "127.0.0.1:6004",
            "10.1.2.3",
            "[::1]:6004",
            "localhost:6004",
            "Raft.Example.com.:6004",
        ] {
            assert!(names.contains(known, true), "{known}");
            assert!(names.contains(known, false), "{known}");
        }
        for of_network in [
            "introducer:6004",
            "project_worker_1",
            "leeky-0.leeky.default.svc.cluster.local:6004",
            "leeky.default.svc",
            "ip-10-0-0-1.ec2.internal",
        ] {
            assert!(names.contains(of_network, false), "{of_network}");
            assert!(!names.contains(of_network, true), "{of_network}");
        }
        for unknown in [
            "",
            ":6004",
            "example.com",
            "evil.example:6004",
            "raft.example.com.evil.example",
            "127.0.0.1.evil.example:6004",
            "localhost.evil.example",
            "a b",
        ] {
            assert!(!names.contains(unknown, false), "{unknown}");
        }
    }
}
