//! Implements the steps of a drain, which moves a director's traffic to the other directors. This module does no I/O.
//!
//! The drain is recorded in the cluster as a *planned change*. The director then *flushes*, that is, replicates its
//! unreplicated sessions. It lowers the preference of the VIPs, then that of the LIPs, and finally
//! withdraws all routes. A *level* is the preference with which routes are announced. With the lowest preference, the
//! director is the routers' *last resort*.

use super::desired::{DesiredLevels, Level};
use super::machine::{ClusterRequest, Inputs, Outputs};
use crate::outages::handover::Handover;
use holdfast_admin::DrainStatus;
use holdfast_schema::cluster::PlannedKind;

/// How long a drain waits for other directors to replace this director as a Raft voter. After that time the drain
/// continues, and the director remains a voter.
const VOTER_REPLACEMENT_TIMEOUT_MS: u64 = 5_000;

/// How long the routers get to react to the lowered preference. The time starts when probes show that the routers have
/// routes to other directors. If client traffic still arrives after this time, the VIPs are withdrawn.
pub(super) const ROUTER_REACTION_TIMEOUT_MS: u64 = 2_000;

/// The `VipsWorse` step can end once no new session has been opened for this long and all sessions are replicated.
const NO_NEW_SESSIONS_MS: u64 = 1_000;

/// Traffic counts as stopped when no packet has arrived for this long.
pub(super) const QUIET_MS: u64 = 300;

/// The time limit for each of the steps `VipsWorse`, `LipsWorse` and `Quiet`.
const STEP_TIMEOUT_MS: u64 = 8_000;

/// The note for a drain in which client traffic continues although the VIPs have the lowest preference.
pub const PREFERENCE_IGNORED: &str =
    "the router ignores GRACEFUL_SHUTDOWN and prepending: VIPs were withdrawn instead";

holdfast_schema::labels! {
    /// The current step of a drain. The names of the steps are part of the admin API.
    pub enum DrainStep {
        Waiting "waiting"
            "The drain waits for an earlier drain to finish, or for the cluster to commit this drain's planned \
             change.";
        Flushing "flushing" "The director replicates its unreplicated sessions.";
        MovingVotes "moving-votes" "The Raft groups replace this director with other voters.";
        VipsWorse "vips-worse" "VIPs are announced as the last resort.";
        LipsWorse "lips-worse" "LIPs are announced as the last resort too.";
        Quiet "quiet" "All routes are withdrawn, and the last packets are being forwarded.";
        Drained "drained" "The drain is complete.";
    }
}

/// A drain in progress. A drain never announces more than the director announced when the drain began. It withdraws no
/// routes while no other director could serve, or while this director has unreplicated sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Drain {
    step: DrainStep,
    since_ms: u64,
    /// The levels announced when the drain began.
    initial: DesiredLevels,
    /// The time at which BIRD first reported the levels that the current step requires.
    exported_at_ms: Option<u64>,
    /// Set if the routers ignored the lower preference. The VIPs are then withdrawn while forwarding continues.
    withdrawn: bool,
    /// The ID of the planned change for which this director has flushed.
    flushed: Option<u64>,
    /// A description of the condition that the drain is currently waiting for.
    blocked_on: Option<String>,
    notes: Vec<String>,
    /// The time for which the drain may wait for the routers. If it is 0, the drain ignores the probe results.
    convergence_ms: u64,
    waited_ms: u64,
    /// The reason why the drain has restored its routes.
    pub(super) failure: Option<String>,
}

impl Drain {
    /// Begins a drain from the currently announced levels, `initial`.
    pub fn new(initial: DesiredLevels, now_ms: u64, convergence_ms: u64) -> Drain {
        Drain {
            step: DrainStep::Waiting,
            since_ms: now_ms,
            initial,
            exported_at_ms: None,
            withdrawn: false,
            flushed: None,
            blocked_on: None,
            notes: Vec::new(),
            convergence_ms,
            waited_ms: 0,
            failure: None,
        }
    }

    /// The current step.
    pub fn current_step(&self) -> DrainStep {
        self.step
    }

    /// Returns the condition that the drain is waiting for, if any, followed by notes for the operator.
    pub fn notes(&self) -> Vec<String> {
        self.failure.iter().chain(&self.blocked_on).chain(&self.notes).cloned().collect()
    }

    fn enter(&mut self, step: DrainStep, now_ms: u64) {
        tracing::info!(from = self.step.label(), to = step.label(), "drain step");
        self.step = step;
        self.restart(now_ms);
    }

    /// Restarts the current step's timers.
    fn restart(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        self.exported_at_ms = None;
    }

    fn note(&mut self, note: &str) {
        if !self.notes.iter().any(|n| n == note) {
            self.notes.push(note.to_owned());
        }
    }

    /// Advances the drain. `planned` is the ID of the drain's planned change, once the cluster has committed it.
    pub fn step(
        &mut self,
        inputs: &Inputs,
        planned: Option<u64>,
        out: &mut Outputs,
    ) -> DesiredLevels {
        let now_ms = inputs.now_ms;
        self.blocked_on = None;
        if let Handover::Lost(cause) = &inputs.handover
            && self.convergence_ms > 0
            && self.failure.is_none()
            && self.step != DrainStep::Drained
            && self.desired_levels() != self.initial
        {
            tracing::warn!(cause, "the drain is cancelled");
            self.failure = Some(format!("{}{cause}", DrainStatus::CANCELLED));
        }
        if self.failure.is_some() {
            out.requests.push(ClusterRequest::CancelDrain);
            return self.initial;
        }
        match self.step {
            DrainStep::Waiting => {
                match planned {
                    None => out.requests.push(ClusterRequest::Begin(PlannedKind::Drain)),
                    Some(_) if inputs.others_drain_first => {
                        self.blocked_on = Some("waiting for an earlier drain".to_owned());
                    }
                    Some(_) => self.enter(DrainStep::Flushing, now_ms),
                }
                self.initial
            }
            DrainStep::Flushing => {
                if planned.is_none() {
                    self.enter(DrainStep::Waiting, now_ms);
                } else if self.has_flushed(inputs, planned, out) {
                    self.enter(DrainStep::MovingVotes, now_ms);
                } else if !inputs.quorum {
                    self.blocked_on =
                        Some("waiting until every Raft group has a leader".to_owned());
                }
                self.initial
            }
            DrainStep::MovingVotes
                if inputs.handover == Handover::Starting && inputs.others_serve.is_ok() =>
            {
                self.initial
            }
            DrainStep::MovingVotes => {
                let elapsed_ms = now_ms.saturating_sub(self.since_ms);
                if inputs.votes == 0 {
                    self.enter(DrainStep::VipsWorse, now_ms);
                } else if !inputs.votes_movable || elapsed_ms >= VOTER_REPLACEMENT_TIMEOUT_MS {
                    self.note("the director remains a voter: no other director can replace it");
                    self.enter(DrainStep::VipsWorse, now_ms);
                }
                self.initial
            }
            DrainStep::VipsWorse | DrainStep::LipsWorse | DrainStep::Quiet | DrainStep::Drained => {
                self.hand_over_traffic(inputs, planned, out)
            }
        }
    }

    /// Runs the steps that lower or withdraw announcements.
    fn hand_over_traffic(
        &mut self,
        inputs: &Inputs,
        planned: Option<u64>,
        out: &mut Outputs,
    ) -> DesiredLevels {
        let now_ms = inputs.now_ms;
        if self.initial.any() {
            if self.stay_last_resort(inputs) {
                self.restart(now_ms);
                return self.desired_levels();
            }
            let worse = matches!(self.step, DrainStep::VipsWorse | DrainStep::LipsWorse);
            if worse && !self.has_flushed(inputs, planned, out) {
                self.blocked_on =
                    Some("waiting until the newer sessions are replicated".to_owned());
                self.restart(now_ms);
                return self.desired_levels();
            }
        }
        if self.step == DrainStep::Drained || self.awaits_routers(inputs) {
            return self.desired_levels();
        }
        out.awaiting_bird = self.exported_at_ms.is_none();
        let is_exported = match self.step {
            DrainStep::VipsWorse => inputs.exported.is_none_or(|s| s.vips <= Level::Draining),
            DrainStep::LipsWorse => inputs.exported.is_none_or(|s| s.lips <= Level::Draining),
            _ => inputs.exported.is_none_or(|s| !s.any()),
        };
        if is_exported {
            self.exported_at_ms.get_or_insert(now_ms);
        }
        let exported_for_ms = self.exported_at_ms.map(|at| now_ms - at);
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let replicated = self.replicated(inputs);
        let (finished, next) = match self.step {
            DrainStep::VipsWorse => (
                self.vips_moved(inputs, exported_for_ms, elapsed_ms, replicated),
                DrainStep::LipsWorse,
            ),
            DrainStep::LipsWorse => {
                (self.lips_moved(inputs, exported_for_ms, elapsed_ms), DrainStep::Quiet)
            }
            _ => (self.is_quiet(inputs, exported_for_ms, elapsed_ms), DrainStep::Drained),
        };
        let levels = self.desired_levels();
        if finished && replicated {
            self.enter(next, now_ms);
        }
        levels
    }

    /// Whether the drain must wait for the routers, because probes for this step's addresses still reach only this
    /// director. The step's timers start when this wait ends.
    fn awaits_routers(&mut self, inputs: &Inputs) -> bool {
        let path = match (&inputs.handover, self.step) {
            (Handover::Vips(path), DrainStep::VipsWorse)
            | (Handover::Vips(path) | Handover::Lips(path), DrainStep::LipsWorse) => path,
            _ => return false,
        };
        if self.waited_ms >= self.convergence_ms || !self.initial.any() {
            return false;
        }
        self.waited_ms += inputs.now_ms - self.since_ms;
        self.blocked_on = Some(format!("waiting until {path} reaches another director"));
        self.restart(inputs.now_ms);
        true
    }

    fn desired_levels(&self) -> DesiredLevels {
        let worse = |level: Level| level.min(Level::Draining);
        let vips = if self.withdrawn { Level::Nothing } else { worse(self.initial.vips) };
        match self.step {
            DrainStep::VipsWorse => DesiredLevels { vips, lips: self.initial.lips },
            DrainStep::LipsWorse => DesiredLevels { vips, lips: worse(self.initial.lips) },
            DrainStep::Quiet | DrainStep::Drained => DesiredLevels::default(),
            DrainStep::Waiting | DrainStep::Flushing | DrainStep::MovingVotes => self.initial,
        }
    }

    /// Returns true if no other director could serve. This director then remains, or again becomes, the last resort.
    fn stay_last_resort(&mut self, inputs: &Inputs) -> bool {
        let Err(reason) = &inputs.others_serve else { return false };
        if matches!(self.step, DrainStep::Quiet | DrainStep::Drained) {
            self.enter(DrainStep::LipsWorse, inputs.now_ms);
        }
        self.withdrawn = false;
        self.blocked_on = Some(format!(
            "the director remains the last resort: no other director can serve ({reason})"
        ));
        true
    }

    /// Returns whether this director has flushed for the planned change. If the change timed out while the drain was
    /// blocked, the method requests a new planned change, because more unreplicated sessions may have appeared since.
    fn has_flushed(&mut self, inputs: &Inputs, planned: Option<u64>, out: &mut Outputs) -> bool {
        match planned {
            None => out.requests.push(ClusterRequest::Begin(PlannedKind::Drain)),
            Some(_) if self.flushed == planned => {}
            Some(_) => {
                out.prepare = planned;
                if inputs.prepared == planned {
                    self.flushed = planned;
                }
            }
        }
        planned.is_some() && self.flushed == planned
    }

    /// Whether all sessions count as replicated. While new sessions keep arriving, a few are always unreplicated. These
    /// sessions are tolerated if every Raft group has a leader, because their replication will then complete.
    fn replicated(&mut self, inputs: &Inputs) -> bool {
        let in_progress = inputs.quorum && inputs.quiet_new_ms < NO_NEW_SESSIONS_MS;
        let replicated = inputs.unreplicated == 0 || in_progress;
        if !replicated {
            self.blocked_on = Some(format!(
                "{} sessions exist only on this director: waiting until they are replicated",
                inputs.unreplicated
            ));
        }
        replicated
    }

    fn vips_moved(
        &mut self,
        inputs: &Inputs,
        exported_for_ms: Option<u64>,
        elapsed_ms: u64,
        replicated: bool,
    ) -> bool {
        let traffic_continues = inputs.quiet_clients_ms < QUIET_MS;
        let signal_timed_out = exported_for_ms.is_some_and(|ms| ms >= ROUTER_REACTION_TIMEOUT_MS);
        // Do not move on to the LIPs until probes for the VIPs reach other directors. Lost VIP probes count only if the
        // LIP probes are answered, which shows that probing works.
        let is_unverified = self.convergence_ms > 0 && matches!(inputs.handover, Handover::Vips(_));
        if signal_timed_out && (traffic_continues || is_unverified) && replicated && !self.withdrawn
        {
            self.note(PREFERENCE_IGNORED);
            self.withdrawn = true;
        }
        let idle = inputs.quiet_new_ms >= NO_NEW_SESSIONS_MS && !traffic_continues;
        let moved = exported_for_ms.is_some_and(|ms| ms >= QUIET_MS) && idle && !is_unverified;
        !self.initial.any() || moved || elapsed_ms >= STEP_TIMEOUT_MS
    }

    fn lips_moved(
        &mut self,
        inputs: &Inputs,
        exported_for_ms: Option<u64>,
        elapsed_ms: u64,
    ) -> bool {
        let exported_for_ms = exported_for_ms.unwrap_or(0);
        let moved = exported_for_ms >= QUIET_MS && inputs.quiet_all_ms >= QUIET_MS;
        !self.initial.any()
            || moved
            || exported_for_ms >= ROUTER_REACTION_TIMEOUT_MS
            || elapsed_ms >= STEP_TIMEOUT_MS
    }

    fn is_quiet(&mut self, inputs: &Inputs, exported_for_ms: Option<u64>, elapsed_ms: u64) -> bool {
        let quiet = inputs.quiet_all_ms >= QUIET_MS && elapsed_ms >= QUIET_MS;
        let finished = exported_for_ms.is_some() && quiet && !inputs.handover.is_pending()
            || elapsed_ms >= STEP_TIMEOUT_MS;
        if finished && !quiet {
            self.note("packets still arrive although nothing is announced");
        }
        finished
    }
}
