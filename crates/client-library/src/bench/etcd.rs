//! The same load on an etcd cluster, so that both can be measured by one tool on one machine.
//!
//! Two calls of etcd's version 3 are enough. The messages here have only the fields that these calls use, with the numbers
//! that etcd's documentation gives them.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::load::{Caller, Settings};
use super::tally::{Call, FailedCall};
use crate::connection::{CONNECT_DEADLINE, connect};
use crate::credentials::Credentials;
use crate::error::ClientError;
use crate::failure::{CallFailure, answer_or_failure};
use crate::retry::PAUSE_MAX;

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// Accept a node's own state, which may be old.
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    /// The keys and values that were found, not decoded.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    found: Vec<Bytes>,
}

/// A caller: sends unary calls to one node of etcd, and repeats none.
#[derive(Clone)]
pub(super) struct EtcdCaller {
    settings: Arc<Settings>,
    node: SocketAddr,
    calls: Grpc<Channel>,
}

/// Makes the callers for an etcd cluster. Opens as many connections as the plan says, to each endpoint in turn, and shares them
/// evenly among the callers. Fails if one cannot be opened.
pub(super) async fn callers(settings: &Arc<Settings>) -> Result<Vec<EtcdCaller>, ClientError> {
    let mut connected = Vec::new();
    for node in settings.nodes_to_connect(&settings.endpoints) {
        let channel = connect(&Credentials::default(), node, CONNECT_DEADLINE).await;
        let channel = channel.map_err(|error| CallFailure::from(error).into_error(node))?;
        connected.push(EtcdCaller {
            settings: settings.clone(),
            node,
            calls: Grpc::new(channel),
        });
    }
    let callers = connected.into_iter().cycle();
    Ok(callers.take(settings.plan.callers.into()).collect())
}

impl Caller for EtcdCaller {
    async fn call(&mut self, call: Call) -> Result<bool, FailedCall> {
        let end = timeout(self.settings.timeout, self.exchange(call)).await;
        answer_or_failure(end).map_err(|failure| FailedCall::Failed(self.node, failure))
    }

    async fn recover(&mut self, _: FailedCall) {
        sleep(PAUSE_MAX).await;
    }
}

impl EtcdCaller {
    /// For a benchmark that compares with etcd: reads or writes the key `bench-N` in etcd with one gRPC call. Returns whether the
    /// key exists, which it always does after a PUT.
    async fn exchange(&mut self, call: Call) -> Result<bool, Status> {
        match call {
            Call::Get(key) => {
                let message = RangeRequest {
                    key: format!("bench-{key}").into(),
                    // "Serializable" is etcd's word for a local read that may be stale.
                    serializable: self.settings.plan.stale,
                };
                let reply: RangeResponse = self.ask("/etcdserverpb.KV/Range", message).await?;
                Ok(!reply.found.is_empty())
            }
            Call::Put(key) => {
                let message = PutRequest {
                    key: format!("bench-{key}").into(),
                    value: self.settings.value.clone(),
                };
                let _: PutResponse = self.ask("/etcdserverpb.KV/Put", message).await?;
                Ok(true)
            }
        }
    }

    async fn ask<Q, A>(&mut self, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let closed = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        self.calls.ready().await.map_err(closed)?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::default());
        let reply = self.calls.unary(Request::new(message), path, codec).await?;
        Ok(reply.into_inner())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// By the numbers that the fields have in etcd's rpc.proto and kv.proto.
    #[test]
    fn messages_have_the_bytes_that_etcd_knows() {
        let put = PutRequest {
            key: "k".into(),
            value: "vw".into(),
        };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x02vw");
        let get = |serializable| RangeRequest {
            key: "k".into(),
            serializable,
        };
        assert_eq!(get(false).encode_to_vec(), b"\x0a\x01k");
        assert_eq!(get(true).encode_to_vec(), b"\x0a\x01k\x38\x01");
        // A header with a revision, then a key with its revisions and its value, then the count.
        let reply = b"\x0a\x02\x18\x05\x12\x0d\x0a\x01k\x10\x05\x18\x05\x20\x01\x2a\x02vw\x20\x01";
        assert_eq!(RangeResponse::decode(&reply[..]).unwrap().found.len(), 1);
        let none = RangeResponse::decode(&reply[..4]).unwrap();
        assert!(none.found.is_empty());
        PutResponse::decode(&reply[..4]).unwrap();
    }
}
