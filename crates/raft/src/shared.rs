//! What the tasks of the daemon see of each other.

pub mod addresses;
pub mod committed;
pub mod connections;
pub mod credentials;
pub mod inbound;
pub mod inbox;
pub mod journal;
pub mod metrics;
pub mod ports;
pub mod queries;
pub mod receipts;
pub mod securing;
pub mod stages;
pub mod timeline;
pub mod waiters;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};

use config::Config;
use prost::Message as _;
use raft_core::receipts::Receipts;
use raft_core::receipts::{Book, Secret};
use raft_core::{
    Agreement, Boot, ClusterId, Configuration, Ended, Format, Index, NodeId, OutcomeHistory,
    Position, RoleName, SessionTable, Term, Version, Versions,
};
use raft_disk::recovery::Recovery;
use raft_node::commits::FailingEntry;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use wire::listen::Port;
use wire::raft::{self as pb, ErrorKind};
use wire::tls::newcomers::Secrets;
use wire::tls::{Identity, SECURED_FILE, Speaker, TlsError, heard_plain_text};

use crate::convert;
use crate::limits::{BRIEF_ALARM, COMPARED_INDICES, MAX_PEERS};
use crate::locked;
use crate::shared::addresses::AddressBook;
use crate::shared::committed::Committed;
use crate::shared::credentials::{is_revoked, under_authority};
use crate::shared::inbound::Streams;
use crate::shared::inbox::Ask;
use crate::shared::journal::Journal;
use crate::shared::metrics::Metrics;
use crate::shared::ports::Ports;
use crate::shared::queries::Queries;
use crate::shared::receipts::ReceiptBook;
use crate::shared::securing::note_plain_text;
use crate::shared::waiters::Waiters;

/// Name of the alarm while a follower waits for room on its disk.
pub const ROOM_ALARM: &str = "room";

/// Name of the alarm while a write of the log fails, because the disk is full or too many files are open.
pub const FULL_ALARM: &str = "disk-full";

/// The state of the core, as the driver publishes it.
#[derive(Clone, Debug)]
pub struct CoreView {
    pub role: RoleName,
    pub term: Term,
    /// The leader, if this node knows one.
    pub leader: Option<NodeId>,
    /// When the leader or the term last changed.
    pub led_since: Instant,
    /// This node has known a leader at some time since it started.
    pub was_led: bool,
    /// Entries up to here are committed.
    pub commit: Index,
    /// The first entry that is left in the log.
    pub first: Index,
    /// The last entry of the log.
    pub last: Index,
    /// The last entry of the log that is on the disk.
    pub durable: Index,
    /// The term and the last entry that are on the disk, as of one moment: what this node may say of its disk to
    /// others. If one of them were older than the other, it would look like a loss (rule: rolled-back disk).
    pub claim: (Term, Index),
    /// The last entry that the newest snapshot covers.
    pub snapshot: Index,
    /// The first entry of a client in the log, or the first agreement, committed or not; 0: there is none (rule: when a cluster may
    /// dissolve).
    pub client_entry: Index,
    /// Bytes that the log takes on the disk.
    pub log_bytes: u64,
    /// The lowest format that a program must read to open this log.
    pub log_format: Format,
    /// The cluster whose founding entry is in the log, though perhaps not on the disk yet.
    pub log_cluster: Option<ClusterId>,
    /// The cluster is giving way to another, or has (rule: giving way).
    pub is_dissolving: bool,
    /// The index of the latest configuration.
    pub configuration_index: Index,
    /// The latest configuration in the log.
    pub latest: Arc<Configuration>,
    /// The latest configuration that is committed.
    pub committed: Arc<Configuration>,
    /// Nodes that report less than they once did: their disks have lost votes or acknowledgements (rule: rolled-back
    /// disk).
    pub rolled_back: Arc<BTreeSet<NodeId>>,
    /// If this node leads: the nodes that may lack the present agreement, and so do not know who was revoked.
    pub uninformed: Arc<BTreeSet<NodeId>>,
    /// Entries that an operator has ordered to skip, and where the first order for each is in the log (rule:
    /// skipped entry).
    pub skips: Arc<BTreeMap<Index, Index>>,
}

impl CoreView {
    /// The initial value of the view that other tasks have of the Raft core, before the core has published anything: a follower with
    /// an empty log, which knows no leader. An index of 0 means "none".
    fn new() -> CoreView {
        CoreView {
            role: RoleName::Follower,
            term: 0,
            leader: None,
            // When the leader or the term last changed, and whether any leader was known since the start.
            led_since: Instant::now(),
            was_led: false,
            commit: 0,
            first: 0,
            last: 0,
            durable: 0,
            // The durable term and last index, as reported to peers.
            claim: (0, 0),
            snapshot: 0,
            // The index of the first entry with client data or security settings.
            client_entry: 0,
            log_bytes: 0,
            log_format: 0,
            log_cluster: None,
            is_dissolving: false,
            configuration_index: 0,
            // The latest configuration, and the latest committed one.
            latest: Arc::default(),
            committed: Arc::default(),
            // Peers whose disks have lost data.
            rolled_back: Arc::default(),
            // Peers that lack the newest security settings.
            uninformed: Arc::default(),
            // Entries that an operator has ordered to skip.
            skips: Arc::default(),
        }
    }
}

/// What is known of the state machine beside this node. digest_commits publishes it.
#[derive(Clone, Debug, Default)]
pub struct MachineView {
    /// The epoch (rule: epoch of a state machine); 0: none was ever opened.
    pub epoch: u64,
    /// The way for clients' queries. None between two epochs, and when the state machine must not answer clients.
    pub queries: Option<Queries>,
    /// Identifies the running instance of the state machine.
    pub nonce: u64,
    /// The last entry that this epoch has acknowledged as applied.
    pub applied: Index,
    /// The log time at which it wants to be called next, in milliseconds (rule: timers); 0: never.
    pub timer_ms: u64,
    /// The versions that it can run. They stay when it ends, so that a new version does not wait for its next start.
    pub versions: Versions,
    /// The outcomes of all entries up to here are in the session table.
    pub recorded: Index,
    /// The last entry that a state machine of this node is known to have run, also before a restart (rule: skipped entry).
    pub ran_up_to: Index,
    /// The version that is in force behind `recorded` (rule: version in force).
    pub version: Version,
    /// Sessions that are open as of `recorded`.
    pub sessions: usize,
    /// Its disk is full, and it applies nothing.
    pub lacks_room: bool,
    /// "name version", for people.
    pub title: String,
    /// It offers snapshots.
    pub takes_snapshots: bool,
    /// If its state ends beyond this node's log, and is not used for that reason: where it ends.
    pub beyond_log: Position,
    /// The entry at which it fails each time.
    pub poison: Option<FailingEntry>,
    /// Why it does not answer clients (rule: deviating state).
    pub quarantine: Option<String>,
    /// The highest entry as of which its state was found to be wrong.
    pub wrong_at: Index,
    /// How often its state was found to be wrong.
    pub deviations: u64,
    /// A node whose state was right when that was last found.
    pub correct_node: Option<NodeId>,
}

impl MachineView {
    /// The state machine can answer for everything up to here. None: it does not answer, or its disk is full.
    pub fn served(&self) -> Option<Index> {
        (self.queries.is_some() && !self.lacks_room).then_some(self.applied.min(self.recorded))
    }
}

/// Why the daemon ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was told to stop.
    Stopped,
    /// Its id has left the cluster for good, which is written down (rule: removed for good).
    Retired(String),
    /// The contents of its data directory have changed, and the node must start again.
    Again(String),
    /// A person took the node out. It stays out until a person wants it back (rule: an order names one node).
    TakenOut(String),
    /// An error, with a sentence for people.
    Failed(String),
}

/// Reads something in the session table, and sends it to the task that has asked.
pub type LookAtSessions = Box<dyn FnOnce(&SessionTable) + Send>;

pub struct DaemonState {
    pub id: NodeId,
    /// The number of starts of `raft` on this data directory.
    pub boot: Boot,
    pub config: Arc<Config>,
    /// All tasks send their requests to the driver through this channel. It is closed while no driver runs.
    pub inbox: mpsc::Sender<Ask>,
    /// Committed entries on their way from the driver to the state machine.
    pub committed: Committed,
    /// Requests that wait for their entry to be applied.
    pub waiters: Waiters,
    /// The streams that other nodes have open to this one.
    pub inbound: Streams,
    /// See [`DaemonState::identity`].
    identity: OnceLock<Arc<Identity>>,
    /// See [`DaemonState::secrets`].
    pub secrets: Mutex<Option<Arc<Secrets>>>,
    /// Who speaks plain text may do everything. So it is in an open cluster, and also while that becomes a secure one (rule:
    /// secure while it runs).
    pub hears_plain_text: watch::Sender<bool>,
    /// While the cluster becomes a secure one: a hash of the public key that this node has named last as its own. The others ask it
    /// whether that is true.
    pub key_hash: Mutex<Vec<u8>>,
    /// When programs on other machines have last called in plain text since then.
    pub plain_callers: Mutex<BTreeMap<IpAddr, Instant>>,
    /// Receivers are woken when the role, the term, the leader or the committed configuration changes, and when a node has lost
    /// the right to its id.
    pub core: watch::Sender<CoreView>,
    /// The cluster that this node belongs to: the founding entry is on its disk (rule: bound to a cluster).
    pub cluster: watch::Sender<Option<ClusterId>>,
    pub machine: watch::Sender<MachineView>,
    /// What all nodes have agreed on, by the newest configuration in this node's log, committed or not (rule: agreed one after
    /// the other).
    pub agreement: watch::Sender<Arc<pb::Agreement>>,
    /// The newest entries and their outcomes, to compare them with other nodes (rule: deviating state).
    pub history: Mutex<OutcomeHistory>,
    /// Looks into the sessions, between two batches of the task that applies entries.
    pub sessions: OnceLock<mpsc::Sender<LookAtSessions>>,
    /// Why the daemon must end. Set once.
    pub ending: watch::Sender<Option<Ending>>,
    /// True when the daemon has begun to stop.
    pub stopping: watch::Sender<bool>,
    /// What a node without a cluster waits for. Empty if it has one.
    pub founding: Mutex<String>,
    /// Where the other nodes are, and this one.
    pub addresses: AddressBook,
    /// What this node has told others of its disk, and they have told it.
    pub receipts: ReceiptBook,
    /// What is known of other clusters.
    pub others: OtherClusters,
    /// Counters for Prometheus.
    pub metrics: Metrics,
    /// What this node has seen happen: see [`DaemonState::report`].
    pub journal: Mutex<Journal>,
    /// The ports, and who is connected to them.
    pub ports: Ports,
    /// Makes the secret words of this process: see [`DaemonState::word_for`].
    token_hasher: RandomState,
    alarms: Mutex<BTreeMap<Cow<'static, str>, Alarm>>,
}

struct Alarm {
    sentence: String,
    /// When it ends by itself. `None`: somebody clears it.
    until: Option<Instant>,
}

impl Alarm {
    fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }
}

/// Whether two texts differ at most in the seconds of their [dates](wire::date). An alarm that names the present time would otherwise be
/// logged each second.
fn says_the_same(one: &str, other: &str) -> bool {
    fn without_seconds(text: &str) -> impl Iterator<Item = &str> {
        let pieces = text.split_inclusive(" GMT");
        pieces.map(|piece| match piece.strip_suffix(" GMT") {
            Some(time) => time.trim_end_matches(|it: char| it.is_ascii_digit()),
            None => piece,
        })
    }
    without_seconds(one).eq(without_seconds(other))
}

/// What is known of other clusters.
#[derive(Default)]
pub struct OtherClusters {
    /// Clusters that gave way while this node was one of theirs (rule: when a cluster may dissolve).
    pub ended: Mutex<Vec<Ended>>,
    /// Where `member` has heard members of other clusters: "ip:port" of their gossip.
    pub strangers: Mutex<Vec<String>>,
    /// The address of the last node of another cluster that has asked what is on this node's disk.
    pub asked_by: watch::Sender<Option<IpAddr>>,
    /// The file of a recovery in the data directory, if there is one.
    pub recovery: Mutex<Option<Recovery>>,
    /// Held while that file is changed.
    pub recovering: tokio::sync::Mutex<()>,
}

impl DaemonState {
    /// What all tasks of the daemon share, for the node `id`, which has started `boot` times.
    ///
    /// # Errors
    /// The cluster is secure, and this node can make no certificate for itself.
    pub fn new(
        id: NodeId,
        boot: Boot,
        config: Arc<Config>,
        addresses: AddressBook,
    ) -> anyhow::Result<DaemonState> {
        // Only a node that is about to join may do without its certificate. Any other one that has lost it would speak plain
        // text, and believe it.
        let secrets = Secrets::read(&config.data_dir, "")?;
        if secrets.is_some() && !config::may_exist(&config.data_dir.join(SECURED_FILE)) {
            note_plain_text(&config.data_dir, false);
        }
        DaemonState::with_secrets(secrets, id, boot, config, addresses)
    }

    /// Creates the state that all tasks of the daemon share, for the node `id`. `boot` is its restart counter. Most fields begin
    /// empty, and the tasks fill them. `secrets` are the node's TLS certificate and keys; `None`: it runs without TLS.
    ///
    /// # Errors
    /// The secrets are those of another node.
    pub fn with_secrets(
        secrets: Option<Secrets>,
        id: NodeId,
        boot: Boot,
        config: Arc<Config>,
        addresses: AddressBook,
    ) -> anyhow::Result<DaemonState> {
        let identity = secrets.as_ref().map(|secrets| secrets.identity(id.0));
        let identity = identity.transpose()?.map(Arc::new);
        // Whether callers without TLS are accepted: this node has no certificate, or a marker file says that the cluster is still
        // switching to TLS.
        let hears_plain_text = identity.is_none() || heard_plain_text(&config.data_dir);
        Ok(DaemonState {
            id,
            boot,
            config,
            // A closed placeholder. The daemon replaces it when it starts the task of the Raft core.
            inbox: mpsc::channel(1).0,
            committed: Committed::default(),
            waiters: Waiters::default(),
            inbound: Streams::default(),
            core: watch::Sender::new(CoreView::new()),
            cluster: watch::Sender::new(None),
            machine: watch::Sender::default(),
            agreement: watch::Sender::default(),
            // Recent results of the state machine, for comparing it with those of other nodes.
            history: Mutex::new(OutcomeHistory::new(COMPARED_INDICES)),
            sessions: OnceLock::new(),
            ending: watch::Sender::new(None),
            stopping: watch::Sender::new(false),
            founding: Mutex::default(),
            addresses,
            // Signed statements of nodes about their disks. This is an empty placeholder, which the daemon replaces with the saved
            // ones.
            receipts: ReceiptBook::new((Secret(rand::random()), false), Book::default()),
            others: OtherClusters::default(),
            metrics: Metrics::default(),
            journal: Mutex::default(),
            ports: Ports::new(identity.clone()),
            identity: identity.map_or_else(OnceLock::new, OnceLock::from),
            secrets: Mutex::new(secrets.map(Arc::new)),
            hears_plain_text: watch::Sender::new(hears_plain_text),
            key_hash: Mutex::default(),
            plain_callers: Mutex::default(),
            // A random hash key, from which the tokens that authenticate this node to its peers are derived.
            token_hasher: RandomState::new(),
            alarms: Mutex::default(),
        })
    }

    /// The certificate of this node. `None`: the cluster is not secure, or this node has none yet.
    pub fn identity(&self) -> Option<&Arc<Identity>> {
        self.identity.get()
    }

    /// This node has its first certificate, in an open cluster that becomes a secure one. From now on it speaks TLS to all that can,
    /// and those that call it may do so, too.
    ///
    /// # Errors
    /// The certificate is that of another node.
    pub fn become_secure(&self, secrets: Secrets) -> Result<(), TlsError> {
        let identity = Arc::new(secrets.identity(self.id.0)?);
        note_plain_text(&self.config.data_dir, true);
        *locked(&self.secrets) = Some(Arc::new(secrets));
        let _ = self.identity.set(identity.clone());
        self.ports.rpc.secure(identity);
        Ok(())
    }

    /// What makes this node one of a secure cluster. `None`: the cluster is not secure. The files on the disk count only when the
    /// node starts: if somebody puts others there, this node must not speak for two authorities at the same time.
    pub fn secrets(&self) -> Option<Arc<Secrets>> {
        locked(&self.secrets).clone()
    }

    pub fn core(&self) -> CoreView {
        self.core.borrow().clone()
    }

    pub fn leads(&self) -> bool {
        self.core.borrow().role == RoleName::Leader
    }

    /// The leader, if this node knows one.
    pub fn leader(&self) -> Option<NodeId> {
        self.core.borrow().leader
    }

    /// Waits until this node belongs to a cluster. It always returns one.
    pub async fn wait_for_cluster(&self) -> Option<ClusterId> {
        let mut cluster = self.cluster.subscribe();
        *cluster.wait_for(Option::is_some).await.ok()?
    }

    /// Waits until the daemon must end, and returns why.
    pub async fn wait_for_ending(&self) -> Option<Ending> {
        let mut ending = self.ending.subscribe();
        ending.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// What the nodes have agreed on, as far as it counts under the present authority.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn decode_agreement(&self, agreement: &Agreement) -> Result<pb::Agreement, CallError> {
        match (pb::Agreement::decode(&*agreement.content), self.identity()) {
            (Ok(agreement), Some(identity)) => {
                Ok(under_authority(&identity.fingerprint, agreement))
            }
            (Ok(agreement), None) => Ok(agreement),
            (Err(error), _) => Err((
                ErrorKind::Unsupported,
                format!(
                    "what the nodes have agreed on cannot be read: {error}. Nothing was changed"
                ),
            )),
        }
    }

    /// Applies the cluster's security settings (the "agreement") on this node. They are part of each configuration in the log, and
    /// this is called when the latest configuration changes. It disconnects clients whose credentials are revoked.
    ///
    /// It never allows plain text again, because a node that catches up passes through old agreements.
    pub fn adopt_agreement(&self, encoded: &Agreement) {
        let agreement = match self.decode_agreement(encoded) {
            Ok(agreement) => Arc::new(agreement),
            Err((_, sentence)) => return tracing::error!("{sentence}"),
        };
        // The public key of the CA is in the agreement only while the cluster switches to TLS.
        if agreement.authority_key.is_empty() && encoded.number > 0 && !agreement.closed {
            // A switch to TLS was begun (`number` is the agreement's version) and not finished (`closed`), yet the key is missing.
            // That happens if the CA was replaced during the switch: `decode_agreement` then drops the old key. A node with a
            // certificate now requires TLS.
            let has_no_certificate = self.identity().is_none();
            self.hears_plain_text.send_replace(has_no_certificate);
        }
        // `turn_out` closes the connections of the matching callers. Publish first, so that a revoked client cannot call again after
        // that.
        self.agreement.send_replace(agreement.clone());
        self.ports.rpc.turn_out(
            |speaker| matches!(speaker, Speaker::Client(name, _) if is_revoked(&agreement, name)),
        );
    }

    /// If the `next` configuration brings a new agreement, disconnects the nodes that a person has taken out. Their requests may have
    /// waited here while this node lagged, and from now on the leader would accept them (rule: agreed one after the other).
    pub fn disconnect_taken_out(&self, next: &Configuration) {
        if next.agreement.number != self.core.borrow().latest.agreement.number {
            let is_out = |it: &Speaker| next.taken_out().any(|node| *it == Speaker::Node(node.0));
            self.ports.rpc.turn_out(is_out);
        }
    }

    /// Another number each time when this node has got another certificate, or more nodes speak TLS. Streams that are older are
    /// opened anew, because the others close them when the earlier certificate ends, or they may be in plain text.
    pub fn renewals(&self) -> u64 {
        let renewals = self.identity().map_or(0, |identity| identity.renewals());
        let agreement = self.agreement.borrow();
        // The end of the switch to TLS empties `ready`. That must not give an earlier number again.
        renewals + agreement.ready.len() as u64 + (u64::from(agreement.closed) << 32)
    }

    /// Whether this node knows the members of its cluster, and `node` is none of them: it was removed, or was never taken in.
    pub fn is_outside(&self, node: NodeId) -> bool {
        let latest = &self.core.borrow().latest;
        !latest.voters.is_empty() && !latest.contains(node)
    }

    /// See [`OutcomeHistory::replay_differed_at`].
    pub fn replay_differed(&self) -> bool {
        locked(&self.history).replay_differed_at().is_some()
    }

    /// Whether a person took this node out of the cluster (rule: an order names one node).
    pub fn is_taken_out(&self, node: NodeId) -> bool {
        let committed = &self.core.borrow().committed;
        committed.taken_out().any(|it| it == node)
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        *self.cluster.borrow()
    }

    /// The id of the cluster, for messages. Empty: none.
    pub fn cluster_bytes(&self) -> bytes::Bytes {
        convert::cluster_bytes(self.cluster_id())
    }

    /// This process' secret word for another node, which proves to that node who speaks (rule: asked back). It is never
    /// 0. A node that knows its own word cannot tell those for others from it.
    pub fn word_for(&self, node: NodeId) -> u64 {
        self.token_hasher.hash_one(node.0) | 1
    }

    /// The cluster of the log. Unlike [`DaemonState::cluster_id`], this may not be on the disk yet. Nodes of other clusters
    /// are refused.
    pub fn log_cluster(&self) -> Option<ClusterId> {
        self.cluster_id().or_else(|| self.core.borrow().log_cluster)
    }

    /// The promise to a recovery that binds this node, if there is one.
    pub fn recovery_promise(&self) -> Option<Recovery> {
        let recovery = locked(&self.others.recovery).clone();
        recovery.filter(|recovery| recovery.binds(self.id, self.cluster_id()))
    }

    /// Another node shows what this one has `told` it before. If the disk has less now, the daemon ends, and writes that into
    /// the witness. Started again, it waits like any node that has lost its log (rules: receipts; lost memory).
    pub fn check_receipts(&self, told: Option<&pb::Receipts>) {
        let told = convert::from_receipts(told);
        let claim = self.core.borrow().claim;
        if let Some(lost) = self.receipts.secret.lost(&told, self.boot, claim) {
            let _ = self.receipts.lost.set(lost);
            self.end_if_data_is_lost();
        }
    }

    /// What a peer has proved to be missing on this disk. It does not count while this node takes part in a recovery: the node does
    /// not vote then, and its log may be the best one left.
    pub fn proof_of_loss(&self) -> Option<Receipts> {
        let lost = self.receipts.lost.get().copied();
        lost.filter(|_| self.recovery_promise().is_none())
    }

    /// Ends the daemon if there is a [proof of loss](Self::proof_of_loss), and says whether there is.
    pub fn end_if_data_is_lost(&self) -> bool {
        if self.proof_of_loss().is_none() {
            return false;
        }
        let sentence = format!(
            "the disk of node {} was put back to an older state: it has lost votes, or entries that it had acknowledged",
            self.id
        );
        self.end(match self.log_cluster() {
            Some(_) => Ending::Again(sentence),
            // The disk is from before the node joined. It has no log to keep, and no witness that could hold the proof.
            None => Ending::Retired(sentence),
        });
        true
    }

    /// `node` itself has sent these receipts.
    pub fn keep_receipts(&self, node: NodeId, receipts: Option<&pb::Receipts>) {
        let term = self.core.borrow().term;
        self.receipts
            .keep(node, convert::from_receipts(receipts), term);
    }

    /// `peer` has answered that its disk has everything that it ever reported.
    pub fn trust_again(&self, peer: NodeId) {
        let was_refused = self.core.send_if_modified(|core| {
            core.rolled_back.contains(&peer) && Arc::make_mut(&mut core.rolled_back).remove(&peer)
        });
        if was_refused {
            self.alarm(format!("rolled-back {peer}"), None);
        }
    }

    /// `peer` reports less than it did before. From now on its streams are refused (rule: rolled-back disk).
    pub fn note_rolled_back(&self, peer: NodeId) {
        let is_new = self.core.send_if_modified(|core| {
            core.rolled_back.len() < MAX_PEERS && Arc::make_mut(&mut core.rolled_back).insert(peer)
        });
        if is_new && !self.core().latest.has_left(peer) {
            let sentence = format!(
                "{} ({peer}) reports less than it did before: its disk has lost what it promised. It \
                 must take a new id",
                self.name_of(peer)
            );
            self.alarm(format!("rolled-back {peer}"), Some(sentence));
        }
    }

    /// Raises the alarm of that name, or clears it (`None`). People see only the sentence.
    pub fn alarm(&self, name: impl Into<Cow<'static, str>>, sentence: Option<String>) {
        self.set_alarm(name.into(), sentence, None);
    }

    /// Raises or clears an alarm that ends by itself after [`BRIEF_ALARM`], unless it is raised again.
    pub fn brief_alarm(&self, name: impl Into<Cow<'static, str>>, sentence: Option<String>) {
        self.set_alarm(name.into(), sentence, Some(Instant::now() + BRIEF_ALARM));
    }

    /// Raises the alarm `name` with the text `sentence`, or clears it (`None`). An alarm is a warning that operators see in `status`.
    /// With `until` it expires at that time. Only changes are logged, so callers may repeat the call.
    fn set_alarm(&self, name: Cow<'static, str>, sentence: Option<String>, until: Option<Instant>) {
        let (mut alarms, own_name) = (locked(&self.alarms), &self.config.name);
        // Drop the expired alarms.
        alarms.retain(|_, alarm| !alarm.is_over());
        let Some(sentence) = sentence else {
            if let Some(Alarm { sentence, .. }) = alarms.remove(&name) {
                self.report(format!("This alarm of {own_name} is over: {sentence}"));
                tracing::info!(alarm = &*name, "an alarm is over");
            }
            return;
        };
        // The alarm is new, or its text has changed.
        if !alarms
            .get(&name)
            .is_some_and(|it| says_the_same(&it.sentence, &sentence))
        {
            if !alarms.contains_key(&name) {
                if matches!(name, Cow::Owned(_)) && alarms.len() >= MAX_ALARMS {
                    return;
                }
                self.report(format!("Alarm of {own_name}: {sentence}"));
            }
            tracing::warn!(alarm = &*name, "{sentence}");
        }
        // Also done for an unchanged text, to renew `until`.
        alarms.insert(name, Alarm { sentence, until });
    }

    /// Tells people who look at the page of any node that something has just happened.
    pub fn report(&self, sentence: String) {
        let unix_ms = wire::unix_ms();
        locked(&self.journal).add(pb::ClusterEvent { unix_ms, sentence });
    }

    /// Whether the alarm of that name is raised.
    pub fn has_alarm(&self, name: &str) -> bool {
        locked(&self.alarms).contains_key(name)
    }

    /// The possible reasons why this node knows no leader, for people.
    pub fn why_no_leader(&self) -> String {
        let usual = "an election is under way, or fewer than a majority of the voters are up and reach each other";
        match locked(&self.alarms).get(FULL_ALARM) {
            Some(full) => format!("{usual}. This node cannot vote, because {}", full.sentence),
            None => usual.to_owned(),
        }
    }

    /// Fails if this node lacks the entry at `index`, and cannot take it now. The client should ask another node, and not wait here.
    pub fn check_room_for(&self, index: Index) -> Result<(), String> {
        let is_missing = self.core.borrow().durable < index;
        if is_missing && self.has_alarm(ROOM_ALARM) {
            return Err(format!(
                "the disk of this node is full, so it lacks entry {index}: ask another node, and free some space here"
            ));
        }
        Ok(())
    }

    /// Clears the alarms about a node that has left. It cannot end them itself any more.
    pub fn clear_alarms_about(&self, peer: NodeId) {
        for name in ["rolled-back", "format"] {
            self.alarm(format!("{name} {peer}"), None);
        }
    }

    /// All alarms, for people.
    pub fn alarms(&self) -> Vec<String> {
        let alarms = locked(&self.alarms);
        let present = alarms.values().filter(|alarm| !alarm.is_over());
        let mut alarms: Vec<_> = present.map(|alarm| alarm.sentence.clone()).collect();
        alarms.extend(self.ports.all().into_iter().filter_map(Port::shortage));
        alarms
    }

    /// Ends the daemon. Only the first reason counts.
    pub fn end(&self, ending: Ending) {
        self.ending.send_if_modified(|slot| {
            let first = slot.is_none();
            if first {
                *slot = Some(ending);
            }
            first
        });
    }

    /// Id, name and address of a node, for a message. What is not known stays empty.
    pub fn reference(&self, node: NodeId) -> pb::NodeReference {
        let (name, address) = if node == self.id {
            (self.config.name.clone(), self.own_address().to_string())
        } else {
            let known = self.addresses.get(node);
            known.map_or_else(Default::default, |it| (it.name, it.address.to_string()))
        };
        pb::NodeReference {
            node_id: wire::id_bytes(node.0),
            name,
            address,
        }
    }

    /// Where others reach this node: at the address that `member` reports, or else at the configured one.
    fn own_address(&self) -> SocketAddr {
        let ip = self.addresses.own_ip().or(self.config.advertise_ip);
        SocketAddr::new(ip.unwrap_or(self.config.bind_ip), self.config.rpc_port)
    }

    /// The name of a node, or the beginning of its id.
    pub fn name_of(&self, node: NodeId) -> String {
        match self.addresses.get(node) {
            _ if node == self.id && !self.config.name.is_empty() => self.config.name.clone(),
            Some(entry) if !entry.name.is_empty() => entry.name,
            _ => format!("{:.8}", node.to_string()),
        }
    }

    pub fn leader_reference(&self) -> Option<pb::NodeReference> {
        self.leader().map(|leader| self.reference(leader))
    }
}

/// While so many alarms are raised, new ones with computed names, such as one for each peer, are dropped. Those with fixed names are few,
/// and are always kept.
const MAX_ALARMS: usize = 64;

/// An error for a client: its kind, and a sentence for people.
pub type CallError = (ErrorKind, String);

/// The error for a request that makes no sense.
pub fn invalid(reason: impl ToString) -> CallError {
    (ErrorKind::Invalid, reason.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub mod tests {
    use std::path::Path;

    use wire::tls::Authority;

    use super::*;

    /// Node 1 of an open cluster, which knows nobody yet.
    pub fn new_node() -> DaemonState {
        let addresses = AddressBook::open(Path::new("none")).never_saved();
        DaemonState::new(NodeId(1), 1, Arc::default(), addresses).unwrap()
    }

    #[test]
    fn an_alarm_that_names_the_time_is_news_once_a_minute() {
        let alarm = |seconds: u64, entry| format!("{}: entry {entry}", wire::date(seconds * 1000));
        let later = [alarm(59, 1), alarm(60, 1), alarm(0, 2)];
        let is_same = later.map(|it| says_the_same(&alarm(0, 1), &it));
        assert_eq!(is_same, [true, false, false]);
    }

    /// The volumes of this node are not mounted yet, and its configuration still has the token with which it has joined.
    #[test]
    fn no_token_makes_a_node_speak_plain_text() {
        let data = tempfile::tempdir().unwrap();
        let known = |join_token: &str| {
            let config = Config {
                data_dir: data.path().to_owned(),
                join_token: join_token.to_owned(),
                ..Config::default()
            };
            let addresses = AddressBook::open(Path::new("none")).never_saved();
            DaemonState::new(NodeId(1), 1, Arc::new(config), addresses)
        };
        assert!(known("").is_ok(), "the cluster is open");
        std::fs::write(data.path().join(SECURED_FILE), "").unwrap();
        for token in ["", "leeky-"] {
            assert!(known(token).is_err(), "{token}");
        }
    }

    #[test]
    fn streams_from_before_the_switch_to_tls_are_renewed_after_it() {
        let shared = new_node();
        let before = shared.renewals();
        shared
            .agreement
            .send_modify(|it| Arc::make_mut(it).closed = true);
        assert_ne!(shared.renewals(), before);
    }

    #[test]
    fn an_old_agreement_does_not_allow_plain_text_again() {
        let (shared, data) = (new_node(), tempfile::tempdir().unwrap());
        let file = data.path().join(wire::tls::NEW_AUTHORITY_FILE);
        std::fs::write(file, Authority::make().unwrap()).unwrap();
        let authority = Authority::read_new(data.path()).unwrap().unwrap();
        let identity = authority.node(shared.id.0).unwrap();
        let switch = pb::Agreement {
            authority: identity.fingerprint.clone(),
            authority_key: authority.public_key(),
            ..pb::Agreement::default()
        };
        assert!(shared.identity.set(identity.into()).is_ok());
        shared.hears_plain_text.send_replace(false);
        for (member, is_heard_at_start) in [(NodeId(2), false), (shared.id, true)] {
            let mut old = Configuration::founding(member, true);
            (old.agreement.number, old.agreement.content) = (1, switch.encode_to_vec().into());
            shared.adopt_agreement(&old.agreement);
            assert!(!*shared.hears_plain_text.borrow());
            shared.adopt_agreement_at_start(&old);
            assert_eq!(*shared.hears_plain_text.borrow(), is_heard_at_start);
        }
    }

    #[test]
    fn who_is_in_no_configuration_is_outside() {
        let shared = new_node();
        assert!(!shared.is_outside(NodeId(2)), "nobody is known yet");
        let latest = Configuration::founding(NodeId(1), true);
        shared.core.send_modify(|core| core.latest = latest.into());
        assert!(!shared.is_outside(NodeId(1)));
        assert!(shared.is_outside(NodeId(2)));
    }

    #[test]
    fn alarms_about_many_peers_leave_room_for_those_of_this_node() {
        let shared = new_node();
        for peer in 0..2 * MAX_ALARMS {
            shared.alarm(format!("peer {peer}"), Some("old".into()));
        }
        shared.alarm(ROOM_ALARM, Some("full".into()));
        shared.alarm("peer 0".to_owned(), Some("new".into()));
        assert!(shared.has_alarm(ROOM_ALARM));
        assert!(shared.alarms().contains(&"new".to_owned()));
        assert_eq!(locked(&shared.alarms).len(), MAX_ALARMS + 1);
    }

    /// Puts a node into the address book, at a port that never answers. `accept` tells at once whether somebody has called it.
    pub fn listen_as(shared: &DaemonState, node: u128, name: &str) -> std::net::TcpListener {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, name) = (listener.local_addr().unwrap(), name.to_owned());
        let address = addresses::Address { address, name };
        shared
            .addresses
            .learn(NodeId(node), address, &shared.core().latest);
        listener
    }
}
