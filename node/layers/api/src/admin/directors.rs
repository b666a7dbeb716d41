//! Handles the admin API requests that collect a report from every director, and the request for the metrics.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use holdfast_admin::{
    DirectorReports, ErrorCode, EventList, EventQuery, Status, Traffic, TrafficCounters,
};
use holdfast_director::core::DropReason;
use holdfast_director::counter_slots::{Failure, Totals};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{BackendId, ListenerId, Member};

use super::error::ApiError;
use super::peers::{Request, Response};
use super::status::build_status;
use crate::features::Api;

/// The time to wait for another director's counters. It is short, because `holdfast top` waits for all of them.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);

/// The time to wait for another director's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

async fn blocking<T: Send + 'static>(api: &Api, work: fn(&Api) -> T) -> Result<T, ApiError> {
    let api = api.clone();
    let done = tokio::task::spawn_blocking(move || work(&api)).await;
    done.map_err(|error| ApiError::new(ErrorCode::Internal, error.to_string(), ""))
}

/// Combines this director's report with the other members' responses to `request`.
async fn gather<T>(
    node: &Node,
    own: T,
    (request, timeout): (Request, Duration),
    take: fn(Response) -> Option<T>,
) -> DirectorReports<T> {
    let directors = [(node.spec.id.clone(), own)].into();
    let mut reports = DirectorReports { directors, missing: BTreeMap::new() };
    let Some(cluster) = node.cluster() else { return reports };
    let others: Vec<&Member> =
        cluster.members.values().filter(|m| m.name != node.spec.id).collect();
    let request = &request;
    let queries = others.iter().map(|member| (member.id, member.down)).collect::<Vec<_>>();
    let queries = queries.into_iter().map(|(id, down)| async move {
        if down {
            return Err("it is down".to_owned());
        }
        let response = node.request(id, request, timeout).await.map_err(|e| e.to_string())?;
        take(response).ok_or_else(|| "its response is unexpected".to_owned())
    });
    let answers = join_all(queries).await;
    for (member, answer) in others.into_iter().zip(answers) {
        match answer {
            Ok(report) => drop(reports.directors.insert(member.name.clone(), report)),
            Err(reason) => drop(reports.missing.insert(member.name.clone(), reason)),
        }
    }
    reports
}

/// `GET /v1/status/all`
pub async fn statuses(State(api): State<Api>) -> Result<Json<DirectorReports<Status>>, ApiError> {
    let own = blocking(&api, build_status).await?;
    let take = |response| match response {
        Response::Status(status) => Some(*status),
        _ => None,
    };
    Ok(Json(gather(&api.node, own, (Request::Status, STATUS_TIMEOUT), take).await))
}

/// `GET /v1/traffic`
pub async fn traffic(State(api): State<Api>) -> Result<Json<DirectorReports<Traffic>>, ApiError> {
    let own = blocking(&api, own_traffic).await?;
    let take = |response| match response {
        Response::Traffic(traffic) => Some(*traffic),
        _ => None,
    };
    Ok(Json(gather(&api.node, own, (Request::Traffic, TRAFFIC_TIMEOUT), take).await))
}

/// `GET /v1/events`
pub async fn events(
    State(api): State<Api>,
    query: Result<Query<EventQuery>, QueryRejection>,
) -> Result<Json<EventList>, ApiError> {
    let limit = query
        .map_err(|error| ApiError::new(ErrorCode::BadRequest, error.body_text(), ""))?
        .limit
        .unwrap_or(100);
    let take = |response| match response {
        Response::Events(events) => Some(events),
        _ => None,
    };
    let DirectorReports { directors, missing } = gather(
        &api.node,
        api.events.newest(limit),
        (Request::Events(limit), TRAFFIC_TIMEOUT),
        take,
    )
    .await;
    let history = api.node.store.history();
    let revisions = history.infos().filter_map(|info| api.events.of_revision(info));
    let lists = std::iter::once(revisions.take(limit.into()).collect());
    let mut events = crate::event_log::merge(lists.chain(directors.into_values()));
    let mut failovers = BTreeMap::new();
    for event in events.iter().rev() {
        failovers.extend(event.failover.as_ref().map(|a| (a.director.clone(), event.clone())));
    }
    events.truncate(limit.into());
    Ok(Json(EventList { events, missing, failovers, now_s: Some(api.events.now_s()) }))
}

/// `GET /v1/metrics`, which also works on a director without a `metrics-address`.
pub async fn metrics(State(api): State<Api>) -> Result<String, ApiError> {
    blocking(&api, |api| crate::metrics::collect::text(api, &super::status::build_status(api)))
        .await
}

fn counters(totals: &Totals) -> TrafficCounters {
    let ((packets_in, bytes_in), (packets_out, bytes_out)) =
        (totals.forwarded(false), totals.forwarded(true));
    TrafficCounters {
        sessions: totals.sessions(),
        opened: totals.opened(),
        failed: Failure::ALL.iter().map(|reason| totals.failed(*reason)).sum(),
        packets: packets_in + packets_out,
        bytes_in,
        bytes_out,
    }
}

/// Reads this director's counters.
pub fn own_traffic(api: &Api) -> Traffic {
    let mut traffic = Traffic {
        incarnation: api.node.store.incarnation(),
        clock_ms: mono_ms(),
        ..Traffic::default()
    };
    let (Some(forwarder), Some(cluster)) = (api.forwarder.get(), api.node.cluster()) else {
        return traffic;
    };
    if let Ok(counted) = forwarder.counters() {
        traffic.dropped =
            DropReason::ALL.iter().map(|reason| counted.packets.dropped(*reason)).sum();
    }
    let (pairs, unattributed) = forwarder.sessions().counters().values();
    traffic.total = counters(&unattributed);
    let mut listeners: HashMap<Option<ListenerId>, TrafficCounters> = HashMap::new();
    let mut backends: HashMap<Option<BackendId>, TrafficCounters> = HashMap::new();
    for pair in &pairs {
        let counted = counters(&pair.totals);
        if counted != TrafficCounters::default() {
            traffic.total += counted;
            *listeners.entry(pair.listener).or_default() += counted;
            *backends.entry(pair.backend).or_default() += counted;
        }
    }
    for (name, listener) in &cluster.listeners {
        traffic.listeners.extend(listeners.get(&Some(listener.id)).map(|c| (name.clone(), *c)));
    }
    for (group_name, group) in &cluster.groups {
        for (name, backend) in &group.backends {
            let counted = backends.get(&Some(backend.id));
            traffic.backends.extend(counted.map(|c| (format!("{group_name}/{name}"), *c)));
        }
    }
    traffic
}
