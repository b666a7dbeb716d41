//! Handles `POST /v1/explain/request`: finds the listener for a URL, and has a proxy explain the request.

use std::net::{IpAddr, SocketAddr};

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use holdfast_admin::ErrorCode;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{ListenerOptions, ListenerProtocol, ListenerSpec};
use holdfast_schema::proxy::{RequestExplanation, RequestQuery};
use holdfast_state_store::StoreError;
use http::Uri;

use super::cluster::body;
use super::error::ApiError;
use crate::features::Api;

/// The size limit for the URL and the headers. It ensures that the proxy's answer fits in one message.
const MAX_BYTES: usize = 16 << 10;

pub async fn explain(
    State(api): State<Api>,
    query: Result<Json<RequestQuery>, JsonRejection>,
) -> Result<Json<RequestExplanation>, ApiError> {
    let query = body(query)?;
    if serde_json::to_vec(&query).map_or(0, |json| json.len()) > MAX_BYTES {
        let message = format!("the request to explain has more than {MAX_BYTES} bytes");
        return Err(ApiError::new(ErrorCode::BadRequest, message, "omit some headers"));
    }
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    let (listener, front) = find_listener(&cluster, &query)?;
    let source = query.client.map(|client| client.address);
    let mut explanation =
        api.proxies.relay.explain(front, query, cluster.revision).await.ok_or_else(|| {
            let hint = "`holdfast proxy list` shows the proxies";
            ApiError::new(
                ErrorCode::Unavailable,
                "no proxy with the current configuration has responded",
                hint,
            )
        })?;
    explanation.listener.clone_from(&listener.name);
    let certificate = listener
        .options
        .http
        .client_ca
        .as_ref()
        .map(|ca| format!("a client certificate from the CA {ca}"));
    explanation.restrictions.splice(0..0, certificate);
    Ok(Json(with_director_lists(explanation, listener, source)))
}

/// Adds the effect of the `allow` and `deny` lists, which directors apply before a connection reaches a proxy.
fn with_director_lists(
    mut explanation: RequestExplanation,
    listener: &ListenerSpec,
    source: Option<IpAddr>,
) -> RequestExplanation {
    let ListenerOptions { allow, deny, .. } = listener.lowered().options;
    if allow.is_empty() && deny.is_empty() {
        return explanation;
    }
    let is_dropped = source.is_some_and(|source| {
        let [allowed, denied] = [&allow, &deny]
            .map(|list| list.iter().filter(|p| p.contains(source)).map(|p| p.length()).max());
        denied > allowed || allowed.is_none() && !allow.is_empty()
    });
    if is_dropped {
        let error = Some("Directors drop the packets of this source.".to_owned());
        explanation = RequestExplanation {
            listener: explanation.listener,
            client: source,
            error,
            ..Default::default()
        };
    }
    let needed = if listener.options.http.trusted_only {
        "a connection from a trusted proxy"
    } else {
        "a source that the listener's `allow` and `deny` admit"
    };
    explanation.restrictions.insert(0, needed.to_owned());
    explanation
}

fn find_listener<'a>(
    cluster: &'a ClusterState,
    query: &RequestQuery,
) -> Result<(&'a ListenerSpec, SocketAddr), ApiError> {
    let url = query.url.parse::<Uri>().unwrap_or_default();
    let (Some(scheme @ ("http" | "https")), Some(host)) = (url.scheme_str(), url.host()) else {
        let message = format!("\"{}\" is not an HTTP URL", query.url.escape_debug());
        return Err(ApiError::new(
            ErrorCode::BadRequest,
            message,
            "for example https://example.com/a%20b",
        ));
    };
    let vip =
        query.vip.map(|vip| vip.address).or(host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    let port = query.vip.and_then(|vip| vip.port).or(url.port_u16());
    let port = port.unwrap_or(if scheme == "http" { 80 } else { 443 });
    let fits = |listener: &&ListenerSpec| {
        (listener.protocol == ListenerProtocol::Http) == (scheme == "http")
            && listener.ports().contains(port)
            && vip.is_none_or(|vip| vip == listener.vip)
    };
    let mut found: Vec<_> = cluster.proxied_listeners().filter(fits).collect();
    // Keep one listener per VIP. A listener with a single port takes precedence over a listener with a port range.
    found.sort_by_key(|listener| (listener.vip, listener.options.ports.is_some()));
    found.dedup_by_key(|listener| listener.vip);
    let sites = cluster.spec.site_listeners();
    let has_name = |listener: &&ListenerSpec| {
        let mut hosts = sites.of(&listener.name).iter().flat_map(|site| &site.hosts);
        hosts.any(|name| name.eq_ignore_ascii_case(host))
    };
    if found.iter().any(has_name) {
        found.retain(has_name);
    }
    match found[..] {
        [listener] => Ok((listener, SocketAddr::new(listener.vip, port))),
        [] => {
            let at = vip.map(|vip| format!(" of {vip}")).unwrap_or_default();
            let message = format!("no listener serves {scheme} on port {port}{at}");
            Err(ApiError::new(
                ErrorCode::NotFound,
                message,
                "`holdfast listener list` shows the listeners",
            ))
        }
        _ => {
            let vips: Vec<_> =
                found.iter().take(8).map(|l| format!("{} ({})", l.vip, l.name)).collect();
            let hint = format!("give the VIP after the URL, such as {}", vips.join(", "));
            Err(ApiError::new(
                ErrorCode::BadRequest,
                format!("{} listeners fit the URL", found.len()),
                hint,
            ))
        }
    }
}
