//! Finds the faults of backends and groups. This module does no I/O.

use std::collections::HashSet;

use holdfast_admin::{BackendStatus, ClusterStatus, DatabaseRole, Finding, FindingKind};
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::HealthSpec;
use holdfast_schema::format::Format;

const REMEDY: &str =
    "`holdfast backend list` shows why each backend fails its check or is unusable";

pub fn findings(cluster: &ClusterState, status: &ClusterStatus) -> Vec<Finding> {
    let listeners = status.listeners.as_deref().unwrap_or_default();
    // The verdict on these groups' listeners already reports that no backend is left.
    let failed = listeners.iter().filter(|l| l.problem.is_some() && l.proxied.is_none());
    let failed: HashSet<&String> = failed.map(|listener| &listener.group).collect();
    let backends = status.backends.iter();
    let mut found =
        Vec::from_iter(backends.filter_map(|b| of_backend(b, failed.contains(&b.group))));
    for listener in listeners.iter().filter(|listener| listener.served_by_backups) {
        let protocol = listener.proxied.unwrap_or(listener.protocol.into());
        let (name, front, group) = (&listener.name, listener.front_text(), &listener.group);
        found.push(FindingKind::Backend.warning(
            format!("group {group}"),
            format!("listener {name} ({protocol} {front}) is served by the backup backends of group {group}"),
            REMEDY,
        ));
    }
    found.extend(several_writers(cluster, &status.backends));
    found.extend(exposed_passwords(cluster));
    found
}

fn of_backend(backend: &BackendStatus, has_group_failed: bool) -> Option<Finding> {
    let fault = match (backend.healthy, &backend.reason) {
        _ if backend.draining => return None,
        (Some(false), _) if has_group_failed || backend.may_fail_check() => return None,
        (Some(false), None) => " is unhealthy".to_owned(),
        (Some(false), Some(reason)) => format!(" is unhealthy: {reason}"),
        (_, reason) => format!(": {}", reason.as_ref()?),
    };
    let subject = format!("backend {}/{}", backend.group, backend.name);
    Some(FindingKind::Backend.warning(&subject, format!("{subject}{fault}"), REMEDY))
}

fn several_writers(cluster: &ClusterState, backends: &[BackendStatus]) -> Vec<Finding> {
    let groups =
        cluster.groups.iter().filter(|(_, g)| g.spec.single_active && g.spec.has_one_writer());
    let describe = |(group, _): (&String, _)| {
        let writers = backends.iter().filter(|b| {
            b.group == *group
                && b.healthy == Some(true)
                && b.role == Some(DatabaseRole::Writer)
                && !b.draining
        });
        let writers = Vec::from_iter(writers.map(|backend| backend.name.as_str()));
        (writers.len() > 1).then(|| {
            FindingKind::Backend.warning(
                format!("group {group}"),
                format!("several servers of group {group} accept writes ({})", writers.join(", ")),
                "stop or drain all but one, or set `multi-writer` if they replicate to each other",
            )
        })
    };
    groups.filter_map(describe).collect()
}

/// Names the groups whose checks send a password to any server that requests it, although they could avoid that.
fn exposed_passwords(cluster: &ClusterState) -> Option<Finding> {
    let is_exposed = |health: &HealthSpec| {
        health.checks().any(|check| check.unverified_password && check.ca.is_none())
            || health.check.withholds_password() && cluster.format < Format::TWELFTH
    };
    let groups = cluster.spec.groups.iter().filter(|group| {
        let mut overriding = group.backends.iter().filter(|backend| !backend.health.is_empty());
        is_exposed(&group.health) || overriding.any(|backend| is_exposed(&group.health_of(backend)))
    });
    let names = Vec::from_iter(groups.map(|group| group.name.as_str())).join(", ");
    let remedy = if cluster.format < Format::TWELFTH {
        "set health `ca`"
    } else {
        "set health `ca`, or remove `unverified-password` if the servers use challenges"
    };
    (!names.is_empty()).then(|| {
        let message =
            format!("the check of group {names} gives its password to unverified servers");
        FindingKind::Configuration.warning("health checks", message, remedy)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn message(healthy: Value, draining: bool, reason: Option<&str>) -> Option<String> {
        let backend = json!({"group": "web", "name": "b1", "address": "10.0.0.1:80", "weight": 1,
            "draining": draining, "healthy": healthy, "reason": reason});
        of_backend(&serde_json::from_value(backend).unwrap(), false).map(|finding| finding.message)
    }

    #[test]
    fn drained_or_unchecked_backend_is_no_finding() {
        assert_eq!(message(json!(false), true, Some("refused")), None);
        assert_eq!(message(Value::Null, false, None), None);
        assert_eq!(message(json!(true), false, None), None);
        assert_eq!(
            message(json!(false), false, Some("refused")).unwrap(),
            "backend web/b1 is unhealthy: refused"
        );
        assert_eq!(
            message(Value::Null, false, Some("no program")).unwrap(),
            "backend web/b1: no program"
        );
    }
}
