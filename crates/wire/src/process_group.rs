//! Programs that must not outlive the process that has started them.

use std::ffi::OsStr;
use std::io::{self, PipeReader};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

#[cfg(target_os = "linux")]
mod guard;

/// What the guard runs. It waits until this process has ended, which closes the pipe, and kills the group with itself. It
/// ignores the signals that ask a program to end.
const GUARD: &str = "trap '' HUP INT TERM; read -r line; kill -s KILL 0";

/// For `waitid`: asks whether a child has ended, but does not wait for that, and does not reap it.
const PEEK: WaitIdOptions = WaitIdOptions::EXITED
    .union(WaitIdOptions::NOWAIT)
    .union(WaitIdOptions::NOHANG);

/// A process group for a program and all that it starts. The group is killed when this value is dropped, and when this
/// process ends, even by `kill -9`.
///
/// A process can leave its group, as `setsid` and `timeout` do. It ends with the others only if [`ProcessGroup::start`] has
/// started the program, on Linux, in a process whose `main` calls [`ProcessGroup::guard_if_asked`].
#[derive(Debug)]
pub struct ProcessGroup {
    /// Leads the group. It is waited for only when this value is dropped, so no other group can have its number before.
    guard: Child,
    /// What [`ProcessGroup::start`] has started, if the guard is only a shell.
    program: Option<Child>,
    /// A pipe to the guard, if that is not a shell but a copy of this program (module `guard`). Such a guard starts the program
    /// itself, and ends as it does. It ends everything when this pipe is closed.
    lifeline: Option<PipeReader>,
}

impl ProcessGroup {
    /// Makes a process group that has no program yet. Its leader is a small shell script, the *guard*, which reads a pipe from this
    /// process. When this process ends in any way, the pipe closes, and the guard kills the whole group.
    ///
    /// # Errors
    /// When `sh` cannot be started.
    pub fn new() -> io::Result<ProcessGroup> {
        let guard = Command::new("sh")
            .args(["-c", GUARD])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let guard = guard.map_err(|error| {
            let sentence = "cannot start sh, which ends the program when this process ends";
            io::Error::new(error.kind(), format!("{sentence}: {error}"))
        })?;
        Ok(ProcessGroup {
            guard,
            program: None,
            // Only for the other kind of guard, a copy of this program. The pipe to a shell guard is its stdin, which `guard` holds.
            lifeline: None,
        })
    }

    /// The beginning of `main` in a program that calls [`ProcessGroup::start`]. That starts the same program once more, as a
    /// guard, and then this call does not return.
    pub fn guard_if_asked() {
        #[cfg(target_os = "linux")]
        guard::begin_if_asked();
    }

    /// Starts a program with its arguments in a new group. `set_up` sets its folder, variables, input and output.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn start(
        words: &[impl AsRef<OsStr>],
        set_up: impl FnOnce(&mut Command),
    ) -> io::Result<ProcessGroup> {
        let program = words.first().map_or("".as_ref(), AsRef::as_ref);
        Self::try_start(words, set_up).map_err(|error| explain_start(program, error))
    }

    /// Starts a child program (`words` are its command line) under a *guard*: a process that kills the child and its descendants when
    /// this process ends. `set_up` sets the directory, environment and standard streams.
    ///
    /// The preferred guard is a copy of our own executable, which also finds descendants that have left the process group. It starts
    /// the child itself, and kills when the pipe `lifeline` closes. The fallback is a shell script that leads a new process group, in
    /// which the child is started here.
    fn try_start(
        words: &[impl AsRef<OsStr>],
        set_up: impl FnOnce(&mut Command),
    ) -> io::Result<ProcessGroup> {
        #[cfg(target_os = "linux")]
        if guard::is_possible() {
            // `NO_GROUP`: the guard makes a new process group for the child.
            let (guard, lifeline) = guard::start(guard::NO_GROUP, words, set_up)?;
            return Ok(ProcessGroup {
                guard,
                program: None,
                lifeline: Some(lifeline),
            });
        }
        let mut group = ProcessGroup::new()?;
        let mut command = command(words)?;
        set_up(command.process_group(group.number()));
        group.program = Some(command.spawn()?);
        Ok(group)
    }

    /// The process that has the input and the output of the program.
    pub fn program(&mut self) -> &mut Child {
        self.program.as_mut().unwrap_or(&mut self.guard)
    }

    /// How the program has ended, if it has.
    ///
    /// # Errors
    /// When the system does not say it.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        if let Some(program) = &mut self.program {
            return program.try_wait();
        }
        let Some(end) = waitid(WaitId::Pid(Pid::from_child(&self.guard)), PEEK)? else {
            return Ok(None);
        };
        // There is somebody left only if the guard was killed.
        self.signal(Signal::KILL);
        let signal = end.terminating_signal().unwrap_or_default();
        let status = end.exit_status().map_or(signal, |code| code << 8);
        Ok(Some(ExitStatus::from_raw(status)))
    }

    /// The number for `Command::process_group`, which starts a program in this group.
    pub fn number(&self) -> i32 {
        Pid::from_child(&self.guard).as_raw_nonzero().get()
    }

    /// Sends a signal to every process of the group. A process that has left the group does not get it.
    pub fn signal(&self, signal: Signal) {
        // It fails if all of them have ended.
        let _ = kill_process_group(Pid::from_child(&self.guard), signal);
    }

    /// Kills the child program and its descendants, and waits for their end. They run under a *guard* process, which leads their
    /// process group. If there is a `lifeline` pipe, the guard does the killing when that pipe closes. Otherwise the guard is only a
    /// shell, and the whole group gets SIGKILL from here.
    pub fn end(&mut self) {
        let signal = match self.lifeline.take() {
            Some(lifeline) => {
                drop(lifeline);
                // The guard may be suspended (SIGSTOP), and must run to notice the closed pipe.
                Signal::CONT
            }
            None => Signal::KILL,
        };
        self.signal(signal);
        // NOWAIT leaves the guard a zombie, so that no other group can get its number while this value exists.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let _ = waitid(WaitId::Pid(Pid::from_child(&self.guard)), options);
        if let Some(program) = &mut self.program {
            // With a shell as guard, the child is our own. It may have left the group, and then the signal has missed it.
            let _ = program.kill();
            let _ = program.wait();
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.end();
        let _ = self.guard.wait();
    }
}

/// Why a program could not be started. The system says only that its format is wrong, or that there is no such file, although it is
/// there.
pub fn explain_start(program: &OsStr, error: io::Error) -> io::Error {
    let path = Path::new(program);
    let reason = match error.kind() {
        _ if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) => {
            "it is a script whose first line names nothing to run it, such as #!/bin/sh, or made for another processor"
        }
        io::ErrorKind::NotFound if path.components().count() > 1 && path.is_file() => {
            "what runs it is missing: the program in its first line, which may end with a carriage return, or its C library"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{reason} ({error})"))
}

/// The first word is the program, and the others are its arguments.
fn command(words: &[impl AsRef<OsStr>]) -> io::Result<Command> {
    let (program, arguments) = words
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "there is no program"))?;
    let mut command = Command::new(program);
    command.args(arguments);
    Ok(command)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::io::Read as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn what_a_program_has_started_ends_with_the_group() {
        let group = ProcessGroup::new().unwrap();
        // The program ends at once, and leaves a process that holds its output.
        let mut program = Command::new("sh")
            .args(["-c", "trap '' TERM; sleep 600 & echo begun"])
            .process_group(group.number())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        assert!(program.wait().unwrap().success());
        group.signal(Signal::TERM);
        drop(group);
        let mut said = String::new();
        let mut output = program.stdout.take().unwrap();
        output.read_to_string(&mut said).unwrap();
        assert_eq!(said, "begun\n");
    }

    /// So it is on macOS, and in a process whose `main` does not offer a guard, such as this one.
    #[test]
    fn a_started_program_ends_with_a_group_that_a_shell_guards() {
        let words = ["sh", "-c", "trap '' TERM; sleep 600 & echo begun; exit 3"];
        let mut group = ProcessGroup::start(&words, |command| {
            command.stdout(Stdio::piped());
        })
        .unwrap();
        let mut output = group.program().stdout.take().unwrap();
        let status = group.program().wait().unwrap();
        assert_eq!(status.code(), Some(3));
        assert_eq!(group.try_wait().unwrap(), Some(status));
        drop(group);
        let mut said = String::new();
        output.read_to_string(&mut said).unwrap();
        assert_eq!(said, "begun\n");
        assert!(ProcessGroup::start(&["/no/program"], |_| ()).is_err());
    }

    #[test]
    fn a_script_with_a_wrong_first_line_is_explained() {
        let script = std::env::temp_dir().join(format!("script-{}", std::process::id()));
        for (text, reason) in [
            ("echo", "such as #!/bin/sh"),
            ("#!/bin/sh\r\necho", "carriage return"),
        ] {
            fs::write(&script, text).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
            let error = ProcessGroup::start(&[&script], |_| ()).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
        fs::remove_file(&script).unwrap();
    }
}
