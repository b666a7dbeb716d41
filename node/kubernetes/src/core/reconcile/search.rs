//! Tracks the search for a working *path*: a way to reach and check a Service's pods. A service changes its path only
//! after the new path has passed a dry run.
//!
//! kube-proxy's health port does not show whether the pods accept connections. The *plain check* uses node ports or
//! pings instead. A dry run with that check therefore also serves as a *probe* of the node ports.

use std::time::{Duration, Instant};

use holdfast_admin::ServiceProblem;

use crate::core::mapping::detour::Detour;

#[derive(Default)]
pub struct Search {
    /// The problem that the directors last reported. `None` means no report, and `Some(None)` means no problem.
    pub observed: Option<Option<ServiceProblem>>,
    /// Whether `observed` is newer than the last change of the service.
    pub is_current: bool,
    /// The path that has passed a dry run most recently.
    pub chosen: Option<Detour>,
    /// The result of the last dry run that probed the node ports. A failed probe is repeated.
    pub probe: Option<Result<(), String>>,
    pub next_round: Option<Instant>,
    /// A path that has passed after the current one failed. The backends may merely have become ready in between, so it is
    /// chosen only if the current path fails again.
    unconfirmed: Option<Detour>,
    tried: Vec<Detour>,
    rounds: u32,
}

impl Search {
    pub fn problem(&self) -> Option<&ServiceProblem> {
        self.observed.as_ref()?.as_ref()
    }

    /// Records the problem that the directors report, if any. Returns whether the Service needs a new plan.
    pub fn observe(&mut self, problem: Option<ServiceProblem>) -> bool {
        if self.problem().is_some() != problem.is_some() || !self.is_current && problem.is_some() {
            (self.rounds, self.next_round, self.unconfirmed) = (0, None, None);
            self.probe.take_if(|result| result.is_ok());
        }
        let is_new = !self.is_current || self.observed.as_ref() != Some(&problem);
        (self.observed, self.is_current) = (Some(problem), true);
        is_new
    }

    /// The paths to try in one round, in order. A working service keeps its path, except that its health check may
    /// switch from node ports or pings back to kube-proxy's health port. That switch is safe because it ends no
    /// connection.
    pub fn candidates(&self, current: Detour) -> Vec<Detour> {
        match self.problem() {
            _ if !self.is_current => Vec::new(),
            Some(ServiceProblem { listener: Some(_), message }) => {
                // If the check's connection was refused, the pod is reachable, so a detour through the nodes would not
                // help.
                let is_useful = |new: &Detour| {
                    !new.without(current).has(Detour::NODES) || !message.contains("refused")
                };
                [current].into_iter().chain(Detour::all().filter(is_useful)).collect()
            }
            _ if current.has(Detour::PLAIN_CHECK) => vec![current.without(Detour::PLAIN_CHECK)],
            _ => Vec::from_iter(
                (self.probe != Some(Ok(()))).then_some(current.with(Detour::PLAIN_CHECK)),
            ),
        }
    }

    pub fn is_probe(&self, detour: Detour) -> bool {
        detour.has(Detour::PLAIN_CHECK)
            && self.problem().is_none_or(|problem| problem.listener.is_none())
    }

    pub fn has_tried(&self, detour: Detour) -> bool {
        self.next_round.is_some() && self.tried.contains(&detour)
    }

    /// Records the result of a dry run. The pause between rounds of dry runs starts at 2 s and doubles. It is capped at
    /// 16 s for probes of the node ports, and otherwise at 256 s.
    pub fn record(
        &mut self,
        detour: Detour,
        current: Detour,
        result: Result<(), String>,
        now: Instant,
    ) {
        if self.next_round.is_none() {
            (self.tried, self.rounds) =
                (Vec::new(), (self.rounds + 1).min(if self.is_probe(detour) { 4 } else { 8 }));
        }
        self.next_round = Some(now + Duration::from_secs(1 << self.rounds));
        self.tried.push(detour);
        if self.is_probe(detour) {
            self.probe = Some(result);
            return;
        }
        let has_failed = self.problem().is_some_and(|problem| problem.listener.is_some());
        let unconfirmed = self.unconfirmed.take();
        if result.is_ok() && detour != current && has_failed {
            self.unconfirmed = Some(detour);
            self.tried = Detour::all().filter(|other| *other != current).collect();
        } else if let Some(chosen) = result.is_ok().then_some(detour).or(unconfirmed) {
            self.probe = None;
            (self.chosen, self.tried) = (Some(chosen), Detour::all().collect());
        }
    }
}
