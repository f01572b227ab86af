//! Who may ask for what in a secure cluster. The port has found out who calls ([`wire::tls`]).
//!
//! | caller | its role | may speak as a node |
//! |---|---|---|
//! | a node | admin: it forwards what clients ask | yes |
//! | a node that is in no configuration | none: it may only ask for a certificate | only to hear that, or to be taken in |
//! | a client with a credential | the one in the credential | no |
//! | a program on this machine | `LocalRole` | no |
//! | somebody over TLS without a certificate | none: it may only ask for one | no |
//! | a stranger | none | no |
//!
//! While an open cluster becomes a secure one, whoever has shown no certificate may do everything as before (rule: secure while it
//! runs).
//!
//! A layer before all services checks the role ([`guard`]). It sees the name of a call, and not what is in it. So two kinds
//! of requests are checked again where they are carried out ([`check`]): those of a stream with many (`CallMany`), and those
//! that another node has forwarded. That node says which role its client has.
//!
//! Orders of administrators are written to the log ([`with_audit_log`]).

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Extensions;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{self, IntoResponse};
use raft_core::NodeId;
use tokio::time::timeout;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Response, Status};
use wire::listen::{Call, LAST_CALLS, Routers};
use wire::raft::{ErrorKind, Role, certificates_server, peer_server, raft_server, reports_server};
use wire::tls::Speaker;

use crate::clients::forward::error_status;
use crate::clients::web;
use crate::say;
use crate::shared::DaemonState;
use crate::shared::credentials::is_revoked;
use crate::shared::securing::{bare_status, denied, no_node};

/// In a secure cluster, refuses each caller what it may not ask. In others this changes nothing.
pub fn guard(shared: &Arc<DaemonState>, Routers { grpc, web }: Routers) -> Routers {
    Routers {
        grpc: grpc.layer(from_fn_with_state(shared.clone(), check_call)),
        web: web.layer(from_fn_with_state(shared.clone(), check_request)),
    }
}

/// Middleware before all gRPC services: lets a call through or refuses it, by the caller's identity (`Speaker`, known from TLS) and
/// the name of the call. Member nodes have the role `Admin`. A client needs a role that allows the call, and must not be revoked.
async fn check_call(
    State(shared): State<Arc<DaemonState>>,
    request: Request,
    next: Next,
) -> response::Response {
    let path = request.uri().path();
    let (service, call) = service_and_call(path);
    // A reply of the certificate service can contain secret keys, so that service is never served in plain text.
    let needs_tls = service == certificates_server::SERVICE_NAME;
    // Plain-text callers are recorded, to show who will need a credential. `Status` is left out: `raft-client` sends it to all nodes.
    let note_caller = call != "Status";
    // While this node still accepts plain text, a plain-text caller may use all other services.
    if !needs_tls && passes_without_certificate(&shared, request.extensions(), note_caller) {
        return next.run(request).await;
    }
    let role = role_of(&shared, request.extensions());
    let allowed = match speaker(request.extensions()) {
        // A node that has a certificate but is not a member may only ask for certificates, and make a few peer calls.
        Some(Speaker::Node(_)) if role != Role::Admin => check_outsider_call(path),
        // A member forwards a client's call. That is refused if the member may lack the latest list of revoked clients.
        Some(Speaker::Node(id)) if is_forwarded(path) => check_forwarder(&shared, NodeId(*id)),
        Some(Speaker::Node(_)) => Ok(()),
        speaker => match revocation(&shared, speaker) {
            Some(sentence) => Err(denied(&sentence)),
            None => check_client_call(speaker, role, path),
        },
    };
    match allowed {
        Ok(()) => next.run(request).await,
        Err(status) => status.into_http(),
    }
}

async fn check_request(
    State(shared): State<Arc<DaemonState>>,
    request: Request,
    next: Next,
) -> response::Response {
    if passes_without_certificate(&shared, request.extensions(), true) {
        return next.run(request).await;
    }
    let role = role_of(&shared, request.extensions());
    let revoked = revocation(&shared, speaker(request.extensions()));
    match revoked.or_else(|| refusal(role, needed_on_the_web(request.uri().path()))) {
        Some(sentence) => web::denied(sentence).into_response(),
        None => next.run(request).await,
    }
}

fn speaker(extensions: &Extensions) -> Option<&Speaker> {
    extensions.get::<Arc<Call>>()?.connection().speaker()
}

/// Whether the caller has shown no certificate and may do everything anyway, because this node still accepts plain text (no TLS).
///
/// With `note_caller`, such a caller on another machine (`Stranger`) is recorded. So `status` can list who needs a credential before
/// plain text is switched off.
fn passes_without_certificate(
    shared: &DaemonState,
    extensions: &Extensions,
    note_caller: bool,
) -> bool {
    let speaker = speaker(extensions);
    let passes = shared.trusts_without_certificate(speaker);
    if passes && note_caller && speaker == Some(&Speaker::Stranger) {
        // Recorded twice. The mark on the connection lasts while that is open; the IP address is also remembered after it closes.
        if let Some(call) = extensions.get::<Arc<Call>>() {
            call.connection().note_caller();
        }
        let tcp_info = extensions.get::<TcpConnectInfo>();
        if let Some(from) = tcp_info.and_then(|tcp_info| tcp_info.remote_addr()) {
            shared.note_caller(from.ip().to_canonical());
        }
    }
    passes
}

/// Says why a client may not ask for anything any more. The port has closed the connections that it had open.
fn revocation(shared: &DaemonState, speaker: Option<&Speaker>) -> Option<String> {
    let Some(Speaker::Client(name, _)) = speaker else {
        return None;
    };
    is_revoked(&shared.agreement.borrow(), name).then(|| {
        format!(
            "the credential {name:?} was revoked. If the client is to go on, make one with another name on the machine of a node \
             (raft-client credentials create)"
        )
    })
}

/// Whether a node makes this call for a client.
fn is_forwarded(path: &str) -> bool {
    let (service, call) = service_and_call(path);
    // Nodes ask each other about a recovery.
    service == raft_server::SERVICE_NAME && call != "Recover"
}

/// A node that lacks the present agreement does not know which clients were revoked. So this leader takes nothing that it
/// forwards (rule: agreed one after the other).
///
/// # Errors
/// NOT_LEADER: the node asks again until it has the agreement, or until the client has waited long enough.
fn check_forwarder(shared: &DaemonState, node: NodeId) -> Result<(), Status> {
    if !shared.core.borrow().uninformed.contains(&node) {
        return Ok(());
    }
    let sentence =
        "the node that forwards this has not stored yet what all have agreed on: nothing was done";
    Err(error_status(shared, ErrorKind::NotLeader, sentence, 0))
}

/// Checks a request on a stream that is open already.
///
/// # Errors
/// See [`check_forwarder`].
pub fn recheck_forwarder(shared: &DaemonState, call: Option<&Call>) -> Result<(), Status> {
    match call.and_then(|call| call.connection().speaker()) {
        Some(Speaker::Node(id)) => check_forwarder(shared, NodeId(*id)),
        _ => Ok(()),
    }
}

/// Closes the connections of nodes that are no members any more, because an open stream keeps the role with which it began. Runs as long
/// as the daemon does.
pub async fn disconnect_former_nodes(shared: Arc<DaemonState>) {
    // The agreement is published with each new configuration.
    let mut changes = shared.agreement.subscribe();
    while changes.changed().await.is_ok() {
        // A node that leaves gets time to learn that, and to answer its clients.
        while timeout(LAST_CALLS, changes.changed()).await.is_ok() {}
        let is_former =
            |it: &Speaker| matches!(it, Speaker::Node(id) if shared.is_outside(NodeId(*id)));
        shared.ports.rpc.turn_out(is_former);
    }
}

/// The names of the service and of the call.
fn service_and_call(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    path.split_once('/').unwrap_or_default()
}

/// What the caller of a request may do.
pub fn role_of(shared: &DaemonState, extensions: &Extensions) -> Role {
    match speaker(extensions) {
        speaker if shared.trusts_without_certificate(speaker) => Role::Admin,
        Some(Speaker::Node(id)) if shared.is_outside(NodeId(*id)) => Role::Unspecified,
        Some(Speaker::Node(_)) => Role::Admin,
        Some(Speaker::Client(_, role)) => *role,
        Some(Speaker::Local) => Role::named(&shared.config.local_role),
        Some(Speaker::Newcomer | Speaker::Stranger) | None => Role::Unspecified,
    }
}

/// The role that a call of the service `Raft` takes. `None`: there is no such call.
fn needed(call: &str) -> Option<Role> {
    Some(match call {
        "Query" | "CallMany" | "Status" | "Watch" => Role::Reader,
        "PutEntry" | "RegisterSession" | "KeepAlive" => Role::Writer,
        "SaveSnapshot" | "TransferLeadership" | "Leave" | "Skip" | "SetDate" | "Credentials"
        | "Tokens" | "Secure" | "NewGossipKey" | "Recover" => Role::Admin,
        _ => return None,
    })
}

/// The role that a request over HTTP takes.
fn needed_on_the_web(path: &str) -> Role {
    match path {
        "/v1/query" | "/v1/status" | "/v1/watch" | "/v1/overview" | "/v1/story" => Role::Reader,
        "/" | "/script.js" | "/cluster.css" | "/shared.css" => Role::Reader,
        _ => Role::Writer,
    }
}

/// Checks a call of gRPC of a node that is in no configuration. Its certificate may be good for a long time yet, or was made for a
/// node that nobody has ever seen. If it leaves at this moment, its clients try again elsewhere.
fn check_outsider_call(path: &str) -> Result<(), Status> {
    match service_and_call(path) {
        (peer_server::SERVICE_NAME, "AppendEntries" | "Heartbeat" | "Discover")
        | (certificates_server::SERVICE_NAME, _) => Ok(()),
        _ => Err(bare_status(
            ErrorKind::NotLeader,
            "the node that asks is no member of this cluster: it was removed, or not taken in yet. Nothing was done. If \
             --credentials names the data directory of that node, use the data directory of a member, or a credential file",
        )),
    }
}

/// Checks a call of gRPC of somebody who is no node.
fn check_client_call(speaker: Option<&Speaker>, role: Role, path: &str) -> Result<(), Status> {
    let (service, call) = service_and_call(path);
    let needed = match service {
        peer_server::SERVICE_NAME => return Err(no_node(speaker)),
        certificates_server::SERVICE_NAME if speaker == Some(&Speaker::Newcomer) => return Ok(()),
        raft_server::SERVICE_NAME => needed(call),
        reports_server::SERVICE_NAME | "grpc.health.v1.Health" => Some(Role::Reader),
        _ => None,
    };
    // Newer clients do without a call if they hear that it is not known.
    let needed = needed.ok_or_else(|| Status::unimplemented("there is no such call"))?;
    refusal(role, needed).map_or(Ok(()), |sentence| Err(denied(&sentence)))
}

/// Checks a caller's `role` against the one that a request needs. `None`: it is enough. Otherwise a sentence that says what to do.
fn refusal(role: Role, needed: Role) -> Option<String> {
    let (held, required) = (role.name(), needed.name());
    match role {
        _ if role.includes(needed) => None,
        Role::Unspecified => Some(
            "this cluster is secure, and you may call it only with a credential. Make one on the machine of a node \
             (raft-client credentials create NAME --credentials DATADIR), and name it here: --credentials NAME.pem"
                .to_owned(),
        ),
        _ => Some(format!(
            "this takes the role {required}, and you have the role {held}: nothing was done. Make a credential with that role on \
             the machine of a node (raft-client credentials create NAME --role {required} --credentials DATADIR), and name it \
             here: --credentials NAME.pem"
        )),
    }
}

/// Checks a call where it is carried out. `role` is that of the caller. If the caller is a node that has forwarded this, it
/// says with `forwarded` which role its client has.
///
/// # Errors
/// One of them may not ask for this.
pub fn check(call: &str, role: Role, forwarded: i32) -> Result<(), Status> {
    let client = match forwarded {
        0 => role,
        // A newer node may know more roles.
        role => Role::try_from(role).unwrap_or_default(),
    };
    let needed = needed(call).unwrap_or(Role::Admin);
    let refused = refusal(role, needed).or_else(|| refusal(client, needed));
    refused.map_or(Ok(()), |sentence| Err(denied(&sentence)))
}

/// Whether somebody asks who has shown no certificate. He may not even be able to read the data of a node.
pub fn is_plain<T>(request: &tonic::Request<T>) -> bool {
    let speaker = speaker(request.extensions());
    matches!(speaker, Some(Speaker::Local | Speaker::Stranger))
}

/// Whether a program on another machine asks, which has shown no certificate.
pub fn is_stranger<T>(request: &tonic::Request<T>) -> bool {
    speaker(request.extensions()) == Some(&Speaker::Stranger)
}

/// Who has sent a request, for the log.
pub fn name_of<T>(request: &tonic::Request<T>) -> String {
    let name = match speaker(request.extensions()) {
        None | Some(Speaker::Stranger) => "somebody".to_owned(),
        Some(speaker) => speaker.to_string(),
    };
    match request.remote_addr() {
        Some(from) => format!("{name} at {}", from.ip().to_canonical()),
        None => name,
    }
}

/// Carries out an order of an administrator. The log says who has given it, and what became of it. If the caller breaks off,
/// only the first of these lines is there.
pub async fn with_audit_log<T>(
    who: String,
    order: &str,
    carried_out: impl Future<Output = Result<Response<T>, Status>>,
    describe: impl FnOnce(&T) -> String,
) -> Result<Response<T>, Status> {
    say!(info, "ORDER", "{who} orders: {order}");
    let answer = carried_out.await;
    let outcome = match &answer {
        Ok(answer) => describe(answer.get_ref()),
        Err(status) => status.message().to_owned(),
    };
    say!(info, "ORDER", "{order}, as {who} has ordered: {outcome}");
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `daemons/secure.rs` tries all calls of the service `Raft` with all roles.
    #[test]
    fn what_clients_may_not_even_ask_as_administrators() {
        let boss = Speaker::Client("boss".to_owned(), Role::Admin);
        let code = |path| check_client_call(Some(&boss), Role::Admin, path).map_err(|it| it.code());
        assert_eq!(code("/leeky.raft.v1.Raft/Leave"), Ok(()));
        assert_eq!(code("/grpc.health.v1.Health/Check"), Ok(()));
        let only_nodes = Err(tonic::Code::Unauthenticated);
        assert_eq!(code("/leeky.raft.v1.Peer/Discover"), only_nodes);
        let unknown = Err(tonic::Code::Unimplemented);
        let certify = "/leeky.raft.v1.Certificates/Certify";
        assert_eq!(code(certify), unknown, "it has a certificate");
        for path in [
            certify,
            "/leeky.raft.v1.Raft/Status",
            "/leeky.raft.v1.Peer/Stop",
        ] {
            let asked = check_client_call(Some(&Speaker::Newcomer), Role::Unspecified, path);
            assert_eq!(asked.is_ok(), path == certify, "{path}");
            let asked = check_client_call(Some(&Speaker::Local), Role::Admin, certify);
            assert!(asked.is_err(), "not in plain text");
        }
        for path in ["/leeky.raft.v1.Raft/New", "/leeky.new.v1.New/Call", "/", ""] {
            assert_eq!(code(path), unknown, "{path}");
        }
    }

    #[test]
    fn a_node_outside_only_hears_that() {
        for call in ["AppendEntries", "Heartbeat", "Discover"] {
            let path = format!("/leeky.raft.v1.Peer/{call}");
            assert!(check_outsider_call(&path).is_ok(), "{path}");
        }
        // Everybody may ask for that without a certificate, too.
        assert!(check_outsider_call("/leeky.raft.v1.Certificates/Certify").is_ok());
        for path in [
            "/leeky.raft.v1.Peer/PullSnapshot",
            "/leeky.raft.v1.Peer/ReadLog",
            "/leeky.raft.v1.Raft/Tokens",
            "/",
        ] {
            let refused = check_outsider_call(path);
            assert!(
                refused.is_err_and(|it| it.message().contains("--credentials")),
                "{path}"
            );
        }
    }

    #[test]
    fn over_http_readers_only_read() {
        for path in ["/v1/query", "/v1/status", "/v1/watch", "/v1/story", "/"] {
            assert_eq!(needed_on_the_web(path), Role::Reader);
        }
        for path in [
            "/v1/entry",
            "/v1/sessions",
            "/v1/sessions/1-a/entries/1",
            "/new",
        ] {
            assert_eq!(needed_on_the_web(path), Role::Writer);
        }
    }

    #[test]
    fn a_node_that_forwards_cannot_give_more_than_its_client_has() {
        let may = |role, forwarded| check("PutEntry", role, forwarded).is_ok();
        assert!(may(Role::Writer, 0));
        assert!(may(Role::Admin, Role::Writer.into()));
        assert!(!may(Role::Admin, Role::Reader.into()));
        assert!(!may(Role::Admin, 99), "a role of a newer program");
        assert!(
            !may(Role::Reader, Role::Admin.into()),
            "a client says that it forwards"
        );
    }
}
