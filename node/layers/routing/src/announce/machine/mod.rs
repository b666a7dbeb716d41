//! Implements the state machine that decides what a director announces to its routers. This module does no I/O.
//!
//! [`Machine::step`] is called with the current [`Inputs`], many times a second unless the machine is idle. It
//! returns [`Outputs`]: what to announce and which commands to propose to the cluster. The machine reads no clock. All times are monotonic
//! milliseconds.
//!
//! A director announces the VIPs and the LIPs. Before a director moves traffic, it records a *planned change* in the
//! cluster and [prepares](super::preparation) for it. The routes are attached to a TUN device held by the *guard*.

mod contact;
mod isolation;

use contact::Contact;
use holdfast_schema::cluster::{MemberState, PlannedChange, PlannedKind};
use isolation::Isolation;

use super::desired::{DesiredLevels, Level};
use super::steps::{Drain, DrainStep, QUIET_MS, ROUTER_REACTION_TIMEOUT_MS};
use crate::outages::handover::Handover;

/// The delay between the last change of an announcement and the end of the planned change.
pub const SETTLE_MS: u64 = 10_000;

/// The time for which a director waits for a Raft leader. After that, the director announces the routes of its last
/// known configuration at lowered preference.
const LEADER_WAIT_MS: u64 = 10_000;

/// How long a director waits for its preparation before it enters service anyway. The
/// traffic then moves as it does after a failure.
const PREPARATION_TIMEOUT_MS: u64 = 60_000;

/// How long to wait for a proposed command to take effect before proposing it again.
const COMMAND_RETRY_MS: u64 = 1_000;

/// Routes that are used only while no director is in service.
const LAST_RESORT: DesiredLevels = DesiredLevels { vips: Level::Worse, lips: Level::Worse };

/// The inputs of one step.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// The current time.
    pub now_ms: u64,
    /// This director's state in the membership. `None` if the director has not joined yet or has been removed.
    pub state: Option<MemberState>,
    /// The planned changes under way that concern this director.
    pub planned: Vec<PlannedChange>,
    /// Whether an earlier planned drain of another director is under way.
    pub others_drain_first: bool,
    /// Whether this director is in contact with the leader of every Raft group.
    pub quorum: bool,
    /// Whether this director is in contact with the larger part of the cluster. If each shard is placed on only some
    /// directors, that part may still lack a quorum for some shards.
    pub majority: bool,
    /// Whether probes show that this director has lost the majority of the voters.
    pub is_isolated: bool,
    /// `Ok` if this director's Raft replicas have caught up. Otherwise, the reason why they have not.
    pub caught_up: Result<(), String>,
    /// The local problems that prevent this director from announcing routes. A missing guard is reported in `guard`.
    pub local_problems: Vec<String>,
    /// Whether the guard holds the TUN device. Also true if no guard is needed.
    pub guard: bool,
    /// The ID of the planned change for which this director is prepared, if any.
    pub prepared: Option<u64>,
    /// The levels at which BIRD announces the VIPs and the LIPs; `None` if unknown.
    pub exported: Option<DesiredLevels>,
    /// The number of Raft groups in which this director votes.
    pub votes: u32,
    /// Whether other directors can replace this director as a voter.
    pub votes_movable: bool,
    /// The time since the last packet from a client, in milliseconds.
    pub quiet_clients_ms: u64,
    /// The time since the last packet of any session in either direction, in milliseconds.
    pub quiet_all_ms: u64,
    /// The time since the last new session was opened, in milliseconds.
    pub quiet_new_ms: u64,
    /// The number of unreplicated sessions.
    pub unreplicated: u64,
    /// `Ok` if another director could take all traffic. Otherwise, the reason why no director can.
    pub others_serve: Result<(), String>,
    /// Whether the daemon is about to stop.
    pub is_stopping: bool,
    /// During a drain or a stop, whether probes show that the routers can deliver traffic without this director.
    pub handover: Handover,
}

/// A command to propose to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterRequest {
    /// Begin a planned change of this director.
    Begin(PlannedKind),
    /// End a planned change.
    End(u64),
    /// Mark this director as active.
    Active,
    /// Return this draining director to service.
    CancelDrain,
    /// Mark this director as drained.
    Drained,
}

/// The result of one step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outputs {
    /// The desired announcement levels.
    pub desired: DesiredLevels,
    /// Whether the guard is needed.
    pub guard: bool,
    /// The planned change for which this director must prepare.
    pub prepare: Option<u64>,
    /// The commands to propose to the cluster.
    pub requests: Vec<ClusterRequest>,
    /// Whether BIRD should be polled frequently.
    pub awaiting_bird: bool,
    /// Whether the daemon is stopping and no longer has to wait for the routers.
    pub may_stop: bool,
}

/// The stage of a director's announcement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The director does not announce its routes normally, because a precondition is not met.
    Down,
    /// The director waits for the cluster to commit the planned change.
    Planning,
    /// The director prepares for the planned change with this ID.
    Preparing(u64),
    /// The director waits for BIRD to announce the LIPs. The value is the ID of the planned change.
    Lips(u64),
    /// The director waits for BIRD to announce the VIPs. The value is the ID of the planned change.
    Vips(u64),
    /// All routes are announced, and the director is in service.
    Serving,
    /// The director is handing its traffic over to the other directors.
    Draining(Drain),
    /// The routes are withdrawn, but the director is still a member.
    Drained,
}

impl Stage {
    /// The stage's name, for logs and `status`.
    pub fn name(&self) -> &'static str {
        match self {
            Stage::Down => "down",
            Stage::Planning => "planning",
            Stage::Preparing(_) => "flushing",
            Stage::Lips(_) => "announcing-lips",
            Stage::Vips(_) => "announcing-vips",
            Stage::Serving => "serving",
            Stage::Draining(_) => "draining",
            Stage::Drained => "drained",
        }
    }
}

/// The announcement state machine.
#[derive(Debug)]
pub struct Machine {
    /// The longest time for which a drain waits for the routers.
    pub convergence_ms: u64,
    /// The time that traffic needs to leave an isolated director.
    pub isolation_pause_ms: u64,
    /// Whether the routes are announced with BGP.
    pub is_routed: bool,
    /// The reason why this director cancelled its last drain.
    pub drain_failure: Option<String>,
    stage: Stage,
    since_ms: u64,
    /// The levels announced while a join or undrain is being prepared.
    base: DesiredLevels,
    /// Set when the guard withdraws the routes. Cleared when the director returns to service or begins a drain.
    interrupted: bool,
    kind: PlannedKind,
    /// The time at which an announcement last changed.
    changed_ms: u64,
    /// The time until which a stopping daemon waits for its remaining traffic to end. The deadline is postponed as long
    /// as probes show that a router still depends on this director.
    stop_deadline_ms: u64,
    quorum: Contact,
    majority: Contact,
    isolation: Isolation,
    leader_wait_ms: u64,
    /// The levels that the stage last chose, before `isolation` limited them.
    last_desired: DesiredLevels,
    recent_requests: Vec<(ClusterRequest, u64)>,
    /// The ID of the latest planned change that existed before this join or undrain began. That older change must not
    /// be reused, because the leader may be about to end it.
    stale_change_id: Option<u64>,
    not_ready_reasons: Vec<String>,
}

impl Machine {
    /// Creates the machine of a director that has just started.
    pub fn new(now_ms: u64) -> Machine {
        Machine {
            convergence_ms: 0,
            isolation_pause_ms: 0,
            is_routed: false,
            drain_failure: None,
            stage: Stage::Down,
            since_ms: now_ms,
            base: DesiredLevels::default(),
            interrupted: false,
            kind: PlannedKind::Join,
            changed_ms: now_ms,
            stop_deadline_ms: 0,
            quorum: Contact::lost_at(now_ms),
            majority: Contact::lost_at(now_ms),
            isolation: Isolation::Connected,
            leader_wait_ms: LEADER_WAIT_MS,
            last_desired: DesiredLevels::default(),
            recent_requests: Vec::new(),
            stale_change_id: None,
            not_ready_reasons: vec!["just started".to_owned()],
        }
    }

    /// Skips the wait for a leader, because this director's store is not running.
    pub fn expect_no_leader(&mut self) {
        self.leader_wait_ms = 0;
    }

    /// The current stage.
    pub fn stage(&self) -> &Stage {
        &self.stage
    }

    /// Whether the director is ready, meaning that all preconditions held when it announced its routes.
    pub fn ready(&self) -> bool {
        matches!(self.stage, Stage::Serving | Stage::Vips(_) | Stage::Draining(_))
            && self.not_ready_reasons.is_empty()
    }

    /// The reasons why the director is not ready, if any.
    pub fn not_ready(&self) -> &[String] {
        &self.not_ready_reasons
    }

    /// Whether no timer runs, so that the outputs stay the same until the inputs change.
    pub fn is_idle(&self, inputs: &Inputs) -> bool {
        matches!(self.stage, Stage::Serving | Stage::Drained)
            && inputs.planned.is_empty()
            && inputs.quorum
            && !self.quorum.cut_off
            && self.isolation == Isolation::Connected
    }

    /// Whether an announcement changed within the last `ms` milliseconds.
    pub fn changed_within(&self, now_ms: u64, ms: u64) -> bool {
        now_ms < self.changed_ms + ms
    }

    /// Handles the withdrawal of the routes by the guard. The director goes through the join steps again.
    pub fn on_routes_lost(&mut self, now_ms: u64, reason: &str) {
        self.interrupted |= self.last_desired.vips >= Level::Worse;
        self.rejoin(now_ms, reason, Level::Nothing);
    }

    /// Handles a stall during which other directors may have taken over this director's traffic. While this director
    /// rejoins, it announces its routes as a last resort, because the others may have stalled and be rejoining too.
    pub fn on_stall(&mut self, now_ms: u64) {
        self.rejoin(now_ms, "this director was stalled and is rejoining", Level::Worse);
    }

    fn rejoin(&mut self, now_ms: u64, reason: &str, at_most: Level) {
        if matches!(self.stage, Stage::Drained) {
            return;
        }
        let DesiredLevels { vips, lips } = self.last_desired;
        self.base = DesiredLevels { vips: vips.min(at_most), lips: lips.min(at_most) };
        self.last_desired = self.base;
        self.changed_ms = now_ms;
        self.kind = PlannedKind::Join;
        self.not_ready_reasons = vec![reason.to_owned()];
        self.enter(Stage::Down, now_ms);
        // Rejoining needs a Raft leader, so restart the timer that limits the wait for a leader.
        if self.quorum.lost_ms.is_some() {
            self.quorum.lost_ms = Some(now_ms);
        }
    }

    fn enter(&mut self, stage: Stage, now_ms: u64) {
        if self.stage != stage {
            tracing::info!(from = self.stage.name(), to = stage.name(), "announcement stage");
        }
        self.stage = stage;
        self.since_ms = now_ms;
    }

    /// Advances the machine by one step.
    pub fn step(&mut self, inputs: &Inputs) -> Outputs {
        self.quorum.observe(inputs.now_ms, inputs.quorum);
        self.majority.observe(inputs.now_ms, inputs.quorum || inputs.majority);
        let mut out = Outputs::default();
        let Some(state) = inputs.state else {
            self.base = DesiredLevels::default();
            self.not_ready_reasons = vec!["not a member of a cluster".to_owned()];
            if self.stage != Stage::Down {
                self.enter(Stage::Down, inputs.now_ms);
            }
            return self.finish(inputs, out, DesiredLevels::default());
        };
        self.follow_state(inputs, state);
        self.interrupted &=
            matches!(self.stage, Stage::Down | Stage::Planning | Stage::Preparing(_));
        // Announce the routes as a last resort while rejoining. The other directors may have just failed too, and this
        // director would not know that yet.
        if self.interrupted && inputs.local_problems.is_empty() {
            self.base = LAST_RESORT;
        }
        let desired = match self.stage.clone() {
            Stage::Down => self.down(inputs),
            Stage::Planning => self.planning(inputs, &mut out),
            Stage::Preparing(id) => self.preparing(inputs, id, &mut out),
            Stage::Lips(id) => self.lips(inputs, id, state, &mut out),
            Stage::Vips(id) => self.vips(inputs, id, &mut out),
            Stage::Serving => self.serving(inputs, &mut out),
            Stage::Draining(drain) => self.draining(inputs, drain, &mut out),
            Stage::Drained => {
                self.not_ready_reasons = vec!["drained".to_owned()];
                DesiredLevels::default()
            }
        };
        self.finish(inputs, out, desired)
    }

    /// Adjusts the stage to the member state that the operator has set.
    fn follow_state(&mut self, inputs: &Inputs, state: MemberState) {
        let now_ms = inputs.now_ms;
        match (state, &self.stage) {
            (MemberState::Drained, Stage::Drained) => {}
            (MemberState::Drained, _) => {
                self.base = DesiredLevels::default();
                self.enter(Stage::Drained, now_ms);
            }
            (MemberState::Draining, Stage::Draining(_)) => {}
            // The drain starts from the levels that are currently announced. The director may be announcing nothing
            // (after a restart in the middle of the drain), or announcing at lowered preference (if it has not caught
            // up).
            (MemberState::Draining, _) => {
                let drain = Drain::new(self.last_desired, now_ms, self.convergence_ms);
                self.enter(Stage::Draining(drain), now_ms);
            }
            (_, Stage::Drained | Stage::Draining(_)) => {
                self.base = self.last_desired;
                self.kind = PlannedKind::Undrain;
                self.not_ready_reasons = vec!["returning from a drain".to_owned()];
                self.enter(Stage::Down, now_ms);
            }
            _ => {}
        }
    }

    fn down(&mut self, inputs: &Inputs) -> DesiredLevels {
        self.not_ready_reasons = inputs.local_problems.clone();
        if !inputs.quorum && inputs.majority {
            self.not_ready_reasons.push("some session groups have no leader".to_owned());
        } else if !inputs.quorum {
            self.not_ready_reasons.push("no leader is reachable".to_owned());
        } else if self.quorum.cut_off {
            self.not_ready_reasons
                .push("contact with the cluster was only just restored".to_owned());
        } else if let Err(reason) = &inputs.caught_up {
            self.not_ready_reasons.push(reason.clone());
        }
        if self.not_ready_reasons.is_empty() {
            self.stale_change_id = inputs.planned.iter().map(|p| p.id).max();
            self.enter(Stage::Planning, inputs.now_ms);
        } else if let Some(lost) = self.quorum.lost_ms
            && inputs.local_problems.is_empty()
            && inputs.now_ms >= lost.max(self.since_ms) + self.leader_wait_ms
        {
            // No leader has appeared. All directors may be waiting for each other, so announce the routes of the last
            // known configuration at lowered preference.
            self.base = LAST_RESORT;
        }
        self.base
    }

    /// Goes back to `Stage::Down` if a local problem appears or the director is cut off. Returns true in that case.
    fn abort_on_fault(&mut self, inputs: &Inputs) -> bool {
        let lost = !inputs.local_problems.is_empty() || self.quorum.cut_off;
        if lost {
            self.not_ready_reasons = inputs.local_problems.clone();
            self.enter(Stage::Down, inputs.now_ms);
        }
        lost
    }

    fn planned(&self, inputs: &Inputs, kind: PlannedKind) -> Option<u64> {
        inputs.planned.iter().filter(|p| p.kind == kind).map(|p| p.id).max()
    }

    fn planning(&mut self, inputs: &Inputs, out: &mut Outputs) -> DesiredLevels {
        if self.abort_on_fault(inputs) {
            return self.base;
        }
        self.not_ready_reasons =
            vec!["waiting for the cluster to begin the planned change".to_owned()];
        match self.planned(inputs, self.kind) {
            Some(id)
                if self.stale_change_id.is_some_and(|stale_change_id| id <= stale_change_id) =>
            {
                out.requests.push(ClusterRequest::End(id))
            }
            Some(id) => self.enter(Stage::Preparing(id), inputs.now_ms),
            None => out.requests.push(ClusterRequest::Begin(self.kind)),
        }
        self.base
    }

    fn preparing(&mut self, inputs: &Inputs, id: u64, out: &mut Outputs) -> DesiredLevels {
        if self.abort_on_fault(inputs) {
            return self.base;
        }
        if self.planned(inputs, self.kind) != Some(id) {
            // The cluster ended the planned change because it took too long. Begin a new planned change.
            self.enter(Stage::Planning, inputs.now_ms);
            return self.base;
        }
        self.not_ready_reasons = vec!["waiting until the session groups are up to date".to_owned()];
        out.prepare = Some(id);
        out.guard = true;
        let is_overdue = inputs.now_ms >= self.since_ms + PREPARATION_TIMEOUT_MS;
        if (inputs.prepared == Some(id) || is_overdue) && inputs.caught_up.is_ok() {
            if inputs.guard {
                self.enter(Stage::Lips(id), inputs.now_ms);
            } else {
                self.not_ready_reasons = vec!["the guard has not started yet".to_owned()];
            }
        }
        self.base
    }

    fn lips(
        &mut self,
        inputs: &Inputs,
        id: u64,
        state: MemberState,
        out: &mut Outputs,
    ) -> DesiredLevels {
        if self.abort_on_fault(inputs) {
            return self.base;
        }
        let desired = DesiredLevels { vips: self.base.vips, lips: Level::Normal };
        self.not_ready_reasons = vec!["waiting until the LIPs are announced".to_owned()];
        if state == MemberState::Joining {
            out.requests.push(ClusterRequest::Active);
        } else if inputs.exported.is_some_and(|s| s.lips == Level::Normal) {
            self.base = desired;
            self.enter(Stage::Vips(id), inputs.now_ms);
        }
        out.awaiting_bird = true;
        desired
    }

    fn vips(&mut self, inputs: &Inputs, _id: u64, out: &mut Outputs) -> DesiredLevels {
        if self.abort_on_fault(inputs) {
            return self.base;
        }
        let desired = DesiredLevels { vips: Level::Normal, lips: Level::Normal };
        self.not_ready_reasons = vec!["waiting until the VIPs are announced".to_owned()];
        // Begin at `Level::Yielding`, so that the spine routers keep using other racks for now. This rack's leaf router
        // may advertise the route before installing it. Until the route is installed, the leaf would send the packets
        // back to the spine.
        let may_yield =
            self.is_routed && self.base.vips < Level::Normal && inputs.others_serve.is_ok();
        if may_yield && inputs.now_ms < self.since_ms + QUIET_MS {
            return DesiredLevels { vips: Level::Yielding, ..desired };
        }
        if inputs.exported == Some(desired) {
            self.not_ready_reasons.clear();
            self.base = desired;
            self.enter(Stage::Serving, inputs.now_ms);
        }
        out.awaiting_bird = true;
        desired
    }

    fn serving(&mut self, inputs: &Inputs, out: &mut Outputs) -> DesiredLevels {
        self.not_ready_reasons.clear();
        for change in &inputs.planned {
            if !self.changed_within(inputs.now_ms, SETTLE_MS) {
                out.requests.push(ClusterRequest::End(change.id));
            }
        }
        if inputs.is_stopping && inputs.handover.is_pending() {
            self.stop_deadline_ms = inputs.now_ms + ROUTER_REACTION_TIMEOUT_MS;
        }
        if inputs.now_ms < self.stop_deadline_ms {
            return DesiredLevels { vips: Level::Draining, lips: Level::Draining };
        }
        // A director that is cut off still forwards, but routers should prefer any other director.
        let vips = if self.majority.cut_off { Level::Worse } else { Level::Normal };
        DesiredLevels { vips, lips: Level::Normal }
    }

    fn draining(&mut self, inputs: &Inputs, mut drain: Drain, out: &mut Outputs) -> DesiredLevels {
        self.not_ready_reasons.clear();
        let planned = self.planned(inputs, PlannedKind::Drain);
        let desired = drain.step(inputs, planned, out);
        if drain.current_step() == DrainStep::Drained {
            out.requests.push(ClusterRequest::Drained);
        }
        self.drain_failure.clone_from(&drain.failure);
        self.stage = Stage::Draining(drain);
        desired
    }

    /// Whether the VIPs must pass through [`Level::Yielding`] before their preference is lowered further. Without that
    /// step, this rack's leaf router could send their traffic to the spine while the spine still sends it to the leaf.
    /// The ICMP errors from this loop would abort new connections.
    fn must_yield(&self, inputs: &Inputs) -> bool {
        let within = |ms| self.changed_within(inputs.now_ms, ms);
        match (&inputs.handover, self.last_desired.vips) {
            // The probes may be caught in that loop.
            (Handover::Lost(_), _) => true,
            (Handover::Vips(_), Level::Normal) => true,
            // Clients in this rack never leave at this level, so half of the time is kept for the next level.
            (Handover::Vips(_), Level::Yielding) if inputs.quiet_clients_ms < QUIET_MS => {
                within(ROUTER_REACTION_TIMEOUT_MS.max(self.convergence_ms / 2))
            }
            (Handover::Vips(_), Level::Yielding) => within(QUIET_MS),
            _ => false,
        }
    }

    fn finish(&mut self, inputs: &Inputs, mut out: Outputs, mut desired: DesiredLevels) -> Outputs {
        let now_ms = inputs.now_ms;
        let awaits_routers = matches!(self.stage, Stage::Serving | Stage::Draining(_))
            && desired.any()
            && inputs.others_serve.is_ok()
            && (inputs.handover == Handover::Starting
                || inputs.handover.is_pending()
                || now_ms < self.stop_deadline_ms && inputs.quiet_all_ms < QUIET_MS);
        out.may_stop = inputs.is_stopping && !awaits_routers;
        if out.may_stop {
            desired = self.last_desired;
        } else if desired.vips == Level::Draining && self.must_yield(inputs) {
            desired.vips = Level::Yielding;
        }
        if desired != self.last_desired {
            self.changed_ms = now_ms;
            self.last_desired = desired;
        }
        if self.stage == Stage::Drained {
            let settle_time_elapsed = !self.changed_within(now_ms, SETTLE_MS);
            out.requests.extend(
                inputs
                    .planned
                    .iter()
                    .filter(|_| settle_time_elapsed)
                    .map(|p| ClusterRequest::End(p.id)),
            );
        }
        let limit = self.isolation.step(inputs, self.isolation_pause_ms, self.is_routed);
        out.desired = DesiredLevels {
            vips: desired.vips.min(limit.vips),
            lips: desired.lips.min(limit.lips),
        };
        out.guard |= desired.any();
        // Propose each command once, then repeat it periodically until it takes effect.
        self.recent_requests.retain(|(_, at)| now_ms < at + COMMAND_RETRY_MS);
        out.requests
            .retain(|request| !self.recent_requests.iter().any(|(sent, _)| sent == request));
        self.recent_requests.extend(out.requests.iter().map(|request| (*request, now_ms)));
        out
    }
}

#[cfg(test)]
mod tests;
