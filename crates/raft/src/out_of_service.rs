//! A node whose core does not run: its log is damaged (rule: damaged log) or missing (rule: missing folder), a person took
//! the node out of its cluster (rule: an order names one node), or it is new and has no certificate yet. It answers
//! `status`, health checks and its web pages, which say why, and does nothing else.

pub mod joining;
pub mod lost_log;
pub mod repair;
pub mod taken_out;

use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wire::raft::raft_server::{Raft, RaftServer};
use wire::raft::{self as pb, ErrorKind};
use wire::task::JoinHandle;

use crate::clients::call_stream::ManyReplies;
use crate::clients::listeners::{Listeners, serve_rpc};
use crate::clients::watch::Replies;
use crate::cluster::certificates;
use crate::cluster::membership::{self, MemberView};
use crate::limits::FAREWELL;
use crate::locked;
use crate::reports::http;
use crate::reports::status;
use crate::shared::securing::bare_status;
use crate::shared::{DaemonState, Ending};
use crate::state_machine::snapshots::SavedParts;

/// The service of a node whose core does not run. It refuses every request except `status`.
pub struct OutOfService {
    pub shared: Arc<DaemonState>,
    /// `status` shows this in the place of a role. It is also the name of the alarm.
    role: &'static str,
    /// The answer to all requests except `status`.
    refusal: &'static str,
    /// Why the core does not run.
    why: Mutex<String>,
    /// What `member` knows of the other nodes. It stays empty if `member` is not asked.
    view: watch::Sender<Arc<MemberView>>,
    /// Tells the ports to close their connections.
    closing: CancellationToken,
}

impl OutOfService {
    pub fn new(shared: DaemonState, role: &'static str, refusal: &'static str) -> Arc<Self> {
        Arc::new(OutOfService {
            shared: Arc::new(shared),
            role,
            refusal,
            why: Mutex::new(refusal.to_owned()),
            view: watch::Sender::default(),
            closing: CancellationToken::new(),
        })
    }

    /// Says why the core does not run, in the log, in `status` and on `/readyz`.
    pub fn say(&self, sentence: String) {
        (*locked(&self.why)).clone_from(&sentence);
        self.shared.alarm(self.role, Some(sentence));
    }

    /// As [`OutOfService::say`], for a reason that usually passes by itself.
    fn say_without_alarm(&self, sentence: String) {
        let mut why = locked(&self.why);
        if *why != sentence {
            tracing::info!("{sentence}");
            *why = sentence;
        }
    }

    /// Runs `work` while this node is out of service (its Raft core cannot run, for example because its log is damaged), and returns
    /// the result. Meanwhile the RPC port and the web port are served, so that operators can see why. Fails early if the daemon must
    /// end.
    pub async fn serve_during<T>(
        self: &Arc<Self>,
        listeners: &Listeners,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let shared = &self.shared;
        // Closes the ports also if this future is dropped.
        let _closes = self.closing.clone().drop_guard();
        // Follows the gossip daemon, to learn the addresses of the other nodes.
        let members = wire::task::spawn(membership::run(shared.clone(), self.view.clone()));
        // Renews the TLS certificate, which may have expired while the node was down.
        let certificate = wire::task::spawn(certificates::keep(shared.clone()));
        let rpc = self.serve(&listeners.rpc).await?;
        let web = self.serve_web(listeners)?;
        let result = tokio::select! {
            result = work => result,
            ending = shared.wait_for_ending() => match ending {
                Some(Ending::Failed(sentence)) => Err(anyhow::anyhow!(sentence)),
                _ => Err(anyhow::anyhow!("stopped while this node waits")),
            },
        };
        members.abort();
        certificate.abort();
        self.close(rpc).await;
        self.close(web).await;
        result
    }

    /// Starts a task that serves the web port, until [`OutOfService::close`].
    fn serve_web(self: &Arc<Self>, listeners: &Listeners) -> anyhow::Result<JoinHandle<()>> {
        // The socket is cloned, because the daemon uses it again when it goes into service.
        let web = TcpListener::from_std(listeners.web.try_clone()?)?;
        let (this, level) = (self.clone(), listeners.level.clone());
        // The readiness check always fails, with the current reason. `level` lets a web request change the log level.
        let not_ready = move || std::future::ready(Some(locked(&this.why).clone()));
        let pages = http::router(self.shared.clone(), self.clone(), not_ready, level);
        let closing = self.closing.clone().cancelled_owned();
        let port = self.shared.ports.web.clone();
        Ok(wire::task::spawn(port.serve(web, pages, closing)))
    }

    /// Starts a task that serves the port for clients, until [`OutOfService::close`]. Health checks hear "not serving".
    async fn serve(
        self: &Arc<Self>,
        rpc: &std::net::TcpListener,
    ) -> anyhow::Result<JoinHandle<()>> {
        let rpc = TcpListener::from_std(rpc.try_clone().context("cannot listen")?)?;
        let (health, health_service) = tonic_health::server::health_reporter();
        for service in ["", RaftServer::<Self>::NAME] {
            let not_serving = tonic_health::ServingStatus::NotServing;
            health.set_service_status(service, not_serving).await;
        }
        let routes = Routes::new(health_service).add_service(RaftServer::from_arc(self.clone()));
        let (raft, closing) = (self.clone(), self.closing.clone().cancelled_owned());
        Ok(serve_rpc(&self.shared, rpc, routes, raft, health, closing))
    }

    /// Closes the ports, and waits a moment for the task that serves one. Open connections would go on and say that the core does not
    /// run, so their clients are told to open new ones.
    async fn close(&self, mut server: JoinHandle<()>) {
        self.closing.cancel();
        if tokio::time::timeout(FAREWELL, &mut server).await.is_err() {
            server.abort();
        }
    }
}

macro_rules! refused {
    ($($name:ident($request:ty) -> $reply:ty;)+) => {
        #[tonic::async_trait]
        impl Raft for OutOfService {
            async fn status(
                &self,
                _: Request<pb::StatusRequest>,
            ) -> Result<Response<pb::StatusReply>, Status> {
                let view = self.view.borrow().clone();
                let mut reply = status::status(&self.shared, &view).await;
                self.role.clone_into(&mut reply.role);
                reply.takes_no_part = true;
                reply.not_serving = locked(&self.why).clone();
                Ok(Response::new(reply))
            }

            type CallManyStream = ManyReplies;
            type SaveSnapshotStream = SavedParts;
            type WatchStream = Replies;

            $(async fn $name(
                &self,
                _: Request<$request>,
            ) -> Result<Response<$reply>, Status> {
                Err(bare_status(ErrorKind::NoLeader, self.refusal))
            })+
        }
    };
}
refused! {
    put_entry(pb::PutEntryRequest) -> pb::PutEntryReply;
    query(pb::QueryRequest) -> pb::QueryReply;
    call_many(Streaming<pb::ManyRequests>) -> Self::CallManyStream;
    register_session(pb::RegisterSessionRequest) -> pb::RegisterSessionReply;
    keep_alive(pb::KeepAliveRequest) -> pb::KeepAliveReply;
    save_snapshot(pb::SaveSnapshotRequest) -> Self::SaveSnapshotStream;
    transfer_leadership(pb::TransferLeadershipRequest) -> pb::TransferLeadershipReply;
    leave(pb::LeaveRequest) -> pb::LeaveReply;
    skip(pb::SkipRequest) -> pb::SkipReply;
    set_date(pb::SetDateRequest) -> pb::SetDateReply;
    credentials(pb::CredentialsRequest) -> pb::CredentialsReply;
    tokens(pb::TokensRequest) -> pb::TokensReply;
    secure(pb::SecureRequest) -> pb::SecureReply;
    new_gossip_key(pb::SecureRequest) -> pb::SecureReply;
    recover(pb::RecoverRequest) -> pb::RecoverReply;
    watch(pb::WatchRequest) -> Self::WatchStream;
}
