//! Finds out why an owner's service cannot serve its clients.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use futures_util::future::join_all;
use holdfast_admin::{Finding, FindingKind, Served, ServiceProblem, Severity};
use holdfast_node_backends::health::target::Listeners;
use holdfast_node_routing::outages::report::Merged;
use holdfast_node_routing::outages::verdict::Subject;
use holdfast_schema::cluster::{Backend, ClusterState, Group, Service, ServiceName};
use holdfast_schema::session::ForwardingMode;

use super::verdicts::Delivery;
use crate::features::Api;

/// The number of backends per group that a dry run checks.
const SAMPLE: usize = 3;

/// For each listener of a service, returns its name, its group, and the backends that would serve if they were healthy.
/// The backends are sorted with the preferred tier first.
fn candidates<'c>(
    cluster: &'c ClusterState,
    name: &'c ServiceName,
    service: &'c Service,
) -> impl Iterator<Item = (&'c str, &'c Group, Vec<&'c Backend>)> {
    service.spec.listeners.iter().filter_map(|listener| {
        let group = cluster.groups.get(&name.qualify(&listener.group))?;
        let mut backends =
            Vec::from_iter(group.backends.values().filter(|b| b.is_available(&|_| true)));
        backends.sort_by_key(|backend| (backend.spec.backup, backend.spec.priority));
        Some((listener.name.as_str(), group, backends))
    })
}

fn unhealthy(listener: &str, first: Option<&&Backend>, reason: Option<&String>) -> ServiceProblem {
    let message = match (first.map(|backend| &backend.spec.name), reason) {
        (Some(name), Some(reason)) => format!("{name} fails its check: {reason}"),
        (Some(name), None) => format!("{name} has not passed a check yet"),
        (None, _) => "it has no backend".to_owned(),
    };
    ServiceProblem { listener: Some(listener.to_owned()), message }
}

/// Describes a fault that affects a service. A finding's own text may name other services, so it is not passed on.
fn effect(finding: &Finding, service: &Service) -> Option<String> {
    let has_full_nat = || service.spec.listeners.iter().any(|l| l.mode == ForwardingMode::FullNat);
    let cause = match finding.kind {
        _ if finding.severity != Severity::Problem => return None,
        FindingKind::BgpDown => "a director has no BGP session",
        FindingKind::LipUndelivered if has_full_nat() => {
            "the routers do not deliver replies to the LIPs"
        }
        _ => return None,
    };
    Some(cause.to_owned())
}

/// Returns the current problems of an owner's services, keyed by service name.
pub(super) fn observed(
    api: &Api,
    cluster: &ClusterState,
    owner: &str,
) -> BTreeMap<String, ServiceProblem> {
    let (health, local) = (api.health.current(), api.health.runner.local());
    let Merged { findings, undelivered, .. } = api.outages.merged(cluster);
    let delivery = Delivery::new(api, undelivered);
    let judgements = api.outages.judgements();
    let has_failing_clients = |name: String| {
        let judged = judgements.get(&Subject::Connections(cluster.listeners.get(&name)?.id))?;
        let cause = "the backends pass their checks, but connections are refused or get no answer";
        (judged.state != Served::Served).then(|| cause.to_owned())
    };
    let is_healthy = |backend: &&Backend| health.healthy.get(&backend.id) == Some(&true);
    let problem = |(name, service): (&ServiceName, &Service)| {
        let mut listeners = candidates(cluster, name, service)
            .filter(|(.., backends)| !backends.iter().any(is_healthy));
        let failing = listeners.next().map(|(listener, _, backends)| {
            let describe = |backend: Option<&&Backend>| {
                let reason = backend.and_then(|backend| local.get(&backend.id)?.reason.as_ref());
                unhealthy(listener, backend, reason)
            };
            let mut problem = describe(backends.first());
            // A backend with a next hop has another check than the others, so both can fail for different reasons.
            if let Some(1..) = backends.iter().position(|backend| backend.spec.via.is_none()) {
                let other = backends.iter().find(|backend| backend.spec.via.is_none());
                problem.message += &format!("; {}", describe(other).message);
            }
            problem
        });
        let observed = || {
            let mut listeners = service.spec.listeners.iter();
            let message = (service.vips.iter().find_map(|vip| {
                Some(delivery.with_withdrawal(*vip, delivery.obstacle(*vip))?.explanation)
            }))
            .or_else(|| findings.iter().find_map(|finding| effect(finding, service)))
            .or_else(|| listeners.find_map(|l| has_failing_clients(name.qualify(&l.name))))?;
            Some(ServiceProblem { listener: None, message })
        };
        Some((name.name.clone(), failing.or_else(observed)?))
    };
    cluster.services.of(owner).filter_map(problem).collect()
}

/// For each of an owner's services in which all backends of a listener but the spares have failed, describes the first.
pub(super) fn fallbacks(
    api: &Api,
    cluster: &ClusterState,
    owner: &str,
) -> BTreeMap<String, String> {
    let health = api.health.current();
    let local = LazyCell::new(|| api.health.runner.local());
    let has_failed = |backend: &&Backend| health.healthy.get(&backend.id) == Some(&false);
    let fallback = |(name, service): (&ServiceName, &Service)| {
        candidates(cluster, name, service).find_map(|(listener, group, mut backends)| {
            backends.retain(|backend| !backend.spec.is_spare(&group.spec.name));
            let first = backends.first().filter(|_| backends.iter().all(has_failed))?;
            let reason = local.get(&first.id).and_then(|result| result.reason.as_ref());
            Some((name.name.clone(), unhealthy(listener, Some(first), reason).message))
        })
    };
    cluster.services.of(owner).filter_map(fallback).collect()
}

/// Predicts a service's problem before the service is applied, by running health checks on a sample of its backends.
pub(super) async fn predicted(
    api: &Api,
    cluster: &ClusterState,
    name: &ServiceName,
    service: &Service,
) -> Option<ServiceProblem> {
    let (listeners, mut groups) = (Listeners::of(cluster), Vec::new());
    let health = api.health.current();
    for (listener, group, mut backends) in candidates(cluster, name, service) {
        // Only the running configuration can check a backend with `via`, so such a backend passes unless it has failed.
        backends.retain(|b| b.spec.via.is_none() || health.healthy.get(&b.id) != Some(&false));
        backends.sort_by_key(|backend| health.healthy.get(&backend.id) != Some(&true));
        let mut all = listeners.group(&group.spec.name, group);
        let targets =
            Vec::from_iter(backends.iter().take(SAMPLE).map(|backend| all.target(&backend.spec)));
        groups.push(async move {
            let mut checks = Vec::new();
            for target in &targets {
                checks.push(api.health.runner.try_check(target.as_ref()?));
            }
            let results = join_all(checks).await;
            let reason = results.first().and_then(|result| result.as_ref()?.as_ref().err());
            (!results.contains(&Some(Ok(()))))
                .then(|| unhealthy(listener, backends.first(), reason))
        });
    }
    join_all(groups).await.into_iter().flatten().next()
}
