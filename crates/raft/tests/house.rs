//! The house's own rules: what lies at the top, who may depend on whom, and that every package that was
//! chosen is really used.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The one optional dependency, of these two alone: the core keeps the list of mutants.
const OPTIONAL: &str = "raft-core = { workspace = true, optional = true }";
const WITH_MUTANTS: [&str; 2] = ["state-machine", "state-machine-sdk"];

/// The names under `[dependencies]` of a crate's manifest. What is optional is left out: it is there for
/// builds with mutants, and never for what is shipped.
fn dependencies(name: &str) -> BTreeSet<String> {
    let manifest = root().join("crates").join(name).join("Cargo.toml");
    let text = fs::read_to_string(manifest).unwrap();
    let mut inside = false;
    let mut names = BTreeSet::new();
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            inside = line == "[dependencies]";
        } else if line.contains("optional = true") {
            assert!(
                line == OPTIONAL && WITH_MUTANTS.contains(&name),
                "another optional dependency of {name}: {line}"
            );
        } else if inside && line.starts_with(|c: char| c.is_ascii_alphabetic()) {
            let end = line.find(['.', ' ', '=']).unwrap();
            names.insert(line[..end].to_owned());
        }
    }
    names
}

/// Stands among the crates, and is none of the workspace's: nothing is built with it.
const APART: &str = "fuzz";

fn crates() -> BTreeSet<String> {
    let entries = fs::read_dir(root().join("crates")).unwrap();
    entries
        .map(|entry| entry.unwrap())
        .filter(|entry| entry.path().is_dir())
        .map(|entry| entry.file_name().into_string().unwrap())
        .filter(|name| name != APART)
        .collect()
}

/// What the fuzzer needs is in no lock file of ours, and nobody's dependency.
#[test]
fn the_fuzzer_stands_apart() {
    let text = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    assert!(text.contains(&format!("exclude = [\"crates/{APART}\"]")));
    let manifest = root().join("crates").join(APART).join("Cargo.toml");
    assert!(
        fs::read_to_string(manifest)
            .unwrap()
            .contains("\n[workspace]\n")
    );
    for name in crates() {
        assert!(
            !dependencies(&name).contains(APART),
            "{name} is built with it"
        );
    }
    let locked = fs::read_to_string(root().join("Cargo.lock")).unwrap();
    assert!(!locked.contains("libfuzzer"));
}

fn sources(directory: &Path, text: &mut String) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&fs::read_to_string(path).unwrap());
        }
    }
}

/// Every crate, and which of ours it may depend on.
fn may_depend_on() -> BTreeMap<&'static str, &'static [&'static str]> {
    BTreeMap::from([
        ("raft-core", &[] as &[_]),
        ("member-core", &[]),
        ("raft-disk", &["raft-core"]),
        ("raft-node", &["raft-core"]),
        ("wire", &[]),
        ("config", &[]),
        ("output", &[]),
        (
            "member",
            &["member-core", "raft-disk", "wire", "config", "output"],
        ),
        (
            "raft",
            &[
                "raft-core",
                "raft-disk",
                "raft-node",
                "wire",
                "config",
                "output",
                // A node, its metrics and the command line judge a cluster by the same function.
                "client-library",
            ],
        ),
        ("state-machine-sdk", &["wire", "raft-disk"]),
        (
            "state-machine",
            &["state-machine-sdk", "config", "raft-disk", "output"],
        ),
        ("defish-core", &["state-machine-sdk"]),
        (
            "defish",
            &[
                "defish-core",
                "state-machine-sdk",
                "raft-client",
                "wire",
                "config",
                "output",
            ],
        ),
        // A saved snapshot is the file that a node keeps: who looks at it, or puts it where a node begins
        // with it, reads it as the node does.
        (
            "client-library",
            &["wire", "config", "raft-disk", "raft-core"],
        ),
        (
            "raft-client",
            &["client-library", "wire", "config", "raft-disk", "raft-core"],
        ),
        // Never shipped, and nobody's dependency but of tests.
        (
            "sim",
            &[
                "raft-core",
                "raft-disk",
                "raft-node",
                "state-machine",
                "state-machine-sdk",
            ],
        ),
        ("benchmarks", &[]),
        ("tests", &[]),
        // Programs of users, for whom these are libraries.
        ("released", &["state-machine-sdk", "raft-client"]),
    ])
}

#[test]
fn the_dependency_rule_holds() {
    let rule = may_depend_on();
    let ours = crates();
    assert_eq!(
        ours,
        rule.keys().map(|name| (*name).to_owned()).collect(),
        "the crates there are"
    );
    for (name, allowed) in rule {
        for used in dependencies(name).intersection(&ours) {
            assert!(
                allowed.contains(&used.as_str()),
                "{name} must not depend on {used}"
            );
        }
    }
}

/// The layers of the daemon `raft`, from the top down: its `lib.rs` says what is in them.
const LAYERS: &str = "server out_of_service clients reports cluster peers state_machine node shared convert net limits logging";

#[test]
fn the_layers_of_the_daemon_import_downwards() {
    let folder = root().join("crates/raft/src");
    let layers: Vec<&str> = LAYERS.split(' ').collect();
    for (position, layer) in layers.iter().enumerate() {
        let file = folder.join(layer).with_extension("rs");
        let mut text = fs::read_to_string(file).unwrap_or_default();
        if folder.join(layer).is_dir() {
            sources(&folder.join(layer), &mut text);
        }
        let code = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            let group = line.split_once("crate::{").map_or("", |it| it.1);
            let above = layers[..position].iter().find(|above| {
                line.contains(&format!("crate::{above}"))
                    || group.split(", ").any(|it| it.starts_with(**above))
            });
            assert_eq!(above, None, "{layer} must not import from above: {line}");
        }
    }
    let entries = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let found = entries.map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned());
    let known = layers.into_iter().chain(["lib", "main"]).map(str::to_owned);
    assert_eq!(found.collect::<BTreeSet<_>>(), known.collect(), "layers");
}

/// Architecture invariant: the cores know nothing of I/O, time or async. They may use small pure
/// libraries, and no others.
#[test]
fn the_cores_are_pure() {
    let pure = [
        "bytes",
        "chacha20poly1305",
        "crc32c",
        "thiserror",
        "rand_core",
        "siphasher",
        "xxhash-rust",
        "raft-core",
        "prost",
        // For its traits alone: what a state machine sees of its storage.
        "state-machine-sdk",
    ];
    for core in ["raft-core", "member-core", "raft-node", "defish-core"] {
        for used in dependencies(core) {
            assert!(
                pure.contains(&used.as_str()),
                "{core} must not depend on {used}"
            );
        }
        let mut text = String::new();
        sources(&root().join("crates").join(core).join("src"), &mut text);
        for forbidden in [
            "std::net::Udp",
            "std::net::Tcp",
            "std::fs",
            "std::thread",
            "Instant",
            "SystemTime",
            "tokio",
            "async fn",
            "HashMap",
            "HashSet",
            "std::env",
            "println!",
        ] {
            assert!(
                !text.contains(forbidden),
                "{core} must know nothing of {forbidden}"
            );
        }
    }
}

/// What every program holds that was built with the feature `mutants`.
const MUTANTS_MARKER: &str = "leeky-raft-was-built-with-mutants";

/// Rules can be taken out only in a build that was made for it: no crate turns the feature on for
/// another, and of what is shipped nothing has it.
#[test]
fn what_is_shipped_has_no_mutants() {
    let core = root().join("crates/raft-core/src/mutants.rs");
    let core = fs::read_to_string(core).unwrap();
    assert!(core.contains(MUTANTS_MARKER), "the marker is another now");
    for name in crates() {
        let manifest = root().join("crates").join(&name).join("Cargo.toml");
        let manifest = fs::read_to_string(manifest).unwrap();
        for line in manifest.lines().filter(|line| line.contains("mutants")) {
            let allowed = line.starts_with("mutants = [")
                || line.contains("sim-mutants")
                || line == "required-features = [\"mutants\"]"
                || line.starts_with('#');
            assert!(allowed, "{name} turns on mutants: {line}");
        }
    }
    let folder = Path::new(env!("CARGO_BIN_EXE_raft")).parent().unwrap();
    let shipped = ["raft", "member", "state-machine", "raft-client", "defish"];
    // A build of this package alone makes no others.
    let built = shipped.map(|name| folder.join(name));
    for program in built.iter().filter(|program| program.exists()) {
        let bytes = fs::read(program).unwrap();
        let found = String::from_utf8_lossy(&bytes).contains(MUTANTS_MARKER);
        assert!(!found, "{} was built with mutants", program.display());
    }
}

#[test]
fn every_chosen_package_is_used() {
    let mut text = String::new();
    for name in crates() {
        let folder = root().join("crates").join(name).join("src");
        if folder.is_dir() {
            sources(&folder, &mut text);
        }
    }
    for package in [
        "tokio",
        "tonic",
        "prost",
        "serde",
        "serde_json",
        "tracing",
        "tracing_subscriber",
        "rand",
        "clap",
        "anyhow",
    ] {
        assert!(
            text.contains(&format!("{package}::")),
            "{package} is not used"
        );
    }
}

#[test]
fn the_top_level_is_as_it_was_drawn() {
    let drawn = BTreeSet::from([
        "Cargo.toml",
        "Cargo.lock",
        "crates",
        "proto",
        "docker",
        "docker-compose.yml",
        "config.json",
        "scripts",
        "README.md",
        "LICENSE-MIT",
        "LICENSE-APACHE",
    ]);
    // The build's own folder is no part of the house.
    let ignored = ["target"];
    let found: BTreeSet<String> = fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.starts_with('.') && !ignored.contains(&name.as_str()))
        .collect();
    assert_eq!(found, drawn.into_iter().map(str::to_owned).collect());
}

/// The pages of the manual, as paths from the root.
fn guides() -> Vec<PathBuf> {
    let mut folders = Vec::from(["", "crates", "docker", "proto", "scripts"].map(PathBuf::from));
    folders.extend(crates().iter().map(|name| Path::new("crates").join(name)));
    let mut files = Vec::new();
    for folder in folders {
        let names = fs::read_dir(root().join(&folder)).unwrap();
        files.extend(names.map(|it| folder.join(it.unwrap().file_name())));
    }
    files.retain(|file| file.extension().is_some_and(|it| it == "md"));
    files
}

/// The name by which a heading is linked.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter_map(|c| match c {
        ' ' => Some('-'),
        c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c.to_ascii_lowercase()),
        _ => None,
    });
    kept.collect()
}

/// A link `[text](target)` leads to a file that exists, and to a heading in it; `[`file.rs: name`](target)` also to
/// a function of that name.
#[test]
fn the_links_of_the_guides_lead_somewhere() {
    let mut wrong = Vec::new();
    for file in guides() {
        let text = fs::read_to_string(root().join(&file)).unwrap();
        let (guide, folder) = (file.display(), file.parent().unwrap());
        for (before, after) in text.split("](").zip(text.split("](").skip(1)) {
            let target = after.split(')').next().unwrap();
            if target.contains("://") {
                continue;
            }
            let (path, heading) = target.split_once('#').unwrap_or((target, ""));
            let path = match path {
                "" => root().join(&file),
                path => root().join(folder).join(path),
            };
            let linked = match fs::read_to_string(&path) {
                Ok(linked) => linked,
                // A folder, or a picture.
                Err(_) if path.exists() => String::new(),
                Err(_) => {
                    wrong.push(format!("{guide}: there is no {target}"));
                    continue;
                }
            };
            let headings = linked.lines().filter(|line| line.starts_with('#'));
            let mut anchors = headings.map(|line| anchor(line.trim_start_matches('#').trim()));
            if !heading.is_empty() && !anchors.any(|anchor| anchor == heading) {
                wrong.push(format!("{guide}: {target} has no such heading"));
            }
            let label = before.rsplit('[').next().unwrap().trim_matches('`');
            if let Some((_, function)) = label.split_once(".rs: ")
                && !linked.contains(&format!("fn {function}("))
                && !linked.contains(&format!("fn {function}<"))
            {
                wrong.push(format!("{guide}: {target} has no function {function}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A message that says `"Heading" in path/PAGE.md` names a heading that this page has.
#[test]
fn the_messages_name_headings_that_exist() {
    let (mut code, mut count) = (String::new(), 0);
    for name in crates() {
        let folder = root().join("crates").join(name).join("src");
        if folder.is_dir() {
            sources(&folder, &mut code);
        }
    }
    for file in guides() {
        let page = fs::read_to_string(root().join(&file)).unwrap();
        for (at, _) in code.match_indices(&format!("\\\" in {}", file.display())) {
            let heading = code[..at].rsplit('"').next().unwrap();
            let is_there = page.contains(&format!("# {heading}\n"));
            assert!(is_there, "{} has no heading {heading:?}", file.display());
            count += 1;
        }
    }
    assert!(count > 0, "the messages have another form now");
}
