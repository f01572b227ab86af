//! Every limit and deadline of the daemon that is no setting, in one place. The limits of connections, which all
//! daemons share, are in [`wire::listen`]; those of the decisions in [`raft_node`] are there.

use std::time::Duration;

pub use raft_node::entries::{COMMITTED_BYTES, MAX_WAITING_READS};
pub use raft_node::streams::MAX_PEERS;

// ---- the driver ----

/// Inputs that wait for the driver. When there are more, the sender waits, and with it its stream.
pub const INBOX: usize = 4096;

/// Inputs that the driver takes in one round, before it looks at the disk and the clock again.
pub const INBOX_BATCH: usize = 1024;

/// A node that has learned of the end of its cluster runs on for so long, so that the other nodes can learn of it
/// from their leader (rule: when a cluster may dissolve).
pub const DISSOLVE_DELAY: Duration = Duration::from_secs(1);

// ---- messages and streams between nodes ----

/// The largest gRPC message in either direction, in bytes: a batch, or one entry of the largest size that the
/// configuration allows, with room for its frame.
pub const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Bytes of peers' messages that are decoded and wait for the driver.
pub const INBOUND_BYTES: usize = 64 << 20;

/// Messages that wait on a peer's small stream. When there are more, the newest is dropped.
pub const SMALL_QUEUE: usize = 256;

/// Messages that a bulk stream takes beyond `MaxInflightBatches`.
pub const BULK_QUEUE_MARGIN: usize = 64;

/// One round trip to another daemon may take so long. A question on a new connection has this time to connect, and again for the answer.
/// So a node that is far away can answer, and a machine that has vanished costs this time only once.
pub const ROUND_TRIP_DEADLINE: Duration = Duration::from_millis(500);

/// The handshake of TLS may always take this long. It takes two round trips, because the other daemon confirms that it accepts this one.
pub const TLS_DEADLINE: Duration = ROUND_TRIP_DEADLINE.saturating_mul(2);

/// A TCP connection to another daemon must be open within this time, if it is for more than a short question.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// The handshake of TLS for a stream to another daemon may take so long. The other machine accepts a TCP connection at once,
/// but the handshake waits for its daemon. If the daemon is busy, a new attempt would only add to its work.
pub const STREAM_DEADLINE: Duration = Duration::from_secs(5);

/// If a node may be at several addresses, the next one is tried when the previous one has not answered for so long.
pub const NEXT_ADDRESS: Duration = Duration::from_millis(100);

/// Refused streams of one address are logged at most this often. All of them are counted.
pub const REFUSALS_LOGGED: Duration = Duration::from_secs(10);

/// The Hello of a stream must arrive within this time, and the named node must confirm it within the same time again
/// (rule: asked back). With TLS that takes four round trips.
pub const HELLO_DEADLINE: Duration = ROUND_TRIP_DEADLINE.saturating_mul(4);

/// Questions whether a node has opened a stream that are under way at the same time: so many to each voter, and so many
/// to all other nodes together (rule: asked back).
pub const MAX_ASKED_BACK: usize = 32;

/// Without an answer in this time, a leader that is asked "do you lead this term?" counts as lost (rule: lost leader).
pub const PROBE_DEADLINE: Duration = Duration::from_millis(30);

/// The same in a secure cluster, where both sides first show their certificates. On a busy machine that was seen to take 40 ms.
pub const SECURE_PROBE_DEADLINE: Duration = Duration::from_millis(100);

/// Some alarms end after this time, unless the failure happens again: that of a refused connection, for example. A leader
/// tries again every second, and so does a node without a leader. Others may never speak to that node again.
pub const BRIEF_ALARM: Duration = Duration::from_secs(10);

/// How often a voter tries whether it can connect to the other voters.
pub const FIREWALL_INTERVAL: Duration = Duration::from_secs(5);

/// Each attempt may take so long. In this time Linux sends its first packet at least three times, so a lossy link passes.
pub const FIREWALL_DEADLINE: Duration = Duration::from_secs(4);

/// If that fails so many times in a row, there is an alarm. By then gossip would have noticed a machine that is off.
pub const FIREWALL_ROUNDS: u32 = 3;

// ---- the search for nodes and clusters ----

/// How long a node waits for the name of an introducer. A later answer counts in the next round: see [`wire::names`].
pub const LOOKUP_DEADLINE: Duration = Duration::from_millis(500);

/// A node has so long to find out whether a majority follows its leader. That takes a round trip to the leader, and one from there to
/// the other voters. Under load, the question first waits as long again for the one before it.
pub const CONFIRM_DEADLINE: Duration = ROUND_TRIP_DEADLINE.saturating_mul(4);

/// The pause between two rounds of these questions, while a node has no cluster.
pub const DISCOVER_INTERVAL: Duration = Duration::from_millis(250);

/// Nodes that are asked in one round.
pub const MAX_DISCOVERED: usize = 32;

/// If a node that could join does not answer the leader for so long, there is an alarm. By then gossip would have noticed a machine
/// that is off.
pub const NEWCOMER_PATIENCE: Duration = Duration::from_secs(20);

/// Addresses that are asked in one round of a search for another cluster.
pub const MAX_LOOKED_AT: usize = 128;

/// The first pause between two such searches (rule: to whom a cluster gives way).
pub const SEARCH_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest such pause.
pub const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(4);

/// A node that is alive, but whose `raft` has not announced itself to gossip, may hold a cluster. So many discovery
/// windows are waited for it before a cluster is founded.
pub const UNANNOUNCED_WINDOWS: u32 = 5;

/// A node with a snapshot to restore waits for so long until its `member` says that it is the first introducer.
pub const RESTORE_PATIENCE: Duration = Duration::from_secs(15);

// ---- certificates and join tokens ----

/// A node that is asked for a certificate must answer within this time.
pub const CERTIFY_DEADLINE: Duration = Duration::from_secs(3);

/// The pause after a round in which no node has signed one.
pub const CERTIFY_PAUSE: Duration = Duration::from_secs(1);

/// After so many such rounds there is an alarm.
pub const CERTIFY_PATIENCE: u32 = 10;

/// Nodes that start together, or become secure together, wait for each other. For so long, a missing first certificate raises no alarm.
pub const CERTIFY_GRACE: Duration = Duration::from_secs(8);

/// The leader waits for so long before each step to another key of gossip. All nodes that know of the last step have taken it by then.
pub const GOSSIP_KEY_PAUSE: Duration = Duration::from_secs(10);

/// It waits at most so long for nodes that run, and do not know of the last step yet. Nobody must be able to keep an old key in force.
pub const GOSSIP_KEY_PATIENCE: Duration = Duration::from_secs(3600);

/// Keys of gossip that are in force at the same time.
pub const MAX_GOSSIP_KEYS: usize = 4;

/// A node that has heard no leader for so long asks the others whether there is another key of gossip.
pub const LEADERLESS_PATIENCE: Duration = Duration::from_secs(5);

/// How many addresses are noted from which programs call in plain text, while the cluster becomes secure.
pub const MAX_PLAIN_CALLERS: usize = 64;

/// They are shown for so long after their last call.
pub const PLAIN_CALLERS_SHOWN: Duration = Duration::from_secs(3600);

/// Join tokens that a cluster keeps.
pub const MAX_TOKENS: usize = 32;

// ---- connections of clients ----

/// Connections that the gRPC port serves at the same time, if the limit of open files allows as many.
pub const MAX_CONNECTIONS: usize = 4096;

/// Connections that the port for health and metrics serves at the same time.
pub const MAX_WEB_CONNECTIONS: usize = 256;

/// Bytes on the gRPC port that clients have begun to send, or have asked for and not yet taken. Watches count, too.
pub const HELD_BYTES: usize = 128 << 20;

/// Calls that one connection may have open.
pub const MAX_STREAMS: u32 = 1024;

/// HTTP/2 windows: of one stream, and of a connection, in bytes.
pub const WINDOW_BYTES: (u32, u32) = (2 << 20, 4 << 20);

// ---- calls of clients ----

/// The longest wait that a client may ask for.
pub const MAX_CLIENT_WAIT: Duration = Duration::from_secs(60);

/// A leader that cannot change the agreement now, because the configuration is changing, tries again after this time.
pub const AGREE_RETRY: Duration = Duration::from_millis(25);

/// A node that must forward a call and finds no leader, or the wrong one, looks again after this time.
pub const FORWARD_RETRY: Duration = Duration::from_millis(25);

/// Clients are told to wait for so long after OVERLOADED and similar errors, in milliseconds.
pub const RETRY_AFTER_MS: u64 = 50;

/// The same after NO_SNAPSHOT. Each new attempt may make the state machine write down its whole state.
pub const RETRY_SNAPSHOT_AFTER_MS: u64 = 500;

/// The memory that a request on a stream of requests counts for, besides its own bytes.
pub const REQUEST_BYTES: usize = 2 << 10;

/// When the requests and replies of such a stream use so much memory, the node reads no further requests. Replies to
/// those that it has read may still add to it.
pub const STREAM_BYTES: usize = 8 << 20;

/// A message of replies on such a stream has no further reply once it is so large.
pub const REPLIES_BYTES: usize = 64 << 10;

/// Calls with queries that the state machine has at the same time. Answers to all of them may be in memory at once, and
/// they may be large.
pub const MAX_QUERIES: usize = 32;

/// No further query joins such a call once its queries have so many bytes.
pub const QUERIES_BYTES: usize = 64 << 10;

/// Queries that wait for such a call. They stay in the queue when their callers give up, so their number is limited: when the
/// queue is full, callers wait until there is room.
pub const QUEUED_QUERIES: usize = 1024;

/// The daemon gives up such a call so long after its last caller has a reply or has gone. Mostly the state machine ends it
/// before. To give up calls that are just ending would cost resets, and HTTP/2 closes a connection that has many.
pub const QUERIES_END: Duration = Duration::from_millis(100);

/// Watches of clients that are open at the same time, if the limit of open files allows as many.
pub const MAX_WATCHES: usize = 256;

/// HTTP/2 windows of a watch's connection to the state machine, in bytes. This much of a reply may wait here until the
/// client has room for it.
pub const WATCH_WINDOW_BYTES: (u32, u32) = (64 << 10, 64 << 10);

/// A client that takes no reply of its watch for so long is too slow, and the watch ends. It is less than
/// [`READING_PAUSE`](wire::listen::READING_PAUSE), so that the client can still read why.
pub const WATCH_WAIT: Duration = Duration::from_secs(30);

/// How often slow clients are looked for.
pub const WATCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A watch ends at a node that has known no leader for so long.
pub const WATCH_LEADERLESS: Duration = Duration::from_secs(3);

/// A watch ends at a node that is behind its leader, and has applied nothing for so long. It can take twice as long to notice that.
pub const WATCH_STALLED: Duration = Duration::from_secs(10);

/// An operator waits for so long until leadership is handed over.
pub const TRANSFER_DEADLINE: Duration = Duration::from_secs(3);

/// A client waits for so long for the decision about a leave.
pub const LEAVE_WAIT: Duration = Duration::from_secs(30);

// ---- the state machine ----

/// If one Execute takes longer, the epoch ends (rule: in order and once).
pub const EXECUTE_DEADLINE: Duration = Duration::from_secs(10);

/// If one Handshake takes longer, the attempt is given up. The SDK lets a handshake wait for the batch before it, so
/// this is no shorter than [`EXECUTE_DEADLINE`].
pub const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(12);

/// The state machine is asked this often whether it still answers. So a process that hangs is noticed when all is quiet, too.
pub const MACHINE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// If it does not answer that for so long, the epoch ends. A program may do nothing else while it reads or writes a large state.
pub const MACHINE_SILENCE: Duration = Duration::from_secs(60);

/// The leader looks for idle sessions this many times within `SessionTimeout` (rule: idle sessions).
pub const SESSION_SWEEPS: u32 = 10;

/// The leader looks for idle sessions at most this often.
pub const SESSION_SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// While the session table is nearly full, the leader searches it after each batch of entries. It pauses for this time after a search
/// that has found no session to end.
pub const SESSION_SWEEP_PAUSE: Duration = Duration::from_millis(50);

/// When too many sessions are open, the leader proposes to end some. After this time it looks for more of them, even if
/// the first proposals have no answer.
pub const END_PATIENCE: Duration = Duration::from_secs(5);

/// Each node compares its state machine with those of the voters this often, if anything was applied (rule: deviating
/// state). With [`COMPARE_DELAY`], the question itself, and one second until the next milestone, a difference is found within 4 s.
/// The search for the first entry that differs mostly takes some milliseconds more.
pub const COMPARE_INTERVAL: Duration = Duration::from_millis(1500);

/// A node that could not write down its quarantine tries again after this time.
pub const MARKER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two writes of the file that says how far the state machine has run the log.
pub const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// A node asks the others so much later about what it has applied itself, because they may be a little behind.
pub const COMPARE_DELAY: Duration = Duration::from_millis(200);

/// Before a skip, which cannot be taken back, a silent member is asked so often whether it has run the entry.
pub const SKIP_QUESTIONS: usize = 4;

/// The search for the first entry that differs may take so long. Without a result, the alarm names only the entry up to which
/// the nodes were compared.
pub const DESCRIBE_DEADLINE: Duration = Duration::from_secs(3);

/// A node remembers so many entries for comparisons, with 72 bytes each. If more are applied between two comparisons, the
/// first one that differs may be forgotten.
pub const COMPARED_INDICES: usize = 65_536;

/// To find the first entry that differs, a node asks another one so many questions at most. 16 are enough, unless the two
/// know the hashes of their states after different entries.
pub const COMPARE_QUESTIONS: usize = 256;

/// So much of the name and version of a program is shown.
pub const MAX_TITLE_CHARS: usize = 200;

// ---- snapshots ----

/// The state machine must say within this time of which index its snapshot is.
pub const SNAPSHOT_BEGIN_DEADLINE: Duration = Duration::from_secs(5);

/// If the state machine takes longer over one chunk of its snapshot, the snapshot ends. It may read many values from a slow disk
/// before it has the first one of a chunk.
pub const SNAPSHOT_CHUNK_DEADLINE: Duration = Duration::from_secs(600);

/// If the next part of a snapshot takes longer, the transfer ends.
pub const SNAPSHOT_PART_DEADLINE: Duration = Duration::from_secs(10);

/// Bytes of a snapshot in one message between peers.
pub const SNAPSHOT_PART_BYTES: usize = 256 << 10;

/// Parts of one snapshot that wait in memory.
pub const SNAPSHOT_PARTS: usize = 4;

/// Snapshots that are sent at the same time.
pub const MAX_SNAPSHOT_STREAMS: usize = 4;

/// So many of them may go to clients. The other places are for peers, because the cluster waits for them.
pub const MAX_SAVES: usize = 2;

/// After a snapshot that arrived and cannot be used, the next one is fetched after this time.
pub const SNAPSHOT_REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// The largest file of a snapshot that is accepted from a peer.
pub const MAX_SNAPSHOT_BYTES: u64 = 1 << 40;

/// A snapshot that a peer fetches is kept for so long after the last part, so that the peer can resume.
pub const SNAPSHOT_SERVED: Duration = Duration::from_secs(60);

/// How often a node looks for files of snapshots that nobody needs any more.
pub const SNAPSHOT_CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Bytes of one chunk of a state machine's snapshot.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 64 << 20;

/// A state machine that is given a snapshot must take each chunk within this time, and answer within it after the last one. It may
/// wait for a slow disk in the middle, and after a timeout the restore begins anew.
pub const RESTORE_DEADLINE: Duration = Duration::from_secs(600);

/// The longest wait for a snapshot that a client may ask for: writing a large state takes long.
pub const MAX_SAVE_WAIT: Duration = Duration::from_secs(3600);

/// The leader must say within this time which index the client's snapshot has to contain. Otherwise the client is sent
/// to another node.
pub const SAVE_CONFIRM: Duration = Duration::from_secs(1);

// ---- recovery ----

/// The pause after an attempt to write down the state that a new cluster begins with.
pub const RECOVERY_PAUSE: Duration = Duration::from_secs(2);

// ---- `member` ----

/// If the addresses of the other nodes could not be saved, it is tried again at least this often.
pub const ADDRESSES_SAVE_PAUSE: Duration = Duration::from_secs(60);

/// The first pause between two attempts to reach `member` on this node.
pub const MEMBER_PAUSE_MIN: Duration = Duration::from_millis(50);

/// The longest such pause.
pub const MEMBER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// `member` must answer a call within this time.
pub const MEMBER_DEADLINE: Duration = Duration::from_secs(3);

/// If `member` is silent for longer, there is an alarm. A restart of `member` takes much less.
pub const MEMBER_PATIENCE: Duration = Duration::from_secs(5);

/// A daemon without an identity logs this often that it waits for `member`.
pub const MEMBER_REMINDER: Duration = Duration::from_secs(5);

// ---- the end of the daemon ----

/// A daemon that stops waits for so long until the cluster no longer needs it (rule: stops that shrink the voters).
/// `scripts/init.sh` gives it more time than this.
pub const STOP_GRACE: Duration = Duration::from_secs(20);

/// A daemon that leaves the cluster on SIGTERM waits for so long for the leader's decision (rule: graceful leave).
pub const LEAVE_DEADLINE: Duration = Duration::from_secs(20);

/// If that leave fails, the daemon announces its stop. Both together take at most so long: scripts/init.sh kills it after 25 s.
pub const LEAVE_AND_STOP_DEADLINE: Duration = Duration::from_secs(23);

/// A daemon that ends waits so long for writes that are under way, and as long again for the last answers to leave.
pub const LAST_ANSWERS: Duration = Duration::from_millis(50);

/// Once the daemon stops, open calls and goodbyes may take so long.
pub const FAREWELL: Duration = Duration::from_millis(500);

// ---- the disk ----

/// Room on the file system, in bytes, that entries of clients leave free: terms, votes and configuration changes must be
/// written even when the log may not grow. On a smaller file system this is a sixteenth of its size.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// The free space is measured again after this time.
pub const ROOM_MEASURED: Duration = Duration::from_millis(500);

/// How often a node with a full disk looks whether there is room again.
pub const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// A node with a damaged log asks all other nodes in rounds, with this pause between them (rule: damaged log).
pub const REPAIR_PAUSE: Duration = Duration::from_secs(1);

/// A node that does not answer such a question within this time is left out. An answer can have megabytes, and the link can be slow.
/// Pings end the connection to a dead node sooner.
pub const REPAIR_DEADLINE: Duration = Duration::from_secs(60);

/// Questions that one node is asked in one round. Each answer brings a batch of entries, or leads one term further back.
pub const REPAIR_QUESTIONS: usize = 100_000;

/// A node whose log is missing looks this often whether the folder is back, and whether the other nodes have a leader
/// (rule: lost memory).
pub const MEMORY_PAUSE: Duration = Duration::from_secs(1);

/// The witness, which says how far this node has voted and acknowledged, is renewed at most this often (rule: older
/// copy put back).
pub const WITNESS_INTERVAL: Duration = Duration::from_secs(1);

/// A node that a person took out looks this often whether it is wanted back.
pub const WANTED_INTERVAL: Duration = Duration::from_secs(1);

/// So many clients get the results of their entries or queries before other tasks have their turn.
pub const ANSWERED_AT_ONCE: usize = 16;
