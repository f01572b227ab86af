//! Sorts the arguments, so that flags mean the same before and after the words of a verb.
//!
//! `raft-client PUT k v --timeout 3s` is the same as `raft-client --timeout 3s PUT k v`. A word is a flag only if the verb has a
//! flag with exactly that name. All words after `--` are words, not flags.
//!
//! A value, an entry, a query or a command is a text of any words, and nothing is ever taken out of it: from its first word to
//! its last one, all belongs to it. So in `PUT job rsync --timeout 30 /a /b` there is no flag. There can be flags only before
//! the first word, and behind the last one. `--help` is one only before, and `--` within the text is a word like others.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, Command};

/// Sorts the arguments of the process: the program's name, the verb in small letters, its flags, and after `--` its
/// words. Arguments that do not fit are left for clap to refuse. `root` describes all verbs.
pub(super) fn in_order(
    mut root: Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    root.build();
    sorted(&root, &arguments).unwrap_or(arguments)
}

/// Reorders a command line so that clap parses it without ambiguity: the program, the subcommand (`verb`), all flags, `--`, and
/// the positional arguments (`words`). For example, `PUT k v --timeout 3s` becomes `put --timeout 3s -- k v`. `root` is clap's
/// description of all subcommands. `None` if the subcommand is missing, unknown, or `help`, or if it would take an unknown flag
/// before it for text.
///
/// Some subcommands end with a free *text* of many words, such as the value of a PUT. Something that looks like a flag in the
/// middle of that text belongs to the text. It is a flag only before the first word of the text, or after the last one.
fn sorted(root: &Command, arguments: &[OsString]) -> Option<Vec<OsString>> {
    let (program, rest) = arguments.split_first()?;
    let mut rest = rest.iter();
    let mut command = root;
    let (mut verb, mut flags, mut words) = (Vec::new(), Vec::new(), Vec::<OsString>::new());
    // Flags after the beginning of a text. They become part of the text if another word follows them.
    let mut trailing_flags = Vec::new();
    while let Some(word) = rest.next() {
        let within_text = is_within_text(command, words.len());
        // No flags follow `--`. Within a text, the `--` itself is part of the text.
        if word == "--" {
            words.append(&mut trailing_flags);
            if within_text {
                words.push(word.clone());
            }
            words.extend(rest.cloned());
            break;
        }
        // `--story` belongs to no verb. It is a flag only where it cannot be a word, because scripts may have put that word before.
        if word == "--story" && words.is_empty() && !is_positional_with_hyphen(command, 0, word) {
            verb.insert(0, word.clone());
            continue;
        }
        let flag = flag_of(command, word);
        // Once a text has begun, `--help` is part of the text.
        let flag = flag.filter(|(flag, _)| !(within_text && asks_for_help(flag)));
        if let Some((flag, has_inline_value)) = flag {
            let list = if within_text {
                &mut trailing_flags
            } else {
                &mut flags
            };
            list.push(word.clone());
            // For `--flag value`, unlike `--flag=value`, the next argument belongs to the flag.
            if flag.get_action().takes_values() && !has_inline_value {
                list.extend(rest.next().cloned());
            }
        } else if within_text {
            // The text goes on, so the flags before this word were part of it.
            words.append(&mut trailing_flags);
            words.push(word.clone());
        } else if word.as_encoded_bytes().starts_with(b"-") && word.len() > 1 {
            // No known flag. It may be a positional argument such as `-5`. Otherwise clap shows the help for `-h`, or refuses it.
            match is_positional_with_hyphen(command, words.len(), word) {
                true => words.push(word.clone()),
                false => flags.push(word.clone()),
            }
        } else if command.has_subcommands() {
            // The name of a subcommand, which may have subcommands itself, as in `snapshot save`.
            let name = word.to_ascii_lowercase();
            if name == "help" {
                return None;
            }
            command = command.find_subcommand(&name)?;
            verb.push(name);
            // Behind a verb such as `entry`, an unknown flag would become a part of the text.
            let is_unknown = |it: &OsString| {
                it.as_encoded_bytes().starts_with(b"-") && flag_of(command, it).is_none()
            };
            if flags
                .iter()
                .any(|it| is_unknown(it) && is_positional_with_hyphen(command, 0, it))
            {
                return None;
            }
        } else {
            words.push(word.clone());
        }
    }
    if verb.is_empty() {
        return None;
    }
    if !words.is_empty() {
        words.insert(0, "--".into());
    }
    Some([vec![program.clone()], verb, flags, trailing_flags, words].concat())
}

/// Whether `word`, which begins with a hyphen and follows `words` positional arguments, is one more. As the first, `-h` asks for help.
fn is_positional_with_hyphen(command: &Command, words: usize, word: &OsStr) -> bool {
    let asks_for_help = word == "-h" && words == 0;
    let positional = positional_after(command, words);
    positional.is_some_and(|positional| takes_hyphen(positional, word)) && !asks_for_help
}

/// The flag with exactly that name, and whether its value follows after `=`.
fn flag_of<'a>(command: &'a Command, word: &OsStr) -> Option<(&'a Arg, bool)> {
    let name = word.to_str()?.strip_prefix("--")?;
    let (name, has_value) = (name.split('=').next(), name.contains('='));
    let flag = command.get_arguments().find(|it| it.get_long() == name)?;
    Some((flag, has_value))
}

fn asks_for_help(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Help)
}

/// The argument that takes the next word after `words` words; the last argument may take many.
fn positional_after(command: &Command, words: usize) -> Option<&Arg> {
    let last = command.get_positionals().last().filter(|it| is_many(it));
    command.get_positionals().nth(words).or(last)
}

fn is_many(positional: &Arg) -> bool {
    let count = positional.get_num_args();
    count.is_some_and(|count| count.max_values() > 1)
}

/// Whether the next word after `words` words belongs to a text of any words, which has begun.
fn is_within_text(command: &Command, words: usize) -> bool {
    let is_text = |last: &Arg| is_many(last) && last.is_allow_hyphen_values_set();
    words >= command.get_positionals().count()
        && command.get_positionals().last().is_some_and(is_text)
}

fn takes_hyphen(positional: &Arg, word: &OsStr) -> bool {
    let is_number = word.to_str().is_some_and(|it| it.parse::<f64>().is_ok());
    positional.is_allow_hyphen_values_set()
        || (positional.is_allow_negative_numbers_set() && is_number)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::CommandFactory;

    use super::super::CommandLine;
    use super::*;

    /// Example words for each verb. `snapshot` has examples for each of its subcommands.
    const VERBS: &[(&str, &[&str])] = &[
        ("put", &["k", "two", "words"]),
        ("get", &["k"]),
        ("delete", &["k"]),
        ("cas", &["k", "-1", "--new"]),
        ("incr", &["k", "-5"]),
        ("setex", &["k", "30", "two", "words"]),
        ("ttl", &["k"]),
        ("lock", &["backup", "./backup.sh", "--words"]),
        ("list", &["pi"]),
        ("watch", &["pi"]),
        ("entry", &["ANY", "--words", "-x"]),
        ("query", &["ANY", "--words", "-x"]),
        ("status", &[]),
        ("top", &[]),
        ("leader", &[]),
        ("health", &[]),
        ("leave", &["worker-3"]),
        ("transfer", &["worker-3"]),
        ("skip", &["4711"]),
        ("snapshot save", &["file"]),
        ("snapshot inspect", &["file"]),
        ("snapshot restore", &["file", "--data=folder"]),
        ("bench", &["put"]),
        ("set-date", &[]),
        ("recover", &[]),
        ("secure init", &["--data=folder"]),
        ("credentials create", &["shop"]),
        ("check", &["./counter.sh", "--words"]),
    ];

    /// A value for each flag that takes one.
    fn value_of(flag: &str) -> &'static str {
        match flag {
            "endpoints" => "127.0.0.9",
            "timeout" | "duration" | "warm-up" | "interval" | "for" => "7s",
            "after" => "pizza",
            "data" => "folder",
            "through" => "any",
            "role" => "reader",
            _ => "7",
        }
    }

    /// Parses a command line; returns everything that was read, or the kind of the error.
    fn read(words: &[&str]) -> String {
        let words = ["raft-client"].iter().chain(words).map(OsString::from);
        match CommandLine::read(words) {
            Ok(read) => format!("{read:?}"),
            Err(error) => format!("{:?}", error.kind()),
        }
    }

    #[test]
    fn every_flag_of_every_verb_means_the_same_before_and_after_its_words() {
        let mut root = CommandLine::command();
        root.build();
        let (mut tried, mut texts) = (0, 0);
        for verb in root
            .get_subcommands()
            .filter(|verb| verb.get_name() != "help")
        {
            let name = verb.get_name();
            let mut names = VERBS.iter().map(|(names, _)| names.split(' ').next());
            assert!(
                names.any(|known| known == Some(name)),
                "{name} has no example"
            );
        }
        for (verb, words) in VERBS {
            let path: Vec<&str> = verb.split(' ').collect();
            let mut command = &root;
            for name in &path {
                command = command.find_subcommand(name).unwrap();
            }
            for flag in command.get_arguments().filter(|flag| !flag.is_positional()) {
                let name = flag.get_long().unwrap();
                let long = format!("--{name}");
                let joined = format!("--{name}={}", value_of(name));
                let (apart, in_one) = match flag.get_action().takes_values() {
                    true => (vec![long.as_str(), value_of(name)], vec![joined.as_str()]),
                    false => (vec![long.as_str()], vec![long.as_str()]),
                };
                let before = read(&[&path[..], &apart, words].concat());
                for flag in [&apart, &in_one] {
                    // Within a text this would be a word.
                    let is_text = is_within_text(command, words.len());
                    if !is_text || name != "help" {
                        let after = read(&[&path[..], words, flag].concat());
                        assert_eq!(before, after, "{verb} {flag:?}");
                    }
                    if let Some((first, others)) = words.split_first()
                        && !is_within_text(command, 1)
                    {
                        let between = [&path[..], &[*first], flag, others].concat();
                        assert_eq!(before, read(&between), "{between:?}");
                    }
                    if is_text {
                        let text = [words, &flag[..], &["end"]].concat();
                        let whole = read(&[&path[..], &["--"], &text].concat());
                        assert!(whole.starts_with("CommandLine"), "{text:?}: {whole}");
                        assert_eq!(whole, read(&[&path[..], &text].concat()), "{text:?}");
                        texts += 1;
                    }
                }
                let is_global = ["endpoints", "timeout", "credentials"].contains(&name);
                if is_global {
                    assert!(before.starts_with("CommandLine"), "{verb} {name}: {before}");
                    assert_eq!(before, read(&[&apart[..], &path, words].concat()));
                }
                tried += 1;
            }
        }
        assert!(tried > 60 && texts > 40, "{tried}, {texts}");
    }

    #[test]
    fn what_is_no_flag_of_the_verb_is_a_word_only_where_words_are_taken_as_they_are() {
        let sorted = |line: &str| {
            let words = line.split(' ').map(OsString::from);
            let sorted = in_order(CommandLine::command(), words);
            let sorted: Vec<&str> = sorted.iter().map(|word| word.to_str().unwrap()).collect();
            sorted.join(" ")
        };
        for (line, expected) in [
            ("r PUT k --weird", "r put -- k --weird"),
            ("r PUT k df -h", "r put -- k df -h"),
            ("r put -h", "r put -h"),
            ("r entry -h", "r entry -h"),
            ("r --dry-run entry x", "r --dry-run entry x"),
            ("r --stale entry x", "r --stale entry x"),
            ("r --stale query x", "r query --stale -- x"),
            ("r PUT k -- --stdin", "r put -- k --stdin"),
            ("r PUT k git checkout -- f", "r put -- k git checkout -- f"),
            ("r PUT k a --timeout 3 b", "r put -- k a --timeout 3 b"),
            ("r PUT k a b --timeout 3", "r put --timeout 3 -- k a b"),
            (
                "r --timeout 3 PUT k a --timeout 4 -- b",
                "r put --timeout 3 -- k a --timeout 4 -- b",
            ),
            ("r PUT k --help", "r put --help -- k"),
            ("r PUT k git commit --help", "r put -- k git commit --help"),
            ("r lock l rsync --wait=3 a", "r lock -- l rsync --wait=3 a"),
            ("r PUT k a -- --timeout 3", "r put -- k a -- --timeout 3"),
            ("r --story PUT k v", "r --story put -- k v"),
            ("r PUT --story k v", "r --story put -- k v"),
            ("r PUT k --story", "r put -- k --story"),
            ("r PUT k v --story", "r put -- k v --story"),
            ("r entry --story", "r entry -- --story"),
            ("r INCR k -5", "r incr -- k -5"),
            ("r INCR k --five", "r incr --five -- k"),
            ("r GET k --stael", "r get --stael -- k"),
            ("r GET -- --stael", "r get -- --stael"),
            (
                "r --timeout 3 Snapshot SAVE f --force",
                "r snapshot save --timeout 3 --force -- f",
            ),
            ("r --version", "r --version"),
            ("r FROB k", "r FROB k"),
            ("r help put", "r help put"),
            ("r", "r"),
        ] {
            assert_eq!(sorted(line), expected, "{line}");
        }
    }
}
