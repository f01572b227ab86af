//! The list of credentials, a part of what all nodes have agreed on.
//!
//! Nobody can take a certificate back. So the nodes refuse a *name*, for good. That also reaches a credential that is not in the
//! list, because it was made while the cluster could not be asked.

use bytes::Bytes;
use prost::Message as _;
use raft_core::agreement::MAX_AGREEMENT_BYTES;
use wire::raft::{Agreement, ListedCredential};

/// The leader says so long before that a credential ends, in milliseconds. If the last tenth of its life is shorter, that counts.
const SOON_MS: u64 = 14 * 24 * 3600 * 1000;

/// What counts of an agreement for nodes with this authority. If it was made under another one, the list begins anew: no node
/// accepts the old credentials any more.
pub fn under_authority(authority: &Bytes, agreement: Agreement) -> Agreement {
    match agreement.authority == *authority {
        true => agreement,
        false => Agreement {
            closed: agreement.closed,
            authority: authority.clone(),
            ..Agreement::default()
        },
    }
}

/// Whether no credential with this name is accepted any more.
pub fn is_revoked(agreement: &Agreement, name: &str) -> bool {
    let mut listed = agreement.credentials.iter();
    listed.any(|it| it.is_revoked && it.name == name)
}

/// Updates the list of client credentials in the cluster's security settings (`agreement`). `changed` is added, and replaces an item
/// with the same name. If `changed.is_revoked` is set, this revokes that name.
pub fn update_list(agreement: &mut Agreement, changed: ListedCredential, now_ms: u64) {
    let was_revoked = is_revoked(agreement, &changed.name);
    let listed = &mut agreement.credentials;
    // Revoked names stay for ever. Of the others, drop the expired ones, and the one that `changed` replaces.
    listed.retain(|it| it.is_revoked || (it.ends_ms > now_ms && it.name != changed.name));
    // A revoked name can never be added again.
    if !was_revoked {
        listed.push(changed);
        listed.sort_by(|a, b| a.name.cmp(&b.name));
    }
    // If the list is too large, drop the valid credentials that expire last. They still work: valid credentials are listed only so
    // that operators can be warned before they expire.
    while agreement.encoded_len() > MAX_AGREEMENT_BYTES {
        let listed = agreement.credentials.iter().enumerate();
        let valid = listed.filter(|(_, it)| !it.is_revoked);
        let Some((expires_last, _)) = valid.max_by_key(|(_, it)| it.ends_ms) else {
            // Only revoked names are left, and those must stay.
            return;
        };
        agreement.credentials.remove(expires_last);
    }
}

/// Returns a warning for the operator for each client credential in the cluster's security settings (`agreement`) that expires soon:
/// within [`SOON_MS`], or within the last tenth of its lifetime if that is shorter. Revoked and already expired credentials get none.
/// `made_ms` and `ends_ms` are the times of creation and expiry.
pub fn expiry_warnings(agreement: &Agreement, now_ms: u64) -> Vec<String> {
    let expires_soon = |it: &&ListedCredential| {
        let lifetime_ms = it.ends_ms.saturating_sub(it.made_ms);
        let warn_from_ms = it.ends_ms.saturating_sub(SOON_MS.min(lifetime_ms / 10));
        !it.is_revoked && (warn_from_ms..it.ends_ms).contains(&now_ms)
    };
    let expiring = agreement.credentials.iter().filter(expires_soon);
    let sentence = |it: &ListedCredential| {
        let (name, ends, role) = (&it.name, wire::date(it.ends_ms), it.role().name());
        format!(
            "the credential {name:?} ends on {ends}. Make another one on the machine of a node, and give it to the client: \
             raft-client credentials create {name} --role {role}"
        )
    };
    expiring.map(sentence).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    fn credential(name: &str, made_ms: u64, ends_ms: u64) -> ListedCredential {
        ListedCredential {
            name: name.to_owned(),
            made_ms,
            ends_ms,
            ..ListedCredential::default()
        }
    }

    fn names(agreement: &Agreement) -> Vec<&str> {
        let listed = agreement.credentials.iter();
        listed.map(|it| it.name.as_str()).collect()
    }

    #[test]
    fn a_revoked_name_is_never_given_again() {
        let mut agreement = Agreement::default();
        update_list(&mut agreement, credential("till", 0, 9), 1);
        update_list(&mut agreement, credential("shop", 0, 9), 1);
        update_list(&mut agreement, credential("shop", 1, 20), 1);
        assert_eq!(names(&agreement), ["shop", "till"]);
        assert_eq!(agreement.credentials[0].ends_ms, 20);
        let revoked = ListedCredential {
            is_revoked: true,
            ..credential("shop", 0, 0)
        };
        update_list(&mut agreement, revoked, 1);
        assert!(is_revoked(&agreement, "shop") && !is_revoked(&agreement, "till"));
        update_list(&mut agreement, credential("shop", 30, 99), 30);
        assert_eq!(names(&agreement), ["shop"], "till has ended");
        assert!(is_revoked(&agreement, "shop"));
    }

    #[test]
    fn there_is_room_for_a_revoked_name_among_many_credentials() {
        let mut agreement = Agreement::default();
        let mut number = 0;
        while agreement.encoded_len() <= MAX_AGREEMENT_BYTES {
            number += 1;
            let device = credential(&format!("device-{number}"), 0, DAY_MS + number);
            agreement.credentials.push(device);
        }
        let revoked = ListedCredential {
            is_revoked: true,
            ..credential("shop", 0, 0)
        };
        update_list(&mut agreement, revoked, 1);
        assert!(agreement.encoded_len() <= MAX_AGREEMENT_BYTES);
        assert!(is_revoked(&agreement, "shop"));
        let last = agreement.credentials.iter().map(|it| it.ends_ms).max();
        let last = last.unwrap_or_default() - DAY_MS;
        assert!((number - 3..number).contains(&last), "{last} of {number}");
    }

    #[test]
    fn under_another_authority_the_list_begins_anew() {
        let (old, new) = (Bytes::from("old"), Bytes::from("new"));
        let mut agreement = under_authority(&old, Agreement::default());
        agreement.closed = true;
        update_list(&mut agreement, credential("shop", 0, 9), 1);
        assert_eq!(under_authority(&old, agreement.clone()), agreement);
        let anew = under_authority(&new, agreement);
        assert!(anew.closed && anew.credentials.is_empty());
        assert_eq!(anew.authority, new);
    }

    #[test]
    fn people_hear_that_a_credential_ends_soon() {
        let mut agreement = Agreement::default();
        update_list(&mut agreement, credential("year", 0, 365 * DAY_MS), 0);
        update_list(&mut agreement, credential("month", 0, 30 * DAY_MS), 0);
        let count = |day: u64| expiry_warnings(&agreement, day * DAY_MS).len();
        assert_eq!(
            [0, 26, 28, 30, 350, 352, 365].map(count),
            [0, 0, 1, 0, 0, 1, 0]
        );
    }
}
