//! Draws up the account of a failover, from the lost director's last summary and the survivors' counts. This module
//! does no I/O.
//!
//! The survivors count the moved and the idle sessions. The other figures come from the last report of the director or
//! its proxy, and can miss the last second or two. The bound on further losses includes:
//!
//! - the unprotected sessions, although they may have been copied later;
//! - the other directors' sessions without a second copy, because routers may redistribute all flows;
//! - the untraced sessions, if three directors or all replicas of a session group are down;
//! - the sessions without a second copy of a director that has returned, because it may have kept them. Idle ones can
//!   survive a longer pause too.
//!
//! Without a majority, a director cannot distinguish a peer's failure from a partition, which the account states.
//! If only this director turns out to have been cut off, it withdraws the account, except in a pair without a
//! tie-breaker.

use holdfast_admin::{Event, Failover};
use holdfast_node_cluster::summary::Summary;
use holdfast_schema::bucket::BUCKETS;

use crate::admin::peers::Held;

/// What is known of a lost director when its account is due.
pub enum Outcome {
    /// Its daemon has started again.
    Restarted,
    /// The same daemon responds again.
    Resumed,
    /// It is still silent.
    Gone(Survivors),
}

/// The counts of the directors that are running.
#[derive(Default)]
pub struct Survivors {
    pub counts: Vec<Held>,
    /// Whether every other director has answered.
    pub is_complete: bool,
    /// Whether sessions that the summary does not single out may have lost all their copies.
    pub may_lack_copies: bool,
    /// Their own sessions without a second copy, which routers may have moved to another director.
    pub exposed: u64,
    /// Whether the cluster has declared the director down.
    pub is_declared: bool,
}

/// Counts the sessions that the survivors hold for the lost director. Several of them hold the same bucket.
fn count_held(counts: &[Held]) -> u64 {
    let most = |bucket| counts.iter().filter_map(|held| held.by_bucket.get(bucket)).max();
    (0..BUCKETS).filter_map(most).sum()
}

/// Fills in the figures of a director that is still silent, and describes them.
fn trace(account: &mut Failover, never: u64, survivors: &Survivors) -> String {
    let counts = &survivors.counts;
    let moved = counts.iter().map(|held| held.adopted).sum();
    let mut idle = count_held(counts);
    // Until the store has an adoption, the other survivors still count its session as idle.
    let is_inflated = counts.len() > 1 && counts.iter().any(|held| held.has_unconfirmed_adoptions);
    if is_inflated {
        idle = idle.min(account.sessions.saturating_sub(never + moved));
    }
    // The summary lacks the sessions of the director's last second.
    account.sessions = account.sessions.max(moved + idle + never);
    let rest = account.sessions - moved - idle - never;
    if survivors.may_lack_copies {
        account.possibly_lost = account.possibly_lost.max(rest);
    }
    (account.moved, account.idle, account.lost) = (Some(moved), Some(idle), never);
    let is_traced = survivors.is_complete && !survivors.may_lack_copies;
    let mut text = format!(
        "{}{moved} moved, {}{idle} idle and safe, {never} without a second copy",
        if survivors.is_complete || rest == 0 { "" } else { "at least " },
        if is_inflated { "at most " } else { "" },
    );
    if rest > 0 {
        let is_ended = is_traced && account.possibly_lost == 0;
        text += &format!(", {rest} {}", if is_ended { "ended" } else { "ended or not traced" });
    }
    text
}

/// Returns the account as an event without a time. `failed_proxies` lists the name and the client connections of each
/// proxy that has failed with the director.
pub fn event(
    director: &str,
    last: &Summary,
    outcome: &Outcome,
    failed_proxies: &[(&str, u64)],
) -> Event {
    let never = last.never_replicated.unwrap_or(0);
    let mut account = Failover {
        director: director.to_owned(),
        sessions: last.owned,
        possibly_lost: last.unprotected_sessions,
        ..Failover::default()
    };
    let (title, figures) = match outcome {
        Outcome::Gone(survivors) => ("failover", trace(&mut account, never, survivors)),
        // A director can keep its sessions through a restart or a pause, but their clients may have been reset.
        Outcome::Restarted | Outcome::Resumed => {
            account.possibly_lost += never;
            let is_restart = matches!(outcome, Outcome::Restarted);
            let title = if is_restart { "restart" } else { "pause or partition" };
            (title, format!("{never} without a second copy"))
        }
    };
    let mut reason = format!("it had {} sessions: {figures}", account.sessions);
    if last.unprotected_sessions > 0 {
        reason += &format!("; up to {} of all were unprotected", last.unprotected_sessions);
    }
    for (name, connections) in failed_proxies {
        account.proxied += connections;
        reason += &format!("; proxy {name} failed with it, and lost {connections} connections");
    }
    if let Outcome::Gone(Survivors { exposed: exposed @ 1.., .. }) = outcome {
        account.possibly_lost += exposed;
        reason += &format!(
            "; routers may have moved up to {exposed} sessions of other directors that have no second copy"
        );
    }
    if matches!(outcome, Outcome::Gone(Survivors { is_declared: false, .. })) {
        reason +=
            "; no majority has confirmed its failure, so it may be serving behind a partition";
    }
    account.lost += account.proxied;
    let lost = match (account.lost, account.possibly_lost) {
        (lost, 0) => lost.to_string(),
        (0, more) => format!("at most {more}"),
        (lost, more) => format!("{lost} to {}", lost + more),
    };
    Event {
        is_failure: account.lost + account.possibly_lost > 0,
        text: format!("{title} of director {director}: {lost} lost"),
        reason: Some(reason),
        failover: Some(account),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last(owned: u64, never: u64, unprotected_sessions: u64) -> Summary {
        Summary { owned, never_replicated: Some(never), unprotected_sessions, ..Summary::default() }
    }

    /// Two survivors, which have adopted 10 sessions and hold 7 idle ones.
    fn survivors() -> Survivors {
        let held = |adopted, by_bucket| Held { adopted, by_bucket, ..Held::default() };
        let counts = vec![held(6, vec![3, 0, 2]), held(4, vec![3, 2, 0])];
        Survivors { counts, is_complete: true, is_declared: true, ..Survivors::default() }
    }

    fn text(last: Summary, outcome: Outcome, proxies: &[(&str, u64)]) -> String {
        let event = event("d2", &last, &outcome, proxies);
        format!("{}; {}", event.text, event.reason.unwrap())
    }

    #[test]
    fn harmless_crash_loses_nothing_whatever_the_summary_missed() {
        let start = "failover of director d2: 0 lost; it had";
        let figures = "10 moved, 7 idle and safe, 0 without a second copy";
        for (owned, expected) in [
            (3, format!("{start} 17 sessions: {figures}")),
            (20, format!("{start} 20 sessions: {figures}, 3 ended")),
        ] {
            assert_eq!(text(last(owned, 0, 0), Outcome::Gone(survivors()), &[]), expected);
        }
    }

    #[test]
    fn uncertain_losses_are_bounds() {
        let lacking = Survivors { may_lack_copies: true, ..survivors() };
        let exposed = Survivors { exposed: 7, ..survivors() };
        for (last, outcome, proxies, expected) in [
            (last(21, 4, 0), Outcome::Gone(exposed), &[][..], "d2: 4 to 11 lost"),
            (last(30, 13, 0), Outcome::Gone(survivors()), &[][..], "d2: 13 lost"),
            (last(30, 13, 0), Outcome::Gone(survivors()), &[("p2", 4)], "d2: 17 lost"),
            (last(32, 13, 2), Outcome::Gone(survivors()), &[], "d2: 13 to 15 lost"),
            (last(25, 0, 0), Outcome::Gone(lacking), &[], "d2: at most 8 lost"),
            (last(30, 13, 0), Outcome::Restarted, &[], "restart of director d2: at most 13 lost"),
            (last(30, 0, 0), Outcome::Resumed, &[], "partition of director d2: 0 lost"),
        ] {
            let text = text(last, outcome, proxies);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn unconfirmed_adoptions_are_not_counted_twice() {
        let mut survivors = survivors();
        survivors.counts[0].has_unconfirmed_adoptions = true;
        let text = text(last(12, 0, 0), Outcome::Gone(survivors), &[]);
        assert!(text.contains("12 sessions: 10 moved, at most 2 idle"), "{text}");
    }
}
