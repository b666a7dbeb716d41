//! Computes how the answers of the discovery sources change the cluster's state. This core has no state of its own, so
//! a new leader continues where the previous leader stopped.
//!
//! A backend is *listed* while its source returns it. Afterwards it has *vanished*, and drains. If the source lists
//! nothing at all, it may be wrong, so its backends are only *unlisted*: they come after the backups, and vanish when they
//! become unhealthy or `remove-after` has passed.
//!
//! If no director saw a connection close, the removal of its vanished backend waits until the client answers a probe or
//! the session times out.
//!
//! These results are *left out*: invalid values, duplicates, addresses that would be invalid for a declared backend,
//! and new addresses while the cluster has 10,000 backends. If a configuration change makes a discovered backend
//! invalid, that backend is drained.

#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_common::text::abridged;
use holdfast_schema::cluster::{
    BackendId, ClusterState, DiscoveredBackend, Group, SourceState, SourceUpdate, discovered_name,
};
use holdfast_schema::config::{endpoint_text, limits};

use super::answer::Answer;
use super::rules::GroupRules;

/// The number of left-out results whose reasons are stored for each source.
const MAX_REASONS: usize = 5;

/// The maximum length of a stored error.
const MAX_ERROR_CHARS: usize = 500;

/// The beginning of the stored error of a source that has answered, but lists nothing.
pub const EMPTY: &str = "the source lists no ";

/// The latest answers, by group and source.
pub type Answers = BTreeMap<(String, String), Arc<Answer>>;

/// The inputs of a plan.
pub struct Inputs<'i> {
    pub cluster: &'i ClusterState,
    pub answers: &'i Answers,
    /// The backends whose health the cluster has determined.
    pub health: &'i BTreeMap<BackendId, bool>,
    /// The vanished backends that have no sessions.
    pub idle: &'i BTreeSet<BackendId>,
    /// The unlisted backends whose `remove-after` has passed.
    pub expired: &'i BTreeSet<BackendId>,
}

/// Returns the sources whose state has to change.
pub fn updates(inputs: &Inputs<'_>) -> Vec<SourceUpdate> {
    let cluster = inputs.cluster;
    let used: usize = cluster.groups.values().map(|group| group.backends.len()).sum();
    let mut room = limits::BACKENDS.saturating_sub(used);
    let mut updates = Vec::new();
    for (name, group) in cluster.groups.iter().filter(|(_, group)| !group.spec.discovery.is_empty())
    {
        let listed = group
            .spec
            .discovery
            .iter()
            .filter_map(|source| cluster.discovery.source(name, &source.name));
        let listed =
            listed.flat_map(|state| &state.backends).filter(|(_, backend)| is_listed(backend));
        let mut planner = GroupPlanner {
            inputs,
            group,
            rules: GroupRules::new(cluster, &group.spec),
            declared: group.spec.backends.iter().map(|backend| backend.address).collect(),
            listed: listed.map(|(address, _)| *address).collect(),
            room: &mut room,
        };
        for source in &group.spec.discovery {
            let old = cluster.discovery.source(name, &source.name);
            let answer = inputs.answers.get(&(name.clone(), source.name.clone()));
            if old.is_none() && answer.is_none() {
                continue;
            }
            let state = planner.next_state(
                &source.name,
                old.unwrap_or(&SourceState::default()),
                answer.map(|a| &**a),
            );
            if old != Some(&state) {
                updates.push(SourceUpdate {
                    group: name.clone(),
                    source: source.name.clone(),
                    state,
                });
            }
        }
    }
    updates
}

/// Returns the priority offset of each backup backend that an SRV record supplies. The most preferred backups get
/// offset 0, so they keep their source's priority and share a tier with declared backups of that priority.
pub fn srv_ranks(cluster: &ClusterState, answers: &Answers) -> BTreeMap<BackendId, u16> {
    let mut ranks = BTreeMap::new();
    for ((group, source), answer) in answers {
        let Some(group) = cluster.groups.get(group) else { continue };
        let all_backups = group.spec.discovery.iter().any(|s| s.name == *source && s.backup);
        for entry in &answer.entries {
            if let Some(rank) = entry.rank.checked_sub((!all_backups).into())
                && let Some(backend) = group.backends.get(&discovered_name(source, entry.address))
            {
                ranks.entry(backend.id).or_insert(rank);
            }
        }
    }
    ranks
}

fn is_listed(backend: &DiscoveredBackend) -> bool {
    !backend.vanished && !backend.unlisted
}

struct GroupPlanner<'p> {
    inputs: &'p Inputs<'p>,
    group: &'p Group,
    rules: GroupRules<'p>,
    declared: HashSet<SocketAddr>,
    /// The addresses that the group's sources list. An address stays with the source that listed it first.
    listed: HashSet<SocketAddr>,
    /// The number of backends that the cluster can still take.
    room: &'p mut usize,
}

impl GroupPlanner<'_> {
    fn id(&self, source: &str, address: SocketAddr) -> Option<BackendId> {
        self.group.backends.get(&discovered_name(source, address)).map(|backend| backend.id)
    }

    fn objection(&self, address: SocketAddr) -> Option<String> {
        let declared =
            || self.declared.contains(&address).then(|| "is a declared backend".to_owned());
        self.rules.objection(address).or_else(declared)
    }

    /// Computes a source's next state. `answer` is `None` until this leader's first query has ended.
    fn next_state(
        &mut self,
        source: &str,
        old: &SourceState,
        answer: Option<&Answer>,
    ) -> SourceState {
        self.listed
            .retain(|address| old.backends.get(address).is_none_or(|backend| !is_listed(backend)));
        let (mut state, is_usable) = match answer {
            Some(answer) => self.admit(old, answer),
            None => (SourceState { backends: BTreeMap::new(), ..old.clone() }, false),
        };
        // A new backend gets no sessions until it has passed a health check. While no listed backend is healthy and a
        // first check is pending, their predecessors serve, so that replacing every address causes no outage.
        let health =
            |address: &SocketAddr| self.inputs.health.get(&self.id(source, *address)?).copied();
        let results = || state.backends.keys().map(health);
        let awaits_checks = results().any(|result| result.is_none())
            && results().all(|result| result != Some(true));
        for (address, backend) in &old.backends {
            let is_idle =
                || self.id(source, *address).is_some_and(|id| self.inputs.idle.contains(&id));
            if state.backends.contains_key(address) || (backend.vanished && is_idle()) {
                continue;
            }
            let is_unknown = answer.is_none_or(|answer| answer.may_lack(*address));
            let is_expired =
                self.id(source, *address).is_some_and(|id| self.inputs.expired.contains(&id));
            let is_kept = (!is_usable || is_unknown || awaits_checks)
                && health(address) != Some(false)
                && !is_expired;
            // A changed configuration can rule out a backend even while its source fails.
            let stays = (is_kept || is_unknown && !backend.unlisted)
                && self.objection(*address).is_none()
                && !self.listed.contains(address);
            let vanished = backend.vanished || !stays;
            let is_denied = !is_usable && !is_unknown;
            let unlisted = !vanished && (backend.unlisted || is_denied);
            state.backends.insert(*address, DiscoveredBackend { vanished, unlisted, ..*backend });
        }
        self.listed.extend(
            state
                .backends
                .iter()
                .filter(|(_, backend)| is_listed(backend))
                .map(|(address, _)| *address),
        );
        state
    }

    /// Returns a state with the acceptable entries of an answer, and whether any entry passed the rules.
    fn admit(&mut self, old: &SourceState, answer: &Answer) -> (SourceState, bool) {
        let mut state = SourceState::default();
        let mut left_out = answer.invalid.clone();
        let mut is_usable = false;
        for entry in &answer.entries {
            let address = entry.address;
            let mut objection = self.objection(address);
            if objection.is_none() {
                is_usable = true;
                if state.backends.contains_key(&address) {
                    objection = Some("is listed twice".to_owned());
                } else if self.listed.contains(&address) {
                    objection = Some("belongs to another source".to_owned());
                } else if !old.backends.contains_key(&address) {
                    match self.room.checked_sub(1) {
                        Some(room) => *self.room = room,
                        None => {
                            objection =
                                Some(format!("exceeds the limit of {} backends", limits::BACKENDS))
                        }
                    }
                }
            }
            match objection {
                Some(reason) => left_out.push(format!("{} {reason}", endpoint_text(address))),
                None => {
                    let backend = DiscoveredBackend {
                        weight: entry.weight,
                        backup: entry.rank > 0,
                        ..DiscoveredBackend::default()
                    };
                    state.backends.insert(address, backend);
                }
            }
        }
        state.error = match &answer.error {
            Some(error) => Some(abridged(error, MAX_ERROR_CHARS)),
            None if is_usable => None,
            None if left_out.is_empty() => {
                let denial = answer
                    .denial
                    .iter()
                    .map(|text| format!(": {}", abridged(text, MAX_ERROR_CHARS)));
                Some(format!("{EMPTY}backends{}", String::from_iter(denial)))
            }
            None => Some(format!("{EMPTY}usable address")),
        };
        state.left_out = left_out.len() as u32;
        left_out.truncate(MAX_REASONS);
        state.left_out_reasons = left_out;
        (state, is_usable)
    }
}
