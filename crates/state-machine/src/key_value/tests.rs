//! Tests which commands are understood, and the exact answers.

#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::time::Duration;

use proptest::prelude::*;
use state_machine_sdk::stored::InMemory;

use super::*;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Map(InMemory);

impl Map {
    fn run(&mut self, command: &[u8]) -> Outcome {
        self.run_at(1, 0, command)
    }

    /// Runs a command in the entry at `index` with this log time, as the engine of the SDK does it.
    fn run_at(&mut self, index: u64, log_time_ms: u64, command: &[u8]) -> Outcome {
        self.run_under(2, index, log_time_ms, command)
    }

    fn run_under(&mut self, version: u32, index: u64, log_time_ms: u64, command: &[u8]) -> Outcome {
        let entry = Entry {
            index,
            term: 1,
            log_time: Duration::from_millis(log_time_ms),
            date: std::time::SystemTime::UNIX_EPOCH,
            version,
        };
        if (self.0.first_timer()).is_some_and(|(timer, _)| timer <= entry.log_time) {
            end_keys(&mut self.0, &entry).unwrap();
        }
        let outcome = execute(&mut self.0, &entry, command).unwrap();
        self.0.take_events();
        outcome
    }

    fn ask(&self, asked: &[u8]) -> Outcome {
        query(&self.0, asked).unwrap()
    }
}

fn ok(text: &str) -> Outcome {
    Outcome::ok(text.to_owned())
}

#[track_caller]
fn rejected(outcome: Outcome) -> String {
    match outcome {
        Outcome::Rejected(sentence) => sentence,
        other => panic!("expected a rejection, found {other:?}"),
    }
}

#[test]
fn results_are_exact() {
    let mut map = Map::default();
    assert_eq!(
        map.run(b"PUT pizzatoppings peporoni peppr cheddar anchoves onn it"),
        ok("Success!")
    );
    assert_eq!(
        map.ask(b"GET pizzatoppings"),
        ok("peporoni peppr cheddar anchoves onn it")
    );
    assert_eq!(
        map.ask(b"GET pizza"),
        Outcome::not_found(r#"Key "pizza" was not found"#)
    );
    assert_eq!(
        map.run(b"DELETE pizzatoppings"),
        ok(r#"Success! Deleted "pizzatoppings""#)
    );
    let gone = Outcome::not_found(r#"Key "pizzatoppings" was not found"#);
    assert_eq!(map.run(b"DELETE pizzatoppings"), gone);
    assert_eq!(map.ask(b"get pizzatoppings"), gone);
    assert_eq!(map.run(b"put k v"), ok("Success!"));
    assert_eq!(map.run(b"delete k"), ok(r#"Success! Deleted "k""#));
}

#[test]
fn a_value_is_every_byte_after_the_space_after_the_key() {
    let mut map = Map::default();
    for value in [
        &b""[..],
        b" ",
        b"  two  ",
        b"a\nb\r\n\0",
        b"\xff\xfe",
        b"\"quoted\"",
    ] {
        let outcome = map.run(&[b"PUT k ", value].concat());
        assert_eq!(outcome, ok("Success!"));
        assert_eq!(map.ask(b"GET k"), Outcome::ok(value.to_vec()));
    }
    let key = "k\u{e9}\u{1F355}".as_bytes();
    map.run(&[b"PUT ", key, b" x"].concat());
    assert_eq!(map.ask(&[b"GET ", key].concat()), ok("x"));
    let key = b"\xff\xfe";
    map.run(&[b"PUT ", &key[..], b" y"].concat());
    assert_eq!(map.ask(&[b"GET ", &key[..]].concat()), ok("y"));
}

#[test]
fn what_is_not_understood_is_a_sentence_and_changes_nothing() {
    let mut map = Map::default();
    map.run(b"PUT k v");
    let before = map.clone();
    let cases: [(&[u8], &str); 17] = [
        (b"", "no verb"),
        (b" PUT k v", "no verb"),
        (b"PUSH k v", "the verb \"PUSH\" is unknown"),
        (b"PUTk v", "the verb \"PUTk\" is unknown"),
        (b"PUT\tk\tv", "the verb \"PUT\\tk\\tv\" is unknown"),
        (b"\xff\xfe k v", "the verb \"\u{fffd}\u{fffd}\" is unknown"),
        (b"\x1b[2J k", "the verb \"\\u{1b}[2J\" is unknown"),
        (b"PUT", "there is no key"),
        (b"PUT ", "there is no key"),
        (b"PUT  v", "there is no key"),
        (b"PUT k", "there is no value for \"k\""),
        (b"PUT a\tb v", "white space"),
        (b"DELETE", "there is no key"),
        (b"DELETE ", "there is no key"),
        (b"DELETE k ", "white space"),
        (b"DELETE k v", "white space"),
        (b"GET k", "send it as a query"),
    ];
    for (entry, part) in cases {
        let sentence = rejected(map.run(entry));
        assert!(sentence.contains(part), "{sentence}");
        if part.contains("unknown") || part.contains("verb") {
            for verb in [
                "PUT key value",
                "DELETE key",
                "CAS key old new",
                "INCR key [n]",
                "GET key",
                "LIST [prefix]",
                "WATCH [prefix]",
            ] {
                assert!(sentence.contains(verb), "{sentence}");
            }
        }
    }
    for (asked, part) in [
        (&b"PUT k v"[..], "PUT changes the state"),
        (b"delete k", "DELETE changes the state"),
        (b"", "no verb"),
        (b"SCAN", "the verb \"SCAN\" is unknown"),
        (b"GET", "there is no key"),
        (b"GET a b", "white space"),
    ] {
        let sentence = rejected(map.ask(asked));
        assert!(sentence.contains(part), "{sentence}");
    }
    assert_eq!(map, before);
}

#[test]
fn limits_of_the_key_and_of_what_is_shown() {
    let mut map = Map::default();
    let longest = vec![b'k'; MAX_KEY_BYTES];
    assert_matches!(
        map.run(&[b"PUT ", &longest[..], b" v"].concat()),
        Outcome::Ok(_)
    );
    let longer = vec![b'k'; MAX_KEY_BYTES + 1];
    for entry in [
        [b"PUT ", &longer[..], b" v"].concat(),
        [b"DELETE ", &longer[..]].concat(),
    ] {
        let sentence = rejected(map.run(&entry));
        assert_eq!(sentence, "the key has 4097 bytes, and may have 4096");
    }
    let sentence = rejected(map.run(&vec![b'x'; 1 << 20]));
    assert!(sentence.len() < 300, "{} bytes", sentence.len());
}

proptest! {
    #[test]
    fn no_bytes_make_it_panic_and_only_understood_ones_change_anything(
        entry in prop_oneof![
            prop::collection::vec(any::<u8>(), 0..64),
            "(PUT|put|DELETE|GET|gEt|)[ \t]{0,2}[a-c\u{e9}]{0,3}[ \n]{0,2}.{0,5}"
                .prop_map(String::into_bytes),
            "(CAS|INCR|LIST)( a| after|) {0,2}[1\"\\\\nuD8-]{0,8} {0,2}.{0,5}"
                .prop_map(String::into_bytes),
        ],
    ) {
        let mut map = Map::default();
        map.run(b"PUT a 1");
        let before = map.clone();
        let outcome = map.run(&entry);
        if matches!(outcome, Outcome::Rejected(_) | Outcome::NotFound(_)) {
            prop_assert_eq!(&map, &before);
        }
        let _ = map.ask(&entry);
    }

    #[test]
    fn what_was_put_is_what_is_got(key in "[^ \t\n\r\u{c}]{1,20}", value: Vec<u8>) {
        let mut map = Map::default();
        let put = [b"PUT ", key.as_bytes(), b" ", &value].concat();
        prop_assert!(matches!(map.run(&put), Outcome::Ok(_)));
        let got = map.ask(&[b"GET ", key.as_bytes()].concat());
        prop_assert_eq!(got, Outcome::Ok(value.into()));
    }
}

/// Runs each entry on a store with `k` = `old` and `n` = `7`, and compares the outcome.
#[test]
fn cas_sets_a_key_only_from_the_value_that_it_names() {
    let set = |value: &str| ok(&format!("Success! Set \"k\" to: \"{value}\""));
    let holds = |rest: &str| {
        Outcome::rejected(format!(
            "Key \"k\" holds \"old\", and not {rest}: nothing was changed"
        ))
    };
    let missing = Outcome::not_found("Key \"m\" was not found");
    let cases: [(&str, Outcome, &str); 16] = [
        ("CAS k old new", set("new"), "new"),
        ("cas k old new", set("new"), "new"),
        (r#"CAS k "old" new"#, set("new"), "new"),
        (r#"CAS k old "two words""#, set("two words"), "two words"),
        (r#"CAS k old """#, set(""), ""),
        (
            r#"CAS k old "\"\\\/\b\f\n\r\t""#,
            set("\"\\/\u{8}\u{c}\n\r\t"),
            "\"\\/\u{8}\u{c}\n\r\t",
        ),
        (
            r#"CAS k old "\u00e9\u00E9\ud83c\uDF55""#,
            set("\u{e9}\u{e9}\u{1F355}"),
            "\u{e9}\u{e9}\u{1F355}",
        ),
        (r#"CAS k "\u006fld" a"b"#, set("a\"b"), "a\"b"),
        ("CAS k old old", set("old"), "old"),
        ("CAS k Old new", holds("\"Old\""), "old"),
        ("CAS k ol new", holds("\"ol\""), "old"),
        (r#"CAS k "" new"#, holds("\"\""), "old"),
        (r#"CAS k "old " new"#, holds("\"old \""), "old"),
        ("CAS m old new", missing.clone(), "old"),
        (r#"CAS m "" new"#, missing, "old"),
        ("CAS k new old", holds("\"new\""), "old"),
    ];
    for (entry, outcome, after) in cases {
        let mut map = Map::default();
        map.run(b"PUT k old");
        assert_eq!(map.run(entry.as_bytes()), outcome, "{entry}");
        assert_eq!(map.ask(b"GET k"), ok(after), "{entry}");
        assert_eq!(map.0.pairs().len(), 1, "{entry}");
    }
    // Bytes that are not UTF-8: plain, quoted, and in the error sentence.
    let mut map = Map::default();
    map.run(b"PUT k \xff \xfe");
    assert_matches!(map.run(b"CAS k \"\xff \xfe\" \xfd"), Outcome::Ok(_));
    assert_eq!(map.ask(b"GET k"), Outcome::ok(&b"\xfd"[..]));
    let sentence = rejected(map.run(b"CAS k \xfe x"));
    assert!(
        sentence.contains("holds \"\u{fffd}\", and not \"\u{fffd}\""),
        "{sentence}"
    );
    // The sentence stays short even for long values, and still shows that they differ.
    let long = "x".repeat(1 << 20);
    map.run(format!("PUT k {long}").as_bytes());
    let sentence = rejected(map.run(format!("CAS k {long}x new").as_bytes()));
    assert!(sentence.contains("(1048576 bytes), and not"), "{sentence}");
    assert!(sentence.contains("(1048577 bytes): nothing"), "{sentence}");
    assert!(sentence.len() < 300, "{sentence}");
}

#[test]
fn incr_counts_in_64_bits_and_no_further() {
    let (least, most) = (i64::MIN.to_string(), i64::MAX.to_string());
    let (least, most) = (least.as_str(), most.as_str());
    let (down, up) = (format!("INCR n {least}"), format!("INCR n {most}"));
    // The old value, the entry, and the sum.
    let cases: [(Option<&str>, &str, &str); 14] = [
        (None, "INCR n", "1"),
        (None, "incr n", "1"),
        (None, "INCR n 0", "0"),
        (None, "INCR n -5", "-5"),
        (Some("7"), "INCR n", "8"),
        (Some("7"), "INCR n 5", "12"),
        (Some("7"), "INCR n +5", "12"),
        (Some("7"), "INCR n 005", "12"),
        (Some("+7"), "INCR n -7", "0"),
        (Some("-7"), "INCR n 14", "7"),
        (Some("-1"), &down, ""),
        (Some("0"), &down, least),
        (Some(most), "INCR n 0", most),
        (Some(least), &up, "-1"),
    ];
    for (before, entry, sum) in cases {
        let mut map = Map::default();
        if let Some(before) = before {
            map.run(format!("PUT n {before}").as_bytes());
        }
        let outcome = map.run(entry.as_bytes());
        if sum.is_empty() {
            let sentence = rejected(outcome);
            assert!(sentence.contains("would not be between"), "{sentence}");
            assert_eq!(map.ask(b"GET n"), ok(before.unwrap()));
        } else {
            assert_eq!(outcome, ok(sum), "{entry} on {before:?}");
            assert_eq!(map.ask(b"GET n"), ok(sum));
        }
    }
    let mut map = Map::default();
    map.run(format!("PUT n {most}").as_bytes());
    let sentence = rejected(map.run(b"INCR n"));
    assert!(
        sentence.starts_with(&format!("Key \"n\" holds {most}, and with 1 added")),
        "{sentence}"
    );
    for value in [
        "",
        " 7",
        "7 ",
        "7.0",
        "0x7",
        "seven",
        "9223372036854775808",
        &"9".repeat(1000),
    ] {
        map.run(format!("PUT n {value}").as_bytes());
        let before = map.clone();
        let sentence = rejected(map.run(b"INCR n"));
        assert!(
            sentence.contains("which is no whole number from"),
            "{sentence}"
        );
        assert!(sentence.len() < 300, "{sentence}");
        assert_eq!(map, before);
    }
}

#[test]
fn what_the_new_verbs_do_not_understand_teaches_them() {
    let mut map = Map::default();
    map.run(b"PUT k old");
    let before = map.clone();
    let cases: [(&str, &str); 29] = [
        ("CAS", "there is no key: write CAS key old new"),
        ("CAS  old new", "there is no key: write CAS key old new"),
        ("CAS k", "a value is missing"),
        ("CAS k ", "a value is missing"),
        ("CAS k old", "the second of the two values is missing"),
        ("CAS k old ", "a value is missing"),
        ("CAS k  old new", "a value is missing"),
        ("CAS k old  new", "a value is missing"),
        (
            "CAS k old new more",
            "something after the two values, \"more\"",
        ),
        ("CAS k old new ", "something after the two values, \"\""),
        ("CAS k old\tnew x", "white space"),
        ("CAS a\tk old new", "white space"),
        ("CAS k \"old new", "no closing quote"),
        (
            "CAS k \"old\"new",
            "between the closing quote and the next space, \"new\"",
        ),
        (
            "CAS k old \"new\"s",
            "between the closing quote and the next space, \"s\"",
        ),
        ("CAS k old \"a\nb\"", "control character"),
        ("CAS k old \"\\", "backslash"),
        ("CAS k old \"\\x\"", "backslash"),
        ("CAS k old \"\\u12\"", "four hexadecimal digits"),
        ("CAS k old \"\\u+123\"", "four hexadecimal digits"),
        ("CAS k old \"\\ud83c\"", "four hexadecimal digits"),
        ("CAS k old \"\\ud83c\\u0041\"", "four hexadecimal digits"),
        ("CAS k old \"\\udf55\"", "four hexadecimal digits"),
        ("INCR", "there is no key: write INCR key [n]"),
        ("INCR n ", "\"\" is no whole number"),
        ("INCR n 1 2", "\"1 2\" is no whole number"),
        (
            "INCR n 9223372036854775808",
            "\"9223372036854775808\" is no whole number",
        ),
        ("INCR a\tn", "white space"),
        ("LIST", "LIST reads and changes nothing, so it is a query"),
    ];
    for (entry, part) in cases {
        let sentence = rejected(map.run(entry.as_bytes()));
        assert!(sentence.contains(part), "{entry:?}: {sentence}");
        if entry.starts_with("CAS k") {
            let help = "write CAS key old new, each of the two values one word";
            assert!(sentence.contains(help), "{sentence}");
        }
        assert_eq!(map, before, "{entry:?}");
    }
    for verb in ["CAS k old new", "incr n"] {
        let sentence = rejected(map.ask(verb.as_bytes()));
        assert!(
            sentence.contains("it is an entry and no query"),
            "{sentence}"
        );
    }
}

#[test]
fn list_gives_the_keys_that_begin_so_in_order() {
    let mut map = Map::default();
    assert_eq!(map.ask(b"LIST"), ok(""));
    for key in [
        "b", "user:2", "user:10", "user:1", "after", "afters", "\u{e9}", "use",
    ] {
        map.run(format!("PUT {key} a value").as_bytes());
    }
    let cases = [
        (
            "LIST",
            "after\nafters\nb\nuse\nuser:1\nuser:10\nuser:2\n\u{e9}",
        ),
        (
            "LIST ",
            "after\nafters\nb\nuse\nuser:1\nuser:10\nuser:2\n\u{e9}",
        ),
        ("list user:", "user:1\nuser:10\nuser:2"),
        ("LIST user:1", "user:1\nuser:10"),
        ("LIST user:3", ""),
        ("LIST \u{e9}", "\u{e9}"),
        ("LIST after", "after\nafters"),
        ("LIST after use", "user:1\nuser:10\nuser:2\n\u{e9}"),
        (
            "LIST after after",
            "afters\nb\nuse\nuser:1\nuser:10\nuser:2\n\u{e9}",
        ),
        ("LIST after after after", "afters"),
        ("LIST user: after user:10", "user:2"),
        ("LIST user: AFTER user:1", "user:10\nuser:2"),
        ("LIST user: after a", "user:1\nuser:10\nuser:2"),
        ("LIST user: after z", ""),
        ("LIST user: after user:2", ""),
    ];
    for (asked, keys) in cases {
        assert_eq!(map.ask(asked.as_bytes()), ok(keys), "{asked}");
    }
    let wrong = [
        "LIST user: b",
        "LIST user: after",
        "LIST user: after ",
        "LIST  after",
        "LIST after b c",
        "LIST user: after b c",
        "LIST a\tb",
        &format!("LIST {}", "k".repeat(MAX_KEY_BYTES + 1)),
    ];
    for asked in wrong {
        let sentence = rejected(map.ask(asked.as_bytes()));
        assert!(
            sentence.contains("LIST prefix after key"),
            "{asked}: {sentence}"
        );
    }
}

/// Asks for more keys as long as there are more, as a client does.
fn listed(map: &Map, mut asked: String) -> (Vec<String>, usize) {
    let (mut keys, mut answers) = (Vec::new(), 0);
    loop {
        let Outcome::Ok(answer) = map.ask(asked.as_bytes()) else {
            panic!("{asked} is not understood");
        };
        answers += 1;
        assert!(answer.len() <= MAX_LIST_BYTES + 3 * MAX_KEY_BYTES);
        let answer = String::from_utf8(answer.to_vec()).unwrap();
        let mut lines = answer.lines().map(str::to_owned).collect::<Vec<_>>();
        let more = lines.pop_if(|last| last.contains(' '));
        assert!(lines.len() <= MAX_LIST_KEYS);
        keys.extend(lines);
        match more {
            Some(more) => asked = more.strip_prefix("-- more: ").unwrap().to_owned(),
            None => return (keys, answers),
        }
    }
}

#[test]
fn a_long_list_comes_in_parts_and_each_says_how_to_go_on() {
    // Exactly as many keys as fit into an answer, and one more; and keys so long that the byte limit applies.
    for (count, length, prefix, answers) in [
        (MAX_LIST_KEYS, 8, "", 1),
        (MAX_LIST_KEYS + 1, 8, "", 2),
        (2 * MAX_LIST_KEYS + 5, 8, "k", 3),
        (600, 4000, "k", 3),
    ] {
        let mut map = Map::default();
        let key = |number: usize| format!("k{number:0width$}", width = length - 1);
        for number in 0..count {
            map.0.put(key(number).as_bytes(), b"").unwrap();
        }
        map.0.put(b"z", b"").unwrap();
        let mut expected = (0..count).map(key).collect::<Vec<_>>();
        let mut answers = answers;
        if prefix.is_empty() {
            expected.push("z".to_owned());
            answers = if count == MAX_LIST_KEYS { 2 } else { answers };
        }
        let (keys, asked) = listed(&map, format!("LIST {prefix}"));
        assert!(
            keys == expected,
            "{} of {} keys",
            keys.len(),
            expected.len()
        );
        assert_eq!(asked, answers, "for {count} keys of {length} bytes");
    }
}

#[test]
fn an_event_is_the_entry_that_would_do_it_and_its_topic_is_the_key() {
    let put = put_event(b"k", b"two  words\n");
    assert_eq!(
        (&put.topic[..], &put.data[..]),
        (&b"k"[..], &b"PUT k two  words\n"[..])
    );
    let mut map = Map::default();
    assert_matches!(map.run(&put.data), Outcome::Ok(_));
    assert_eq!(map.ask(b"GET k"), ok("two  words\n"));
    let empty = put_event(b"e", b"");
    assert!(
        matches!(map.run(&empty.data), Outcome::Ok(_)),
        "a value may be empty"
    );
    let delete = delete_event(b"k");
    assert_eq!(
        (&delete.topic[..], &delete.data[..]),
        (&b"k"[..], &b"DELETE k"[..])
    );
    assert_eq!(map.run(&delete.data), ok("Success! Deleted \"k\""));
}

#[test]
fn a_watch_wants_the_keys_that_begin_so() {
    let wants = |query: &str, key: &str| {
        let filter = watch(query.as_bytes()).unwrap();
        (
            filter(&put_event(key.as_bytes(), b"x")),
            filter(&delete_event(key.as_bytes())),
        )
    };
    for (query, key, wanted) in [
        ("WATCH", "any", true),
        ("WATCH ", "any", true),
        ("watch piz", "pizza", true),
        ("WATCH pizza", "pizza", true),
        ("WATCH pizza", "pizz", false),
        ("WATCH pizza", "a-pizza", false),
        // The verb of the event is not part of the key.
        ("WATCH PUT", "k", false),
    ] {
        assert_eq!(wants(query, key), (wanted, wanted), "{query:?} {key:?}");
    }
    let long = format!("WATCH {}", "k".repeat(MAX_KEY_BYTES + 1));
    for wrong in [
        "",
        "GET k",
        "LIST",
        "WATCHES",
        "WATCH a b",
        "WATCH  a",
        "WATCH a\tb",
        &long,
    ] {
        let sentence = watch(wrong.as_bytes()).err().unwrap_or_default();
        assert!(
            sentence.contains("write WATCH, or WATCH prefix"),
            "{wrong:?}: {sentence:?}"
        );
    }
    // WATCH is neither an entry nor a query.
    assert!(rejected(Map::default().run(b"WATCH k")).contains("a watch and no entry"));
    assert!(rejected(Map::default().ask(b"WATCH k")).contains("a watch and no query"));
}

#[test]
fn a_key_with_a_time_to_live_ends_with_the_first_entry_that_has_reached_it() {
    let mut map = Map::default();
    assert_eq!(map.run_at(1, 1_000, b"SETEX k 30 a value"), ok("Success!"));
    assert_eq!(map.ask(b"GET k"), ok("a value"));
    assert_eq!(map.run_at(2, 1_588, b"TTL k"), ok("29.412"));
    assert_eq!(map.run_at(3, 30_999, b"ttl k"), ok("0.001"));
    let missing = Outcome::not_found("Key \"k\" was not found");
    assert_eq!(map.run_at(4, 31_000, b"TTL k"), missing);
    assert_eq!((map.ask(b"GET k"), map.0.first_timer()), (missing, None));
    // The end stays with the key until another PUT or a DELETE.
    map.run_at(5, 31_000, b"SETEX n 500ms 1");
    map.run_at(6, 31_000, b"INCR n");
    map.run_at(7, 31_000, b"CAS n 2 5");
    assert_eq!(map.run_at(8, 31_100, b"TTL n"), ok("0.400"));
    for (last, left) in [
        (&b"PUT n 7 EX 30"[..], ok("-1")),
        (b"DELETE n", missing_key("n")),
    ] {
        map.run_at(9, 31_100, b"SETEX n 1 1");
        map.run_at(10, 31_100, last);
        assert_eq!(
            (map.run_at(11, 40_000, b"TTL n"), map.0.first_timer()),
            (left, None)
        );
    }
}

fn missing_key(key: &str) -> Outcome {
    Outcome::not_found(format!("Key \"{key}\" was not found"))
}

#[test]
fn a_time_to_live_is_a_number_with_a_unit() {
    for (word, ms) in [
        ("1", 1_000),
        ("7ms", 7),
        ("2s", 2_000),
        ("3m", 180_000),
        ("1h", 3_600_000),
    ] {
        assert_eq!(ends::parse_time(word.as_bytes()), Ok(ms));
    }
    for word in [
        "",
        "0",
        "0ms",
        "s",
        "-1",
        "1.5",
        "1w",
        "36501d",
        "99999999999999999999",
        "\u{e9}",
    ] {
        let sentence = rejected(Map::default().run(format!("SETEX k {word} v").as_bytes()));
        assert!(sentence.contains("no time to live"), "{word}: {sentence}");
    }
}

/// Rule: a paused holder. A's lock ends while A is paused, and B gets it. What A still sends changes nothing.
#[test]
fn only_the_token_of_the_holder_renews_a_lock_or_gives_it_back() {
    let mut map = Map::default();
    assert_eq!(map.run_at(10, 0, b"LOCK job 10 host A"), ok("10"));
    assert_eq!(map.ask(b"GET job"), ok("10 host A"));
    assert_eq!(
        rejected(map.run_at(11, 9_999, b"LOCK job 10 host B")),
        "\"job\" is locked: \"10 host A\""
    );
    assert_eq!(map.run_at(12, 9_999, b"RENEW job 10 10"), ok(""));
    assert_matches!(
        map.run_at(13, 19_998, b"LOCK job 10 B"),
        Outcome::Rejected(_)
    );
    assert_eq!(map.run_at(14, 19_999, b"LOCK job 10 B"), ok("14"));
    let before = map.clone();
    for late in [
        &b"RENEW job 10 10"[..],
        b"UNLOCK job 10",
        b"UNLOCK job ",
        b"UNLOCK job",
    ] {
        assert!(rejected(map.run_at(15, 20_000, late)).ends_with("nothing was changed"));
        assert_eq!(map, before);
    }
    assert_eq!(map.run_at(16, 20_000, b"UNLOCK job 14"), ok(""));
    assert_eq!(map, Map::default());
    // A lock that somebody has overwritten is lost.
    map.run_at(17, 20_000, b"LOCK job 10");
    map.run_at(18, 20_000, b"PUT job 17");
    assert_matches!(
        map.run_at(19, 20_000, b"RENEW job 17 10"),
        Outcome::Rejected(_)
    );
}

/// Rule: a renewal counts when it is applied. `raft-client lock --once-in` keeps the lock for an hour, and an earlier renewal
/// for some seconds was still on its way.
#[test]
fn a_late_renewal_does_not_shorten_a_lock() {
    let mut map = Map::default();
    map.run_at(10, 0, b"LOCK job 10");
    assert_eq!(map.run_at(11, 1_000, b"RENEW job 10 1h"), ok(""));
    assert_eq!(map.run_at(12, 2_000, b"RENEW job 10 15"), ok(""));
    assert_eq!(map.run_at(13, 2_000, b"TTL job"), ok("3599.000"));
}

/// Rule: a renewal counts when it is applied. If there is no room, the new key is refused, and no other one ends for it.
#[test]
fn keys_that_end_have_a_limit() {
    let mut map = Map::default();
    for number in 0..MAX_ENDING_KEYS {
        map.run(format!("SETEX {number} 1d v").as_bytes());
    }
    let before = map.clone();
    for refused in [&b"SETEX k 1 v"[..], b"LOCK k 1"] {
        assert!(rejected(map.run(refused)).contains("no room"));
    }
    assert_eq!(map, before);
    assert_eq!(map.run(b"SETEX 7 2d v"), ok("Success!"));
    assert_eq!(map.run(b"PUT k v"), ok("Success!"));
    map.run_at(2, 2 * 24 * 3_600_000, b"PUT k v");
    assert_eq!((map.0.pairs().len(), map.0.timer_count()), (1, 0));
}

/// Rule: version in force. The sentence is that of the programs before version 2, letter by letter.
#[test]
fn an_older_version_knows_no_keys_that_end() {
    let mut map = Map::default();
    map.run(b"PUT k 1");
    let mut before = map.clone();
    let words = [
        "setex k 5 v",
        "TTL k",
        "TTL",
        "LOCK l 5",
        "RENEW k 1 5",
        "UNLOCK k 1",
    ];
    for command in words {
        let sentence = rejected(before.run_under(1, 9, 0, command.as_bytes()));
        let verb = command.split(' ').next().unwrap();
        let expected = format!("the verb \"{verb}\" is unknown: this state machine knows {VERBS}");
        assert_eq!(sentence, expected);
    }
    assert_eq!(before, map);
    assert_eq!(before.run_under(1, 9, 0, b"INCR k"), ok("2"));
}
