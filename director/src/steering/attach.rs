//! Attaches the programs to interfaces, with native XDP, tcx or a classic tc filter.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use aya::Ebpf;
use aya::maps::{Array, Map, MapData, ProgramArray, XskMap};
use aya::programs::tc::{self, NlOptions, TcAttach, TcHandle};
use aya::programs::{Program, ProgramError, ProgramFd, SchedClassifier, TcAttachType};

use super::{error_chain, take};
use crate::xdp::sys::link::{link_interface, replace_program, tcx_link, tcx_programs, xdp_link};
use crate::xdp::sys::monotonic_ns;
use crate::xdp::{
    Interface, PrivatePair, Socket, XdpError, egress_filter_handles, has_filter,
    remove_unused_clsact,
};

/// How long to wait for another program to be detached.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long [`DROP`] outlives the daemon. It exceeds the time for which routers and ARP caches send to a dead director.
/// The filter must end, because it would also drop the packets of directors that join later.
const DROP_DURATION: Duration = Duration::from_secs(60);

/// The first priority that [`DROP`] tries, so that it follows the classic filters of the other programs.
const DROP_PRIORITY: u16 = 1_001;

/// The programs of `bpf/steer.bpf.c`.
pub(crate) const AT_XDP: &str = "holdfast_xdp";
pub(crate) const AT_TC: &str = "holdfast_tc";
pub(crate) const BEHIND_PAIR: &str = "holdfast_pair";
pub(crate) const TAP_FILTER: &str = "holdfast_tap";

/// A program at tc.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TcProgram {
    name: &'static str,
    /// The program that takes its place as a classic filter.
    filter: &'static str,
    is_egress: bool,
}

pub(crate) const STEER: TcProgram =
    TcProgram { filter: "holdfast_filter", ..TcProgram::at_ingress(AT_TC) };
pub(crate) const LOOP: TcProgram =
    TcProgram { is_egress: true, ..TcProgram::at_ingress("holdfast_loop") };
pub(crate) const STEER_OWN: TcProgram = TcProgram::at_ingress("holdfast_own");
/// Always a classic filter, because a link would end with the daemon.
pub(crate) const DROP: TcProgram = TcProgram::at_ingress("holdfast_drop");
const SEND: TcProgram = TcProgram::at_ingress("holdfast_send");

impl TcProgram {
    const fn at_ingress(name: &'static str) -> TcProgram {
        TcProgram { name, filter: name, is_egress: false }
    }

    fn direction(self) -> TcAttachType {
        if self.is_egress { TcAttachType::Egress } else { TcAttachType::Ingress }
    }

    /// Whether `link` is still attached to the interface. If `link` is `None`, checks this program's classic filter
    /// instead. The check is needed because another process can detach the link or remove the filter.
    pub(crate) fn is_attached(self, interface: &Interface, link: Option<&OwnedFd>) -> bool {
        match link {
            Some(link) => link_interface(link.as_fd()).map(|index| index == interface.index()),
            None => has_filter(interface.index(), self.filter, self.is_egress),
        }
        .unwrap_or(true)
    }

    /// Removes the classic filter, and returns whether there was one.
    fn remove_filter(self, interface: u32) -> bool {
        tc::qdisc_detach_program(interface, self.direction().into(), self.filter).is_ok()
    }
}

/// The links of the private pair's programs, by their position. A classic filter has no link.
pub(crate) type PairLinks = BTreeMap<usize, Option<OwnedFd>>;

/// The handle of the director's classic tc filters. `holdfast-backend` uses a different handle.
const FILTER_HANDLE: TcHandle = TcHandle::new(0, 0x4844);

/// The hook at which an interface's packets are handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttachedMode {
    /// Native XDP: the driver runs the program.
    Native,
    /// The ingress of tc, after GRO.
    Tc,
}

/// The programs, each of which is loaded when it is first needed.
pub(crate) struct Programs {
    ebpf: Ebpf,
    sockets: XskMap<MapData>,
    /// Whether tcx is tried before a classic filter.
    pub(crate) tries_tcx: bool,
}

fn attach_error(interface: &Interface, hook: &'static str, reason: String) -> XdpError {
    XdpError::Attach { interface: interface.name().to_owned(), hook, reason }
}

impl Programs {
    /// Loads the two programs that every director needs.
    pub(super) fn new(mut ebpf: Ebpf) -> Result<Programs, XdpError> {
        let mut programs = Programs { sockets: take(&mut ebpf, "sockets")?, ebpf, tries_tcx: true };
        let program = programs.load(AT_TC)?;
        if let Some(map) = programs.ebpf.map_mut("filter_target") {
            let result = ProgramArray::try_from(map).and_then(|mut map| map.set(0, &program, 0));
            result.map_err(|e| XdpError::Map { map: "filter_target", reason: error_chain(&e) })?;
        }
        programs.load(BEHIND_PAIR)?;
        Ok(programs)
    }

    fn program(&mut self, name: &str) -> Result<&mut Program, ProgramError> {
        let program = self.ebpf.program_mut(name).ok_or(ProgramError::NotLoaded)?;
        match program {
            Program::Xdp(program) if program.fd().is_err() => program.load()?,
            Program::SchedClassifier(program) if program.fd().is_err() => program.load()?,
            Program::SocketFilter(program) if program.fd().is_err() => program.load()?,
            _ => {}
        }
        Ok(program)
    }

    pub(crate) fn load(&mut self, name: &str) -> Result<ProgramFd, XdpError> {
        let fd = self.program(name).and_then(|program| Ok(program.fd()?.try_clone()?));
        fd.map_err(|e| XdpError::Load { reason: error_chain(&e) })
    }

    /// Steers frames to a socket. `index` is its position in the map `sockets`.
    pub(crate) fn add_socket(&mut self, index: u32, socket: &Socket) -> Result<(), XdpError> {
        let result = self.sockets.set(index, socket.as_fd().as_raw_fd(), 0);
        result.map_err(|e| XdpError::Map { map: "sockets", reason: error_chain(&e) })
    }

    /// Postpones the end of [`DROP`].
    pub(crate) fn extend_drop(&mut self) -> Result<(), XdpError> {
        let Some(map) = self.ebpf.map_mut("drop_until") else { return Ok(()) };
        let until = monotonic_ns() + DROP_DURATION.as_nanos() as u64;
        let result = Array::try_from(map).and_then(|mut map| map.set(0, &until, 0));
        result.map_err(|e| XdpError::Map { map: "drop_until", reason: error_chain(&e) })
    }

    /// The descriptor of the map through which the classic filters call the tc program. The filters do nothing once the
    /// map's last descriptor is closed.
    pub(crate) fn filter_target(&self) -> Option<BorrowedFd<'_>> {
        let Map::ProgramArray(map) = self.ebpf.map("filter_target")? else { return None };
        Some(map.fd().as_fd())
    }

    /// Attaches the XDP program in a card's driver. If a previous process's link is still attached to the card, that
    /// link's program is replaced atomically.
    pub(crate) fn attach_native(
        &mut self,
        interface: &Interface,
        previous: &mut Vec<OwnedFd>,
    ) -> Result<OwnedFd, XdpError> {
        let program = self.load(AT_XDP)?;
        let replace = |link: &OwnedFd| {
            link_interface(link.as_fd()).is_ok_and(|index| index == interface.index())
                && replace_program(link.as_fd(), program.as_fd()).is_ok()
        };
        if let Some(position) = previous.iter().position(replace) {
            return Ok(previous.swap_remove(position));
        }
        let deadline = Instant::now() + DETACH_TIMEOUT;
        loop {
            match xdp_link(program.as_fd(), interface.index()) {
                // The guard of a dead daemon keeps that daemon's program attached for a moment.
                Err(e) if is_occupied(&e) && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(5))
                }
                link => {
                    return link.map_err(|e| attach_error(interface, "native XDP", explain(&e)));
                }
            }
        }
    }

    /// Attaches those programs to the private veth pair that `links` lacks, or that another process has detached.
    pub(crate) fn attach_pair(
        &mut self,
        pair: &PrivatePair,
        links: &mut PairLinks,
    ) -> Result<(), XdpError> {
        let ends = [&pair.worker_end, &pair.kernel_end, &pair.worker_end];
        for (index, end) in ends.into_iter().enumerate() {
            if links.get(&index).is_some_and(|link| SEND.is_attached(end, link.as_ref())) {
                continue;
            }
            let link = match index {
                0 => xdp_link(self.load(BEHIND_PAIR)?.as_fd(), end.index())
                    .map(Some)
                    .map_err(|e| attach_error(end, "native XDP", explain(&e)))?,
                _ => self.attach_tc(end, SEND)?,
            };
            links.insert(index, link);
        }
        Ok(())
    }

    /// Returns the tcx link, or `None` if a classic tc filter is used instead.
    pub(crate) fn attach_tc(
        &mut self,
        interface: &Interface,
        program: TcProgram,
    ) -> Result<Option<OwnedFd>, XdpError> {
        if self.tries_tcx && program != DROP {
            match tcx_link(self.load(program.name)?.as_fd(), interface.index(), program.is_egress) {
                Err(e) if e.raw_os_error() == Some(libc::EINVAL) => self.tries_tcx = false,
                link => {
                    return link
                        .map(Some)
                        .map_err(|e| attach_error(interface, "tc", e.to_string()));
                }
            }
        }
        self.add_filter(interface.index(), program).map(|()| None).map_err(|e| {
            let hint = "the kernel modules sch_ingress and cls_bpf are needed";
            attach_error(interface, "tc", format!("{}; {hint}", error_chain(&e)))
        })
    }

    fn add_filter(&mut self, interface: u32, which: TcProgram) -> Result<(), ProgramError> {
        let program: &mut SchedClassifier = self.program(which.filter)?.try_into()?;
        // Add the qdisc, and remove any filter of a previous process. Ignore errors, because the qdisc may exist
        // already and there may be no old filter.
        let _ = tc::qdisc_add_clsact(interface);
        which.remove_filter(interface);
        let mut attach = |priority| {
            let options = NlOptions { priority, handle: FILTER_HANDLE, classid: None };
            program
                .attach(interface, TcAttach::Netlink { parent: which.direction().into(), options })
        };
        // Try successive priorities, because attaching fails if a filter of another kind already has the priority.
        let first = if which == DROP { DROP_PRIORITY } else { 1 };
        let mut link = attach(first);
        for priority in first + 1..first + 64 {
            link = link.or_else(|_| attach(priority));
        }
        // Leak the link, because Aya would otherwise remove the filter when the program is dropped.
        program.take_link(link?).map(std::mem::forget)
    }
}

/// Whether an interface's egress has programs or filters besides [`LOOP`], which has a tcx link if `has_link` is set.
pub(crate) fn is_egress_shared(interface: &Interface, has_link: bool) -> io::Result<bool> {
    let programs = tcx_programs(interface.index(), true).map_or(0, |ids| ids.len());
    let handles = egress_filter_handles(interface.index())?;
    Ok(programs > usize::from(has_link)
        || handles.iter().any(|handle| *handle != u32::from(FILTER_HANDLE)))
}

/// Removes the classic filters that serve a running director from an interface, if there are any.
pub(crate) fn remove_filters(interface: &Interface) {
    remove(interface, &[STEER, STEER_OWN, LOOP]);
}

pub(crate) fn remove(interface: &Interface, programs: &[TcProgram]) {
    if programs.iter().filter(|program| program.remove_filter(interface.index())).count() > 0 {
        // Ignore errors. The removal fails if the interface has an `ingress` qdisc instead of `clsact`. Such a qdisc
        // should stay, because the director did not create it.
        let _ = remove_unused_clsact(interface.index());
    }
}

/// Removes the private veth pair and the tc filters that an earlier daemon created for these data interfaces. Fails if
/// the daemon is running.
pub fn remove_leftovers(interfaces: &[&str]) -> Result<(), XdpError> {
    interfaces.first().map_or(Ok(()), |first| PrivatePair::remove_stale(first))?;
    interfaces
        .iter()
        .flat_map(|name| Interface::open(name))
        .for_each(|interface| remove(&interface, &[STEER, STEER_OWN, LOOP, DROP]));
    Ok(())
}

/// Whether attaching failed because the interface already has an XDP program: `EBUSY` for a native program, and
/// `EEXIST` for a generic program.
fn is_occupied(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EEXIST))
}

/// Describes an attach error. For some errno values the likely cause is more useful than the standard text.
fn explain(error: &io::Error) -> String {
    match error.raw_os_error() {
        _ if is_occupied(error) => {
            "it already has an XDP program (see `ip -details link`)".to_owned()
        }
        Some(libc::EOPNOTSUPP) => {
            "the driver has no native XDP, at least with this MTU and these offloads (see `dmesg`)"
                .to_owned()
        }
        Some(libc::ERANGE) => {
            "the MTU of the interface (or of its veth peer) is too large for native XDP".to_owned()
        }
        Some(libc::EINVAL) => {
            "the kernel or the driver rejected it (see `dmesg`; Linux 5.9 or later is required)"
                .to_owned()
        }
        Some(libc::EPERM) => "not permitted; CAP_NET_ADMIN and CAP_BPF are needed".to_owned(),
        _ => error.to_string(),
    }
}
