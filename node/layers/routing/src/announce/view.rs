//! Builds the inputs of the announcement state [`machine`](super::machine) and translates its outputs into cluster
//! commands. This module does no I/O, so the daemon and the simulation can share it.

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, DirectorId, MemberState, PlannedKind,
};
use holdfast_state_store::control::target_voter_count;

use super::desired::DesiredLevels;
use super::machine::{ClusterRequest, Inputs};
use super::others::{self, OtherDirector};
pub use holdfast_node_traffic::forward::TrafficTotals;

/// The times at which each of the traffic totals was last seen to change.
#[derive(Debug, Default)]
struct TrafficTimes {
    last: TrafficTotals,
    clients_ms: u64,
    all_ms: u64,
    new_ms: u64,
}

impl TrafficTimes {
    fn sample(&mut self, totals: TrafficTotals, now_ms: u64) {
        let last = std::mem::replace(&mut self.last, totals);
        for (at_ms, changed) in [
            (&mut self.clients_ms, totals.clients != last.clients),
            (&mut self.all_ms, totals.all != last.all),
            (&mut self.new_ms, totals.new != last.new),
        ] {
            if changed || *at_ms == 0 {
                *at_ms = now_ms;
            }
        }
    }
}

/// The state that the caller (the daemon or the simulation) supplies.
pub struct Observations<'a> {
    /// The current time.
    pub now_ms: u64,
    /// This director's ID, if the cluster recognises this process as the member with that ID.
    pub me: Option<DirectorId>,
    /// The cluster state as applied locally.
    pub cluster: Option<&'a ClusterState>,
    /// Whether this director is in contact with the leader of every Raft group.
    pub quorum: bool,
    /// Whether this director is in contact with the larger part of the cluster.
    pub majority: bool,
    /// Whether probes show that this director has lost the majority of the voters.
    pub is_isolated: bool,
    /// `Ok` if this director's Raft replicas have caught up. Otherwise, the error gives the reason.
    pub caught_up: Result<(), String>,
    /// Local problems that prevent this director from announcing routes. A missing guard is reported in `guard`.
    pub local_problems: Vec<String>,
    /// Whether the guard holds the TUN device that carries the routes. Also true if no guard is needed.
    pub guard: bool,
    /// The ID of the planned change for which this director is prepared, if any.
    pub prepared: Option<u64>,
    /// The preferences with which BIRD announces the routes, or `None` if they are unknown.
    pub exported: Option<DesiredLevels>,
    /// The number of Raft groups in which this director votes.
    pub votes: u32,
    /// The traffic forwarded so far; `None` if the forwarder has not started.
    pub traffic_totals: Option<TrafficTotals>,
    /// The number of unreplicated sessions.
    pub unreplicated: u64,
    /// Whether this director is configured to announce routes.
    pub announces: bool,
    /// Returns the state of all other directors.
    pub others: &'a dyn Fn() -> Vec<OtherDirector>,
}

/// Builds the machine's inputs, tracking when traffic was last seen.
#[derive(Debug, Default)]
pub struct InputBuilder {
    traffic: TrafficTimes,
}

impl InputBuilder {
    /// Builds the inputs for one step of the machine.
    pub fn inputs(&mut self, observed: Observations<'_>) -> Inputs {
        let Observations { now_ms, me, cluster, .. } = observed;
        if let Some(traffic_totals) = observed.traffic_totals {
            self.traffic.sample(traffic_totals, now_ms);
        }
        let state = cluster.and_then(|c| Some(c.members.get(&me?)?.state));
        let planned = cluster.map(|c| c.planned.as_slice()).unwrap_or_default();
        let own_changes: Vec<_> =
            planned.iter().filter(|p| Some(p.director) == me).cloned().collect();
        let own_drain =
            own_changes.iter().filter(|p| p.kind == PlannedKind::Drain).map(|p| p.id).max();
        // A finished drain keeps its planned change for ten more seconds, but does not block other drains meanwhile.
        let draining = |id: DirectorId| {
            cluster.is_some_and(|c| {
                c.members.get(&id).is_some_and(|m| m.state == MemberState::Draining && !m.down)
            })
        };
        let others_drain_first = planned.iter().any(|p| {
            p.kind == PlannedKind::Drain
                && Some(p.director) != me
                && draining(p.director)
                && own_drain.is_some_and(|id| p.id < id)
        });
        let others_serve = if observed.announces {
            others::check_any_serves(&(observed.others)())
        } else {
            Ok(())
        };
        let since = |at_ms: u64| now_ms.saturating_sub(at_ms);
        Inputs {
            now_ms,
            state,
            planned: own_changes,
            others_drain_first,
            quorum: observed.quorum,
            majority: observed.majority,
            is_isolated: observed.is_isolated && observed.announces,
            caught_up: observed.caught_up,
            local_problems: observed.local_problems,
            guard: observed.guard,
            prepared: observed.prepared,
            exported: observed.exported,
            votes: observed.votes,
            votes_movable: cluster.is_some_and(|c| votes_movable(c, me)),
            quiet_clients_ms: since(self.traffic.clients_ms),
            quiet_all_ms: since(self.traffic.all_ms),
            quiet_new_ms: since(self.traffic.new_ms),
            unreplicated: observed.unreplicated,
            others_serve,
            is_stopping: false,
            handover: Default::default(),
        }
    }
}

/// Whether enough other directors are active to fill all voter positions without this director.
fn votes_movable(cluster: &ClusterState, me: Option<DirectorId>) -> bool {
    let live = cluster.members.values().filter(|m| !m.down);
    let required_voters = target_voter_count(live.clone().count(), cluster.members.len());
    live.filter(|m| Some(m.id) != me && m.state == MemberState::Active).count() >= required_voters
}

/// Converts a `ClusterRequest` into the control command to propose.
pub fn command(me: DirectorId, request: ClusterRequest) -> ControlCommand {
    let proceed = |from, to| ControlCommand::Proceed { director: me, from, to };
    match request {
        ClusterRequest::Begin(kind) => ControlCommand::BeginPlanned { director: me, kind },
        ClusterRequest::End(id) => ControlCommand::EndPlanned { id },
        ClusterRequest::Active => proceed(MemberState::Joining, MemberState::Active),
        ClusterRequest::CancelDrain => proceed(MemberState::Draining, MemberState::Active),
        ClusterRequest::Drained => proceed(MemberState::Draining, MemberState::Drained),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::member;
    use holdfast_schema::cluster::PlannedChange;

    use super::*;

    fn inputs_at(
        view: &mut InputBuilder,
        cluster: &ClusterState,
        now_ms: u64,
        clients: u64,
    ) -> Inputs {
        view.inputs(Observations {
            now_ms,
            me: Some(DirectorId(1)),
            cluster: Some(cluster),
            quorum: true,
            majority: true,
            is_isolated: false,
            caught_up: Ok(()),
            local_problems: Vec::new(),
            guard: true,
            prepared: None,
            exported: None,
            votes: 0,
            traffic_totals: Some(TrafficTotals { clients, all: clients, new: 0 }),
            unreplicated: 0,
            announces: true,
            others: &Vec::new,
        })
    }

    fn three_directors() -> ClusterState {
        let mut cluster = holdfast_node_fixture::cluster();
        cluster.members = (1..4).map(|id| (DirectorId(id), member(id, false))).collect();
        cluster
    }

    #[test]
    fn quiet_time_resets_when_counter_changes() {
        let (mut view, cluster) = (InputBuilder::default(), three_directors());
        assert_eq!(inputs_at(&mut view, &cluster, 1_000, 5).quiet_clients_ms, 0);
        assert_eq!(inputs_at(&mut view, &cluster, 1_300, 5).quiet_clients_ms, 300);
        let moved = inputs_at(&mut view, &cluster, 1_400, 6);
        assert_eq!((moved.quiet_clients_ms, moved.quiet_new_ms), (0, 400));
    }

    #[test]
    fn drain_waits_for_drain_with_lower_planned_change_id() {
        let (mut view, mut cluster) = (InputBuilder::default(), three_directors());
        let drain = |id, director| PlannedChange {
            id,
            director: DirectorId(director),
            kind: PlannedKind::Drain,
        };
        cluster.planned = vec![drain(7, 2), drain(8, 1)];
        for id in [1, 2] {
            cluster.members.get_mut(&DirectorId(id)).unwrap().state = MemberState::Draining;
        }
        let first = inputs_at(&mut view, &cluster, 1_000, 0);
        assert!(first.others_drain_first && first.others_serve.is_err());
        cluster.members.get_mut(&DirectorId(2)).unwrap().state = MemberState::Drained;
        assert!(!inputs_at(&mut view, &cluster, 1_000, 0).others_drain_first);
    }
}
