//! Tests the verdict with synthetic rounds, at rates from one attempt a second to 50,000.

use holdfast_schema::cluster::BackendId;

use super::*;

fn round(attempts: i64, incomplete: i64, causes: &[(&'static str, i64)]) -> Tally {
    let mut tally = Tally { attempts, incomplete, ..Tally::default() };
    for (reason, count) in causes {
        tally.count(Cause((*reason).into(), Some(BackendId(1))), *count);
    }
    tally
}

/// The states in `seconds` further rounds.
fn run(history: &mut History, seconds: i64, mut tally: impl FnMut(i64) -> Tally) -> Vec<Served> {
    (0..seconds).map(|second| history.record(tally(second)).state).collect()
}

fn healthy(rate: i64) -> History {
    let mut history = History::default();
    assert_eq!(run(&mut history, 90, |_| round(rate, 0, &[])), [Served::Served; 90]);
    history
}

/// The failures in one second, spread evenly.
fn share(rate: i64, percent: i64, second: i64) -> i64 {
    rate * percent * (second + 1) / 100 - rate * percent * second / 100
}

#[test]
fn share_of_failures_decides_at_every_rate() {
    for rate in [1, 3, 20, 50_000] {
        for (percent, expected) in [
            (3, Served::Served),
            (7, Served::Degraded),
            (50, Served::Degraded),
            (100, Served::Down),
        ] {
            let mut history = healthy(rate);
            let states =
                run(&mut history, 180, |s| round(rate, 0, &[("refused", share(rate, percent, s))]));
            assert_eq!(states[60..], [expected; 120], "{percent} % of {rate}");
            let states = run(&mut history, 60, |_| round(rate, 0, &[]));
            assert_eq!(states[59], Served::Served);
        }
    }
}

#[test]
fn total_outage_appears_and_ends_within_ten_seconds() {
    for rate in [1, 50_000] {
        let mut history = healthy(rate);
        let states = run(&mut history, 30, |_| round(rate, rate, &[(UNANSWERED, rate)]));
        assert!(states[5] != Served::Served && states[9] == Served::Down, "{states:?}");
        assert_eq!(run(&mut history, 10, |_| round(rate, 0, &[]))[9], Served::Served);
    }
}

#[test]
fn certificate_that_was_never_trusted_is_an_outage() {
    for rate in [1, 4, 50_000] {
        let mut history = History::default();
        let states = run(&mut history, 900, |_| round(rate, 0, &[(UNTRUSTED, rate)]));
        assert_eq!(states[20..], [Served::Down; 880], "{rate}");
        assert_eq!(run(&mut history, 60, |_| round(rate, 0, &[]))[59], Served::Served);
    }
    let scanners = |s| round(i64::from(s % 6 == 0), 0, &[(UNTRUSTED, i64::from(s % 6 == 0))]);
    assert_eq!(run(&mut History::default(), 300, scanners), [Served::Served; 300]);
}

#[test]
fn brief_failures_and_handshakes_in_progress_are_served() {
    let burst = |s| round(100, 0, &[("refused", if s < 4 { 100 } else { 0 })]);
    assert_eq!(run(&mut healthy(100), 30, burst), [Served::Served; 30]);
    let bursts = |s| match s % 3 {
        0 => round(500, 500, &[(UNANSWERED, 500)]),
        1 => round(0, -500, &[(UNANSWERED, -500)]),
        _ => Tally::default(),
    };
    assert_eq!(run(&mut healthy(1), 90, bursts), [Served::Served; 90]);
}

/// A director that dies takes its last counts with it, so the answers that it forwarded are missing from the sum.
#[test]
fn background_does_not_make_one_burst_last() {
    for rate in [400, 50_000] {
        let burst = |s| if s == 12 { rate } else { 0 };
        let in_progress = |s| {
            let unanswered = burst(s) + if s % 2 == 0 { 2 } else { -2 };
            round(rate, unanswered, &[(UNANSWERED, unanswered)])
        };
        assert_eq!(run(&mut healthy(rate), 60, in_progress), [Served::Served; 60], "{rate}");
        let trickle = |s| round(rate, 0, &[("refused", burst(s).max(1))]);
        assert_eq!(run(&mut healthy(rate), 60, trickle), [Served::Served; 60], "{rate}");
    }
}

#[test]
fn lost_answers_fail_only_the_clients_that_repeat_their_syn() {
    let scan = |_| round(1_000, 999, &[]);
    assert_eq!(run(&mut healthy(1), 90, scan), [Served::Served; 90]);
    let lossy = |_| round(100, 0, &[(UNFINISHED, 20)]);
    assert_eq!(run(&mut healthy(100), 90, lossy), [Served::Served; 90]);
    let lost = |_| round(10, 10, &[(UNFINISHED, 20)]);
    assert_eq!(run(&mut healthy(10), 15, lost)[14], Served::Down);
}

#[test]
fn silence_is_a_failure_only_if_it_is_unusual() {
    for rate in [1, 20, 50_000] {
        for (percent, expected) in
            [(10, Served::Degraded), (33, Served::Degraded), (100, Served::Down)]
        {
            let silent = |s| round(rate, 0, &[(NO_REPLY, share(rate, percent, s))]);
            assert_eq!(
                run(&mut healthy(rate), 900, silent)[60..],
                [expected; 840],
                "{percent} % of {rate}"
            );
            assert_eq!(
                run(&mut History::default(), 900, silent),
                [Served::Served; 900],
                "{percent} % of {rate}"
            );
        }
    }
}

#[test]
fn unanswered_junk_is_no_outage_while_clients_are_served() {
    for rate in [1, 20, 500] {
        let mut history = healthy(rate);
        let states = run(&mut history, 120, |_| round(rate + 20_000, 0, &[(NO_REPLY, 20_000)]));
        assert!(!states.contains(&Served::Down), "{states:?}");
        assert_eq!(states[119], Served::Degraded);
        let silent = |_| round(rate + 20_000, 0, &[(NO_REPLY, rate + 20_000)]);
        assert_eq!(run(&mut history, 10, silent)[9], Served::Down);
        let refused = |_| round(rate + 20_000, 0, &[("refused", 20_000)]);
        assert_eq!(run(&mut healthy(rate), 10, refused)[9], Served::Down);
    }
}

#[test]
fn unknown_clients_count_only_if_they_are_many() {
    let silent = |served, strangers, suspects| Tally {
        strangers,
        suspects,
        ..round(served + strangers + suspects, 0, &[(NO_REPLY, strangers + suspects)])
    };
    for rate in [1, 20, 50_000] {
        let visitors = run(&mut healthy(rate), 120, |_| silent(0, rate, 0));
        assert_eq!(visitors[60..], [Served::Down; 60], "{rate}");
        let scanner = run(&mut healthy(rate), 120, |s| silent(rate, i64::from(s < 9), 100 * rate));
        assert_eq!(scanner, [Served::Served; 120], "{rate}");
    }
    let mut history = History::default();
    run(&mut history, 90, |_| silent(100, 1, 0));
    let night = run(&mut history, 120, |_| silent(1, 1, 0));
    assert_eq!(night, [Served::Served; 120], "the junk has not increased");
}

#[test]
fn other_failures_confirm_those_of_suspects() {
    let closed = |_| Tally { suspects: 14, ..round(20, 0, &[(NO_REPLY, 20)]) };
    assert_eq!(run(&mut healthy(20), 60, closed)[10..], [Served::Down; 50]);
    let mut history = healthy(20);
    run(&mut history, 10, |_| Tally { strangers: 20, ..round(20, 0, &[(NO_REPLY, 20)]) });
    let again = |_| Tally { suspects: 20, ..round(20, 0, &[(NO_REPLY, 20)]) };
    assert_eq!(run(&mut history, 200, again), [Served::Down; 200]);
    assert_eq!(run(&mut history, 15, |_| round(20, 0, &[]))[14], Served::Served);
}

#[test]
fn failures_in_waves_give_a_steady_verdict() {
    let waves = |s| round(100, 0, &[("refused", if s % 30 < 15 { 9 } else { 4 })]);
    assert_eq!(run(&mut healthy(100), 300, waves)[10..], [Served::Degraded; 290]);
    let bursts = |s| round(20, 0, &[(RESET, if s % 8 == 0 { 20 } else { 0 })]);
    assert_eq!(run(&mut healthy(20), 300, bursts)[20..], [Served::Degraded; 280]);
}

#[test]
fn isolation_also_excuses_the_backends_for_its_first_moment() {
    let mut history = History::default();
    let mut held = round(2, 2, &[(UNANSWERED, 2)]);
    history.record(held.clone());
    held.excuse_backends();
    assert_eq!(history.record(held).failures, [(Cause(UNANSWERED.into(), None), 4)]);
}

#[test]
fn director_is_named_only_if_the_others_succeed() {
    let blamed = |parts: [(i64, i64); 2]| {
        let mut tally = Tally::default();
        for (id, (attempts, failed)) in (1..).zip(parts) {
            tally.add_part(DirectorId(id), &round(attempts, 0, &[("refused", failed)]));
        }
        let mut history = History::default();
        run(&mut history, 10, |_| tally.clone());
        history.record(tally).director
    };
    assert_eq!(blamed([(10, 0), (10, 5)]), Some(DirectorId(2)));
    assert_eq!(blamed([(10, 4), (10, 5)]), None);
    assert_eq!(blamed([(0, 0), (10, 5)]), None);
}

#[test]
fn idle_subject_is_forgotten() {
    let mut judge = Judge::default();
    judge.record([(Subject::Site("wiki".into()), round(1, 0, &[]))].into());
    assert!((0..MAX_ROUNDS).all(|_| judge.record(BTreeMap::new()).len() == 1));
    assert!(judge.record(BTreeMap::new()).is_empty());
}
