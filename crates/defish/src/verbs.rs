//! The command line. Files go through S3, as any client sends them; the rest is asked of the index.

mod delete;
mod get;
mod held;
mod keys;
mod leave;
mod put;
mod remote;
mod rescue;
mod retry;
mod status;
mod transfer;

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use raft_client::Credentials;

use crate::health::Health;
use crate::index::{IndexClient, IndexError, raft_client};
use crate::serve::PORT;

/// What `defish --help` ends with.
pub const EXAMPLES: &str = "\
Examples:
  defish keys create me --role admin
  defish put cat.jpg photos/cat.jpg
  defish get photos/cat.jpg again.jpg
  defish ls photos/
  defish ls photos/cat.jpg
  defish delete photos/cat.jpg
  defish store node-2
  defish status
  defish leave node-2
  defish rescue /mnt/old-disk ./files";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Store a file: put LOCAL BUCKET/NAME
    Put(put::Put),
    /// Fetch a file: get BUCKET/NAME LOCAL
    Get {
        /// Its bucket and its name
        remote: String,
        /// Where to write it: a file or a folder; - or /dev/stdout is standard output
        local: PathBuf,
        #[command(flatten)]
        s3: remote::Options,
    },
    /// Remove a file
    ///
    /// As in S3, this succeeds if there is no such file, and only warns. It takes no folder or pattern: for those, use
    /// `aws s3 rm --recursive`.
    #[command(alias = "rm")]
    Delete {
        /// Its bucket and its name
        remote: String,
        #[command(flatten)]
        s3: remote::Options,
    },
    /// Say which nodes hold a file, or list a folder, a bucket, or all buckets
    Ls {
        /// BUCKET/NAME, BUCKET/FOLDER/, BUCKET, or nothing
        #[arg(default_value = "", hide_default_value = true)]
        remote: String,
        /// List the files of all buckets whose last copy has failed its check, or was on a disk that is gone
        #[arg(long, conflicts_with = "remote")]
        damaged: bool,
        /// List the damaged files, and those whose holders are all away. The latter are readable again when a holder is back
        #[arg(long, conflicts_with_all = ["remote", "damaged"])]
        unreadable: bool,
        /// List the files that cannot be read if one more zone fails: their holders that answer are all in one zone
        #[arg(long, conflicts_with_all = ["remote", "damaged", "unreadable"])]
        in_one_zone: bool,
        #[command(flatten)]
        raft: Raft,
    },
    /// List the files that a node holds
    Store {
        /// The name of the node
        node: String,
        #[command(flatten)]
        raft: Raft,
    },
    /// Say how many files there are, how many copies are short, which nodes are away, and what to do
    Status {
        #[command(flatten)]
        options: status::Options,
        #[command(flatten)]
        raft: Raft,
    },
    /// Empty a node, so that it can be stopped for good
    ///
    /// This goes on if you stop waiting. What a node held that does not answer is copied at once, and then the node is forgotten.
    Leave {
        /// The name of the node
        node: String,
        /// It stays after all
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        raft: Raft,
    },
    /// Write the files on the disks that are left of a cluster under their names, without a cluster
    Rescue {
        /// The data directories of the nodes, or their folders of files
        #[arg(required = true, value_name = "DISK")]
        disks: Vec<PathBuf>,
        /// Where the files go
        out: PathBuf,
        /// Only save the copies of the files whose BUCKET/NAME starts with PREFIX, unchanged, so that OUT can serve as a DISK later
        #[arg(long, value_name = "PREFIX")]
        copies_of: Vec<String>,
    },
    /// Make, list and revoke the keys with which clients sign their requests
    Keys {
        #[command(subcommand)]
        verb: keys::Verb,
        #[command(flatten)]
        raft: Raft,
    },
}

/// Where the index is asked.
#[derive(Debug, Args)]
pub struct Raft {
    /// The nodes, each with or without a port, separated by commas
    #[arg(long, global = true, value_name = "HOSTS", env = "RAFT_ENDPOINTS")]
    #[arg(default_value = "127.0.0.1:6004")]
    endpoints: String,
    /// For a secure cluster: a file of `raft-client credentials create`, or the data directory of a node
    #[arg(long, global = true, value_name = "PATH", env = "RAFT_CREDENTIALS")]
    credentials: Option<OsString>,
}

impl Raft {
    async fn index(&self) -> Result<IndexClient> {
        // An empty variable is none.
        let credentials = match self.credentials.as_ref().filter(|it| !it.is_empty()) {
            Some(path) => Credentials::read(Path::new(path))?,
            None => Credentials::default(),
        };
        let index = IndexClient::new(raft_client(&self.endpoints, credentials)?, None);
        let stores = match index.stores().await {
            Err(error) if self.endpoints.contains(&format!(":{PORT}")) => anyhow::bail!(
                "{PORT} is the port of S3, and this command asks the log: name port 6004 in --endpoints or RAFT_ENDPOINTS. {error}"
            ),
            // Every version of the file store answers this question.
            Err(IndexError::Refused(refusal)) => anyhow::bail!(
                "this cluster does not run the file store, and nothing was changed. Check RAFT_ENDPOINTS, or start a new cluster with \
                 --serve defish. Its program has answered {:?}",
                refusal.sentence
            ),
            stores => stores?,
        };
        anyhow::ensure!(
            !stores.is_empty(),
            "no store has started yet: `raft-client status` says what the cluster waits for"
        );
        Ok(index)
    }
}

/// Runs a verb.
pub fn run(verb: Verb) -> Result<()> {
    let mut threads = tokio::runtime::Builder::new_current_thread();
    let runtime = threads.enable_all().build().context("cannot start")?;
    let result = runtime.block_on(perform(verb));
    // Does not wait for name lookups that are still running.
    runtime.shutdown_background();
    // A reader that closes the output, such as `head`, is not an error.
    match result.as_ref().map_err(|it| it.downcast_ref::<io::Error>()) {
        Err(Some(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        _ => result,
    }
}

/// Runs one subcommand (`verb`) of the `defish` command line. `s3` and `raft` are its connection options: files are transferred
/// through the S3 port, and the administrative commands use the file index through Raft.
async fn perform(verb: Verb) -> Result<()> {
    match verb {
        Verb::Put(put) => put.run().await,
        Verb::Get { remote, local, s3 } => get::run(&s3.open()?, &remote, &local).await,
        Verb::Delete { remote, s3 } => delete::run(&s3.open()?, &remote).await,
        Verb::Ls { damaged, raft, .. } if damaged => {
            held::print_bad_files(&raft.index().await?, Health::is_lost).await
        }
        Verb::Ls {
            unreadable, raft, ..
        } if unreadable => held::print_bad_files(&raft.index().await?, Health::is_unreadable).await,
        Verb::Ls {
            in_one_zone, raft, ..
        } if in_one_zone => held::print_in_one_zone(&raft.index().await?).await,
        Verb::Ls { remote, raft, .. } => held::ls(&raft.index().await?, &remote).await,
        Verb::Store { node, raft } => held::print_files(&raft.index().await?, &node).await,
        Verb::Leave { node, undo, raft } => leave::run(&raft.index().await?, &node, undo).await,
        Verb::Status { options, raft } => status::run(&raft.index().await?, options).await,
        // Recovers files from the disks of nodes, without any cluster.
        Verb::Rescue {
            disks,
            out,
            copies_of,
        } => {
            // Other users cannot read a node's files, so they must not read the rescued ones either.
            config::create_only_private_files();
            match copies_of.is_empty() {
                true => rescue::run(&disks, &out),
                false => rescue::save_copies(&disks, &out, &copies_of),
            }
        }
        Verb::Keys { verb, raft } => keys::run(raft.index().await?, verb).await,
    }
}

/// A name as it is. Only characters that would end the line, or steer the terminal, are written like `\n`.
fn printable(name: &str) -> String {
    let text = |it: char| match it.is_control() {
        true => it.escape_debug().to_string(),
        false => it.to_string(),
    };
    name.chars().map(text).collect()
}
