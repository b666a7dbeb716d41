//! Runs the heartbeat thread, also called the control loop. The thread writes the daemon's heartbeat for the guard and
//! detects stalls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::os::clock::mono_ns;
use crate::os::shm::SharedPage;
use crate::os::sys;

/// The longest interval between heartbeats. It is short compared with a stall.
const MAX_INTERVAL: Duration = Duration::from_millis(40);

/// A gap of more than this many milliseconds between heartbeats is a stall. After such a gap, the other directors have
/// taken over this director's traffic.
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

/// Starts the heartbeat thread. The thread runs until it is explicitly stopped, so that the guard still sees heartbeats
/// and keeps the routes' TUN device open while a stopping daemon withdraws the routes. After a stall, `on_stall` is
/// called with the stall's duration in milliseconds. `on_beat` receives the time of each heartbeat.
pub fn start(
    page: Option<&'static SharedPage>,
    interval: Duration,
    on_beat: impl Fn(u64) + Send + 'static,
    on_stall: impl Fn(u64) + Send + 'static,
) -> std::io::Result<Heartbeat> {
    let stop_requested = Arc::new(AtomicBool::new(false));
    let stop_flag = stop_requested.clone();
    let runtime_heartbeat = Arc::new(AtomicU64::new(mono_ns()));
    let watchdog = sd_notify::watchdog_enabled().map(|every| every / 2);
    if watchdog.is_some() {
        let runtime_heartbeat = runtime_heartbeat.clone();
        tokio::spawn(async move {
            loop {
                runtime_heartbeat.store(mono_ns(), Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    let thread = std::thread::Builder::new().name("hf-control".to_owned()).spawn(move || {
        if let Err(error) = sys::realtime_priority(PRIORITY) {
            tracing::warn!(%error, "the heartbeat has no real-time priority: grant CAP_SYS_NICE");
            // A failure is ignored, because the warning above already names the missing capability.
            let _ = sys::nice_thread(-10);
        }
        let mut last_ns = mono_ns();
        let mut watchdog_ns = last_ns;
        while !stop_flag.load(Ordering::Acquire) {
            std::thread::sleep(interval);
            let now_ns = mono_ns();
            let gap_ms = (now_ns - last_ns) / 1_000_000;
            if gap_ms > STALL_MS {
                on_stall(gap_ms);
            }
            last_ns = now_ns;
            if let Some(page) = page {
                page.heartbeat(0).store(now_ns, Ordering::Release);
            }
            on_beat(now_ns);
            let runtime_alive = now_ns.saturating_sub(runtime_heartbeat.load(Ordering::Relaxed))
                < RUNTIME_HEARTBEAT_TIMEOUT_NS;
            if let Some(every) = watchdog
                && now_ns - watchdog_ns >= every.as_nanos() as u64
                && runtime_alive
            {
                watchdog_ns = now_ns;
                // A failed notification is no reason to stop the heartbeat.
                let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
            }
        }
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
    fn heartbeat_runs_until_stopped() {
        let (page, _fd) = SharedPage::create().unwrap();
        let heartbeat = start(Some(page), interval(50), |_| {}, |_| {}).unwrap();
        for _ in 0..3 {
            assert!(heartbeat_advances(page, Duration::from_secs(10)));
        }
        heartbeat.stop();
        assert!(!heartbeat_advances(page, Duration::from_millis(100)));
    }
}
