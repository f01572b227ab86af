//! `--shell-files DIR` of `raft-client` and `defish`: writes completions and man pages, which are made from the program's own help.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs, process};

use clap::{Command, Parser};
use clap_complete::{Generator as _, Shell};

use crate::ClientError;

/// What `--help` of a program says about the flag.
pub const HELP: &str = "\
Completion for bash, zsh and fish, and man pages:
  --shell-files DIR  as the only flag, writes them into DIR, such as /usr/local/share";

/// The verbs that the guides write in capitals. All verbs may be written so, but to offer each one twice would not help.
const CAPITALS: &str = "PUT GET DELETE CAS INCR SETEX TTL LIST WATCH";

/// Writes completions for bash, zsh and fish, and man pages
#[derive(Parser)]
struct Flag {
    /// A folder in which the shells and `man` look, such as /usr/local/share
    #[arg(long, value_name = "DIR")]
    shell_files: PathBuf,
}

/// If the first argument of this process is `--shell-files`, writes the files for `program`, and ends the process.
///
/// The flag is no part of `program`. So behind a verb it stays what it was: a word of a value, or a mistake.
pub fn write_and_exit_if_asked(program: fn() -> Command) {
    let first = env::args_os().nth(1).unwrap_or_default();
    if !first.as_encoded_bytes().starts_with(b"--shell-files") {
        return;
    }
    let share = Flag::parse().shell_files;
    let Err(reason) = write(program(), &share) else {
        process::exit(0);
    };
    let error = ClientError::Io(format!("cannot write into {}: {reason}", share.display()));
    let _ = writeln!(io::stderr(), "{error}");
    process::exit(error.exit_code().number().into());
}

/// Writes each file at the place below `share` where its reader looks for it.
fn write(program: Command, share: &Path) -> io::Result<()> {
    let name = program.get_name();
    for (shell, folder) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/site-functions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let file = shell.file_name(name).replace(".bash", "");
        fs::create_dir_all(share.join(folder))?;
        fs::write(share.join(folder).join(file), completion(&program, shell))?;
    }
    let pages = share.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(program, pages)
}

/// The script with which `shell` completes the command line of `program`.
fn completion(program: &Command, shell: Shell) -> String {
    let (name, mut program) = (program.get_name(), program.clone());
    // `defish` has no verbs in capitals.
    if name == "raft-client" {
        for verb in CAPITALS.split(' ') {
            program = program.mut_subcommand(verb.to_lowercase(), |it| it.visible_alias(verb));
        }
    }
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, name, &mut script);
    // In the script for bash, clap_complete 4.6 spells a program's name with a hyphen in two ways. Then nothing behind a verb completes.
    String::from_utf8_lossy(&script).replace("raft__subcmd__client", "raft__client")
}
