//! Lets a command clean up when it is told to end.

use std::io;
use std::path::PathBuf;

use rustix::process::Signal;
use signal_hook::iterator::Signals;
pub use signal_hook::low_level::emulate_default_handler;

/// Catches the signals that tell this process to end: Ctrl-C, `kill`, and a terminal that closes. Those that it was told to ignore, as
/// by `nohup`, stay ignored.
pub fn ending_signals() -> io::Result<Signals> {
    // If the system does not say, `nohup` may have been used.
    let is_heeded = |it: &Signal| !wire::ignores_signal(*it).unwrap_or(*it == Signal::HUP);
    let signals = [Signal::HUP, Signal::INT, Signal::TERM].into_iter();
    Signals::new(signals.filter(is_heeded).map(Signal::as_raw))
}

/// Removes a file when the process is told to end. The signal still ends the process: only then does Ctrl-C stop a loop of the shell.
pub fn remove_at_signal(file: PathBuf) -> io::Result<()> {
    let mut signals = ending_signals()?;
    std::thread::spawn(move || {
        for signal in &mut signals {
            let _ = std::fs::remove_file(&file);
            let _ = emulate_default_handler(signal);
        }
    });
    Ok(())
}
