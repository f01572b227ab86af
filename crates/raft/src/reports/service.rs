//! The service `Reports`, and the overview of the whole cluster that the page for browsers shows. A page may only call the node that has
//! served it, so that node asks the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use client_library::Survey;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use raft_core::NodeId;
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use wire::raft::raft_client::RaftClient;
use wire::raft::raft_server::Raft;
use wire::raft::reports_client::ReportsClient;
use wire::raft::reports_server::Reports;
use wire::raft::{ClusterEvent, NewsReply, StatusReply, StatusRequest, StoryReply, StoryRequest};

use crate::reports::story;
use crate::shared::DaemonState;
use crate::shared::journal::Journal;
use crate::{limits::MAX_DISCOVERED, locked, logging::pid, net};

/// An overview is used again for so long. So many open pages cost the cluster little more than one.
const OVERVIEW_AGE: Duration = Duration::from_millis(500);

/// A node has so long to accept a connection, and again to answer. Otherwise it is shown as silent.
const NEWS_DEADLINE: Duration = Duration::from_millis(700);

const NO_STORY: &str = "the times of this entry are not known. Only the node that has answered an entry tells its story, only for a \
                        short while, and only if the leader is still the same and has a program that keeps these times";

type Reply<T> = Result<Response<T>, Status>;

pub struct Reporter {
    shared: Arc<DaemonState>,
    /// Makes the status of this node.
    status: Box<dyn Fn() -> BoxFuture<'static, Reply<StatusReply>> + Send + Sync>,
    /// The connections to the members that have answered the last time.
    channels: Mutex<BTreeMap<NodeId, Channel>>,
    /// Locked while a new overview is made, so that all who ask meanwhile get that one.
    last: tokio::sync::Mutex<Overview>,
}

#[derive(Default)]
struct Overview {
    made_at: Option<Instant>,
    json: String,
    /// The events of all nodes. They stay when the node that has seen them is gone.
    journal: Journal,
}

impl Reporter {
    /// `raft` is the service that knows the status of this node.
    pub fn new(shared: Arc<DaemonState>, raft: Arc<impl Raft + ?Sized>) -> Reporter {
        let status = move || {
            let raft = raft.clone();
            async move { raft.status(Request::new(StatusRequest {})).await }.boxed()
        };
        Reporter {
            shared,
            status: Box::new(status),
            channels: Mutex::default(),
            last: tokio::sync::Mutex::default(),
        }
    }

    /// What all members say of themselves and of what has happened, as JSON.
    pub async fn overview(&self) -> String {
        let mut last = self.last.lock().await;
        if last.made_at.is_none_or(|at| at.elapsed() >= OVERVIEW_AGE) {
            let mut nodes = self.shared.core().latest.members();
            // A node that is new, or has lost its log, knows no members. It asks those that it has heard of.
            if nodes.is_empty() {
                let heard_of = self.shared.addresses.nodes();
                nodes.extend(heard_of.into_iter().take(MAX_DISCOVERED));
            }
            nodes.insert(self.shared.id);
            locked(&self.channels).retain(|node, _| nodes.contains(node));
            let answers = join_all(nodes.into_iter().map(|node| self.news_of(node))).await;
            let mut statuses = Vec::new();
            for NewsReply { status, events } in answers.into_iter().flatten() {
                statuses.extend(status);
                events.into_iter().for_each(|it| last.journal.add(it));
            }
            last.json = self.as_json(&Survey::of_all(statuses), &last.journal);
            last.made_at = Some(Instant::now());
        }
        last.json.clone()
    }

    /// What `raft-client status --json` prints, and what the page needs besides.
    fn as_json(&self, survey: &Survey, journal: &Journal) -> String {
        let mut overview = json!(survey);
        overview["served_by"] = self.shared.name_of(self.shared.id).into();
        overview["summary"] = survey.verdict.to_string().into();
        for (place, row) in survey.nodes.iter().enumerate() {
            let node = NodeId(u128::from_str_radix(&row.node_id, 16).unwrap_or_default());
            overview["nodes"][place]["pid"] = format!("{:016x}", pid(node)).into();
        }
        let event = |it: ClusterEvent| json!({ "unix_ms": it.unix_ms, "sentence": it.sentence });
        overview["events"] = journal.events().map(event).collect();
        overview.to_string()
    }

    /// `None`: the node does not answer in time.
    async fn news_of(&self, node: NodeId) -> Option<NewsReply> {
        if node == self.shared.id {
            return net::reply(self.news(Request::new(StatusRequest {})).await).ok();
        }
        let ask = |channel| timeout(NEWS_DEADLINE, self.ask(node, channel));
        // A kept connection is put back only after an answer. If the node has closed it meanwhile, a new one is tried at once.
        let kept = locked(&self.channels).remove(&node);
        if let Some(channel) = kept
            && let Some(news) = ask(channel).await.ok()?
        {
            return Some(news);
        }
        let addresses = self.shared.addresses.all_of(node);
        let channel = self.shared.connect(Some(node), &addresses, NEWS_DEADLINE);
        ask(channel.await.ok()?).await.ok()?
    }

    /// Asks `node` on this connection, and keeps the connection if that node answers. Another one may have its address now.
    async fn ask(&self, node: NodeId, channel: Channel) -> Option<NewsReply> {
        let mut reports = ReportsClient::new(channel.clone());
        let news = match reports.news(StatusRequest {}).await {
            // A node with an older program tells no events, but it has a status.
            Err(error) if error.code() == Code::Unimplemented => {
                let mut raft = RaftClient::new(channel.clone());
                let status = net::reply(raft.status(StatusRequest {}).await).ok();
                let events = Vec::new();
                NewsReply { status, events }
            }
            answer => net::reply(answer).ok()?,
        };
        let answered_by = &news.status.as_ref()?.node.as_ref()?.node_id;
        if *answered_by != wire::id_bytes(node.0) {
            return None;
        }
        locked(&self.channels).insert(node, channel);
        Some(news)
    }
}

#[tonic::async_trait]
impl Reports for Reporter {
    async fn news(&self, _: Request<StatusRequest>) -> Reply<NewsReply> {
        let status = Some((self.status)().await?.into_inner());
        let events = locked(&self.shared.journal).events().collect();
        Ok(Response::new(NewsReply { status, events }))
    }

    async fn story(&self, request: Request<StoryRequest>) -> Reply<StoryReply> {
        let steps = story::tell(&self.shared, request.get_ref().index).await;
        let steps = steps.ok_or_else(|| Status::not_found(NO_STORY))?;
        Ok(Response::new(StoryReply { steps }))
    }
}
