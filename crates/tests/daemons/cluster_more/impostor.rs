//! A node that has gone wrong. It has the id, the address and the number of starts of a real node, which is down
//! meanwhile, and in a secure cluster its certificate, so the others believe that it speaks. What it says is up to the test.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wire::listen::{Limits, Port, Protocol};
use wire::raft::peer_server::{Peer, PeerServer};
use wire::raft::{self as pb};
use wire::tls::Authority;

use crate::cluster::Cluster;

/// How long its tasks may take to end.
const END_DEADLINE: Duration = Duration::from_secs(5);

pub struct Impostor {
    /// What a stream of this node begins with. Its `to` is still empty.
    pub hello: pb::Hello,
    /// Its end closes all connections, as the end of a process does.
    runtime: Option<Runtime>,
}

impl Drop for Impostor {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(END_DEADLINE);
        }
    }
}

impl Impostor {
    /// Kills node `number`, and takes its place.
    pub fn in_place_of(cluster: &mut Cluster, number: usize) -> Impostor {
        Impostor::with_refusal(cluster, number, None)
    }

    /// The same, and refuses all streams: it tells the others to do this (see `REFUSAL_HEADER` of the daemon).
    pub fn refusing(cluster: &mut Cluster, number: usize, order: &'static str) -> Impostor {
        Impostor::with_refusal(cluster, number, Some(order))
    }

    fn with_refusal(
        cluster: &mut Cluster,
        number: usize,
        refusal: Option<&'static str>,
    ) -> Impostor {
        let status = cluster.status(number).unwrap();
        let hello = pb::Hello {
            cluster_id: status.cluster_id,
            from: status.node.unwrap().node_id,
            boot: status.boot,
            term: status.term,
            // As an older program, it has no words.
            word: 0,
            ..pb::Hello::default()
        };
        cluster.kill(number);
        let address = cluster.address(number);
        let id = wire::id_from_bytes("node_id", &hello.from).unwrap();
        let authority = Authority::read(&cluster.node(number).data).unwrap();
        let identity = authority.map(|authority| Arc::new(authority.node(id).unwrap()));
        let port = Port::secured("RPCPort", Protocol::Grpc, Limits::default(), identity);
        let service = Service {
            hello: hello.clone(),
            refusal,
        };
        let runtime = Runtime::new().unwrap();
        runtime.block_on(async move {
            let listener = TcpListener::bind(address).await.unwrap();
            let calls = Routes::new(PeerServer::new(service)).prepare();
            tokio::spawn(port.serve(listener, calls.into_axum_router(), pending()));
        });
        Impostor {
            hello,
            runtime: Some(runtime),
        }
    }

    /// The first message of a stream to the node with this id.
    pub fn hello_to(&self, to: &Bytes) -> pb::Hello {
        pb::Hello {
            to: to.clone(),
            ..self.hello.clone()
        }
    }
}

struct Service {
    hello: pb::Hello,
    refusal: Option<&'static str>,
}

impl Service {
    /// Reads a stream to its end.
    async fn listen(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        if let Some(order) = self.refusal {
            let mut refused = Status::failed_precondition("you are not who you were");
            let order = MetadataValue::from_static(order);
            refused.metadata_mut().insert("leeky-refusal", order);
            return Err(refused);
        }
        let mut messages = request.into_inner();
        while messages.message().await?.is_some() {}
        Ok(Response::new(pb::PeerGoodbye {}))
    }
}

fn silent<T>() -> Result<Response<T>, Status> {
    Err(Status::unavailable("it does not say that"))
}

#[tonic::async_trait]
impl Peer for Service {
    async fn append_entries(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        self.listen(request).await
    }

    async fn heartbeat(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        self.listen(request).await
    }

    async fn discover(
        &self,
        _: Request<pb::DiscoverRequest>,
    ) -> Result<Response<pb::DiscoverReply>, Status> {
        Ok(Response::new(pb::DiscoverReply {
            node_id: self.hello.from.clone(),
            cluster_id: self.hello.cluster_id.clone(),
            boot: self.hello.boot,
            term: self.hello.term,
            durable_index: u64::MAX / 2,
            is_taken_out: self.refusal.is_some(),
            ..pb::DiscoverReply::default()
        }))
    }

    async fn probe(
        &self,
        _: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeReply>, Status> {
        silent()
    }

    async fn stop(&self, _: Request<pb::StopRequest>) -> Result<Response<pb::StopReply>, Status> {
        silent()
    }

    async fn compare_outcomes(
        &self,
        _: Request<pb::CompareOutcomesRequest>,
    ) -> Result<Response<pb::CompareOutcomesReply>, Status> {
        silent()
    }

    async fn offer_snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<pb::SnapshotOffer>, Status> {
        silent()
    }

    type PullSnapshotStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;

    async fn pull_snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::PullSnapshotStream>, Status> {
        silent()
    }

    async fn read_log(
        &self,
        _: Request<pb::ReadLogRequest>,
    ) -> Result<Response<pb::ReadLogReply>, Status> {
        silent()
    }
}
