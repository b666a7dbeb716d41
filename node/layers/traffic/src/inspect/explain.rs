//! Collects the views of all directors, and merges them into an explanation.

use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_admin::{
    DirectorView, ExplainedConnection, ExplainedFlow, Explanation, MissingDirector,
};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId, Listener};

use super::Inspector;
use super::Response;
use super::view::{self, MAX_CONNECTIONS};
use super::{Inspect, UNEXPECTED_RESPONSE, listener};
use crate::sessions::coverage;

/// A session and a recorded choice belong to the same connection only if their ages differ by less than this. The
/// views are taken at slightly different times.
const SAME_AGE_MS: u64 = 2_000;

/// Formats a listener as `NAME (PROTOCOL VIP:PORTS)`.
pub fn listener_label(cluster: &ClusterState, listener: &Listener) -> String {
    let spec = cluster.as_written(listener);
    format!("{} ({} {})", spec.name, spec.protocol.word(), spec.front())
}

/// Explains a flow.
pub async fn explain(
    inspector: &Arc<Inspector>,
    cluster: &ClusterState,
    flow: ExplainedFlow,
) -> Explanation {
    let request = |member| super::request(inspector, member, Inspect::Explain(flow));
    let responses = futures_util::future::join_all(cluster.members.values().map(request)).await;
    let mut directors = Vec::new();
    let mut missing = Vec::new();
    for (member, response) in cluster.members.values().zip(responses) {
        let cause = match response {
            Ok(Response::View(view)) => {
                directors.push(*view);
                continue;
            }
            Ok(_) => UNEXPECTED_RESPONSE.to_owned(),
            Err(cause) => cause,
        };
        missing.push(MissingDirector { name: member.name.clone(), cause });
    }
    let has_view = |id: &DirectorId| {
        cluster.members.get(id).is_some_and(|m| directors.iter().any(|view| view.name == m.name))
    };
    let is_silent =
        |shard: &ShardId| cluster.replicas(*shard).is_some_and(|ids| !ids.iter().any(has_view));
    let silent = (0..cluster.shard_count).map(ShardId).filter(is_silent).collect();
    missing.extend(coverage::uncovered(Some(cluster), [&silent]).map(|groups| MissingDirector {
        name: format!("every replica of {groups}"),
        cause: "the client may have further sessions".to_owned(),
    }));
    let listener = inspector.forwarder.get().and_then(|forwarder| {
        let tables = forwarder.tables();
        listener::describe(cluster, &view::inquiry(forwarder, &tables, &flow)?)
    });
    let is_other = |other: &&Listener| {
        other.spec.vip == flow.vip.ip()
            && listener.as_ref().is_none_or(|own| own.name != other.spec.name)
    };
    let others = cluster.listeners.values().filter(is_other);
    let other_listeners = others.map(|other| listener_label(cluster, other)).collect();
    let (connections, omitted_connections) = merge_connections(&directors);
    Explanation {
        flow,
        listener,
        other_listeners,
        connections,
        omitted_connections,
        directors,
        missing,
        unprotected: Vec::new(),
        vip_withdrawn: inspector.node.summaries.withdrawn_vips().contains(&flow.vip.ip()),
    }
}

/// Returns the newest connection from each of the client's ports, newest first, and the number of those left out.
fn merge_connections(views: &[DirectorView]) -> (Vec<ExplainedConnection>, usize) {
    let mut recorded: Vec<&ExplainedConnection> =
        views.iter().flat_map(|view| &view.opened).collect();
    recorded.sort_by_key(|opened| opened.age_ms);
    let mut sessions: Vec<_> = views.iter().flat_map(|view| &view.sessions).collect();
    // The director that received the client's latest packet has the most recent state.
    sessions.sort_by_key(|session| (session.client_seen_ms.unwrap_or(u32::MAX), session.age_ms));
    let mut merged: Vec<ExplainedConnection> = Vec::new();
    let has = |merged: &[ExplainedConnection], client: SocketAddr| {
        merged.iter().any(|c| c.client == client)
    };
    for session in sessions {
        let age_ms = u64::from(session.age_ms);
        let is_same = |opened: &&&ExplainedConnection| {
            (opened.client, &opened.backend, &opened.opened_by)
                == (session.client, &session.backend, &session.opened_by)
                && opened.age_ms < age_ms + SAME_AGE_MS
        };
        if !has(&merged, session.client) {
            merged.push(ExplainedConnection {
                client: session.client,
                backend: session.backend.clone(),
                state: session.state.clone(),
                age_ms,
                opened_by: session.opened_by.clone(),
                choice: recorded.iter().find(is_same).and_then(|opened| opened.choice),
                syn_cookie: session.syn_cookie,
            });
        }
    }
    for opened in recorded {
        // A session that is older than a truncated view's sessions may still exist, so it is not reported as ended.
        let may_hide = |view: &DirectorView| {
            view.omitted_sessions > 0
                && view.sessions.iter().all(|s| u64::from(s.age_ms) <= opened.age_ms)
        };
        if !has(&merged, opened.client) && !views.iter().any(may_hide) {
            merged.push(opened.clone());
        }
    }
    merged.sort_by_key(|connection| connection.age_ms);
    let in_one_view = views.iter().map(|view| view.sessions.len() + view.omitted_sessions).max();
    let all = merged.len().max(in_one_view.unwrap_or(0));
    merged.truncate(MAX_CONNECTIONS);
    let omitted = all - merged.len();
    (merged, omitted)
}

#[cfg(test)]
mod tests {
    use holdfast_admin::{Choice, ChoiceMethod, ViewedSession};

    use super::*;

    const CHOICE: Choice =
        Choice { method: ChoiceMethod::RoundRobin, skipped: false, retried: false };

    fn opened(port: u16, backend: &str, age_ms: u64) -> ExplainedConnection {
        let (backend, state, opened_by) = (backend.to_owned(), "ended".to_owned(), "d1".to_owned());
        let client = SocketAddr::from(([192, 0, 2, 7], port));
        ExplainedConnection {
            client,
            backend,
            state,
            age_ms,
            opened_by,
            choice: Some(CHOICE),
            syn_cookie: false,
        }
    }

    fn session(port: u16, state: &str, age_ms: u32, client_seen_ms: Option<u32>) -> ViewedSession {
        let ExplainedConnection { client, backend, opened_by, .. } = opened(port, "web/a", 0);
        let (state, local, replicated, fast_lane) = (state.to_owned(), None, true, false);
        ViewedSession {
            client,
            backend,
            local,
            state,
            opened_by,
            age_ms,
            client_seen_ms,
            replicated,
            unprotected: false,
            fast_lane,
            syn_cookie: false,
        }
    }

    #[test]
    fn connections_combine_sessions_and_recorded_choices() {
        let first = DirectorView {
            sessions: vec![
                session(1, "established", 500, None),
                session(3, "established", 100, Some(9)),
            ],
            // Ports 2 and 3 were used twice, and the choice for the second use of port 3 is no longer recorded.
            opened: vec![
                opened(1, "web/a", 501),
                opened(2, "web/b", 9_000),
                opened(2, "web/c", 60_000),
                opened(3, "web/a", 70_000),
            ],
            ..Default::default()
        };
        let second = DirectorView {
            sessions: vec![session(1, "closed", 500, Some(5))],
            ..Default::default()
        };
        let (merged, omitted) = merge_connections(&[first, second]);
        let merged: Vec<_> =
            merged.iter().map(|c| (c.client.port(), &*c.backend, &*c.state, c.choice)).collect();
        let expected = [
            (3, "web/a", "established", None),
            (1, "web/a", "closed", Some(CHOICE)),
            (2, "web/b", "ended", Some(CHOICE)),
        ];
        assert_eq!((&merged[..], omitted), (&expected[..], 0));
    }

    #[test]
    fn truncated_view_reports_no_connection_as_ended() {
        let view = DirectorView {
            sessions: vec![session(1, "established", 500, Some(1))],
            omitted_sessions: 40,
            opened: vec![opened(2, "web/a", 600)],
            ..Default::default()
        };
        let (merged, omitted) = merge_connections(&[view]);
        assert_eq!((merged.len(), omitted), (1, 40));
    }
}
