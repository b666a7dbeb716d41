//! Lists the connections that one failure can break, with causes and remedies. The status, explanations, events and
//! metrics all show this list. This module does no I/O.

mod reason;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_admin::{Announcement, Unprotected};
use holdfast_schema::cluster::{ClusterState, Listener, ListenerId, Member, MemberState};
use holdfast_schema::config::{ReplicateAfter, SynCookies};
use holdfast_schema::flow::Protocol;
use holdfast_schema::protection::Protection;
use serde::{Deserialize, Serialize};

pub use self::reason::labels;
use self::reason::{Exemption, Reason};

/// The number of rounds for which a flood is reported after its last effect.
const FLOOD_ROUNDS: u32 = 10;

/// The recent effects of floods on a director's second copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FloodEffects {
    /// Whether the director opens sessions without waiting for a witness.
    pub skips_commits: bool,
    /// Whether the director, as a witness, evicts half-open copies.
    pub evicts_copies: bool,
}

/// Tracks whether a counter has risen recently.
#[derive(Debug, Default)]
pub(super) struct RecentRise {
    count: u64,
    rounds_left: u32,
}

impl RecentRise {
    /// Records this round's value, and returns whether the counter has risen within [`FLOOD_ROUNDS`].
    pub(super) fn record(&mut self, count: u64) -> bool {
        let rounds_left =
            if count > self.count { FLOOD_ROUNDS } else { self.rounds_left.saturating_sub(1) };
        *self = RecentRise { count, rounds_left };
        self.has_risen()
    }

    pub(super) fn has_risen(&self) -> bool {
        self.rounds_left > 0
    }
}

/// The state that a running director reports.
pub(super) struct Reported<'c> {
    pub(super) member: &'c Member,
    pub(super) protection: Protection,
    pub(super) announcement: Option<Announcement>,
    pub(super) defending_listeners: BTreeSet<ListenerId>,
    pub(super) floods: FloodEffects,
    pub(super) has_stateful_path: bool,
}

impl Reported<'_> {
    fn reasons(&self) -> impl Iterator<Item = Reason> {
        // A drained director opens no sessions, but can still be a witness.
        let opens = self.member.state != MemberState::Drained;
        let Protection { coverage, shortfall, .. } = self.protection;
        let stateful =
            if self.member.is_lan() { Exemption::StatefulFilter } else { Exemption::StatefulRoute };
        let exemptions = [
            self.has_stateful_path.then_some(stateful),
            (opens && !self.defending_listeners.is_empty()).then_some(Exemption::SynFlood),
            (opens && self.floods.skips_commits).then_some(Exemption::Flood),
            self.floods.evicts_copies.then_some(Exemption::CopiesEvicted),
        ];
        let shortfall =
            shortfall.filter(|_| opens).map(|shortfall| Reason::Shortfall(coverage, shortfall));
        shortfall.into_iter().chain(exemptions.into_iter().flatten().map(Reason::Exemption))
    }
}

fn listener_names(cluster: &ClusterState, selects: impl Fn(&Listener) -> bool) -> Vec<String> {
    let selected = cluster.listeners.values().filter(|listener| selects(listener));
    selected.map(|listener| listener.spec.name.clone()).collect()
}

/// Lists the connections that the directors' states leave unprotected. Directors with the same reason share an entry.
pub(super) fn of_directors(cluster: &ClusterState, directors: &[Reported<'_>]) -> Vec<Unprotected> {
    let mut groups: BTreeMap<(Reason, bool), Vec<&Reported<'_>>> = BTreeMap::new();
    for director in directors {
        let receives_traffic = director.announcement != Some(Announcement::Withdrawn);
        for reason in director.reasons() {
            groups
                .entry((reason, reason.is_failure() && receives_traffic))
                .or_default()
                .push(director);
        }
    }
    let mut found = Vec::new();
    for ((reason, is_failure), group) in groups {
        let is_defended = |listener: &Listener| {
            group.iter().any(|d| d.defending_listeners.contains(&listener.id))
        };
        let listeners = match reason {
            Reason::Exemption(Exemption::SynFlood) => listener_names(cluster, is_defended),
            _ => Vec::new(),
        };
        let names = group.iter().map(|director| director.member.name.clone()).collect();
        found.push(Unprotected { is_failure, ..reason.describe(names, listeners) });
    }
    found
}

/// Lists the connections that the listeners' settings leave unprotected.
pub fn of_listeners(cluster: &ClusterState) -> Vec<Unprotected> {
    let never = listener_names(cluster, |l| l.spec.replicate_after == ReplicateAfter::Never);
    let always = listener_names(cluster, |l| {
        l.spec.options.syn_cookies == SynCookies::Always && l.spec.transport() == Protocol::Tcp
    });
    [(Exemption::NeverReplicated, never), (Exemption::CookiesAlways, always)]
        .into_iter()
        .filter(|(_, listeners)| !listeners.is_empty())
        .map(|(exemption, listeners)| Reason::Exemption(exemption).describe(Vec::new(), listeners))
        .collect()
}
