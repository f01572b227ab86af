//! The limit of open files, and how many of them connections may use.
//!
//! Each connection takes a descriptor, and so do the files of the log, snapshots, and peers. If clients could
//! take all of them, one client with too many connections would stop the daemon.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors for the daemon's own files and for connections that it opens itself. Clients never get them. If
/// the limit is less than twice as high, it is half of the limit.
pub const OWN_DESCRIPTORS: usize = 512;

/// Raises the soft limit of open files to the hard limit. The soft limit, often 1024, exists for programs that cannot
/// handle more. Call this when a daemon starts.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // If the system refuses, the old limit stays.
    let _ = setrlimit(Resource::Nofile, raised);
}

/// How many files this process may have open now.
pub fn in_force() -> usize {
    // `None` means that there is no limit.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// How many descriptors are reserved for the daemon.
pub fn own() -> usize {
    OWN_DESCRIPTORS.min(in_force() / 2)
}

/// How many descriptors the connections to all ports together may use.
pub fn for_connections() -> usize {
    in_force() - own()
}

/// Whether an error means that too many files are open, in this process or in the whole system. Such an error
/// passes, and says nothing about a disk or a connection.
pub fn are_short(error: &std::io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}
