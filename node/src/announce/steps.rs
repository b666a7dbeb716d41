//! The steps of a drain. No I/O.

use super::machine::{Ask, Inputs, Outputs};
use super::wish::{Level, Wish};
use holdfast_schema::cluster::PlannedKind;

/// How long a drain waits for its votes to move to other directors before it continues as a voter.
const VOTES_MS: u64 = 5_000;

/// How long the routers have to move the clients before the VIPs are simply withdrawn.
const SIGNAL_MS: u64 = 2_000;

/// No new session and nothing unreplicated for this long ends the VIP step.
const NO_NEW_MS: u64 = 1_000;

/// How long no packet must arrive for traffic to count as stopped.
const QUIET_MS: u64 = 300;

/// Time limit for each of the VIP step, the LIP step and the `Quiet` step.
const STEP_MS: u64 = 8_000;

/// The current step of a drain. The names are part of the admin API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DrainStep {
    /// Another drain is under way and goes first, or the cluster has not begun this one.
    Waiting,
    /// Every director replicates its unreplicated sessions.
    Flushing,
    /// The groups choose other voters.
    MovingVotes,
    /// VIPs are announced as the last resort.
    VipsWorse,
    /// LIPs are announced as the last resort too.
    LipsWorse,
    /// Everything is withdrawn; the last packets pass.
    Quiet,
    /// Done.
    Drained,
}

impl DrainStep {
    /// The step's name in the admin API.
    pub fn word(self) -> &'static str {
        match self {
            DrainStep::Waiting => "waiting",
            DrainStep::Flushing => "flushing",
            DrainStep::MovingVotes => "moving-votes",
            DrainStep::VipsWorse => "vips-worse",
            DrainStep::LipsWorse => "lips-worse",
            DrainStep::Quiet => "quiet",
            DrainStep::Drained => "drained",
        }
    }
}

/// A drain in progress. It never announces more than was announced when it began. It withdraws nothing while no
/// other director could serve, or while this director has unreplicated sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Drain {
    step: DrainStep,
    since_ms: u64,
    /// The levels announced when the drain began.
    full: Wish,
    /// When BIRD first showed the levels that this step requires.
    shown_ms: Option<u64>,
    /// Set if the routers ignored the lower preference. The VIPs are then withdrawn while forwarding continues.
    withdrawn: bool,
    /// The planned change for which all directors have flushed.
    flushed: Option<u64>,
    /// What the drain is currently waiting for.
    held: Option<String>,
    notes: Vec<String>,
}

impl Drain {
    /// Begins a drain from the currently announced levels, `full`.
    pub fn new(full: Wish, now_ms: u64) -> Drain {
        Drain {
            step: DrainStep::Waiting,
            since_ms: now_ms,
            full,
            shown_ms: None,
            withdrawn: false,
            flushed: None,
            held: None,
            notes: Vec::new(),
        }
    }

    /// The current step.
    pub fn step_now(&self) -> DrainStep {
        self.step
    }

    /// What the drain is waiting for, followed by notes for the operator.
    pub fn notes(&self) -> Vec<String> {
        self.held.iter().chain(&self.notes).cloned().collect()
    }

    fn enter(&mut self, step: DrainStep, now_ms: u64) {
        tracing::info!(from = self.step.word(), to = step.word(), "drain step");
        self.step = step;
        self.restart(now_ms);
    }

    /// Restarts the current step's timers.
    fn restart(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        self.shown_ms = None;
    }

    fn note(&mut self, note: &str) {
        if !self.notes.iter().any(|n| n == note) {
            self.notes.push(note.to_owned());
        }
    }

    /// One step; `planned` is this drain's planned change, once committed.
    pub fn step(&mut self, inputs: &Inputs, planned: Option<u64>, out: &mut Outputs) -> Wish {
        let now = inputs.now_ms;
        self.held = None;
        match self.step {
            DrainStep::Waiting => {
                match planned {
                    None => out.asks.push(Ask::Begin(PlannedKind::Drain)),
                    Some(_) if inputs.others_drain_first => {
                        self.held = Some("waiting for an earlier drain".to_owned());
                    }
                    Some(_) => self.enter(DrainStep::Flushing, now),
                }
                self.full
            }
            DrainStep::Flushing => {
                if planned.is_none() {
                    self.enter(DrainStep::Waiting, now);
                } else if self.all_flushed(inputs, planned, out) {
                    self.enter(DrainStep::MovingVotes, now);
                }
                self.full
            }
            DrainStep::MovingVotes => {
                let elapsed = now.saturating_sub(self.since_ms);
                if inputs.votes == 0 {
                    self.enter(DrainStep::VipsWorse, now);
                } else if !inputs.votes_movable || elapsed >= VOTES_MS {
                    self.note("the director remains a voter: no other director can replace it");
                    self.enter(DrainStep::VipsWorse, now);
                }
                self.full
            }
            DrainStep::VipsWorse | DrainStep::LipsWorse | DrainStep::Quiet | DrainStep::Drained => {
                self.give_away(inputs, planned, out)
            }
        }
    }

    /// Runs the steps that lower or withdraw announcements.
    fn give_away(&mut self, inputs: &Inputs, planned: Option<u64>, out: &mut Outputs) -> Wish {
        let now = inputs.now_ms;
        if self.full.any() {
            if self.alone(inputs) {
                self.restart(now);
                return self.wish();
            }
            let worse = matches!(self.step, DrainStep::VipsWorse | DrainStep::LipsWorse);
            if worse && !self.all_flushed(inputs, planned, out) {
                self.held = Some("waiting until all directors have flushed again".to_owned());
                self.restart(now);
                return self.wish();
            }
        }
        if self.step == DrainStep::Drained {
            return self.wish();
        }
        out.awaiting_bird = self.shown_ms.is_none();
        let heeded = match self.step {
            DrainStep::VipsWorse => inputs.shown.is_none_or(|s| s.vips <= Level::Draining),
            DrainStep::LipsWorse => inputs.shown.is_none_or(|s| s.lips <= Level::Draining),
            _ => inputs.shown.is_none_or(|s| !s.any()),
        };
        if heeded {
            self.shown_ms.get_or_insert(now);
        }
        let shown_for = self.shown_ms.map(|at| now - at);
        let elapsed = now.saturating_sub(self.since_ms);
        let replicated = self.replicated(inputs);
        let (over, next) = match self.step {
            DrainStep::VipsWorse => {
                (self.vips_moved(inputs, shown_for, elapsed, replicated), DrainStep::LipsWorse)
            }
            DrainStep::LipsWorse => (self.lips_moved(inputs, shown_for, elapsed), DrainStep::Quiet),
            _ => (self.is_quiet(inputs, shown_for, elapsed), DrainStep::Drained),
        };
        let wish = self.wish();
        if over && replicated {
            self.enter(next, now);
        }
        wish
    }

    /// The levels that the current step announces.
    fn wish(&self) -> Wish {
        let worse = |level: Level| level.min(Level::Draining);
        let vips = if self.withdrawn { Level::Nothing } else { worse(self.full.vips) };
        match self.step {
            DrainStep::VipsWorse => Wish { vips, lips: self.full.lips },
            DrainStep::LipsWorse => Wish { vips, lips: worse(self.full.lips) },
            DrainStep::Quiet | DrainStep::Drained => Wish::default(),
            DrainStep::Waiting | DrainStep::Flushing | DrainStep::MovingVotes => self.full,
        }
    }

    /// Returns true if no other director could serve. This director then remains, or again becomes, the last resort.
    fn alone(&mut self, inputs: &Inputs) -> bool {
        let Err(why) = &inputs.others_serve else { return false };
        if matches!(self.step, DrainStep::Quiet | DrainStep::Drained) {
            self.enter(DrainStep::LipsWorse, inputs.now_ms);
        }
        self.withdrawn = false;
        self.held = Some(format!(
            "the director remains the last resort: no other director can serve ({why})"
        ));
        true
    }

    /// Whether all directors have flushed for the planned change. If the change timed out while the drain was
    /// blocked, a new one is requested, because unreplicated sessions may have appeared since.
    fn all_flushed(&mut self, inputs: &Inputs, planned: Option<u64>, out: &mut Outputs) -> bool {
        match planned {
            None => out.asks.push(Ask::Begin(PlannedKind::Drain)),
            Some(_) if self.flushed == planned => {}
            Some(_) => {
                out.flush = planned;
                if inputs.flushed == planned {
                    self.flushed = planned;
                }
            }
        }
        planned.is_some() && self.flushed == planned
    }

    /// Whether all sessions count as replicated. While new sessions keep arriving, some are always being
    /// replicated; that is accepted if every group has a leader, because their replication will then complete.
    fn replicated(&mut self, inputs: &Inputs) -> bool {
        let on_its_way = inputs.quorum && inputs.quiet_new_ms < NO_NEW_MS;
        let replicated = inputs.unreplicated == 0 || on_its_way;
        if !replicated {
            self.held = Some(format!(
                "{} sessions exist only on this director: waiting until they are replicated",
                inputs.unreplicated
            ));
        }
        replicated
    }

    fn vips_moved(
        &mut self,
        inputs: &Inputs,
        shown_for: Option<u64>,
        elapsed: u64,
        replicated: bool,
    ) -> bool {
        let still_comes = inputs.quiet_clients_ms < QUIET_MS;
        let heeded = shown_for.is_some_and(|ms| ms >= SIGNAL_MS);
        if heeded && still_comes && replicated && !self.withdrawn {
            self.note(
                "the router ignores GRACEFUL_SHUTDOWN and prepending: VIPs were withdrawn instead",
            );
            self.withdrawn = true;
        }
        let calm = inputs.quiet_new_ms >= NO_NEW_MS && !still_comes;
        let moved = shown_for.is_some_and(|ms| ms >= QUIET_MS) && calm;
        !self.full.any() || moved || elapsed >= STEP_MS
    }

    fn lips_moved(&mut self, inputs: &Inputs, shown_for: Option<u64>, elapsed: u64) -> bool {
        let shown_for = shown_for.unwrap_or(0);
        let moved = shown_for >= QUIET_MS && inputs.quiet_all_ms >= QUIET_MS;
        !self.full.any() || moved || shown_for >= SIGNAL_MS || elapsed >= STEP_MS
    }

    fn is_quiet(&mut self, inputs: &Inputs, shown_for: Option<u64>, elapsed: u64) -> bool {
        let quiet = inputs.quiet_all_ms >= QUIET_MS && elapsed >= QUIET_MS;
        let over = shown_for.is_some() && quiet || elapsed >= STEP_MS;
        if over && !quiet {
            self.note("packets still arrive although nothing is announced");
        }
        over
    }
}
