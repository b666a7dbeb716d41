//! Broadcasts summaries, health, load and bindings to the other directors. Broadcasts need no quorum.
//!
//! A message is sent when its content changes. Delivery is not guaranteed, so every topic can also repeat its message
//! once a second. The messages are JSON, because a new field must not break a director that runs an older release.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node_os::clock::{TICK, mono_ms, until_next_tick};
use serde::Serialize;

use super::node::Node;

/// The minimum time between two changes of a published value. It bounds the rate of broadcasts.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Sends a message to all other live directors.
pub fn send(node: &Node, message: &impl Serialize) {
    node.store.broadcast(encode(message));
}

/// Encodes a message. If that fails, the result is empty, and the receivers ignore it.
fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message)
        .inspect_err(|error| tracing::error!(%error, "cannot serialize a peer message"))
        .unwrap_or_default()
}

/// Calls `turn`, which broadcasts one topic, after every [change](Node::changes) and at least once a second.
///
/// `turn` receives true when a second has passed or a director has become reachable. It must then send its content even
/// if that content is unchanged. `turn` may return the interval until its next call, in order to poll content that
/// workers change without an event.
pub async fn run(node: &Node, mut turn: impl FnMut(bool) -> Option<Duration>) {
    let (mut changes, mut second, mut reachable) = (node.changes(), 0, Vec::new());
    loop {
        let up: Vec<_> = node.store.peers().iter().filter(|p| p.up).map(|p| p.id).collect();
        let now_s = mono_ms() / 1_000;
        let repeat = now_s != second || up.iter().any(|id| !reachable.contains(id));
        (second, reachable) = (now_s, up);
        changes.wait(Some(until_next_tick(turn(repeat).unwrap_or(TICK)))).await;
    }
}

/// Broadcasts the value that `current` returns, if any. Like `turn` in `run`, `current` receives true when even an
/// unchanged value must be sent.
pub async fn publish<T: PartialEq, M: Serialize>(
    node: &Node,
    mut current: impl FnMut(bool) -> Option<Arc<T>>,
    message: impl Fn(&T) -> M,
) {
    let mut published = Published::default();
    let turn = |repeat| {
        let step = published.step(current(repeat)?, repeat, mono_ms(), |v| encode(&message(v)));
        match step {
            Step::Send(encoded) => node.store.broadcast(encoded),
            Step::Defer => return Some(MIN_INTERVAL),
            Step::Skip => {}
        }
        None
    };
    run(node, turn).await;
}

/// The value that was sent last. Its encoding is cached, because a value may list thousands of backends.
struct Published<T> {
    last: Option<(Arc<T>, Vec<u8>)>,
    next_change_ms: u64,
}

#[derive(PartialEq, Debug)]
enum Step {
    Send(Vec<u8>),
    /// The value has changed too soon after the previous change.
    Defer,
    Skip,
}

impl<T> Default for Published<T> {
    fn default() -> Self {
        Published { last: None, next_change_ms: 0 }
    }
}

impl<T: PartialEq> Published<T> {
    fn step(
        &mut self,
        value: Arc<T>,
        repeat: bool,
        now_ms: u64,
        encode: impl FnOnce(&T) -> Vec<u8>,
    ) -> Step {
        match &self.last {
            Some((last, encoded)) if Arc::ptr_eq(last, &value) || *last == value => {
                if repeat {
                    Step::Send(encoded.clone())
                } else {
                    Step::Skip
                }
            }
            _ if now_ms < self.next_change_ms => Step::Defer,
            _ => {
                self.next_change_ms = now_ms + MIN_INTERVAL.as_millis() as u64;
                let encoded = encode(&value);
                self.last = Some((value, encoded.clone()));
                Step::Send(encoded)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_sent_on_change_and_repeated_without_encoding() {
        let (mut published, encode) = (Published::default(), |value: &u8| vec![*value]);
        assert_eq!(published.step(Arc::new(1), false, 0, encode), Step::Send(vec![1]));
        assert_eq!(published.step(Arc::new(1), false, 500, encode), Step::Skip);
        let repeated = published.step(Arc::new(1), true, 1_000, |_| unreachable!());
        assert_eq!(repeated, Step::Send(vec![1]));
        assert_eq!(published.step(Arc::new(2), false, 1_001, encode), Step::Send(vec![2]));
        assert_eq!(published.step(Arc::new(3), false, 1_002, encode), Step::Defer);
        assert_eq!(published.step(Arc::new(3), false, 1_051, encode), Step::Send(vec![3]));
    }
}
