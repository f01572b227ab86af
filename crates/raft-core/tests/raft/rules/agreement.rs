//! Rule: agreed one after the other.

use std::assert_matches;

use raft_core::agreement::MAX_AGREEMENT_BYTES;
use raft_core::*;

use crate::one::*;

/// The host has changed agreement `after` into this one.
fn agree(one: &mut One, after: u64, content: &str) -> Result<Position, Refusal> {
    agree_on_newer(one, after, content, 0)
}

/// Programs that read only formats before `format` do not know all of this content.
fn agree_on_newer(
    one: &mut One,
    after: u64,
    content: &str,
    format: Format,
) -> Result<Position, Refusal> {
    let effects = one.settle(Input::Agree {
        request: 7,
        after,
        content: content.to_owned().into(),
        format,
    });
    let accepted = effects.iter().find_map(|effect| match effect {
        Effect::Accepted {
            request: 7,
            position,
        } => Some(*position),
        _ => None,
    });
    accepted.ok_or_else(|| refused(&effects).unwrap())
}

fn present(one: &One) -> (u64, String) {
    let agreement = &one.raft.configuration().1.agreement;
    let content = String::from_utf8(agreement.content.to_vec()).unwrap();
    (agreement.number, content)
}

/// Node 1 leads three whose programs are new.
fn leader() -> One {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    for peer in [2, 3] {
        one.hear(peer, heartbeat_reply(one.raft.term(), 0));
    }
    one
}

#[test]
fn who_changes_an_agreement_knows_the_present_one() {
    let mut one = leader();
    let position = agree(&mut one, 0, "shop is out").unwrap();
    assert_eq!(position, one.raft.last());
    assert_eq!(
        agree(&mut one, 0, "till is out"),
        Err(Refusal::Overtaken),
        "shop would be back"
    );
    let both = "shop and till are out";
    assert_eq!(
        agree(&mut one, 1, both),
        Err(Refusal::NotNow),
        "the first one is not committed"
    );
    one.all_ack();
    agree(&mut one, 1, both).unwrap();
    assert_eq!(present(&one), (2, both.to_owned()));

    // The others have not heard of that. Their next leader writes something else there.
    let (term, last) = (one.raft.term() + 1, one.raft.last());
    one.hear(
        2,
        append(term, at(last.index - 1, last.term), &[term], last.index - 1),
    );
    assert_eq!(present(&one), (1, "shop is out".to_owned()));
    let leader = Some(node(2));
    assert_eq!(agree(&mut one, 1, ""), Err(Refusal::NotLeader { leader }));
}

#[test]
fn a_change_of_the_voters_keeps_the_agreement() {
    let mut one = leader();
    agree(&mut one, 0, "shop is out").unwrap();
    one.all_ack();
    let hint = MemberHint {
        node: node(4),
        joinable: true,
    };
    one.settle(Input::Members(vec![hint]));
    assert!(one.raft.configuration().1.contains(node(4)));
    assert_eq!(present(&one), (1, "shop is out".to_owned()));
    let one = one.crash();
    assert_eq!(present(&one), (1, "shop is out".to_owned()));
}

/// A program that reads no newer format answers. Since format 5 there are agreements.
fn older_program(one: &One, format: Format) -> Message {
    Message::HeartbeatReply(message::HeartbeatReply {
        term: one.raft.term(),
        round: 0,
        health: Health::default(),
        format,
    })
}

#[test]
fn an_agreement_that_not_all_can_read_or_keep_is_refused() {
    let mut one = leader();
    let too_large = "x".repeat(MAX_AGREEMENT_BYTES + 1);
    let refused = agree(&mut one, 0, &too_large).unwrap_err();
    assert_matches!(refused, Refusal::TooLarge { .. });
    one.hear(3, older_program(&one, 4));
    assert_eq!(agree(&mut one, 0, ""), Err(Refusal::NotRead));
    assert_eq!(present(&one), (0, String::new()));

    // It knows agreements, and would lose a part of this one if it led.
    one.hear(3, older_program(&one, 5));
    agree(&mut one, 0, "shop is out").unwrap();
    one.all_ack();
    let newer = agree_on_newer(&mut one, 1, "there is another key", 6);
    assert_eq!(newer, Err(Refusal::NotRead));
    one.hear(3, older_program(&one, 6));
    agree_on_newer(&mut one, 1, "there is another key", 6).unwrap();
    one.all_ack();
    assert_eq!(one.raft.log_format(), 6);

    // It was said what all programs read. This leader has the next release, and the others do not.
    let all_read = Configuration {
        read_by_all: FORMAT,
        ..configuration(&[1, 2, 3])
    };
    let next = Options {
        format: FORMAT + 1,
        ..Options::default()
    };
    let mut one = One::with(1, all_read, &[1], next);
    one.elect();
    one.all_ack();
    for peer in [2, 3] {
        one.hear(peer, older_program(&one, FORMAT));
    }
    let newer = agree_on_newer(&mut one, 0, "there is another key", FORMAT + 1);
    assert_eq!(newer, Err(Refusal::NotRead));
}

#[test]
fn the_first_agreement_waits_for_the_word_of_each_program() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.elect();
    let (term, last) = (one.raft.term(), one.raft.last().index);
    one.hear(2, ack(term, last));
    one.hear(2, heartbeat_reply(term, 0));
    let refused = agree(&mut one, 0, "");
    assert_eq!(refused, Err(Refusal::NotRead), "node 3 may be far away");
    for _ in 0..4 {
        one.wait(Options::default().elect_timeout_max / 3);
        one.hear(2, heartbeat_reply(term, 0));
    }
    agree(&mut one, 0, "shop is out").unwrap();
    one.all_ack();

    // It cannot read the log any more, whatever the others agree on.
    one.hear(3, older_program(&one, 4));
    agree(&mut one, 1, "shop and till are out").unwrap();
}

/// They may forward what a client asks whom the others refuse.
#[test]
fn the_leader_knows_who_may_lack_the_agreement() {
    let mut one = leader();
    assert_eq!(one.raft.uninformed(), [].into());
    let position = agree(&mut one, 0, "shop is out").unwrap();
    one.hear(2, ack(one.raft.term(), position.index));
    assert_eq!(one.raft.uninformed(), [node(3)].into());

    let mut one = one.crash();
    one.elect();
    assert_eq!(one.raft.uninformed(), [node(2), node(3)].into());
    one.all_ack();
    assert_eq!(one.raft.uninformed(), [].into());
    let hint = MemberHint {
        node: node(4),
        joinable: true,
    };
    one.settle(Input::Members(vec![hint]));
    let uninformed = one.raft.uninformed();
    assert_eq!(uninformed, [node(4)].into(), "the agreement is the same");
}

#[test]
fn who_hears_no_majority_agrees_on_nothing() {
    let mut one = leader();
    // It has not looked at its clock yet, and so it still leads.
    one.now = one.now + Options::default().elect_timeout_max;
    assert_eq!(agree(&mut one, 0, "shop is out"), Err(Refusal::NotNow));
}
