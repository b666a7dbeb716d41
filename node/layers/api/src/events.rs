//! Observes changes of state, records them in the event log, and passes them to the receivers of notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_admin as admin;
use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{ClusterState, PROXY_GROUP, name_list};

use super::features::Api;
use super::notifications::{Event, Receivers};

/// If more than this many events of one kind occur at once, they are merged into one log entry, so that they do not
/// displace all other entries.
const MAX_SEPARATE: usize = 10;

/// The minimum time between two checks for state changes.
const INTERVAL: Duration = Duration::from_millis(50);

/// The state of each subject, by kind and name. True means that an address is held, a director is up, or a backend is
/// healthy.
type States = BTreeMap<(Subject, String), bool>;

holdfast_schema::labels! {
    /// The kinds of thing whose state is reported.
    enum Subject {
        Address "address" "A VIP in LAN mode.";
        Director "director" "Another director.";
        Backend "backend" "A backend or a proxy.";
        Listener "listener" "A listener with many server errors.";
        Outage "outage" "A kind of outage.";
    }
}

fn states(api: &Api) -> States {
    let (mut states, Some((cluster, me))) = (States::new(), api.node.cluster().zip(api.node.me()))
    else {
        return States::new();
    };
    if let Some(view) = api.lan.as_ref().map(|lan| lan.view()) {
        let vips = view.addresses.iter().filter(|(address, _)| !cluster.lips.contains_key(address));
        states.extend(
            vips.map(|(vip, view)| ((Subject::Address, vip.to_string()), view.holder == Some(me))),
        );
    }
    // Include only peers whose state is known: either they have sent a heartbeat since this daemon started, or the
    // cluster has declared them down.
    let is_down = |id| cluster.members.get(&id).is_some_and(|member| member.down);
    let peers = api
        .node
        .store
        .peers()
        .into_iter()
        .filter(|p| p.heartbeat_age_ms.is_some() || is_down(p.id));
    states.extend(peers.map(|peer| ((Subject::Director, peer.name), peer.up)));
    let outages = api.outages.merged(&cluster).outages;
    states.extend(outages.into_iter().map(|outage| ((Subject::Outage, outage.kind), false)));
    let listeners = api.proxies.reports.traffic().unwrap_or_default().listeners.into_iter();
    let failing = listeners
        .filter(|(name, counts)| counts.errors().is_some() && cluster.listeners.contains_key(name));
    states.extend(failing.map(|(name, _)| ((Subject::Listener, name), false)));
    states
}

fn backend_states(cluster: &ClusterState, health: &HealthVersion) -> States {
    let backends = cluster.groups.iter().flat_map(|(group, g)| {
        g.backends
            .iter()
            .filter(|(_, b)| !b.spec.is_spare(group))
            .map(move |(name, b)| (group, name, b.id))
    });
    backends
        .filter_map(|(group, name, id)| {
            Some(((Subject::Backend, format!("{group}/{name}")), health.is_healthy(id)?))
        })
        .collect()
}

/// Returns the changes between two observations. A new director or backend is reported only if it is down or unhealthy.
/// An address's first state is always reported, because the previous daemon may have crashed without reporting that it
/// no longer holds the address.
fn events(old: &States, new: &States, director: &str, time_s: u64) -> Vec<Event> {
    let removed = old
        .keys()
        .filter(|key| {
            !matches!(key.0, Subject::Director | Subject::Backend) && !new.contains_key(key)
        })
        .map(|key| (key, if key.0 == Subject::Address { &false } else { &true }));
    let has_changed = |(key, state): &(&(Subject, String), &bool)| {
        old.get(key).copied().or((key.0 != Subject::Address).then_some(true)) != Some(**state)
    };
    let event = |((subject, name), is_good): (&(Subject, String), &bool)| {
        let words = match subject {
            Subject::Address => ["released", "held"],
            Subject::Director => ["down", "up"],
            Subject::Backend => ["unhealthy", "healthy"],
            Subject::Listener => ["failing", "no longer failing"],
            Subject::Outage => ["active", "over"],
        };
        let (subject, state) = (subject.label(), words[usize::from(*is_good)]);
        let text = format!("{director}: {subject} {name} is {state}");
        Event { subject, name: name.clone(), state, director: director.to_owned(), time_s, text }
    };
    new.iter().chain(removed).filter(has_changed).map(event).collect()
}

fn reason(api: &Api, cluster: &ClusterState, event: &Event) -> Option<String> {
    match event.state {
        "unhealthy" => {
            let (group, name) = event.name.split_once('/')?;
            api.health
                .runner
                .local()
                .remove(&cluster.groups.get(group)?.backends.get(name)?.id)?
                .reason
        }
        "failing" => api.proxies.reports.traffic()?.listeners.get(&event.name)?.errors(),
        "active" => Some(
            api.outages.merged(cluster).outages.into_iter().find(|o| o.kind == event.name)?.message,
        ),
        _ => None,
    }
}

fn log(api: &Api, cluster: &ClusterState, mut events: Vec<Event>) {
    // Do not log `released` events, because a starting director reports that event for every address that it does not
    // hold.
    events.retain(|event| event.state != "released");
    events.sort_by_key(|event| event.state);
    let kinds = events.chunk_by(|a, b| a.state == b.state);
    for joined in
        kinds.flat_map(|all| all.chunks(if all.len() > MAX_SEPARATE { all.len() } else { 1 }))
    {
        let first @ Event { subject, state, director, .. } = &joined[0];
        let (names, verb) = (
            name_list(joined.iter().map(|event| event.name.as_str())),
            if joined.len() > 1 { "are" } else { "is" },
        );
        let holder = if *state == "held" { format!(" by {director}") } else { String::new() };
        let is_failure = matches!(*state, "down" | "unhealthy" | "failing" | "active");
        api.events.record(admin::Event {
            time_s: first.time_s,
            is_failure,
            text: format!("{subject} {names} {verb} {state}{holder}")
                .replace(&format!("backend {PROXY_GROUP}/"), "proxy "),
            reason: reason(api, cluster, first),
            directors: vec![director.clone()],
        });
    }
}

/// Returns the changes between two lists of this director's unprotected connections.
fn protection_events(
    old: &[admin::Unprotected],
    new: &[admin::Unprotected],
    time_s: u64,
) -> Vec<admin::Event> {
    let event = |entry: &admin::Unprotected, begins: bool| admin::Event {
        time_s,
        is_failure: begins && entry.is_failure,
        text: format!(
            "{} are {}unprotected",
            entry.subject,
            if begins { "" } else { "no longer " }
        ),
        reason: begins.then(|| entry.cause.clone()),
        directors: entry.directors.clone(),
    };
    let ended = old.iter().filter(|entry| new.iter().all(|other| other.subject != entry.subject));
    let begun = new.iter().filter(|entry| old.iter().all(|other| other.cause != entry.cause));
    ended.map(|entry| event(entry, false)).chain(begun.map(|entry| event(entry, true))).collect()
}

/// Runs until the daemon stops.
pub async fn run(api: Api) {
    tokio::select! {
        () = api.events.persist(api.node.spec.data_dir.join("events.json")) => {}
        () = observe(&api) => {}
    }
}

async fn observe(api: &Api) {
    let (receivers, mut changes) = (Receivers::start(api), api.node.changes());
    let (mut others, mut backends, mut reclaims) = (States::new(), States::new(), BTreeMap::new());
    let mut last_health = Arc::<HealthVersion>::default();
    let mut unprotected: Option<Vec<admin::Unprotected>> = None;
    let update = |old: &mut States, new| {
        events(&std::mem::replace(old, new), old, &api.node.spec.id, unix_ms() / 1_000)
    };
    while !api.node.has_begun(Shutdown::Stopping) {
        // If this director has taken a VIP back, forget the VIP's state, so that the `held` event is reported again.
        // Another director has reported `held` in the meantime, so a provider may be routing the address to that
        // machine.
        for (vip, view) in api.lan.as_ref().map(|lan| lan.view()).iter().flat_map(|v| &v.addresses)
        {
            if reclaims.insert(*vip, view.reclaims).is_some_and(|before| before != view.reclaims)
                && view.holder == api.node.me()
            {
                others.remove(&(Subject::Address, vip.to_string()));
            }
        }
        if let Some(cluster) = api.node.cluster() {
            let (mut new, health) =
                (update(&mut others, states(api)), api.health.view_for(!api.node.has_leader()));
            // Health results for new backends can arrive before the configuration that adds those backends. Therefore
            // recompute the states even if `health` is unchanged, until `backends` has as many entries as `health`.
            if !Arc::ptr_eq(&health, &last_health) || backends.len() < health.healthy.len() {
                new.extend(update(&mut backends, backend_states(&cluster, &health)));
                last_health = health;
            }
            // Log events about listeners and outages, but do not send them as notifications. Receivers expect only the
            // documented kinds of event.
            new.iter()
                .filter(|event| !matches!(event.subject, "listener" | "outage"))
                .for_each(|event| receivers.send(api, event));
            log(api, &cluster, new);
            // A starting director is unprotected until its first probes return, but has no traffic yet.
            if unprotected.is_some() || api.announcer.status().ready {
                let old = unprotected.take().unwrap_or_default();
                let new = unprotected.insert(api.outages.own_unprotected(&cluster));
                for event in protection_events(&old, new, unix_ms() / 1_000) {
                    api.events.record(event);
                }
            }
        }
        tokio::time::sleep(INTERVAL).await;
        changes.wait(None).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(old: &[(Subject, bool)], new: &[(Subject, bool)]) -> Vec<String> {
        let states = |all: &[(Subject, bool)]| {
            all.iter().map(|(subject, state)| ((*subject, "x".into()), *state)).collect()
        };
        events(&states(old), &states(new), "d1", 0).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn changed_cause_does_not_end_unprotected_state() {
        let changes = |old: &[&str], new: &[&str]| {
            let entry = |cause: &&str| admin::Unprotected {
                subject: "flows".to_owned(),
                cause: (*cause).to_owned(),
                ..Default::default()
            };
            let (old, new) =
                (Vec::from_iter(old.iter().map(entry)), Vec::from_iter(new.iter().map(entry)));
            Vec::from_iter(protection_events(&old, &new, 0).into_iter().map(|event| event.text))
        };
        assert_eq!(changes(&[], &["silent"]), ["flows are unprotected"]);
        assert!(changes(&["silent"], &["silent"]).is_empty());
        assert_eq!(changes(&["silent"], &["recovering"]), ["flows are unprotected"]);
        assert_eq!(changes(&["recovering"], &[]), ["flows are no longer unprotected"]);
    }

    #[test]
    fn changes_and_unusual_first_states_are_reported() {
        let ordinary =
            [(Subject::Address, false), (Subject::Director, true), (Subject::Backend, true)];
        let unusual = ordinary.map(|(subject, state)| (subject, !state));
        assert_eq!(texts(&[], &ordinary), ["d1: address x is released"]);
        assert!(texts(&unusual, &unusual).is_empty());
        assert_eq!(
            texts(&[], &unusual),
            ["d1: address x is held", "d1: director x is down", "d1: backend x is unhealthy"]
        );
        assert_eq!(
            texts(&unusual, &ordinary),
            ["d1: address x is released", "d1: director x is up", "d1: backend x is healthy"]
        );
        assert_eq!(texts(&unusual, &[]), ["d1: address x is released"]);
    }
}
