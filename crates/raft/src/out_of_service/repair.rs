//! A node with a damaged log (rule: damaged log). It fetches the missing entries from the other nodes. Meanwhile it
//! answers only `status` and its web pages. Then it starts as usual.
//!
//! [`raft_core::repair`] decides what may be put back.

use std::sync::Arc;

use config::Config;
use raft_core::NodeId;
use raft_core::repair::{Repair, Step};
use raft_disk::{DamagedLog, Identity, KEEP_FILES, OpenError, RealDisk, RepairError};
use wire::raft::{self as pb};

use crate::clients::listeners::Listeners;
use crate::convert;
use crate::limits::{CONNECT_DEADLINE, REPAIR_DEADLINE, REPAIR_PAUSE, REPAIR_QUESTIONS};
use crate::net;
use crate::node::directory::{self, WITNESS_FOLDER};
use crate::node::links::connect;
use crate::out_of_service::OutOfService;
use crate::say;
use crate::shared::DaemonState;

/// The advice when no node has helped. They may all have compacted the missing entries.
const IF_IT_LASTS: &str = "If this lasts for several minutes while the other nodes have a leader, stop this node and empty its data \
    directory: it then joins as a new node";

/// The damage, and who repairs it.
struct Damage {
    damaged_log: DamagedLog,
    /// Where, for people.
    location: String,
    service: Arc<OutOfService>,
    folder: Arc<RealDisk>,
}

/// Called at the start when opening the log in `folder` has failed with `error`. If the log is damaged in a way that other nodes can
/// repair, this fetches the missing entries from them, however long that takes. Meanwhile the node refuses all client requests except
/// `status`. Afterwards the caller opens the log again.
///
/// # Errors
///
/// The error itself, if other nodes cannot repair the damage; or the disk failed.
pub async fn repair(
    error: anyhow::Error,
    config: &Arc<Config>,
    folder: Arc<RealDisk>,
    listeners: &Listeners,
) -> anyhow::Result<()> {
    let (damaged_log, location) = match error.downcast::<OpenError>()? {
        OpenError::Damaged {
            damaged_log: Some(damaged_log),
            path,
            offset,
            what,
            ..
        } => (*damaged_log, format!("at byte {offset} of {path}: {what}")),
        other => return Err(other.into()),
    };
    // Build just enough state to talk to the peers and to answer `status`. `None`: no particular node id is expected.
    let identity = Identity::open_or_create(folder.clone(), None)?;
    let addresses = directory::addresses(config).never_saved();
    let (id, boot) = (identity.node_id(), identity.boot());
    let shared = DaemonState::new(id, boot, config.clone(), addresses)?;
    shared.cluster.send_replace(identity.cluster_id());
    // `anchor` is the entry up to which the peers are asked. `status` shows it as the end of the log.
    let last = damaged_log.lost().anchor.index;
    shared.core.send_modify(|core| core.last = last);
    shared.metrics.log_damages.inc();
    let refusal =
        "the log of this node is damaged and being repaired: ask another one, see its status";
    let damage = Damage {
        damaged_log,
        location,
        // `status` shows "damaged" as the role.
        service: OutOfService::new(shared, "damaged", refusal),
        folder,
    };
    // Sets the first progress text for `status`.
    damage.say("nobody was asked yet");
    damage
        .service
        .serve_during(listeners, damage.ask_all())
        .await
}

impl Damage {
    fn sentence(&self) -> String {
        let lost = self.damaged_log.lost();
        // The first missing entry is the one behind the intact part. At least one entry is missing.
        let first = lost.known.last.min(lost.last - 1) + 1;
        let what = match first == lost.last {
            true => format!("entry {first} is missing, and is"),
            false => format!("entries {first} to {} are missing, and are", lost.last),
        };
        format!(
            "the log is damaged {}: {what} being fetched from the other nodes. Until then this node neither \
             votes nor acknowledges nor applies anything",
            self.location
        )
    }

    fn say(&self, so_far: &str) {
        let sentence = format!("{}; so far: {so_far}", self.sentence());
        self.service.say(sentence);
    }

    /// Repairs this node's damaged log. Asks the known nodes for the missing entries, one after the other, until one answer is enough
    /// for the repair. After each pass without success, `status` shows why each node could not help, and the next pass begins after a
    /// pause.
    async fn ask_all(&self) -> anyhow::Result<()> {
        let shared = &self.service.shared;
        loop {
            let mut failures = Vec::new();
            let nodes = shared.addresses.nodes().into_iter();
            for node in nodes.filter(|node| *node != shared.id) {
                let name = shared.name_of(node);
                // The answer has the missing entries, or says that this node cannot help. `repair` below tells the two apart.
                let answer = match self.ask(node).await {
                    Ok(answer) => answer,
                    Err(why) => {
                        failures.push(format!("{name}: {why}"));
                        continue;
                    }
                };
                let (damaged_log, log_folder) = (self.damaged_log.clone(), self.folder.clone());
                // The repair also needs the witness: the file that records how far this node had voted and acknowledged.
                let witness_folder = shared.config.data_dir.join(WITNESS_FOLDER);
                let repair = move || {
                    damaged_log.repair(log_folder, &RealDisk::open(witness_folder)?, answer)
                };
                match wire::task::spawn_blocking(repair).await? {
                    Ok(description) => {
                        say!(warn, "REPAIR", "{name} {description}");
                        return Ok(());
                    }
                    // This node's answer cannot be used, so try the next node. Any other error ends the repair.
                    Err(RepairError::Invalid(why)) => failures.push(format!("{name}: {why}")),
                    Err(error) => return Err(error.into()),
                }
            }
            match failures.is_empty() {
                true => self.say("no other node is known"),
                false => self.say(&format!(
                    "{}. {IF_IT_LASTS}. {KEEP_FILES}",
                    failures.join("; ")
                )),
            }
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    /// Asks one peer for the entries that this node's damaged log lacks. That can take many requests. [`Repair`] builds each request
    /// and checks each answer, and returns `Step::Ask` as long as it needs another one.
    ///
    /// Returns the final step: all entries have arrived, or this peer cannot help. Returns `Step::Ask` if the limit of
    /// [`REPAIR_QUESTIONS`] requests was reached.
    async fn ask(&self, node: NodeId) -> Result<Step, String> {
        let mut client = connect(&self.service.shared, node, CONNECT_DEADLINE).await?;
        let mut repair = Repair::new(self.damaged_log.lost().clone());
        for _ in 0..REPAIR_QUESTIONS {
            let question = repair.question();
            let request = pb::ReadLogRequest {
                cluster_id: self.service.shared.cluster_bytes(),
                node_id: wire::id_bytes(node.0),
                // Asks for the entries after `previous`, up to `anchor`.
                previous: convert::position(question.previous),
                anchor: convert::position(question.anchor),
            };
            let asked = client.read_log(request);
            let reply = net::reply_within(REPAIR_DEADLINE, asked, "no answer in time").await?;
            let answer = convert::repair_answer_from_wire(reply).map_err(|bad| bad.to_string())?;
            match repair.take(answer) {
                Step::Ask => {}
                done => return Ok(done),
            }
        }
        Ok(Step::Ask)
    }
}
