//! Keeps this director's recent events across restarts, and merges the event lists of all directors.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use holdfast_admin::Event;
use parking_lot::Mutex;
use tokio::sync::Notify;

const MAX_EVENTS: usize = 1_000;

/// The minimum time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Events of different directors are merged if they have the same text and are at most this many seconds apart.
const SAME_EVENT_S: u64 = 5;

/// The events, newest first.
#[derive(Default)]
pub struct EventLog {
    events: Mutex<VecDeque<Event>>,
    changed: Notify,
}

impl EventLog {
    /// Adds an event, and discards the oldest one at the limit.
    pub fn record(&self, event: Event) {
        let mut events = self.events.lock();
        events.push_front(event);
        events.truncate(MAX_EVENTS);
        self.changed.notify_one();
    }

    /// The newest events.
    pub fn newest(&self, limit: u16) -> Vec<Event> {
        self.events.lock().iter().take(limit.into()).cloned().collect()
    }

    /// Loads the events of earlier runs, and saves all events after each change.
    pub async fn persist(&self, path: PathBuf) {
        let saved = tokio::fs::read(&path).await.unwrap_or_default();
        self.events.lock().extend(serde_json::from_slice::<Vec<Event>>(&saved).unwrap_or_default());
        loop {
            self.changed.notified().await;
            let (path, events) = (path.clone(), self.newest(u16::MAX));
            let save =
                move || holdfast_common::file::replace(&path, 0o600, &serde_json::to_vec(&events)?);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
                tracing::warn!(%error, "cannot save the recent events");
            }
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }
}

/// Merges the directors' lists, newest first.
pub fn merge(lists: impl Iterator<Item = Vec<Event>>) -> Vec<Event> {
    let mut all: Vec<Event> = lists.flat_map(|list| list.into_iter().rev()).collect();
    all.sort_by_key(|event| event.time_s);
    let (mut merged, mut latest) = (Vec::<Event>::new(), HashMap::<String, usize>::new());
    for event in all {
        match latest.get(&event.text).map(|index| &mut merged[*index]) {
            Some(same)
                if event.time_s <= same.time_s + SAME_EVENT_S
                    && !event.directors.iter().any(|d| same.directors.contains(d)) =>
            {
                same.directors.extend(event.directors);
                same.directors.sort();
                same.reason = same.reason.take().or(event.reason);
            }
            _ => {
                latest.insert(event.text.clone(), merged.len());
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
}
