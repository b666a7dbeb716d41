//! Validates owners' services, and checks that a configuration is compatible with them. Only the leader runs these
//! checks.
//!
//! Services count towards the cluster's limits on listeners, groups and backends. Departed backends have a separate
//! limit of the same size. A configuration that would break a service, for example by emptying `lip-pool`, is refused
//! even if forced.

use std::collections::HashSet;
use std::net::IpAddr;

use holdfast_schema::cluster::{
    ClusterState, Refusal, RefusalCode, ServiceChange, ServiceName, ServiceSpec, is_owned,
};
use holdfast_schema::config::{
    CheckType, ClusterSpec, GroupSpec, HealthCheck, ListenerSpec, check_name, limits, validate,
};

use super::{addresses, grant, require_generation};
use crate::control::{discovery, refuse, validate::check_with_members};

const MAX_ORIGIN_BYTES: usize = 256;

/// A service's size is limited because every director keeps every service in memory and in its snapshots.
const MAX_SERVICE_BYTES: usize = 1 << 20;

/// A configuration that consists of one service and the LIPs of `base`.
pub fn scope(base: &ClusterSpec, service: &ServiceSpec, vips: &[IpAddr]) -> ClusterSpec {
    ClusterSpec {
        sites: Default::default(),
        lip_pool: base.lip_pool.clone(),
        lips_per_director: base.lips_per_director,
        listeners: service.listeners_at(vips).into(),
        groups: service.groups.clone(),
        owners: Vec::new(),
        session_copies: Default::default(),
    }
}

/// The running listeners and groups of all services. Omits backends that were removed from a service and are still
/// draining.
pub(in crate::control) fn running(cluster: &ClusterState) -> ClusterSpec {
    let groups = cluster.groups.values().map(|group| &group.spec);
    ClusterSpec {
        listeners: cluster.all_listeners().filter(|l| is_owned(&l.name)).cloned().collect(),
        groups: groups.filter(|group| is_owned(&group.name)).cloned().collect(),
        ..Default::default()
    }
}

fn backend_addresses(groups: &[GroupSpec]) -> impl Iterator<Item = IpAddr> {
    groups.iter().flat_map(|group| &group.backends).map(|backend| backend.address.ip())
}

/// Checks a new or replaced service.
pub fn check_service(
    cluster: &ClusterState,
    name: &ServiceName,
    change: &ServiceChange,
) -> Result<(), Refusal> {
    let (grant, spec, owner) = (grant(cluster, &name.owner)?, &change.spec, &name.owner);
    if let Some(problem) = shape_problem(name, spec) {
        return refuse(
            RefusalCode::Invalid,
            problem,
            "see docs/reference/kubernetes-reference.md#owners",
        );
    }
    let before = cluster.services.get(name).map_or(0, |old| old.spec.listeners.len());
    let (after, max) = (spec.listeners.len(), grant.max_listeners);
    let total = cluster.services.listeners_of(owner) - before + after;
    if after > before && total > max as usize {
        let message = format!("owner {owner} would have {total} listeners, and may have {max}");
        let hint = format!("raise the limit with `holdfast owner set {owner} --max-listeners N`");
        return refuse(RefusalCode::Precondition, message, hint);
    }
    let scope = scope(&cluster.spec, spec, &addresses::allocate(cluster, grant, name, change)?);
    if let Some(error) = validate(&scope).first() {
        return refuse(RefusalCode::Invalid, error.text(), &error.hint);
    }
    check_with_members(cluster, &scope)?;
    let vips = cluster.vips();
    for ip in backend_addresses(&spec.groups) {
        if vips.binary_search(&ip).is_ok() || cluster.spec.vip_pools().any(|p| p.contains(ip)) {
            let message = format!("backend {ip} is a VIP, or lies in a pool of VIPs");
            return refuse(
                RefusalCode::Invalid,
                message,
                "its packets would come back to the directors",
            );
        }
        if !grant.permits_backend(ip) {
            let message = format!("backend {ip} is outside `backend-subnets` of owner {owner}");
            let hint =
                format!("extend them with `holdfast owner set {owner} --backend-subnets OLD,NEW`");
            return refuse(RefusalCode::Invalid, message, hint);
        }
    }
    let subnets = cluster.spec.via_subnets(grant);
    for backend in spec.groups.iter().flat_map(|group| &group.backends) {
        let ip = backend.address.ip();
        let is_exclusive = || subnets.iter().any(|subnet| subnet.contains(ip));
        if backend.via.is_some_and(|via| !grant.permits_backend(via) || !is_exclusive()) {
            let message = format!("owner {owner} may not give backend {ip} this `via`");
            let hint = "both addresses must lie in `backend-subnets`, and the backend's prefix must overlap no other owner's";
            return refuse(RefusalCode::Invalid, message, hint);
        }
    }
    check_size(cluster, name, spec)?;
    let prefix = name.qualify("");
    check_totals(cluster, &|item| item.starts_with(&prefix), &scope, &|group| {
        group.backends.len()
    })?;
    // *Departed* backends (removed from a service, but still draining) have a separate limit, so that backends can
    // still be replaced when the cluster is at its backend limit.
    let departed: usize =
        cluster.groups.values().map(|g| g.backends.len() - g.counted_backends()).sum();
    if departed >= limits::BACKENDS {
        let message = format!("{departed} departed backends are still draining");
        return refuse(
            RefusalCode::Precondition,
            message,
            "wait for `drain-deadline`, or lower it",
        );
    }
    Ok(())
}

/// Checks that a service which grows leaves all services within their share of the cluster's state.
fn check_size(
    cluster: &ClusterState,
    name: &ServiceName,
    spec: &ServiceSpec,
) -> Result<(), Refusal> {
    let size = crate::codec::encoded_len::<ServiceSpec>;
    let before = cluster.services.all.get(name).map_or(0, |old| size(&old.spec));
    let growth = size(spec).saturating_sub(before);
    let total = || cluster.services.all.values().map(|service| size(&service.spec)).sum::<usize>();
    if growth == 0 || total() + growth <= limits::SERVICES_BYTES {
        return Ok(());
    }
    let message = format!("the owners' services would exceed {} MiB", limits::SERVICES_BYTES >> 20);
    refuse(RefusalCode::Precondition, message, "spread them over several clusters")
}

/// Returns the reason, if any, why the leader refuses to propose a change to a service. An outdated
/// `expected_generation` alone is not a reason, because the command may be a retry of a change that was already
/// applied.
pub(in crate::control) fn objection(
    cluster: &ClusterState,
    name: &ServiceName,
    change: &ServiceChange,
) -> Option<Refusal> {
    let refusal = check_service(cluster, name, change).err()?;
    Some(require_generation(cluster, name, change.expected_generation).err().unwrap_or(refusal))
}

fn shape_problem(name: &ServiceName, spec: &ServiceSpec) -> Option<String> {
    for (subject, text) in [("name", Some(&name.name)), ("sharing key", spec.sharing_key.as_ref())]
    {
        if let Some(cause) = text.and_then(|text| check_name(text).err()) {
            return Some(format!("the service's {subject} {cause}"));
        }
    }
    if spec.origin.len() > MAX_ORIGIN_BYTES || spec.origin.contains(char::is_control) {
        return Some(format!("`origin` must be one line of at most {MAX_ORIGIN_BYTES} bytes"));
    }
    if crate::codec::encode_body(spec).len() > MAX_SERVICE_BYTES {
        return Some(format!("service {name} is larger than {MAX_SERVICE_BYTES} bytes"));
    }
    if spec.listeners.is_empty() || spec.groups.len() > spec.listeners.len() {
        return Some(format!("service {name} needs a listener, and may have one group for each"));
    }
    let proxied = spec.listeners.iter().find(|listener| listener.protocol.is_proxied());
    let reserved =
        proxied.map(|l| l.protocol.word()).or_else(|| spec.groups.iter().find_map(reserved_key));
    reserved.map(|key| format!("an owner's service cannot use `{key}`"))
}

/// Returns the first key in the group that owners may not use. These keys would let an owner reach beyond its own
/// backends, for example to files on the directors.
fn reserved_key(group: &GroupSpec) -> Option<&'static str> {
    let first = |keys: &[(&'static str, bool)]| keys.iter().find(|key| key.1).map(|key| key.0);
    let of_check = |check: &HealthCheck| {
        first(&[
            ("program", check.kind == CheckType::Program),
            ("password-file", check.password_file.is_some()),
            ("ca", check.ca.is_some()),
            ("health.address", check.address.is_some()),
            ("track", check.track.is_some()),
        ])
    };
    let mut overriding = group.backends.iter().filter(|backend| !backend.health.is_empty());
    first(&[
        ("discovery", !group.discovery.is_empty()),
        ("single-active", group.single_active),
        ("backend-tls", group.backend_tls),
    ])
    .or_else(|| group.health.checks().find_map(of_check))
    .or_else(|| overriding.find_map(|backend| group.health_of(backend).checks().find_map(of_check)))
}

/// Checks that the cluster would stay within its limits if `new` replaced the running items that match `is_replaced`.
fn check_totals(
    cluster: &ClusterState,
    is_replaced: &dyn Fn(&str) -> bool,
    new: &ClusterSpec,
    backends_of: &dyn Fn(&GroupSpec) -> usize,
) -> Result<(), Refusal> {
    let listeners = cluster.all_listeners().filter(|l| !is_replaced(&l.name)).chain(&new.listeners);
    let kept = cluster.groups.values().filter(|group| !is_replaced(&group.spec.name));
    let sizes =
        kept.map(|group| group.counted_backends()).chain(new.groups.iter().map(backends_of));
    let prefixes = |l: &ListenerSpec| l.options.allow.len() + l.options.deny.len();
    for (items, count, max) in [
        ("listeners", listeners.clone().count(), limits::LISTENERS),
        ("groups", sizes.clone().count(), limits::GROUPS),
        ("backends", sizes.sum(), limits::BACKENDS),
        (
            "prefixes in allow and deny lists",
            listeners.map(prefixes).sum(),
            limits::ALL_LIST_PREFIXES,
        ),
    ] {
        if count > max {
            let message = format!(
                "the cluster would have {count} {items} with those of its owners; the limit is {max}"
            );
            return refuse(RefusalCode::Precondition, message, "spread them over several clusters");
        }
    }
    Ok(())
}

/// Checks that a new configuration does not conflict with the owners' services.
pub(in crate::control) fn check_configuration(
    cluster: &ClusterState,
    spec: &ClusterSpec,
) -> Result<(), Refusal> {
    if cluster.services.all.is_empty() {
        return Ok(());
    }
    let vips: HashSet<IpAddr> = spec.listeners.iter().map(|listener| listener.vip).collect();
    let backends: HashSet<IpAddr> = backend_addresses(&spec.groups).collect();
    let is_vip = |ip: &IpAddr| vips.contains(ip) || spec.vip_pools().any(|p| p.contains(*ip));
    for (name, service) in &cluster.services.all {
        let is_taken = |vip: &&IpAddr| {
            let mut others = spec.owners.iter().filter(|other| other.name != name.owner);
            vips.contains(*vip)
                || backends.contains(*vip)
                || others.any(|other| other.grants(**vip))
        };
        let taken = service.vips.iter().find(is_taken).copied();
        let taken = taken.or_else(|| backend_addresses(&service.spec.groups).find(is_vip));
        let mut problem = taken.map(|ip| format!("it uses the address {ip}"));
        if problem.is_none() && spec.lip_pool != cluster.spec.lip_pool {
            problem =
                validate(&scope(spec, &service.spec, &service.vips)).first().map(|e| e.text());
        }
        if let Some(problem) = problem {
            let message = format!("the configuration conflicts with service {name}: {problem}");
            let hint = if service.deleted {
                "nothing was changed; the service is deleted, so wait until it has drained"
            } else {
                "nothing was changed; correct the configuration, or delete the service first"
            };
            return refuse(RefusalCode::Invalid, message, hint);
        }
    }
    let backends = |g: &GroupSpec| g.backends.len() + discovery::backends(cluster, g).len();
    check_totals(cluster, &|item| !is_owned(item), spec, &backends)
}

/// Describes each service that the `[[owner]]` entries of `spec` would not permit. Such a service keeps running.
pub fn outside_grants<'c>(
    cluster: &'c ClusterState,
    spec: &'c ClusterSpec,
) -> impl Iterator<Item = String> + 'c {
    cluster.services.live().filter_map(|(name, service)| {
        let Some(grant) = spec.owner(&name.owner) else {
            return Some(format!(
                "service {name} has no [[owner]], so its backends cannot be updated"
            ));
        };
        if let Some(ip) =
            backend_addresses(&service.spec.groups).find(|ip| !grant.permits_backend(*ip))
        {
            return Some(format!("backend {ip} of service {name} is outside `backend-subnets`"));
        }
        let vip = service.vips.iter().find(|vip| !grant.grants(**vip))?;
        Some(format!("VIP {vip} of service {name} is outside `vip-pool`"))
    })
}
