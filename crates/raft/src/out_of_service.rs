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
use tokio_stream::wrappers::ReceiverStream;
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wire::listen::Routers;
use wire::raft::raft_server::{Raft, RaftServer};
use wire::raft::{self as pb, ErrorKind};
use wire::status::kind_status;

use crate::clients::access;
use crate::clients::web;
use crate::cluster::certificates;
use crate::cluster::membership::{self, MemberView};
use crate::limits::FAREWELL;
use crate::locked;
use crate::logging::LevelHandle;
use crate::reports::http;
use crate::reports::status;
use crate::shared::{DaemonState, Ending};

#[derive(Clone)]
pub struct OutOfService {
    pub shared: Arc<DaemonState>,
    /// `status` shows this in the place of a role. It is also the name of the alarm.
    pub role: &'static str,
    /// The answer to all requests except `status`.
    pub refusal: &'static str,
    /// Why the core does not run.
    pub why: Arc<Mutex<String>>,
}

impl OutOfService {
    /// Says why the core does not run, in the log, in `status` and on `/readyz`.
    pub fn say(&self, sentence: String) {
        (*locked(&self.why)).clone_from(&sentence);
        self.shared.alarm(self.role, Some(sentence));
    }

    /// Tells all clients that this node cannot serve them, until `work` is done.
    pub async fn serve_during<T>(
        &self,
        (rpc, web): (&std::net::TcpListener, &std::net::TcpListener),
        level: LevelHandle,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let shared = &self.shared;
        let (view_sender, view) = watch::channel(Arc::new(MemberView::default()));
        let members = tokio::spawn(membership::run(shared.clone(), view_sender));
        // It may have been away for so long that the others do not accept it any more.
        let certificate = tokio::spawn(certificates::keep(shared.clone()));
        let (over, done) = watch::channel(());
        let service = self.service(view);
        let server = self.serve(service.clone(), rpc, done.clone()).await?;
        let web = TcpListener::from_std(web.try_clone()?)?;
        let why = self.why.clone();
        let why = move || std::future::ready(Some(locked(&why).clone()));
        let pages = http::router(shared.clone(), service, why, level);
        let web = tokio::spawn(shared.ports.web.clone().serve(web, pages, ended(done)));
        let mut ending = shared.ending.subscribe();
        let worked = tokio::select! {
            worked = work => worked,
            ended = ending.wait_for(Option::is_some) => match ended.ok().and_then(|ended| ended.clone()) {
                Some(Ending::Failed(sentence)) => Err(anyhow::anyhow!(sentence)),
                _ => Err(anyhow::anyhow!("stopped while this node waits")),
            },
        };
        members.abort();
        certificate.abort();
        // Open connections would go on and say that the core does not run. Their clients are told to open new ones.
        drop(over);
        for mut task in [server, web] {
            if tokio::time::timeout(FAREWELL, &mut task).await.is_err() {
                task.abort();
            }
        }
        worked
    }

    /// Refuses everything except `status`.
    pub fn service(&self, view: watch::Receiver<Arc<MemberView>>) -> Arc<Service> {
        Arc::new(Service {
            standby: self.clone(),
            view,
        })
    }

    /// Tells all clients that this node cannot serve them, until `done` ends. Health checks hear "not
    /// serving".
    pub async fn serve(
        &self,
        service: Arc<Service>,
        listener: &std::net::TcpListener,
        done: watch::Receiver<()>,
    ) -> anyhow::Result<tokio::task::JoinHandle<()>> {
        let listener = TcpListener::from_std(listener.try_clone().context("cannot listen")?)?;
        let (health, health_service) = tonic_health::server::health_reporter();
        for service in ["", RaftServer::<Service>::NAME] {
            let not_serving = tonic_health::ServingStatus::NotServing;
            health.set_service_status(service, not_serving).await;
        }
        let routes = Routes::new(health_service).add_service(RaftServer::from_arc(service.clone()));
        let routers = Routers {
            grpc: routes.prepare().into_axum_router(),
            web: web::router(service, &self.shared.config),
        };
        let routers = access::guard(&self.shared, routers);
        let door = self.shared.ports.rpc.clone();
        Ok(tokio::spawn(async move {
            // Dropping the reporter would end the streams of those who watch the health.
            let _health = health;
            door.serve(listener, routers, ended(done)).await;
        }))
    }
}

/// Resolves when `done` ends.
async fn ended(mut done: watch::Receiver<()>) {
    // Nothing is ever sent, so this waits until the sender is dropped.
    let _ = done.changed().await;
}

pub struct Service {
    standby: OutOfService,
    view: watch::Receiver<Arc<MemberView>>,
}

macro_rules! refused {
    ($($name:ident($request:ty) -> $reply:ty;)+) => {
        #[tonic::async_trait]
        impl Raft for Service {
            async fn status(
                &self,
                _: Request<pb::StatusRequest>,
            ) -> Result<Response<pb::StatusReply>, Status> {
                let view = self.view.borrow().clone();
                let mut reply = status::status(&self.standby.shared, &view).await;
                self.standby.role.clone_into(&mut reply.role);
                reply.takes_no_part = true;
                reply.not_serving = locked(&self.standby.why).clone();
                Ok(Response::new(reply))
            }

            type CallManyStream = ReceiverStream<Result<pb::ManyReplies, Status>>;
            type SaveSnapshotStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;
            type WatchStream = ReceiverStream<Result<pb::WatchReply, Status>>;

            $(async fn $name(
                &self,
                _: Request<$request>,
            ) -> Result<Response<$reply>, Status> {
                let detail = pb::ErrorDetail {
                    kind: ErrorKind::NoLeader.into(),
                    ..pb::ErrorDetail::default()
                };
                Err(kind_status(self.standby.refusal, detail))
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
