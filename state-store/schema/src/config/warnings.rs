//! Collects the warnings about a valid configuration.

use super::validate::{Location, SpecError, Validator, only_udp};
use super::{CheckType, ClusterSpec};
use crate::format::Format;

/// Returns warnings about settings that are valid but probably unintended.
pub fn warnings(spec: &ClusterSpec) -> Vec<SpecError> {
    let mut validator = Validator {
        spec,
        format: Format::NEWEST,
        restrictions: Default::default(),
        errors: Vec::new(),
    };
    validator.check_list_families();
    validator.check_passive_ftp();
    let tracked = super::health_rules::tracked_groups(spec);
    let only_udp = only_udp(spec);
    for (index, group) in spec.groups.iter().enumerate() {
        let name = &group.name;
        let accepts_sessions = |b: &super::BackendSpec| b.weight > 0 && !b.draining;
        if !group.discovery.is_empty() {
            // The group may have discovered backends.
        } else if group.backends.is_empty() {
            validator.add(
                Location::Group(index, "name"),
                format!("group \"{name}\" has no backends"),
                "new sessions of its listeners are dropped",
            );
        } else if !group.backends.iter().any(accepts_sessions) {
            validator.add(
                Location::Group(index, "name"),
                format!("every backend of group \"{name}\" has weight 0 or is draining"),
                "new sessions of its listeners are dropped",
            );
        }
        if !only_udp.contains_key(name.as_str()) && !tracked.contains(name.as_str()) {
            let message = format!("no listener uses group \"{name}\"");
            validator.add(
                Location::Group(index, "name"),
                message,
                "use it in a listener, or remove it",
            );
        } else if (group.health.check.kind, group.health.check.port) == (CheckType::Tcp, None)
            && group.health.check.track.is_none()
            && only_udp.get(name.as_str()) == Some(&true)
        {
            let message = format!(
                "group \"{name}\" serves UDP only, but is checked by TCP connections to the same port"
            );
            let hint = "set a port that accepts TCP: health = { type = \"tcp\", port = ... }, or type = \"udp\"";
            validator.add(Location::Group(index, "health"), message, hint);
        }
    }
    validator.warn_about_check_targets();
    validator.warn_about_unverified_servers();
    validator.warn_about_proxied_listeners();
    validator.warn_about_http_groups();
    validator.check_lowered_sites(|lowered| lowered.warn_about_proxied_listeners());
    validator.check_rules_beside_sites(false);
    validator.warn_about_closed_sites();
    validator.errors
}
