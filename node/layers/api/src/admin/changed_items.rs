//! Finds the listeners and groups that a configuration change adds or modifies. Refuses the change if they contain
//! redacted values, or new values without effect.

use std::collections::HashMap;

use holdfast_admin::ErrorCode;
use holdfast_schema::config::{ClusterSpec, REDACTED, Settings};
use serde::Serialize;

use super::error::ApiError;

/// Fails if a changed listener or group contains the placeholder that responses show in place of a secret.
pub fn require_unredacted(old: &ClusterSpec, new: &ClusterSpec) -> Result<(), ApiError> {
    for (old, new) in changed(&old.listeners, &new.listeners, |listener| &listener.name) {
        refuse_redacted("listener", &new.name, old, new)?;
    }
    for (old, new) in changed(&old.sites, &new.sites, |site| &site.name) {
        refuse_redacted("site", &new.name, old, new)?;
    }
    for (old, new) in changed(&old.groups, &new.groups, |group| &group.name) {
        refuse_redacted("group", &new.name, old, new)?;
    }
    Ok(())
}

/// Fails if the change gives a value to a key that has no effect, as a cluster file would. The validation permits such
/// values in keys of level 3 and below, because stored configurations have them.
pub fn require_effective(old: &ClusterSpec, new: &ClusterSpec) -> Result<(), ApiError> {
    for (old, new) in changed(&old.listeners, &new.listeners, |listener| &listener.name) {
        refuse_ineffective(&format!("listener \"{}\"", new.name), old, new)?;
    }
    for (old, new) in changed(&old.groups, &new.groups, |group| &group.name) {
        let item = format!("the health check of group \"{}\"", new.name);
        refuse_ineffective(&item, old.map(|group| &group.health), &new.health)?;
    }
    Ok(())
}

fn refuse_ineffective<T: Settings>(item: &str, old: Option<&T>, new: &T) -> Result<(), ApiError> {
    let defaults = T::default();
    // A listener's `port` repeats the first of its `ports`.
    let keys = T::section().keys().filter(|key| key.since <= 3 && !key.only.is_empty());
    for key in keys.filter(|key| key.flag != "port") {
        let is_new =
            !new.same(&defaults, key.name) && old.is_none_or(|old| !new.same(old, key.name));
        if is_new && let Some(error) = new.objection(key) {
            let message = format!("`{}` of {item} {}", key.name, error.message);
            return Err(ApiError::new(ErrorCode::Invalid, message, error.hint));
        }
    }
    Ok(())
}

/// Returns the added or changed items of `new`. Each is paired with its version in `old`, if any.
pub fn changed<'s, T: PartialEq>(
    old: &'s [T],
    new: &'s [T],
    name: fn(&T) -> &String,
) -> impl Iterator<Item = (Option<&'s T>, &'s T)> {
    let old: HashMap<&String, &T> = old.iter().map(|item| (name(item), item)).collect();
    let pairs = new.iter().map(move |item| (old.get(name(item)).copied(), item));
    pairs.filter(|(old, new)| *old != Some(*new))
}

fn refuse_redacted<T: Serialize>(
    kind: &str,
    name: &str,
    old: Option<&T>,
    new: &T,
) -> Result<(), ApiError> {
    let count =
        |item: &T| serde_json::to_string(item).unwrap_or_default().matches(REDACTED).count();
    let found = count(new);
    if found == 0 || old.is_some_and(|old| count(old) >= found) {
        return Ok(());
    }
    let message = format!(
        "{kind} \"{}\" contains `{REDACTED}`: the configuration was read with a role that hides secrets",
        name.escape_debug()
    );
    let hint =
        "read it with the role `editor` or `admin`, and repeat your change; nothing was changed";
    Err(ApiError::new(ErrorCode::Invalid, message, hint))
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::GroupSpec;

    use super::*;

    #[test]
    fn only_a_new_redacted_value_is_refused() {
        let (plain, mut redacted) = (GroupSpec::new("g"), GroupSpec::new("g"));
        redacted.health.check.path = format!("/?{REDACTED}");
        let refuses = |old, new| refuse_redacted("group", "g", old, new).is_err();
        assert!(refuses(Some(&plain), &redacted) && refuses(None, &redacted));
        assert!(!refuses(Some(&redacted), &redacted) && !refuses(Some(&redacted), &plain));
    }
}
