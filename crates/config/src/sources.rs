//! Reads the file, the environment and the flags into a [`Config`].

use std::collections::BTreeSet;
use std::fmt;
use std::io::Read;
use std::path::Path;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;

use crate::nearest::nearest;
use crate::problem::{ConfigErrors, Problem};
use crate::settings::{Config, KEYS, Key};
use crate::{checks, original, relations};

/// A larger file than this is not a configuration, in bytes.
pub const CONFIG_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// An unknown environment variable that differs from a valid name by at most so many letters is reported as misspelt.
/// Others are ignored: orchestrators set variables named after services (`LEEKY_RAFT_SERVICE_HOST`).
const MISSPELT_EDITS_MAX: usize = 2;

/// Reads the sources one after another into one configuration, and collects the problems.
#[derive(Default)]
struct Reader {
    config: Config,
    problems: Vec<Problem>,
    /// Keys whose given value was refused: rules between keys say nothing of them.
    bad: BTreeSet<&'static str>,
}

impl Config {
    /// Reads the configuration from a file (if any), the environment and the flags. Later ones win.
    ///
    /// `environment` may be the whole environment of the process: only names with the prefix `LEEKY_`, and their
    /// [aliases](Key::environment_alias), are read, and empty values count as not given. `flags` are keys and values of `--set`.
    ///
    /// # Errors
    /// [`ConfigErrors`] with every problem there is, not only the first.
    pub fn load(
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        flags: &[(String, String)],
    ) -> Result<Self, ConfigErrors> {
        let mut reader = Reader::default();
        if let Some(path) = file {
            reader.read_file(path);
        }
        reader.read_environment(environment);
        reader.read_flags(flags);
        reader.finish()
    }

    /// The names by which a client may call this node over HTTP, some with a port.
    pub fn called_names(&self) -> impl Iterator<Item = &String> {
        let hosts = self.introducers.iter().chain(&self.http_hosts);
        hosts.chain([&self.name])
    }

    /// The same without ports.
    pub fn called_hosts(&self) -> Vec<String> {
        let hosts = self.called_names();
        let hosts = hosts.filter_map(|name| checks::split_host(name));
        hosts.map(|(host, _)| host).collect()
    }

    /// The host and gossip port of each introducer, in the configured order.
    pub fn introducer_addresses(&self) -> Vec<(String, u16)> {
        let split = self
            .introducers
            .iter()
            .filter_map(|text| checks::split_host(text));
        split
            .map(|(host, port)| (host, port.unwrap_or(self.member_gossip_port)))
            .collect()
    }

    /// The ports of this node, each with its key.
    pub fn ports(&self) -> [(&'static str, u16); 6] {
        [
            ("MemberGossipPort", self.member_gossip_port),
            ("MemberHTTPPort", self.member_http_port),
            ("MemberRPCPort", self.member_rpc_port),
            ("HTTPPort", self.http_port),
            ("RPCPort", self.rpc_port),
            ("StateMachinePort", self.state_machine_port),
        ]
    }

    /// Every key and its value as the file would hold it: a JSON object, one line per key.
    pub fn describe(&self) -> String {
        let line = |key: &Key| format!("  \"{}\": {}", key.name, (key.get)(self));
        let lines: Vec<String> = KEYS.iter().map(line).collect();
        format!("{{\n{}\n}}", lines.join(",\n"))
    }
}

impl Reader {
    fn problem(&mut self, source: &str, key: &str, sentence: impl Into<String>) {
        self.problems.push(Problem {
            source: source.to_owned(),
            key: key.to_owned(),
            sentence: sentence.into(),
        });
    }

    /// Reads the keys of the configuration file into `config`. What is wrong there is noted as a problem.
    fn read_file(&mut self, path: &Path) {
        let source = path.display().to_string();
        let Object(pairs) = match read_object(path) {
            Ok(object) => object,
            Err(sentence) => return self.problem(&source, "", sentence),
        };
        let mut seen = BTreeSet::new();
        for (name, value) in &pairs {
            if !seen.insert(name) {
                let sentence = "is given twice: keep one of the two";
                self.problem(&source, &shortened(name), sentence);
            }
            self.file_key(&source, name, value);
        }
    }

    fn file_key(&mut self, source: &str, name: &str, value: &Value) {
        if name == "Introducer" && value.is_string() {
            self.bad.insert("Introducer");
            self.problem(source, name, original::INTRODUCER_NAMED_A_HOST);
            return;
        }
        match key_named(name) {
            Some(key) => {
                let result = (key.set_json)(&mut self.config, value);
                self.note_result(source, name, key, result);
            }
            None => self.unknown(source, name),
        }
    }

    /// Sets the keys of `self.config` from environment variables, and records an error for each invalid value. A variable that is
    /// set but empty counts as not given.
    fn read_environment(&mut self, environment: impl Iterator<Item = (String, String)>) {
        let mut given: Vec<(String, String)> =
            environment.filter(|(_, value)| !value.is_empty()).collect();
        // If a variable and its alias are both set, the name with `LEEKY_` must win. It sorts after the alias, so it is applied last.
        given.sort();
        for (variable, text) in given {
            let is_set_by_variable = |key: &&Key| {
                key.environment() == variable || key.environment_alias() == Some(variable.as_str())
            };
            match KEYS.iter().find(is_set_by_variable) {
                Some(key) => {
                    // `docker --env-file` passes quotes on literally, so a value in quotes is refused.
                    let result =
                        refuse_quotes(&text).and_then(|()| (key.set_text)(&mut self.config, &text));
                    self.note_result("environment", &variable, key, result);
                }
                // An error only if the name looks like a misspelt `LEEKY_` variable.
                None => self.unknown_variable(&variable),
            }
        }
    }

    fn unknown_variable(&mut self, variable: &str) {
        if !variable.starts_with("LEEKY_") {
            return;
        }
        // The releases have no key `Zone`, and start with variables such as `LEEKY_ROLE` or `LEEKY_ZONES`. So these get only a remark.
        let keys = KEYS.iter().filter(|key| key.name != "Zone");
        let names: Vec<String> = keys.map(Key::environment).collect();
        let near = nearest(variable, names.iter().map(String::as_str));
        if let Some((name, _)) = near.filter(|(_, edits)| *edits <= MISSPELT_EDITS_MAX) {
            let sentence = match variable {
                // The nearest name means the opposite.
                "LEEKY_SECURE" => "is unknown: see raft-client secure init --help".to_owned(),
                _ => format!("is unknown; {name} is meant?"),
            };
            self.problem("environment", variable, sentence);
        }
    }

    fn read_flags(&mut self, flags: &[(String, String)]) {
        for (name, text) in flags {
            match key_named(name) {
                Some(key) => {
                    let result = (key.set_text)(&mut self.config, text);
                    self.note_result("--set", name, key, result);
                }
                None => self.unknown("--set", name),
            }
        }
    }

    /// Notes the problem if the value of `key` was refused. `written` is the key's name in that source.
    fn note_result(&mut self, source: &str, written: &str, key: &Key, result: Result<(), String>) {
        if let Err(sentence) = result {
            self.bad.insert(key.name);
            self.problem(source, written, sentence);
        }
    }

    fn unknown(&mut self, source: &str, name: &str) {
        if let Some(sentence) = original::verdict(name) {
            self.problem(source, name, sentence);
            return;
        }
        let near = nearest(name, KEYS.iter().map(|key| key.name)).map_or("", |(near, _)| near);
        let sentence = format!("is unknown; the nearest valid name is {near}");
        self.problem(source, &shortened(name), sentence);
    }

    fn finish(mut self) -> Result<Config, ConfigErrors> {
        for (key, sentence) in relations::between_keys(&self.config, &self.bad) {
            self.problem("configuration", key, sentence);
        }
        let (mut config, problems) = (self.config, self.problems);
        if !problems.is_empty() {
            return Err(ConfigErrors { problems });
        }
        // In "info, raft=debug", the daemons would take the space for a part of the name, and ignore that level.
        config.log_level.retain(|letter| !letter.is_whitespace());
        // A file from Windows ends its lines with a carriage return, and that node would have a zone of its own.
        config.zone = config.zone.trim().to_owned();
        Ok(config)
    }
}

/// Refuses a value in quotes. A shell would have removed them, and who sets variables without one (`docker --env-file`, `Environment=`
/// of systemd) hands them over: the data would lie in a folder that is called `"`.
fn refuse_quotes(text: &str) -> Result<(), String> {
    let is_quoted =
        |quote: char| text.len() > 1 && text.starts_with(quote) && text.ends_with(quote);
    match is_quoted('"') || is_quoted('\'') {
        true => Err(
            "has quotes around its value: remove them, because no shell does that here".to_owned(),
        ),
        false => Ok(()),
    }
}

fn key_named(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// A key's name as an error message shows it: short, and without control characters.
fn shortened(name: &str) -> String {
    const NAME_CHARACTERS_MAX: usize = 64;
    let start: String = name.chars().take(NAME_CHARACTERS_MAX).collect();
    if start.is_empty() {
        "\"\"".to_owned()
    } else {
        start.escape_debug().to_string()
    }
}

/// Reads the configuration file, which has one JSON object, and a limited size. The error is a sentence that follows
/// the file's name.
fn read_object(path: &Path) -> Result<Object, String> {
    let file = std::fs::File::open(path).map_err(|error| {
        format!("cannot be opened ({error}); --config or CONFIG names the file")
    })?;
    let mut bytes = Vec::new();
    // Read one byte more than the limit, to notice a file that is too large.
    file.take(CONFIG_FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("cannot be read ({error})"))?;
    if bytes.len() as u64 > CONFIG_FILE_BYTES_MAX {
        return Err(format!(
            "is over {CONFIG_FILE_BYTES_MAX} bytes: this is no configuration"
        ));
    }
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        let offset = error.valid_up_to();
        format!("is not UTF-8 at byte {offset}: save it as UTF-8")
    })?;
    // Some editors begin a UTF-8 file with a byte order mark, which JSON does not allow.
    let text = text.trim_prefix('\u{feff}');
    serde_json::from_str(text).map_err(|error| {
        let is_comment = |line: &str| {
            ["//", "/*", "#"]
                .iter()
                .any(|it| line.trim().starts_with(it))
        };
        let hint = match text.lines().any(is_comment) {
            true => ". JSON has no comments",
            false => "",
        };
        format!("is not a JSON object of keys and values: {error}{hint}")
    })
}

/// The keys of a JSON object in their order. A map would silently keep only one of two equal keys.
struct Object(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, { \"Key\": value, ... }")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(pair) = map.next_entry()? {
            self.0.push(pair);
        }
        Ok(self)
    }
}
