//! Signs the certificates of nodes that have not got the key of the authority ([`wire::tls::newcomers`]).
//!
//! | who asks | what it shows | who answers |
//! |---|---|---|
//! | a new node | the secret of a join token | the leader: the log counts the uses |
//! | a member, while an open cluster becomes a secure one | nothing, and it is asked back | any node with the key |
//! | a node that has another id now | the certificate of the earlier id | the leader |
//! | a node whose certificate ends, or has ended | that certificate | any node with the key |
//! | a voter, which gets the key itself | its certificate, on the connection | any node with the key |
//! | a member that lacks a key of gossip | its certificate, on the connection | any node with the key |
//! | a node that is no member, and lacks one | the same, and the secret of a join token | the leader |
//!
//! Nobody else gets a certificate for an id that the cluster knows. Otherwise whoever has stolen a token could vote in the name of a
//! node that is switched off (rule: tokens for new nodes).

use std::net::IpAddr;
use std::sync::Arc;

use raft_core::NodeId;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wire::listen::Call;
use wire::raft::certificates_server::Certificates;
use wire::raft::{CertifyReply, CertifyRequest, ErrorKind};
use wire::tls::gossip::{GossipKeys, is_newer, numbers};
use wire::tls::newcomers::Secrets;
use wire::tls::{Authority, Speaker};

use crate::clients::forward::error_status;
use crate::clients::securing;
use crate::clients::tokens;
use crate::convert;
use crate::limits::{CERTIFY_DEADLINE, HELLO_DEADLINE};
use crate::say;
use crate::shared::{CallError, DaemonState, invalid};

pub struct CertificateService {
    pub shared: Arc<DaemonState>,
}

#[tonic::async_trait]
impl Certificates for CertificateService {
    async fn certify(
        &self,
        request: Request<CertifyRequest>,
    ) -> Result<Response<CertifyReply>, Status> {
        let call = request.extensions().get::<Arc<Call>>();
        let speaker = call.and_then(|call| call.connection().speaker().cloned());
        let from = request.remote_addr().map(|from| from.ip().to_canonical());
        let answer = self.answer(speaker, from, request.into_inner()).await;
        let status = |(kind, sentence): CallError| error_status(&self.shared, kind, &sentence, 0);
        answer.map(Response::new).map_err(status)
    }
}

/// Another node may be able to answer.
fn log_is_behind() -> CallError {
    let sentence = "this node does not know yet what all have agreed on: ask again";
    (ErrorKind::NotLeader, sentence.to_owned())
}

impl CertificateService {
    /// Signs a TLS certificate for another node, if that node proves its right to one. `speaker` is the caller's identity from the TLS
    /// handshake, and `from` its IP address. Only a node that has the private key of the cluster's certificate authority (CA) can
    /// answer.
    async fn answer(
        &self,
        speaker: Option<Speaker>,
        from: Option<IpAddr>,
        request: CertifyRequest,
    ) -> Result<CertifyReply, CallError> {
        let shared = &self.shared;
        let node = convert::node_id("node_id", &request.node_id).map_err(invalid)?;
        let secrets = shared.secrets();
        let Some(Secrets::Authority(authority)) = secrets.as_deref() else {
            let sentence = "this node has not got the key of the authority itself";
            // The caller then tries another node.
            return Err((ErrorKind::NotLeader, sentence.to_owned()));
        };
        // A node that already connects with its own certificate asks for keys (of the CA, or for gossip), not for a certificate.
        if speaker == Some(Speaker::Node(node.0)) {
            return self.give_keys(authority, node, &request.secret).await;
        }
        // The request may hold an earlier certificate of the node. Then the new one is for the same key, and so is of no use to
        // somebody who has only copied the old certificate.
        let (earlier_id, public_key) = match authority.node_in(&request.certificate) {
            Some((id, public_key)) => (Some(NodeId(id)), public_key),
            None => (None, request.public_key.to_vec()),
        };
        // The certificate of a node that an operator has removed proves nothing. The newest configuration counts, because a node that has
        // just started does not know yet what is committed.
        let latest = shared.core().latest;
        let earlier_id = earlier_id.filter(|earlier| latest.taken_out().all(|it| it != *earlier));
        self.check_right_to_certificate(node, earlier_id, &request.secret, &public_key)
            .await?;
        // The certificate names the node's address, so that clients can call it there.
        let hosts: Vec<String> = from.iter().map(IpAddr::to_string).collect();
        let certificate = authority.certify(node.0, &public_key, &hosts);
        let reply = CertifyReply {
            certificate: certificate.map_err(invalid)?,
            ..CertifyReply::default()
        };
        say!(info, "SELF", "signed a certificate for node {node}");
        // Only the first certificate of a machine comes with the keys that encrypt gossip.
        Ok(match earlier_id {
            Some(_) => reply.with_gossip_keys(&GossipKeys::new()),
            None => reply.with_gossip_keys(authority.gossip_keys()),
        })
    }

    /// Checks that `node` may get a TLS certificate for `public_key`, in one of four ways. `earlier_id` is the node id in an earlier
    /// certificate that the caller has shown, and `secret` is that of its join token, or empty.
    /// If a token with limited uses is redeemed, that use is counted.
    async fn check_right_to_certificate(
        &self,
        node: NodeId,
        earlier_id: Option<NodeId>,
        secret: &[u8],
        public_key: &[u8],
    ) -> Result<(), CallError> {
        let shared = &self.shared;
        let lacks_tls = || shared.members_without_tls().contains(&node);
        match earlier_id {
            // It renews its certificate.
            Some(earlier) if earlier == node => {}
            // The same machine has a new node id. That id must not belong to a node that the cluster knows.
            Some(_) => self.check_new(node).await?,
            // It is a member of a running cluster that is switching from plain text to TLS. It is called back to confirm its key.
            None if secret.is_empty() && lacks_tls() => {
                // After a restart, this node may not know yet that the switch is over. So confirm that its log is current, and check
                // again.
                if !self.is_up_to_date().await || !lacks_tls() {
                    return Err(log_is_behind());
                }
                securing::check_member(shared, node, public_key).await?;
            }
            // It is new, and must show the secret of a join token.
            None => tokens::redeem(shared, node, secret).await?,
        }
        Ok(())
    }

    /// Answers a `node` that has authenticated with its certificate, and asks for keys. A voter gets the private key of the
    /// certificate authority. Every member gets the keys that encrypt gossip. A non-member gets the gossip keys only for the `secret`
    /// of a join token. Without a token it gets just the keys' version numbers, which tell it whether its own keys are out of date.
    async fn give_keys(
        &self,
        authority: &Authority,
        node: NodeId,
        secret: &[u8],
    ) -> Result<CertifyReply, CallError> {
        let (shared, keys) = (&self.shared, authority.gossip_keys());
        // The cluster-wide settings in this node's log. They list the version numbers of the gossip keys.
        let agreement = shared.decode_agreement(&shared.core().latest.agreement)?;
        // Keys are replaced to lock out a removed node. If this node's keys are newer than its log, the log may still show that node
        // as a member. So give out nothing unless the log is confirmed to be current.
        if is_newer(&numbers(keys), &agreement.gossip_keys) && !self.is_up_to_date().await {
            return Err(log_is_behind());
        }
        let core = shared.core();
        let mut reply = CertifyReply::default();
        // The CA key cannot be taken back, so it needs a committed configuration in which the node votes.
        if core.latest.contains(node) {
            if core.committed.is_voter(node) {
                reply.authority = authority.text();
            }
        } else if secret.is_empty() {
            return Ok(reply.with_gossip_numbers(keys));
        } else {
            tokens::redeem(shared, node, secret).await?;
        }
        Ok(reply.with_gossip_keys(keys))
    }

    /// Whether this node has all entries that are committed by now.
    async fn is_up_to_date(&self) -> bool {
        let deadline = Instant::now() + HELLO_DEADLINE;
        let confirmed = self.shared.read_index(deadline).await;
        matches!(confirmed, Some(Ok(index)) if self.shared.core().commit >= index)
    }

    /// Only a leader that is confirmed surely knows all nodes.
    async fn check_new(&self, node: NodeId) -> Result<(), CallError> {
        let deadline = Instant::now() + CERTIFY_DEADLINE;
        let confirmed = self.shared.read_index(deadline).await;
        if !self.shared.leads() || !matches!(confirmed, Some(Ok(_))) {
            let sentence = "only the leader signs the first certificate of a node";
            return Err((ErrorKind::NotLeader, sentence.to_owned()));
        }
        tokens::check_new(&self.shared, node)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use config::Config;
    use raft_core::Configuration;
    use wire::tls::gossip::keys_of;
    use wire::tls::newcomers::Applicant;
    use wire::tls::{AUTHORITY_FILE, Authority};

    use super::*;
    use crate::shared::addresses::AddressBook;

    /// Node 1, which has the key of the authority. Node 2 is a learner, and a person has taken node 4 out. No driver runs, so nothing
    /// is known to be committed, and no leader confirms anything.
    fn just_started() -> CertificateService {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("secure")).unwrap();
        std::fs::write(data.path().join(AUTHORITY_FILE), Authority::make().unwrap()).unwrap();
        let config = Config {
            data_dir: data.path().to_owned(),
            ..Config::default()
        };
        let addresses = AddressBook::open(data.path()).never_saved();
        let shared = Arc::new(DaemonState::new(NodeId(1), 1, config.into(), addresses).unwrap());
        let members = Configuration {
            voters: [NodeId(1)].into(),
            learners: [NodeId(2)].into(),
            removed: [NodeId(4)].into(),
            expelled: [NodeId(4)].into(),
            ..Configuration::default()
        };
        shared.core.send_modify(|core| core.latest = members.into());
        CertificateService { shared }
    }

    #[tokio::test]
    async fn a_node_that_is_taken_out_renews_no_certificate() {
        let service = just_started();
        let secrets = service.shared.secrets().unwrap();
        let Secrets::Authority(authority) = &*secrets else {
            panic!("it has the key")
        };
        for (id, is_renewed) in [(2, true), (4, false)] {
            let applicant = Applicant::of_member(&authority.public_key()).unwrap();
            let signed = authority.certify(id, &applicant.request.public_key, &[]);
            let reply = CertifyReply {
                certificate: signed.unwrap(),
                ..CertifyReply::default()
            };
            let file = applicant.file(id, &reply.with_gossip_keys(authority.gossip_keys()));
            let request = CertifyRequest {
                node_id: wire::id_bytes(id),
                ..file.unwrap().applicant("").unwrap().request
            };
            let answer = service.answer(None, None, request).await;
            assert_eq!(answer.is_ok(), is_renewed, "node {id}");
        }
    }

    /// Rule: another gossip key.
    #[tokio::test]
    async fn who_is_no_member_only_hears_the_numbers_of_the_keys() {
        let service = just_started();
        let shared = &service.shared;
        let ask = |id: u128| {
            let request = CertifyRequest {
                node_id: wire::id_bytes(id),
                ..CertifyRequest::default()
            };
            service.answer(Some(Speaker::Node(id)), None, request)
        };
        let secrets = shared.secrets().unwrap();
        assert_eq!(keys_of(&ask(2).await.unwrap()), *secrets.gossip_keys());
        let told = ask(3).await.unwrap();
        assert_eq!((told.gossip_keys.len(), keys_of(&told)), (1, Vec::new()));

        // It was away, and has a newer key by asking. Perhaps node 2 was taken out before.
        let newer = secrets.gossip_keys_with(&[1, 5]).unwrap();
        let newer = secrets.with_gossip_keys(&newer).unwrap();
        *crate::locked(&shared.secrets) = Some(newer.into());
        assert_eq!(ask(2).await, Err(log_is_behind()));
    }
}
