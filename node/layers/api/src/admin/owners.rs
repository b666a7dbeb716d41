//! Handles the admin API requests that read and change the owners' services, and reports their problems.

use std::collections::HashSet;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, JsonRejection};
use axum::extract::{Path, State};
use holdfast_admin::{
    BackendStatusList, ChangeResponse, ErrorCode, Finding, FindingKind, OwnerDocument, OwnerList,
    ServiceChange, ServiceDocument, ServiceRemoval, ServiceRequest,
};
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, Service, ServiceCommand, ServiceName,
};
use holdfast_schema::config::{ClusterSpec, OwnerSpec, limits};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;
use holdfast_state_store::StoreError;
use holdfast_state_store::control::services::{self, checks};

use super::caller::Caller;
use super::change::{Guards, make};
use super::cluster::body;
use super::config::{latest, tunnel_mtu_problems};
use super::error::ApiError;
use super::omitted_keys::{read_bytes, unmap_prefixes};
use super::{changed_items, key_support, quorum, service_problems, status, way_back};
use crate::features::Api;

/// `status` warns this long before an owner's last token expires.
const EXPIRY_WARNING_DAYS: u64 = 14;

fn service_document(name: &ServiceName, service: &Service) -> ServiceDocument {
    let Service { generation, spec, vips, .. } = service.clone();
    ServiceDocument {
        name: name.name.clone(),
        generation,
        vips,
        spec,
        problem: None,
        fallback: None,
    }
}

fn owner_document(cluster: &ClusterState, owner: &str) -> OwnerDocument {
    let (grant, members) = (cluster.spec.owner(owner), || cluster.members.values());
    let is_common = |p: &Prefix| p.size() > 1 && members().all(|m| m.connected.contains(p));
    let others = cluster
        .groups
        .iter()
        .filter(|(name, _)| name.split_once(':').is_none_or(|(first, _)| first != owner));
    let used = others.map(|(_, group)| group.counted_backends()).sum();
    let deleted = cluster
        .services
        .all
        .iter()
        .filter(|(name, service)| service.deleted && name.owner == owner);
    OwnerDocument {
        backend_subnets: grant.map(|grant| grant.backend_subnets.to_vec()).unwrap_or_default(),
        via_subnets: grant
            .filter(|_| cluster.format >= Format::TWELFTH)
            .map_or_default(|grant| cluster.spec.via_subnets(grant)),
        max_backends: Some(limits::BACKENDS.saturating_sub(used) as u32),
        draining_vips: deleted.flat_map(|(_, service)| service.vips.clone()).collect(),
        name: owner.to_owned(),
        vip_pool: grant.map(|grant| grant.vip_pool.to_vec()).unwrap_or_default(),
        max_listeners: grant.map_or(0, |grant| grant.max_listeners),
        lip_pool: cluster.spec.lip_pool.clone(),
        subnets: members().take(1).flat_map(|m| &m.connected).copied().filter(is_common).collect(),
        services: cluster.services.of(owner).map(|(name, s)| service_document(name, s)).collect(),
    }
}

/// The error for an owner that has neither a grant nor a service.
pub(super) fn unknown(owner: &str) -> ApiError {
    let hint = "`holdfast owner list` shows the names, and `holdfast owner add` adds one";
    ApiError::new(ErrorCode::NotFound, format!("there is no owner {owner:?}"), hint)
}

/// `GET /v1/owners`
pub async fn list(State(api): State<Api>, caller: Caller) -> Result<Json<OwnerList>, ApiError> {
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    let names = cluster.owner_names().into_iter().filter(|name| caller.permit_owner(name).is_ok());
    let owners = names.map(|name| owner_document(&cluster, name));
    Ok(Json(OwnerList { owners: owners.collect() }))
}

/// `GET /v1/owners/OWNER`
pub async fn read(
    State(api): State<Api>,
    Path(owner): Path<String>,
) -> Result<Json<OwnerDocument>, ApiError> {
    // Require a quorum, because a director without a leader could give the owner's controller an outdated list of
    // services.
    quorum::require(&api.node).await?;
    let cluster = latest(&api).await?;
    if !cluster.owner_names().contains(owner.as_str()) {
        return Err(unknown(&owner));
    }
    let (mut document, mut problems) =
        (owner_document(&cluster, &owner), service_problems::observed(&api, &cluster, &owner));
    let mut fallbacks = service_problems::fallbacks(&api, &cluster, &owner);
    for service in &mut document.services {
        service.problem = problems.remove(&service.name);
        service.fallback = fallbacks.remove(&service.name);
    }
    Ok(Json(document))
}

/// `GET /v1/owners/OWNER/backends`
pub async fn backends(
    State(api): State<Api>,
    Path(owner): Path<String>,
) -> Result<Json<BackendStatusList>, ApiError> {
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    if !cluster.owner_names().contains(owner.as_str()) {
        return Err(unknown(&owner));
    }
    let mut backends = status::build_status(&api).cluster.ok_or(StoreError::NotMember)?.backends;
    backends.retain(|backend| ServiceName::of(&backend.group).is_some_and(|of| of.owner == owner));
    Ok(Json(BackendStatusList { backends }))
}

/// `PUT /v1/owners/OWNER/services/NAME`
pub async fn put_service(
    State(api): State<Api>,
    caller: Caller,
    Path((owner, name)): Path<(String, String)>,
    request: Result<Json<ServiceRequest>, JsonRejection>,
) -> Result<Json<ServiceDocument>, ApiError> {
    let name = ServiceName { owner, name };
    let ServiceRequest { spec, expected_generation, preferred_vips, force } = body(request)?;
    // A controller mirrors an object that has changed already, so a refusal would only keep stale backends in use.
    let guards = if spec.origin.is_empty() { Guards::unless(&force) } else { Guards::Waived };
    let mut change = ServiceChange { spec, expected_generation, preferred_vips };
    change.spec.listeners.iter_mut().for_each(unmap_prefixes);
    let mut cluster = latest(&api).await?;
    services::require_generation(&cluster, &name, change.expected_generation)?;
    if cluster.services.get(&name).is_none_or(|old| old.spec != change.spec) {
        let scope = checks::scope(&cluster.spec, &change.spec, &[]);
        let old = cluster.services.get(&name).map(|s| checks::scope(&cluster.spec, &s.spec, &[]));
        let old = old.unwrap_or_default();
        changed_items::require_unredacted(&old, &scope)?;
        // The cluster's format needs no separate check. This call fails unless the owner is declared, and every format
        // that supports owners also supports this command.
        checks::check_service(&api.node.store.with_current_subnets(&cluster), &name, &change)?;
        key_support::require(&api.node, &cluster, &scope)?;
        if let Some(problem) = tunnel_mtu_problems(&api, &scope).pop() {
            return Err(ApiError::new(ErrorCode::Invalid, problem, "nothing was changed"));
        }
        quorum::require(&api.node).await?;
        if guards == Guards::Enforced {
            way_back::require(way_back::newer_key(cluster.format, &old, &scope))?;
        }
        let command = ServiceCommand::Put(name.clone(), Box::new(change));
        cluster =
            make(&api, &caller, &cluster, ControlCommand::Service(command), guards).await?.cluster;
    }
    let service = cluster.services.get(&name).ok_or_else(|| services::unknown(&name))?;
    let mut document = service_document(&name, service);
    if caller.dry_run {
        document.problem = service_problems::predicted(&api, &cluster, &name, service).await;
    }
    Ok(Json(document))
}

/// `DELETE /v1/owners/OWNER/services/NAME`
pub async fn remove_service(
    State(api): State<Api>,
    caller: Caller,
    Path((owner, name)): Path<(String, String)>,
    request: Result<Bytes, BytesRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let (name, bytes) = (ServiceName { owner, name }, read_bytes(request)?);
    let removal: ServiceRemoval =
        if bytes.is_empty() { Default::default() } else { body(Json::from_bytes(&bytes))? };
    // Require a quorum before the lookup, because a director without a leader could report an existing service as
    // absent.
    quorum::require(&api.node).await?;
    let cluster = latest(&api).await?;
    cluster.services.get(&name).ok_or_else(|| services::unknown(&name))?;
    let message = if caller.dry_run {
        format!("the cluster would remove service {name}")
    } else {
        format!("removed service {name}; its connections drain")
    };
    let command = ServiceCommand::Delete(name, removal.expected_generation);
    let made =
        make(&api, &caller, &cluster, ControlCommand::Service(command), Guards::Waived).await?;
    Ok(Json(ChangeResponse { revision: made.revision, message }))
}

/// Returns the first description, followed by "(and N more)" if there are others.
fn first_of(mut all: impl Iterator<Item = String>) -> Option<String> {
    all.next().map(|first| match all.count() {
        0 => first,
        more => format!("{first} (and {more} more)"),
    })
}

/// Fails if a new configuration withdraws a grant that a service uses, or lets an owner publish any address.
pub(super) fn require_grants(cluster: &ClusterState, spec: &ClusterSpec) -> Result<(), ApiError> {
    require_subnets(&cluster.spec, spec)?;
    let known: HashSet<String> = checks::outside_grants(cluster, &cluster.spec).collect();
    let new = checks::outside_grants(cluster, spec).filter(|problem| !known.contains(problem));
    let Some(problem) = first_of(new) else { return Ok(()) };
    let hint = "keep the [[owner]] as `holdfast config show` prints it, delete the services first, or repeat with \
                --force REASON, which leaves them running";
    Err(ApiError::new(ErrorCode::Precondition, format!("after this change, {problem}"), hint))
}

/// Fails if an owner lacks `backend-subnets`, unless it already does: an earlier release did not require the key.
fn require_subnets(old: &ClusterSpec, new: &ClusterSpec) -> Result<(), ApiError> {
    let is_unlimited = |owner: &&OwnerSpec| owner.backend_subnets.is_empty();
    let mut unlimited = new.owners.iter().filter(is_unlimited);
    let added = unlimited.find(|owner| old.owner(&owner.name).filter(is_unlimited).is_none());
    let Some(owner) = added else { return Ok(()) };
    let message = format!(
        "owner {:?} needs `backend-subnets`, or it could publish any address that the directors reach",
        owner.name
    );
    Err(ApiError::new(ErrorCode::Invalid, message, "list the subnets of its backends"))
}

/// Warns if an owner has no `backend-subnets`, if a service exceeds its owner's permissions, or if an owner's last
/// token has expired or will expire soon.
pub(super) fn warnings(cluster: &ClusterState, now_s: u64) -> Vec<Finding> {
    let ungranted = first_of(checks::outside_grants(cluster, &cluster.spec));
    let ungranted = ungranted.map(|problem| {
        let remedy = "correct the grant with `holdfast owner`, or run `holdfast service remove`";
        FindingKind::Configuration.warning("owners", problem, remedy)
    });
    let expiring = cluster.owner_names().into_iter().filter_map(|owner| {
        let tokens = cluster.access.values().filter(|grant| grant.owner.as_deref() == Some(owner));
        let last_s = tokens.map(|grant| grant.expires_at_s.unwrap_or(u64::MAX)).max()?;
        let state = match last_s.saturating_sub(now_s).div_ceil(86_400) {
            0 => "has expired".to_owned(),
            days @ ..=EXPIRY_WARNING_DAYS => format!("expires within {days} d"),
            _ => return None,
        };
        Some(FindingKind::Configuration.warning(
            format!("owner {owner}"),
            format!("the last token of owner {owner} {state}"),
            format!("create one with `holdfast token add NAME --role owner --owner {owner}`"),
        ))
    });
    let unlimited = cluster.spec.owners.iter().filter(|owner| owner.backend_subnets.is_empty());
    let unlimited =
        first_of(unlimited.map(|owner| format!("owner {}", owner.name))).map(|owners| {
            let remedy = "run `holdfast owner set NAME --backend-subnets PREFIX,...`";
            FindingKind::Configuration.warning(
                "owners",
                format!("{owners} can publish any address"),
                remedy,
            )
        });
    ungranted.into_iter().chain(unlimited).chain(expiring).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_existing_owner_may_lack_backend_subnets() {
        let with = |subnets: &[&str]| {
            let subnets = Vec::from_iter(subnets.iter().map(|prefix| prefix.parse().unwrap()));
            let owner = OwnerSpec { backend_subnets: subnets.into(), ..Default::default() };
            ClusterSpec { owners: vec![owner], ..Default::default() }
        };
        let [none, unlimited, limited] = [ClusterSpec::default(), with(&[]), with(&["10.0.0.0/8"])];
        assert!(require_subnets(&none, &limited).is_ok());
        assert!(require_subnets(&unlimited, &unlimited).is_ok());
        assert!(require_subnets(&none, &unlimited).is_err());
        assert!(require_subnets(&limited, &unlimited).is_err());
    }
}
