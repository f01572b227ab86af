//! The tokens with which new nodes join a secure cluster. They are a part of what all nodes have agreed on, so a token is used up,
//! or revoked, for all nodes at once. Of the secret the cluster keeps only a hash.
//!
//! A token ends by log time. So it may end late, and never early, whatever the clocks show. The leader writes that time into
//! the log (rule: timers), so that the next leader does not accept the token again.

use raft_core::NodeId;
use raft_disk::KEEP_FILES;
use tokio::time::Instant;
use wire::raft::{self as pb, ErrorKind, JoinToken};
use wire::tls::newcomers::{FIRST_FILE, hash, token_name};

use crate::limits::{CERTIFY_DEADLINE, MAX_TOKENS};
use crate::node::agreement;
use crate::shared::{CallError, DaemonState, invalid};

/// What is to be done if a node cannot join with the token that it has.
const MAKE_ONE: &str = "Make a new join token on any node (raft-client secure token), and start this one again with that";

/// What is asked, for the log.
pub fn order(request: &pb::TokensRequest) -> String {
    match (&request.made, request.revoked.as_str()) {
        (Some(_), _) => "make a join token".to_owned(),
        (None, "") => "list the join tokens".to_owned(),
        (None, name) => format!("revoke the join token {name}"),
    }
}

/// On the leader: answers an administrator's request about join tokens, the secrets with which new nodes join. Adds the token
/// `request.made`, or revokes the one named `request.revoked`, or does neither. Then lists all tokens. They are stored in the
/// agreement (cluster-wide settings, replicated through the Raft log).
pub async fn answer(
    shared: &DaemonState,
    request: pb::TokensRequest,
    deadline: Instant,
) -> Result<pb::TokensReply, CallError> {
    // Tokens expire by the clock that the leader keeps in the log, so a wrong system clock cannot end them early.
    let now_ms = log_time_ms(shared).await?;
    let current = match (&request.made, request.revoked.as_str()) {
        // Only a list is wanted. It is the committed one: a change of leader could undo a newer one.
        (None, "") => agreement::read(shared, deadline).await?,
        (to_add, to_revoke) => {
            agreement::change(shared, deadline, |agreement| {
                let changed = match to_add {
                    Some(to_add) => add(&mut agreement.tokens, to_add.clone(), now_ms),
                    None => revoke(&mut agreement.tokens, to_revoke),
                };
                changed.map_err(invalid)?;
                Ok(agreement.clone())
            })
            .await?
        }
    };
    let known = current.tokens.iter();
    let known = known.map(|token| describe(token, now_ms, &users(shared, token)));
    Ok(pb::TokensReply {
        known: known.collect(),
        ..pb::TokensReply::default()
    })
}

/// On the leader: checks the `secret` of the join token that a new node shows, and, if the token's uses are limited, records this
/// one in the agreement (cluster-wide settings, replicated through the Raft log). Returns when that is committed. `check_new` fails
/// for a node that is or was a member: a stolen token must not give anybody a member's identity.
pub async fn redeem(shared: &DaemonState, node: NodeId, secret: &[u8]) -> Result<(), CallError> {
    let deadline = Instant::now() + CERTIFY_DEADLINE;
    // Without a token the request is always denied; only the message differs. A member has lost its certificate, and gets the advice
    // of `check_new`. A new node would have brought a token, so any other is taken to be one whose certificate is void, because it was
    // removed.
    if secret.is_empty() {
        if shared.core().latest.contains(node) {
            check_new(shared, node)?;
        }
        let sentence = format!("a person took this node out of the cluster. {MAKE_ONE}");
        return Err((ErrorKind::Denied, sentence));
    }
    // This file holds the cluster's first token until the founding node has added that token to the log.
    if shared.config.data_dir.join(FIRST_FILE).exists() {
        let sentence = "the cluster is being founded, and does not know its first token yet";
        return Err((ErrorKind::Founding, sentence.to_owned()));
    }
    let now_ms = log_time_ms(shared).await?;
    agreement::change(shared, deadline, |agreement| {
        check_new(shared, node)?;
        let users = |token: &JoinToken| users(shared, token);
        // `spend` finds the token, checks that it is still valid, and counts the use. `users` names its earlier users, for the error.
        let used = spend(&mut agreement.tokens, &hash(secret), node, now_ms, users);
        used.map_err(|sentence| (ErrorKind::Denied, sentence))
    })
    .await
}

/// Checks that the cluster does not know this node. This node leads.
pub fn check_new(shared: &DaemonState, node: NodeId) -> Result<(), CallError> {
    let latest = shared.core().latest;
    if !latest.contains(node) && !latest.has_left(node) {
        return Ok(());
    }
    let sentence = format!(
        "join tokens are for new nodes, and {} ({node}) is known here. If it has lost its certificate, copy \
         secure/authority.pem of another node to the same place in its data directory. Or delete its data directory, and it \
         joins as a new node. {KEEP_FILES}",
        shared.name_of(node)
    );
    Err((ErrorKind::Denied, sentence))
}

async fn log_time_ms(shared: &DaemonState) -> Result<u64, CallError> {
    let now_ms = shared.read_core(|raft, _| raft.log_time_ms()).await;
    let now_ms = now_ms.flatten();
    now_ms.ok_or((ErrorKind::NotLeader, "this node does not lead".to_owned()))
}

/// The names of the nodes that have joined with a token.
fn users(shared: &DaemonState, token: &JoinToken) -> String {
    let ids = token.used_by.iter();
    let ids = ids.filter_map(|id| wire::id_from_bytes("used_by", id).ok());
    let names: Vec<_> = ids.map(|id| shared.name_of(NodeId(id))).collect();
    names.join(", ")
}

fn has_expired(token: &JoinToken, now_ms: u64) -> bool {
    token.ends_ms != 0 && token.ends_ms <= now_ms
}

fn is_used_up(token: &JoinToken) -> bool {
    token.uses != 0 && token.used_by.len() >= token.uses as usize
}

/// Adds a new join `token` to the list. In `token`, `ends_ms` is a duration: how long the token is valid. In the list it is the time
/// at which the token expires. In both, 0 means that it never expires.
fn add(tokens: &mut Vec<JoinToken>, token: JoinToken, now_ms: u64) -> Result<(), String> {
    // The same request may arrive twice.
    if tokens.iter().any(|it| it.secret_hash == token.secret_hash) {
        return Ok(());
    }
    if tokens.len() >= MAX_TOKENS {
        // Expired and used-up tokens are removed only now that the list is full. While they are listed, a node that shows one can be
        // told exactly why it is refused.
        tokens.retain(|it| !has_expired(it, now_ms) && !is_used_up(it));
    }
    if tokens.len() >= MAX_TOKENS {
        return Err(format!(
            "there are {MAX_TOKENS} join tokens already: revoke one (raft-client secure revoke-token NAME)"
        ));
    }
    tokens.push(JoinToken {
        ends_ms: match token.ends_ms {
            0 => 0,
            life_ms => now_ms.saturating_add(life_ms),
        },
        ..token
    });
    Ok(())
}

fn revoke(tokens: &mut Vec<JoinToken>, revoked: &str) -> Result<(), String> {
    let before = tokens.len();
    tokens.retain(|token| token_name(&token.secret_hash) != revoked);
    match tokens.len() < before {
        true => Ok(()),
        false => Err(format!(
            "there is no join token {revoked:?}: see raft-client secure tokens"
        )),
    }
}

/// Counts that `node` joins with the token whose secret has this `hash`, or says why it may not. A token with `uses` 0 is for any
/// number of nodes, and they are not counted.
fn spend(
    tokens: &mut [JoinToken],
    hash: &[u8],
    node: NodeId,
    now_ms: u64,
    names_of_users: impl Fn(&JoinToken) -> String,
) -> Result<(), String> {
    let Some(token) = tokens.iter_mut().find(|token| token.secret_hash == hash) else {
        return Err(format!(
            "the join token was revoked, or this cluster has never had it. {MAKE_ONE}"
        ));
    };
    let node = wire::id_bytes(node.0);
    if token.used_by.contains(&node) {
        return Ok(()); // It asks again, because the answer was lost.
    }
    if has_expired(token, now_ms) {
        return Err(format!("the join token has ended. {MAKE_ONE}"));
    }
    if is_used_up(token) {
        let users = names_of_users(token);
        return Err(format!(
            "the join token is used up: {users} joined with it. {MAKE_ONE}"
        ));
    }
    if token.uses != 0 {
        token.used_by.push(node);
    }
    Ok(())
}

fn describe(token: &JoinToken, now_ms: u64, users: &str) -> String {
    let end = match token.ends_ms.saturating_sub(now_ms) {
        _ if token.ends_ms == 0 => "does not end".to_owned(),
        0 => "has ended".to_owned(),
        left_ms => format!("ends in {} min", left_ms.div_ceil(60_000)),
    };
    let used = match (token.uses, token.used_by.len()) {
        (0, _) => "for any number of nodes".to_owned(),
        (uses, 0) => format!("used 0 of {uses} times"),
        (uses, used) => format!("used {used} of {uses} times: {users}"),
    };
    format!("{}  {end}, {used}", token_name(&token.secret_hash))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn token(hash: u8, ends_ms: u64, uses: u32) -> JoinToken {
        JoinToken {
            secret_hash: vec![hash; 32].into(),
            ends_ms,
            uses,
            ..JoinToken::default()
        }
    }

    fn join(tokens: &mut [JoinToken], hash: u8, node: u128, now_ms: u64) -> Result<(), String> {
        let count = |token: &JoinToken| format!("{} nodes", token.used_by.len());
        spend(tokens, &[hash; 32], NodeId(node), now_ms, count)
    }

    #[test]
    fn a_token_is_good_for_its_time_and_its_number_of_nodes() {
        let mut tokens = Vec::new();
        add(&mut tokens, token(1, 100, 2), 50).unwrap();
        add(&mut tokens, token(1, 100, 2), 90).unwrap();
        assert_eq!(tokens.len(), 1, "the same request");
        let refusal =
            |tokens: &mut Vec<_>, hash, node, now| join(tokens, hash, node, now).unwrap_err();
        join(&mut tokens, 1, 7, 149).unwrap();
        assert!(refusal(&mut tokens, 1, 8, 150).contains("has ended"));
        join(&mut tokens, 1, 7, 150).expect("its answer was lost");
        join(&mut tokens, 1, 8, 149).unwrap();
        let used_up = refusal(&mut tokens, 1, 9, 149);
        assert!(used_up.contains("used up: 2 nodes joined"), "{used_up}");
        assert!(revoke(&mut tokens, "0101").is_err());
        revoke(&mut tokens, "01010101").unwrap();
        assert!(refusal(&mut tokens, 1, 7, 0).contains("was revoked"));
    }

    #[test]
    fn a_standing_token_is_good_until_it_is_revoked() {
        let mut tokens = Vec::new();
        add(&mut tokens, token(1, 0, 0), 50).unwrap();
        for node in 0..99 {
            join(&mut tokens, 1, node, u64::MAX).unwrap();
        }
        let said = describe(&tokens[0], u64::MAX, "");
        assert_eq!(said, "01010101  does not end, for any number of nodes");
        assert_eq!(tokens, [token(1, 0, 0)], "the log does not grow by it");
    }

    #[test]
    fn new_tokens_take_the_places_of_those_that_have_ended() {
        let mut tokens = Vec::new();
        for number in 0..MAX_TOKENS {
            add(&mut tokens, token(number as u8, 10, 1), 0).unwrap();
        }
        assert!(add(&mut tokens, token(99, 10, 1), 9).is_err());
        join(&mut tokens, 3, 7, 9).unwrap();
        add(&mut tokens, token(99, 10, 1), 9).unwrap();
        assert_eq!(tokens.len(), MAX_TOKENS);
        add(&mut tokens, token(98, 10, 1), 10).unwrap();
        assert_eq!(tokens.len(), 2);
    }
}
