//! The version of a program, and the commit that it was built from.

use std::sync::OnceLock;

include!(concat!(env!("OUT_DIR"), "/commits.rs"));

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How many digits of a commit people see.
const DIGITS: usize = 7;

/// The version of this process. Only the `main` of a program knows the commit, so that no library is compiled again for each one.
static RUNNING: OnceLock<String> = OnceLock::new();

/// For `--version`: `0.1.0 (162ad46)`, or `0.1.0` if the program was built without git. To be used in the `main` of a program. From
/// then on [`build_info`] knows the commit, too.
#[macro_export]
macro_rules! version {
    () => {{
        // Nothing else of what git has noted gets into the program.
        const COMMIT: Option<[u8; 7]> = $crate::newest($crate::commits!());
        $crate::version_of(COMMIT)
    }};
}

/// Finds the git commit from which this program is built, for its version text. `log` is the content of git's reflog,
/// `logs/HEAD`. Each line there begins with the old commit, a space, and the new commit. Returns the first `DIGITS` hex digits of
/// the new commit in the last line; `None` if that line has another form. This runs at compile time, where there are no
/// iterators.
#[doc(hidden)]
pub const fn newest(log: &[u8]) -> Option<[u8; DIGITS]> {
    // Go back from the final line feed to the beginning of the last line.
    let mut position = log.len().saturating_sub(1);
    while position > 0 && log[position - 1] != b'\n' {
        position -= 1;
    }
    // Go on to the space before the new commit.
    while position < log.len() && log[position] != b' ' {
        position += 1;
    }
    let mut commit = [0; DIGITS];
    let mut digit = 0;
    while digit < DIGITS {
        position += 1;
        if position >= log.len() || !log[position].is_ascii_hexdigit() {
            return None;
        }
        commit[digit] = log[position];
        digit += 1;
    }
    Some(commit)
}

#[doc(hidden)]
pub fn version_of(commit: Option<[u8; DIGITS]>) -> &'static str {
    RUNNING.get_or_init(|| match commit {
        Some(digits) => format!("{VERSION} ({})", String::from_utf8_lossy(&digits)),
        None => VERSION.to_owned(),
    })
}

/// What [`version!`](crate::version!) has said in this process. Before that, or without it, only the version.
pub fn version() -> &'static str {
    RUNNING.get().map_or(VERSION, String::as_str)
}

/// The version and the commit of this process, as a metric for Prometheus. Its name begins with `prefix`.
pub fn build_info(prefix: &str) -> String {
    let (version, commit) = version().split_once(" (").unwrap_or((version(), ""));
    let commit = commit.trim_end_matches(')');
    format!(
        "# HELP {prefix}_build_info The version of this program, and the commit that it was built from.\n\
         # TYPE {prefix}_build_info gauge\n\
         {prefix}_build_info{{version=\"{version}\",commit=\"{commit}\"}} 1\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_the_log_has_the_commit() {
        let (old, new) = ("0".repeat(40), "162ad46b".repeat(5));
        let first = format!("{old} {old} A <a@b> 1 +0000\tclone: from b\n");
        let log = format!("{first}{old} {new} A <a@b> 2 +0000\tcommit: c d\n");
        assert_eq!(newest(log.as_bytes()), Some(*b"162ad46"));
        for log in ["", "\n", "0 1", &format!("{old} ")] {
            assert_eq!(newest(log.as_bytes()), None, "{log:?}");
        }
        assert_eq!(version_of(Some(*b"162ad46")), "0.1.0 (162ad46)");
        let info = build_info("leeky_raft");
        assert!(
            info.contains("{version=\"0.1.0\",commit=\"162ad46\"} 1"),
            "{info}"
        );
    }
}
