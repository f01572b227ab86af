//! Machines of their own for the nodes of a test: each has a network namespace with one interface, and all of them
//! are on one bridge. To be used inside of the namespace of the test ([`super::namespace`]), from which all are reached.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::cluster_more::namespace::is_inside;

/// A namespace is made within this.
const SOON: Duration = Duration::from_secs(5);

/// The network of the machines.
pub struct Wire {
    machines: usize,
}

/// One machine.
pub struct Machine {
    /// Sleeps inside, and keeps the namespace alive.
    keeper: Child,
}

impl Wire {
    /// Lays out a bridge. The test itself has the address 10.99.0.254 on it, and fd00:99::fe.
    pub fn new() -> Wire {
        assert!(
            is_inside(),
            "only a namespace of the test's own gets machines"
        );
        for words in [
            "link add br0 type bridge",
            "link set br0 up",
            "addr add 10.99.0.254/24 dev br0",
            "addr add fd00:99::fe/64 dev br0 nodad",
        ] {
            run(Command::new("ip").args(words.split(' ')));
        }
        Wire { machines: 0 }
    }

    /// A new machine, switched on, with these addresses.
    pub fn machine(&mut self, addresses: &[&str]) -> Machine {
        self.machines += 1;
        let keeper = Command::new("unshare")
            .args(["--net", "sleep", "600"])
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let machine = Machine { keeper };
        let network = |pid: &str| {
            std::fs::metadata(format!("/proc/{pid}/ns/net"))
                .unwrap()
                .ino()
        };
        let deadline = Instant::now() + SOON;
        while network(&machine.namespace().to_string()) == network("self") {
            assert!(Instant::now() < deadline, "no namespace for a machine");
            std::thread::sleep(Duration::from_millis(5));
        }
        let plug = format!("v{}", self.machines);
        let pid = machine.namespace().to_string();
        let ends = [
            "link", "add", &plug, "type", "veth", "peer", "name", "eth0", "netns", &pid,
        ];
        run(Command::new("ip").args(ends));
        run(Command::new("ip").args(["link", "set", &plug, "master", "br0", "up"]));
        machine.ip("link set lo up");
        machine.ip("link set eth0 up");
        for address in addresses {
            machine.add(address);
        }
        machine
    }
}

impl Machine {
    /// A process in its namespace.
    pub fn namespace(&self) -> u32 {
        self.keeper.id()
    }

    /// Gives it another address.
    pub fn add(&self, address: &str) {
        let ip: IpAddr = address.parse().unwrap();
        match ip {
            IpAddr::V4(_) => self.ip(&format!("addr add {ip}/24 dev eth0")),
            IpAddr::V6(_) => self.ip(&format!("addr add {ip}/64 dev eth0 nodad")),
        }
    }

    /// Takes an address away.
    pub fn remove(&self, address: &str) {
        let length = if address.contains(':') { 64 } else { 24 };
        self.ip(&format!("addr del {address}/{length} dev eth0"));
    }

    /// Gives it an IPv6 address, and a temporary one in the same network, from which it sends.
    pub fn add_with_temporary(&self, address: &str) {
        let switches =
            "cd /proc/sys/net/ipv6/conf/eth0 && echo 2 >use_tempaddr && echo 0 >accept_dad";
        run(self.command("sh").args(["-c", switches]));
        self.ip(&format!("addr add {address}/64 dev eth0 nodad mngtmpaddr"));
        let deadline = Instant::now() + SOON;
        loop {
            let mut ask = self.command("ip");
            let route = ask.args(["route", "get", "fd00:99::fe"]).output().unwrap();
            let route = String::from_utf8_lossy(&route.stdout).into_owned();
            if route.contains("src fd00:") && !route.contains(&format!("src {address} ")) {
                return;
            }
            assert!(Instant::now() < deadline, "no temporary address: {route}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Runs `ip` with these arguments on the machine.
    pub fn ip(&self, words: &str) {
        run(self.command("ip").args(words.split(' ')));
    }

    fn command(&self, program: &str) -> Command {
        let pid = self.namespace().to_string();
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &pid, program]);
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.keeper.kill();
        let _ = self.keeper.wait();
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
