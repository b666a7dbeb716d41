//! Determines whether listeners can accept new connections. This module performs no I/O.

use holdfast_schema::admin::{BackendStatus, ListenerStatus};
use holdfast_schema::config::ListenerSpec;

/// Derives each listener's status from the backends of its group.
pub fn listeners<'l>(
    listeners: impl Iterator<Item = &'l ListenerSpec>,
    backends: &[BackendStatus],
) -> Vec<ListenerStatus> {
    listeners.map(|listener| listener_status(listener, backends)).collect()
}

fn listener_status(listener: &ListenerSpec, backends: &[BackendStatus]) -> ListenerStatus {
    let group_backends: Vec<_> = backends.iter().filter(|b| b.group == listener.group).collect();
    let eligible: Vec<_> = group_backends.iter().filter(|b| !b.draining && b.weight > 0).collect();
    let healthy = eligible.iter().filter(|b| b.healthy == Some(true)).count();
    let group = &listener.group;
    let problem = match (healthy, eligible.is_empty()) {
        (1.., _) => None,
        (0, true) if group_backends.is_empty() => Some(format!("group {group} has no backends")),
        (0, true) => Some(format!("every backend of group {group} is draining or has weight 0")),
        (0, false) if eligible.iter().all(|b| b.healthy.is_none()) => {
            Some(format!("no backend of group {group} has been checked yet"))
        }
        (0, false) => Some(format!("no backend of group {group} is healthy")),
    };
    ListenerStatus {
        name: listener.name.clone(),
        front: (listener.vip, listener.port).into(),
        protocol: listener.protocol,
        group: group.clone(),
        backends: healthy as u32,
        problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_schema::flow::Protocol;

    fn backend(group: &str, healthy: Option<bool>) -> BackendStatus {
        BackendStatus {
            group: group.to_owned(),
            name: "b".to_owned(),
            address: "10.0.0.1:80".parse().unwrap(),
            weight: 100,
            draining: false,
            healthy,
            reason: None,
        }
    }

    fn problem(backends: &[BackendStatus]) -> (u32, Option<String>) {
        let vip = "203.0.113.10".parse().unwrap();
        let listener = ListenerSpec::new("web", vip, 80, Protocol::Tcp, "web");
        let status = listeners([&listener].into_iter(), backends).remove(0);
        assert_eq!(status.front.to_string(), "203.0.113.10:80");
        (status.backends, status.problem)
    }

    #[test]
    fn listener_without_usable_backend_reports_the_reason() {
        let (up, down) = (backend("web", Some(true)), backend("web", Some(false)));
        assert_eq!(problem(&[up.clone(), down.clone(), up.clone()]), (2, None));
        let reason = |backends: &[BackendStatus]| {
            let (healthy, problem) = problem(backends);
            assert_eq!(healthy, 0);
            problem.expect("a listener without usable backends reports a problem")
        };
        assert_eq!(
            reason(&[down.clone(), backend("api", Some(true))]),
            "no backend of group web is healthy"
        );
        assert_eq!(reason(&[down, backend("web", None)]), "no backend of group web is healthy");
        assert_eq!(reason(&[backend("web", None)]), "no backend of group web has been checked yet");
        assert_eq!(reason(&[backend("api", Some(true))]), "group web has no backends");
        let idle =
            [BackendStatus { draining: true, ..up.clone() }, BackendStatus { weight: 0, ..up }];
        assert_eq!(reason(&idle), "every backend of group web is draining or has weight 0");
    }
}
