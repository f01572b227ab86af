//! Signals that this process was told to ignore, as by `nohup`.

use rustix::process::Signal;

/// Whether this process ignores `signal`. A handler would end that, also for the programs that it starts. `None`: the system does not say.
pub fn ignores_signal(signal: Signal) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let ignored = status.lines().find_map(|it| it.strip_prefix("SigIgn:\t"))?;
    // One bit for each signal, and the first signal has the number 1.
    let bits = u128::from_str_radix(ignored, 16).ok()?;
    Some(bits >> (signal.as_raw() - 1) & 1 == 1)
}
