//! Records the beginning and the end of each finding.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use holdfast_admin::{Event, Finding, FindingKind, ProxyCondition, Severity};
use holdfast_node_os::clock::next_tick;

use crate::admin::status::build_status;
use crate::features::Api;

/// The interval between two looks at the findings.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a look is at least this many times as long as the look, so that a large cluster stays idle.
const MIN_PAUSE_FACTOR: u32 = 200;

/// The findings that have begun and not ended, by kind and subject.
type Open = BTreeMap<(FindingKind, String), Finding>;

fn by_key(findings: impl Iterator<Item = Finding>) -> Open {
    let mut open = Open::new();
    for finding in findings {
        // A finding that several directors share does not end when one more has it.
        for subject in finding.subject.split(", ") {
            let own = || Finding { subject: subject.to_owned(), ..finding.clone() };
            open.entry((finding.kind, subject.to_owned())).or_insert_with(own);
        }
    }
    open
}

/// The findings that an earlier run has left open. `events` begins with the newest event.
fn left_open(events: Vec<Event>) -> Open {
    let mut open = Open::new();
    for event in events.into_iter().rev() {
        let Some(finding) = event.finding else { continue };
        let key = (finding.kind, finding.subject.clone());
        if event.is_failure {
            open.insert(key, finding);
        } else {
            open.remove(&key);
        }
    }
    open
}

fn event(finding: &Finding, begins: bool) -> Event {
    let (kind, subject) = (finding.kind.label(), &finding.subject);
    let state = if begins { "active" } else { "over" };
    let text = match finding.kind {
        FindingKind::Down | FindingKind::Degraded if begins => format!("{subject} is {kind}"),
        FindingKind::Down | FindingKind::Degraded => format!("{subject} is no longer {kind}"),
        _ if subject.is_empty() => format!("finding {kind} is {state}"),
        _ => {
            let name = subject.strip_prefix(&format!("{kind} ")).unwrap_or(subject);
            format!("finding {kind} of {name} is {state}")
        }
    };
    let reason = begins.then(|| finding.message.clone());
    Event { is_failure: begins, text, reason, finding: Some(finding.clone()), ..Event::default() }
}

fn changes(old: &Open, new: &Open) -> Vec<Event> {
    let ended = old.iter().filter(|(key, _)| !new.contains_key(key));
    let begun = new.iter().filter(|(key, _)| !old.contains_key(key));
    let ended = ended.map(|(_, finding)| event(finding, false));
    ended.chain(begun.map(|(_, finding)| event(finding, true))).collect()
}

/// The current findings, without notes. A failure that `states` records begins no finding, but continues an open one.
fn current(api: &Api, open: &Open) -> Open {
    let status = build_status(api);
    let peers = api.node.store.peers();
    let mut unhealthy = BTreeSet::new();
    if let Some(cluster) = &status.cluster {
        let backends = cluster.backends.iter().filter(|backend| backend.healthy == Some(false));
        unhealthy.extend(backends.map(|b| format!("backend {}/{}", b.group, b.name)));
        let proxies = cluster.proxies.iter().filter(|p| p.state == ProxyCondition::Unhealthy);
        unhealthy.extend(proxies.map(|proxy| format!("proxy {}", proxy.name)));
    }
    let is_recorded = |finding: &Finding| match finding.kind {
        FindingKind::DirectorDown => peers.iter().any(|peer| peer.name == finding.subject),
        FindingKind::Backend | FindingKind::Proxy => unhealthy.contains(&finding.subject),
        _ => false,
    };
    let mut current = by_key(status.findings.into_iter().filter(|f| f.severity != Severity::Note));
    current.retain(|key, finding| open.contains_key(key) || !is_recorded(finding));
    // A verdict replaces the findings of a group that has failed completely.
    let continuing = open.iter().filter(|(_, finding)| unhealthy.contains(&finding.subject));
    current.extend(continuing.map(|(key, finding)| (key.clone(), finding.clone())));
    current
}

pub(super) async fn observe(api: &Api) {
    let mut open = left_open(api.events.newest(u16::MAX));
    // A starting director knows too little of the cluster in its first seconds.
    tokio::time::sleep(INTERVAL).await;
    loop {
        next_tick(INTERVAL).await;
        let (handle, old, began) = (api.clone(), open.clone(), Instant::now());
        let Ok(new) = tokio::task::spawn_blocking(move || current(&handle, &old)).await else {
            continue;
        };
        for event in changes(&open, &new) {
            api.events.record(&api.node.spec.id, event);
        }
        open = new;
        let pause = (began.elapsed() * MIN_PAUSE_FACTOR).min(6 * INTERVAL);
        if pause > INTERVAL {
            tokio::time::sleep(pause - INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_begins_and_ends_once_across_a_restart() {
        let down = |message| FindingKind::Down.problem("listener web", message, "");
        let bgp = |subject| FindingKind::BgpDown.warning(subject, "", "");
        let mut log = changes(&Open::new(), &by_key([down("1 of 1"), bgp("d2, d3")].into_iter()));
        for next in [by_key([down("9 of 9"), bgp("d3")].into_iter()), Open::new()] {
            log.extend(changes(&left_open(log.iter().rev().cloned().collect()), &next));
        }
        assert_eq!(
            Vec::from_iter(log.iter().map(|event| event.text.as_str())),
            [
                "finding bgp_down of d2 is active",
                "finding bgp_down of d3 is active",
                "listener web is down",
                "finding bgp_down of d2 is over",
                "finding bgp_down of d3 is over",
                "listener web is no longer down"
            ]
        );
    }
}
