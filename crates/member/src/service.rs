//! The gRPC service `Membership`, for the node's other processes and for people.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request as Call, Response, Status};
use wire::is_local;
use wire::listen::Call as Caller;
use wire::member::membership_server::Membership;
use wire::member::{
    AnnounceReply, AnnounceRequest, LeaveReply, LeaveRequest, SelfReply, SelfRequest, WatchRequest,
};

use crate::convert::self_reply;
use crate::handle::{DriverHandle, Request};

/// All changes within this time are sent to a watcher as one.
const COALESCE: Duration = Duration::from_millis(100);

/// The service.
#[derive(Clone)]
pub(crate) struct MembershipService {
    pub(crate) driver: DriverHandle,
    /// The configured names, whether they resolve or not.
    pub(crate) introducers: Vec<String>,
}

impl MembershipService {
    /// Sends a request to the driver, and waits for its answer.
    async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, Status> {
        let answer = self.driver.ask(request).await;
        answer.ok_or_else(|| Status::unavailable("this member is ending"))
    }

    /// In a secure cluster, only this node's own processes may know what it knows.
    fn check_may_read<T>(&self, name: &str, call: &Call<T>) -> Result<(), Status> {
        match self.driver.published.borrow().is_secure {
            true => self.check_is_local(name, call),
            false => Ok(()),
        }
    }

    /// Only this node's own processes may change it.
    fn check_is_local<T>(&self, name: &str, call: &Call<T>) -> Result<(), Status> {
        match call.remote_addr().zip(call.local_addr()) {
            Some((caller, own)) if is_local(caller.ip(), own.ip()) => Ok(()),
            _ => Err(Status::permission_denied(format!(
                "{name} is answered to processes of this node only; call it there"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn self_(&self, call: Call<SelfRequest>) -> Result<Response<SelfReply>, Status> {
        self.check_may_read("Self", &call)?;
        tracing::debug!("[MEMBER] [RPC] Self");
        let (published, _) = self.ask(Request::Inspect).await?;
        let reply = self_reply(&published, &self.introducers, self.driver.origin.elapsed());
        Ok(Response::new(reply))
    }

    type WatchStream = ReceiverStream<Result<SelfReply, Status>>;

    /// The streaming gRPC call `Watch`: sends the caller the whole membership state, and sends it again after each change. The
    /// stream ends when the caller disconnects or the daemon shuts down. `self.driver` is the handle to the gossip loop, which
    /// publishes the state.
    async fn watch(&self, call: Call<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        // In a secure cluster, only local callers are allowed. The cluster may also become secure while the stream is open.
        self.check_may_read("Watch", &call)?;
        tracing::debug!("[MEMBER] [RPC] Watch");
        let refusal = self.check_is_local("Watch", &call).err();
        if refusal.is_none()
            && let Some(caller) = call.extensions().get::<Arc<Caller>>()
        {
            // A local caller is probably this node's Raft daemon. Its connection is idle while no member changes. Exempt it
            // from being closed when the port has too many connections.
            caller.connection().keep();
        }
        let (sender, receiver) = mpsc::channel(1);
        let (mut driver, introducers) = (self.driver.clone(), self.introducers.clone());
        // So that the present state is the first reply.
        driver.published.mark_changed();
        wire::task::spawn(async move {
            let follow = async {
                while driver.published.changed().await.is_ok() {
                    let is_secure = driver.published.borrow().is_secure;
                    if let Some(refusal) = refusal.clone().filter(|_| is_secure) {
                        return drop(sender.send(Err(refusal)).await);
                    }
                    // The gossip loop's clock, by which the reply turns times into ages.
                    let now = driver.origin.elapsed();
                    let reply = self_reply(&driver.published.borrow(), &introducers, now);
                    if sender.send(Ok(reply)).await.is_err() {
                        return;
                    }
                    // All changes during this pause go into one reply.
                    tokio::time::sleep(COALESCE).await;
                }
            };
            tokio::select! {
                () = follow => {}
                () = sender.closed() => {}
                () = driver.shutdown.cancelled() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// The gRPC call `Announce`: this node's Raft daemon reports its port and its cluster id, if it has one. This validates
    /// them and hands them to the gossip loop, which spreads them to the other nodes. Only callers on this machine are allowed.
    async fn announce(
        &self,
        call: Call<AnnounceRequest>,
    ) -> Result<Response<AnnounceReply>, Status> {
        self.check_is_local("Announce", &call)?;
        let request = call.into_inner();
        tracing::debug!("[MEMBER] [RPC] Announce {request:?}");
        let raft_port = u16::try_from(request.raft_port)
            .ok()
            .filter(|port| *port != 0)
            .ok_or_else(|| Status::invalid_argument("raft_port must be from 1 to 65535"))?;
        let cluster_id = wire::optional_id_from_bytes("cluster_id", &request.cluster_id)
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .map(member_core::ClusterId);
        let expelled = request
            .expelled
            .iter()
            .map(|id| wire::id_from_bytes("expelled", id).map(member_core::NodeId))
            .collect::<Result<_, _>>()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.ask(|done| Request::Announce {
            raft_port,
            cluster_id,
            // True if all nodes encrypt their gossip. The loop then refuses plain text.
            all_seal: request.all_seal,
            expelled,
            done,
        })
        .await?;
        Ok(Response::new(AnnounceReply {}))
    }

    async fn leave(&self, call: Call<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        self.check_is_local("Leave", &call)?;
        if self.driver.published.borrow().is_secure {
            return Err(Status::permission_denied(
                "in a secure cluster, only SIGTERM ends this program: nothing was done",
            ));
        }
        tracing::info!("[MEMBER] [RPC] Leave");
        // A member that has left never gossips again. So a task ends the daemon, even if the caller goes away.
        let service = self.clone();
        let leaving = wire::task::spawn(async move {
            let acknowledged = service.ask(Request::Leave).await;
            // The server ends gracefully, so the answer is still sent.
            service.driver.shutdown.cancel();
            acknowledged
        });
        let acknowledged = leaving
            .await
            .map_err(|it| Status::internal(it.to_string()))?? as u32;
        Ok(Response::new(LeaveReply { acknowledged }))
    }
}
