//! Keeps the timers of failback delays and slow starts. The leader of the cluster runs them. The leader publishes
//! their effects in the versioned health state, so that all directors switch at once. A new leader continues from the
//! last published version, and so does each director while there is no leader. This module does no I/O.
//!
//! A backend is *available* if it is healthy, not draining and has a weight above 0.
//!
//! A new leader restarts a running failback delay.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::availability::{RAMP_STEPS, Tier, Transitions};
use holdfast_schema::cluster::{BackendId, ClusterState, Group, GroupId};

use super::aggregate::HealthVersion;
use super::writers;

/// The timers that are running. Times are in milliseconds.
#[derive(Default)]
pub struct Timers {
    /// For each group that waits to fail back: the tier to which the group will return, and when that tier recovered.
    recovered: BTreeMap<GroupId, (Tier, u64)>,
    /// For each backend in slow start, a time and the step that the backend had at that time.
    ramping: BTreeMap<BackendId, (u64, u8)>,
    /// The groups that are waiting for their previously chosen backends after a restart. The value is the time at which
    /// another backend of the group first became able to serve.
    resuming: BTreeMap<GroupId, u64>,
}

impl Timers {
    /// Whether the passage of time alone can change the result of [`Timers::advance`].
    pub fn is_running(&self) -> bool {
        !self.recovered.is_empty() || !self.ramping.is_empty() || !self.resuming.is_empty()
    }

    /// Returns the transitions for the version that follows `current` and has the health states `healthy`.
    pub fn advance(
        &mut self,
        cluster: &ClusterState,
        current: &HealthVersion,
        healthy: &BTreeMap<BackendId, bool>,
        now_ms: u64,
    ) -> Transitions {
        let (before, mut next) = (std::mem::take(self), Transitions::default());
        for group in cluster.groups.values() {
            let held = if self.is_resuming(&before, group, &current.transitions, healthy, now_ms) {
                next.resuming.insert(group.id);
                Some(current.transitions.held_tier(group.id))
            } else {
                self.held_tier(&before, group, current, healthy, now_ms)
            };
            if let Some(tier) = held {
                next.on_backup.extend(tier.backup.then_some(group.id));
                next.on_priority.extend((tier.priority > 0).then_some((group.id, tier.priority)));
            }
            let duration_ms = u64::from(group.spec.slow_start_ms);
            for backend in group.backends.values().filter(|_| duration_ms > 0) {
                // An unavailable backend waits at the first step. An undrain reaches the directors before the next
                // version does, and must not give the backend its full weight in the meantime.
                if !backend.is_available(&|id| healthy.get(&id) == Some(&true)) {
                    next.ramp.insert(backend.id, 1);
                    continue;
                }
                let is_new = current.healthy.get(&backend.id) != Some(&true);
                let step =
                    current.transitions.ramp.get(&backend.id).copied().or(is_new.then_some(1));
                let Some(step) = step else { continue };
                let (since_ms, first) =
                    before.ramping.get(&backend.id).copied().unwrap_or((now_ms, step));
                let step = u64::from(first)
                    + (now_ms - since_ms) * u64::from(RAMP_STEPS - 1) / duration_ms;
                if step < u64::from(RAMP_STEPS) {
                    self.ramping.insert(backend.id, (since_ms, first));
                    next.ramp.insert(backend.id, step as u8);
                }
            }
        }
        next
    }

    /// Whether a group still keeps its stored choice of backends after a restart. Without this grace period, one late
    /// or failed check could switch the group to another backend, because the first results take effect as they arrive.
    /// Once another backend has passed, the chosen backends get `fall` intervals plus one timeout to pass too.
    fn is_resuming(
        &mut self,
        before: &Timers,
        group: &Group,
        transitions: &Transitions,
        healthy: &BTreeMap<BackendId, bool>,
        now_ms: u64,
    ) -> bool {
        if !transitions.resuming.contains(&group.id) {
            return false;
        }
        let can_serve =
            |healthy: &dyn Fn(BackendId) -> bool| match transitions.active.get(&group.id) {
                Some(id) => group.backends.values().any(|b| b.id == *id && b.is_available(healthy)),
                None => {
                    let held = transitions.held_tier(group.id);
                    let needed = group.spec.min_healthy.filter(|_| !held.backup).unwrap_or(1);
                    let tier = group.backends.values().filter(|b| b.tier(transitions) == held);
                    tier.filter(|b| b.is_available(healthy)).count() >= needed.into()
                }
            };
        let has_passed = |id| healthy.get(&id) == Some(&true);
        if can_serve(&has_passed) || !can_serve(&|_| true) {
            return false;
        }
        if group.backends.values().any(|backend| backend.is_available(&has_passed)) {
            let (since_ms, check) =
                (before.resuming.get(&group.id).map_or(now_ms, |ms| *ms), &group.spec.health);
            let wait_ms = u64::from(check.fall)
                * u64::from(check.interval_ms.max(check.timeout_ms))
                + u64::from(check.timeout_ms);
            if now_ms >= since_ms + wait_ms {
                return false;
            }
            self.resuming.insert(group.id, since_ms);
        }
        true
    }

    /// The tier that the group must not leave before its `failback-delay` has passed.
    fn held_tier(
        &mut self,
        before: &Timers,
        group: &Group,
        current: &HealthVersion,
        healthy: &BTreeMap<BackendId, bool>,
        now_ms: u64,
    ) -> Option<Tier> {
        let delay_ms = group.spec.failback_after_ms().filter(|ms| *ms > 0)?;
        let (transitions, min_healthy) = (&current.transitions, group.spec.min_healthy);
        let sizes = group.tier_sizes(&|id| healthy.get(&id) == Some(&true), transitions);
        let held = transitions.held_tier(group.id);
        let (serving, _) = sizes.serving(min_healthy, held)?;
        let (best, _) = sizes.serving(min_healthy, Tier::default())?;
        if serving == best {
            // Pin the group to the tier `serving` only if a backend in a preferred tier has failed or was taken out of
            // service. The failback delay must not apply to a backend that has merely not been added or checked yet.
            let lower = group.backends.values().filter(|b| b.tier(transitions) < serving);
            let is_withdrawn = lower.clone().any(|backend| !backend.is_available(&|_| true));
            let mut results = lower.map(|backend| healthy.get(&backend.id));
            let has_failed = results.clone().any(|r| r == Some(&false))
                || is_withdrawn && results.all(|r| r.is_some());
            return (held == serving || has_failed).then_some(serving);
        }
        let running = before.recovered.get(&group.id).filter(|(tier, _)| *tier == best);
        let since_ms = running.map_or(now_ms, |(_, since_ms)| *since_ms);
        if now_ms >= since_ms + u64::from(delay_ms) {
            return Some(best);
        }
        self.recovered.insert(group.id, (best, since_ms));
        Some(serving)
    }
}

/// A director's own continuation of the last health version, for a period without a leader.
pub struct Interim {
    timers: Timers,
    /// The latest result, which is never published.
    pub version: HealthVersion,
}

impl Interim {
    /// Continues from the leader's last version.
    pub fn new(version: HealthVersion) -> Interim {
        Interim { timers: Timers::default(), version }
    }

    /// Whether the passage of time alone can change the version.
    pub fn is_running(&self) -> bool {
        self.timers.is_running() || !self.version.transitions.stopping.is_empty()
    }

    /// Applies this director's own observations in `own`, and returns whether the transitions have changed. The active
    /// backends of groups with `single-active` stay the same, because all directors must agree on them.
    pub fn advance(
        &mut self,
        cluster: &ClusterState,
        mut own: HealthVersion,
        stopping: BTreeSet<BackendId>,
        srv_ranks: BTreeMap<BackendId, u16>,
        now_ms: u64,
    ) -> bool {
        let before = &self.version;
        let timed = |healthy: &BTreeMap<BackendId, bool>| Transitions {
            stopping,
            srv_ranks,
            ..self.timers.advance(cluster, before, healthy, now_ms)
        };
        let seat = |group: &Group| writers::Seat {
            holder: before.transitions.active.get(&group.id).copied(),
            is_fixed: group.spec.single_active,
        };
        writers::decide(cluster, before, &mut own, timed, seat);
        std::mem::replace(&mut self.version, own).transitions != self.version.transitions
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::Backend;
    use holdfast_schema::config::{BackendSpec, FailbackDelay, GroupSpec};

    use super::*;

    /// A leader whose only group has the primary backends 1 and 2 and the backup backend 3.
    struct Leader {
        cluster: ClusterState,
        timers: Timers,
        version: HealthVersion,
    }

    impl Leader {
        fn new(spec: GroupSpec) -> Leader {
            let backend = |id: u32| {
                let spec = BackendSpec {
                    backup: id == 3,
                    ..BackendSpec::new("b", ([10, 0, 0, 1], 80).into())
                };
                (id.to_string(), Backend { id: BackendId(id), spec: spec.into() })
            };
            let mut cluster = holdfast_node_fixture::cluster();
            cluster.groups = [(
                "g".to_owned(),
                Group { id: GroupId(1), spec, backends: (1..=3).map(backend).collect() },
            )]
            .into();
            Leader { cluster, timers: Timers::default(), version: HealthVersion::default() }
        }

        /// Advances to a time at which the backends have these states: `+` healthy, `-` unhealthy, `?` unchecked.
        /// Returns whether the backup backend serves, and the step of backend 1.
        fn at(&mut self, now_ms: u64, states: &str) -> (bool, Option<u8>) {
            let checked =
                (1..).map(BackendId).zip(states.chars()).filter(|(_, state)| *state != '?');
            let healthy: BTreeMap<_, _> = checked.map(|(id, state)| (id, state == '+')).collect();
            let transitions = self.timers.advance(&self.cluster, &self.version, &healthy, now_ms);
            let backups = self.cluster.groups["g"]
                .serving_tier(&|id| healthy.get(&id) == Some(&true), &transitions)
                .backup;
            self.version = HealthVersion { version: 1, healthy, transitions, ..Default::default() };
            (backups, self.version.transitions.ramp.get(&BackendId(1)).copied())
        }
    }

    #[test]
    fn failback_waits_for_uninterrupted_delay() {
        let mut leader = Leader::new(GroupSpec {
            failback_delay_ms: Some(FailbackDelay(1_000)),
            min_healthy: Some(2),
            ..Default::default()
        });
        let steps = [
            (0, "??+", true),
            (1, "+++", false),
            (2, "+-+", true),
            (10, "+++", true),
            (900, "-++", true),
            (1_000, "+++", true),
            (1_999, "+++", true),
            (2_000, "+++", false),
            (3_000, "--+", true),
            (3_001, "+--", false),
        ];
        for (now_ms, states, on_backup) in steps {
            assert_eq!(leader.at(now_ms, states).0, on_backup, "at {now_ms} ms");
        }
    }

    #[test]
    fn failback_delay_applies_between_priorities() {
        let mut leader = Leader::new(GroupSpec {
            failback_delay_ms: Some(FailbackDelay(1_000)),
            ..Default::default()
        });
        for backend in leader.cluster.groups.get_mut("g").unwrap().backends.values_mut() {
            (backend.spec.backup, backend.spec.priority) = (false, backend.id.0 as u16);
        }
        let steps = [
            (0, "+++", 1),
            (1, "-++", 2),
            (2, "--+", 3),
            (3, "-++", 3),
            (900, "+++", 3),
            (1_899, "+++", 3),
            (1_900, "+++", 1),
            (2_000, "-++", 2),
            (2_001, "+-+", 1),
        ];
        for (now_ms, states, priority) in steps {
            leader.at(now_ms, states);
            let HealthVersion { healthy, transitions, .. } = &leader.version;
            let tier = leader.cluster.groups["g"].serving_tier(&|id| healthy[&id], transitions);
            assert_eq!(tier.priority, priority, "at {now_ms} ms");
        }
    }

    #[test]
    fn slow_start_rises_linearly_across_leader_change() {
        let mut leader = Leader::new(GroupSpec { slow_start_ms: 900, ..Default::default() });
        let steps = [(0, "-++"), (500, "+++"), (900, "+++")]
            .map(|(now_ms, states)| leader.at(now_ms, states).1);
        assert_eq!(steps, [Some(1), Some(1), Some(5)]);
        leader.timers = Timers::default();
        let steps = [7_000, 7_400, 7_500, 9_000].map(|now_ms| leader.at(now_ms, "+++").1);
        assert_eq!(steps, [Some(5), Some(9), None, None]);
        assert!(!leader.timers.is_running());
    }

    #[test]
    fn primaries_added_after_the_backup_serve_at_once() {
        let spec = GroupSpec {
            failback_delay_ms: Some(FailbackDelay(1_000)),
            min_healthy: Some(2),
            ..Default::default()
        };
        let mut leader = Leader::new(spec);
        let all = std::mem::take(&mut leader.cluster.groups.get_mut("g").unwrap().backends);
        for (name, states, on_backup) in
            [("3", "??+", true), ("1", "+?+", true), ("2", "+++", false)]
        {
            leader
                .cluster
                .groups
                .get_mut("g")
                .unwrap()
                .backends
                .insert(name.into(), all[name].clone());
            assert_eq!(leader.at(0, states).0, on_backup, "with backend {name}");
        }
    }

    #[test]
    fn restart_does_not_skip_failback_delay() {
        for first_results in ["???", "+??", "??+", "---", "++-"] {
            let mut leader = Leader::new(GroupSpec {
                failback_delay_ms: Some(FailbackDelay(1_000)),
                ..Default::default()
            });
            leader.at(0, "--+");
            let transitions = Transitions::resumed(&leader.version.transitions.choices(0));
            (leader.timers, leader.version) =
                (Timers::default(), HealthVersion { transitions, ..Default::default() });
            leader.at(0, first_results);
            let on_backup = [1, 1_000, 1_001].map(|now_ms| leader.at(now_ms, "+++").0);
            assert_eq!(on_backup, [true, true, false], "after {first_results}");
        }
    }

    #[test]
    fn stored_active_backend_gets_time_for_its_checks() {
        let mut spec = GroupSpec::default();
        (spec.health.fall, spec.health.interval_ms, spec.health.timeout_ms) = (3, 100, 50);
        for last in [(9_349, "++-", false), (9_349, "+--", true), (9_350, "+--", false)] {
            let mut leader = Leader::new(spec.clone());
            leader.version.transitions.resuming.insert(GroupId(1));
            for (now_ms, states, waits) in [(0, "---", true), (9_000, "+--", true), last] {
                leader.version.transitions.active.insert(GroupId(1), BackendId(2));
                leader.at(now_ms, states);
                assert_eq!(
                    leader.version.transitions.resuming.len(),
                    usize::from(waits),
                    "{states} at {now_ms} ms"
                );
            }
        }
    }

    #[test]
    fn failback_and_slow_start_end_without_a_leader() {
        let mut leader = Leader::new(GroupSpec {
            failback_delay_ms: Some(FailbackDelay(1_000)),
            slow_start_ms: 900,
            ..Default::default()
        });
        assert_eq!(leader.at(0, "--+"), (true, Some(1)));
        let active = BTreeMap::from([(GroupId(2), BackendId(9))]);
        let spec = GroupSpec { single_active: true, ..Default::default() };
        leader
            .cluster
            .groups
            .insert("db".to_owned(), Group { id: GroupId(2), spec, backends: [].into() });
        leader.version.transitions.active = active.clone();
        leader.version.transitions.stopping.insert(BackendId(8));
        let mut interim = Interim::new(leader.version);
        let on_backup = [5_000, 5_999, 6_000].map(|now_ms| {
            let healthy = (1..=3).map(|id| (BackendId(id), true)).collect();
            let own = HealthVersion { healthy, ..Default::default() };
            assert!(interim.advance(&leader.cluster, own, [].into(), [].into(), now_ms));
            interim.version.transitions.on_backup.len()
        });
        assert_eq!((on_backup, interim.is_running()), ([1, 1, 0], false));
        assert_eq!(interim.version.transitions, Transitions { active, ..Default::default() });
    }
}
