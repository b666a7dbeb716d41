//! Runs the heartbeat thread, also called the control loop. The thread writes the daemon's heartbeat for the guard and
//! detects stalls.
//!
//! The thread must not take a lock, allocate or log, because it would then wait for threads of normal priority. A second
//! thread does everything that can block.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock::mono_ns;
use crate::shm::SharedPage;
use crate::sys;

/// The longest interval between heartbeats. It is much shorter than `STALL_MS`.
const MAX_INTERVAL: Duration = Duration::from_millis(40);

/// A gap of more than this many milliseconds between heartbeats is a stall. After such a gap, the other directors may
/// have taken over this director's traffic.
const STALL_MS: u64 = 300;

/// The real-time priority of the heartbeat thread. It is lower than the guard's priority. The thread does too little
/// work to starve other threads.
const PRIORITY: i32 = 2;

/// If the async runtime makes no progress for this long, watchdog notifications to the service manager stop.
const RUNTIME_HEARTBEAT_TIMEOUT_NS: u64 = 10_000_000_000;

/// The interval between heartbeats for a `guard-timeout`.
pub fn interval(guard_timeout_ms: u32) -> Duration {
    (Duration::from_millis(guard_timeout_ms.into()) / 4).min(MAX_INTERVAL)
}

/// The heartbeat age at which the daemon counts as hung: `guard-timeout` plus one heartbeat interval. The interval is
/// added because the daemon may have run normally for that long after its last heartbeat.
pub fn deadline_ms(guard_timeout_ms: u32) -> u64 {
    u64::from(guard_timeout_ms) + interval(guard_timeout_ms).as_micros().div_ceil(1_000) as u64
}

/// Handle of the heartbeat thread.
pub struct Heartbeat {
    thread: JoinHandle<()>,
    stop_requested: Arc<AtomicBool>,
}

impl Heartbeat {
    /// Stops the heartbeat, blocking for at most one heartbeat interval. The caller must first command the guard to
    /// withdraw the routes, because the guard treats a missing heartbeat as a fault.
    pub fn stop(self) {
        self.stop_requested.store(true, Ordering::Release);
        // If the thread panicked, the panic has already been reported.
        let _ = self.thread.join();
    }
}

/// Starts the thread for work that may block. Each time it is unparked, it calls `attend`. It then notifies the service
/// manager's watchdog, unless the async runtime has stalled.
fn start_attendant(
    stop_flag: Arc<AtomicBool>,
    attend: impl Fn() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let runtime_heartbeat =
        sd_notify::watchdog_enabled().map(|_| Arc::new(AtomicU64::new(mono_ns())));
    if let Some(runtime_heartbeat) = runtime_heartbeat.clone() {
        tokio::spawn(async move {
            loop {
                runtime_heartbeat.store(mono_ns(), Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    std::thread::Builder::new().name("hf-attendant".to_owned()).spawn(move || {
        while !stop_flag.load(Ordering::Acquire) {
            std::thread::park();
            attend();
            if let Some(at_ns) = &runtime_heartbeat
                && mono_ns() < at_ns.load(Ordering::Relaxed) + RUNTIME_HEARTBEAT_TIMEOUT_NS
            {
                // Ignore a failure, because the notification is repeated regularly.
                let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
            }
        }
    })
}

/// Starts the heartbeat thread. The thread runs until it is explicitly stopped, even during shutdown. The guard
/// therefore keeps the TUN device open while the daemon withdraws its routes.
///
/// `on_beat` receives the time of each heartbeat, and the length in milliseconds of a stall that preceded it. It must not
/// block. If it returns true, another thread calls `attend`, which may block.
pub fn start(
    page: Option<&'static SharedPage>,
    interval: Duration,
    on_beat: impl Fn(u64, Option<u64>) -> bool + Send + 'static,
    attend: impl Fn() + Send + 'static,
) -> std::io::Result<Heartbeat> {
    let stop_requested = Arc::new(AtomicBool::new(false));
    let stop_flag = stop_requested.clone();
    let attendant = start_attendant(stop_flag.clone(), attend)?;
    let watchdog_interval_ns =
        sd_notify::watchdog_enabled().map_or(u64::MAX, |limit| limit.as_nanos() as u64 / 2);
    let thread = std::thread::Builder::new().name("hf-control".to_owned()).spawn(move || {
        if let Err(error) = sys::realtime_priority(PRIORITY) {
            tracing::warn!(%error, "the heartbeat has no real-time priority: grant CAP_SYS_NICE");
            // A failure is ignored, because the warning above already names the missing capability.
            let _ = sys::nice_thread(-10);
        }
        let mut last_ns = mono_ns();
        let mut attended_ns = last_ns;
        while !stop_flag.load(Ordering::Acquire) {
            std::thread::sleep(interval);
            let now_ns = mono_ns();
            let gap_ms = (now_ns - std::mem::replace(&mut last_ns, now_ns)) / 1_000_000;
            if let Some(page) = page {
                page.heartbeat(0).store(now_ns, Ordering::Release);
            }
            let stall_ms = (gap_ms > STALL_MS).then_some(gap_ms);
            if on_beat(now_ns, stall_ms) || now_ns - attended_ns >= watchdog_interval_ns {
                attended_ns = now_ns;
                attendant.thread().unpark();
            }
        }
        attendant.thread().unpark();
    })?;
    Ok(Heartbeat { thread, stop_requested })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    fn heartbeat_advances(page: &SharedPage, limit: Duration) -> bool {
        let (from, before) = (Instant::now(), page.heartbeat(0).load(Ordering::Acquire));
        while from.elapsed() < limit {
            if page.heartbeat(0).load(Ordering::Acquire) != before {
                return true;
            }
            std::thread::yield_now();
        }
        false
    }

    #[test]
    fn heartbeat_runs_until_stopped_although_attendant_blocks() {
        let (page, _fd) = SharedPage::create().unwrap();
        // The test receives only once from this unbuffered channel, so the second call of `attend` blocks until the
        // test ends.
        let (sender, calls) = std::sync::mpsc::sync_channel(0);
        let heartbeat =
            start(Some(page), interval(50), |_, _| true, move || _ = sender.send(())).unwrap();
        calls.recv_timeout(Duration::from_secs(10)).unwrap();
        for _ in 0..3 {
            assert!(heartbeat_advances(page, Duration::from_secs(10)));
        }
        heartbeat.stop();
        assert!(!heartbeat_advances(page, Duration::from_millis(100)));
    }
}
