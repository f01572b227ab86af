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
    /// Creates the daemon's two servers: `rpc` for clients and peers, and `web` for health checks and metrics. Each has its own share
    /// of the available file descriptors, so that clients cannot starve the health checks. `web` gets at most an eighth. With an
    /// `identity` (a certificate), `rpc` uses TLS.
    pub fn new(identity: Option<Arc<Identity>>) -> Ports {
        let files = descriptors::for_connections();
        let web = Limits::with_connections(MAX_WEB_CONNECTIONS, files / 8);
        let rpc = Limits {
            // The most memory for requests and replies that are still being transferred.
            held_bytes: HELD_BYTES,
            message_bytes: MAX_MESSAGE_BYTES,
            // HTTP/2 limits: concurrent calls on a connection, and flow control windows.
            streams: MAX_STREAMS,
            windows: WINDOW_BYTES,
            ..Limits::with_connections(MAX_CONNECTIONS, files - web.connections)
        };
        Ports {
            // The names are the configuration keys of the ports. `Both`: gRPC and plain HTTP.
            rpc: Port::secured("RPCPort", Protocol::Both, rpc, identity),
            web: Port::new("HTTPPort", Protocol::Web, web),
        }
    }

    pub fn all(&self) -> [&Port; 2] {
        [&self.rpc, &self.web]
    }
}
