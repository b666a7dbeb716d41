//! Holds the measurements of a step (its facts), and derives from them how the step affected each connection.

use std::collections::BTreeSet;

use super::faults::{ConnectFailureRule, LossRule, connect_failure_rule, rule};
use super::report::Age;
use super::steps::StepName;
use super::verdict::MARGIN_MS;
use crate::pauses::Pauses;
use crate::router::paths::Paths;
use crate::router::trace::Moves;
use crate::workload::record::Record;

/// The measurements of a step, excluding the connection records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StepFacts {
    /// The step.
    pub name: StepName,
    /// The directors that the step targeted.
    pub directors: Vec<String>,
    /// The time at which the step began, just before the fault was injected or the command was run.
    pub begin_ms: u64,
    /// The time that the lab's own command took to cut a link.
    pub cutting_ms: u64,
    /// The time by which the step had taken effect.
    pub done_ms: u64,
    /// The time by which the fault was repaired and the cluster was stable again.
    pub repaired_ms: u64,
    /// The time at which the step was evaluated. By then, every connection that had to survive had either exchanged
    /// data or been lost.
    pub evaluated_ms: u64,
    /// The reasons why the step did not take effect. The list is empty if the step took effect.
    pub problems: Vec<String>,
    /// Additional notes for the report.
    pub notes: Vec<String>,
    /// See [`StepReport::routes_moved_ms`](super::report::StepReport::routes_moved_ms).
    pub routes_moved_ms: Option<u64>,
    /// See [`StepReport::bfd_ms`](super::report::StepReport::bfd_ms).
    pub bfd_ms: Option<u64>,
    /// The directors that failed or were restarted. No connection stays on them.
    pub failed: BTreeSet<String>,
    /// Whether the step left no director serving.
    pub no_survivor: bool,
    /// The router's path for each connection just before the step.
    pub before: Paths,
    /// The router's path for each connection once the step had taken effect.
    pub after: Paths,
    /// The connections that were routed to a different director at any time during the step.
    pub moves: Moves,
    /// The number of times that the router changed its routes between the start of the step and its repair.
    pub routes_changed: u64,
    /// The time in milliseconds for which a connection's data may be overdue in this step before the connection counts
    /// as lost.
    pub silence_limit_ms: u64,
    /// The number of guard releases that the injected fault does not explain.
    pub guard_releases: u64,
    /// The number of guard releases that the fault caused.
    pub guard_releases_injected: u64,
    /// The number of web clients that did not resume their exchanges in time.
    pub stuck_web_clients: u64,
    /// The host machine's pauses, recorded up to the evaluation of this step.
    pub pauses: Pauses,
}

#[cfg(test)]
impl StepFacts {
    /// A step on d1 that takes effect after 100 ms, is repaired after 10 s and is evaluated 2 s later.
    pub fn for_test(name: StepName, begin_ms: u64) -> StepFacts {
        StepFacts {
            name,
            directors: vec!["d1".into()],
            begin_ms,
            cutting_ms: 0,
            done_ms: begin_ms + 100,
            repaired_ms: begin_ms + 10_000,
            evaluated_ms: begin_ms + 12_000,
            problems: Vec::new(),
            notes: Vec::new(),
            routes_moved_ms: Some(50),
            bfd_ms: None,
            failed: BTreeSet::from(["d1".into()]),
            no_survivor: false,
            before: Paths::new(),
            after: Paths::new(),
            moves: Moves::new(),
            routes_changed: 1,
            silence_limit_ms: 10_000,
            guard_releases: 0,
            guard_releases_injected: 0,
            stuck_web_clients: 0,
            pauses: Pauses::default(),
        }
    }
}

impl StepFacts {
    /// Whether a connection changed director while it was open, because its director failed or because the router
    /// sent it elsewhere, even briefly.
    pub fn moved(&self, record: &Record) -> bool {
        let lived = |at_ms| record.ended_ms().is_none_or(|ended| ended >= at_ms);
        let rerouted = self.moves.get(&record.id).is_some_and(|to| lived(to.at_ms));
        let Some(before) = self.before.get(&record.id) else { return rerouted };
        let after = self.after.get(&record.id).is_some_and(|now| now != before);
        self.failed.contains(before) || after && lived(self.done_ms) || rerouted
    }

    /// Returns the connection's director once the step had taken effect. If the connection was on its original director
    /// at that time but moved at another time during the step, returns the director that it moved to.
    pub fn director_after(&self, record: &Record) -> Option<&String> {
        let after = self.after.get(&record.id);
        let stayed = after == self.before.get(&record.id);
        let other = self.moves.get(&record.id).filter(|_| stayed && self.moved(record));
        other.map(|to| &to.director).or(after)
    }

    /// Whether a connection counts for this step. A connection opened between this step's evaluation and the next step
    /// counts only if it was harmed (lost, corrupted or moved to another backend), because a healthy connection is no
    /// evidence about the fault.
    pub fn applies_to(&self, record: &Record, harmed: bool) -> bool {
        record.opened_ms <= self.evaluated_ms || harmed
    }

    /// Returns the rule for the losses that this step permits in one age group.
    pub fn rule(&self, age: Age) -> LossRule {
        rule(self.name, age)
    }

    /// Whether every established connection must survive this step.
    pub fn permits_no_loss(&self) -> bool {
        Age::ALL.into_iter().all(|age| self.rule(age) == LossRule::NoLoss)
    }

    /// Returns the rule that determines which connection attempts may fail in this step.
    pub fn connect_failure_rule(&self) -> ConnectFailureRule {
        if self.no_survivor {
            ConnectFailureRule::UntilRepaired
        } else {
            connect_failure_rule(self.name)
        }
    }

    /// Whether the connection was, or may have been, on a director that the fault hit. For a connection opened around
    /// the time of the fault, the director is known only if the path of its port was queried in advance. A connection
    /// established well after the router stopped using the director cannot have been on that director.
    pub fn may_be_affected(&self, record: &Record) -> bool {
        let hit = |director: &String| match self.name {
            // An isolated director is still running, but its peers cannot ask it for its sessions.
            StepName::CutOff | StepName::CutOffHolder => self.directors.contains(director),
            _ => self.failed.contains(director),
        };
        record.connected_ms.is_none_or(|at| at <= self.done_ms + MARGIN_MS)
            && self.before.get(&record.id).is_none_or(hit)
    }

    /// Whether another director has to take the connection over. In a crash, that is the case only if the connection's
    /// director failed.
    pub fn taken_over(&self, record: &Record) -> bool {
        if self.name.is_crash() {
            self.before.get(&record.id).is_some_and(|before| self.failed.contains(before))
        } else {
            self.moved(record)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::trace::Reroute;
    use crate::workload::record::{Cohort, Transport};

    fn record(id: u64, ended_ms: u64) -> Record {
        let vip = "203.0.113.10:7001".parse().unwrap();
        let mut record = Record::new(id, Cohort::Young, Transport::Tcp, vip, 9_000);
        record.connected(9_000);
        record.finished(ended_ms);
        record
    }

    #[test]
    fn brief_reroute_counts_only_for_open_connections() {
        let paths = |list: &[(u64, &str)]| -> Paths {
            list.iter().map(|(id, director)| (*id, (*director).to_owned())).collect()
        };
        let d3 = Reroute { at_ms: 15_000, director: "d3".into() };
        let facts = StepFacts {
            failed: BTreeSet::new(),
            before: paths(&[(1, "d1"), (2, "d1"), (3, "d1")]),
            after: paths(&[(1, "d1"), (2, "d2"), (3, "d1"), (4, "d1")]),
            moves: [1, 4].map(|id| (id, d3.clone())).into(),
            ..StepFacts::for_test(StepName::OneWay, 10_000)
        };
        let moved = |id, ended_ms| facts.moved(&record(id, ended_ms));
        assert!(moved(1, 15_000), "a connection that moved and returned counts as moved");
        assert!(!moved(1, 14_999), "the connection ended before the move");
        assert!(
            moved(2, 10_100) && !moved(2, 10_099),
            "a permanent move counts only while the connection is open"
        );
        assert!(!moved(3, 50_000));
        assert!(moved(4, 16_000), "a connection opened during the step can also move");
        assert!(facts.taken_over(&record(1, 15_000)), "a brief move is a failover");
        let director_after =
            |id, ended_ms| facts.director_after(&record(id, ended_ms)).map(String::as_str);
        assert_eq!(
            [director_after(1, 16_000), director_after(1, 14_000)],
            [Some("d3"), Some("d1")]
        );
        assert_eq!(
            [director_after(2, 16_000), director_after(3, 16_000)],
            [Some("d2"), Some("d1")]
        );
        assert_eq!([director_after(4, 16_000), director_after(5, 16_000)], [Some("d1"), None]);
    }
}
