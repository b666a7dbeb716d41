//! Implements the guard process, which holds the TUN device that carries the director's routes and monitors the daemon.
//!
//! When the daemon crashes, hangs or asks for a withdrawal, the guard *releases* the routes: the guard closes the
//! device, and the kernel deletes the routes. The two processes communicate through a shared memory page, which has one
//! heartbeat slot for each monitored thread. The guard's standard input is an eventfd, which the daemon signals after a
//! command.

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use socket2::Socket;

use super::ReleaseReason;
use super::tun::Tun;
use super::watch::Watch;
use crate::clock::mono_ns;
use crate::interface::{Interface, packet_socket};
use crate::shm::{Command, GuardState, SharedPage};
use crate::sys;

/// How long the XDP program keeps forwarding after the daemon has died.
const LINGER: Duration = Duration::from_millis(500);

/// The number of times that the farewell frame is sent.
const FAREWELL_COPIES: usize = 2;

/// The guard's real-time priority. It is higher than that of ordinary processes and lower than that of kernel threads.
const PRIORITY: i32 = 5;

/// The command-line arguments that the daemon passes to its guard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arguments {
    /// Name of the TUN device, or of the data interface in LAN mode.
    pub device: String,
    /// Whether the director is in LAN mode.
    pub lan: bool,
    /// The time in milliseconds for which a heartbeat may stop before the guard releases the routes.
    pub timeout_ms: u64,
    /// Descriptor of the shared page.
    pub page_fd: i32,
    /// A descriptor that becomes ready when the daemon dies.
    pub pid_fd: i32,
    /// Descriptor of the BPF link that keeps the XDP program attached, if there is one.
    pub link_fd: Option<i32>,
    /// Descriptor of the TUN device, if the daemon has created it.
    pub device_fd: Option<i32>,
}

impl Arguments {
    /// Formats the arguments as a command line.
    pub fn to_args(&self) -> Vec<String> {
        let mut args = vec![
            format!("--device={}", self.device),
            format!("--timeout-ms={}", self.timeout_ms),
            format!("--page-fd={}", self.page_fd),
            format!("--pid-fd={}", self.pid_fd),
        ];
        args.extend(self.lan.then(|| "--mode=lan".to_owned()));
        args.extend(self.link_fd.map(|fd| format!("--link-fd={fd}")));
        args.extend(self.device_fd.map(|fd| format!("--device-fd={fd}")));
        args
    }

    /// Reads a command line.
    pub fn parse(args: impl Iterator<Item = String>) -> Result<Arguments, String> {
        let (mut device, mut timeout_ms, mut page_fd, mut pid_fd) = (None, None, None, None);
        let (mut link_fd, mut device_fd, mut lan) = (None, None, false);
        for arg in args {
            let (name, value) = arg.split_once('=').ok_or(format!("`{arg}` is not NAME=VALUE"))?;
            let number = || value.parse::<i32>().map_err(|_| format!("`{arg}` requires a number"));
            match name {
                "--device" => device = Some(value.to_owned()),
                "--mode" => lan = value == "lan",
                "--timeout-ms" => timeout_ms = Some(number()?.max(1) as u64),
                "--page-fd" => page_fd = Some(number()?),
                "--pid-fd" => pid_fd = Some(number()?),
                "--link-fd" => link_fd = Some(number()?),
                "--device-fd" => device_fd = Some(number()?),
                _ => return Err(format!("unknown option `{name}`")),
            }
        }
        let missing =
            |name: &str| format!("{name} is missing; holdfastd starts this program itself");
        Ok(Arguments {
            device: device.ok_or_else(|| missing("--device"))?,
            timeout_ms: timeout_ms.ok_or_else(|| missing("--timeout-ms"))?,
            page_fd: page_fd.ok_or_else(|| missing("--page-fd"))?,
            pid_fd: pid_fd.ok_or_else(|| missing("--pid-fd"))?,
            lan,
            link_fd,
            device_fd,
        })
    }
}

/// Writes a line to stderr without allocating.
macro_rules! log_line {
    ($($arg:tt)*) => {{
        let mut line = [0u8; 200];
        let mut rest = &mut line[..];
        // A line that does not fit is truncated. Errors from writing to stderr are ignored.
        let _ = writeln!(rest, $($arg)*);
        let left = rest.len();
        let _ = std::io::stderr().write_all(&line[..line.len() - left]);
    }};
}

/// The means by which the guard withdraws the director.
enum Hold {
    /// Closing the device deletes the routes.
    Routes(Tun),
    /// A farewell frame on this interface makes the other directors take the addresses.
    Lan(Interface, Socket),
}

impl Hold {
    fn open(args: &Arguments, device: Option<OwnedFd>, page: &SharedPage) -> Result<Hold, String> {
        if args.lan {
            let opened = Interface::read(&args.device).and_then(|i| Ok((i, packet_socket(0)?)));
            let (interface, socket) = opened.map_err(|e| {
                format!("packet socket on `{}`: {e} (needs CAP_NET_RAW)", args.device)
            })?;
            return Ok(Hold::Lan(interface, socket));
        }
        let tun = match device {
            Some(device) => Tun::adopt(device, &args.device),
            None => Tun::create(&args.device),
        };
        tun.map(Hold::Routes).map_err(|e| {
            page.detail.store(e.raw_os_error().unwrap_or(0) as u64, Ordering::Relaxed);
            format!("TUN device `{}`: {e} (needs CAP_NET_ADMIN and /dev/net/tun)", args.device)
        })
    }

    fn ifindex(&self) -> u32 {
        match self {
            Hold::Routes(tun) => tun.ifindex(),
            Hold::Lan(interface, _) => interface.index(),
        }
    }

    /// Withdraws the director. Returns the packet socket, because closing it takes milliseconds.
    fn release(self, page: &SharedPage) -> Option<Socket> {
        let Hold::Lan(interface, socket) = self else { return None };
        let Some(frame) = page.farewell() else { return Some(socket) };
        for _ in 0..FAREWELL_COPIES {
            // If the frames are lost, the other directors take over when the heartbeats are missing.
            let _ = interface.send(&socket, &frame);
        }
        Some(socket)
    }
}

/// Runs the guard until it releases the routes. An error means that the guard never held the TUN device.
pub fn run(args: &Arguments) -> Result<ReleaseReason, String> {
    // `close_all_but` takes a fixed-size array. If there is no link or no device, the page's descriptor fills that
    // place in the array, so it may be listed more than once.
    let [link, device] = [args.link_fd, args.device_fd].map(|fd| fd.unwrap_or(args.page_fd));
    sys::close_all_but([args.page_fd, args.pid_fd, link, device]);
    let explain = |name: &str, e: &dyn std::fmt::Display| format!("{name}: {e}");
    let page_fd = sys::adopt_fd(args.page_fd).map_err(|e| explain("--page-fd", &e))?;
    let pid_fd = sys::adopt_fd(args.pid_fd).map_err(|e| explain("--pid-fd", &e))?;
    let link = args.link_fd.map(sys::adopt_fd).transpose().map_err(|e| explain("--link-fd", &e))?;
    let device =
        args.device_fd.map(sys::adopt_fd).transpose().map_err(|e| explain("--device-fd", &e))?;
    let page = SharedPage::open(&page_fd).map_err(|e| explain("shared page", &e))?;
    // The guard exits only when the daemon exits or commands a release. Block the signals that are sent to the whole
    // process group (such as Ctrl-C), because they are meant for the daemon.
    let mut ignored = SigSet::empty();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGPIPE] {
        ignored.add(signal);
    }
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&ignored), None)
        .map_err(|e| explain("sigprocmask", &e))?;
    let stdin = std::io::stdin();
    let hold = Hold::open(args, device, page)?;
    if let Err(e) = mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE) {
        log_line!("holdfast-guard: warning: memory is not locked ({e}); needs CAP_IPC_LOCK");
    }
    if let Err(e) = sys::realtime_priority(PRIORITY) {
        log_line!("holdfast-guard: warning: no real-time priority ({e}); needs CAP_SYS_NICE");
    }
    // Exempt the guard from the OOM killer. This needs CAP_SYS_RESOURCE, and a failure is ignored.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");

    page.ifindex.store(u64::from(hold.ifindex()), Ordering::Relaxed);
    page.guard_heartbeat_ns.store(mono_ns(), Ordering::Relaxed);
    page.state.store(GuardState::Holding as u64, Ordering::Release);

    let (reason, slot) = watch(page, pid_fd.as_fd(), &stdin, args.timeout_ms);

    // Release the routes first, then record the reason.
    let _socket = hold.release(page);
    let now = mono_ns();
    page.reason.store(reason as u64, Ordering::Relaxed);
    page.detail.store(slot as u64, Ordering::Relaxed);
    page.released_ns.store(now, Ordering::Relaxed);
    page.state.store(GuardState::Released as u64, Ordering::Release);
    page.releases.fetch_add(1, Ordering::Release);
    match reason {
        ReleaseReason::Command => {}
        ReleaseReason::WorkerSilent => {
            log_line!("holdfast-guard: released {}: worker {} silent", args.device, slot - 1);
        }
        _ => log_line!("holdfast-guard: released {}: {}", args.device, reason.label()),
    }
    // The routers need a moment to react to the withdrawal. Keep the BPF link open in the meantime, so that the XDP
    // program stays attached and continues to forward established sessions.
    let alone = page.alone.load(Ordering::Relaxed) != 0;
    if link.is_some() && reason == ReleaseReason::DaemonDied && !alone {
        std::thread::sleep(LINGER);
    }
    Ok(reason)
}

/// Monitors the daemon until the routes must be released. Returns the reason and the slot whose heartbeat stopped.
/// Does not allocate.
fn watch(
    page: &SharedPage,
    pid_fd: std::os::fd::BorrowedFd<'_>,
    stdin: &std::io::Stdin,
    timeout_ms: u64,
) -> (ReleaseReason, usize) {
    let mut watch = Watch::new(timeout_ms * 1_000_000, mono_ns());
    let mut sleep_ns = 0;
    loop {
        let mut fds = [pid_fd, stdin.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let timeout = Some(Duration::from_nanos(sleep_ns).into());
        match ppoll(&mut fds, timeout, None) {
            Ok(_) if fds[0].any() != Some(false) => return (ReleaseReason::DaemonDied, 0),
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => _ = nix::unistd::read(stdin, &mut [0; 8]),
            Err(_) => return (ReleaseReason::GuardFailed, 0),
        }
        match page.current_command() {
            Command::Hold => {}
            Command::Release => return (ReleaseReason::Command, 0),
        }
        let now = mono_ns();
        page.guard_heartbeat_ns.store(now, Ordering::Relaxed);
        let silent = watch.check(now, |slot| page.heartbeat(slot).load(Ordering::Relaxed));
        sleep_ns = watch.sleep_ns();
        let is_replaceable = page.alone.load(Ordering::Relaxed) == 0
            && now >= page.last_until_ns.load(Ordering::Relaxed);
        match silent.filter(|_| is_replaceable) {
            Some(0) => return (ReleaseReason::ControlSilent, 0),
            Some(slot) => return (ReleaseReason::WorkerSilent, slot),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_round_trip() {
        for (link_fd, device_fd) in [(None, None), (Some(7), None), (None, Some(8))] {
            let device = "hf0".to_owned();
            let (page_fd, pid_fd) = (5, 6);
            let args = Arguments {
                device,
                lan: link_fd.is_some(),
                timeout_ms: 150,
                page_fd,
                pid_fd,
                link_fd,
                device_fd,
            };
            assert_eq!(Arguments::parse(args.to_args().into_iter()), Ok(args));
        }
    }

    #[test]
    fn invalid_arguments_produce_descriptive_errors() {
        let parse = |args: &[&str]| Arguments::parse(args.iter().map(|a| (*a).to_owned()));
        assert!(parse(&["--device=hf0"]).unwrap_err().contains("--timeout-ms is missing"));
        assert!(parse(&["--colour=red"]).unwrap_err().contains("unknown option"));
        assert!(parse(&["--page-fd=x"]).unwrap_err().contains("requires a number"));
    }
}
