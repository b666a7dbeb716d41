//! Finds the changes that prevent a downgrade, or that no rollback could undo. This module does no I/O.

use std::net::IpAddr;

use holdfast_admin::ErrorCode;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::format::Format;
use holdfast_state_store::control::lip_shortage;

use super::error::ApiError;

/// The key level of the newest release that cannot read [`Format::NEWEST`].
const PREVIOUS_KEY_LEVEL: u16 = 8;
const _: () = assert!(Format::NEWEST.0 == 12, "update PREVIOUS_KEY_LEVEL");

/// Describes why the change from `old` to `new` would end the way back. `format` is the format in use.
pub fn obstacle(format: Format, old: &ClusterState, new: &ClusterState) -> Option<String> {
    if new.format > format {
        return Some(format!(
            "this change switches the cluster to format {}, which prevents a downgrade to release {} for good",
            new.format,
            format.oldest_release()
        ));
    }
    newer_key(format, &old.spec, &new.spec).or_else(|| replaced_lips(old, new))
}

/// Describes the first setting that the previous release lacks, unless a downgrade is impossible already.
pub fn newer_key(format: Format, old: &ClusterSpec, new: &ClusterSpec) -> Option<String> {
    if format >= Format::NEWEST {
        return None;
    }
    let key = new.keys_above(PREVIOUS_KEY_LEVEL).into_iter().next()?;
    old.keys_above(PREVIOUS_KEY_LEVEL).is_empty().then(|| {
        let release = Format(Format::NEWEST.0 - 1).oldest_release();
        format!("{key} prevents a downgrade to release {release}, which does not support it")
    })
}

/// Before format 12, only the rollback of an unconfirmed change takes LIPs back from quarantine. A mistyped pool would
/// therefore stop the service until the old LIPs have no sessions.
fn replaced_lips(old: &ClusterState, new: &ClusterState) -> Option<String> {
    if new.format >= Format::TWELFTH || old.pending.is_some() || new.pending.is_some() {
        return None;
    }
    let loses_all = |family: fn(&IpAddr) -> bool| {
        let owned = old.lips.iter().filter(|(ip, lip)| family(ip) && lip.owner.is_some());
        let mut kept = owned.map(|(ip, lip)| new.lips.get(ip) == Some(lip)).peekable();
        kept.peek().is_some() && !kept.any(|is_kept| is_kept)
    };
    if !loses_all(IpAddr::is_ipv4) && !loses_all(IpAddr::is_ipv6) {
        return None;
    }
    lip_shortage(new, &old.spec, new.members.len(), &[])?;
    Some(format!(
        "in format {}, this change of `lip-pool` can be rolled back only if it is applied with --confirm-within",
        new.format
    ))
}

/// Refuses a change that has an obstacle.
pub fn require(obstacle: Option<String>) -> Result<(), ApiError> {
    let Some(message) = obstacle else { return Ok(()) };
    let hint = "nothing was changed; to keep this release, run `holdfast cluster switch-format` first, or repeat \
                with --force REASON";
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::with_proxies;
    use holdfast_schema::cluster::LipAssignment;
    use holdfast_schema::config::Value;

    use super::*;

    fn upgraded() -> ClusterState {
        ClusterState { format: Format::OLDEST_SERVED, ..with_proxies() }
    }

    #[test]
    fn format_switch_is_an_obstacle() {
        let old = upgraded();
        assert_eq!(obstacle(old.format, &old, &old), None);
        let new = ClusterState { format: Format::TWELFTH, ..old.clone() };
        let refusal = require(obstacle(old.format, &new, &new)).unwrap_err().0;
        assert!(refusal.message.contains("release 0.6.0"), "{}", refusal.message);
    }

    #[test]
    fn only_first_newer_key_is_an_obstacle() {
        let old = upgraded().spec;
        let mut new = old.clone();
        new.groups[0].unknown.insert("zone".to_owned(), Value::text("a"));
        assert!(newer_key(Format::OLDEST_SERVED, &old, &new).unwrap().contains("`zone`"));
        assert_eq!(newer_key(Format::OLDEST_SERVED, &new, &new), None);
        assert_eq!(newer_key(Format::NEWEST, &old, &new), None);
    }

    #[test]
    fn replacing_all_lips_is_an_obstacle_before_format_12() {
        let mut old = upgraded();
        let member = holdfast_state_store::control::founder(
            holdfast_schema::cluster::DirectorId(1),
            "d1".to_owned(),
            "192.0.2.1:7411".parse().unwrap(),
            [0; 32],
            Vec::new(),
        );
        let lip = "198.51.100.1".parse().unwrap();
        old.lips = [(lip, LipAssignment { owner: Some(member.id), quarantined: false })].into();
        old.members = [(member.id, member)].into();
        old.spec.lip_pool = vec!["198.51.100.1/32".parse().unwrap()];
        old.spec.lips_per_director = 1;
        let mut new = old.clone();
        new.lips.insert(lip, LipAssignment { owner: None, quarantined: true });
        assert!(replaced_lips(&old, &new).unwrap().contains("--confirm-within"));
        new.format = Format::TWELFTH;
        assert_eq!(replaced_lips(&old, &new), None);
    }
}
