//! Turns the status and the directors' counters into rows with rates. This module does no I/O.

use std::collections::{BTreeMap, HashSet};

use holdfast_admin::{
    BackendStatus, ClusterStatus, DirectorReports, ListenerStatus, NodeStatus, Served, Status,
    Traffic, Verdict,
};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::endpoint_text;

use crate::describe::{number_text, served_text};
use crate::diff::variant_name;
use crate::operations::problems;
use crate::operations::rates::{self, Rates};
pub use crate::operations::rates::{NUMBERS, Numbers};

/// How urgently a row needs attention. The most urgent comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    Problem,
    Warning,
    Good,
}

/// A director, a listener, a backend or a problem.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    pub name: String,
    pub state: String,
    pub severity: Severity,
    pub numbers: Numbers,
    pub detail: String,
}

/// The contents of one update.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Snapshot {
    pub title: String,
    /// The rows of the directors, the listeners, the backends, the HTTP requests and the problems.
    pub panes: [Vec<Row>; 5],
}

/// Remembers each director's previous counters.
#[derive(Default)]
pub struct Model {
    previous: BTreeMap<String, Traffic>,
}

impl Model {
    /// Builds the rows.
    pub fn snapshot(
        &mut self,
        status: &Status,
        traffic: Result<DirectorReports<Traffic>, String>,
    ) -> Snapshot {
        let mut problems = problem_rows(status);
        let mut warn = |text| problems.push(problem(holdfast_admin::Severity::Warning, text));
        let current = match traffic {
            Ok(DirectorReports { directors, missing }) => {
                for (name, reason) in missing {
                    warn(format!("the numbers omit {name}: {reason}"));
                }
                directors
            }
            Err(reason) => {
                warn(format!("there are no numbers: {reason}"));
                BTreeMap::new()
            }
        };
        let mut snapshot = Snapshot { title: title(status), ..Snapshot::default() };
        if let Some(cluster) = &status.cluster {
            snapshot.panes = rows(cluster, &Rates::between(&self.previous, &current));
        }
        snapshot.panes[4] = problems;
        self.previous = current;
        snapshot
    }
}

fn title(status: &Status) -> String {
    let Some(cluster) = &status.cluster else { return format!("{}, no cluster", status.director) };
    let state = match cluster.verdicts.iter().map(|verdict| verdict.state).min() {
        Some(worst @ (Served::Down | Served::Degraded)) => served_text(worst),
        _ if cluster.settled => "settled",
        _ => "not settled",
    };
    let leader = cluster.leader.as_deref().unwrap_or("none");
    format!("{}, revision {}, leader {leader}, {state}", status.director, cluster.revision)
}

fn rows(cluster: &ClusterStatus, rates: &Rates) -> [Vec<Row>; 5] {
    let directors = cluster.nodes.iter().map(|n| director(n, rates));
    let (by_listener, by_backend) = (&rates.listeners, &rates.backends);
    let listeners = cluster.listeners.as_deref().unwrap_or_default();
    // Directors do not count the traffic between proxies and backends.
    let direct: HashSet<&str> =
        listeners.iter().filter(|l| l.proxied.is_none()).map(|l| l.group.as_str()).collect();
    let backends = cluster.backends.iter().map(|status| {
        let row = backend(status);
        let is_counted = direct.contains(status.group.as_str())
            || by_backend.by_name.contains_key(row.name.as_str());
        Row { numbers: if is_counted { by_backend.get(&row.name) } else { row.numbers }, ..row }
    });
    let verdicts = problems::listener_verdicts(cluster);
    let listeners = listeners
        .iter()
        .map(|l| listener(l, verdicts.get(l.name.as_str()).copied(), by_listener.get(&l.name)));
    let http = cluster.http.iter().flat_map(rates::http_items).map(|(kind, name, counts)| {
        let (severity, state) =
            counts.errors().map_or((Severity::Good, "ok"), |_| (Severity::Problem, "FAILING"));
        Row {
            name: name.to_owned(),
            state: state.to_owned(),
            severity,
            numbers: rates::http(counts),
            detail: kind.to_owned(),
        }
    });
    [directors.collect(), listeners.collect(), backends.collect(), http.collect(), Vec::new()]
}

fn director(node: &NodeStatus, rates: &Rates) -> Row {
    let (severity, state) = match (node.up, node.state, node.ready) {
        (false, MemberState::Drained, _) => (Severity::Warning, "off".to_owned()),
        (false, ..) => (Severity::Problem, "DOWN".to_owned()),
        (_, MemberState::Active, Some(true)) => (Severity::Good, "active".to_owned()),
        (_, MemberState::Active, Some(false)) => (Severity::Problem, "NOT READY".to_owned()),
        (_, MemberState::Active, None) => (Severity::Warning, "unknown".to_owned()),
        (_, state, _) => (Severity::Warning, variant_name(&state)),
    };
    let drops = rates.drops.get(&node.name);
    let drops = drops.map(|rate| format!("{} drops/s", number_text(Some(*rate))));
    let detail: Vec<String> =
        node.announcement.map(|state| state.label().to_owned()).into_iter().chain(drops).collect();
    let numbers = rates.directors.get(&node.name).copied().unwrap_or_default();
    Row { name: node.name.clone(), state, severity, numbers, detail: detail.join(", ") }
}

fn listener(listener: &ListenerStatus, verdict: Option<&Verdict>, numbers: Numbers) -> Row {
    let (severity, state) = match verdict.map(|verdict| verdict.state) {
        Some(state @ (Served::Down | Served::Degraded)) => {
            (Severity::Problem, served_text(state).to_owned())
        }
        _ if listener.served_by_backups => (Severity::Warning, "backups".to_owned()),
        _ => (Severity::Good, format!("{} up", listener.backends)),
    };
    let cause = verdict.and_then(|verdict| verdict.explanation.clone());
    let protocol = listener.proxied.unwrap_or(listener.protocol.into());
    let detail = with_reason(format!("{protocol} {}", listener.front_text()), &cause);
    Row { name: listener.name.clone(), state, severity, numbers, detail }
}

fn backend(backend: &BackendStatus) -> Row {
    let (severity, state) = match (backend.healthy, backend.draining) {
        (_, true) => (Severity::Warning, "draining"),
        (Some(false), _) if backend.may_fail_check() => (Severity::Good, "standby"),
        (Some(false), _) => (Severity::Problem, "UNHEALTHY"),
        (None, _) => (Severity::Warning, "unknown"),
        (Some(true), _) if backend.is_standby() => (Severity::Good, "standby"),
        (Some(true), _) if backend.backup => (Severity::Good, "backup"),
        (Some(true), _) => (Severity::Good, "healthy"),
    };
    Row {
        name: format!("{}/{}", backend.group, backend.name),
        state: state.to_owned(),
        severity,
        numbers: Numbers::default(),
        detail: with_reason(endpoint_text(backend.address), &backend.reason),
    }
}

fn with_reason(text: String, reason: &Option<String>) -> String {
    match reason {
        Some(reason) => format!("{text}, {reason}"),
        None => text,
    }
}

fn problem(severity: holdfast_admin::Severity, detail: String) -> Row {
    let state = severity.label().to_owned();
    let severity = match severity {
        holdfast_admin::Severity::Problem => Severity::Problem,
        holdfast_admin::Severity::Warning => Severity::Warning,
        holdfast_admin::Severity::Note => Severity::Good,
    };
    Row { name: String::new(), state, severity, numbers: Numbers::default(), detail }
}

fn problem_rows(status: &Status) -> Vec<Row> {
    let findings = status.findings.iter().map(|found| problem(found.severity, found.to_string()));
    let steps = status.cluster.iter().flat_map(|cluster| &cluster.in_progress);
    findings
        .chain(steps.map(|step| problem(holdfast_admin::Severity::Note, step.clone())))
        .collect()
}
