//! Monitors the interface properties that can change while workers run. Querying them takes a kernel lock that may be
//! held for seconds while a network card resets, so the queries run on a dedicated thread.
//!
//! The monitor also closes the fast lane if the driver fails to send the fast lane's packets. With two interfaces, it
//! lets the fast lane redirect packets to an interface for as long as the interface sends them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::fast_lane::FastLane;
use crate::hook::Hook;
use crate::xdp::{Interface, Queues, RedirectPath, UnsentFrames};

/// The polling interval.
const PERIOD: Duration = Duration::from_secs(1);

/// The reason that is reported when the fast lane is closed because the driver does not send its packets. The fast lane
/// does not reopen by itself: the only way to test the driver is to forward clients' packets again, and each failed
/// test would lose some of those packets.
const UNSENT_REASON: &str = "the driver does not send the packets that the XDP program forwards (the other end of a veth \
    device needs `ethtool -K ... gro on`); correct that, then restart holdfastd to reopen the fast lane";

/// The warning for an interface to which the fast lane cannot redirect packets.
const NO_REDIRECT: &str = "the interface is not known to support XDP_REDIRECT, so workers forward the packets that \
    leave through it and arrive on the other interface (the other end of a veth device needs `ethtool -K ... gro on` \
    and Linux 6.3)";

/// Tracks how many of the fast lane's packets the driver did not send. The inputs are the counters of the driver and of
/// the fast lane, which cannot be read at the same instant.
#[derive(Default)]
struct UnsentTracker {
    /// The driver's error count and the number of forwarded packets, as of the last successful reading.
    last: Option<(u64, u64)>,
    /// The driver's overflow count, as of the last successful reading.
    last_overflows: Option<u64>,
    total: u64,
}

impl UnsentTracker {
    /// Records a reading, and returns whether errors prevented the driver from sending most packets. A card that is
    /// being reset reports no counters, and may restart them from zero.
    fn record(&mut self, unsent: UnsentFrames, forwarded: u64) -> bool {
        // A full ring is a sign of overload, which closing the fast lane would make worse.
        if let Some(overflows) = unsent.overflows
            && let Some(before) = self.last_overflows.replace(overflows)
        {
            self.total += overflows.saturating_sub(before);
        }
        let Some(errors) = unsent.errors else { return false };
        let last = self.last.replace((errors, forwarded));
        // The first reading may include errors from an earlier XDP program, so it serves only as a baseline.
        let Some((errors_before, forwarded_before)) = last else { return false };
        let lost = errors.saturating_sub(errors_before);
        self.total += lost;
        // Tolerate some loss, because some drivers count a full queue as an error.
        lost * 2 > forwarded.saturating_sub(forwarded_before)
    }
}

#[derive(Debug)]
struct Observations {
    receive: AtomicU32,
    send: AtomicU32,
    stop: AtomicBool,
    /// Whether the fast lane has sent packets on the interface.
    forwards: AtomicBool,
    removed: AtomicBool,
    unsent: AtomicU64,
}

/// A running interface monitor. Dropping the monitor stops the thread without waiting for the kernel.
#[derive(Debug)]
pub(super) struct InterfaceMonitor {
    interface: String,
    port: usize,
    fast_lane: Arc<FastLane>,
    observations: Arc<Observations>,
    thread: JoinHandle<()>,
}

impl InterfaceMonitor {
    /// Starts monitoring from the current state. A driver that reports no queue count is assumed to have enough queues.
    /// `redirect` is set if the director has two interfaces.
    pub(super) fn start(
        (port, interface): (usize, Interface),
        workers: u32,
        redirect: Option<RedirectPath>,
        fast_lane: Arc<FastLane>,
        on_failure: Arc<Hook>,
    ) -> std::io::Result<InterfaceMonitor> {
        let assumed = Queues { receive: workers, send: workers };
        let now = interface.queues().unwrap_or(assumed);
        let name = interface.name().to_owned();
        let observations = Arc::new(Observations {
            receive: now.receive.into(),
            send: now.send.into(),
            stop: false.into(),
            forwards: false.into(),
            removed: false.into(),
            unsent: 0.into(),
        });
        let (shared, monitored) = (observations.clone(), fast_lane.clone());
        let mut mac = interface.mac_address().ok();
        let mut redirects = None;
        let mut check_redirect = move |interface: &Interface, fast_lane: &FastLane| {
            let Some(works) = redirect.map(|path| path.works(interface)) else { return };
            fast_lane.set_egress(port, works.then_some(interface.index()));
            if redirects.replace(works) != Some(works) && !works {
                tracing::warn!(interface = interface.name(), "{NO_REDIRECT}");
            }
        };
        check_redirect(&interface, &fast_lane);
        let thread =
            std::thread::Builder::new().name("hf-interface".to_owned()).spawn(move || {
                let sent = || fast_lane.sent_by(port);
                let (mut unsent, mut forwarded) = (UnsentTracker::default(), sent());
                unsent.record(interface.unsent_frames(), forwarded);
                let mut last_checked = forwarded;
                loop {
                    std::thread::park_timeout(PERIOD);
                    if shared.stop.load(Ordering::Relaxed) {
                        return;
                    }
                    forwarded = sent();
                    if forwarded > last_checked && fast_lane.closed_reason().is_none() {
                        last_checked = forwarded;
                        if unsent.record(interface.unsent_frames(), forwarded) {
                            fast_lane.close(UNSENT_REASON);
                        }
                        shared.unsent.store(unsent.total, Ordering::Relaxed);
                    }
                    check_redirect(&interface, &fast_lane);
                    let now = interface.queues().unwrap_or(assumed);
                    shared.receive.store(now.receive, Ordering::Relaxed);
                    shared.send.store(now.send, Ordering::Relaxed);
                    let current_mac = interface.mac_address().ok();
                    let removed = current_mac.is_none() || interface.is_replaced();
                    shared.removed.store(removed, Ordering::Relaxed);
                    if removed {
                        on_failure.call();
                    }
                    if let Some(address) = current_mac.filter(|_| current_mac != mac) {
                        fast_lane.set_mac_address(port, address);
                        mac = current_mac;
                    }
                }
            })?;
        Ok(InterfaceMonitor { interface: name, port, fast_lane: monitored, observations, thread })
    }

    /// Makes the thread read the interface's state at once.
    pub(super) fn wake(&self) {
        self.thread.thread().unpark();
    }

    /// Wakes the thread when the fast lane has sent its first packets, because they are lost if the driver fails.
    pub(super) fn wake_at_first_packets(&self) {
        let forwards = &self.observations.forwards;
        if !forwards.load(Ordering::Relaxed) && self.fast_lane.sent_by(self.port) > 0 {
            forwards.store(true, Ordering::Relaxed);
            self.wake();
        }
    }

    /// Returns the interface's name if the interface no longer exists, and `None` otherwise.
    pub(super) fn removed_interface(&self) -> Option<&str> {
        self.observations.removed.load(Ordering::Relaxed).then_some(&self.interface)
    }

    /// The number of fast-lane packets that the driver did not send, or 0 if the driver does not count them.
    pub(super) fn unsent(&self) -> u64 {
        self.observations.unsent.load(Ordering::Relaxed)
    }

    /// The numbers of queues that are in use now.
    pub(super) fn queues(&self) -> Queues {
        Queues {
            receive: self.observations.receive.load(Ordering::Relaxed),
            send: self.observations.send.load(Ordering::Relaxed),
        }
    }
}

impl Drop for InterfaceMonitor {
    fn drop(&mut self) {
        self.observations.stop.store(true, Ordering::Relaxed);
        self.thread.thread().unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::{UnsentFrames, UnsentTracker};

    /// Records each reading, a pair of driver errors and forwarded packets. Returns the result of each reading and the
    /// total number of lost packets.
    fn evaluate(readings: &[(Option<u64>, u64)]) -> (Vec<bool>, u64) {
        let mut unsent = UnsentTracker::default();
        let record =
            |&(errors, sent)| unsent.record(UnsentFrames { errors, overflows: None }, sent);
        let results = readings.iter().map(record).collect();
        (results, unsent.total)
    }

    #[test]
    fn driver_that_sends_nothing_is_detected() {
        assert_eq!(evaluate(&[(Some(7), 0), (Some(17), 10)]), (vec![false, true], 10));
        assert_eq!(evaluate(&[(Some(7), 0), (Some(9), 10)]), (vec![false, false], 2));
        assert_eq!(
            evaluate(&[(None, 0), (None, 10)]),
            (vec![false, false], 0),
            "the driver has no error counter"
        );
    }

    #[test]
    fn full_ring_is_counted_but_keeps_fast_lane_open() {
        let mut unsent = UnsentTracker::default();
        for (overflows, sent) in [(7, 0), (16, 10)] {
            assert!(
                !unsent.record(UnsentFrames { errors: Some(0), overflows: Some(overflows) }, sent)
            );
        }
        assert_eq!(unsent.total, 9);
    }

    #[test]
    fn card_reset_is_not_counted_as_loss() {
        let first_reading_missing = [(None, 0), (Some(5_000), 10), (Some(5_000), 20)];
        assert_eq!(evaluate(&first_reading_missing), (vec![false; 3], 0));
        let reset = [(Some(5_000), 0), (None, 10), (Some(1), 20), (Some(1), 30)];
        assert_eq!(evaluate(&reset), (vec![false; 4], 0));
    }
}
