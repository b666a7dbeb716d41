//! Decides which backend of a group is active, and keeps clients away from all other database servers that accept
//! writes. This module does no I/O.
//!
//! A *former writer* is an active backend that a promoted server has replaced. It may lack confirmed writes, so it is
//! *fenced*: it has no sessions until it is promoted again, or until an operator has drained it.
//!
//! A check with `writable` logs in, and reports a role, which is the field `role` in the JSON output of `holdfast
//! backend list`:
//!
//! - `writer`: the server accepts writes.
//! - `standby`: PostgreSQL is in recovery or has `default_transaction_read_only`. MySQL has `read_only`,
//!   `innodb_read_only` or a global `transaction_read_only`. Redis is a read-only replica.
//! - `down`: the check fails. Redis also fails if it is out of memory or lacks replicas.
//! - `unknown`: the check cannot log in, or may not send the password itself. The last result stays.
//!
//! A check recognises a restart by a refused connection, or by the connection IDs of MySQL and of Redis 6 and later.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, Group};

use super::aggregate::{Finding, HealthVersion};
use super::selection::select;

/// The position of a group's active backend.
pub struct Seat {
    /// The backend that is active now.
    pub holder: Option<BackendId>,
    /// Whether no other backend can become active now.
    pub is_fixed: bool,
}

/// Completes `next`, which holds the results of the checks, as the successor of `before`. `timed` returns the transitions
/// that follow from the backends' health.
pub fn decide(
    cluster: &ClusterState,
    before: &HealthVersion,
    next: &mut HealthVersion,
    timed: impl FnOnce(&BTreeMap<BackendId, bool>) -> Transitions,
    seat: impl Fn(&Group) -> Seat,
) {
    next.release();
    let mut fenced = BTreeSet::new();
    let mut seats = Vec::new();
    for group in cluster.groups.values() {
        let mut seat = group.spec.selects_backend().then(|| seat(group));
        admit_unknown(group, seat.as_ref().and_then(|seat| seat.holder), next);
        if let Some(seat) = seat.as_mut().filter(|_| group.spec.has_one_writer()) {
            fenced.extend(follow_promotion(group, seat, before, next));
        }
        seats.extend(seat.map(|seat| (group, seat)));
    }
    for id in &fenced {
        withhold(*id, next);
    }
    next.transitions = Transitions { fenced, ..timed(&next.healthy) };
    for (group, seat) in seats {
        let active = next_active(group, &seat, next);
        next.transitions.active.extend(active.map(|id| (group.id, id)));
        // A server that replaces the writer and has not always been one was promoted, even if no check has seen that.
        let is_successor = active.is_some_and(|id| {
            before.passes(id) == Some(false)
                || next.has(id, Finding::Promoted)
                || next.has(id, Finding::Restarted)
        });
        if is_successor && group.spec.has_one_writer() && group.spec.failback_after_ms().is_none() {
            let former =
                group.backends.values().filter(|b| Some(b.id) == seat.holder && !b.spec.draining);
            next.transitions.fenced.extend(former.map(|b| b.id).filter(|id| Some(*id) != active));
        }
    }
    withhold_others(cluster, next);
}

/// The backend that is active after `seat`'s holder.
pub fn next_active(group: &Group, seat: &Seat, version: &HealthVersion) -> Option<BackendId> {
    let is_resuming = seat.holder.is_some() && version.transitions.resuming.contains(&group.id);
    if seat.is_fixed || is_resuming {
        return seat.holder;
    }
    // Do not wait for the first result of a server that refuses the check's login.
    let result = |backend: &Backend| {
        let refused = version.has(backend.id, Finding::LoginRefused).then_some(false);
        Some((backend.id, version.healthy.get(&backend.id).copied().or(refused)?))
    };
    let healthy = group.backends.values().filter_map(result).collect();
    select(group, seat.holder, &healthy, &version.transitions)
}

/// Makes the former writers ineligible. In a group without `single-active`, where no lease restricts the directors, it
/// does so for all writers but the active one.
pub fn withhold_others(cluster: &ClusterState, version: &mut HealthVersion) {
    for group in cluster.groups.values().filter(|group| group.spec.has_one_writer()) {
        let mut writer = version.transitions.active.get(&group.id).copied();
        for Backend { id, .. } in group.in_order() {
            if version.transitions.fenced.contains(id)
                || !group.spec.single_active
                    && version.healthy.get(id) == Some(&true)
                    && *writer.get_or_insert(*id) != *id
            {
                withhold(*id, version);
            }
        }
    }
}

fn withhold(id: BackendId, version: &mut HealthVersion) {
    if version.healthy.get(&id) == Some(&true) {
        version.healthy.insert(id, false);
        version.withheld.insert(id);
    }
}

/// Lets servers that refuse the check's login serve if the group has no other backend, so that a wrong password does
/// not stop the service after a restart. If a writer is needed, only the last known writer qualifies.
fn admit_unknown(group: &Group, active: Option<BackendId>, version: &mut HealthVersion) {
    let HealthVersion { healthy, findings, .. } = version;
    let is_refused = |id: &BackendId| findings.get(id) == Some(&Finding::LoginRefused);
    let ids = group.backends.values().map(|backend| backend.id);
    let is_out = |id| healthy.get(&id).map_or(is_refused(&id), |passes| !passes);
    if !findings.is_empty() && ids.clone().all(is_out) {
        let qualifies = |id: &BackendId| !group.spec.health.check.writable || Some(*id) == active;
        healthy.extend(ids.filter(is_refused).filter(qualifies).map(|id| (id, true)));
    }
}

/// Gives the seat to a standby that has just been promoted. Returns the group's former writers.
fn follow_promotion(
    group: &Group,
    seat: &mut Seat,
    before: &HealthVersion,
    next: &HealthVersion,
) -> Vec<BackendId> {
    // A leader that has restarted learns of an earlier promotion only from the reports. If they also show the holder as
    // promoted, they do not say which promotion came last.
    let may_be_outdated = seat.holder.is_none_or(|id| !next.has(id, Finding::Promoted));
    let is_news = |id| {
        may_be_outdated
            && !before.has(id, Finding::Promoted)
            && !before.transitions.fenced.contains(&id)
    };
    let is_promoted =
        |id| next.has(id, Finding::Promoted) && (before.has(id, Finding::Standby) || is_news(id));
    let backends = group.in_order();
    let promoted = backends.iter().find(|backend| backend.is_available(&is_promoted)).map(|b| b.id);
    // The stored choice can differ from the published one for a moment.
    let replaced = [seat.holder, before.transitions.active.get(&group.id).copied()];
    let is_former = |backend: &&Backend| {
        let id = backend.id;
        let is_replaced = promoted.is_some() && replaced.contains(&Some(id));
        // With `failback-delay`, the operator permits a return once the server has stopped accepting writes.
        let may_return = group.spec.failback_after_ms().is_some() && next.passes(id) == Some(false);
        (is_replaced || before.transitions.fenced.contains(&id))
            && !(is_promoted(id) || backend.spec.draining || may_return)
    };
    let former = backends.into_iter().filter(is_former).map(|backend| backend.id).collect();
    if !seat.is_fixed {
        seat.holder = promoted.or(seat.holder);
    }
    former
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::GroupId;
    use holdfast_schema::config::{BackendSpec, FailbackDelay, GroupSpec};

    use super::*;

    /// Runs steps of the form `RESULTS=SERVING` with and without `single-active`. Each backend has one letter: `w`riter,
    /// `p`romoted, writer by a restart (`n`), `s`tandby, `d`own or `r`efused login without an earlier result. A capital letter marks a drain.
    /// Backend 1 is preferred.
    #[track_caller]
    fn assert_serving(change: fn(&mut GroupSpec), steps: &str) {
        for single_active in [true, false] {
            let mut spec = GroupSpec { single_active, ..Default::default() };
            spec.health.check.writable = true;
            change(&mut spec);
            let mut cluster = holdfast_node_fixture::cluster();
            let mut before = HealthVersion::default();
            for step in steps.split(' ') {
                let (results, expected) = step.split_once('=').unwrap();
                let mut next = HealthVersion::default();
                let mut group = Group { id: GroupId(1), spec: spec.clone(), backends: [].into() };
                for (number, letter) in (1..).zip(results.chars()) {
                    let id = BackendId(number);
                    let spec = BackendSpec {
                        backup: number > 1,
                        draining: letter.is_uppercase(),
                        ..Default::default()
                    };
                    group.backends.insert(number.to_string(), Backend { id, spec: spec.into() });
                    next.healthy.extend((letter != 'r').then_some((id, "wWpn".contains(letter))));
                    next.findings.extend(match letter {
                        'p' => Some((id, Finding::Promoted)),
                        'n' => Some((id, Finding::Restarted)),
                        's' => Some((id, Finding::Standby)),
                        'r' => Some((id, Finding::LoginRefused)),
                        _ => None,
                    });
                }
                cluster.groups = [("db".to_owned(), group)].into();
                let holder = before.transitions.active.get(&GroupId(1)).copied();
                let seat = |_: &Group| Seat { holder, is_fixed: false };
                decide(&cluster, &before, &mut next, |_| Transitions::default(), seat);
                let active = next.transitions.active.get(&GroupId(1));
                let serves = |id| {
                    next.healthy.get(&id) == Some(&true)
                        && (!spec.single_active || active == Some(&id))
                };
                let serving =
                    cluster.groups["db"].backends.values().filter(|b| b.is_available(&serves));
                let serving = String::from_iter(serving.map(|backend| backend.id.0.to_string()));
                assert_eq!(serving, expected, "at {step} with single-active = {single_active}");
                before = next;
            }
        }
    }

    #[test]
    fn promotion_replaces_a_writer_that_still_passes() {
        assert_serving(|_| {}, "wss=1 wsp=3 wsp=3 ssp=3 psp=1 psp=1");
    }

    #[test]
    fn former_writer_never_returns_by_itself() {
        assert_serving(|_| {}, "ws=1 ds= dp=2 wp=2 wd= sd= wd= sd= pd=1");
        assert_serving(|_| {}, "ws=1 dd= dw=2 ww=2 wd=");
        assert_serving(|_| {}, "ws=1 wn=1 dn=2 wn=2 wd=");
    }

    #[test]
    fn leader_follows_a_promotion_that_it_has_missed() {
        assert_serving(|_| {}, "ww=1 wp=2 wd=");
        assert_serving(|_| {}, "pw=1 pp=1");
    }

    #[test]
    fn drain_and_undrain_lift_the_fence() {
        assert_serving(|_| {}, "ws=1 wp=2 wd= Wd= wd=1");
    }

    #[test]
    fn standby_that_restarts_writable_gets_no_clients() {
        assert_serving(|_| {}, "ws=1 wn=1 wd=1 wn=1");
    }

    #[test]
    fn equal_writers_replace_each_other_repeatedly() {
        assert_serving(|_| {}, "ww=1 dw=2 ww=2 wd=1");
    }

    #[test]
    fn failback_delay_permits_a_later_return() {
        assert_serving(
            |spec| spec.failback_delay_ms = Some(FailbackDelay(0)),
            "ws=1 wp=2 wp=2 dp=2 wp=1",
        );
    }

    #[test]
    fn multi_writer_uses_every_writer() {
        assert_serving(
            |spec| (spec.multi_writer, spec.single_active) = (true, false),
            "ws=1 wp=12",
        );
    }

    #[test]
    fn refused_login_leaves_the_last_writer_serving() {
        assert_serving(|_| {}, "rr= rw=2 rr=2 wr=1");
        assert_serving(
            |spec| (spec.health.check.writable, spec.single_active) = (false, false),
            "rw=2 rr=12",
        );
    }
}
