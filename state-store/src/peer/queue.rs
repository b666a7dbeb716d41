//! Implements the send queue for one peer. Both the number of messages and their total size are limited. A full queue
//! drops its oldest message.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The capacity of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLimits {
    /// The maximum number of messages.
    pub messages: usize,
    /// The maximum total size of the messages in bytes.
    pub bytes: usize,
}

/// A queue is congested when it holds more than its limit divided by this value.
const CONGESTION_DIVISOR: usize = 8;

/// A queue counts as being in regular use for this long after a `push`, because another message is then likely to
/// follow soon. A busy director sends a batch of registrations every few milliseconds.
const ACTIVE_WITHIN: Duration = Duration::from_millis(60);

#[derive(Debug)]
pub(super) struct SendQueue {
    limits: QueueLimits,
    state: Mutex<State>,
    not_empty: Notify,
}

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    /// The time of the last call to `push`.
    pushed_at: Option<Instant>,
}

impl State {
    fn pop(&mut self) -> Option<Bytes> {
        let (_, message) = self.messages.pop_front()?;
        self.bytes -= message.len();
        Some(message)
    }
}

impl SendQueue {
    pub(super) fn new(limits: QueueLimits) -> SendQueue {
        SendQueue { limits, state: Mutex::default(), not_empty: Notify::new() }
    }

    /// Appends a message. Returns the number of older messages dropped to make room.
    pub(super) fn push(&self, message: Bytes) -> u64 {
        self.append(message, Instant::now(), false)
    }

    /// Like `push`, but if the queue is in regular use, the message waits for the next `push` or `flush`. It then
    /// shares a packet with other messages.
    pub(super) fn push_deferred(&self, message: Bytes) -> u64 {
        self.append(message, Instant::now(), true)
    }

    /// Like `push`, but the message always waits for the next `push` or `flush`. This call does not update `pushed_at`,
    /// so an idle queue still counts as idle.
    pub(super) fn push_unflushed(&self, message: Bytes) -> u64 {
        self.store(message, Instant::now())
    }

    /// Sends the deferred messages.
    pub(super) fn flush(&self) {
        if !self.state.lock().messages.is_empty() {
            self.not_empty.notify_one();
        }
    }

    fn append(&self, message: Bytes, now: Instant, may_wait: bool) -> u64 {
        let dropped = self.store(message, now);
        let mut state = self.state.lock();
        let waits = may_wait && state.pushed_at.is_some_and(|at| now - at < ACTIVE_WITHIN);
        if !may_wait {
            state.pushed_at = Some(now);
        }
        drop(state);
        if !waits {
            self.not_empty.notify_one();
        }
        dropped
    }

    fn store(&self, message: Bytes, now: Instant) -> u64 {
        let (mut state, mut dropped) = (self.state.lock(), 0);
        while !state.messages.is_empty()
            && (state.messages.len() >= self.limits.messages
                || state.bytes + message.len() > self.limits.bytes)
        {
            state.pop();
            dropped += 1;
        }
        state.bytes += message.len();
        state.messages.push_back((now, message));
        dropped
    }

    /// Whether a backlog is building up. Senders of non-urgent messages should then wait, because a full queue drops
    /// its oldest message regardless of importance.
    pub(super) fn is_congested(&self) -> bool {
        let state = self.state.lock();
        state.messages.len() > self.limits.messages / CONGESTION_DIVISOR
            || state.bytes > self.limits.bytes / CONGESTION_DIVISOR
    }

    /// Waits until the queue is not empty, then takes messages from the front until their total size reaches `bytes`.
    /// No message is lost if the future is cancelled.
    pub(super) async fn take(&self, bytes: usize) -> Vec<Bytes> {
        loop {
            let taken = self.take_now(bytes);
            if !taken.is_empty() {
                return taken;
            }
            // There is only one consumer, so a notification that `push` sent before this line is not lost.
            self.not_empty.notified().await;
        }
    }

    fn take_now(&self, bytes: usize) -> Vec<Bytes> {
        let (mut taken, mut sum) = (Vec::new(), 0);
        let mut state = self.state.lock();
        while sum < bytes
            && let Some(message) = state.pop()
        {
            sum += message.len();
            taken.push(message);
        }
        taken
    }

    /// Drops messages that have waited longer than `age`. Returns their number.
    pub(super) fn drop_stale(&self, age: Duration) -> u64 {
        let mut state = self.state.lock();
        let mut dropped = 0;
        while state.messages.front().is_some_and(|(since, _)| since.elapsed() > age) {
            state.pop();
            dropped += 1;
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(n: u8, length: usize) -> Bytes {
        vec![n; length].into()
    }

    fn first_bytes(messages: &[Bytes]) -> Vec<u8> {
        messages.iter().map(|m| m[0]).collect()
    }

    #[test]
    fn full_queue_drops_oldest_message() {
        let queue = SendQueue::new(QueueLimits { messages: 3, bytes: 100 });
        assert_eq!((1..=3).map(|n| queue.push(message(n, 1))).sum::<u64>(), 0);
        assert_eq!(queue.push(message(4, 1)), 1);
        assert_eq!(queue.push(message(5, 99)), 2);
        assert_eq!(first_bytes(&queue.take_now(1_000)), [4, 5]);
        // A single message that is larger than the byte limit is still accepted. It is then the only queued message.
        assert_eq!(queue.push(message(6, 500)), 0);
        assert_eq!(queue.push(message(7, 1)), 1);
        assert_eq!(first_bytes(&queue.take_now(1_000)), [7]);
        assert_eq!(queue.state.lock().bytes, 0);
    }

    #[test]
    fn sender_that_pauses_on_congestion_loses_no_messages() {
        let queue = SendQueue::new(QueueLimits { messages: 4_096, bytes: 8 << 20 });
        // The peer reads nothing for six seconds. Every 2 ms, the sender has a large batch, which can wait, and a small
        // urgent message, which cannot.
        let (mut dropped, mut batches) = (0, 0);
        for _ in 0..3_000 {
            if !queue.is_congested() {
                dropped += queue.push(message(1, 100_000));
                batches += 1;
            }
            dropped += queue.push(message(2, 200));
        }
        assert_eq!(dropped, 0);
        assert!(batches > 5, "some batches must be queued: {batches}");
        while !queue.take_now(1 << 20).is_empty() {}
        assert!(!queue.is_congested());
        (0..600).for_each(|_| assert_eq!(queue.push(message(3, 1)), 0));
        assert!(queue.is_congested(), "many small messages also count as a backlog");
    }

    #[test]
    fn take_respects_byte_limit_but_returns_at_least_one_message() {
        let queue = SendQueue::new(QueueLimits { messages: 10, bytes: 1_000 });
        (1..=4).for_each(|n| assert_eq!(queue.push(message(n, 10)), 0));
        assert_eq!(first_bytes(&queue.take_now(15)), [1, 2]);
        assert_eq!(first_bytes(&queue.take_now(1)), [3]);
    }

    #[test]
    fn stale_messages_are_dropped() {
        let queue = SendQueue::new(QueueLimits { messages: 10, bytes: 1_000 });
        queue.push(message(1, 10));
        assert_eq!(queue.drop_stale(Duration::from_secs(60)), 0);
        assert_eq!(queue.drop_stale(Duration::ZERO), 1);
        assert!(queue.take_now(1).is_empty());
    }

    #[tokio::test]
    async fn push_wakes_waiting_consumer() {
        let queue = std::sync::Arc::new(SendQueue::new(QueueLimits { messages: 10, bytes: 1_000 }));
        let taker = tokio::spawn({
            let queue = queue.clone();
            async move { queue.take(1).await }
        });
        tokio::task::yield_now().await;
        queue.push(message(1, 1));
        assert_eq!(first_bytes(&taker.await.unwrap()), [1]);
    }

    #[test]
    fn deferred_message_waits_only_in_an_active_queue() {
        use futures_util::FutureExt;
        let queue = SendQueue::new(QueueLimits { messages: 10, bytes: 100 });
        let is_woken = || queue.not_empty.notified().now_or_never().is_some();
        let start = Instant::now();
        let append = |n, ms, may_wait| {
            queue.append(message(n, 1), start + Duration::from_millis(ms), may_wait);
            is_woken()
        };
        assert!(append(1, 0, true), "no other message is expected");
        assert!(append(2, 10, false));
        assert!(!append(3, 20, true));
        queue.flush();
        assert!(is_woken());
        assert!(append(4, 70, true), "the expected message is overdue");
        assert_eq!(first_bytes(&queue.take_now(100)), [1, 2, 3, 4]);
        queue.flush();
        assert!(!is_woken());
    }
}
