//! Whether a node has really said what has arrived in its name (rule: asked back).
//!
//! While a node runs, it has a secret word for each other node ([`DaemonState::word_for`]), and sends it with every Hello.
//! The receiver asks the named node, on a connection of its own, whether the word is true, and remembers it. So this
//! costs one question for each start of a node, and nothing when a new leader opens its streams. With the question and its
//! answer, each of the two shows the other what it has told before, so that a node notices if its disk has gone back (rule:
//! receipts).
//!
//! [`DaemonState::word_for`]: crate::shared::DaemonState::word_for

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use raft_core::{Boot, NodeId};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;

use crate::limits::{HELLO_DEADLINE, MAX_ASKED_BACK, MAX_PEERS};
use crate::locked;
use crate::node::links::exchange_receipts;
use crate::shared::DaemonState;

/// What a caller shows to prove that it is a certain node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// Which start of the node it is.
    pub boot: Boot,
    /// Its word for this node. 0: its program is older, and has none.
    pub word: u64,
}

/// The words that were found to be true.
#[derive(Default)]
pub struct AskedBack {
    known: Mutex<HashMap<NodeId, Proof>>,
    /// Permits for questions under way: some for each voter, and some (`None`) for all other nodes together.
    permits: Mutex<HashMap<Option<NodeId>, Arc<Semaphore>>>,
}

impl AskedBack {
    /// The permits for a question to `node`. Strangers can name nodes that never answer, and no voter waits for those.
    fn permits_for(&self, shared: &DaemonState, node: NodeId) -> Arc<Semaphore> {
        let voter = Some(node).filter(|node| shared.core().latest.is_voter(*node));
        let mut permits = locked(&self.permits);
        permits.retain(|_, used| Arc::strong_count(used) > 1);
        let free = || Arc::new(Semaphore::new(MAX_ASKED_BACK));
        permits.entry(voter).or_insert_with(free).clone()
    }

    /// Authenticates a caller that claims to be `node`. The caller has shown a `proof`: a secret token and its restart counter. This
    /// calls `node` back on a new connection, and asks whether the proof is its own. Confirmed proofs are cached. `from` is the
    /// caller's address, which is used only if no address of `node` is known.
    ///
    /// # Errors
    ///
    /// `node` denies the proof or does not answer, or too many such checks are running.
    pub async fn check(
        &self,
        shared: &DaemonState,
        node: NodeId,
        proof: Proof,
        from: Option<SocketAddr>,
    ) -> Result<(), Status> {
        if locked(&self.known).get(&node) == Some(&proof) {
            return Ok(());
        }
        let mut addresses = shared.addresses.all_of(node);
        if addresses.is_empty() {
            // Assume that the caller listens on the same port as this node.
            let from = from.map(|from| from.ip().to_canonical());
            addresses.extend(from.map(|ip| SocketAddr::new(ip, shared.config.rpc_port)));
        }
        // Limits the concurrent checks. Each voter has its own semaphore, so that unknown callers cannot delay it.
        let permits = self.permits_for(shared, node);
        let permit = timeout(HELLO_DEADLINE, permits.acquire()).await;
        let Ok(Ok(_permit)) = permit else {
            return Err(Status::resource_exhausted(
                "too many nodes are being asked whether they have opened a stream: try again",
            ));
        };
        let asked = timeout(HELLO_DEADLINE, ask(shared, node, proof, &addresses)).await;
        let answer = asked.unwrap_or_else(|_| Err("it does not answer in time".to_owned()));
        answer.map_err(|reason| {
            let sentence = format!(
                "this was said in the name of node {node}, which does not confirm it: {reason}"
            );
            Status::unauthenticated(sentence)
        })?;
        let mut known = locked(&self.known);
        if known.len() >= MAX_PEERS {
            known.clear(); // Keeps the cache small. It only costs another check for each peer.
        }
        known.insert(node, proof);
        Ok(())
    }
}

/// A caller has claimed to be `node`, and has shown `proof`: a secret token (`word`) and its restart counter (`boot`). This calls the
/// real `node` at one of `addresses`, and asks whether both are its own. The error says why the caller is not believed.
async fn ask(
    shared: &DaemonState,
    node: NodeId,
    proof: Proof,
    addresses: &[SocketAddr],
) -> Result<(), String> {
    // This sends the token in a `Discover` call.
    let reply = exchange_receipts(shared, node, addresses, proof.word, HELLO_DEADLINE).await?;
    if reply.node_id != wire::id_bytes(node.0) {
        return Err("another node is at its address now".to_owned());
    }
    // An old daemon has no tokens: it sends 0, and does not set `is_my_word`. Then only the restart counter is compared.
    match reply.is_my_word.unwrap_or(proof.word == 0) && reply.boot == proof.boot {
        true => Ok(()),
        false => Err("it has said something else".to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use futures_util::future::join_all;
    use raft_core::Configuration;

    use super::*;
    use crate::shared::addresses::Address;
    use crate::shared::tests::new_node;

    /// Rule: asked back. Many streams are opened in the names of strangers and of one voter, and none of these nodes
    /// answers. The question to another voter does not wait for that. Here it fails at once: its address is not known.
    #[tokio::test]
    async fn no_voter_waits_behind_a_crowd_that_does_not_answer() {
        let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let shared = new_node();
        let voters = Configuration {
            voters: [NodeId(2), NodeId(3)].into(),
            ..Configuration::default()
        };
        for node in 3..6 {
            let address = Address {
                address: silent.local_addr().unwrap(),
                name: String::new(),
            };
            shared.addresses.learn(NodeId(node), address, &voters);
        }
        shared
            .core
            .send_modify(|core| core.latest = Arc::new(voters));
        let asked_back = AskedBack::default();
        let proof = Proof { boot: 1, word: 1 };
        let check = |node| asked_back.check(&shared, NodeId(node), proof, None);
        let crowd = (0..3 * MAX_ASKED_BACK).map(|number| check(3 + number as u128 % 3));
        let refused = tokio::select! {
            biased;
            _ = join_all(crowd) => panic!("the voter waited for all of them"),
            asked = check(2) => asked.unwrap_err(),
        };
        assert_eq!(refused.code(), tonic::Code::Unauthenticated, "{refused}");
    }
}
