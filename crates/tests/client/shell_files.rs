//! `--shell-files` writes completions that work, and man pages.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::fake::{Fake, run};

/// What bash offers for the last word of `line`, with the completion that lies below `share`.
fn completed(share: &Path, line: &str) -> String {
    let script = r#"
        source "bash-completion/completions/$1"
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        [[ $(complete -p "$1") =~ -F\ ([^ ]+) ]]
        "${BASH_REMATCH[1]}" "$1" "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf %s "${COMPREPLY[*]}""#;
    let mut bash = Command::new("bash");
    bash.current_dir(share).args(["-c", script, "bash"]);
    String::from_utf8(bash.args(line.split(' ')).output().unwrap().stdout).unwrap()
}

#[test]
fn both_programs_write_completions_and_man_pages() {
    let folder = tempfile::tempdir().unwrap();
    let share = folder.path().join("share");
    for program in ["raft-client", "defish"] {
        let mut command = Command::new(tests::program(program));
        let status = command.arg("--shell-files").arg(&share).status().unwrap();
        assert!(status.success(), "{program}");
    }
    for (line, offered) in [
        ("raft-client sna", "snapshot"),
        ("raft-client PU", "PUT"),
        ("raft-client PUT k --std", "--stdin"),
        ("raft-client set-date --endp", "--endpoints"),
        ("raft-client snapshot save --sta", "--stale"),
        ("defish keys cr", "create"),
        ("defish put --ne", "--new"),
    ] {
        assert_eq!(completed(&share, line), offered, "{line}");
    }
    for (file, text) in [
        ("zsh/site-functions/_raft-client", "#compdef raft-client"),
        ("fish/vendor_completions.d/defish.fish", "-a \"rescue\""),
        ("man/man1/raft-client.1", "RAFT_ENDPOINTS"),
        ("man/man1/raft-client-snapshot-save.1", "stale"),
        ("man/man1/defish-put.1", "Store a file"),
    ] {
        let written = fs::read_to_string(share.join(file)).unwrap();
        assert!(written.contains(text), "{file}: {written}");
    }
}

#[tokio::test]
async fn a_folder_that_cannot_be_written_is_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let ran = run("", &["--shell-files", path]).await;
    ran.assert_prints(17, b"");
    ran.assert_says(path);
}

#[tokio::test]
async fn behind_a_verb_the_flag_is_a_word_of_the_value() {
    let node = Fake::start().await;
    node.run(&["PUT", "k", "--shell-files"]).await;
    assert_eq!(node.entries(), [b"PUT k --shell-files"]);
}
