//! The programs that the tests run.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::time::{Duration, Instant};

use tokio::net::TcpSocket;

/// How long a process may take to write what it has logged.
pub const LOG_PATIENCE: Duration = Duration::from_secs(10);

/// Says that a test cannot run on this machine. `println!` would not do: the harness hides it if the test passes.
pub fn skipped(why: &str) {
    let _ = writeln!(io::stderr(), "SKIPPED: {why}");
}

/// The path of one of the workspace's programs. They are built when one is missing.
pub fn program(name: &str) -> PathBuf {
    static BUILT: Once = Once::new();
    let test = std::env::current_exe().expect("the path of this test");
    // They are in the folder of the profile. The test is somewhere below it: cargo does not promise where.
    let is_profile = |it: &&Path| it.ends_with("release") || it.ends_with("debug");
    let folder = test.ancestors().find(is_profile);
    let folder = folder.expect("a folder of programs");
    BUILT.call_once(|| {
        let all = ["member", "raft", "state-machine", "raft-client"];
        if all.iter().all(|program| folder.join(program).exists()) {
            return;
        }
        let built = Command::new(env!("CARGO"))
            .args(["build", "--release", "--workspace", "--bins"])
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .status();
        let built = built.expect("cargo starts");
        assert!(built.success(), "the programs could not be built");
    });
    folder.join(name)
}

/// Compiles a file of C of this crate to a library in `folder`. With that in `LD_PRELOAD`, its functions replace those of the system.
pub fn compile_for_preload(source: &str, folder: &Path) -> PathBuf {
    let library = folder.join(source.replace('/', "-")).with_extension("so");
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o"]).arg(&library);
    compile.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(source));
    assert!(compile.status().expect("cc starts").success(), "{source}");
    library
}

/// Copies a folder, with the owners, permissions and dates of its files.
pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.expect("cp starts").success(), "{from:?}");
}

/// Binds a socket that does not listen, so a program can listen at its address. While it is open, no other test gets its port by chance.
///
/// Do not use a listener for this. A process that another test is just starting has a copy of each socket, so a listener can take
/// calls, and block its port, for many milliseconds after it was closed.
///
/// # Errors
/// Somebody listens there.
pub fn reserve_port(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Waits until a daemon has written what it has logged. It may answer a call before that, because its lines go through a queue.
pub fn await_log(pid: u32) {
    let deadline = Instant::now() + LOG_PATIENCE;
    while is_writing(pid) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Whether the thread that writes the log of a daemon has something to do. It sleeps when all is written.
fn is_writing(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat"));
        stat.is_ok_and(|stat| stat.contains("(output) R") || stat.contains("(output) D"))
    })
}
