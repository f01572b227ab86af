//! The daemon's two ports: see [`wire::listen`].

use std::sync::Arc;

use wire::listen::{Limits, Port, Protocol, descriptors};
use wire::tls::Identity;

use crate::limits::{
    HELD_BYTES, MAX_CONNECTIONS, MAX_MESSAGE_BYTES, MAX_STREAMS, MAX_WEB_CONNECTIONS, WINDOW_BYTES,
};

pub struct Ports {
    /// For clients and peers.
    pub rpc: Arc<Port>,
    /// For health and metrics. It has its own connections, so that clients cannot take them.
    pub web: Arc<Port>,
}

impl Ports {
    /// Makes the two ports of the daemon, and divides between them the connections that the limit of open files allows. The web port gets
    /// at most an eighth. With an `identity` (a certificate), the port for clients and peers speaks TLS.
    pub fn new(identity: Option<Arc<Identity>>) -> Ports {
        let files = descriptors::for_connections();
        let web = MAX_WEB_CONNECTIONS.min(files / 8);
        let rpc = Limits {
            connections: MAX_CONNECTIONS.min(files - web),
            held_bytes: HELD_BYTES,
            message_bytes: MAX_MESSAGE_BYTES,
            streams: MAX_STREAMS,
            windows: WINDOW_BYTES,
            ..Limits::default()
        };
        let web = Limits {
            connections: web,
            ..Limits::default()
        };
        Ports {
            rpc: Port::secured("RPCPort", Protocol::Both, rpc, identity),
            web: Port::new("HTTPPort", Protocol::Web, web),
        }
    }

    pub fn all(&self) -> [&Port; 2] {
        [&self.rpc, &self.web]
    }
}
