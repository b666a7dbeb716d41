//! Detects a SYN flood on one listener by comparing the numbers of begun and completed handshakes.
//!
//! With full NAT, a handshake begins with its SYN-ACK, because a SYN that no backend answers says nothing about its
//! sender. In the other modes the SYN-ACK may bypass the director, so the SYN counts instead.
//!
//! A worker starts the defence as soon as it finds that the incomplete handshakes exceed the threshold. Every second,
//! the daemon reviews the counts, adjusts the threshold, and ends the defence if the flood is over.
//!
//! A handshake is no evidence of a flood if the director itself may hold or have lost its ACK ([`Unread`]).
//!
//! If a listener has no defence and all half-open slots are in use, new sessions replace old half-open ones. A client
//! must then complete its handshake before the flood refills the slots, which takes about 1.5 s at 10,000 SYNs per
//! second and a `max-sessions` of 65,536. With the defence, a client whose ACK is lost is probed for 15 s, and its
//! first data can complete the handshake for at least 27 s.
//!
//! Other floods are limited elsewhere. By default, queries that find no session are limited to 500 a second for each
//! kind of packet (100 for fragments), and packets that look like retransmissions may cause 2,000 more. During a flood
//! of UDP flows, a young flow gets a new session if it moves to a director other than its witnesses. A flow that has
//! moved loses datagrams while the queries to its session's replicas time out.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use parking_lot::Mutex;

use super::offer::Offer;

/// The defence starts when more than this many handshakes stay incomplete within a second. The threshold is raised by
/// the number of handshakes completed in the previous second, because a busy listener with distant clients has that
/// many in progress.
const START_THRESHOLD: i64 = 512;

/// Like `START_THRESHOLD`, for a *heavy* flood, which needs more cookies than the workers can remember. A flood stops
/// being heavy below half of this rate.
const HEAVY_THRESHOLD: i64 = 8_192;

/// A flood counts as continuing while at least this many handshakes a second stay incomplete, provided that they make
/// up at least a fifth of all handshakes.
const CONTINUE_RATE: u64 = 100;

/// A rate limit or a backend's full SYN queue can keep the rate of SYN-ACKs below [`START_THRESHOLD`]. The defence then
/// starts if at least this many SYN-ACKs a second, and at least half of all SYN-ACKs, stay unanswered.
const LIMITED_RATE: u64 = 5;

/// A flood is reported only after this many of the daemon's once-a-second reviews have detected it. A burst of real
/// connections shows up in only one review.
const CONFIRMING_REVIEWS: u32 = 2;

/// The defence ends after this many milliseconds without a flood.
const CALM_MS: u64 = 10_000;

/// Like `CALM_MS`, for a flood that was never confirmed.
const UNCONFIRMED_CALM_MS: u64 = 2_000;

/// The shortest interval over which rates are computed.
const MIN_REVIEW_MS: u64 = 900;

/// One director's SYN flood statistics for a listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SynCounts {
    /// SYNs that were answered with a cookie or, without full NAT, forwarded without a session.
    pub stateless: u64,
    /// The handshakes counted in `stateless` that a client has completed.
    pub accepted: u64,
    /// Segments that had neither a session nor a valid cookie. They are counted only while the listener issues cookies.
    pub rejected: u64,
    /// During a flood, the most recent number of incomplete handshakes per second.
    pub flood_rate: Option<u64>,
}

/// The frames of all listeners that the director has delayed or lost. Any of them may have completed a handshake. Shed
/// SYNs are not included, because they begin no handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Unread {
    /// Frames that are queued now.
    pub waiting: u64,
    /// Frames that were lost in full queues or in stalls since the daemon started.
    pub lost: u64,
}

#[derive(Debug, Default)]
struct Review {
    received: u64,
    waiting: u64,
    at_ms: u64,
    begun: u64,
    completed: u64,
    /// The number of periodic reviews that have detected the current flood.
    findings: u32,
    rate: u64,
    /// Whether `rate` is high enough for a flood to count as continuing.
    is_suspect: bool,
    calm_since_ms: u64,
}

/// The state of one listener, which the workers and the daemon share.
#[derive(Debug, Default)]
pub struct FloodWatch {
    begun: AtomicU64,
    completed: AtomicU64,
    /// The next three counters cover the time since the last call of `review`. `syns` counts the full-NAT SYNs that got
    /// no cookie, and `limited` counts how many of those SYNs the rate limit refused. `repeated` counts the unanswered
    /// SYN-ACKs that backends retransmitted.
    syns: AtomicU64,
    limited: AtomicU64,
    repeated: AtomicU64,
    pub(crate) offer: Offer,
    /// The part of `begun - completed` that does not count towards the threshold.
    tolerated: AtomicI64,
    /// [`Unread::lost`] at the last review.
    lost: AtomicU64,
    flooded: AtomicBool,
    confirmed: AtomicBool,
    /// Whether another director has detected a flood on this listener. If so, this director confirms a flood after one
    /// periodic review instead of `CONFIRMING_REVIEWS`.
    elsewhere: AtomicBool,
    heavy: AtomicBool,
    /// Whether a worker has been overloaded during the confirmed flood. The flood then counts as heavy regardless of
    /// its rate.
    overloading: AtomicBool,
    expected_until_ms: AtomicU64,
    stateless: AtomicU64,
    accepted: AtomicU64,
    rejected: AtomicU64,
    /// Workers never take this lock.
    review: Mutex<Review>,
}

impl FloodWatch {
    /// Whether the listener receives more SYNs than real clients would send, or did so recently.
    #[inline]
    pub fn is_flooded(&self) -> bool {
        self.flooded.load(Relaxed)
    }

    /// Whether clients may still complete handshakes whose SYNs were handled without a session.
    pub(crate) fn is_expected(&self, now_ms: u64) -> bool {
        now_ms < self.expected_until_ms.load(Relaxed)
    }

    pub(crate) fn set_elsewhere(&self, is_defended: bool) {
        self.elsewhere.store(is_defended, Relaxed);
    }

    pub(crate) fn expect_until(&self, until_ms: u64) {
        self.expected_until_ms.store(until_ms, Relaxed);
    }

    /// Whether the flood is *heavy*: it has exceeded `HEAVY_THRESHOLD` or overloaded a worker. The XDP program then
    /// issues the cookies, and the workers keep no record of them.
    pub fn is_heavy(&self) -> bool {
        self.heavy.load(Relaxed) || self.is_overloading()
    }

    /// Whether a flood is still going on and has lasted too long to be a burst of real connections.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Relaxed)
    }

    pub(crate) fn is_overloading(&self) -> bool {
        self.overloading.load(Relaxed)
    }

    /// Records that a worker is overloaded during a confirmed flood. Returns false if no flood is confirmed, or if the
    /// overload was already recorded.
    pub(crate) fn note_overload(&self) -> bool {
        self.is_confirmed() && !self.overloading.swap(true, Relaxed)
    }

    /// Records `count` new handshakes that await the client's ACK. Returns true if they cross the threshold for a flood
    /// or for a heavy flood.
    pub fn count_begun(&self, count: u64) -> bool {
        self.count_begun_with(count, Unread::default())
    }

    /// Like `count_begun`, but assumes that every unread frame completes a handshake. If that assumption hides a flood,
    /// the next review detects it.
    pub(crate) fn count_begun_with(&self, count: u64, unread: Unread) -> bool {
        let unread = unread.waiting + unread.lost.saturating_sub(self.lost.load(Relaxed));
        let begun = self.begun.fetch_add(count, Relaxed) + count;
        let incomplete = begun.wrapping_sub(self.completed.load(Relaxed)).cast_signed();
        let excess = incomplete - self.tolerated.load(Relaxed) - unread.cast_signed();
        let starts = |state: &AtomicBool, threshold| {
            excess > threshold && !state.load(Relaxed) && !state.swap(true, Relaxed)
        };
        starts(&self.flooded, START_THRESHOLD) | starts(&self.heavy, HEAVY_THRESHOLD)
    }

    /// Like `count_begun`, for SYNs that were handled without a session.
    pub(crate) fn count_stateless(&self, syns: u64) -> bool {
        self.stateless.fetch_add(syns, Relaxed);
        self.count_begun(syns)
    }

    pub(crate) fn count_syn(&self) {
        self.syns.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_repeated(&self) {
        self.repeated.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_limited(&self) {
        self.limited.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_completed(&self) {
        self.completed.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_accepted(&self) {
        self.accepted.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_rejected(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Like `review_with`, for a director whose frames are never queued.
    pub fn review(&self, now_ms: u64) {
        self.review_with(now_ms, 0, Unread::default());
    }

    /// Decides whether a flood continues. Call this at least once a second. `received` is the number of frames that the
    /// workers have read since the daemon started.
    pub(crate) fn review_with(&self, now_ms: u64, received: u64, unread: Unread) {
        let last = &mut *self.review.lock();
        let elapsed_ms = now_ms.saturating_sub(last.at_ms);
        if elapsed_ms < MIN_REVIEW_MS {
            return;
        }
        let begun = self.begun.load(Relaxed);
        let completed = self.completed.load(Relaxed);
        let per_second = |count: u64| count * 1_000 / elapsed_ms;
        let real = per_second(completed - last.completed);
        // Handshakes are assumed to be lost in the same proportion as frames. If each lost frame accounted for a whole
        // handshake, other packets that overflow a ring could hide a flood.
        let new = begun - last.begun;
        let lost = unread.lost.saturating_sub(self.lost.swap(unread.lost, Relaxed));
        let frames = lost + received.saturating_sub(last.received).max(new);
        let dropped = new.saturating_mul(lost) / frames.max(1);
        let queued = unread.waiting.saturating_sub(last.waiting);
        (last.received, last.waiting) = (received, unread.waiting);
        let rate = per_second(new.saturating_sub(dropped + queued)).saturating_sub(real);
        let [syns, limited, repeated] =
            [&self.syns, &self.limited, &self.repeated].map(|n| per_second(n.swap(0, Relaxed)));
        let start = START_THRESHOLD.cast_unsigned() + real;
        let majority = real.max(LIMITED_RATE);
        let is_throttled = limited > 0 && rate >= majority
            || syns >= start + real && repeated >= majority + per_second(dropped);
        (last.at_ms, last.begun, last.completed, last.rate) = (now_ms, begun, completed, rate);
        last.is_suspect = rate >= CONTINUE_RATE.max(real / 4);
        self.tolerated.store((begun + real).wrapping_sub(completed).cast_signed(), Relaxed);
        if rate < HEAVY_THRESHOLD.cast_unsigned() / 2 {
            self.heavy.store(false, Relaxed);
        }
        let calm_ms =
            if last.findings < CONFIRMING_REVIEWS { UNCONFIRMED_CALM_MS } else { CALM_MS };
        if !self.is_flooded() && rate < start && !is_throttled {
            (last.findings, last.calm_since_ms) = (self.elsewhere.load(Relaxed).into(), now_ms);
        } else if is_throttled || last.is_suspect {
            self.flooded.store(true, Relaxed);
            last.findings = last.findings.saturating_add(1);
            last.calm_since_ms = now_ms;
        } else if last.calm_since_ms == 0 {
            last.calm_since_ms = now_ms;
        } else if now_ms >= last.calm_since_ms + calm_ms {
            self.flooded.store(false, Relaxed);
            (last.findings, last.calm_since_ms) = (0, now_ms);
        }
        let is_confirmed = if self.is_flooded() {
            last.findings >= CONFIRMING_REVIEWS && last.is_suspect
        } else {
            last.findings > 0
        };
        self.confirmed.store(is_confirmed, Relaxed);
        self.overloading.fetch_and(is_confirmed, Relaxed);
    }

    /// Starts the defences against a flood that is spread over several listeners or directors. Each part of the flood
    /// may stay below the threshold, but the parts add up in the pool of half-open sessions and on the witnesses.
    pub(crate) fn review_together<'w>(all: impl Iterator<Item = &'w FloodWatch> + Clone) {
        let suspects = all.filter(|watch| watch.review.lock().is_suspect);
        let (count, total) = suspects
            .clone()
            .fold((0, 0), |(n, sum), watch| (n + 1, sum + watch.review.lock().rate));
        let is_spread = count > 1 && total > START_THRESHOLD.cast_unsigned();
        for watch in suspects.filter(|watch| is_spread || watch.elsewhere.load(Relaxed)) {
            if !watch.flooded.swap(true, Relaxed) {
                watch.review.lock().findings += 1;
            }
        }
    }

    /// The counts since the daemon started.
    pub fn counts(&self) -> SynCounts {
        let review = self.review.lock();
        SynCounts {
            stateless: self.stateless.load(Relaxed),
            accepted: self.accepted.load(Relaxed),
            rejected: self.rejected.load(Relaxed),
            flood_rate: (review.findings >= CONFIRMING_REVIEWS).then_some(review.rate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second for each `(SYNs, completed handshakes)` item, and returns the state after each second: `.`
    /// for calm, `d` for a defence, and `F` for a reported flood.
    fn states(seconds: &[(u32, u32)]) -> String {
        let watch = FloodWatch::default();
        watch.review(1_000);
        let second = |(&(syns, completed), now_s): (&(u32, u32), u64)| {
            watch.count_begun(syns.into());
            (0..completed).for_each(|_| watch.count_completed());
            watch.review(now_s * 1_000);
            match (watch.is_flooded(), watch.counts().flood_rate) {
                (false, _) => '.',
                (true, None) => 'd',
                (true, Some(_)) => 'F',
            }
        };
        seconds.iter().zip(2..).map(second).collect()
    }

    #[test]
    fn defence_starts_with_the_syn_that_exceeds_the_threshold() {
        let watch = FloodWatch::default();
        assert_eq!((0..9_000).filter(|_| watch.count_begun(1)).collect::<Vec<_>>(), [512, 8_192]);
    }

    #[test]
    fn defence_outlasts_a_weaker_flood_and_ends_after_ten_calm_seconds() {
        let seconds = [&[(400, 0), (5_000, 20), (5_000, 20), (400, 0)][..], &[(20, 20); 11]];
        assert_eq!(states(&seconds.concat()), ".dFFFFFFFFFFF..");
    }

    #[test]
    fn weak_flood_starts_the_defence_only_if_it_uses_up_a_rate_limit() {
        for (limited, completed, is_flooded) in [(0, 3, false), (330, 3, true), (330, 70, false)] {
            let watch = FloodWatch::default();
            watch.review(1_000);
            watch.count_begun(400 - limited);
            (0..limited).for_each(|_| watch.count_limited());
            (0..completed).for_each(|_| watch.count_completed());
            watch.review(2_000);
            assert_eq!(watch.is_flooded(), is_flooded, "{limited} {completed}");
        }
    }

    #[test]
    fn silent_backend_starts_the_defence_only_with_unanswered_syn_acks() {
        for (repeated, is_flooded) in [(0, false), (128, true)] {
            let watch = FloodWatch::default();
            watch.review(1_000);
            (0..5_000).for_each(|_| watch.count_syn());
            (0..repeated).for_each(|_| watch.count_repeated());
            watch.review(2_000);
            assert_eq!(watch.is_flooded(), is_flooded);
        }
    }

    #[test]
    fn spread_flood_starts_the_defence_of_each_target() {
        for (rates, is_elsewhere, expected) in [
            ([300, 200, 50], false, [false; 3]),
            ([300, 300, 50], false, [true, true, false]),
            ([300, 0, 50], true, [true, false, false]),
        ] {
            let watches = rates.map(|rate| {
                let watch = FloodWatch::default();
                watch.set_elsewhere(is_elsewhere);
                watch.count_begun(rate);
                watch.review(1_000);
                watch
            });
            FloodWatch::review_together(watches.iter());
            assert_eq!(watches.map(|watch| watch.is_flooded()), expected, "{rates:?}");
        }
    }

    #[test]
    fn reported_rate_falls_when_the_flood_ends() {
        let watch = FloodWatch::default();
        for (now_s, syns) in [(1, 0), (2, 5_000), (3, 5_000), (4, 0)] {
            watch.count_stateless(syns);
            watch.review(now_s * 1_000);
        }
        assert_eq!(watch.counts().flood_rate, Some(0));
    }

    #[test]
    fn real_connections_are_not_reported_as_a_flood() {
        assert_eq!(states(&[(500, 500), (1_000, 990), (1_500, 1_480), (1_900, 1_880)]), "....");
        assert_eq!(states(&[(5_000, 1_000), (0, 4_000), (0, 0), (0, 0)]), "dd..");
    }

    #[test]
    fn flood_that_moves_from_another_director_is_shed_at_once() {
        for is_elsewhere in [false, true] {
            let watch = FloodWatch::default();
            watch.set_elsewhere(is_elsewhere);
            watch.review(1_000);
            watch.count_begun(900);
            watch.note_overload();
            assert_eq!(watch.is_heavy(), is_elsewhere);
            watch.review(2_000);
            assert_eq!(watch.is_heavy(), is_elsewhere);
        }
    }

    #[test]
    fn queued_acks_are_no_flood() {
        let watch = FloodWatch::default();
        let unread = Unread { waiting: 2_000, lost: 0 };
        watch.count_begun_with(2_000, unread);
        watch.review_with(1_000, 4_000, unread);
        assert!(!watch.is_flooded());
        assert!(watch.count_begun_with(2_513, unread), "the backlog hides a flood");
    }

    #[test]
    fn lost_frames_are_no_flood_and_hide_none() {
        for (completed, is_flooded) in [(2_000, false), (0, true)] {
            let watch = FloodWatch::default();
            for second in 1..5 {
                let unread = Unread { waiting: 0, lost: second * 400_000 };
                watch.count_begun_with(10_000, unread);
                (0..completed).for_each(|_| watch.count_completed());
                watch.review_with(second * 1_000, second * 100_000, unread);
                assert_eq!(watch.is_flooded(), is_flooded, "second {second}");
            }
        }
    }
}
