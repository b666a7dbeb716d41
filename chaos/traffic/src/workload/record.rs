//! Records the history of a connection: when progress (the arrival of data) was due, when it occurred, and how the
//! connection ended.
//!
//! This module reads no clock. The caller passes all times, in milliseconds of `CLOCK_MONOTONIC`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The traffic pattern of a connection.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Serialize,
    Deserialize,
    clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Cohort {
    /// An exchange every quarter of a second.
    Echo,
    /// A byte from the backend every 2 s.
    Drip,
    /// Nothing for 20 s, then an exchange.
    Idle,
    /// A rate-limited download.
    Bulk,
    /// UDP. In half of the flows the client sends requests, and in the other half the backend pushes datagrams.
    Udp,
    /// Lives for a few seconds.
    Young,
}

impl Cohort {
    /// The cohort's name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Cohort::Echo => "echo",
            Cohort::Drip => "drip",
            Cohort::Idle => "idle",
            Cohort::Bulk => "bulk",
            Cohort::Udp => "udp",
            Cohort::Young => "young",
        }
    }

    /// Whether such connections end by themselves.
    pub fn is_short_lived(self) -> bool {
        matches!(self, Cohort::Bulk | Cohort::Young)
    }
}

/// The transport protocol of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// An arrival of data that was later than expected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stall {
    /// The time at which the data was due.
    pub due_ms: u64,
    /// The time at which the data arrived.
    #[serde(rename = "came_ms")]
    pub arrived_ms: u64,
}

/// How a connection ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ended {
    /// The time at which the connection ended.
    pub at_ms: u64,
    /// The error, or `None` if the connection ended normally.
    pub error: Option<String>,
    /// The OS error number, if there is one.
    #[serde(default)]
    pub errno: Option<i32>,
}

/// A connection counts as lost when its progress is overdue for this many milliseconds.
pub const LOST_AFTER_MS: u64 = 10_000;

/// The time for which progress may be overdue before a connection counts as lost. The limit is [`LOST_AFTER_MS`],
/// except during faults that are known to interrupt the service for longer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SilenceLimits(Vec<LimitSpan>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LimitSpan {
    from_ms: u64,
    until_ms: u64,
    limit_ms: u64,
}

impl SilenceLimits {
    /// A limit that is the same at all times.
    pub fn uniform(limit_ms: u64) -> SilenceLimits {
        let mut limits = SilenceLimits::default();
        limits.set_between(0, u64::MAX, limit_ms);
        limits
    }

    /// Sets a different limit for progress that is due between two times.
    pub fn set_between(&mut self, from_ms: u64, until_ms: u64, limit_ms: u64) {
        self.0.push(LimitSpan { from_ms, until_ms, limit_ms });
    }

    /// The permitted delay of progress that was due at `due_ms`.
    fn at(&self, due_ms: u64) -> u64 {
        let spans = self.0.iter().filter(|s| (s.from_ms..s.until_ms).contains(&due_ms));
        spans.map(|s| s.limit_ms).max().unwrap_or(LOST_AFTER_MS)
    }

    /// Whether `stall` reached the limit.
    fn is_exceeded_by(&self, stall: &Stall) -> bool {
        stall.arrived_ms >= stall.due_ms + self.at(stall.due_ms)
    }
}

/// Shorter delays are scheduling noise and are not recorded as stalls.
const MIN_STALL_MS: u64 = 5;

/// The history of one TCP connection or UDP flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The connection's number, unique among all clients.
    pub id: u64,
    /// The connection's traffic pattern.
    pub cohort: Cohort,
    /// TCP or UDP.
    pub transport: Transport,
    /// The client's address and port. `None` until they are known.
    pub local: Option<SocketAddr>,
    /// The virtual IP address and port that the client connects to.
    pub remote: SocketAddr,
    /// The time at which connect() was called. For UDP, the time at which the first datagram was sent.
    pub opened_ms: u64,
    /// The time at which connect() succeeded. For UDP, the time at which the first datagram was received.
    pub connected_ms: Option<u64>,
    /// The time at which the next progress is due.
    pub due_ms: u64,
    /// The time of the most recent progress.
    pub last_ms: Option<u64>,
    /// The number of progress events.
    pub progress: u64,
    /// The progress events that were late.
    pub stalls: Vec<Stall>,
    /// The backend that answered first.
    pub backend: Option<String>,
    /// The times at which a different backend answered.
    pub moved_ms: Vec<u64>,
    /// The times at which corrupt data was received.
    pub corrupt_ms: Vec<u64>,
    /// How the connection ended, or `None` if it is still open.
    pub ended: Option<Ended>,
}

impl Record {
    /// A connection that is about to be opened.
    pub fn new(
        id: u64,
        cohort: Cohort,
        transport: Transport,
        remote: SocketAddr,
        now: u64,
    ) -> Record {
        Record {
            id,
            cohort,
            transport,
            local: None,
            remote,
            opened_ms: now,
            connected_ms: None,
            due_ms: now,
            last_ms: None,
            progress: 0,
            stalls: Vec::new(),
            backend: None,
            moved_ms: Vec::new(),
            corrupt_ms: Vec::new(),
            ended: None,
        }
    }

    /// Records that connect() has returned. The connect time is not a stall, because no connection existed yet. A
    /// connect that takes too long still counts as a loss ([`Record::lost_with`]).
    pub fn connected(&mut self, now: u64) {
        self.connected_ms = Some(now);
        self.due_ms = now;
    }

    /// Records progress, which proves the connection alive. The next progress is due at `next_due`.
    pub fn progress(&mut self, now: u64, next_due: u64) {
        if now >= self.due_ms + MIN_STALL_MS {
            self.stalls.push(Stall { due_ms: self.due_ms, arrived_ms: now });
        }
        self.last_ms = Some(now);
        self.progress += 1;
        self.due_ms = next_due;
    }

    /// Makes the next progress due no later than `now`, because the client is sending earlier than planned.
    pub fn expect_reply(&mut self, now: u64) {
        self.due_ms = self.due_ms.min(now);
    }

    /// Records the backend name in a reply. The first name is kept, and any other name counts as a move.
    pub fn answered_by(&mut self, name: &str, now: u64) {
        match &self.backend {
            None => self.backend = Some(name.to_owned()),
            Some(first) if first == name => {}
            Some(_) => self.moved_ms.push(now),
        }
    }

    /// Records that corrupt data was received.
    pub fn corrupt(&mut self, now: u64) {
        self.corrupt_ms.push(now);
    }

    /// Records that the connection failed.
    pub fn failed(&mut self, now: u64, error: impl Into<String>, errno: Option<i32>) {
        self.end(Ended { at_ms: now, error: Some(error.into()), errno });
    }

    /// Records that the connection ended normally.
    pub fn finished(&mut self, now: u64) {
        self.end(Ended { at_ms: now, error: None, errno: None });
    }

    fn end(&mut self, ended: Ended) {
        // If the connection has already ended, the earlier end is kept.
        self.ended.get_or_insert(ended);
    }

    /// Returns the time at which the connection ended, or `None` if it is still open.
    pub fn ended_ms(&self) -> Option<u64> {
        self.ended.as_ref().map(|e| e.at_ms)
    }

    /// Returns the time at which the connection was lost, as of `now` and with the default silence limit.
    pub fn lost_ms(&self, now: u64) -> Option<u64> {
        self.lost_with(&SilenceLimits::default(), now)
    }

    /// Returns the time at which the connection was lost, as of `now`. A connection is lost if it fails with an error,
    /// if the server closes it, or if its progress is overdue for too long. Later progress does not undo a loss.
    ///
    /// A loss caused by overdue progress is dated one second after the progress was due. The loss is then attributed to
    /// the right fault, even if the reply was already in flight when that fault began.
    pub fn lost_with(&self, limits: &SilenceLimits, now: u64) -> Option<u64> {
        let error = self.ended.as_ref().filter(|e| e.error.is_some()).map(|e| e.at_ms);
        // Silence before an error counts too: a connection that is silent for 10 s is lost at that point, not when a
        // late reset arrives. After a normal end, no progress is due.
        let observed_until = match &self.ended {
            // A connection that is not established cannot be lost. Young connections are the exception, because their
            // connect time is limited too.
            None if self.connected_ms.is_none() && self.cohort != Cohort::Young => None,
            None => Some(now),
            Some(ended) => ended.error.as_ref().map(|_| ended.at_ms),
        };
        let ongoing = observed_until.map(|arrived_ms| Stall { due_ms: self.due_ms, arrived_ms });
        let stalls =
            self.connect_delay().into_iter().chain(self.stalls.iter().copied()).chain(ongoing);
        let silence =
            stalls.into_iter().find(|s| limits.is_exceeded_by(s)).map(|s| s.due_ms + 1_000);
        error.into_iter().chain(silence).min()
    }

    /// Returns the connect time of a young connection. Other connections have no limit on their connect time, because
    /// they are opened between faults and the run waits until they are established.
    fn connect_delay(&self) -> Option<Stall> {
        let arrived_ms = self.connected_ms.filter(|_| self.cohort == Cohort::Young)?;
        Some(Stall { due_ms: self.opened_ms, arrived_ms })
    }

    /// Whether the connect failed or exceeded the silence limit.
    pub fn failed_to_open(&self, limits: &SilenceLimits) -> bool {
        self.connected_ms.is_none()
            || self.connect_delay().is_some_and(|s| limits.is_exceeded_by(&s))
    }

    /// The cause of the loss as human-readable text.
    pub fn loss_reason(&self) -> String {
        match self.ended.as_ref().and_then(|e| e.error.as_deref()) {
            Some(error) => error.to_owned(),
            None if self.connected_ms.is_none() => "the connection attempt got no reply".to_owned(),
            None => "no data was received in time".to_owned(),
        }
    }

    /// The connection's stalls in order. An ongoing stall is treated as ending at `now`, the time of the snapshot.
    pub fn stalls_until(&self, now: u64) -> impl Iterator<Item = Stall> + '_ {
        let ongoing = (self.ended.is_none() && now > self.due_ms)
            .then_some(Stall { due_ms: self.due_ms, arrived_ms: now });
        self.stalls.iter().copied().chain(ongoing)
    }

    /// The duration of the longest stall that overlaps the period from `from` to `until`. An ongoing stall is measured
    /// up to `now`.
    pub fn worst_stall_ms(&self, from: u64, until: u64, now: u64) -> u64 {
        self.stalls_until(now)
            .filter(|s| s.arrived_ms >= from && s.due_ms <= until)
            .map(|s| s.arrived_ms - s.due_ms)
            .max()
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        let mut r =
            Record::new(1, Cohort::Echo, Transport::Tcp, "203.0.113.10:1".parse().unwrap(), 1000);
        r.connected(3000);
        r
    }

    #[test]
    fn silence_before_error_determines_time_of_loss() {
        let mut r = record();
        r.progress(3001, 3251);
        r.failed(60_000, "reset", None);
        assert_eq!(r.lost_ms(100_000), Some(4251));
        let mut soon = record();
        soon.progress(3001, 3251);
        soon.failed(3300, "reset", None);
        assert_eq!(soon.lost_ms(100_000), Some(3300));
    }

    #[test]
    fn stall_is_delay_beyond_expected_gap() {
        let mut r = record();
        r.progress(3001, 3251);
        r.progress(3254, 3504); // 3 ms late, which is scheduling noise
        r.progress(4504, 4754); // 1 s late
        assert_eq!(r.stalls, [Stall { due_ms: 3504, arrived_ms: 4504 }]);
        assert_eq!(r.worst_stall_ms(0, 10_000, 4504), 1000);
        assert_eq!(r.worst_stall_ms(4000, 10_000, 4504), 1000, "the stall overlaps the period");
        assert_eq!(r.worst_stall_ms(4505, 10_000, 4600), 0, "the stall ended before the period");
        assert_eq!(r.worst_stall_ms(0, 3400, 4504), 0, "the stall began after the period");
        assert_eq!(
            r.worst_stall_ms(5000, 10_000, 5054),
            300,
            "an ongoing stall is measured up to now"
        );
        assert_eq!(r.lost_ms(5054), None);
    }

    #[test]
    fn silent_connection_stays_lost_when_data_resumes() {
        let mut r = record();
        r.progress(3000, 3250);
        assert_eq!(r.lost_ms(13_249), None);
        assert_eq!(r.lost_ms(13_250), Some(4_250));
        r.progress(14_000, 14_250);
        assert_eq!(r.lost_ms(14_001), Some(4_250));
        assert_eq!(r.loss_reason(), "no data was received in time");
    }

    #[test]
    fn silence_limit_is_longer_during_outage() {
        let mut r = record();
        r.progress(3000, 3250);
        let mut limits = SilenceLimits::default();
        limits.set_between(3_000, 4_000, 30_000);
        assert_eq!(r.lost_with(&limits, 33_249), None);
        assert_eq!(r.lost_with(&limits, 33_250), Some(4_250));
        r.progress(20_000, 20_250);
        assert_eq!(r.lost_with(&limits, 20_001), None);
        assert_eq!(
            r.lost_with(&limits, 30_250),
            Some(21_250),
            "the default limit applies after the outage"
        );
        assert_eq!(r.lost_with(&SilenceLimits::uniform(60_000), 30_250), None);
    }

    #[test]
    fn error_is_loss_but_normal_end_is_not() {
        let mut r = record();
        r.failed(5000, "connection reset by peer", None);
        r.finished(6000);
        assert_eq!(r.lost_ms(90_000), Some(5000));
        assert_eq!(r.loss_reason(), "connection reset by peer");
        let mut r = record();
        r.finished(5000);
        assert_eq!(r.lost_ms(90_000), None);
        assert_eq!(r.worst_stall_ms(0, 100_000, 90_000), 0, "an ended connection does not stall");
    }

    #[test]
    fn slow_connect_is_not_a_stall() {
        let r = record();
        assert_eq!(r.worst_stall_ms(0, 9000, 3000), 0);
        let never =
            Record::new(1, Cohort::Young, Transport::Tcp, "203.0.113.10:1".parse().unwrap(), 1000);
        assert_eq!(never.lost_ms(10_999), None);
        assert_eq!(never.lost_ms(11_000), Some(2_000));
        assert_eq!(never.loss_reason(), "the connection attempt got no reply");
    }

    #[test]
    fn young_connection_with_late_connect_is_lost() {
        let opened_after = |cohort, ms: u64, limits: &SilenceLimits| {
            let remote = "203.0.113.10:1".parse().unwrap();
            let mut r = Record::new(1, cohort, Transport::Tcp, remote, 1_000);
            r.connected(1_000 + ms);
            r.finished(1_000 + ms);
            (r.lost_with(limits, 90_000), r.failed_to_open(limits))
        };
        let usual = SilenceLimits::default();
        assert_eq!(opened_after(Cohort::Young, 9_999, &usual), (None, false));
        assert_eq!(opened_after(Cohort::Young, 10_000, &usual), (Some(2_000), true));
        assert_eq!(
            opened_after(Cohort::Young, 30_000, &SilenceLimits::uniform(40_000)),
            (None, false)
        );
        assert_eq!(
            opened_after(Cohort::Bulk, 10_000, &usual),
            (None, false),
            "a download has no limit on its connect time"
        );
    }

    #[test]
    fn first_backend_name_is_kept() {
        let mut r = record();
        r.answered_by("b1", 10);
        r.answered_by("b1", 20);
        r.answered_by("b2", 30);
        r.answered_by("b1", 40);
        assert_eq!((r.backend.as_deref(), r.moved_ms.as_slice()), (Some("b1"), &[30][..]));
    }

    #[test]
    fn reply_is_due_at_once_when_request_is_sent_early() {
        let mut r = record();
        r.progress(3000, 23_000);
        r.expect_reply(8000);
        assert_eq!(r.worst_stall_ms(0, 30_000, 8100), 100);
        r.progress(8200, 28_200);
        assert_eq!(r.stalls, [Stall { due_ms: 8000, arrived_ms: 8200 }]);
    }
}
