//! Simulates the crash of one director, and describes the result in plain words.

use std::fmt;

use holdfast_losses::Cause;

use crate::plan::{Fault, Plan, Without};
use crate::run::{self, Outcome};

const DIRECTORS: u32 = 3;
const VICTIM: u32 = 2;
const CONNECTIONS: u32 = 600;
/// The times, in seconds. The clients wait until the cluster's start has ended.
const CLIENTS_S: u64 = 13;
const CRASH_S: u64 = 20;
const RESTART_S: u64 = 28;

/// The result of the simulated crash.
pub struct Demo {
    outcome: Outcome,
    /// The TCP connections that were established at the crash.
    open: usize,
    /// The open connections that used the crashing director.
    hit: usize,
}

impl Demo {
    /// Runs the simulation, optionally without a protection.
    pub fn run(without: Option<Without>) -> Demo {
        let plan = Plan::scheduled(1, DIRECTORS, CONNECTIONS, CLIENTS_S * 1_000..RESTART_S * 1_000)
            .during(CRASH_S * 1_000..RESTART_S * 1_000, Fault::Crash(VICTIM));
        let mut forwarders = Vec::new();
        let outcome = run::run(Plan { without, ..plan }, |world| {
            forwarders = world.run_and_list_forwarders(CRASH_S * 1_000_000 - 1);
        });
        let hit = forwarders.iter().filter(|id| **id == VICTIM).count();
        Demo { outcome, open: forwarders.len(), hit }
    }

    /// Whether the run broke no rule.
    pub fn passed(&self) -> bool {
        self.outcome.violation.is_none()
    }
}

impl fmt::Display for Demo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Demo { outcome, open, hit } = self;
        writeln!(
            f,
            "SIMULATED: Holdfast's forwarding and replication code, with simulated machines, network and time."
        )?;
        writeln!(f, "No real packet is sent. `make demo` runs the real programs.\n")?;
        // A violation ends the run early, so that its counts are incomplete.
        if let Some(violation) = &outcome.violation {
            return write!(f, "FAIL (simulated) at {violation}");
        }
        for (second, event) in [
            (
                CLIENTS_S,
                format!("Clients begin to connect through {DIRECTORS} directors (load balancers)."),
            ),
            (
                CRASH_S,
                format!(
                    "Director {VICTIM} crashes while it carries {hit} of the {open} open TCP connections."
                ),
            ),
            (RESTART_S, format!("Director {VICTIM} starts again.")),
            (outcome.world_us / 1_000_000, "The last client has finished.\n".to_owned()),
        ] {
            writeln!(f, "{second:4} s  {event}")?;
        }
        let mut lost = 0;
        for cause in Cause::ALL {
            let count = outcome.permitted_losses.total(*cause);
            if count > 0 {
                writeln!(f, "{count} lost to a known limitation: {}.", cause.row().reason)?;
            }
            lost += count;
        }
        write!(
            f,
            "PASS (simulated): {lost} of the run's {} connections were lost.",
            outcome.connections.0
        )
    }
}

#[cfg(test)]
mod tests {
    use holdfast_losses::Loss;

    use super::*;
    use crate::world::losses::LossCounts;

    #[test]
    fn crash_hits_connections_and_losses_are_shown() {
        let mut demo = Demo::run(None);
        assert!(demo.passed() && (10..demo.open).contains(&demo.hit), "{demo}");
        demo.outcome.permitted_losses = LossCounts::for_test(Cause::Unprotected, Loss::Reset, 2);
        let text = demo.to_string();
        assert!(text.starts_with("SIMULATED") && text.lines().count() <= 10, "{text}");
        assert!(text.contains("\n2 lost to") && text.contains("PASS (simulated): 2 of"), "{text}");
    }

    #[test]
    fn demo_fails_without_commits() {
        let demo = Demo::run(Some(Without::Commits));
        assert!(!demo.passed() && demo.to_string().contains("FAIL (simulated) at"), "{demo}");
    }
}
