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

/// Checks the rules that compare two keys of the configuration. Returns a key and a sentence for each broken rule.
/// `bad` are the keys that have an error already. Rules about those are left out, because such a key holds its default
/// now and not what the person wrote.
pub(crate) fn between_keys(config: &Config, bad: &BTreeSet<&str>) -> Vec<(&'static str, String)> {
    let mut problems = Vec::new();
    let mut rule = |keys: [&'static str; 2], (must, holds): Relation, why: &str| {
        let [(value, shown), (limit, shown_limit)] = keys.map(|key| number(config, key));
        if !holds(value, limit) && !keys.iter().any(|key| bad.contains(key)) {
            let sentence = format!("is {shown}, and {must} {}, {shown_limit}{why}", keys[1]);
            problems.push((keys[0], sentence));
        }
    };
    let why = ": each follower draws between the two";
    rule(["ElectTimeoutMin", "ElectTimeoutMax"], BELOW, why);
    let why = ": one lost heartbeat must not start an election";
    rule(["HeartbeatInterval", "ElectTimeoutMin"], AT_MOST_HALF, why);
    let why = ": a suspected member needs time to answer";
    rule(["GossipInterval", "FailTimeout"], AT_MOST_HALF, why);
    rule(["FailTimeout", "CleanupTimeout"], BELOW, "");
    let why = ": a voter must not count as dead before it can tell that its leader is";
    rule(["DeadServerTimeout", "ElectTimeoutMax"], ABOVE, why);
    rule(["DeadServerTimeout", "RemoveServerTimeout"], NOT_ABOVE, "");
    rule(["MaxEntryBytes", "MaxInflightBytes"], NOT_ABOVE, "");
    rule(["MaxBatchBytes", "MaxInflightBytes"], NOT_ABOVE, "");
    rule(["MaxEntryBytes", "MaxWaitingBytes"], NOT_ABOVE, "");
    let why = ": the next segment is laid out while the last one fills";
    rule(["MaxLogBytes", "SegmentBytes"], AT_LEAST_TWICE, why);
    rule(["MinVoters", "Voters"], NOT_ABOVE, "");
    let ports = config.ports();
    for (position, (name, port)) in ports.iter().enumerate() {
        let same = ports[..position].iter().filter(|(_, other)| other == port);
        for (earlier, _) in same.filter(|(it, _)| !bad.contains(it) && !bad.contains(name)) {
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
