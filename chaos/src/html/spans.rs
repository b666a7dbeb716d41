//! Converts the directors' status history into time spans for the timeline chart. The spans show each director's state,
//! the Raft leaders and the forwarding tables in use.

use std::collections::{BTreeMap, BTreeSet};

use crate::scenario::report::{DirectorHistory, DirectorStatus};

/// A time span during which a value was constant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span<T> {
    /// The start of the span, in milliseconds since the run began.
    pub from: u64,
    /// The end of the span.
    pub until: u64,
    /// The value.
    pub value: T,
}

/// A director's state as shown in the timeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectorState {
    /// The director had not been started and had never replied.
    NotStarted,
    /// The director did not reply to status requests.
    Unresponsive,
    /// The director replied but announced no routes, because it was joining, draining or not ready.
    Withdrawn,
    /// The director announced its routes with lowered preference.
    Worse,
    /// The director announced its routes with normal preference.
    Announced,
}

/// A director's state together with its label.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LabelledState {
    /// The state.
    pub state: DirectorState,
    /// The state as text.
    pub label: String,
}

/// Returns a director's states from its first status sample to the end of the run.
pub fn state_spans(history: &DirectorHistory, end: u64) -> Vec<Span<LabelledState>> {
    let first = history.changes.iter().position(|c| c.status.is_some());
    let first_ms = first.map_or(0, |first| history.changes[first].at_ms);
    director_spans(history, end, |at_ms, status| {
        let Some(status) = status else {
            return if at_ms < first_ms {
                LabelledState { state: DirectorState::NotStarted, label: "not started".into() }
            } else {
                LabelledState { state: DirectorState::Unresponsive, label: "no answer".into() }
            };
        };
        let state = status.state.as_deref().unwrap_or("waiting");
        let announcement = status.announcement.as_deref().unwrap_or("not announced");
        let class = match announcement {
            "announced" => DirectorState::Announced,
            "worse" => DirectorState::Worse,
            _ => DirectorState::Withdrawn,
        };
        let ready = if status.ready { "" } else { ", not ready" };
        // Show the administrative state before the announcement, but omit the usual state `active`.
        let label = if state == "active" {
            format!("{announcement}{ready}")
        } else {
            format!("{state}, {announcement}{ready}")
        };
        LabelledState { state: class, label }
    })
}

/// The version of the forwarding tables that a director used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tables {
    /// Configuration revision.
    pub revision: u64,
    /// The version of the backends' health state.
    pub health_version: u64,
    /// The hash of the tables.
    pub hash: u64,
    /// Whether another director had a different hash for the same revision and health version.
    pub differs: bool,
}

/// Returns the forwarding tables of each director over time. A value of `None` means that the tables are unknown.
pub fn tables(histories: &[DirectorHistory], end: u64) -> Vec<Vec<Span<Option<Tables>>>> {
    let extract = |status: &DirectorStatus| {
        Some((status.revision?, status.health_version?, status.table_hash?))
    };
    let mut hashes: BTreeMap<(u64, u64), BTreeSet<u64>> = BTreeMap::new();
    let all =
        histories.iter().flat_map(|history| &history.changes).filter_map(|c| c.status.as_ref());
    for (revision, health_version, hash) in all.filter_map(extract) {
        hashes.entry((revision, health_version)).or_default().insert(hash);
    }
    let tables = |_: u64, status: Option<&DirectorStatus>| {
        let (revision, health_version, hash) = extract(status?)?;
        let differs = hashes.get(&(revision, health_version)).is_some_and(|all| all.len() > 1);
        Some(Tables { revision, health_version, hash, differs })
    };
    histories.iter().map(|history| director_spans(history, end, tables)).collect()
}

/// The leader of the control group and its term.
pub type Leader = Option<(String, u64)>;

/// The leader of the control group over time. If the directors disagree, the highest term wins.
pub fn leaders(histories: &[DirectorHistory], end: u64) -> Vec<Span<Leader>> {
    combined_spans(histories, end, |status| {
        let best = status.filter_map(|(_, s)| Some((s.term?, s.leader.clone()))).max();
        best.and_then(|(term, leader)| Some((leader?, term)))
    })
}

/// Returns the number of session groups that each director led over time, in the order of `histories`.
pub fn groups_led(histories: &[DirectorHistory], end: u64) -> Vec<Span<Vec<u32>>> {
    combined_spans(histories, end, |status| {
        let mut groups_led = vec![0; histories.len()];
        status.for_each(|(index, s)| groups_led[index] = s.shards_led);
        groups_led
    })
}

/// The times of session group elections, which are detected by an increase in the groups' terms.
pub fn elections(histories: &[DirectorHistory], end: u64) -> Vec<u64> {
    let mut highest = 0;
    let terms = combined_spans(histories, end, |status| {
        status.map(|(_, s)| s.shard_terms).max().unwrap_or(0)
    });
    let mut rises = Vec::new();
    for span in terms {
        if span.value > highest {
            // The first value is the initial state, not an observed election.
            if highest > 0 {
                rises.push(span.from);
            }
            highest = span.value;
        }
    }
    rises
}

/// Returns the planned changes as spans. At each point in time, the status of the director with the highest Raft term
/// is used.
pub fn planned(histories: &[DirectorHistory], end: u64) -> Vec<Span<String>> {
    let all = combined_spans(histories, end, |status| {
        let newest = status.max_by_key(|(_, s)| (s.term, s.revision));
        newest.map(|(_, s)| s.planned.clone()).unwrap_or_default()
    });
    let mut done: Vec<Span<String>> = Vec::new();
    for span in all {
        for value in span.value {
            match done.iter_mut().rev().find(|d| d.value == value && d.until == span.from) {
                Some(ongoing) => ongoing.until = span.until,
                None => done.push(Span { from: span.from, until: span.until, value }),
            }
        }
    }
    done
}

/// The spans of one director. Adjacent spans with equal values are merged.
fn director_spans<T: PartialEq>(
    history: &DirectorHistory,
    end: u64,
    extract: impl Fn(u64, Option<&DirectorStatus>) -> T,
) -> Vec<Span<T>> {
    let mut spans: Vec<Span<T>> = Vec::new();
    for (index, change) in history.changes.iter().enumerate() {
        let until = history.changes.get(index + 1).map_or(end, |next| next.at_ms).min(end);
        push(
            &mut spans,
            Span {
                from: change.at_ms,
                until,
                value: extract(change.at_ms, change.status.as_ref()),
            },
        );
    }
    spans
}

/// The spans of a value that is computed from the status of all directors at each point in time.
fn combined_spans<T: PartialEq>(
    histories: &[DirectorHistory],
    end: u64,
    extract: impl Fn(&mut dyn Iterator<Item = (usize, &DirectorStatus)>) -> T,
) -> Vec<Span<T>> {
    let times: BTreeSet<u64> = histories.iter().flat_map(|l| &l.changes).map(|c| c.at_ms).collect();
    let times: Vec<u64> = times.into_iter().collect();
    let mut at = vec![0; histories.len()];
    let mut spans: Vec<Span<T>> = Vec::new();
    for (index, now) in times.iter().enumerate() {
        for (history, at) in histories.iter().zip(&mut at) {
            *at += history.changes[*at..].iter().take_while(|c| c.at_ms <= *now).count();
        }
        let status = histories.iter().zip(&at).enumerate().filter_map(|(history, (l, at))| {
            Some((history, l.changes[..*at].last()?.status.as_ref()?))
        });
        let value = extract(&mut { status });
        let until = times.get(index + 1).copied().unwrap_or(end).min(end);
        push(&mut spans, Span { from: *now, until, value });
    }
    spans
}

fn push<T: PartialEq>(spans: &mut Vec<Span<T>>, span: Span<T>) {
    if span.from >= span.until {
        return;
    }
    match spans.last_mut() {
        Some(last) if last.value == span.value && last.until == span.from => {
            last.until = span.until
        }
        _ => spans.push(span),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::StatusChange;

    fn history(name: &str, changes: &[(u64, Option<DirectorStatus>)]) -> DirectorHistory {
        let changes = changes.iter().cloned().map(|(at_ms, status)| StatusChange { at_ms, status });
        DirectorHistory { name: name.into(), changes: changes.collect(), unrecorded: 0 }
    }

    fn sample(leader: &str, term: u64, hash: u64) -> Option<DirectorStatus> {
        Some(DirectorStatus {
            has_problem: false,
            outages: Vec::new(),
            state: Some("active".into()),
            ready: true,
            announcement: Some("announced".into()),
            leader: Some(leader.into()),
            term: Some(term),
            shards_led: 2,
            shard_terms: term * 3,
            revision: Some(5),
            health_version: Some(1),
            table_hash: Some(hash),
            planned: if term == 2 { vec!["drain d1".into()] } else { Vec::new() },
        })
    }

    fn plain<T: Clone>(spans: &[Span<T>]) -> Vec<(u64, u64, T)> {
        spans.iter().map(|s| (s.from, s.until, s.value.clone())).collect()
    }

    #[test]
    fn director_without_status_is_unresponsive() {
        let changes = [(0, None), (20, sample("d1", 1, 7)), (40, None), (60, sample("d1", 1, 7))];
        let history = history("d1", &changes);
        let actual: Vec<_> = plain(&state_spans(&history, 100))
            .into_iter()
            .map(|(f, u, t)| (f, u, t.state))
            .collect();
        assert_eq!(
            actual,
            [
                (0, 20, DirectorState::NotStarted),
                (20, 40, DirectorState::Announced),
                (40, 60, DirectorState::Unresponsive),
                (60, 100, DirectorState::Announced)
            ]
        );
    }

    #[test]
    fn highest_term_determines_leader() {
        let histories = [
            history("d1", &[(0, sample("d1", 1, 7)), (50, None)]),
            // d2 still reports d1 as the leader for a while.
            history(
                "d2",
                &[(10, sample("d1", 1, 7)), (70, sample("d2", 2, 7)), (90, sample("d2", 3, 7))],
            ),
        ];
        let leaders = plain(&leaders(&histories, 100));
        let expected = [(0, 70, ("d1", 1)), (70, 90, ("d2", 2)), (90, 100, ("d2", 3))];
        let expected = expected.map(|(f, u, (name, term))| (f, u, Some((name.to_owned(), term))));
        assert_eq!(leaders, expected);
        assert_eq!(elections(&histories, 100), [70, 90]);
        assert_eq!(plain(&planned(&histories, 100)), [(70, 90, "drain d1".to_owned())]);
        let groups_led = plain(&groups_led(&histories, 100));
        assert_eq!(groups_led, [(0, 10, vec![2, 0]), (10, 50, vec![2, 2]), (50, 100, vec![0, 2])]);
    }

    #[test]
    fn different_tables_for_same_revision_are_flagged() {
        let same =
            [history("d1", &[(0, sample("d1", 1, 7))]), history("d2", &[(10, sample("d1", 1, 7))])];
        let extract = |histories: &[DirectorHistory]| -> Vec<Vec<bool>> {
            let tables = tables(histories, 100);
            let actual = |spans: &Vec<Span<Option<Tables>>>| {
                spans.iter().filter_map(|s| s.value.as_ref()).map(|t| t.differs).collect()
            };
            tables.iter().map(actual).collect()
        };
        assert_eq!(extract(&same), [[false], [false]]);
        let differing = [same[0].clone(), history("d2", &[(10, sample("d1", 1, 8))])];
        assert_eq!(extract(&differing), [[true], [true]]);
    }

    #[test]
    fn status_changes_after_end_of_run_are_ignored() {
        let late = history("d1", &[(0, None), (150, sample("d1", 1, 7))]);
        assert_eq!(plain(&state_spans(&late, 100)).len(), 1);
        assert!(leaders(&[late], 100).iter().all(|s| s.until <= 100));
    }
}
