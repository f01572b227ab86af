//! A process that ends all that a program has started, also what has left the program's group and session.
//!
//! ```text
//! caller -> first guard -> second guard -> program -> ...
//! ```
//!
//! A process whose parent ends gets the nearest guard above it as its new parent. So a guard never needs to remember
//! anybody: it kills its own children, gets their children, and goes on until there are none. Nobody else can have the number
//! of a child, because the guard has not waited for it yet.
//!
//! There are two guards because one may be killed, too. If it is the second, the first one ends the program. If it is the
//! first, the second one notices, just as the first one notices that the caller has ended: a pipe has no reader any more.
//!
//! The first guard leads the group of the program. `kill 0` in the program may kill that guard, and the second one has a group of
//! its own.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, PipeReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fs, process, thread};

use rustix::io::{Errno, ioctl_fionread};
use rustix::process::{
    Pid, Signal, WaitId, WaitOptions, getpid, kill_process, kill_process_group,
    set_child_subreaper, wait, waitid,
};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind, signal};

use super::{PEEK, command};

/// The first argument of a guard.
const GUARD_FLAG: &str = "--guard-of-a-program";

/// The process group that the first guard is told: the program has none yet.
pub(super) const NO_GROUP: i32 = 0;

/// This program, whatever has become of its file since it was started.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// How often to look whether a guard has begun, or whether a child that was killed has ended.
const PAUSE: Duration = Duration::from_millis(1);

/// The same when a child does not end, because it waits for a disk or belongs to another user.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// They do not end or stop a guard. A program that leads another group than the first guard's gets them from the second one.
const FORWARDED_SIGNALS: [Signal; 11] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::TERM,
    Signal::CONT,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
];

/// Whether `main` of this process begins with [`begin_if_asked`].
static CAN_BE_GUARD: AtomicBool = AtomicBool::new(false);

/// Called at the beginning of `main`. This executable can start a copy of itself as a *guard*: a process that runs a child program,
/// and kills it when the guard's parent ends. If this process was started as a guard, this does that work, and exits as the child did.
/// Otherwise it returns.
///
/// The arguments of a guard are [`GUARD_FLAG`], the path of a pipe to its parent, a process group id, and the child's command line.
pub(super) fn begin_if_asked() {
    // This `main` understands the flag, so this process may start copies of itself as guards.
    CAN_BE_GUARD.store(true, Ordering::Relaxed);
    let mut args = env::args_os().skip(1);
    if args.next().is_none_or(|word| word != GUARD_FLAG) {
        return;
    }
    let (report_path, group) = (args.next(), args.next());
    let group = group.and_then(|number| number.to_str()?.parse().ok());
    let argv: Vec<OsString> = args.collect();
    let report_path = report_path.unwrap_or_default();
    match guard(&report_path, group.unwrap_or(NO_GROUP), &argv) {
        Ok(status) => exit_like(status),
        Err(error) => {
            let _ = writeln!(io::stderr(), "the guard of {argv:?} cannot work: {error}");
            process::exit(1);
        }
    }
}

/// Whether this process can start guards, and `/proc` shows them.
pub(super) fn is_possible() -> bool {
    let own = process::id().to_string();
    let is_shown = || fs::read_link("/proc/self").is_ok_and(|shown| *shown == *own);
    CAN_BE_GUARD.load(Ordering::Relaxed) && is_shown()
}

/// Starts a copy of our own executable as a *guard*: a process that runs the command line `argv` as its child, exits as the child
/// does, and kills all its descendants when the returned pipe (`lifeline`) is closed. `set_up` sets directory, environment and
/// standard streams. `group` is the process group for the child. With [`NO_GROUP`], the guard starts a second guard in between, in
/// case one is killed.
///
/// Waits until the guard reports through the pipe whether the child could be started: 0, or an `errno`.
pub(super) fn start(
    group: i32,
    argv: &[impl AsRef<OsStr>],
    set_up: impl FnOnce(&mut Command),
) -> io::Result<(Child, PipeReader)> {
    let (lifeline, report) = io::pipe()?;
    // The guard opens the writing end by this path, so the program does not inherit it.
    let report_path = format!("/proc/{}/fd/{}", process::id(), report.as_raw_fd());
    // The flag `GUARD_FLAG` makes `main` act as a guard. `arg0` keeps our name in `ps`.
    let mut command = Command::new(THIS_PROGRAM);
    command
        .arg0(env::args_os().next().unwrap_or_default())
        .args([GUARD_FLAG, &report_path, &group.to_string()])
        .args(argv)
        .process_group(0);
    set_up(&mut command);
    let guard = command.spawn()?;
    wait_for_report(guard, lifeline)
}

/// Waits until a `guard` process that was just spawned reports through the pipe `lifeline` whether it could start its child program:
/// 0, or an `errno`. If it could, gives both arguments back.
fn wait_for_report(mut guard: Child, mut lifeline: PipeReader) -> io::Result<(Child, PipeReader)> {
    // Poll, because a blocking read would hang if the guard died: this process still has the writing end open.
    loop {
        // The guard may end right after its report. So first look whether it has ended, and then whether the pipe has bytes.
        let end = waitid(WaitId::Pid(Pid::from_child(&guard)), PEEK)?;
        if ioctl_fionread(&lifeline)? > 0 {
            break;
        }
        match end {
            None => thread::sleep(PAUSE),
            // A child that at once kills its own process group kills the guard, too, before the report. The child did start, so this
            // is a success.
            Some(end) if end.terminating_signal().is_some() => return Ok((guard, lifeline)),
            Some(_) => {
                let status = guard.wait()?;
                return Err(io::Error::other(format!("its guard ended ({status})")));
            }
        }
    }
    let mut code = [0; size_of::<i32>()];
    lifeline.read_exact(&mut code)?;
    match i32::from_ne_bytes(code) {
        0 => Ok((guard, lifeline)),
        code => {
            guard.wait()?;
            Err(io::Error::from_raw_os_error(code))
        }
    }
}

/// The main function of a *guard*, a process that keeps a child program from outliving the guard's parent. Starts the child (`argv`),
/// forwards signals to it, and waits until the child ends or the parent closes its pipe. Then kills all remaining descendants, and
/// returns the child's exit status.
///
/// There are two guards, in case one is killed: the first, with [`NO_GROUP`], starts the second, which starts the program in `group`,
/// the process group of the first. `report` is the path of the pipe to the parent, which gets the `errno` of the start, or 0.
#[tokio::main(flavor = "current_thread")]
async fn guard(report: &OsStr, group: i32, argv: &[OsString]) -> io::Result<ExitStatus> {
    let mut to_parent = pipe::OpenOptions::new().open_sender(report)?;
    let dev_null = File::options().read(true).write(true).open("/dev/null")?;
    // A process below this one whose parent ends becomes a child of this one, so none can escape.
    set_child_subreaper(Some(getpid()))?;
    let child_ended = signal(SignalKind::child())?;
    // Install the handlers before the child starts, so that these signals cannot end the guard.
    let mut handlers = Vec::new();
    // Under `nohup`, the program must inherit that SIGHUP is ignored.
    let stays_ignored = |it| it == Signal::HUP && crate::ignores_signal(it) == Some(true);
    for number in FORWARDED_SIGNALS
        .into_iter()
        .filter(|it| !stays_ignored(*it))
    {
        handlers.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
    }
    let own_pid = getpid().as_raw_nonzero().get();
    let started = match group {
        NO_GROUP => start(own_pid, argv, |_| ()).map(|(guard, lifeline)| (guard, Some(lifeline))),
        group => command(argv)
            .and_then(|mut command| command.process_group(group).spawn())
            .map(|program| (program, None)),
    };
    let errno_of = |error: &io::Error| error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error());
    let code = started.as_ref().err().map_or(0, errno_of);
    // If the parent has ended, this fails, and `wait_for_child` notices that below.
    let _ = to_parent.write_all(&code.to_ne_bytes()).await;
    // `_lifeline` must stay open: the second guard kills the program when it closes.
    let Ok((child, _lifeline)) = started else {
        // The parent reports the error. This is the status of exit code 1.
        return Ok(ExitStatus::from_raw(1 << 8));
    };
    // The guard has inherited the program's input and output. While it keeps them open, nobody sees that the program has closed them.
    let _ = dup2_stdin(&dev_null);
    let _ = dup2_stdout(&dev_null);
    let _ = dup2_stderr(&dev_null);
    let child = Pid::from_child(&child);
    forward_signals(handlers, child);
    let status = wait_for_child(child, child_ended, &to_parent).await;
    let status_if_killed = kill_all_children(child);
    // If the child's status was never seen, report it as killed.
    let killed = || ExitStatus::from_raw(Signal::KILL.as_raw());
    Ok(status.or(status_if_killed).unwrap_or_else(killed))
}

/// Starts tasks that send each signal that these `handlers` receive on to the process group of `child`.
fn forward_signals(handlers: Vec<(Signal, unix::Signal)>, child: Pid) {
    for (number, mut signals) in handlers {
        crate::task::spawn(async move {
            while signals.recv().await.is_some() {
                // This fails if the child leads no group. Then it is in the first guard's group, which `ProcessGroup::signal` reaches.
                let _ = kill_process_group(child, number);
            }
        });
    }
}

/// Waits in a guard process until its `child` has ended, and returns how. `child_ended` is SIGCHLD, which also comes for orphans that the
/// guard has adopted. `None`: the parent of the guard has closed the pipe `caller`, because it wants the end or has ended itself.
async fn wait_for_child(
    child: Pid,
    mut child_ended: unix::Signal,
    caller: &pipe::Sender,
) -> Option<ExitStatus> {
    loop {
        tokio::select! {
            _ = caller.ready(Interest::ERROR) => return None,
            _ = child_ended.recv() => {}
        }
        if let Some(status) = status_of(child, &ended_children()?) {
            return Some(status);
        }
    }
}

/// Kills all that is left. Says how the child has ended, if it is among them.
fn kill_all_children(child: Pid) -> Option<ExitStatus> {
    let (mut status, mut pause) = (None, PAUSE);
    while let Some(ended) = ended_children() {
        status = status.or(status_of(child, &ended));
        kill_children();
        pause = match ended.is_empty() {
            true => PAUSE_MAX.min(pause * 2),
            false => PAUSE,
        };
        thread::sleep(pause);
    }
    status
}

/// The children that have ended since the last call; `None`: there are no children any more.
fn ended_children() -> Option<Vec<(Pid, ExitStatus)>> {
    let mut ended = Vec::new();
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => ended.push((pid, ExitStatus::from_raw(status.as_raw()))),
            Ok(None) => return Some(ended),
            Err(_) => return (!ended.is_empty()).then_some(ended),
        }
    }
}

fn status_of(child: Pid, ended: &[(Pid, ExitStatus)]) -> Option<ExitStatus> {
    let found = ended.iter().find(|(pid, _)| *pid == child);
    found.map(|(_, status)| *status)
}

/// Sends SIGKILL to every child of this process.
///
/// A child that only starts another one and ends lives for just a moment. So this must get through the list in `/proc` fast, and
/// reads no file there: `waitid` fails for a process that is not our child.
fn kill_children() {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for pid in numbers.filter_map(Pid::from_raw) {
        if waitid(WaitId::Pid(pid), PEEK).is_ok() {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// Ends this process with the same code, or by the same signal.
fn exit_like(status: ExitStatus) -> ! {
    let Some(signal) = status.signal() else {
        process::exit(status.code().unwrap_or(1));
    };
    // This process catches signals, and another program in its place does not. A second core file would be of no use.
    // Under `nohup` the shell survives SIGHUP, and must not report a success then.
    let script = "ulimit -c 0; kill -\"$0\" $$; exit $((128 + $0))";
    let _ = Command::new("sh")
        .args(["-c", script, &signal.to_string()])
        .exec();
    process::exit(128 + signal);
}
