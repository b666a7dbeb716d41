//! Keeps this director's recent events across restarts, and merges the event lists of all directors.
//!
//! The events are saved in `events.json` in the data directory, and a crash loses those of the last 5 s. The events of
//! commands and the accounts of failovers are copied to all running directors.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use holdfast_admin::Event;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{ClusterState, RevisionInfo};
use parking_lot::Mutex;
use tokio::sync::Notify;

const MAX_EVENTS: usize = 1_000;

/// The minimum time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Events of different directors are merged if they have the same text and are at most this many seconds apart.
const SAME_EVENT_S: u64 = 30;

/// The survivors' times for the loss of one director differ by at most this many seconds.
const SAME_LOSS_S: u64 = 5;

/// A clock is known only within the age of a summary. Smaller changes are ignored, because they would reorder events.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// The events, newest first.
#[derive(Default)]
pub struct EventLog {
    events: Mutex<VecDeque<Event>>,
    changed: Notify,
    /// How far each director's clock was last ahead of this director's, in milliseconds.
    clocks: Mutex<BTreeMap<String, i64>>,
}

/// The median of the clocks. Of two in the middle, the first name wins, so that all directors choose the same clock.
fn median(clocks: &BTreeMap<String, i64>) -> i64 {
    let mut sorted = Vec::from_iter(clocks);
    sorted.sort_by_key(|(_, ahead_ms)| **ahead_ms);
    let middle = [sorted.len().saturating_sub(1) / 2, sorted.len() / 2];
    middle.iter().filter_map(|index| sorted.get(*index)).min().map_or(0, |(_, ms)| **ms)
}

fn is_account(event: &Event, director: &str, time_s: u64) -> bool {
    event.failover.as_ref().is_some_and(|account| account.director == director)
        && event.time_s.abs_diff(time_s) <= SAME_LOSS_S
}

impl EventLog {
    /// Notes the directors' clocks. A director that is down keeps its entry.
    pub fn set_clocks(&self, node: &Node, cluster: &ClusterState) {
        let mut clocks = self.clocks.lock();
        clocks.retain(|name, _| cluster.member_named(name).is_some());
        clocks.insert(node.spec.id.clone(), 0);
        for (id, ahead_ms) in node.summaries.clock_offsets() {
            let Some(member) = cluster.members.get(&id) else { continue };
            let known = clocks.entry(member.name.clone()).or_default();
            if ahead_ms.abs_diff(*known) > CLOCK_TOLERANCE_MS {
                *known = if ahead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS { ahead_ms } else { 0 };
            }
        }
    }

    /// The Unix time by the median of the directors' clocks. One wrong clock therefore does not reorder the events.
    pub fn now_s(&self) -> u64 {
        unix_ms().saturating_add_signed(median(&self.clocks.lock())) / 1_000
    }

    /// Adds an event that `director` observes now.
    pub fn record(&self, director: &str, event: Event) {
        self.insert(Event { time_s: self.now_s(), directors: vec![director.to_owned()], ..event });
    }

    /// Adds an event, and discards an old one at the limit. Accounts go last, because a flapping backend can fill the log.
    pub fn insert(&self, event: Event) {
        let mut events = self.events.lock();
        events.push_front(event);
        if events.len() > MAX_EVENTS {
            let mut older = (MAX_EVENTS / 2..events.len()).rev();
            let ordinary = older.find(|index| events[*index].failover.is_none());
            events.remove(ordinary.unwrap_or(MAX_EVENTS));
        }
        self.changed.notify_one();
    }

    /// Whether the log has an account of a director's loss at this time.
    pub fn has_account(&self, director: &str, time_s: u64) -> bool {
        self.events.lock().iter().any(|event| is_account(event, director, time_s))
    }

    /// Removes the account of a loss that has not happened.
    pub fn retract_account(&self, director: &str, time_s: u64) {
        self.events.lock().retain(|event| !is_account(event, director, time_s));
        self.changed.notify_one();
    }

    /// The newest events, and each director's latest account even if that is beyond the limit.
    pub fn newest(&self, limit: u16) -> Vec<Event> {
        let (events, mut accounted) = (self.events.lock(), HashSet::new());
        let mut newest = Vec::new();
        for event in events.iter() {
            let is_latest = event.failover.as_ref().is_some_and(|a| accounted.insert(&a.director));
            if is_latest || newest.len() < limit.into() {
                newest.push(event.clone());
            }
        }
        newest
    }

    /// Describes a revision of the configuration as an event, unless it is older than the history.
    pub fn of_revision(&self, info: &RevisionInfo) -> Option<Event> {
        let author = info.author.as_ref()?;
        let clocks = self.clocks.lock();
        let error_ms = clocks.get(&author.director).map_or(0, |ms| median(&clocks) - ms);
        let forced = info.force.as_ref().map(|reason| format!(" (--force: {reason})"));
        Some(Event {
            time_s: author.time_s.saturating_add_signed((error_ms + 500).div_euclid(1_000)),
            text: match info.cause.restores() {
                Some(to) => format!("revision {} has restored revision {to}", info.revision),
                None => format!("revision {} was applied", info.revision),
            },
            reason: Some(info.message.clone() + &forced.unwrap_or_default()),
            directors: vec![author.director.clone()],
            author: Some(match &author.sudo_user {
                Some(user) if *user != author.user => format!("{user} as {}", author.user),
                _ => author.user.clone(),
            }),
            ..Event::default()
        })
    }

    /// Loads the events of earlier runs.
    pub async fn load(&self, path: &Path) {
        let saved = tokio::fs::read(path).await.unwrap_or_default();
        let mut events = self.events.lock();
        events.extend(serde_json::from_slice::<Vec<Event>>(&saved).unwrap_or_default());
        events.truncate(MAX_EVENTS);
    }

    /// Saves all events after each change.
    pub async fn save_changes(&self, path: &Path) {
        loop {
            self.changed.notified().await;
            let (path, events) = (path.to_owned(), self.newest(u16::MAX));
            let save =
                move || holdfast_common::file::replace(&path, 0o600, &serde_json::to_vec(&events)?);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
                tracing::warn!(%error, "cannot save the recent events");
            }
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }
}

/// Merges the directors' lists, newest first. Each director's events about one subject keep their order.
pub fn merge(lists: impl Iterator<Item = Vec<Event>>) -> Vec<Event> {
    let mut all: Vec<Event> = lists.flat_map(|list| list.into_iter().rev()).collect();
    all.sort_by_key(|event| (event.time_s, event.failover.is_none()));
    let mut merged = Vec::<Event>::new();
    let mut by_subject = HashMap::<String, Vec<usize>>::new();
    let mut published = HashSet::new();
    for event in all {
        // All directors have the same copy of a command's event, and of an account.
        if event.author.is_some() || event.failover.is_some() {
            if published.insert((event.time_s, event.text.clone())) {
                merged.push(event);
            }
            continue;
        }
        let subject = event.text.split(" is ").next().unwrap_or_default();
        let earlier = by_subject.entry(subject.to_owned()).or_default();
        let is_unseen = |other: &Event| {
            event.time_s <= other.time_s + SAME_EVENT_S
                && !event.directors.iter().any(|director| other.directors.contains(director))
        };
        let unseen = earlier.iter().rev().take_while(|index| is_unseen(&merged[**index]));
        match unseen.filter(|index| merged[**index].text == event.text).last() {
            Some(index) => {
                let same = &mut merged[*index];
                same.directors.extend(event.directors);
                same.directors.sort();
                same.reason = same.reason.take().or(event.reason);
            }
            None => {
                earlier.push(merged.len());
                merged.push(event);
            }
        }
    }
    merged.reverse();
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_release_0_5_0_are_read() {
        let dir = holdfast_node_fixture::released_data("d0382b31");
        let saved = std::fs::read(dir.path().join("d1/events.json")).unwrap();
        let events: Vec<Event> = serde_json::from_slice(&saved).unwrap();
        assert!(events.iter().any(|e| e.is_failure && e.text == "backend db/s2 is unhealthy"));
    }

    #[test]
    fn observations_are_joined_but_repetitions_are_not() {
        let event = |time_s, director: &str| Event {
            time_s,
            directors: vec![director.into()],
            ..Event::default()
        };
        let lists = [vec![event(3, "a"), event(0, "a")], vec![event(60, "b"), event(1, "b")]];
        let merged: Vec<_> = merge(lists.into_iter())
            .iter()
            .map(|e| format!("{} {}", e.time_s, e.directors.concat()))
            .collect();
        assert_eq!(merged, ["60 b", "3 a", "0 ab"]);
    }

    #[test]
    fn late_observations_keep_their_order() {
        let event = |time_s, state, director: &str| Event {
            time_s,
            text: format!("director d3 is {state}"),
            directors: vec![director.into()],
            ..Event::default()
        };
        let d1 = vec![event(9, "up", "d1")];
        let d2 = vec![event(11, "up", "d2"), event(10, "down", "d2")];
        assert_eq!(merge([d1, d2].into_iter())[0], event(11, "up", "d2"));
        let flaps = ["d1", "d2"].map(|d| vec![event(5, "up", d), event(5, "down", d)]);
        assert_eq!(merge(flaps.into_iter()).len(), 2);
    }

    #[test]
    fn directors_agree_on_the_time_despite_a_wrong_clock() {
        for clocks in [&[0, 3_600_000, 0][..], &[0, -3_600_000], &[0, 0, 0, 3_600_000]] {
            for own in clocks {
                let ahead = (1..).zip(clocks).map(|(n, clock)| (format!("d{n}"), clock - own));
                assert_eq!(own + median(&ahead.collect()), 0, "{clocks:?}");
            }
        }
    }

    #[test]
    fn account_outlasts_a_flood_of_events() {
        let log = EventLog::default();
        let account = Event { failover: Some(Default::default()), ..Event::default() };
        log.insert(account.clone());
        for _ in 0..2 * MAX_EVENTS {
            log.insert(Event::default());
        }
        assert_eq!(log.newest(1), [Event::default(), account]);
        assert_eq!(log.newest(u16::MAX).len(), MAX_EVENTS);
    }
}
