//! Collects the controller's problems and counters, and serves them as /readyz and /metrics.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_common::metrics::{self, Exposition, Metric};
use holdfast_common::server::{self, Limits, Page};
use http::StatusCode;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use crate::core::objects::Kind;
use crate::core::reconcile::Counts;
use crate::core::reconcile::action::{Action, Change, Outcome};

const READY: Metric<'_> = Metric {
    name: "holdfast_kubernetes_ready",
    kind: "gauge",
    labels: &[],
    help: "1 if /readyz reports no problem.",
};
const LEADER: Metric<'_> = Metric {
    name: "holdfast_kubernetes_leader",
    kind: "gauge",
    labels: &[],
    help: "1 if this instance holds the Lease.",
};
const SERVICES: Metric<'_> = Metric {
    name: "holdfast_kubernetes_services",
    kind: "gauge",
    labels: &["state"],
    help: "Services that are `served`, served with a `warning`, or `pending`. Only a leader with complete listings reports them.",
};
const CHANGES: Metric<'_> = Metric {
    name: "holdfast_kubernetes_changes_total",
    kind: "counter",
    labels: &["target", "result"],
    help: "Changes sent to `holdfast` or `kubernetes`, with the result `ok`, `conflict`, `refused` or `failed`.",
};

const TARGETS: [&str; 2] = ["holdfast", "kubernetes"];
const RESULTS: [&str; 4] = ["ok", "conflict", "refused", "failed"];

/// The parts of the controller that can have a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Part {
    ApiServer,
    Directors,
    TokenFile,
    Watch(Kind),
    Changes,
    Members,
}

#[derive(Clone, Copy, PartialEq, Default)]
pub enum Role {
    #[default]
    Starting,
    Standby,
    /// This instance is the leader. The counts are `None` until it has listed all objects and services.
    Leader(Option<Counts>),
    /// This instance is the leader of the selectors.
    Selector,
}

#[derive(Default)]
struct State {
    role: Role,
    problems: BTreeMap<Part, String>,
    changes: [[u64; RESULTS.len()]; TARGETS.len()],
}

impl State {
    /// The reasons why the controller is not ready.
    fn obstacles(&self) -> Vec<&str> {
        let phase = match self.role {
            Role::Starting => Some("this instance has not joined the election"),
            Role::Leader(None) => Some("the listings are not complete"),
            Role::Standby | Role::Selector | Role::Leader(Some(_)) => None,
        };
        self.problems.values().map(String::as_str).chain(phase).collect()
    }

    fn metrics(&self) -> String {
        let mut text = Exposition::default();
        text.put(READY, &[], u8::from(self.obstacles().is_empty()));
        text.put(LEADER, &[], u8::from(matches!(self.role, Role::Leader(_) | Role::Selector)));
        if let Role::Leader(Some(Counts { served, warning, pending })) = self.role {
            for (state, count) in [("served", served), ("warning", warning), ("pending", pending)] {
                text.put(SERVICES, &[state], count);
            }
        }
        for (target, counts) in TARGETS.iter().zip(self.changes) {
            for (result, count) in RESULTS.iter().zip(counts) {
                text.put(CHANGES, &[target, result], count);
            }
        }
        text.text()
    }
}

#[derive(Clone, Default)]
pub struct Status(Arc<Mutex<State>>);

impl Status {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a problem in one part of the controller, or clears it if `problem` is `None`. Only changes are logged.
    pub fn report(&self, part: Part, problem: Option<String>) {
        let problems = &mut self.state().problems;
        match (problems.remove(&part), &problem) {
            (Some(problem), None) => tracing::info!(problem, "a problem has ended"),
            (old, Some(problem)) if old.as_ref() != Some(problem) => {
                tracing::warn!(problem, "the controller is not ready")
            }
            _ => {}
        }
        problems.extend(problem.map(|problem| (part, problem)));
    }

    pub fn problem(&self, part: Part) -> Option<String> {
        self.state().problems.get(&part).cloned()
    }

    pub fn set_role(&self, role: Role) {
        let mut state = self.state();
        if role == Role::Standby && state.role != role {
            tracing::info!("another instance is the leader");
            state.problems.retain(|part, _| !matches!(part, Part::Watch(_) | Part::Changes));
        }
        state.role = role;
    }

    /// Whether the leader has a problem that another instance may not have.
    pub fn is_impaired(&self) -> bool {
        self.state()
            .problems
            .keys()
            .any(|part| matches!(part, Part::Directors | Part::Changes | Part::Watch(_)))
    }

    pub fn count(&self, action: &Action, outcome: &Outcome) {
        let result = match outcome {
            _ if matches!(action, Action::Holdfast(Change::Try(_))) => return,
            Outcome::Done(_) => 0,
            Outcome::Conflict => 1,
            Outcome::Refused(_) => 2,
            Outcome::Failed(_) => 3,
        };
        self.state().changes[usize::from(matches!(action, Action::Kubernetes(..)))][result] += 1;
    }

    fn page(&self, path: &str) -> Page {
        let state = self.state();
        match (path, &state.obstacles()[..]) {
            ("/livez", _) | ("/readyz", []) => Page::Text(StatusCode::OK, "ok\n".into()),
            ("/readyz", obstacles) => {
                Page::Text(StatusCode::SERVICE_UNAVAILABLE, obstacles.join("\n") + "\n")
            }
            ("/metrics", _) => {
                Page::Metrics(state.metrics() + &metrics::process("holdfast_kubernetes"))
            }
            _ => Page::Text(StatusCode::NOT_FOUND, "use /livez, /readyz or /metrics\n".into()),
        }
    }

    pub async fn serve(self, listener: Option<TcpListener>) {
        let Some(listener) = listener else { return pending().await };
        let limits = Limits { connections: 64, duration: Duration::from_secs(10) };
        server::serve(listener, limits, move |path| ready(self.page(path)), || (), pending::<()>())
            .await;
    }
}

/// Opens the status port. The address `[::]` includes IPv4, and also works on a kernel without IPv6.
pub fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None) {
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(128)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_only_while_able_to_work() {
        let status = Status::default();
        let is_ready = || {
            let is_ready = matches!(status.page("/readyz"), Page::Text(StatusCode::OK, _));
            assert_eq!(
                status.state().metrics().contains("\nholdfast_kubernetes_ready 1"),
                is_ready
            );
            is_ready
        };
        assert!(!is_ready());
        status.set_role(Role::Leader(None));
        assert!(!is_ready());
        status.set_role(Role::Leader(Some(Counts::default())));
        assert!(is_ready());
        status.report(Part::Changes, Some("no leader".into()));
        status.report(Part::Directors, Some("unreachable".into()));
        status.set_role(Role::Standby);
        assert!(!is_ready());
        status.report(Part::Directors, None);
        assert!(is_ready());
    }

    #[test]
    fn reference_lists_the_metrics() {
        let table = metrics::markdown(&[READY, LEADER, SERVICES, CHANGES]);
        assert!(
            include_str!("../../../../docs/reference/kubernetes-reference.md").contains(&table),
            "{table}"
        );
    }
}
