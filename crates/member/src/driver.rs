//! The loop that owns the core. Its inputs are datagrams, requests and deadlines; its outputs are datagrams, log
//! lines and the published view. Between inputs it sleeps until the core's next deadline. Once a second it checks
//! this machine's address, because nothing reports a change.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use config::Config;
use member_core::{ClusterId, Event, Liveness, Member, Output, Seal};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use wire::tls::gossip::{GossipKeys, is_newer, numbers};
use wire::tls::newcomers::Secrets;

use crate::events::EventLog;
use crate::handle::{DriverHandle, Published, Request};
use crate::home::{Home, KnownMember, StoredIdentity};
use crate::introducers::Introducers;
use crate::own_address::OwnAddress;

/// Requests that may wait for the loop; the next one waits in its caller.
const MAX_WAITING_REQUESTS: usize = 64;
/// Datagrams that are read in a row before requests and deadlines are handled.
const MAX_DATAGRAMS_PER_TURN: usize = 64;
/// One byte more than the largest packet, so that a larger packet is noticed.
const RECEIVE_BUFFER_BYTES: usize = member_core::MAX_PACKET_BYTES + 1;
/// How often the loop checks this node's address, and whether other members answer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long no member may answer before that is reported. When all nodes start together, this is normal.
const JOIN_REPORT_DELAY: Duration = Duration::from_secs(4);
/// How many nodes a message names; it counts the others.
const MAX_NAMED: usize = 8;
/// A problem that continues is logged again after this time.
const REMINDER: Duration = Duration::from_secs(60);
/// How many members of other clusters are remembered.
const MAX_STRANGERS: usize = 8;
/// The pause after an error of the socket.
const SOCKET_ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The state while no member answers.
struct UnansweredJoin {
    since: Instant,
    /// The members that were known before.
    earlier_members: Vec<KnownMember>,
}

pub(crate) struct Driver {
    member: Member,
    /// None: the cluster is not secure, or `raft` has not got the key of gossip yet.
    seal: Option<Seal>,
    /// This node has a join token. Until it has the key of gossip, it says and hears nothing.
    awaits_keys: bool,
    /// The data directory, where that key will be.
    data_dir: PathBuf,
    /// The zero of the core's time.
    origin: Instant,
    socket: UdpSocket,
    home: Arc<Home>,
    own_address: OwnAddress,
    requests: mpsc::Receiver<Request>,
    introducers: watch::Receiver<Introducers>,
    publisher: watch::Sender<Published>,
    shutdown: CancellationToken,
    log: EventLog,
    /// Callers that wait until this node has left.
    leave_waiters: Vec<oneshot::Sender<usize>>,
    /// When the next periodic check is due.
    next_check_at: Instant,
    /// Set while nobody answers.
    unanswered_join: Option<UnansweredJoin>,
    /// When a problem was last logged.
    status_logged_at: Instant,
}

impl Driver {
    /// Creates the gossip loop (`Driver`), which does the I/O for the protocol state `member`, and the handle by which other
    /// tasks reach the loop. `secrets` are the keys of a secure cluster, if this node has them already. `home` is the daemon's
    /// folder, and `introducers` delivers the addresses of the seed nodes. Nothing is sent before [`Driver::run`].
    pub(crate) fn new(
        config: &Config,
        member: Member,
        secrets: Option<Secrets>,
        socket: UdpSocket,
        home: Arc<Home>,
        introducers: watch::Receiver<Introducers>,
    ) -> (Self, DriverHandle) {
        // Time zero of the protocol's clock.
        let origin = Instant::now();
        // A `Seal` encrypts and decrypts packets. It refuses plain text if all members are known to encrypt (`all_seal`).
        let seal = secrets.map(|secrets| Seal::new(secrets.gossip_keys(), home.all_seal()));
        // A node with a join token gets its keys later, and is silent until then.
        let awaits_keys = seal.is_none() && !config.join_token.is_empty();
        let (request_sender, requests) = mpsc::channel(MAX_WAITING_REQUESTS);
        let (publisher, published) = watch::channel(Published {
            view: Arc::new(member.view(Duration::ZERO)),
            // Only the first seed node in the list may found a cluster by itself.
            first_introducer: introducers.borrow().first_is(member.me().metadata.address),
            // Messages for operators about a slow join and a wrong setting; none so far.
            waits_for: String::new(),
            trouble: String::new(),
            is_secure: seal.is_some() || awaits_keys,
            // Members of other clusters that have sent packets to this node.
            strangers: Vec::new(),
            version: 1,
        });
        let handle = DriverHandle {
            requests: request_sender,
            published,
            origin,
            shutdown: CancellationToken::new(),
        };
        let driver = Self {
            member,
            seal,
            awaits_keys,
            data_dir: config.data_dir.clone(),
            origin,
            socket,
            home,
            own_address: OwnAddress::configured(config),
            requests,
            introducers,
            publisher,
            shutdown: handle.shutdown.clone(),
            log: EventLog::new(),
            // Callers that wait until this node has left the cluster.
            leave_waiters: Vec::new(),
            next_check_at: origin,
            unanswered_join: None,
            status_logged_at: origin,
        };
        (driver, handle)
    }

    /// Changes what the other tasks see, and wakes them.
    fn publish(&self, change: impl FnOnce(&mut Published)) {
        self.publisher.send_modify(|published| {
            change(published);
            published.version += 1;
        });
    }

    /// The event loop that owns the state of the gossip protocol (`member`), until shutdown. Each round sends the protocol's
    /// packets and handles its events. Then it sleeps until the next input: a datagram, a request of another task, new
    /// addresses of the introducers (seed nodes), a timer of the protocol, or the periodic check of keys and own IP address.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        let mut buffer = [0; RECEIVE_BUFFER_BYTES];
        // Give the protocol the addresses to which it sends JOIN.
        self.use_introducers();
        // This first tick sends JOIN. It must come before any packet is read: members keep contacting nodes that they have
        // lost, so a packet may be waiting. After reading that packet, this node would send no JOIN, and would not learn from
        // the reply that the cluster knows it from an earlier start.
        self.member.tick(self.now());
        loop {
            self.handle_outputs();
            let deadline = self.origin + self.member.next_deadline();
            tokio::select! {
                () = self.shutdown.cancelled() => return Ok(()),
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((length, from)) => self.receive(&mut buffer, length, from),
                    Err(error) => {
                        // Such an error concerns an earlier datagram, for example one that was refused. The socket still works.
                        // The pause prevents a busy loop.
                        tracing::debug!("[MEMBER] UDP socket: {error}");
                        tokio::time::sleep(SOCKET_ERROR_PAUSE).await;
                    }
                },
                Some(request) = self.requests.recv() => self.serve(request),
                Ok(()) = self.introducers.changed() => self.use_introducers(),
                () = tokio::time::sleep_until(deadline.into()) => {}
                () = tokio::time::sleep_until(self.next_check_at.into()) => {}
            }
            // Check the own address before a JOIN is sent, so that the other members learn the right one.
            let join_is_due = self.member.is_joining() && self.member.next_deadline() <= self.now();
            if join_is_due || self.next_check_at <= Instant::now() {
                self.check_periodically();
            }
            let now = self.now();
            if self.member.next_deadline() <= now {
                self.member.tick(now);
            }
        }
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn receive(&mut self, buffer: &mut [u8], length: usize, from: SocketAddr) {
        self.handle(from, &buffer[..length]);
        for _ in 1..MAX_DATAGRAMS_PER_TURN {
            let Ok((length, from)) = self.socket.try_recv_from(buffer) else {
                return;
            };
            self.handle(from, &buffer[..length]);
        }
    }

    fn handle(&mut self, from: SocketAddr, datagram: &[u8]) {
        if self.awaits_keys {
            return;
        }
        // A socket for IPv6 and IPv4 shows IPv4 addresses as IPv6 ones.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let packet = match &self.seal {
            Some(seal) => seal.read(datagram),
            None => Ok(datagram.to_vec()),
        };
        match packet {
            Ok(packet) => self.member.handle(self.now(), from, &packet),
            Err(error) => self.member.refuse(from, error),
        }
    }

    /// All members seal their gossip, for ever. Writes that down, so that the next start refuses plain text from the beginning.
    fn refuse_plain(&mut self) {
        let Some(seal) = self.seal.as_mut().filter(|seal| !seal.refuses_plain) else {
            return;
        };
        seal.refuses_plain = true;
        self.publisher
            .send_modify(|published| published.is_secure = true);
        tracing::info!("[MEMBER] all nodes seal their gossip: from now on plain text is refused");
        // This happens once, so the loop may block here.
        if let Err(error) = self.home.note_seal() {
            tracing::warn!("[MEMBER] the next start will not know this at once: {error:#}");
        }
    }

    /// `raft` has written down these keys. If this member has them already, or newer ones, nothing changes: perhaps a person
    /// prepares the next start with the file of another authority.
    fn use_keys(&mut self, keys: &GossipKeys) {
        let refuses_plain = match &self.seal {
            Some(seal) if !is_newer(&numbers(keys), &seal.numbers()) => return,
            Some(seal) => seal.refuses_plain,
            // If the cluster was open until now, the others may not have the key yet.
            None => self.awaits_keys && self.home.all_seal(),
        };
        self.seal = Some(Seal::new(keys, refuses_plain));
        self.awaits_keys = false;
    }

    /// The gossip loop calls this once a second, and before it sends a JOIN. It polls for two changes that cause no
    /// notification: the Raft daemon has written new gossip keys to the disk, or this machine has another IP address. Then it
    /// tells operators if a setting makes members unreachable, or if nobody answers this node's JOIN.
    fn check_periodically(&mut self) {
        self.next_check_at = Instant::now() + CHECK_INTERVAL;
        // The file is small, so the loop may block here. The empty string is the join token, which is not needed for reading
        // the keys.
        if let Ok(Some(secrets)) = Secrets::read(&self.data_dir, "") {
            self.use_keys(secrets.gossip_keys());
        }
        let me = self.member.me().metadata.address;
        let view = self.publisher.borrow().view.clone();
        let live = view.others().filter(|record| record.state.is_live());
        let live_members =
            live.map(|record| (record.metadata.name.as_str(), record.metadata.address));
        let member_addresses = live_members.clone().map(|(_, address)| address);
        let introducers = self.introducers.borrow().all();
        // Unless configured, the own IP is the source address of the routes to members and introducers (seed nodes).
        let ip = self
            .own_address
            .current(me.ip(), member_addresses.chain(introducers));
        if ip != me.ip() {
            let address = SocketAddr::new(ip, me.port());
            self.member.set_address(self.now(), address);
            // Which of the introducers is this node itself may have changed, too.
            self.use_introducers();
        }
        // Two status messages, each empty if all is well: what cuts this node off from others, and the nodes that do not answer the JOIN.
        let trouble = self.own_address.trouble(ip, live_members);
        let trouble = trouble.or_else(|| self.log.collision_alarm());
        let waits_for = self.join_status();
        self.report(waits_for, trouble.unwrap_or_default());
    }

    /// A status message for operators, if this node has tried to join for [`JOIN_REPORT_DELAY`] and nobody has answered. It lists
    /// whom the node asks: the introducers (configured seed nodes), and the members that it knew earlier. Otherwise returns an
    /// empty string.
    fn join_status(&mut self) -> String {
        // This node has joined, or is no longer an active member. Forget when the waiting began.
        if !self.member.is_joining() || self.member.me().state != Liveness::Alive {
            self.unanswered_join = None;
            return String::new();
        }
        // The first call of a waiting period notes the time, and reads the earlier members from the disk.
        let unanswered_join = self.unanswered_join.get_or_insert_with(|| UnansweredJoin {
            since: Instant::now(),
            earlier_members: self.home.last_known(),
        });
        if unanswered_join.since.elapsed() < JOIN_REPORT_DELAY {
            return String::new();
        }
        let own = self.member.me().metadata.address;
        let mut asked = self.introducers.borrow().asked(own, &self.own_address);
        let from_before = unanswered_join.earlier_members.iter();
        asked.extend(from_before.map(|known| format!("{} at {}", known.name, known.address)));
        if asked.is_empty() {
            return "no other node is known here; Introducers names where to look".to_owned();
        }
        if asked.len() > MAX_NAMED {
            let more = asked.split_off(MAX_NAMED).len();
            asked.push(format!("and {more} more"));
        }
        let asked = asked.join(", ");
        format!(
            "no other node answers; asked: {asked}. If one of them runs, let UDP pass to its port"
        )
    }

    /// Publishes two status messages for operators to the other tasks; each is empty if all is well. `waits_for` lists the
    /// nodes that do not answer this node's request to join. `trouble` says what makes other nodes unreachable. Both
    /// are logged when one of them changes, and again at the interval [`REMINDER`].
    fn report(&mut self, waits_for: String, trouble: String) {
        let published = self.publisher.borrow();
        let is_new = published.waits_for != waits_for || published.trouble != trouble;
        // Release the read lock, because `publish` below needs the write lock.
        drop(published);
        if is_new || self.status_logged_at.elapsed() >= REMINDER {
            self.status_logged_at = Instant::now();
            if !trouble.is_empty() {
                tracing::warn!("[MEMBER] {trouble}");
            }
            if !waits_for.is_empty() {
                tracing::info!("[MEMBER] [JOIN] waiting: {waits_for}");
            }
        }
        if is_new {
            self.publish(|it| (it.waits_for, it.trouble) = (waits_for, trouble));
        }
    }

    /// The gossip loop handles a request from another task of this process. `Inspect` returns the present members and counters.
    /// `Announce` comes from this node's Raft daemon, and adds its port and cluster id to the gossip. `Leave` begins to leave
    /// the cluster.
    fn serve(&mut self, request: Request) {
        let now = self.now();
        match request {
            Request::Inspect(reply) => {
                let mut inspected = self.publisher.borrow().clone();
                // The published view is renewed only after a change of the members, so its times may be old.
                inspected.view = Arc::new(self.member.view(now));
                // The caller may have gone.
                let _ = reply.send((inspected, self.member.counters().clone()));
            }
            Request::Announce {
                raft_port,
                cluster_id,
                all_seal,
                expelled,
                done,
            } => {
                self.member.announce(now, raft_port, cluster_id);
                self.member.set_expelled(expelled);
                // The Raft daemon knows from its log that all nodes encrypt their gossip, so plain text can be refused.
                if all_seal {
                    self.refuse_plain();
                }
                let _ = done.send(());
            }
            Request::Leave(done) => {
                // The caller gets its answer later, when the protocol reports that this node has left.
                self.leave_waiters.push(done);
                self.member.leave(now);
            }
        }
    }

    fn use_introducers(&mut self) {
        let introducers = self.introducers.borrow_and_update().clone();
        let own = self.member.me().metadata.address;
        self.member.set_introducers(self.now(), introducers.all());
        let is_first = introducers.first_is(own);
        if self.publisher.borrow().first_introducer != is_first {
            self.publish(|published| published.first_introducer = is_first);
        }
    }

    /// Carries out all that the gossip protocol has put out: sends its datagrams, encrypted (*sealed*) in a secure
    /// cluster, and logs and handles its events. Then publishes its view of the members to the other tasks, if that has
    /// changed.
    fn handle_outputs(&mut self) {
        while let Some(output) = self.member.poll_output() {
            match output {
                // This node has no key yet, and must not send plain text.
                Output::Send { .. } if self.awaits_keys => {}
                // If the socket is full, the datagram is lost, as any datagram may be.
                Output::Send { to, bytes } => {
                    let bytes = match &self.seal {
                        // The random number is the nonce of the encryption.
                        Some(seal) => seal.write(bytes, rand::random()),
                        None => bytes,
                    };
                    // `on_socket` maps an IPv4 address to IPv6 if the socket needs that.
                    if let Err(error) = self
                        .socket
                        .try_send_to(&bytes, self.own_address.on_socket(to))
                    {
                        tracing::debug!("[MEMBER] a datagram to {to} was not sent: {error}");
                    }
                }
                Output::Event(event) => {
                    self.log.write(&event);
                    self.on_event(&event);
                }
            }
        }
        let version = self.member.view_version();
        if self.publisher.borrow().view.version != version {
            let view = Arc::new(self.member.view(self.now()));
            self.publish(|published| published.view = view);
        }
    }

    /// Publishes a member of another cluster, because `raft` may ask it about that cluster.
    fn notice_stranger(&mut self, stranger: (SocketAddr, ClusterId)) {
        if self.publisher.borrow().strangers.contains(&stranger) {
            return;
        }
        self.publish(|Published { strangers, .. }| {
            strangers.retain(|(address, _)| *address != stranger.0);
            if strangers.len() >= MAX_STRANGERS {
                strangers.remove(0);
            }
            strangers.push(stranger);
        });
    }

    /// Reacts to the three events of the gossip protocol that need more than a log line.
    fn on_event(&mut self, event: &Event) {
        match event {
            // A packet came from a member of another cluster. Remember its address, so that the Raft daemon can contact it.
            Event::OtherCluster { from, theirs, .. } => self.notice_stranger((*from, *theirs)),
            // The boot epoch counts this node's starts. Other members remember a higher count than the disk has, so the
            // protocol has raised it. Store the new count for the next start.
            Event::BootEpochRaised(boot_epoch) => {
                let identity = StoredIdentity {
                    node_id: self.member.me().node_id,
                    boot_epoch: *boot_epoch,
                };
                // This is rare (a disk was restored from an image), so the loop may block here. If writing fails, the next
                // start learns the count from the other members again.
                if let Err(error) = self.home.store_identity(identity) {
                    tracing::warn!("[MEMBER] the raised boot epoch is not durable: {error:#}");
                }
            }
            // This node has left the cluster. Tell each waiting caller how many members have acknowledged that.
            Event::LeaveDone { acknowledged } => {
                for waiter in self.leave_waiters.drain(..) {
                    let _ = waiter.send(*acknowledged);
                }
            }
            _ => {}
        }
    }
}
