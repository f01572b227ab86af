//! Clients that nobody here wrote, as anybody installs them: aws, boto3 and s3cmd from PyPI, rclone and restic from Debian.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use super::Files;

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let said = [&output.stdout[..], &output.stderr[..]].concat();
    let said = String::from_utf8_lossy(&said);
    assert!(output.status.success(), "{command:?}: {said}");
}

/// Two tests may need them, and only one may install them at a time.
static INSTALLING: Mutex<()> = Mutex::new(());

/// Those of the Debian clients that this machine lacks.
fn missing() -> Vec<&'static str> {
    let path = env::var("PATH").unwrap();
    let is_there = |program: &&str| env::split_paths(&path).any(|it| it.join(program).exists());
    let all = ["rclone", "restic"].into_iter();
    all.filter(|it| !is_there(it)).collect()
}

/// Installs the clients that this machine lacks: those of PyPI into cargo's target folder, where later runs find them, and
/// those of Debian only for root. Returns the folders where all are found.
pub fn installed() -> String {
    let path = env::var("PATH").unwrap();
    let _alone = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if !missing().is_empty() && rustix::process::geteuid().is_root() {
        let install = ["install", "--yes", "--no-install-recommends"];
        succeeds(Command::new("apt-get").arg("update"));
        succeeds(Command::new("apt-get").args(install).args(missing()));
    }
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).join("s3-clients");
    let complete = python.join("complete");
    if !complete.exists() {
        let make = ["-m", "venv", "--clear"];
        succeeds(Command::new("python3").args(make).arg(&python));
        let install = ["install", "--no-compile", "awscli", "boto3", "s3cmd"];
        succeeds(Command::new(python.join("bin/pip")).args(install));
        std::fs::write(complete, "").unwrap();
    }
    format!("{}/bin:{path}", python.display())
}

/// Lets a script beside this file use the nodes.
pub fn use_by(files: &Files, path: &str, script: &str, words: &[String]) {
    let script = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("defish")
        .join(script);
    let mut python = Command::new("python3");
    python.arg(script).args(words).env("PATH", path);
    python
        .envs(files.key.iter().cloned())
        .current_dir(files.cluster.folder());
    succeeds(&mut python);
}

#[test]
fn clients_that_nobody_here_wrote_find_everything_as_s3_has_it() {
    let mut files = Files::started(3);
    let path = installed();
    let address = |node: usize| format!("http://{}:6006", files.cluster.node(node).ip);
    let addresses = [1, 2, 3].map(address);
    let words = |what: &str, node: usize| [what.to_owned(), addresses[node - 1].clone()];
    use_by(&files, &path, "clients.py", &addresses);
    if !missing().is_empty() {
        println!(
            "SKIPPED: install {:?} to use the store with them, too",
            missing()
        );
        return;
    }
    use_by(&files, &path, "programs.py", &words("files", 1));
    use_by(&files, &path, "programs.py", &words("backup", 2));
    files.cluster.kill(3);
    use_by(&files, &path, "programs.py", &words("restore", 1));
}
