//! `raft-client lock name -- command...` (rule: a paused holder)

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{IsTerminal, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use rustix::process::Signal;
use rustix::time::{ClockId, clock_gettime};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use wire::ProcessGroup;
use wire::raft::ResultKind;

use super::output::{Output, interruption, key_command, output_of};
use crate::Client;
use crate::ClientError;
use client_library::basics::{duration, duration_up_to};

/// A query that only the key-value store answers with [`ANSWER`]. A program that answers anything, or repeats what it is asked,
/// does not know that sentence.
const QUESTION: &[u8] = b"LOCK";

/// The answer of every store that has locks.
const ANSWER: &[u8] =
    b"LOCK changes the state, so it is an entry and no query: send it as an entry";

/// The command finds the token here.
const TOKEN_VARIABLE: &str = "RAFT_LOCK_TOKEN";

/// How long to wait before trying again to get the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How often to check whether the last confirmed renewal is too old, and how soon to repeat one that failed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often the cluster may confirm the lock too late to start the command, before this client gives up.
const LATE_ANSWERS_MAX: u32 = 3;

/// The shortest `--ttl`: a new leader is found, and the command has time to end.
const TTL_MIN: Duration = Duration::from_secs(2);

/// The longest `--once-in`, which is the longest time that a key may live.
const ONCE_IN_MAX: Duration = Duration::from_secs(36_500 * 86_400);

/// Runs a command while this machine holds a lock, and so on one machine at a time
#[derive(Debug, Args)]
#[command(after_help = "\
The lock is a key of the key-value store: GET shows who holds it, and DELETE breaks it. It is renewed while the command \
runs. If that fails for too long, or the lock is lost, the command and its process group get SIGTERM. What is left of \
them when a quarter of --ttl has passed gets SIGKILL. So does all that the command leaves running when it ends, on Linux \
also in another group or session. Processes of another user cannot be killed: put sudo before raft-client, and not \
before the command.

The command runs in a process group of its own, so it cannot read from a terminal, and Ctrl-Z does nothing. Do not stop \
raft-client alone with kill -STOP: the command would go on without the lock.

A machine that was paused may go on writing for a moment after another one got the lock. What must be certain compares \
the number in RAFT_LOCK_TOKEN, and refuses any that is lower than one it has seen.

The exit code is that of the command, or 128 and the number of the signal that ended it. If the command did not run, or \
the lock was lost, the code is one of those of raft-client.

Examples:
  raft-client lock backup -- /opt/backup.sh
  raft-client lock deploy --wait 600 -- ./deploy production
  */10 3-5 * * * raft-client lock backup --once-in 12h -- /opt/backup.sh     # cron, on every machine")]
pub struct Lock {
    /// One word
    name: OsString,

    /// How soon another machine gets the lock after this one has died; at least 2s
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration)]
    ttl: Duration,

    /// Wait so long for the lock; without it, give up at once
    #[arg(long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,

    /// If the command runs now, or has succeeded within this time, on any machine: do nothing, and succeed. Only time in which the
    /// cluster has a leader counts
    #[arg(long, value_name = "TIME", conflicts_with = "wait",
          value_parser = |text: &str| duration_up_to(ONCE_IN_MAX, text))]
    once_in: Option<Duration>,

    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

/// A lock that this client was given.
struct HeldLock {
    token: String,
    /// When the last confirmed request for it was sent, as [`now`] says it.
    renewed_at: Cell<Duration>,
}

impl HeldLock {
    /// How long ago that was.
    fn age(&self) -> Duration {
        now().saturating_sub(self.renewed_at.get())
    }
}

impl Lock {
    /// Runs `raft-client lock`: gets the lock, runs the user's command while it renews the lock, and gives the lock back. With `--once-in`,
    /// the lock is kept for that time after a success, so that no other machine runs the command again. If the command fails, this process
    /// exits with the command's code.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        if self.ttl < TTL_MIN {
            let sentence = format!("--ttl is {:?}, and must be at least {TTL_MIN:?}", self.ttl);
            return Err(ClientError::Usage(sentence));
        }
        // A renewal never shortens a lock.
        if self.once_in.is_some_and(|time| time < self.ttl) {
            let sentence = "--once-in is shorter than --ttl, so the next run may have to wait for --ttl: name a shorter --ttl";
            let _ = writeln!(std::io::stderr(), "{sentence}");
        }
        // A lock is a key with a time to live (`ttl`), so the cluster must run a key-value store that supports expiry.
        client.wait_for_expiry_support().await?;
        Self::check_store_has_locks(client).await?;
        let held = match self.acquire_with_time_left(client).await {
            // Another machine runs the command now, or has run it within the time.
            Err(ClientError::Locked(_)) if self.once_in.is_some() => return Ok(Output::default()),
            held => held?,
        };
        // From here on a signal does not end this process before it has given the lock back.
        let interrupted = interruption()?;
        let command_result = match LockedCommand::start(&self.command, &held.token) {
            Ok(running) => self.supervise(client, &held, running, interrupted).await,
            Err(error) => Err(error),
        };
        let succeeded = command_result.as_ref().is_ok_and(ExitStatus::success);
        match self.once_in {
            Some(time) if succeeded => self.keep_after_success(client, &held, time).await?,
            // A lost lock is not given back: it is gone already, or it expires soon, because no renewal was confirmed.
            _ if matches!(command_result, Err(ClientError::LockLost(_))) => {}
            // An error is ignored, because the lock expires by itself.
            _ => drop(self.send(client, "UNLOCK", &[held.token.into()]).await),
        }
        let status = command_result?;
        // As in a shell, a signal counts as 128 and its number.
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        match code {
            Some(0) => Ok(Output::default()),
            // `Output` only has the exit codes of raft-client, and the caller wants that of the command.
            code => std::process::exit(code.unwrap_or(1)),
        }
    }

    /// Makes sure that the key-value store is there. Another program may take the commands for its own, and answer that all is
    /// well.
    async fn check_store_has_locks(client: &mut Client) -> Result<(), ClientError> {
        let reply = client.query(QUESTION.into(), false).await?;
        if reply.kind() == ResultKind::Rejected && reply.data == ANSWER {
            return Ok(());
        }
        Err(ClientError::Rejected(
            "There are no locks here: the key-value store keeps them, and this cluster has another program. Nothing was \
             written, and the command did not run. Name a cluster that has the key-value store: --endpoints, RAFT_ENDPOINTS"
                .to_owned(),
        ))
    }

    /// Sends a command of the key-value store about this lock.
    async fn send(
        &self,
        client: &mut Client,
        verb: &str,
        words: &[OsString],
    ) -> Result<(ResultKind, Bytes), ClientError> {
        let entry = key_command(verb, &self.name, words)?;
        let reply = client.put_entry(entry.into()).await?;
        Ok((reply.kind(), reply.data))
    }

    /// Acquires the lock, with at least half of its lifetime left. An answer may come late, as after an election. By then the lock may
    /// have expired and have another holder, so it is renewed before the command starts.
    async fn acquire_with_time_left(&self, client: &mut Client) -> Result<HeldLock, ClientError> {
        let deadline = Instant::now() + self.wait.unwrap_or_default();
        let (mut held, mut late_answers) = (self.acquire(client, deadline).await?, 0);
        while held.age() >= self.ttl / 2 {
            late_answers += 1;
            if late_answers == LATE_ANSWERS_MAX {
                let sentence = "the command did not run, because each answer took more than half of --ttl. Name a longer one";
                return Err(ClientError::TimedOut(sentence.to_owned()));
            }
            match self.renew(client, &held, self.ttl).await {
                Err(ClientError::LockLost(_)) => held = self.acquire(client, deadline).await?,
                renewed => renewed?,
            }
        }
        Ok(held)
    }

    /// Acquires a lock in the key-value store: sends LOCK until it is granted. While somebody else holds the lock, retries until
    /// `deadline`, and then fails with [`ClientError::Locked`]. If LOCK is refused although nobody holds the lock, retries
    /// at once, and fails with [`ClientError::Rejected`] if the same refusal comes twice.
    async fn acquire(
        &self,
        client: &mut Client,
        deadline: Instant,
    ) -> Result<HeldLock, ClientError> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let holder = format!("{} process {}", host.trim(), std::process::id());
        let mut last_refusal = None;
        loop {
            // The lifetime of the lock is counted from before the request, so we never think that it lasts longer than it does.
            let renewed_at = Cell::new(now());
            let words = [milliseconds(self.ttl), holder.clone().into()];
            let (kind, data) = self.send(client, "LOCK", &words).await?;
            // A granted LOCK returns the fencing token.
            let refusal = match token_in(kind, &data) {
                Err(ClientError::Rejected(refusal)) => refusal,
                result => {
                    return result.map(|token| HeldLock { token, renewed_at });
                }
            };
            if self.is_held(client).await? {
                if Instant::now() >= deadline {
                    return Err(ClientError::Locked(refusal));
                }
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            // A single refusal without a holder is no error: the lock may have ended between LOCK and `is_held`. The refusal has the
            // token of that holder, whose lock ends only once. So the same text a second time has another reason.
            if last_refusal.as_ref() == Some(&refusal) {
                return Err(ClientError::Rejected(refusal));
            }
            last_refusal = Some(refusal);
        }
    }

    /// Whether somebody holds the lock. A LOCK is also refused for other reasons, and then perhaps nobody does. Every lock
    /// ends. A key that does not end is no lock: somebody has given it a value, and it would stay in the way for ever.
    async fn is_held(&self, client: &mut Client) -> Result<bool, ClientError> {
        let (kind, left) = self.send(client, "TTL", &[]).await?;
        Ok(kind == ResultKind::Ok && left != "-1")
    }

    /// Lets the lock end after this time. [`ClientError::LockLost`] says that it is lost; after other errors it may be
    /// renewed again.
    async fn renew(
        &self,
        client: &mut Client,
        held: &HeldLock,
        time: Duration,
    ) -> Result<(), ClientError> {
        let words = [held.token.clone().into(), milliseconds(time)];
        let sent_at = now();
        let (kind, data) = self.send(client, "RENEW", &words).await?;
        match token_in(kind, &data) {
            Err(ClientError::Rejected(sentence)) => Err(ClientError::LockLost(sentence)),
            renewed => renewed.map(|_| held.renewed_at.set(sent_at)),
        }
    }

    /// For `raft-client lock --once-in`: after the user's command has succeeded, lets the lock expire `time` from now, so that no
    /// machine runs the command again within that time. Retries after an error, unless the lock is lost or may have expired:
    /// `held.age()` is the time since its last confirmed renewal, and `self.ttl` is its lifetime.
    async fn keep_after_success(
        &self,
        client: &mut Client,
        held: &HeldLock,
        time: Duration,
    ) -> Result<(), ClientError> {
        let reason = loop {
            match self.renew(client, held, time).await {
                Ok(()) => return Ok(()),
                Err(ClientError::LockLost(reason)) => break reason,
                Err(error) if held.age() >= self.ttl => break error.to_string(),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        // With any other exit code, the caller would think that the command has not run.
        Err(ClientError::LockLost(format!(
            "it has succeeded, but the cluster has not confirmed that, so it may run again within --once-in: {reason}"
        )))
    }

    /// Waits until the user's command exits, and renews the distributed lock meanwhile. If this process gets a signal
    /// (`interrupted`), sends SIGTERM to the command, and goes on waiting. If the lock is lost, the command gets SIGTERM, and a
    /// little later SIGKILL.
    async fn supervise(
        &self,
        client: &mut Client,
        held: &HeldLock,
        mut running: LockedCommand,
        interrupted: impl Future<Output = ()>,
    ) -> Result<ExitStatus, ClientError> {
        let renewing = self.renew_until_lost(client, held);
        tokio::pin!(renewing, interrupted);
        let mut is_interrupted = false;
        let lock_lost = loop {
            tokio::select! {
                status = running.ended() => return status,
                error = &mut renewing => break error,
                () = &mut interrupted, if !is_interrupted => {
                    is_interrupted = true;
                    running.terminate();
                }
            }
        };
        running.terminate();
        // The command gets a quarter of the lock's lifetime to exit, but no time beyond the expiry of the lock.
        let lock_time_left = self.ttl.saturating_sub(held.age());
        let _ = timeout(lock_time_left.min(self.ttl / 4), running.ended()).await;
        // SIGKILL for the whole process group.
        running.group.end();
        Err(lock_lost)
    }

    /// Renews the lock after each quarter of its lifetime (`ttl`). Only returns when the cluster says that the lock is lost, or when no
    /// renewal was confirmed for three quarters of the lifetime. The last quarter is left for ending the user's command.
    async fn renew_until_lost(&self, client: &mut Client, held: &HeldLock) -> ClientError {
        let time_limit = self.ttl / 4 * 3;
        // `held.age()` is the time since the last confirmed renewal was sent. It is polled, because each renewal resets it.
        let watchdog = async {
            while held.age() < time_limit {
                sleep(POLL_INTERVAL).await;
            }
            ClientError::LockLost(format!(
                "no node has confirmed a renewal for {time_limit:?}"
            ))
        };
        let renewals = async {
            // One renewal that hangs must leave time for another attempt.
            client.options.timeout = client.options.timeout.min(self.ttl / 4);
            loop {
                // After a failure the renewal is overdue. It is repeated soon, until the watchdog gives up.
                let due_in = (self.ttl / 4).saturating_sub(held.age());
                sleep(due_in.max(POLL_INTERVAL)).await;
                if let Err(lost @ ClientError::LockLost(_)) =
                    self.renew(client, held, self.ttl).await
                {
                    return lost;
                }
            }
        };
        tokio::select! {
            lost = watchdog => lost,
            lost = renewals => lost,
        }
    }
}

/// A time as the key-value store reads it.
fn milliseconds(time: Duration) -> OsString {
    // The store refuses 0.
    format!("{}ms", time.as_millis().max(1)).into()
}

/// Reads the token in the answer to a LOCK or RENEW. [`ClientError::Rejected`] has the sentence of a refusal.
fn token_in(kind: ResultKind, data: &Bytes) -> Result<String, ClientError> {
    let text = String::from_utf8_lossy(data).into_owned();
    match kind {
        ResultKind::Ok => Ok(text),
        _ => output_of(kind, data, Output::line).and(Err(ClientError::Rejected(text))),
    }
}

/// The command, with all that it has started. What it leaves behind ends with it.
struct LockedCommand {
    group: ProcessGroup,
    /// Told when a process ends that this one has started.
    child_ended: unix::Signal,
}

impl LockedCommand {
    /// Starts the user's command (`words`) in a process group of its own, with the fencing `token` of the lock in its environment.
    fn start(words: &[OsString], token: &str) -> Result<Self, ClientError> {
        // Ctrl-Z would suspend this process, which renews the lock, while the command runs on. Registering a handler disables
        // that: tokio keeps the handler even after the `drop`.
        drop(signal(SignalKind::from_raw(Signal::TSTP.as_raw())).map_err(io_error)?);
        // Listens for SIGCHLD before the start, so that the exit of the command cannot be missed.
        let child_ended = signal(SignalKind::child()).map_err(io_error)?;
        // The command is in a background process group. If it read from the terminal, SIGTTIN would suspend it for ever.
        let stdin = if std::io::stdin().is_terminal() {
            Stdio::null()
        } else {
            Stdio::inherit()
        };
        let group = ProcessGroup::start(words, |command| {
            command.env(TOKEN_VARIABLE, token).stdin(stdin);
        });
        let group = group.map_err(|error| {
            let program = words.first().map_or("".as_ref(), OsString::as_os_str);
            ClientError::Io(format!("{} cannot be started: {error}", program.display()))
        })?;
        Ok(Self { group, child_ended })
    }

    /// Waits until the command has ended.
    async fn ended(&mut self) -> Result<ExitStatus, ClientError> {
        loop {
            if let Some(status) = self.group.try_wait().map_err(io_error)? {
                return Ok(status);
            }
            self.child_ended.recv().await;
        }
    }

    /// Asks the command to end. A process that is stopped takes the signal when it goes on.
    fn terminate(&self) {
        for signal in [Signal::TERM, Signal::CONT] {
            self.group.signal(signal);
        }
    }
}

/// The time by a clock that, unlike [`Instant`] on Linux, also runs while the machine sleeps.
fn now() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    clock_gettime(CLOCK).try_into().unwrap_or_default()
}

fn io_error(error: std::io::Error) -> ClientError {
    ClientError::Io(format!("the command cannot be watched: {error}"))
}
