//! Detects the faults that show only over time. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use holdfast_admin::{Finding, FindingKind, Severity};
use holdfast_node_cluster::text::list;

/// The time for which an incident is remembered.
pub const MEMORY_MS: u64 = 300_000;

/// A director flaps if it has returned this many times within [`MEMORY_MS`].
const FLAPS: usize = 3;

/// Two losses count as simultaneous if they begin within this time.
const TOGETHER_MS: u64 = 2_000;

/// Clocks count as different above this offset.
const CLOCK_WARNING_MS: u64 = 1_000;

/// Certificates are backdated by a day, so a director with a slower clock rejects a new certificate.
const CLOCK_PROBLEM_MS: u64 = 86_400_000;

/// Remembers conditions and counters by name. A name that a round does not mention is forgotten.
#[derive(Default)]
pub struct Timers {
    now_ms: u64,
    previous: BTreeMap<String, Timer>,
    current: BTreeMap<String, Timer>,
}

#[derive(Clone, Copy)]
struct Timer {
    count: u64,
    since_ms: Option<u64>,
}

impl Timers {
    pub fn begin_round(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.previous = std::mem::take(&mut self.current);
    }

    /// Whether the condition has held in every round for `limit_ms`.
    pub fn lasts(&mut self, name: &str, holds: bool, limit_ms: u64) -> bool {
        if !holds {
            return false;
        }
        let since_ms =
            self.previous.get(name).and_then(|timer| timer.since_ms).unwrap_or(self.now_ms);
        self.current.insert(name.to_owned(), Timer { count: 0, since_ms: Some(since_ms) });
        self.now_ms >= since_ms + limit_ms
    }

    /// Whether the counter has risen within [`MEMORY_MS`]. Its first value is no rise.
    pub fn has_risen(&mut self, name: &str, count: u64) -> bool {
        let previous = self.previous.get(name);
        let since_ms =
            previous.and_then(|t| if count > t.count { Some(self.now_ms) } else { t.since_ms });
        self.current.insert(name.to_owned(), Timer { count, since_ms });
        since_ms.is_some_and(|ms| self.now_ms < ms + MEMORY_MS)
    }
}

/// Counts how often directors are lost and return.
#[derive(Default)]
pub struct Flaps(BTreeMap<String, Contact>);

#[derive(Default)]
struct Contact {
    was_up: bool,
    lost_ms: Option<u64>,
    returns_ms: VecDeque<u64>,
}

impl Flaps {
    /// Records whether each active director is up, and reports those that flap. If several are lost together and none is
    /// left, the observer was cut off, and they are not counted.
    pub fn observe(&mut self, directors: &[(&str, bool)], now_ms: u64) -> Vec<Finding> {
        self.0.retain(|name, _| directors.iter().any(|(active, _)| active == name));
        for (name, is_up) in directors {
            let contact = self.0.entry((*name).to_owned()).or_default();
            if *is_up && contact.lost_ms.take().is_some() {
                contact.returns_ms.push_front(now_ms);
                contact.returns_ms.truncate(FLAPS);
            } else if contact.was_up && !is_up {
                contact.lost_ms = Some(now_ms);
            }
            contact.was_up = *is_up;
        }
        let is_recent =
            |contact: &Contact| contact.lost_ms.is_some_and(|ms| now_ms <= ms + TOGETHER_MS);
        if self.0.len() > 1 && self.0.values().all(is_recent) {
            for contact in self.0.values_mut() {
                contact.lost_ms = None;
            }
        }
        let flapping = self.0.iter().filter(|(_, contact)| {
            contact.returns_ms.get(FLAPS - 1).is_some_and(|ms| now_ms < ms + MEMORY_MS)
        });
        let describe = |(name, _): (&String, _)| {
            FindingKind::Flapping.warning(
                name,
                format!(
                    "{name} or its link has failed and returned at least {FLAPS} times within {} minutes",
                    MEMORY_MS / 60_000
                ),
                format!("run `holdfast node drain {name}`, and check its cables, its switch ports and its log"),
            )
        };
        flapping.map(describe).collect()
    }
}

/// Reports that the clock of the director `own` differs from most other clocks. `offsets` has the milliseconds by which
/// each other director's clock is ahead. Of two directors, only the one that is ahead reports the difference.
pub fn wrong_clock(own: &str, offsets: &[(&str, i64)]) -> Option<Finding> {
    let differing = offsets.iter().filter(|(_, ms)| ms.unsigned_abs() > CLOCK_WARNING_MS);
    let names = Vec::from_iter(differing.clone().map(|(name, _)| *name));
    let offset_ms = differing.map(|(_, ms)| *ms).min_by_key(|ms| ms.unsigned_abs())?;
    if 2 * names.len() <= offsets.len() || offsets.len() == 1 && offset_ms > 0 {
        return None;
    }
    let direction = if offset_ms < 0 { "ahead of" } else { "behind" };
    let seconds = offset_ms.unsigned_abs().saturating_add(500) / 1_000;
    let finding = FindingKind::Clock.warning(
        own,
        format!("the clock of {own} is {seconds} s {direction} that of {}", list(&names)),
        "run chrony or systemd-timesyncd on all directors; tokens and certificates expire by their clocks",
    );
    let is_problem = offset_ms.unsigned_abs() >= CLOCK_PROBLEM_MS;
    Some(if is_problem { Finding { severity: Severity::Problem, ..finding } } else { finding })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which a director is reported, if `is_up` gives the states of d2 and d3 in each second.
    fn flapping_seconds(is_up: impl Fn(u64) -> [bool; 2]) -> Vec<u64> {
        let mut flaps = Flaps::default();
        let is_reported = |second: &u64| {
            let [d2, d3] = is_up(*second);
            let found = flaps.observe(&[("d2", d2), ("d3", d3)], second * 1_000);
            assert!(found.iter().all(|finding| finding.subject == "d2"));
            !found.is_empty()
        };
        (0..1_000).filter(is_reported).collect()
    }

    fn flaps_until(end: u64, second: u64) -> bool {
        second >= end || !(1..5).contains(&(second % 15))
    }

    #[test]
    fn flapping_is_reported_without_a_gap() {
        let seconds = flapping_seconds(|second| [flaps_until(600, second), true]);
        assert_eq!(seconds, Vec::from_iter(35..860));
    }

    #[test]
    fn two_restarts_are_no_flapping() {
        assert!(flapping_seconds(|second| [flaps_until(30, second), true]).is_empty());
    }

    #[test]
    fn director_that_is_cut_off_blames_no_peer() {
        let both = |second: u64| [flaps_until(600, second), flaps_until(600, second.max(1) - 1)];
        assert!(flapping_seconds(both).is_empty());
    }

    #[test]
    fn drain_ends_the_count() {
        let mut flaps = Flaps::default();
        for round in 0..30 {
            let directors: &[_] = if round % 3 == 2 { &[] } else { &[("d2", round % 3 == 0)] };
            assert_eq!(flaps.observe(directors, round * 1_000), []);
        }
    }

    #[test]
    fn only_the_deviating_director_reports_its_clock() {
        let message = |offsets: &[(&str, i64)]| wrong_clock("d1", offsets).map(|f| f.message);
        assert_eq!(
            message(&[("d2", 3_600_000), ("d3", 3_600_020)]).unwrap(),
            "the clock of d1 is 3600 s behind that of d2, d3"
        );
        assert_eq!(
            message(&[("d2", -300_004)]).unwrap(),
            "the clock of d1 is 300 s ahead of that of d2"
        );
        for offsets in
            [&[][..], &[("d2", 300_000)], &[("d2", -900)], &[("d2", -300_000), ("d3", 5)]]
        {
            assert_eq!(message(offsets), None, "{offsets:?}");
        }
        assert_eq!(wrong_clock("d1", &[("d2", i64::MIN)]).unwrap().severity, Severity::Problem);
    }

    #[test]
    fn interrupted_condition_starts_again() {
        let mut timers = Timers::default();
        let rounds = [(0, true), (4, true), (5, false), (6, true), (10, true), (11, true)];
        let results = rounds.map(|(now_ms, holds)| {
            timers.begin_round(now_ms);
            timers.lasts("a", holds, 5)
        });
        assert_eq!(results, [false, false, false, false, false, true]);
    }

    #[test]
    fn rise_of_a_counter_is_remembered_for_a_while() {
        let mut timers = Timers::default();
        let results =
            [(0, 7), (1, 7), (2, 8), (MEMORY_MS, 8), (MEMORY_MS + 2, 8)].map(|(now_ms, count)| {
                timers.begin_round(now_ms);
                timers.has_risen("a", count)
            });
        assert_eq!(results, [false, false, true, true, false]);
    }
}
