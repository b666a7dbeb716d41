//! Predicts which backends serve each listener after a change. Backends that are new, unchecked, undrained or checked
//! differently get a health check first, because their current health does not predict their health after the change.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State};
use futures_util::future::join_all;
use holdfast_admin::{CheckResult, DatabaseRole, ErrorCode, Forecast, ListenerForecast};
use holdfast_node_backends::health::aggregate::{Finding, HealthVersion};
use holdfast_node_backends::health::runner::tracking;
use holdfast_node_backends::health::target::{Listeners, Target};
use holdfast_node_http::proxies::{Unusable, status, used_groups};
use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, Group, PROXY_GROUP, name_list};
use holdfast_schema::config::ListenerSpec;
use holdfast_state_store::control::edits::unknown_backend;

use super::config::latest;
use super::error::ApiError;
use super::trial::{self, Trial};
use crate::features::Api;

/// The maximum number of checks for one forecast.
const MAX_CHECKS: usize = 256;

type Healthy = BTreeSet<BackendId>;

/// Returns the healthy backends, except those that have begun to fail this director's checks or that a proxy reports as
/// unusable.
fn reliable(api: &Api, cluster: &ClusterState) -> Healthy {
    let (health, local) = (api.health.view_for(!api.node.has_leader()), api.health.runner.local());
    let unusable = Unusable::reported(&api.proxies.reports, &status::all(&api.proxies, cluster));
    let is_up = |id: &BackendId| local.get(id).is_some_and(|l| l.healthy == Some(true));
    // The cluster's result follows this director's with a delay. If a whole group fails here, the fault may be local.
    let members = cluster.groups.values().map(|group| group.backends.values().map(|b| b.id));
    let credible: Healthy =
        members.filter(|ids| ids.clone().any(|id| is_up(&id))).flatten().collect();
    let is_falling = |id: &BackendId| {
        credible.contains(id)
            && local.get(id).is_some_and(|l| l.healthy.is_some() && l.reason.is_some())
    };
    let healthy = health.healthy.iter().filter(|(_, healthy)| **healthy).map(|(id, _)| *id);
    healthy.filter(|id| !is_falling(id) && unusable.causes(*id).next().is_none()).collect()
}

/// A backend whose health after the change is unknown.
struct Due {
    /// Orders the checks, so that healthy backends come first and the groups take turns.
    rank: (bool, usize),
    id: BackendId,
    target: Target,
    trial: Option<Trial>,
}

impl Due {
    /// Runs the check, and then the trial. Returns `None` if either takes too long.
    async fn run(&self, api: &Api) -> Option<Result<(), String>> {
        let runner = &api.health.runner;
        let result = runner.try_check(&self.target).await?;
        let (Ok(()), Some(Trial { target, difference })) = (&result, &self.trial) else {
            return Some(result);
        };
        Some(runner.try_check(target).await?.map_err(|reason| format!("{reason} ({difference})")))
    }
}

/// Lists the backends that have no result yet, or that `new` adds, undrains or gives a different health check. Adds
/// the backends without a check to `healthy`.
fn due_checks(api: &Api, [old, new]: [&ClusterState; 2], healthy: &mut Healthy) -> Vec<Due> {
    let health = api.health.view_for(!api.node.has_leader());
    let (old_listeners, listeners, mut due) = (Listeners::of(old), Listeners::of(new), Vec::new());
    for (name, group) in new.groups.iter().filter(|(name, _)| *name != PROXY_GROUP) {
        let mut former =
            old.groups.get(name).map(|group| (group, old_listeners.group(name, group)));
        let tls_group = old.groups.get(name).and_then(|old| trial::tls_group(new, old, group));
        let mut tls_targets = tls_group.as_ref().map(|group| listeners.group(name, group));
        let (mut targets, first) = (listeners.group(name, group), due.len());
        for backend in group.backends.values().filter(|backend| backend.is_available(&|_| true)) {
            let before = former.as_mut().and_then(|(group, targets)| {
                targets.target(
                    &group
                        .backends
                        .get(&backend.spec.name)
                        .filter(|b| b.is_available(&|_| true))?
                        .spec,
                )
            });
            let target = targets.target(&backend.spec);
            let trial = tls_targets
                .as_mut()
                .and_then(|targets| trial::with_tls(targets, &backend.spec))
                .or_else(|| trial::with_header(before.as_ref()?, target.as_ref()?));
            match target {
                None => _ = healthy.insert(backend.id),
                Some(target)
                    if before.as_ref() == Some(&target)
                        && trial.is_none()
                        && health.healthy.contains_key(&backend.id) => {}
                // A server that already refuses the login keeps its last result, and another attempt could lock the account.
                Some(target)
                    if before
                        .as_ref()
                        .is_some_and(|old| old.health.checks().eq(target.health.checks()))
                        && health.has(backend.id, Finding::LoginRefused) => {}
                Some(target) => {
                    let rank = (!healthy.contains(&backend.id), due.len() - first);
                    due.push(Due { rank, id: backend.id, target, trial });
                }
            }
        }
    }
    due
}

/// Runs at most [`MAX_CHECKS`] of the checks, and stores the results in `healthy`.
async fn try_checks(api: &Api, mut due: Vec<Due>, healthy: &mut Healthy) -> Forecast {
    due.sort_by_key(|check| check.rank);
    let checks: Vec<_> = due.iter().take(MAX_CHECKS).map(|check| check.run(api)).collect();
    let mut results = join_all(checks).await.into_iter();
    let (mut forecast, mut groups) = (Forecast::default(), BTreeMap::new());
    for Due { id, target, .. } in &due {
        let result = results.next().flatten();
        let passes = match &result {
            Some(result) => {
                *groups.entry(&target.group).or_default() |= result.is_ok();
                result.is_ok()
            }
            None => groups.get(&target.group).copied().unwrap_or(healthy.contains(id)),
        };
        _ = if passes { healthy.insert(*id) } else { healthy.remove(id) };
        match result {
            Some(Ok(())) => forecast.passed_checks += 1,
            Some(Err(reason)) => {
                _ = forecast
                    .failed_checks
                    .insert(format!("{}/{}", target.group, target.name), reason)
            }
            None => forecast.skipped_checks += 1,
        }
    }
    forecast
}

/// Counts, for each group, the backends that receive new connections.
fn serving<'c>(
    cluster: &'c ClusterState,
    healthy: &Healthy,
    transitions: &Transitions,
) -> BTreeMap<&'c str, u32> {
    let count = |group: &Group| {
        let sizes = group.tier_sizes(&|id| healthy.contains(&id), transitions);
        let (_, size) = sizes
            .serving(group.spec.min_healthy, transitions.held_tier(group.id))
            .unwrap_or_default();
        if group.spec.single_active { size.min(1) } else { size }
    };
    cluster.groups.iter().map(|(name, group)| (name.as_str(), count(group))).collect()
}

/// Predicts the effect of the change from `old` to `new`.
pub async fn of(api: &Api, old: &ClusterState, new: &ClusterState) -> Forecast {
    let before = reliable(api, old);
    let mut after = before.clone();
    let due = due_checks(api, [old, new], &mut after);
    let checks = try_checks(api, due, &mut after).await;
    let listeners = effects([old, new], &before, after, &api.health.current());
    Forecast { listeners, ..checks }
}

/// Whether the change would stop a service if all new checks failed. Any other change need not wait for checks.
pub fn is_risky(api: &Api, old: &ClusterState, new: &ClusterState) -> bool {
    let before = reliable(api, old);
    let mut after = before.clone();
    for check in due_checks(api, [old, new], &mut after) {
        after.remove(&check.id);
    }
    let listeners = effects([old, new], &before, after, &api.health.current());
    listeners.iter().any(|listener| listener.loses_service)
}

/// Whether the change only drains a group's active backend or writer while another backend can take over. That
/// backend becomes available when it is promoted, which follows the drain.
fn is_switchover(old: Option<&Group>, new: Option<&Group>, health: &HealthVersion) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return false };
    let is_kept_or_drained = |was: &Backend| {
        new.backends.get(&was.spec.name).is_some_and(|is| is == was || is.spec.draining)
    };
    // Only a check with `writable` tells a standby from a failed server.
    let is_standby = |id| !new.spec.health.check.writable || health.has(id, Finding::Standby);
    new.spec.selects_backend()
        && old.spec.health == new.spec.health
        && old.backends.values().all(is_kept_or_drained)
        && new.backends.values().any(|backend| backend.is_available(&is_standby))
}

/// Describes the listeners that change, given the healthy backends before and after the change.
fn effects(
    [old, new]: [&ClusterState; 2],
    was_healthy: &Healthy,
    mut healthy: Healthy,
    health: &HealthVersion,
) -> Vec<ListenerForecast> {
    for (id, tracked) in tracking::resolve(new) {
        _ = if healthy.contains(&tracked.id) { healthy.insert(id) } else { healthy.remove(&id) };
    }
    let before = serving(old, was_healthy, &health.transitions);
    let after = serving(new, &healthy, &health.transitions);
    let mut listeners = Vec::new();
    // A renamed listener keeps its clients, so its old version is found by address, ports and protocol.
    let fronts: BTreeMap<_, _> =
        old.spec.listeners.iter().map(|l| ((l.front(), l.transport()), l)).collect();
    let mut versions: BTreeMap<String, [Option<&ListenerSpec>; 2]> = BTreeMap::new();
    for name in BTreeSet::from_iter(old.listeners.keys().chain(new.listeners.keys())) {
        let [was, is] =
            [old, new].map(|cluster| Some(cluster.as_written(cluster.listeners.get(name)?)));
        let was = was.or_else(|| fronts.get(&(is?.front(), is?.transport())).copied());
        versions.insert(name.clone(), [was, is]);
    }
    let sites = [old, new].map(|cluster| cluster.spec.site_listeners());
    for (side, sites) in sites.iter().enumerate() {
        for site in sites.iter().filter(|site| !site.spec.groups().is_empty()) {
            versions.entry(site.label()).or_default()[side] = Some(&site.spec);
        }
    }
    for (name, [was, is]) in versions {
        let (had, has) = (groups(was, &before), groups(is, &after));
        if was == is
            && had == has
            && has.keys().all(|group| old.groups.get(*group) == new.groups.get(*group))
        {
            continue;
        }
        let unserved = || has.iter().filter(|(_, count)| **count == 0).map(|(group, _)| *group);
        let served = was.is_some() && (had.is_empty() || had.values().any(|count| *count > 0));
        let is_lost = |group: &str| match had.get(group) {
            Some(0) => false,
            Some(_) if was == is => {
                !is_switchover(old.groups.get(group), new.groups.get(group), health)
            }
            _ => true,
        };
        listeners.push(ListenerForecast {
            name,
            before: had.values().sum(),
            after: has.values().sum(),
            unserved_groups: unserved().map(str::to_owned).collect(),
            loses_service: served && unserved().any(is_lost),
        });
    }
    listeners
}

/// The number of serving backends in each of a listener's groups. All numbers are 0 if the listener needs a proxy and
/// no proxy is serving.
fn groups<'l>(
    listener: Option<&'l ListenerSpec>,
    serving: &BTreeMap<&str, u32>,
) -> BTreeMap<&'l str, u32> {
    let count = |group| serving.get(group).copied().unwrap_or(0);
    let lacks_proxy = listener.is_some_and(|l| l.protocol.is_proxied()) && count(PROXY_GROUP) == 0;
    listener
        .into_iter()
        .flat_map(used_groups)
        .map(|group| (group, if lacks_proxy { 0 } else { count(group) }))
        .collect()
}

/// Fails if the change would leave a group of a working listener without a serving backend. A group that the listener
/// already uses without a serving backend does not count.
pub fn require_service(forecast: &Forecast) -> Result<(), ApiError> {
    let losers = || forecast.listeners.iter().filter(|listener| listener.loses_service);
    let groups = BTreeSet::from_iter(losers().flat_map(|l| &l.unserved_groups).map(String::as_str));
    if groups.is_empty() {
        return Ok(());
    }
    let is_lost =
        |name: &str| name.rsplit_once('/').is_some_and(|(group, _)| groups.contains(group));
    let cause = forecast.failed_checks.iter().find(|(name, _)| is_lost(name));
    let cause = cause.map(|(name, reason)| format!("; {name} fails its check: {reason}"));
    let (listeners, groups) = (name_list(losers().map(|l| l.name.as_str())), name_list(groups));
    let mut message =
        format!("listener {listeners} would have no serving backend in group {groups}");
    message.extend(cause);
    let hint = "nothing was changed; correct the change, first repair, undrain or add another backend, or repeat with --force REASON";
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

/// `POST /v1/groups/{group}/backends/{name}/check`
pub async fn check_backend(
    State(api): State<Api>,
    Path((group, name)): Path<(String, String)>,
) -> Result<Json<CheckResult>, ApiError> {
    let cluster = latest(&api).await?;
    let id = cluster.backend_named(&group, &name).ok_or_else(|| unknown_backend(&group, &name))?.id;
    let mut result = api.health.runner.check_now(id).await.ok_or_else(|| {
        let message =
            format!("backend {group}/{name} has no health check, so its readiness is unknown");
        ApiError::new(ErrorCode::Precondition, message, "give its group a check")
    })?;
    // A database server is also ready if it only waits for its turn as the writer.
    let role = api.health.runner.local().get(&id).and_then(|local| local.role);
    if api.health.current().passes(id) != Some(true) && role != Some(DatabaseRole::Standby) {
        result
            .failure
            .get_or_insert_with(|| "the directors do not count it as healthy yet".to_owned());
    }
    Ok(Json(result))
}
