//! What is probably a mistake, but does not keep a node from starting: earlier versions have accepted it.

use crate::settings::{Config, KEYS};

/// Docker and Kubernetes set variables with these words for a service, which may be called `leeky-...`.
const OF_SERVICES: [&str; 4] = ["_SERVICE_HOST", "_SERVICE_PORT", "_TCP", "_UDP"];

impl Config {
    /// A sentence for each thing that a person has probably not meant, here or in the environment of this process.
    pub fn remarks(&self) -> Vec<String> {
        let variables = std::env::vars_os().filter(|(_, value)| !value.is_empty());
        let names = variables.map(|(name, _)| name.display().to_string());
        self.remarks_with(&Vec::from_iter(names))
    }

    /// `variables`: the names of all variables that have a value.
    fn remarks_with(&self, variables: &[String]) -> Vec<String> {
        let mut remarks = Vec::new();
        let ignored = variables.iter().filter(|it| is_ignored(it, variables));
        let ignored = Vec::from_iter(ignored.map(|it| without_value(it)));
        if !ignored.is_empty() {
            remarks.push(format!(
                "environment: these are not settings, and the node ignores them: {ignored:?}. crates/config/README.md has all names"
            ));
        }
        let path = self.data_dir.to_string_lossy();
        if path.starts_with('~') || path.trim() != path {
            remarks.push(format!(
                "DataDir is {path:?}, and is used exactly as written: `~` is not your home, and white space is a part of the name"
            ));
        }
        remarks
    }
}

/// Whether a variable looks like a setting, but is not one.
fn is_ignored(variable: &str, all: &[String]) -> bool {
    // A file of variables may have a byte order mark or spaces before a name.
    let name = variable.trim_start_matches(|it: char| !it.is_ascii_alphabetic());
    // The service `leeky` also gets `LEEKY_PORT`, beside such as `LEEKY_PORT_6004_TCP`.
    let is_of_service = |other: &String| {
        other.starts_with(variable) && OF_SERVICES.iter().any(|it| other.contains(it))
    };
    name.to_ascii_uppercase().starts_with("LEEKY_")
        && KEYS.iter().all(|key| key.environment() != variable)
        && !all.iter().any(is_of_service)
}

/// After a line such as `LEEKY_JOIN_TOKEN:secret==`, the name of the variable holds a secret.
fn without_value(variable: &str) -> &str {
    let is_of_name = |it: char| it.is_ascii_alphanumeric() || it == '_';
    let name = variable.trim_start_matches(|it| !is_of_name(it));
    variable.trim_suffix(name.trim_start_matches(is_of_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_look_like_settings_are_named() {
        let others = [
            "HOME",
            "LEEKY_VOTERS",
            "LEEKY_RAFT_SERVICE_HOST",
            "LEEKY_PORT",
            "LEEKY_PORT_6004_TCP_ADDR",
        ];
        let others = others.map(String::from);
        assert_eq!(Config::default().remarks_with(&others), [""; 0]);
        for wrong in ["leeky_voters", "LEEKY_BIND_ADDRESS", " LEEKY_VOTERS"] {
            let remarks = Config::default().remarks_with(&[&others[..], &[wrong.into()]].concat());
            let list = format!("[{wrong:?}]");
            assert!(remarks.concat().contains(&list), "{remarks:?}");
        }
        let remarks = Config::default().remarks_with(&["LEEKY_JOIN_TOKEN:secret".into()]);
        assert!(remarks[0].contains("[\"LEEKY_JOIN_TOKEN\"]"), "{remarks:?}");
    }

    #[test]
    fn a_data_directory_that_needs_a_shell_is_named() {
        for (path, count) in [("~/data", 1), ("/data\r", 1), ("/my data/~", 0)] {
            let config = Config {
                data_dir: path.into(),
                ..Config::default()
            };
            assert_eq!(config.remarks_with(&[]).len(), count, "{path:?}");
        }
    }
}
