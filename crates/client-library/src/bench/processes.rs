//! Measures what the nodes' processes use on this machine, from `/proc`.
//!
//! A node's `raft` is the process that listens at an endpoint. Its `member` and state machine listen at the same
//! address on other ports, and have those names or the same process group. A state machine may also listen on a Unix
//! socket: then it must have the same process group. If a process cannot be measured (another machine, a container,
//! another user, no `/proc`), the report says so; that is not an error.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use serde::Serialize;

/// The names of a node's other processes. A process with another name must be in the same process group.
const COMPANIONS: [&str; 2] = ["member", "state-machine"];

/// The largest number of open files to examine, for all processes together.
const FILES_MAX: usize = 1_000_000;

/// The largest number of processes to measure.
const PROCESSES_MAX: usize = 4096;

/// The unit in which `/proc` counts CPU time (`USER_HZ`). It does not depend on the clock of the kernel.
const TICKS_PER_SECOND: f64 = 100.0;

/// The `st` of a socket that listens, in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The `Flags` of a socket that listens, in `/proc/net/unix`.
const LISTEN_UNIX: &str = "00010000";

/// What a process used.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Usage {
    /// CPU time during the measurement, of all threads together.
    pub cpu_seconds: f64,
    /// Resident memory at the end.
    pub resident_bytes: u64,
    /// The part of it that is no copy of a file. Only this part is lost for other programs.
    pub anonymous_bytes: u64,
}

/// A process of a node on this machine.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Server {
    /// Its name.
    pub process: String,
    /// Its number.
    pub pid: u32,
    /// One of the addresses that it listens at.
    pub address: String,
    /// What it used.
    #[serde(flatten)]
    pub usage: Usage,
}

/// A process that listens on a TCP port or a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Listener {
    pid: u32,
    name: String,
    group: u32,
    /// None: a Unix socket.
    address: Option<SocketAddr>,
}

impl Listener {
    /// Whether it gets the connections to this address of this machine.
    fn serves(&self, endpoint: SocketAddr) -> bool {
        self.address.is_some_and(|address| {
            let ip = address.ip().to_canonical();
            let is_at_ip = ip == endpoint.ip().to_canonical() || ip.is_unspecified();
            is_at_ip && address.port() == endpoint.port()
        })
    }

    /// Whether it is a process of the same node as `raft`: see the top of this file.
    fn belongs_to(&self, raft: &Listener) -> bool {
        let is_in_group = self.group == raft.group;
        let Some((own, of_raft)) = self.address.zip(raft.address) else {
            return is_in_group;
        };
        own.ip() == of_raft.ip() && (is_in_group || COMPANIONS.contains(&self.name.as_str()))
    }
}

/// Measures the CPU time and the memory of the nodes' processes, and of this process.
pub(super) struct ProcessMeter {
    /// The processes, and what they had used at the beginning.
    nodes: Vec<(Option<Usage>, Listener)>,
    own: Option<Usage>,
    notes: Vec<String>,
}

/// What was used while it was measured.
#[derive(Default)]
pub(super) struct Used {
    /// By this process.
    pub(super) client: Option<Usage>,
    /// By the processes of the nodes.
    pub(super) servers: Vec<Server>,
    /// Sentences about nodes that cannot be measured.
    pub(super) notes: Vec<String>,
}

impl ProcessMeter {
    /// Finds the processes that listen at these addresses, and begins to measure.
    pub(super) fn begin(addresses: &[SocketAddr]) -> Self {
        let (processes, notes) = match listeners() {
            Ok(listeners) => nodes(addresses, &listeners, is_here),
            Err(sentence) => (Vec::new(), vec![sentence]),
        };
        let with_usage = |process: Listener| (usage(&process.pid.to_string()), process);
        Self {
            nodes: processes.into_iter().map(with_usage).collect(),
            own: usage("self"),
            notes,
        }
    }

    /// Ends the measurement of a benchmark's processes: this client, and the processes of the nodes. Returns the CPU time that
    /// each has used since the beginning, and its memory now. A process that has exited meanwhile gets a note for the report
    /// instead.
    pub(super) fn end(self) -> Used {
        let mut used = Used {
            // "self" stands for the process id in the path `/proc/self`.
            client: usage_since(self.own, "self"),
            servers: Vec::new(),
            notes: self.notes,
        };
        for (before, process) in self.nodes {
            let Listener { pid, name, .. } = process;
            match usage_since(before, &pid.to_string()) {
                Some(usage) => used.servers.push(Server {
                    process: name,
                    pid,
                    address: match process.address {
                        Some(address) => address.to_string(),
                        None => "a Unix socket".to_owned(),
                    },
                    usage,
                }),
                None => used.notes.push(format!(
                    "{name} (process {pid}) ended while it was measured"
                )),
            }
        }
        used
    }
}

/// What a process has used since `before`. `None`: it has ended.
fn usage_since(before: Option<Usage>, pid: &str) -> Option<Usage> {
    let mut usage = usage(pid)?;
    usage.cpu_seconds -= before?.cpu_seconds;
    // Below zero: another process has the same number now.
    (usage.cpu_seconds >= 0.0).then_some(usage)
}

/// Finds the local processes of the nodes at these `addresses`, so that a benchmark can measure their CPU time and memory.
/// `listeners` are the processes of this machine that listen on a socket. `is_here` says whether an IP address belongs to this
/// machine.
///
/// A node consists of the `raft` daemon, which listens at the node's address, and of companion processes such as gossip and the
/// state machine. Also returns a note for the report if some nodes were not found.
fn nodes(
    addresses: &[SocketAddr],
    listeners: &[Listener],
    is_here: impl Fn(IpAddr) -> bool,
) -> (Vec<Listener>, Vec<String>) {
    let mut found: Vec<Listener> = Vec::new();
    let mut unseen = Vec::new();
    for endpoint in addresses {
        let raft = listeners.iter().find(|it| it.serves(*endpoint));
        // A local process that listens on 0.0.0.0 also matches a remote address with the same port, so the IP must be checked.
        let Some(raft) = raft.filter(|_| is_here(endpoint.ip())) else {
            unseen.push(endpoint.to_string());
            continue;
        };
        let companions = listeners.iter().filter(|it| it.belongs_to(raft));
        for process in std::iter::once(raft).chain(companions) {
            if !found.iter().any(|known| known.pid == process.pid) {
                found.push(process.clone());
            }
        }
    }
    found.truncate(PROCESSES_MAX);
    let mut notes = Vec::new();
    if !unseen.is_empty() {
        notes.push(format!(
            "what the processes behind {} use is not to be seen from here: they do not run, \
             or on another machine, in a container, or as another user",
            unseen.join(", ")
        ));
    }
    (found, notes)
}

/// Whether an address belongs to this machine: only then can a socket bind it. Nothing is sent.
fn is_here(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// The sockets of this machine that listen, by their inodes, each with its address. A Unix socket has none.
fn listening_sockets() -> BTreeMap<u64, Option<SocketAddr>> {
    let read = |table: &str| fs::read_to_string(table).unwrap_or_default();
    let tcp = read("/proc/net/tcp") + &read("/proc/net/tcp6");
    let unix = read("/proc/net/unix");
    let tcp = tcp.lines().filter_map(listening_socket);
    let tcp = tcp.map(|(inode, address)| (inode, Some(address)));
    let unix = unix.lines().filter_map(listening_unix_socket);
    tcp.chain(unix.map(|inode| (inode, None))).collect()
}

/// Finds the processes of this machine that listen, once for each address. Linux does not say to whom a socket belongs. So this
/// looks for the inodes of the listening sockets among the open files of each process in `/proc`. The error is a note for the
/// report.
fn listeners() -> Result<Vec<Listener>, String> {
    let sockets = listening_sockets();
    let no_proc =
        "what the servers use is not to be seen from here: this machine has no /proc/net/tcp";
    if sockets.is_empty() && !Path::new("/proc/net/tcp").exists() {
        return Err(no_proc.to_owned());
    }
    let mut files_seen = 0;
    let mut listeners = Vec::new();
    for process in fs::read_dir("/proc").map_err(|_| no_proc)?.flatten() {
        let name = process.file_name();
        // Only the entries of `/proc` whose name is a number are processes.
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // We may not read the open files of another user's process.
        let Ok(open_files) = fs::read_dir(process.path().join("fd")) else {
            continue;
        };
        let mut addresses = BTreeSet::new();
        // `FILES_MAX` limits the work for all processes together.
        for file in open_files.flatten().take(FILES_MAX - files_seen) {
            files_seen += 1;
            let target = fs::read_link(file.path()).unwrap_or_default();
            let inode = target.to_str().and_then(inode_of);
            addresses.extend(inode.and_then(|inode| sockets.get(&inode)));
        }
        if addresses.is_empty() {
            continue;
        }
        // The file `stat` has the name and the process group. It is missing if the process has exited meanwhile.
        let stat = fs::read_to_string(process.path().join("stat")).unwrap_or_default();
        let Some(stat) = Stat::read(&stat) else {
            continue;
        };
        listeners.extend(addresses.into_iter().map(|address| Listener {
            pid,
            name: stat.name.to_owned(),
            group: stat.group,
            address,
        }));
    }
    Ok(listeners)
}

fn inode_of(target: &str) -> Option<u64> {
    let digits = target.strip_circumfix("socket:[", ']')?;
    digits.parse().ok()
}

/// One line of `/proc/net/tcp`: the inode and the address of a socket that listens.
fn listening_socket(line: &str) -> Option<(u64, SocketAddr)> {
    let mut words = line.split_whitespace();
    let (local, state) = (words.nth(1)?, words.nth(1)?);
    if state != LISTEN {
        return None;
    }
    let inode = words.nth(5)?.parse().ok()?;
    let (ip, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some((inode, SocketAddr::new(ip_of(ip)?, port)))
}

/// One line of `/proc/net/unix`: the inode of a socket that listens.
fn listening_unix_socket(line: &str) -> Option<u64> {
    let mut words = line.split_whitespace();
    if words.nth(3)? != LISTEN_UNIX {
        return None;
    }
    words.nth(2)?.parse().ok()
}

/// Reads an IP address from `/proc/net/tcp`: hexadecimal words of 32 bits in the machine's byte order, one for IPv4 and four for
/// IPv6.
fn ip_of(digits: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or(v6).ok()
}

/// The fields of `/proc/PID/stat` that we use.
#[derive(Debug, PartialEq, Eq)]
struct Stat<'a> {
    name: &'a str,
    group: u32,
    /// CPU time of all threads in user and kernel mode.
    cpu_ticks: u64,
}

impl<'a> Stat<'a> {
    fn read(text: &'a str) -> Option<Self> {
        // The name may contain spaces and brackets, so it ends at the last bracket.
        let (before, after) = text.rsplit_once(')')?;
        let (_, name) = before.split_once('(')?;
        let fields: Vec<&str> = after.split_whitespace().collect();
        let number = |field: usize| fields.get(field)?.parse::<u64>().ok();
        Some(Self {
            name,
            group: u32::try_from(number(2)?).ok()?,
            cpu_ticks: number(11)?.saturating_add(number(12)?),
        })
    }
}

fn usage(pid: &str) -> Option<Usage> {
    let folder = Path::new("/proc").join(pid);
    let stat = fs::read_to_string(folder.join("stat")).ok()?;
    let status = fs::read_to_string(folder.join("status")).ok()?;
    let ticks = Stat::read(&stat)?.cpu_ticks;
    Some(Usage {
        cpu_seconds: ticks as f64 / TICKS_PER_SECOND,
        resident_bytes: bytes_of(&status, "VmRSS:")?,
        anonymous_bytes: bytes_of(&status, "RssAnon:")?,
    })
}

/// A line of `/proc/PID/status` that is in KiB.
fn bytes_of(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn listener(pid: u32, name: &str, group: u32, address: &str) -> Listener {
        Listener {
            pid,
            name: name.to_owned(),
            group,
            address: address.parse().ok(),
        }
    }

    fn pids(addresses: &[&str], listeners: &[Listener], here: bool) -> (Vec<u32>, Vec<String>) {
        let addresses: Vec<SocketAddr> = addresses.iter().map(|a| a.parse().unwrap()).collect();
        let (found, notes) = nodes(&addresses, listeners, |_| here);
        (found.iter().map(|process| process.pid).collect(), notes)
    }

    #[test]
    fn a_node_is_whoever_listens_at_its_address_and_belongs_to_it() {
        let listeners = [
            listener(1, "raft", 10, "127.77.0.1:6003"),
            listener(1, "raft", 10, "127.77.0.1:6004"),
            listener(2, "member", 20, "127.77.0.1:6002"),
            listener(3, "my-machine", 10, "127.77.0.1:6005"),
            listener(4, "database", 40, "127.77.0.1:5432"),
            listener(5, "member", 20, "127.77.0.2:6002"),
            listener(6, "raft", 60, "127.77.0.3:7004"),
            listener(7, "state-machine", 10, "a Unix socket"),
            listener(8, "state-machine", 80, "a Unix socket"),
        ];
        let (found, notes) = pids(&["127.77.0.1:6004"], &listeners, true);
        assert_eq!((found, notes.len()), (vec![1, 2, 3, 7], 0));
        let (found, notes) = pids(&["127.77.0.3:6004", "127.77.0.3:7004"], &listeners, true);
        assert_eq!(found, [6]);
        assert!(notes[0].contains("127.77.0.3:6004 use"), "{notes:?}");
    }

    #[test]
    fn a_listener_on_every_address_serves_those_of_this_machine_alone() {
        let listeners = [
            listener(1, "raft", 10, "0.0.0.0:6004"),
            listener(2, "state-machine", 20, "0.0.0.0:6005"),
            listener(3, "raft", 10, "[::]:7004"),
        ];
        let (found, notes) = pids(&["127.0.0.1:6004"], &listeners, true);
        assert_eq!((found, notes.len()), (vec![1, 2], 0));
        assert_eq!(pids(&["127.0.0.1:7004"], &listeners, true).0, [3]);
        let (found, notes) = pids(&["192.0.2.1:6004"], &listeners, false);
        assert_eq!((found.len(), notes.len()), (0, 1));
        assert!(is_here("127.0.0.1".parse().unwrap()));
        assert!(!is_here("192.0.2.1".parse().unwrap()));
    }

    #[test]
    fn lines_of_proc() {
        let line = |local: &str, state: &str| {
            format!(
                "   0: {local} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000  1000        0 4711 1 0 100 0 0 10 0"
            )
        };
        let four = u32::from_ne_bytes([127, 77, 0, 1]);
        let read = listening_socket(&line(&format!("{four:08X}:1774"), "0A"));
        assert_eq!(read, Some((4711, "127.77.0.1:6004".parse().unwrap())));
        let last = u32::from_ne_bytes([0, 0, 0, 1]);
        let six = format!("{:024}{last:08X}:1774", 0);
        let read = listening_socket(&line(&six, "0A"));
        assert_eq!(read, Some((4711, "[::1]:6004".parse().unwrap())));
        assert_eq!(listening_socket(&line("0100007F:1774", "01")), None);
        let unix = |flags: &str| format!("0000: 00000002 00000000 {flags} 0001 01  4137 /a/socket");
        assert_eq!(listening_unix_socket(&unix("00010000")), Some(4137));
        assert_eq!(listening_unix_socket(&unix("00000000")), None);
        for nonsense in [
            "",
            "  sl  local_address rem_address   st",
            "0: x:y z 0A a b c d e f",
        ] {
            assert_eq!(listening_socket(nonsense), None, "{nonsense}");
        }
        let stat = "7 (a (b) c) S 1 5 5 0 -1 4194560 1 2 3 4 30 12 0 0 20 0 9 0 1 2 3";
        let expected = Stat {
            name: "a (b) c",
            group: 5,
            cpu_ticks: 42,
        };
        assert_eq!(Stat::read(stat), Some(expected));
        assert_eq!(Stat::read("7 (a"), None);
        assert_eq!(
            bytes_of("VmPeak:\t 9 kB\nVmRSS:\t  12 kB\n", "VmRSS:"),
            Some(12288)
        );
        assert_eq!(inode_of("socket:[12]"), Some(12));
        assert_eq!(inode_of("pipe:[12]"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_is_found_by_its_own_listener() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let used = ProcessMeter::begin(&[address]).end();
        let own = std::process::id();
        let server = used.servers.iter().find(|server| server.pid == own);
        assert!(server.unwrap().usage.resident_bytes > 0, "{server:?}");
        assert!(used.client.is_some());
        assert!(used.notes.is_empty(), "{:?}", used.notes);
    }
}
