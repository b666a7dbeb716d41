//! Observes the states of addresses, directors and backends. Their changes go to the event log, and to the receivers of
//! notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_admin as admin;
use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{ClusterState, Member, MemberState, PROXY_GROUP, name_list};
use holdfast_state_store::PeerStatus;

use super::writers::Writers;
use crate::features::Api;
use crate::notifications::{Event, Receivers};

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
    for peer in api.node.store.peers() {
        let Some(member) = cluster.members.get(&peer.id) else { continue };
        if peer.heartbeat_age_ms.is_some() || member.down {
            let is_up = !is_lost(member, &peer);
            states.insert((Subject::Director, peer.name), is_up);
        }
    }
    states
}

/// Whether a peer is down. Its heartbeats also seem overdue after a pause of this director, which does not count.
pub(super) fn is_lost(member: &Member, peer: &PeerStatus) -> bool {
    !peer.up && (member.down || peer.is_silent)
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
    let removed = old.keys().filter(|key| key.0 == Subject::Address && !new.contains_key(key));
    let removed = removed.map(|key| (key, &false));
    let has_changed = |(key, state): &(&(Subject, String), &bool)| {
        old.get(key).copied().or((key.0 != Subject::Address).then_some(true)) != Some(**state)
    };
    let event = |((subject, name), is_good): (&(Subject, String), &bool)| {
        let words = match subject {
            Subject::Address => ["released", "held"],
            Subject::Director => ["down", "up"],
            Subject::Backend => ["unhealthy", "healthy"],
        };
        let (subject, state) = (subject.label(), words[usize::from(*is_good)]);
        let text = format!("{director}: {subject} {name} is {state}");
        Event { subject, name: name.clone(), state, director: director.to_owned(), time_s, text }
    };
    new.iter().chain(removed).filter(has_changed).map(event).collect()
}

fn check_result(api: &Api, cluster: &ClusterState, backend: &str) -> Option<String> {
    let (group, name) = backend.split_once('/')?;
    api.health.runner.local().remove(&cluster.groups.get(group)?.backends.get(name)?.id)?.reason
}

/// The event for a drained director that no longer responds.
fn planned_stop(api: &Api, member: &Member) -> admin::Event {
    let mut reason = "it was drained, so this is no failover".to_owned();
    let left = api.node.summaries.get(member.id).and_then(|summary| summary.never_replicated);
    if let Some(left @ 1..) = left {
        reason += &format!("; it still had {left} sessions without a second copy");
    }
    let text = format!("director {} is stopped", member.name);
    admin::Event { text, reason: Some(reason), ..Default::default() }
}

fn log(api: &Api, cluster: &ClusterState, mut events: Vec<Event>) {
    // Do not log `released` events, because a starting director reports that event for every address that it does not
    // hold.
    events.retain(|event| event.state != "released");
    events.retain(|event| match cluster.member_named(&event.name) {
        Some(member) if event.state == "down" && member.state == MemberState::Drained => {
            api.events.record(&event.director, planned_stop(api, member));
            false
        }
        _ => true,
    });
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
        let event = admin::Event {
            is_failure: matches!(*state, "down" | "unhealthy"),
            text: format!("{subject} {names} {verb} {state}{holder}")
                .replace(&format!("backend {PROXY_GROUP}/"), "proxy "),
            reason: (*state == "unhealthy")
                .then(|| check_result(api, cluster, &first.name))
                .flatten(),
            ..Default::default()
        };
        api.events.record(director, event);
    }
}

/// Records the directors that are new members.
fn log_joins(api: &Api, old: &ClusterState, new: &ClusterState) {
    // A director that is catching up also sees the joins of older members.
    let is_newer = |member: &&Member| Some(member.id) > api.node.me();
    for member in new.members.values().filter(is_newer) {
        if member.state == MemberState::Joining && !old.members.contains_key(&member.id) {
            let text = format!("director {} has joined", member.name);
            api.events.record(&api.node.spec.id, admin::Event { text, ..Default::default() });
        }
    }
}

pub(super) async fn observe(api: &Api) {
    let (receivers, mut changes) = (Receivers::start(api), api.node.changes());
    let (mut others, mut backends, mut reclaims) = (States::new(), States::new(), BTreeMap::new());
    let mut last_health = Arc::<HealthVersion>::default();
    let mut last_cluster = api.node.cluster();
    let mut writers = Writers::default();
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
            api.events.set_clocks(&api.node, &cluster);
            if let Some(old) = last_cluster.replace(cluster.clone()) {
                log_joins(api, &old, &cluster);
            }
            let known = others.clone();
            let mut new = update(&mut others, states(api));
            let health = api.health.view_for(!api.node.has_leader());
            // Health results for new backends can arrive before the configuration that adds those backends. Therefore
            // recompute the states even if `health` is unchanged, until `backends` has as many entries as `health`.
            if !Arc::ptr_eq(&health, &last_health) || backends.len() < health.healthy.len() {
                new.extend(update(&mut backends, backend_states(&cluster, &health)));
                for event in writers.observe(&cluster, &health.transitions) {
                    api.events.record(&api.node.spec.id, event);
                }
                last_health = health;
            }
            for event in &new {
                receivers.send(api, event);
            }
            // A starting director has not seen a peer fail. Its knowledge that the peer is down may be out of date.
            new.retain(|event| {
                event.state != "down"
                    || known.contains_key(&(Subject::Director, event.name.clone()))
            });
            log(api, &cluster, new);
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
