//! Handles the admin API requests of `holdfast explain` and `holdfast capture`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Query, State};
use holdfast_admin::{
    CaptureBatch, CaptureRead, CaptureRequest, CaptureStarted, Endpoint, ErrorCode, ExplainQuery,
    ExplainedFlow, Explanation, MissingDirector,
};
use holdfast_director::inspect::Filter;
use holdfast_node_traffic::forward::Forwarder;
use holdfast_node_traffic::inspect::explain::listener_label;
use holdfast_node_traffic::inspect::{self, Inspect, Response, UNEXPECTED_RESPONSE};
use holdfast_schema::cluster::{ClusterState, Listener, Member};
use holdfast_schema::config::list_existing;
use holdfast_schema::flow::Protocol;
use holdfast_state_store::StoreError;

use super::error::ApiError;
use crate::features::Api;

/// The maximum number of listeners that an error message lists.
const MAX_LISTED: usize = 10;

fn bad_request(message: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::BadRequest, message, hint)
}

fn require_forwarding(api: &Api) -> Result<(Arc<ClusterState>, &Forwarder), ApiError> {
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    let message = "this director does not forward packets yet";
    let starting = || ApiError::new(ErrorCode::Unavailable, message, "see `holdfast status`");
    Ok((cluster, api.forwarder.get().ok_or_else(starting)?))
}

/// `GET /v1/explain`
pub async fn explain(
    State(api): State<Api>,
    query: Result<Query<ExplainQuery>, QueryRejection>,
) -> Result<Json<Explanation>, ApiError> {
    let Query(query) = query.map_err(|e| bad_request(e.body_text(), ""))?;
    let (cluster, _) = require_forwarding(&api)?;
    let flow = complete(&cluster, &query)?;
    let mut explanation = inspect::explain::explain(&api.inspector, &cluster, flow).await;
    if let Some(listener) = &explanation.listener {
        explanation.unprotected = api.outages.unprotected(&cluster);
        explanation.unprotected.retain(|entry| entry.affects_listener(&listener.name));
    }
    Ok(Json(explanation))
}

/// Completes a query with the VIP, port and protocol of the only listener that fits.
fn complete(cluster: &ClusterState, query: &ExplainQuery) -> Result<ExplainedFlow, ApiError> {
    let canonical = |e: Endpoint| Endpoint { address: e.address.to_canonical(), ..e };
    let (client, given) = (canonical(query.client), query.vip.map(canonical));
    if client.port == Some(0) {
        return Err(bad_request("a client cannot have port 0", "omit the port"));
    }
    if let Some(vip) = given.filter(|vip| vip.address.is_ipv4() != client.address.is_ipv4()) {
        let message =
            format!("the client {client} and the VIP {vip} have different address families");
        return Err(bad_request(message, "give the client's address as it arrives at the VIP"));
    }
    let port = given.and_then(|vip| vip.port);
    let fits = |Listener { spec, .. }: &&Listener| {
        spec.vip.is_ipv4() == client.address.is_ipv4()
            && given.is_none_or(|vip| vip.address == spec.vip)
            && port.is_none_or(|port| spec.ports().contains(port))
            && query.protocol.is_none_or(|protocol| protocol == spec.transport())
    };
    let fitting: Vec<&Listener> = cluster.listeners.values().filter(fits).collect();
    let service = |l: &&Listener| Some(SocketAddr::new(l.spec.vip, l.spec.ports().only()?));
    let services = Vec::from_iter(fitting.iter().map(service).collect::<BTreeSet<_>>());
    let vip = match (given.zip(port), &services[..]) {
        (Some((vip, port)), _) => SocketAddr::new(vip.address, port),
        (None, [Some(only)]) => *only,
        (None, _) => return Err(needs_vip(cluster, &fitting)),
    };
    let only_udp =
        !fitting.is_empty() && fitting.iter().all(|l| l.spec.transport() == Protocol::Udp);
    let protocol = query.protocol.unwrap_or(if only_udp { Protocol::Udp } else { Protocol::Tcp });
    Ok(ExplainedFlow { client, vip, protocol })
}

fn needs_vip(cluster: &ClusterState, fitting: &[&Listener]) -> ApiError {
    let (message, listeners) = match fitting {
        [] => ("no listener fits the addresses", cluster.listeners.values().collect()),
        _ => ("the VIP and its port are needed", fitting.to_vec()),
    };
    let labels: Vec<_> =
        listeners.iter().take(MAX_LISTED).map(|l| listener_label(cluster, l)).collect();
    let more = if listeners.len() > MAX_LISTED { " and more" } else { "" };
    let hint = if labels.is_empty() {
        "no listener is configured".to_owned()
    } else {
        format!("give VIP:PORT after the client; the listeners are {}{more}", labels.join(", "))
    };
    bad_request(message, hint)
}

fn member<'c>(cluster: &'c ClusterState, name: &str) -> Result<&'c Member, ApiError> {
    cluster.members.values().find(|member| member.name == name).ok_or_else(|| {
        let names: Vec<&str> = cluster.members.values().map(|member| &*member.name).collect();
        ApiError::new(
            ErrorCode::NotFound,
            format!("there is no director {name:?}"),
            list_existing(&names),
        )
    })
}

/// `POST /v1/captures`
pub async fn start_capture(
    State(api): State<Api>,
    request: Result<Json<CaptureRequest>, JsonRejection>,
) -> Result<Json<CaptureStarted>, ApiError> {
    let Json(CaptureRequest { spec, directors }) =
        request.map_err(|e| bad_request(e.body_text(), ""))?;
    let (cluster, forwarder) = require_forwarding(&api)?;
    inspect::capture::check_bounds(&spec).map_err(|cause| bad_request(cause, ""))?;
    Filter::parse(&spec.filter, &forwarder.tables())
        .map_err(|e| bad_request(e.to_string(), e.hint))?;
    directors.iter().try_for_each(|name| member(&cluster, name).map(drop))?;
    let is_selected = |member: &&Member| directors.is_empty() || directors.contains(&member.name);
    let selected: Vec<&Member> = cluster.members.values().filter(is_selected).collect();
    let id = rand::random();
    let mut requests = Vec::new();
    for member in &selected {
        let start = Inspect::StartCapture { id, spec: spec.clone() };
        requests.push(inspect::request(&api.inspector, member, start));
    }
    let mut started = CaptureStarted { id, directors: Vec::new(), missing: Vec::new() };
    for (member, response) in selected.iter().zip(futures_util::future::join_all(requests).await) {
        match response {
            Ok(_) => started.directors.push(member.name.clone()),
            Err(cause) => {
                started.missing.push(MissingDirector { name: member.name.clone(), cause })
            }
        }
    }
    if started.directors.is_empty() {
        let causes: Vec<_> =
            started.missing.iter().map(|m| format!("{}: {}", m.name, m.cause)).collect();
        let message = format!("no director can capture ({})", causes.join("; "));
        let hint = "a director must be up, and runs one capture at a time";
        return Err(ApiError::new(ErrorCode::Precondition, message, hint));
    }
    Ok(Json(started))
}

/// `POST /v1/captures/read`
pub async fn read_capture(
    State(api): State<Api>,
    request: Result<Json<CaptureRead>, JsonRejection>,
) -> Result<Json<CaptureBatch>, ApiError> {
    let Json(CaptureRead { id, director, step }) =
        request.map_err(|e| bad_request(e.body_text(), ""))?;
    let (cluster, _) = require_forwarding(&api)?;
    let read = Inspect::ReadCapture { id, step };
    match inspect::request(&api.inspector, member(&cluster, &director)?, read).await {
        Ok(Response::Captured(batch)) => Ok(Json(batch)),
        Ok(_) => Err(ApiError::new(ErrorCode::Internal, UNEXPECTED_RESPONSE, "")),
        Err(cause) => Err(ApiError::new(ErrorCode::Precondition, cause, "")),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::ListenerId;
    use holdfast_schema::config::ListenerSpec;

    use super::*;

    fn completed(client: &str, vip: Option<&str>, protocol: Option<Protocol>) -> String {
        let mut cluster = holdfast_node_fixture::cluster();
        let listeners = [
            ("web", "203.0.113.1", 80, Protocol::Tcp),
            ("syslog", "203.0.113.1", 514, Protocol::Udp),
            ("dns", "2001:db8::1", 53, Protocol::Udp),
            ("dns-tcp", "2001:db8::1", 53, Protocol::Tcp),
        ];
        let listener = |(name, vip, port, protocol): (&str, &str, u16, Protocol)| {
            let spec = ListenerSpec::new(name, vip.parse().unwrap(), port, protocol, "web");
            (name.to_owned(), Listener { id: ListenerId(port.into()), spec })
        };
        cluster.listeners = listeners.map(listener).into();
        let query = ExplainQuery {
            client: client.parse().unwrap(),
            vip: vip.map(|v| v.parse().unwrap()),
            protocol,
        };
        match complete(&cluster, &query) {
            Ok(flow) => format!("{} {} {}", flow.protocol, flow.client, flow.vip),
            Err(ApiError(error)) => format!("{}: {}", error.message, error.hint),
        }
    }

    #[test]
    fn query_is_completed_from_only_fitting_listener() {
        for (client, vip, protocol, expected) in [
            ("::ffff:10.0.0.1", Some("203.0.113.1:514"), None, "udp 10.0.0.1 203.0.113.1:514"),
            ("10.0.0.1:7", Some("203.0.113.1:81"), None, "tcp 10.0.0.1:7 203.0.113.1:81"),
            ("10.0.0.1", None, Some(Protocol::Tcp), "tcp 10.0.0.1 203.0.113.1:80"),
            ("fd00::7", None, None, "tcp fd00::7 [2001:db8::1]:53"),
            (
                "10.0.0.1",
                Some("203.0.113.1"),
                None,
                "are syslog (udp 203.0.113.1:514), web (tcp 203.0.113.1:80)",
            ),
            ("10.0.0.1", Some("203.0.113.2"), None, "no listener fits"),
            ("fd00::7", Some("203.0.113.1:80"), None, "different address families"),
            ("10.0.0.1:0", None, None, "omit the port"),
        ] {
            let result = completed(client, vip, protocol);
            assert!(result.contains(expected), "{result}");
        }
    }
}
