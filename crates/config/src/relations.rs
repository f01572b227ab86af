//! Checks the rules that compare two values.

use std::collections::BTreeSet;

use crate::settings::{Config, KEYS};

/// What must be true of two numbers, in words and as a function.
type Relation = (&'static str, fn(u64, u64) -> bool);

const BELOW: Relation = ("must be below", |value, other| value < other);
const NOT_ABOVE: Relation = ("must not be above", |value, other| value <= other);
const ABOVE: Relation = ("must be above", |value, other| value > other);
const AT_MOST_HALF: Relation = ("must be at most half of", |value, other| value <= other / 2);
const AT_LEAST_TWICE: Relation = ("must be at least twice", |value, other| value / 2 >= other);

/// Checks the rules that compare two keys of the configuration, and that no two ports are equal. Returns a key and an error
/// message for each broken rule. `invalid_keys` have an error already. Rules about them are skipped, because such a key now holds
/// its default and not what the user wrote.
pub(crate) fn between_keys(
    config: &Config,
    invalid_keys: &BTreeSet<&str>,
) -> Vec<(&'static str, String)> {
    let mut problems = Vec::new();
    // Records a problem unless `holds(first key, second key)`. `wording` is that relation in words, and `why` ends the message.
    let mut require = |keys: [&'static str; 2], (wording, holds): Relation, why: &str| {
        let [(value, shown), (limit, shown_limit)] = keys.map(|key| number(config, key));
        if !holds(value, limit) && !keys.iter().any(|key| invalid_keys.contains(key)) {
            let sentence = format!("is {shown}, and {wording} {}, {shown_limit}{why}", keys[1]);
            problems.push((keys[0], sentence));
        }
    };
    let why = ": each follower draws between the two";
    require(["ElectTimeoutMin", "ElectTimeoutMax"], BELOW, why);
    let why = ": one lost heartbeat must not start an election";
    require(["HeartbeatInterval", "ElectTimeoutMin"], AT_MOST_HALF, why);
    let why = ": a suspected member needs time to answer";
    require(["GossipInterval", "FailTimeout"], AT_MOST_HALF, why);
    require(["FailTimeout", "CleanupTimeout"], BELOW, "");
    let why = ": a voter must not count as dead before it can tell that its leader is";
    require(["DeadServerTimeout", "ElectTimeoutMax"], ABOVE, why);
    require(["DeadServerTimeout", "RemoveServerTimeout"], NOT_ABOVE, "");
    require(["MaxEntryBytes", "MaxInflightBytes"], NOT_ABOVE, "");
    require(["MaxBatchBytes", "MaxInflightBytes"], NOT_ABOVE, "");
    require(["MaxEntryBytes", "MaxWaitingBytes"], NOT_ABOVE, "");
    let why = ": the next segment is laid out while the last one fills";
    require(["MaxLogBytes", "SegmentBytes"], AT_LEAST_TWICE, why);
    require(["MinVoters", "Voters"], NOT_ABOVE, "");
    problems.extend(equal_ports(config, invalid_keys));
    problems
}

/// Returns a key and an error message for each port that equals an earlier one. Ports among `invalid_keys` are skipped.
fn equal_ports(config: &Config, invalid_keys: &BTreeSet<&str>) -> Vec<(&'static str, String)> {
    let mut problems = Vec::new();
    let ports = config.ports();
    for (position, (name, port)) in ports.iter().enumerate() {
        let same = ports[..position].iter().filter(|(_, other)| other == port);
        for (earlier, _) in
            same.filter(|(it, _)| !invalid_keys.contains(it) && !invalid_keys.contains(name))
        {
            let sentence = format!("is {port}, and so is {earlier}: each needs a port of its own");
            problems.push((*name, sentence));
        }
    }
    problems
}

/// The number under a key, and how people write it.
fn number(config: &Config, name: &str) -> (u64, String) {
    let key = KEYS.iter().find(|key| key.name == name);
    let key = key.expect("a rule names two keys");
    let value = (key.get)(config).as_u64().unwrap_or_default();
    match key.unit {
        "ms" => (value, format!("{value} ms")),
        _ => (value, value.to_string()),
    }
}
