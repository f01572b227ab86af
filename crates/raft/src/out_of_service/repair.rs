//! A node with a damaged log (rule: damaged log). It fetches the missing entries from the other nodes. Meanwhile it
//! answers only `status` and its web pages. Then it starts as usual.
//!
//! [`raft_core::repair`] decides what may be put back.

use std::sync::Arc;

use config::Config;
use raft_core::NodeId;
use raft_core::repair::{Repair, Step};
use raft_disk::{DamagedLog, Identity, OpenError, RealDisk, RepairError};
use wire::raft::{self as pb};

use crate::convert;
use crate::limits::{CONNECT_DEADLINE, REPAIR_DEADLINE, REPAIR_PAUSE, REPAIR_QUESTIONS};
use crate::logging::LevelHandle;
use crate::net::status_line;
use crate::node::directory::{self, WITNESS_FOLDER};
use crate::node::links::connect;
use crate::out_of_service::OutOfService;
use crate::say;
use crate::shared::DaemonState;

/// The damage, and who repairs it.
struct Case {
    damaged_log: DamagedLog,
    /// Where, for people.
    place: String,
    shared: Arc<DaemonState>,
    standby: OutOfService,
    folder: Arc<RealDisk>,
}

/// The log is damaged. Fetches the missing entries from other nodes, however long that takes. After this the
/// log must be opened again.
///
/// # Errors
///
/// The error itself, if other nodes cannot repair the damage; or the disk failed.
pub async fn repair(
    error: anyhow::Error,
    config: &Arc<Config>,
    folder: Arc<RealDisk>,
    places: (&std::net::TcpListener, &std::net::TcpListener),
    level: LevelHandle,
) -> anyhow::Result<()> {
    let (damaged_log, place) = match error.downcast::<OpenError>()? {
        OpenError::Damaged {
            damaged_log: Some(damaged_log),
            path,
            offset,
            what,
            ..
        } => (*damaged_log, format!("at byte {offset} of {path}: {what}")),
        other => return Err(other.into()),
    };
    let identity = Identity::open_or_create(folder.clone(), None)?;
    let addresses = directory::addresses(config);
    let (id, boot) = (identity.node_id(), identity.boot());
    let shared = Arc::new(DaemonState::new(id, boot, config.clone(), addresses)?);
    shared.cluster.send_replace(identity.cluster_id());
    let case = Case {
        damaged_log,
        place,
        shared: shared.clone(),
        standby: OutOfService {
            shared: shared.clone(),
            role: "damaged",
            refusal: "the log of this node is damaged and being repaired: ask another one, see its status",
            why: Arc::default(),
        },
        folder,
    };
    let last = case.damaged_log.lost().anchor.index;
    shared.core.send_modify(|core| core.last = last);
    shared.metrics.log_damages.inc();
    case.say("nobody was asked yet");
    let standby = case.standby.clone();
    standby.serve_during(places, level, case.ask_all()).await
}

impl Case {
    fn sentence(&self) -> String {
        let lost = self.damaged_log.lost();
        let first = lost.known.last.min(lost.last - 1) + 1;
        let what = match first == lost.last {
            true => format!("entry {first} is missing, and is"),
            false => format!("entries {first} to {} are missing, and are", lost.last),
        };
        format!(
            "the log is damaged {}: {what} being fetched from the other nodes. Until then this node neither \
             votes nor acknowledges nor applies anything",
            self.place
        )
    }

    fn say(&self, so_far: &str) {
        let sentence = format!("{}; so far: {so_far}", self.sentence());
        self.standby.say(sentence);
    }

    /// Asks all peers, one after the other, until one of them could help.
    async fn ask_all(&self) -> anyhow::Result<()> {
        loop {
            let mut said = Vec::new();
            for node in self.shared.addresses.nodes() {
                if node == self.shared.id {
                    continue;
                }
                let name = self.shared.name_of(node);
                let step = match self.ask(node).await {
                    Ok(step) => step,
                    Err(why) => {
                        said.push(format!("{name}: {why}"));
                        continue;
                    }
                };
                let (damaged_log, log) = (self.damaged_log.clone(), self.folder.clone());
                let witness = self.shared.config.data_dir.join(WITNESS_FOLDER);
                let repair = move || damaged_log.repair(log, &RealDisk::open(witness)?, step);
                match tokio::task::spawn_blocking(repair).await? {
                    Ok(what) => {
                        say!(warn, "REPAIR", "{name} {what}");
                        return Ok(());
                    }
                    Err(RepairError::Invalid(why)) => said.push(format!("{name}: {why}")),
                    Err(error) => return Err(error.into()),
                }
            }
            match said.is_empty() {
                true => self.say("no other node is known"),
                false => self.say(&said.join("; ")),
            }
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    /// Asks one peer again and again until it has sent all missing entries, or cannot help. Returns `Step::Ask` if
    /// there is no end to its answers.
    async fn ask(&self, node: NodeId) -> Result<Step, String> {
        let mut client = connect(&self.shared, node, CONNECT_DEADLINE).await?;
        let mut repair = Repair::new(self.damaged_log.lost().clone());
        for _ in 0..REPAIR_QUESTIONS {
            let question = repair.question();
            let request = pb::ReadLogRequest {
                cluster_id: self.shared.cluster_bytes(),
                node_id: wire::id_bytes(node.0),
                previous: convert::position(question.previous),
                anchor: convert::position(question.anchor),
            };
            let asked = tokio::time::timeout(REPAIR_DEADLINE, client.read_log(request));
            let reply = asked.await.map_err(|_| "no answer in time".to_owned())?;
            let reply = reply.map_err(|status| status_line(&status))?.into_inner();
            match repair
                .take(convert::repair_answer_from_wire(reply).map_err(|bad| bad.to_string())?)
            {
                Step::Ask => {}
                done => return Ok(done),
            }
        }
        Ok(Step::Ask)
    }
}
