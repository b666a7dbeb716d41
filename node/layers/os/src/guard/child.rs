//! Manages the guard process from within the daemon: starts the guard, sends it commands and detects when it has
//! withdrawn the routes.
//!
//! The guard withdraws the routes by closing the TUN device that carries them, which is called a *release*. The daemon
//! and the guard communicate through a shared memory *page*.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command as Process, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::Mutex;

use super::ReleaseReason;
use super::run::Arguments;
use super::tun::Tun;
use crate::clock::mono_ns;
use crate::shm::{Command, GuardState, SharedPage};
use crate::sys;

/// How long a new guard may take to open its TUN device.
const START_DEADLINE: Duration = Duration::from_secs(3);

/// The age of the guard's own heartbeat at which the daemon considers the guard frozen.
const FROZEN_AFTER_NS: u64 = 2_000_000_000;

/// The reason why a guard could not be started.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// The program could not be started.
    #[error(
        "cannot start the guard `{path}`: {source}; install it next to holdfastd, or set HOLDFAST_GUARD to its path"
    )]
    Spawn {
        /// The path at which the program was expected.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The guard exited before it had opened the TUN device.
    #[error(
        "the guard exited immediately ({0}); its message is in the log above (BGP mode needs CAP_NET_ADMIN and \
         /dev/net/tun, and LAN mode needs CAP_NET_RAW)"
    )]
    Exited(std::process::ExitStatus),
    /// The previous guard released the routes, and `poll` has not reported that yet.
    #[error("the previous guard's release has not been handled yet")]
    ReleasePending,
    /// The guard did not open the TUN device within the deadline.
    #[error("the guard did not hold its device within {} s", START_DEADLINE.as_secs())]
    StartTimeout,
    /// An operating system call failed.
    #[error("guard: {0}")]
    Os(#[from] io::Error),
}

/// The daemon's handle to its guard process and to their shared memory.
pub struct Guard {
    page: &'static SharedPage,
    page_fd: OwnedFd,
    lifeline: OwnedFd,
    /// The guard's standard input, which wakes the guard after a command.
    wake: EventFd,
    program: PathBuf,
    /// The name of the TUN device, or of the data interface in LAN mode.
    device_name: String,
    lan: bool,
    timeout_ms: u64,
    pid: AtomicU32,
    link: OnceLock<OwnedFd>,
    /// The daemon's own descriptor of the TUN device. This is `None` while other directors could take over, because a
    /// dying daemon closes its descriptors late and would delay the withdrawal of the routes.
    device: Mutex<Option<Tun>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The current guard, until `poll` reports its release or exit.
    child: Option<Child>,
    /// The previous guard. Its release has been reported, but its process may not have exited yet.
    exiting: Option<Child>,
    /// The number of releases by reason, counted when the daemon detects them.
    releases: BTreeMap<ReleaseReason, u64>,
}

/// Whether a process has exited. Reaps it if so.
fn has_exited(child: &mut Child) -> bool {
    !matches!(child.try_wait(), Ok(None))
}

/// The path of the guard's executable: `HOLDFAST_GUARD` if set, otherwise next to this executable.
pub fn default_program() -> PathBuf {
    if let Some(path) = std::env::var_os("HOLDFAST_GUARD") {
        return path.into();
    }
    let sibling =
        std::env::current_exe().ok().and_then(|me| Some(me.parent()?.join("holdfast-guard")));
    sibling.unwrap_or_else(|| "holdfast-guard".into())
}

impl Guard {
    /// Creates the memory page that is shared with the guard. No process is started yet.
    pub fn new(program: &Path, device: &str, timeout_ms: u64) -> io::Result<Guard> {
        let (page, page_fd) = SharedPage::create()?;
        Ok(Guard {
            page,
            page_fd,
            lifeline: super::lifeline::open()?,
            wake: EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?,
            program: program.to_owned(),
            device_name: device.to_owned(),
            lan: false,
            timeout_ms,
            pid: AtomicU32::new(0),
            link: OnceLock::new(),
            device: Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Selects LAN mode, in which the guard holds no device and releases by sending a frame on `interface`.
    pub fn on_lan(mut self, interface: &str) -> Guard {
        (self.device_name, self.lan) = (interface.to_owned(), true);
        self
    }

    /// Sets the BPF link descriptor that keeps the XDP program attached. Guards that are started later hold a copy of
    /// the descriptor.
    pub fn set_xdp_link(&self, link: OwnedFd) {
        // The link is never set twice, because the daemon starts its forwarder only once.
        let _ = self.link.set(link);
    }

    /// Adopts the TUN device of the previous process. An unusable device is closed.
    pub fn inherit(&self, device: OwnedFd) {
        match Tun::adopt(device, &self.device_name) {
            Ok(tun) => {
                tracing::info!(
                    ifindex = tun.ifindex(),
                    "inherited the routes of the previous process"
                );
                *self.device.lock() = Some(tun);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot use the TUN device of the previous process")
            }
        }
    }

    /// Closes the device inherited from the previous process.
    pub fn close_inherited_device(&self) {
        *self.device.lock() = None;
    }

    /// Sets whether this director is the only member of its cluster. The guard of an only member releases the routes
    /// only on command or when this daemon exits, and the service manager may keep the device open for the next daemon.
    pub fn set_alone(&self, alone: bool) {
        self.page.alone.store(alone.into(), Ordering::Relaxed);
        if !alone {
            *self.device.lock() = None;
        }
    }

    /// Makes the guard ignore missing heartbeats for the next `ms` milliseconds. This is for the last serving director,
    /// whose traffic no other director could take over.
    pub fn set_last_for(&self, ms: u64) {
        self.page.last_until_ns.store(mono_ns() + ms * 1_000_000, Ordering::Relaxed);
    }

    /// The value last passed to `set_alone`.
    pub fn is_alone(&self) -> bool {
        self.page.alone.load(Ordering::Relaxed) != 0
    }

    /// Whether this daemon has its own descriptor of the TUN device.
    pub fn has_device(&self) -> bool {
        self.device.lock().is_some()
    }

    /// A duplicate of this daemon's descriptor of the device.
    pub fn device(&self) -> Option<OwnedFd> {
        self.device.lock().as_ref()?.as_fd().try_clone_to_owned().ok()
    }

    /// The shared page, for the threads that write heartbeats.
    pub fn page(&self) -> &'static SharedPage {
        self.page
    }

    /// Starts a guard, waits until the guard has opened the TUN device, and returns the device's interface index. If a
    /// guard already holds the device, no new guard is started. The call fails while [`Guard::poll`] has a release to
    /// report, because replacing the guard first would hide that release.
    ///
    /// The call blocks for up to three seconds, so the heartbeat thread must not make it.
    pub fn start(&self) -> Result<u32, GuardError> {
        let mut state = self.state.lock();
        if state.child.is_some() {
            return match self.page.guard_state() {
                GuardState::Holding => Ok(self.page.ifindex.load(Ordering::Relaxed) as u32),
                _ => Err(GuardError::ReleasePending),
            };
        }
        if let Some(mut old) = state.exiting.take() {
            // The old guard has already released the device. Kill the old guard, because two guards must not share one
            // page.
            let _ = old.kill();
            old.wait()?;
        }
        self.page.reset_guard();
        let page_fd = sys::inheritable(&self.page_fd)?;
        let pid_fd = sys::inheritable(&self.lifeline)?;
        let link_fd = self.link.get().map(sys::inheritable).transpose()?;
        let mut device = self.device.lock();
        if device.is_none() && self.is_alone() && !self.lan {
            *device = Some(Tun::create(&self.device_name)?);
        }
        let device_fd = device.as_ref().map(sys::inheritable).transpose()?;
        drop(device);
        let args = Arguments {
            device: self.device_name.clone(),
            lan: self.lan,
            timeout_ms: self.timeout_ms,
            page_fd: page_fd.as_raw_fd(),
            pid_fd: pid_fd.as_raw_fd(),
            link_fd: link_fd.as_ref().map(AsRawFd::as_raw_fd),
            device_fd: device_fd.as_ref().map(AsRawFd::as_raw_fd),
        };
        let mut child = Process::new(&self.program)
            .args(args.to_args())
            .stdin(self.wake.as_fd().try_clone_to_owned()?)
            .stdout(Stdio::null())
            .spawn()
            .map_err(|source| GuardError::Spawn { path: self.program.clone(), source })?;
        drop((page_fd, pid_fd, link_fd, device_fd));
        let deadline = Instant::now() + START_DEADLINE;
        while self.page.guard_state() != GuardState::Holding {
            if let Some(status) = child.try_wait()? {
                return Err(GuardError::Exited(status));
            }
            if Instant::now() > deadline {
                let _ = child.kill();
                child.wait()?;
                // The guard may have opened the device just before it was killed. Without a reset, the page would show
                // the device as held forever.
                self.page.reset_guard();
                return Err(GuardError::StartTimeout);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.pid.store(child.id(), Ordering::Relaxed);
        state.child = Some(child);
        Ok(self.page.ifindex.load(Ordering::Relaxed) as u32)
    }

    /// Commands the guard to release the routes. Does not block; [`Guard::poll`] reports the release.
    pub fn command_release(&self) {
        self.page.command.store(Command::Release as u64, Ordering::Release);
        // Ignore the result. The write fails only if the eventfd's counter is full, and then the guard wakes anyway.
        let _ = self.wake.write(1);
    }

    /// Whether a guard holds the device now.
    pub fn is_holding(&self) -> bool {
        self.page.guard_state() == GuardState::Holding
    }

    /// Whether the guard has released the routes, and [`Guard::poll`] has not reported that yet.
    pub fn has_released(&self) -> bool {
        self.pid().is_some() && self.page.guard_state() == GuardState::Released
    }

    /// Whether the guard holds the device but has stopped running.
    pub fn is_frozen(&self) -> bool {
        let heartbeat_ns = self.page.guard_heartbeat_ns.load(Ordering::Relaxed);
        self.is_holding() && heartbeat_ns != 0 && mono_ns() >= heartbeat_ns + FROZEN_AFTER_NS
    }

    /// Kills the guard if it is frozen, because it would keep the routes of a dead daemon announced. Returns whether the
    /// guard was killed; [`Guard::poll`] then reports the release.
    pub fn kill_if_frozen(&self) -> bool {
        if !self.is_frozen() {
            return false;
        }
        let Some(mut state) = self.state.try_lock() else { return false };
        // The guard may have exited in the meantime, in which case there is nothing to kill.
        state.child.as_mut().is_some_and(|child| child.kill().is_ok())
    }

    /// The guard's process ID, if a guard is running.
    pub fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
    }

    /// Returns the reason if the guard has released the routes. Each release is reported only once. Does not block.
    pub fn poll(&self) -> Option<ReleaseReason> {
        let mut state = self.state.try_lock()?;
        if state.exiting.as_mut().is_some_and(has_exited) {
            state.exiting = None;
        }
        // Check whether the guard has exited before reading its state from the page. A guard records its release before
        // it exits, so the reverse order could miss the reason for the release. A recorded release is reported even if
        // the guard is still running, because the routes are already gone.
        let exited = has_exited(state.child.as_mut()?);
        let released = self.page.guard_state() == GuardState::Released;
        if !exited && !released {
            return None;
        }
        state.exiting = state.child.take().filter(|_| !exited);
        self.pid.store(0, Ordering::Relaxed);
        // A guard that exited without recording a reason was killed, and the device disappeared with it.
        let reason = if released {
            ReleaseReason::from_word(self.page.reason.load(Ordering::Relaxed))
        } else {
            ReleaseReason::GuardFailed
        };
        self.page.state.store(GuardState::Released as u64, Ordering::Release);
        *state.releases.entry(reason).or_default() += 1;
        Some(reason)
    }

    /// The number of releases by reason.
    pub fn releases(&self) -> BTreeMap<ReleaseReason, u64> {
        let counted = &self.state.lock().releases;
        ReleaseReason::ALL.iter().map(|r| (*r, counted.get(r).copied().unwrap_or(0))).collect()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.command_release();
        let state = self.state.get_mut();
        let deadline = Instant::now() + Duration::from_millis(500);
        for mut child in [state.child.take(), state.exiting.take()].into_iter().flatten() {
            while Instant::now() < deadline && !has_exited(&mut child) {
                std::thread::sleep(Duration::from_millis(2));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A guard whose process does nothing. The test writes the guard's state to the page instead.
    fn idle_guard() -> Guard {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/lingering-guard");
        Guard::new(&program, "hf0", 50).unwrap()
    }

    fn start(guard: &Guard) {
        std::thread::scope(|scope| {
            let starting = scope.spawn(|| guard.start().unwrap());
            while !starting.is_finished() {
                guard.page.state.store(GuardState::Holding as u64, Ordering::Release);
                std::thread::yield_now();
            }
        });
    }

    fn simulate_release(guard: &Guard, reason: ReleaseReason) {
        guard.page.reason.store(reason as u64, Ordering::Relaxed);
        guard.page.state.store(GuardState::Released as u64, Ordering::Release);
    }

    #[test]
    fn release_is_reported_before_guard_exits() {
        let guard = idle_guard();
        start(&guard);
        assert_eq!(guard.poll(), None);
        simulate_release(&guard, ReleaseReason::ControlSilent);
        assert_eq!(guard.poll(), Some(ReleaseReason::ControlSilent));
        assert_eq!(guard.poll(), None, "a release is reported only once");
        assert_eq!((guard.pid(), guard.releases()[&ReleaseReason::ControlSilent]), (None, 1));
        start(&guard);
        assert_eq!(guard.poll(), None, "the new guard holds the device");
    }

    #[test]
    fn new_guard_cannot_start_until_previous_release_is_polled() {
        let guard = idle_guard();
        start(&guard);
        let pid = guard.pid();
        simulate_release(&guard, ReleaseReason::WorkerSilent);
        assert!(matches!(guard.start(), Err(GuardError::ReleasePending)));
        assert_eq!(guard.pid(), pid);
        assert_eq!(guard.poll(), Some(ReleaseReason::WorkerSilent));
    }
}
