//! A cluster whose state machine is the file store, and what its log and its disks say.

#![allow(dead_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Once;
use std::time::Duration;

use defish_core::model::{self, MayDelete, Order, Part, Query, Question, Reply};
use wire::raft::{PutEntryRequest, QueryRequest};

use crate::cluster::Cluster;

/// How long a store may take until it serves, on a busy machine.
pub const SOON: Duration = Duration::from_secs(30);

/// In the data directory of a node of a secure cluster: with this, clients verify it.
pub const AUTHORITY: &str = "files/authority.crt";

/// The program, which is built when it is missing: a build of the others leaves it out.
pub fn defish() -> PathBuf {
    static BUILT: Once = Once::new();
    let program = tests::program("defish");
    BUILT.call_once(|| {
        if !program.exists() {
            let built = Command::new(env!("CARGO"))
                .args(["build", "--release", "--workspace", "--bin", "defish"])
                .status();
            assert!(built.unwrap().success(), "defish could not be built");
        }
    });
    program
}

/// The cluster, and the key of an administrator.
pub struct Files {
    pub cluster: Cluster,
    pub key: Vec<(String, String)>,
}

impl Files {
    /// Lays out so many nodes, and starts none.
    pub fn new(nodes: usize) -> Files {
        let mut cluster = Cluster::new(nodes);
        let program = format!("{} --replace-after 3", defish().display());
        cluster.set("LEEKY_STATE_MACHINE_COMMAND", &program);
        if nodes == 1 {
            cluster.set("LEEKY_FOUND_ALONE", "true");
        }
        let key = Vec::new();
        Files { cluster, key }
    }

    /// Nodes that serve.
    pub fn started(nodes: usize) -> Files {
        let mut files = Files::new(nodes);
        files.start();
        files
    }

    /// Starts all nodes, and waits until they serve.
    pub fn start(&mut self) {
        let nodes = self.cluster.numbers().count();
        self.cluster.start_all();
        // Their number is odd.
        self.cluster.wait_for_voters((nodes - 1) / 2 * 2 + 1, SOON);
        self.make_key();
        for node in self.cluster.numbers() {
            self.await_stores(node, nodes);
        }
        self.await_no_store_missed();
    }

    /// A store may have called another one in the moment before that one has opened its port. This waits until that is over.
    pub fn await_no_store_missed(&self) {
        self.cluster.eventually("no store is missed", SOON, |it| {
            let misses_none = |it: &model::Store| it.turn > 0 && it.missing.is_empty();
            stores(it)?.iter().all(misses_none).then_some(())
        });
    }

    /// The address of S3 on a node.
    pub fn s3(&self, node: usize) -> String {
        let is_secure = self.cluster.node(node).data.join(AUTHORITY).exists();
        let scheme = if is_secure { "https" } else { "http" };
        let mut address = self.cluster.address(node);
        address.set_port(6006);
        format!("{scheme}://{address}")
    }

    /// Makes a key, with which [`Files::run`] signs from now on.
    pub fn make_key(&mut self) {
        let made = self.cluster.eventually("a key is made", SOON, |_| {
            let made = self.run(1, &["keys", "create", "tests", "--role", "admin"]);
            made.status
                .success()
                .then(|| String::from_utf8(made.stdout).unwrap())
        });
        let lines = made
            .lines()
            .filter_map(|line| line.strip_prefix("export ")?.split_once('='));
        self.key = lines
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
    }

    /// Waits until a node serves, and knows all stores.
    pub fn await_stores(&self, node: usize, stores: usize) {
        self.cluster.eventually("all stores are there", SOON, |_| {
            let status = self.run(node, &["status"]);
            let lines = String::from_utf8_lossy(&status.stdout).into_owned();
            let are_there = lines.matches(": disk ").count() == stores;
            let there = self.run(node, &["get", "nothing/there", "/dev/null"]);
            (are_there && String::from_utf8_lossy(&there.stderr).contains("NoSuchBucket"))
                .then_some(())
        });
    }

    /// Runs `defish` with these words at a node.
    pub fn run(&self, node: usize, words: &[&str]) -> Output {
        self.command(node, words).output().unwrap()
    }

    /// The command that [`Files::run`] runs.
    pub fn command(&self, node: usize, words: &[&str]) -> Command {
        let data = &self.cluster.node(node).data;
        let mut command = Command::new(defish());
        command
            .env("AWS_ENDPOINT_URL", self.s3(node))
            .env("AWS_CA_BUNDLE", data.join(AUTHORITY))
            .env("RAFT_ENDPOINTS", self.cluster.address(node).to_string())
            .env("RAFT_CREDENTIALS", data)
            .envs(self.key.iter().cloned())
            .args(words);
        command
    }

    /// What `defish` prints; it must succeed.
    pub fn says(&self, node: usize, words: &[&str]) -> String {
        let output = self.run(node, words);
        assert!(
            output.status.success(),
            "defish {words:?} at node {node}: {output:?}"
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// What a node tells Prometheus.
    pub fn metrics(&self, node: usize) -> String {
        self.get_without_key(node, "/metrics")
    }

    /// The whole answer of port 6006.
    pub fn get_without_key(&self, node: usize, path: &str) -> String {
        let mut stream = TcpStream::connect((self.cluster.node(node).ip, 6006)).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    /// A file for the test.
    pub fn file(&self, name: &str) -> String {
        self.cluster
            .folder()
            .join(name)
            .to_str()
            .unwrap()
            .to_owned()
    }
}

// ---- what there is, beside what S3 says ----

/// Asks the log, through any node that answers.
pub fn ask(cluster: &Cluster, ask: &Question) -> Result<Reply, String> {
    let mut reason = "no node runs".to_owned();
    for node in running(cluster) {
        let request = QueryRequest {
            query: Query::bytes(ask.clone()).into(),
            timeout_ms: 4000,
            ..QueryRequest::default()
        };
        let mut client = cluster.client(node);
        match cluster.block_on(client.query(request)) {
            Ok(reply) => {
                return Reply::open(&reply.into_inner().data).map_err(|refusal| refusal.sentence);
            }
            Err(status) => reason = status.to_string(),
        }
    }
    Err(reason)
}

/// The stores in the log, with what each has last reported.
pub fn stores(cluster: &Cluster) -> Option<Vec<model::Store>> {
    match ask(cluster, &Question::Stores(())) {
        Ok(Reply::Stores(all)) => Some(all.stores),
        _ => None,
    }
}

/// Puts an entry into the log, as a gateway does.
pub fn order(cluster: &Cluster, ticket: u64, order: Order) -> Reply {
    let request = PutEntryRequest {
        entry: model::Command::entry(ticket, order).into(),
        timeout_ms: SOON.as_millis() as u32,
        ..PutEntryRequest::default()
    };
    let reply = cluster.block_on(cluster.client(1).put_entry(request));
    Reply::open(&reply.unwrap().into_inner().data).unwrap()
}

fn running(cluster: &Cluster) -> impl Iterator<Item = usize> {
    let nodes = cluster.numbers();
    nodes.filter(|node| cluster.node(*node).is_up())
}

/// All parts that are of a file or an upload.
pub fn parts(cluster: &Cluster) -> Result<BTreeMap<u64, Part>, String> {
    let (mut parts, mut from) = (BTreeMap::new(), 0);
    loop {
        let Reply::Parts(page) = ask(cluster, &Question::PartsFrom(from))? else {
            return Err("no parts".to_owned());
        };
        parts.extend(page.parts.into_iter().map(|of| (of.id, of.part)));
        if page.to == u64::MAX {
            return Ok(parts);
        }
        from = page.to + 1;
    }
}

/// The store of each node that runs, with the ids of the parts that are on its disk.
fn disks(cluster: &Cluster) -> Result<BTreeMap<u64, BTreeSet<u64>>, String> {
    let disk = |node: usize| {
        let folder = cluster.data(node).join("files");
        let mark = std::fs::read_to_string(folder.join("mark")).ok()?;
        let parts = std::fs::read_dir(folder.join("parts")).ok()?;
        let id = |name: &str| u64::from_str_radix(name, 16).ok();
        let parts = parts.map(|part| id(part.ok()?.file_name().to_str()?));
        Some((id(mark.get(..16)?)?, parts.collect::<Option<_>>()?))
    };
    let disks = running(cluster)
        .map(|node| disk(node).ok_or(format!("the disk of node {node} has no store")));
    disks.collect()
}

/// Each part must be on the disks of so many stores which the log names, and which run.
pub fn have_copies(cluster: &Cluster, copies: usize) -> Result<(), String> {
    // First the log: what is written meanwhile is on the disks by then.
    let parts = parts(cluster)?;
    let disks = disks(cluster)?;
    for (id, part) in parts {
        let has = |store: &&u64| disks.get(store).is_some_and(|disk| disk.contains(&id));
        let found = part.holders.iter().filter(has).count();
        if found < copies {
            let (holders, size) = (&part.holders, part.size);
            return Err(format!(
                "{found} of the stores {holders:x?} have part {id:x}, of {size} bytes"
            ));
        }
    }
    Ok(())
}

/// On no disk may be anything that the log does not know, once nobody writes any more.
pub fn have_no_garbage(cluster: &Cluster) -> Result<(), String> {
    for (store, disk) in disks(cluster)? {
        let ids: Vec<u64> = disk.into_iter().collect();
        for some in ids.chunks(1000) {
            let parts = some.to_vec();
            let asked = Question::MayDelete(MayDelete { store, parts });
            let Reply::Disposals(disposals) = ask(cluster, &asked)? else {
                return Err("no disposals".to_owned());
            };
            // What was deleted lately, and what has an open ticket, stays for a while.
            let disposals = some.iter().zip(disposals.disposals);
            let garbage = disposals.filter(|(_, disposal)| disposal.may_delete);
            let garbage: Vec<_> = garbage.map(|(id, _)| format!("{id:x}")).collect();
            if !garbage.is_empty() {
                return Err(format!(
                    "store {store:016x} has what nobody needs: {garbage:?}"
                ));
            }
        }
    }
    Ok(())
}
