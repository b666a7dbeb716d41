//! Implements `holdfast backend drain --wait`, which drains a backend and waits until it has no open session, and no
//! request in flight at a proxy.
//!
//! A count of zero is final only if no director can open another session. The command therefore counts sessions only
//! after every live director and proxy has applied the drain.
//!
//! If a director is down, only its replicated sessions count. The command keeps waiting while there is no leader, or
//! while a live director or a session group does not answer. It exits with 1 if a declared backend is removed
//! meanwhile, and with 6 if the backend is undrained.

use std::time::{Duration, Instant};

use holdfast_admin::{
    ClusterStatus, NodeStatus, ProxyCondition, ProxyStatus, SessionCount, SessionQuery, Status,
};
use holdfast_schema::cluster::source_of;
use holdfast_schema::config::format_millis;
use serde_json::json;

use super::editing::Note;
use super::progress::{Progress, get_with_retry, signals};
use super::{Context, backend, node};
use crate::failure::Failure;
use crate::operations::edit::{BackendId, Committed};

/// The interval between polls. Each poll makes every director scan its session table.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The states of sessions that have ended, and that are kept only for late packets.
const ENDED_STATES: [&str; 2] = ["closed", "reset"];

/// The condition that a drain is waiting for.
enum Step {
    /// The responding director has no leader, so its view of the other directors may be out of date.
    NoLeader,
    /// These directors and proxies may still send new sessions to the backend.
    Applying(Vec<String>),
    /// Sessions are open, or the directors in `missing` did not report their sessions.
    Sessions { open: u64, missing: Vec<String> },
}

impl Step {
    /// Describes the step, with or without its count of sessions.
    fn text(&self, with_count: bool) -> String {
        match self {
            Step::NoLeader => "waiting for the cluster to have a leader".to_owned(),
            Step::Applying(names) => format!("waiting for {} to apply the drain", names.join(", ")),
            Step::Sessions { open, missing } => {
                let mut text = "waiting for sessions to end".to_owned();
                if with_count {
                    text += &format!(" ({open} open)");
                }
                if !missing.is_empty() {
                    text += &format!("; {} did not answer and may have more", missing.join(", "));
                }
                text
            }
        }
    }
}

pub async fn run(
    context: &Context,
    id: &BackendId,
    deadline_ms: Option<u32>,
    timeout_ms: u32,
    note: Note,
) -> Result<(), Failure> {
    let started = Instant::now();
    // Install the signal handlers before changing the configuration. The drain continues even if this command is
    // interrupted, and the command must report that.
    let (mut interrupt, mut terminate) = signals()?;
    let (mut revision, mut step) = (None, None);
    let mut changed = false;
    let draining = async {
        let committed = backend::start_drain(context, id, deadline_ms, note).await?;
        changed = matches!(committed, Committed::Changed(_));
        let revision = *revision.insert(committed.revision());
        watch(context, id, revision, &mut step).await
    };
    let outcome = tokio::select! {
        outcome = tokio::time::timeout(Duration::from_millis(timeout_ms.into()), draining) => Some(outcome),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    let BackendId { group, name } = id;
    let hint = format!(
        "`holdfast backend drain {group} {name} --wait` watches it again, `holdfast backend undrain {group} {name}` \
         ends it"
    );
    let state = if revision.is_some() { "continues" } else { "may not have started" };
    let down = match outcome {
        Some(Ok(watched)) => watched?,
        Some(Err(_)) => {
            let after = format_millis(timeout_ms);
            let reason = step.map_or_else(String::new, |step| format!(", {}", step.text(true)));
            let message =
                format!("backend {id} is not drained after {after}; the drain {state}{reason}");
            return Err(Failure::deadline(message, hint));
        }
        None => {
            let message = format!("interrupted: the drain of backend {id} {state}");
            return Err(Failure::interrupted(message, hint));
        }
    };
    let message = format!("backend {id} is drained");
    let json = json!({ "revision": revision, "message": message, "down": down });
    context.output.change(changed, json, || {
        let seconds = started.elapsed().as_secs_f64();
        let mut text = format!("{message} ({seconds:.1} s); it has no open sessions");
        if !down.is_empty() {
            text += &format!(
                "\ndown, so only their replicated sessions were counted: {}",
                down.join(", ")
            );
        }
        text
    })
}

/// Polls until the backend has no open session, and keeps the current step in `last`. Returns the directors that are
/// down.
async fn watch(
    context: &Context,
    id: &BackendId,
    revision: u64,
    last: &mut Option<Step>,
) -> Result<Vec<String>, Failure> {
    let mut progress = Progress::new(context.output);
    let query = SessionQuery { backend: Some(id.to_string()), ..SessionQuery::default() };
    let count_path = format!("/v1/sessions/count?{}", query.to_query_string());
    loop {
        let status = get_with_retry::<Status>(context, "/v1/status").await?.value;
        let cluster = status.cluster.ok_or_else(|| node::no_cluster(&status.director))?;
        // If a discovered backend no longer exists, its drain is complete: a vanished backend is removed after its last
        // session ends.
        let exists = cluster.backends.iter().any(|b| b.group == id.group && b.name == id.name);
        if !exists && source_of(&id.name).is_some() {
            return Ok(Vec::new());
        }
        if cluster.revision >= revision {
            require_draining(&cluster, id)?;
        }
        let names = |select: &dyn Fn(&NodeStatus) -> bool| -> Vec<String> {
            cluster.nodes.iter().filter(|n| select(n)).map(|n| n.name.clone()).collect()
        };
        let mut behind = names(&|node| node.up && node.revision < Some(revision));
        let proxies = cluster.proxies.iter().filter(|proxy| may_use_backend(proxy, revision));
        behind.extend(proxies.map(|proxy| format!("proxy {}", proxy.name)));
        let step = if cluster.leader.is_none() {
            Step::NoLeader
        } else if !behind.is_empty() {
            Step::Applying(behind)
        } else {
            let count = get_with_retry::<SessionCount>(context, &count_path).await?.value;
            let open = count.by_state.iter().filter(|(state, _)| !ENDED_STATES.contains(&&**state));
            let open = open.map(|(_, sessions)| sessions).sum();
            if open == 0 && count.missing.is_empty() {
                return Ok(names(&|node| !node.up));
            }
            Step::Sessions { open, missing: count.missing }
        };
        progress.show(&format!("{id}: {}", step.text(true)), step.text(false));
        *last = Some(step);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a proxy may still send new requests to a backend that was drained in `revision`.
fn may_use_backend(proxy: &ProxyStatus, revision: u64) -> bool {
    use ProxyCondition::{Drained, Enrolling, Starting, Unhealthy};
    let is_idle = matches!(proxy.state, Enrolling | Starting | Drained | Unhealthy);
    proxy.revision < Some(revision) && (!is_idle || proxy.connections > Some(0))
}

fn require_draining(cluster: &ClusterStatus, id: &BackendId) -> Result<(), Failure> {
    match cluster.backends.iter().find(|b| b.group == id.group && b.name == id.name) {
        Some(backend) if backend.draining => Ok(()),
        Some(_) => Err(Failure::precondition(
            format!("backend {id} is no longer being drained: another request undrained it"),
            "find out why it was undrained, or drain it again",
        )),
        None => Err(Failure::not_found(
            format!("backend {id} was removed while it was being drained"),
            "its remaining sessions have ended with it",
        )),
    }
}
