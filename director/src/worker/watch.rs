//! Monitors the interface properties that can change while workers run. Querying them takes a kernel lock that may be
//! held for seconds while a card resets, so a dedicated thread does it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::fast_lane::FastLane;
use crate::xdp::{Interface, Queues};

/// The polling interval.
const PERIOD: Duration = Duration::from_secs(1);

/// The polling interval until the fast lane starts to forward. It is short because packets that the driver fails to
/// send are lost.
const TRIAL: Duration = Duration::from_millis(10);

/// Why the fast lane is closed when the driver does not send. It does not reopen by itself: the only test of the driver
/// is to forward clients' packets again, and each failed test would lose some.
const UNSENT: &str = "the driver does not send the packets that the XDP program forwards (the other end of a veth \
    device needs `ethtool -K ... gro on`); correct that, then restart holdfastd to reopen the fast lane";

/// Tracks the fast lane's packets that the driver did not send, from two counters that are not read atomically.
#[derive(Default)]
struct Unsent {
    /// The driver's error count and the forwarded count at the last successful reading.
    last: Option<(u64, u64)>,
    total: u64,
}

impl Unsent {
    /// Records a reading, and returns whether the driver failed to send most packets. A card that is being reset
    /// reports no counters, and may restart them from zero.
    fn read(&mut self, errors: Option<u64>, forwarded: u64) -> bool {
        let Some(errors) = errors else { return false };
        let last = self.last.replace((errors, forwarded));
        // The first reading may include the errors of an earlier program.
        let Some((errors_before, forwarded_before)) = last else { return false };
        let lost = errors.saturating_sub(errors_before);
        self.total += lost;
        // Tolerate some loss, which is normal when a queue is full.
        lost * 2 > forwarded.saturating_sub(forwarded_before)
    }
}

/// The monitor's latest observations.
#[derive(Debug)]
struct Seen {
    receive: AtomicU32,
    send: AtomicU32,
    ends: AtomicBool,
    gone: AtomicBool,
    unsent: AtomicU64,
}

/// A running interface monitor. Dropping it stops the thread without waiting for the kernel.
#[derive(Debug)]
pub(super) struct Watch {
    interface: String,
    seen: Arc<Seen>,
    thread: JoinHandle<()>,
}

impl Watch {
    /// Starts monitoring from the current state. A driver that reports no queue count is assumed to have enough queues.
    pub(super) fn start(
        (port, interface): (usize, Interface),
        workers: u32,
        fast_lane: Arc<FastLane>,
    ) -> std::io::Result<Watch> {
        let enough = Queues { receive: workers, send: workers };
        let now = interface.queues().unwrap_or(enough);
        let name = interface.name().to_owned();
        let seen = Arc::new(Seen {
            receive: now.receive.into(),
            send: now.send.into(),
            ends: false.into(),
            gone: false.into(),
            unsent: 0.into(),
        });
        let shared = seen.clone();
        let mut station = interface.station().ok();
        let thread =
            std::thread::Builder::new().name("hf-interface".to_owned()).spawn(move || {
                let sent = || fast_lane.sent_by(port);
                let (mut unsent, mut forwarded) = (Unsent::default(), sent());
                unsent.read(interface.program_errors(), forwarded);
                let mut judged = forwarded;
                let mut waited = Duration::ZERO;
                loop {
                    let period = if forwarded > 0 { PERIOD } else { TRIAL };
                    std::thread::park_timeout(period);
                    if shared.ends.load(Ordering::Relaxed) {
                        return;
                    }
                    forwarded = sent();
                    if forwarded > judged && fast_lane.closed().is_none() {
                        judged = forwarded;
                        if unsent.read(interface.program_errors(), forwarded) {
                            fast_lane.close(UNSENT);
                        }
                        shared.unsent.store(unsent.total, Ordering::Relaxed);
                    }
                    waited += period;
                    if waited < PERIOD {
                        continue;
                    }
                    waited = Duration::ZERO;
                    let now = interface.queues().unwrap_or(enough);
                    shared.receive.store(now.receive, Ordering::Relaxed);
                    shared.send.store(now.send, Ordering::Relaxed);
                    let own = interface.station().ok();
                    shared.gone.store(own.is_none() || interface.replaced(), Ordering::Relaxed);
                    if let Some(address) = own.filter(|_| own != station) {
                        fast_lane.set_station(port, address);
                        station = own;
                    }
                }
            })?;
        Ok(Watch { interface: name, seen, thread })
    }

    /// The interface's name, if the interface no longer exists.
    pub(super) fn gone(&self) -> Option<&str> {
        self.seen.gone.load(Ordering::Relaxed).then_some(&self.interface)
    }

    /// The fast lane's packets that the driver did not send, if the driver counts them.
    pub(super) fn unsent(&self) -> u64 {
        self.seen.unsent.load(Ordering::Relaxed)
    }

    /// Queues in use now.
    pub(super) fn queues(&self) -> Queues {
        Queues {
            receive: self.seen.receive.load(Ordering::Relaxed),
            send: self.seen.send.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.seen.ends.store(true, Ordering::Relaxed);
        self.thread.thread().unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::Unsent;

    /// Returns the result of each reading (driver errors, packets forwarded) and the total number of lost packets.
    fn judged(readings: &[(Option<u64>, u64)]) -> (Vec<bool>, u64) {
        let mut unsent = Unsent::default();
        let judged = readings.iter().map(|(errors, sent)| unsent.read(*errors, *sent)).collect();
        (judged, unsent.total)
    }

    #[test]
    fn driver_that_sends_nothing_is_detected() {
        assert_eq!(judged(&[(Some(7), 0), (Some(17), 10)]), (vec![false, true], 10));
        assert_eq!(judged(&[(Some(7), 0), (Some(9), 10)]), (vec![false, false], 2));
        assert_eq!(
            judged(&[(None, 0), (None, 10)]),
            (vec![false, false], 0),
            "the driver has no error counter"
        );
    }

    #[test]
    fn card_reset_is_not_counted_as_loss() {
        let silent_at_first = [(None, 0), (Some(5_000), 10), (Some(5_000), 20)];
        assert_eq!(judged(&silent_at_first), (vec![false; 3], 0));
        let reset = [(Some(5_000), 0), (None, 10), (Some(1), 20), (Some(1), 30)];
        assert_eq!(judged(&reset), (vec![false; 4], 0));
    }
}
