//! Issues and checks join tokens, with which new directors enter the cluster.
//!
//! Issuing a token opens a join slot. The slot records the future director's name, the token's expiry time and a hash
//! of the token's secret. The secret itself is not stored, and each token can be used once.

use holdfast_schema::cluster::{ClusterState, DirectorId, JoinSlot, Refusal, RefusalCode};
use holdfast_schema::join_token::ANY_NAME;

use super::past;
use super::{CommandResult, refuse};

/// Maximum number of open slots.
pub const MAX_SLOTS: usize = 256;

/// Opens a join slot. If a slot is already open for this name, the older token becomes invalid.
pub(super) fn issue(
    cluster: &mut ClusterState,
    name: &str,
    slot: &JoinSlot,
    now_s: u64,
) -> CommandResult {
    let valid = !name.is_empty()
        && name.len() <= 63
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if !valid {
        return refuse(
            RefusalCode::Invalid,
            format!("`{name}` cannot be a director's name"),
            "use 1 to 63 letters, digits, `-`, `_` or `.`",
        );
    }
    if let Some(member) = cluster.member_named(name) {
        return refuse(
            RefusalCode::Exists,
            format!("director {name} is already in the cluster, at {}", member.address),
            "choose another name, or `holdfast node remove` it first",
        );
    }
    let open = cluster.tokens.iter().filter(|(n, s)| *n != name && s.expires_at_s > now_s).count();
    if open >= MAX_SLOTS {
        return refuse(
            RefusalCode::Precondition,
            format!("{MAX_SLOTS} join tokens are open already"),
            "use some of them, or issue one for the same name again",
        );
    }
    cluster.tokens.retain(|_, slot| slot.expires_at_s > now_s);
    cluster.tokens.insert(name.to_owned(), slot.clone());
    Ok(None)
}

/// The name of the slot against which a request to join as `name` is checked.
pub(super) fn slot_for<'n>(
    cluster: &ClusterState,
    name: &'n str,
    secret_hash: &[u8; 32],
) -> &'n str {
    let open = cluster.tokens.get(ANY_NAME).filter(|_| past::admits_any_name(cluster.format));
    if open.is_some_and(|slot| slot.secret_hash == *secret_hash) { ANY_NAME } else { name }
}

/// Checks that the secret matches the join slot for `name`. The slot is consumed later, when the join is applied.
pub(super) fn check_secret(
    cluster: &ClusterState,
    name: &str,
    secret_hash: &[u8; 32],
) -> CommandResult {
    let hint = "issue a new token with `holdfast node add`";
    match cluster.tokens.get(slot_for(cluster, name, secret_hash)) {
        Some(slot) if slot.secret_hash == *secret_hash => Ok(None),
        Some(_) => refuse(
            RefusalCode::NotAllowed,
            format!("the join token for {name} is wrong or was replaced by a newer one"),
            hint,
        ),
        None => refuse(
            RefusalCode::NotAllowed,
            format!("the join token for {name} was used already, or never issued"),
            hint,
        ),
    }
}

/// The way in which the Raft leader handles a valid join request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// The request's secret matches an open slot, so the leader should propose the join.
    Open,
    /// The requester is repeating its request because the first reply was lost. It is already the member with this ID,
    /// and has not restarted since it joined.
    Retry(DirectorId),
}

/// Validates a join request before anything is proposed, so that a requester without an open slot cannot write to the
/// Raft log. The closure `key` returns the fingerprint of the public key in the requester's certificate signing
/// request. The closure is called only if the fingerprint is needed.
pub fn admit(
    cluster: &ClusterState,
    name: &str,
    secret_hash: &[u8; 32],
    now_s: u64,
    key: impl FnOnce() -> Option<[u8; 32]>,
) -> Result<Admission, Refusal> {
    let Some(slot) = cluster.tokens.get(slot_for(cluster, name, secret_hash)) else {
        let retrying = cluster
            .member_named(name)
            .filter(|m| m.incarnation == 1)
            .filter(|m| key() == Some(m.key_fingerprint));
        return match retrying {
            Some(member) => Ok(Admission::Retry(member.id)),
            None => check_secret(cluster, name, secret_hash).map(|_| Admission::Open),
        };
    };
    check_secret(cluster, name, secret_hash)?;
    if now_s >= slot.expires_at_s {
        let message =
            format!("the join token for {name} expired {} s ago", now_s - slot.expires_at_s);
        return refuse(
            RefusalCode::NotAllowed,
            message,
            "issue a new one with `holdfast node add`",
        );
    }
    Ok(Admission::Open)
}
