//! What administrators ask about the credentials of clients.

use tokio::time::Instant;
use wire::raft::{self as pb, ErrorKind, ListedCredential};
use wire::tls::{LOCAL_CLIENT, may_be_client};

use crate::node::agreement;
use crate::shared::credentials::update_list;
use crate::shared::{CallError, DaemonState};

/// What is asked, for the log.
pub fn order(changed: Option<&ListedCredential>) -> String {
    match changed {
        None => "list the credentials".to_owned(),
        Some(it) if it.is_revoked => format!("revoke the credential {:?}", it.name),
        Some(it) => format!("add the credential {:?} to the list", it.name),
    }
}

/// On the leader: returns the list of client credentials, which is in the agreement (cluster-wide settings, replicated through the
/// Raft log). With `changed`, first adds or revokes that credential, and waits until the change is committed.
pub async fn answer(
    shared: &DaemonState,
    changed: Option<ListedCredential>,
    deadline: Instant,
) -> Result<pb::CredentialsReply, CallError> {
    let credentials = match changed {
        // Only the committed list is shown: a change of leader could undo a newer one.
        None => agreement::read(shared, deadline).await?.credentials,
        // The name has a form that no client credential can have. The reserved name `LOCAL_CLIENT` is such a name.
        Some(credential) if !may_be_client(&credential.name) => {
            let sentence = format!(
                "no client has the name {:?}: nothing was changed. Whoever can read the data directory of a node is \
                 {LOCAL_CLIENT:?}, and needs no credential",
                credential.name
            );
            return Err((ErrorKind::Invalid, sentence));
        }
        Some(credential) => {
            // `update_list` also deletes expired credentials. So prefer the date that the cluster keeps in its log: the clock of one
            // machine may be wrong.
            let now_ms = shared.date_ms().await.unwrap_or_else(wire::unix_ms);
            let changed = agreement::change(shared, deadline, |agreement| {
                update_list(agreement, credential.clone(), now_ms);
                Ok(agreement.credentials.clone())
            });
            changed.await?
        }
    };
    Ok(pb::CredentialsReply { credentials })
}
