//! The command line: global options, and one verb per file.
//!
//! A verb makes one call of the [`Client`] and turns the answer into an [`Output`]. Only `main` reads the arguments
//! of the process and writes to its streams, except for verbs that print while they run.

use std::ffi::OsString;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};

use crate::ClientError;
use crate::Credentials;
use crate::parse_endpoints;
use crate::{Client, Options};
use crate::{exit_codes, shell_files};
use client_library::basics::duration;

mod arguments;
pub mod bench;
pub mod cas;
pub mod check;
pub mod credentials;
mod data_directory;
pub mod delete;
pub mod entry;
pub mod get;
pub mod health;
pub mod incr;
pub mod leader;
pub mod leave;
pub mod list;
pub mod lock;
mod output;
pub mod put;
pub mod query;
pub mod recover;
pub mod secure;
pub mod set_date;
pub mod setex;
pub mod skip;
pub mod snapshot;
pub mod status;
mod story;
pub mod top;
pub mod transfer;
pub mod ttl;
pub mod watch;

pub use output::Output;

/// The endpoint when none is given.
pub const ENDPOINTS_DEFAULT: &str = "127.0.0.1:6004";

const EXAMPLES: &str = "\
Examples:
  raft-client PUT pizzatoppings peporoni peppr cheddar anchoves onn it
  raft-client GET pizzatoppings
  raft-client DELETE pizzatoppings
  raft-client --story PUT pizza cheddar
  raft-client CAS door open shut
  raft-client INCR visitors
  raft-client SETEX oven 30m preheated
  raft-client TTL oven
  raft-client lock backup -- /opt/backup.sh
  raft-client LIST pizza
  raft-client WATCH pizza
  raft-client PUT picture --stdin < picture.png
  raft-client entry any words that your state machine understands
  raft-client query any words that your state machine answers
  raft-client status
  raft-client top
  docker kill $(raft-client leader)
  raft-client health
  raft-client leave worker-3
  raft-client transfer worker-2
  raft-client skip 4711
  raft-client set-date
  raft-client snapshot save pizza.snapshot
  raft-client recover
  raft-client secure init --data /var/lib/leeky-raft
  raft-client secure token
  raft-client credentials create shop --credentials /var/lib/leeky-raft
  raft-client credentials revoke shop --credentials /var/lib/leeky-raft
  raft-client check -- python3 jobs.py
  raft-client bench put --duration 30s
  raft-client --endpoints 127.0.0.1,127.0.0.2:6004 --timeout 10s GET pizzatoppings";

/// The client of Leeky Raft.
///
/// Puts entries into the replicated log and queries the replicated state machine. Any node will do: the client finds
/// the leader. Verbs may be written in capitals. Flags stand before or after the words of a verb, and everything after `--` is a
/// word. From its first word to its last one, a value is stored as it is, whatever looks like a flag there.
#[derive(Debug, Parser)]
#[command(name = "raft-client", version = config::version(), arg_required_else_help = true)]
#[command(after_help = format!("{EXAMPLES}\n\n{}\n\nExit codes:\n{}", shell_files::HELP, exit_codes::help()))]
pub struct CommandLine {
    /// The nodes: host[:port], separated by commas; a name may have many addresses
    #[arg(long, global = true, value_name = "HOSTS", env = "RAFT_ENDPOINTS")]
    #[arg(default_value = ENDPOINTS_DEFAULT)]
    endpoints: String,

    /// The time limit for a request with all its retries: 5, 5s, 500ms. A WATCH has no limit while it waits for changes
    #[arg(long, global = true, value_name = "TIME", default_value = "5s")]
    #[arg(value_parser = duration)]
    timeout: Duration,

    /// For a secure cluster: a file that `credentials create` has made, or the data directory of a node
    #[arg(long, global = true, value_name = "PATH", env = "RAFT_CREDENTIALS")]
    credentials: Option<OsString>,

    /// Also tell the life of the entry that the verb writes: each step, and when it happened. Stands before the verb
    #[arg(long)]
    story: bool,

    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Put(put::Put),
    Get(get::Get),
    Delete(delete::Delete),
    Cas(cas::Cas),
    Incr(incr::Incr),
    Setex(setex::Setex),
    Ttl(ttl::Ttl),
    Lock(lock::Lock),
    List(list::List),
    Watch(watch::Watch),
    Entry(entry::Entry),
    Query(query::Query),
    Status(status::Status),
    Top(top::Top),
    Leader(leader::Leader),
    Health(health::Health),
    Leave(leave::Leave),
    Transfer(transfer::Transfer),
    Skip(skip::Skip),
    SetDate(set_date::SetDate),
    Snapshot(snapshot::Snapshot),
    Recover(recover::Recover),
    Secure(secure::Secure),
    Credentials(credentials::Credentials),
    Check(check::Check),
    Bench(bench::Bench),
}

/// A verb at work. Its code is built into this library, and not once more into each program that calls it.
type Running<'a> = Pin<Box<dyn Future<Output = Result<Output, ClientError>> + 'a>>;

impl CommandLine {
    /// Reads the arguments of the process, the program's name first.
    ///
    /// # Errors
    /// The error of clap; `--help` and `--version` also end with one.
    pub fn read(arguments: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        Self::try_parse_from(arguments::in_order(Self::command(), arguments))
    }

    /// Where the credential is. An empty text is none, as for the endpoints.
    fn credentials(&self) -> Option<&Path> {
        let path = self.credentials.as_ref().filter(|path| !path.is_empty());
        path.map(Path::new)
    }

    /// Makes the client that the options `--endpoints`, `--timeout` and `--credentials` describe. Nothing is connected yet.
    ///
    /// # Errors
    /// [`ClientError::Usage`] for malformed endpoints, [`ClientError::Io`] for a credential that cannot be used.
    pub fn client(&self) -> Result<Client, ClientError> {
        let endpoints = match self.endpoints.trim() {
            // Compose files unset a variable by setting it to an empty text.
            "" => ENDPOINTS_DEFAULT,
            endpoints => endpoints,
        };
        Ok(Client::new(Options {
            endpoints: parse_endpoints(endpoints)?,
            timeout: self.timeout,
            credentials: match self.credentials() {
                Some(path) => Credentials::read(path)?,
                None => Credentials::default(),
            },
        }))
    }

    /// Runs the subcommand that the user has given, and returns what is to be printed.
    ///
    /// # Errors
    /// The error of the call.
    pub fn run<'a>(&'a self, client: &'a mut Client) -> Running<'a> {
        Box::pin(async move {
            let mut output = match &self.verb {
                Verb::Put(put) => put.run(client).await,
                Verb::Get(get) => get.run(client).await,
                Verb::Delete(delete) => delete.run(client).await,
                Verb::Cas(cas) => cas.run(client).await,
                Verb::Incr(incr) => incr.run(client).await,
                Verb::Setex(setex) => setex.run(client).await,
                Verb::Ttl(ttl) => ttl.run(client).await,
                Verb::Lock(lock) => lock.run(client).await,
                Verb::List(list) => list.run(client).await,
                Verb::Watch(watch) => watch.run(client).await,
                Verb::Entry(entry) => entry.run(client).await,
                Verb::Query(query) => query.run(client).await,
                Verb::Status(status) => status.run(client).await,
                Verb::Top(top) => top.run(client).await,
                Verb::Leader(leader) => leader.run(client).await,
                Verb::Health(health) => health.run(client).await,
                Verb::Leave(leave) => leave.run(client).await,
                Verb::Transfer(transfer) => transfer.run(client).await,
                Verb::Skip(skip) => skip.run(client).await,
                Verb::SetDate(set_date) => set_date.run(client).await,
                Verb::Snapshot(snapshot) => snapshot.run(client).await,
                Verb::Recover(recover) => recover.run(client).await,
                Verb::Secure(secure) => secure.run(client).await,
                Verb::Credentials(credentials) => credentials.run(client, self.credentials()).await,
                Verb::Check(check) => check.run().await,
                Verb::Bench(bench) => bench.run(client).await,
            }?;
            if self.story {
                story::add(client, &mut output).await;
            }
            Ok(output)
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use bytes::Bytes;
    use client_library::basics::duration_up_to;
    use wire::raft::ResultKind;

    use super::output::{key, output_of, shown};
    use super::*;

    fn read(line: &str) -> CommandLine {
        let words = format!("raft-client {line}");
        CommandLine::read(words.split(' ').map(OsString::from)).unwrap()
    }

    #[test]
    fn the_command_line_is_consistent() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn verbs_may_be_capitals_and_options_stand_anywhere() {
        for line in [
            "PUT k v",
            "Put k v",
            "--timeout 1 PUT k v",
            "--endpoints=a PUT k v",
        ] {
            assert!(matches!(read(line).verb, Verb::Put(_)), "{line}");
        }
        assert_eq!(
            read("GET k --timeout 500ms").timeout,
            Duration::from_millis(500)
        );
        assert_matches!(read("--endpoints PUT GET PUT").verb, Verb::Get(_));
        assert_matches!(read("BENCH GET --stale").verb, Verb::Bench(_));
    }

    #[test]
    fn the_words_of_a_value_are_taken_as_they_are() {
        let entry = |line: &str| match read(line).verb {
            Verb::Put(put) => String::from_utf8(put.entry().unwrap()).unwrap(),
            Verb::Entry(entry) => String::from_utf8(entry.bytes().unwrap()).unwrap(),
            Verb::Cas(cas) => String::from_utf8(cas.entry().unwrap()).unwrap(),
            Verb::Incr(incr) => String::from_utf8(incr.entry().unwrap()).unwrap(),
            Verb::Setex(setex) => String::from_utf8(setex.entry().unwrap()).unwrap(),
            Verb::List(list) => String::from_utf8(list.query().unwrap()).unwrap(),
            Verb::Watch(watch) => String::from_utf8(watch.query().unwrap()).unwrap(),
            _ => panic!("{line}"),
        };
        assert_eq!(
            entry("PUT k peporoni peppr onn it"),
            "PUT k peporoni peppr onn it"
        );
        assert_eq!(
            entry("put K V --weird --timeout 3 -h"),
            "PUT K V --weird --timeout 3 -h"
        );
        assert_eq!(entry("PUT k -1"), "PUT k -1");
        assert_eq!(entry("PUT k x --ttl 5"), "PUT k x --ttl 5");
        assert_eq!(entry("setex k 5m a -- --ttl"), "SETEX k 5m a -- --ttl");
        assert_eq!(entry("PUT k a  b"), "PUT k a  b");
        assert_eq!(entry("PUT k a -- b"), "PUT k a -- b");
        assert_eq!(entry("entry INCR x -y"), "INCR x -y");
        assert_eq!(entry("cas k -1 -2 --timeout 3"), "CAS k -1 -2");
        assert_eq!(entry("CAS k \" "), "CAS k \"\\\"\" \"\"");
        assert_eq!(entry("INCR k"), "INCR k");
        assert_eq!(entry("INCR k -5"), "INCR k -5");
        assert_eq!(entry("LIST"), "LIST");
        assert_eq!(entry("list piz --stale"), "LIST piz");
        assert_eq!(entry("LIST --after z"), "LIST after z");
        assert_eq!(entry("WATCH"), "WATCH");
        assert_eq!(entry("watch piz --from 7 --json"), "WATCH piz");
        assert_eq!(entry("LIST piz --after pizza"), "LIST piz after pizza");
    }

    #[test]
    fn what_is_no_key_is_refused_here() {
        for word in ["two words", "", "tab\tbed", "new\nline"] {
            assert!(key(OsStr::new(word)).is_err(), "{word:?}");
        }
        assert!(key(OsStr::from_bytes(b"\xff\xfe")).is_ok());
    }

    #[test]
    fn times_as_people_write_them() {
        assert_eq!(duration("5"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("5m"), Ok(Duration::from_secs(300)));
        for wrong in [
            "", "0", "-1", "s", "5min", "nan", "inf", "1e9", "3601", "2h",
        ] {
            assert!(duration(wrong).is_err(), "{wrong:?}");
        }
        let days = Duration::from_secs(7 * 86_400);
        assert_eq!(duration_up_to(days, "7d"), Ok(days));
        assert!(duration_up_to(days, "169h").is_err());
    }

    #[test]
    fn every_verb_has_an_example() {
        for verb in CommandLine::command().get_subcommands() {
            let used = |line: &str| {
                let words: Vec<&str> = line.split([' ', '(', ')']).collect();
                words.windows(2).any(|pair| {
                    pair[0] == "raft-client" && pair[1].eq_ignore_ascii_case(verb.get_name())
                })
            };
            assert!(EXAMPLES.lines().any(used), "{}", verb.get_name());
            let own = verb
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(own.lines().any(used), "{} --help", verb.get_name());
        }
    }

    /// clap wraps the help to the terminal. A text that is wrapped already would get lines with single words.
    #[test]
    fn no_help_breaks_a_sentence_by_hand() {
        let mut commands = vec![CommandLine::command()];
        while let Some(command) = commands.pop() {
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            let broken = help
                .lines()
                .find(|line| line.starts_with(char::is_lowercase));
            assert_eq!(broken, None, "{}", command.get_name());
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn a_result_of_an_unknown_kind_is_no_success() {
        let none = Bytes::new();
        assert!(output_of(ResultKind::Unspecified, &none, Output::line).is_err());
        assert!(output_of(ResultKind::AlreadyApplied, &none, Output::line).is_err());
    }

    #[test]
    fn a_line_ends_behind_bytes_only_where_a_person_reads_them() {
        for (bytes, file, terminal) in [
            (&b"v"[..], &b"v"[..], &b"v\n"[..]),
            (b"v\n", b"v\n", b"v\n"),
            (b"", b"", b"\n"),
            (b"\0\xff", b"\0\xff", b"\0\xff\n"),
        ] {
            assert_eq!(shown(bytes, false), file);
            assert_eq!(shown(bytes, true), terminal);
        }
    }
}
