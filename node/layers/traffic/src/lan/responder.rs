//! Runs the thread `hf-lan`, which exchanges heartbeats and answers ARP and neighbour solicitations.
//!
//! The thread has a real-time priority. It takes no lock and writes no log, so that a busy daemon or a stalled disk
//! does not make the other directors take over.
//!
//! A holder answers from a packet socket, with its own MAC address. If the addresses were on an interface, the kernel
//! would keep answering for a dead daemon, and would reset connections whenever the XDP program is detached. The kernel
//! thus does not own the VIPs and LIPs, and a director must return its own machine's frames for them.
//!
//! With a virtual MAC address for each VIP, hosts would not have to update their ARP caches. However, the XDP program
//! and the card would have to accept many MAC addresses, and hypervisors often drop frames with such addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use holdfast_admin::AddressKind;
use holdfast_director::wire::ethernet::TYPE_IPV6;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::interface::{Interface, packet_socket};
use holdfast_node_os::netlink::routes::DesiredRoutes;
use holdfast_node_os::shm::{Command, GuardState, SharedPage};
use holdfast_node_os::sys;
use holdfast_schema::config::limits::INTERFACES;
use holdfast_schema::prefix::Prefix;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{LinkAddr, recvfrom, setsockopt, sockopt};
use socket2::{SockFilter, Socket};

use super::fallback::{self, Copies};
use super::frames::{self, ADVERTISEMENT, Form, ICMP_V6, Message, SOLICITATION, TYPE_ARP};
use super::heartbeat::{self, Rejection};
use super::machine::{Arrival, Machine, Output};
use super::view::View;
use super::{Event, Lan, Settings};
use crate::forward::ForwarderCell;

/// The real-time priority of the thread. It is lower than that of the control loop.
const PRIORITY: i32 = 1;

/// The least interval between two tests for an ARP proxy.
const PROXY_CHECK_MS: u64 = 1_000;

/// The maximum number of frames that are read from one socket between two steps.
const BATCH: usize = 64;

/// The size of the sockets' buffers, which hold the largest table.
const BUFFER_BYTES: usize = 2 << 20;

const MAX_FRAME: usize = 1_514;

/// A decision that is older than this is not carried out, because the thread was suspended after making it.
const STALE_MS: u64 = 250;

/// The longest time for which an answer waits until the workers can send to the client, and the polling interval.
const RESOLUTION_MS: u64 = 100;
const RESOLUTION_POLL_MS: u64 = 2;

/// For this long after the responder starts, a silent LAN does not count as an outage, because the first reply may not
/// have arrived yet.
const FIRST_REPLY_MS: u64 = 1_000;

/// The maximum number of waiting answers. Further requests are answered at once.
const MAX_WAITING: usize = 1_024;

/// The number of known hosts that an urgent link check sends to, in addition to the host that was last received.
const LINK_CHECK_HOSTS: usize = 3;

/// The packet sockets. Each EtherType has its own, so that an ARP flood cannot displace heartbeats.
pub struct Sockets {
    heartbeats: Socket,
    arp: Socket,
    discovery: Socket,
    /// The socket for [`fallback`], unless its port is in use.
    copies: Option<UdpSocket>,
}

impl Sockets {
    /// Opens the sockets. Needs `CAP_NET_RAW`.
    pub fn open(peer_address: SocketAddr) -> io::Result<Sockets> {
        const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
        const EQUALS: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
        const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
        let discovery = packet_socket(TYPE_IPV6)?;
        discovery.attach_filter(&[
            SockFilter::new(LOAD_BYTE, 0, 0, 20),
            SockFilter::new(EQUALS, 0, 4, ICMP_V6.into()),
            SockFilter::new(LOAD_BYTE, 0, 0, 54),
            SockFilter::new(EQUALS, 1, 0, SOLICITATION.into()),
            SockFilter::new(EQUALS, 0, 1, ADVERTISEMENT.into()),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        let heartbeats = packet_socket(heartbeat::ETHER_TYPE)?;
        // The default sizes suffice for a few thousand addresses, so a failure is ignored.
        let _ = setsockopt(&heartbeats, sockopt::RcvBufForce, &BUFFER_BYTES);
        let _ = setsockopt(&heartbeats, sockopt::SndBufForce, &BUFFER_BYTES);
        let copies = fallback::open(peer_address).inspect_err(|error| {
            tracing::warn!(%error, port = fallback::port(peer_address), "cannot open the UDP port for heartbeats");
        });
        Ok(Sockets { heartbeats, arp: packet_socket(TYPE_ARP)?, discovery, copies: copies.ok() })
    }
}

/// Passes the waiting frames of the data interfaces to `handle`. Returns whether more frames may be waiting.
fn drain(socket: &Socket, settings: &Settings, mut handle: impl FnMut(usize, &[u8])) -> bool {
    let mut frame = [0; MAX_FRAME];
    for _ in 0..BATCH {
        let Ok((length, from)) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) else {
            return false;
        };
        // This excludes the frames of other VLANs, and those that only a promiscuous interface receives.
        let Some(from) = from.filter(|from| from.pkttype() <= libc::PACKET_MULTICAST) else {
            continue;
        };
        let arrived_on = |interface: &Interface| interface.link.ifindex() == from.ifindex();
        if let Some(index) = settings.interfaces.iter().position(arrived_on) {
            handle(index, &frame[..length]);
        }
    }
    true
}

struct Responder<'n> {
    forwarder: &'n ForwarderCell,
    lan: &'n Lan,
    page: &'static SharedPage,
    sockets: &'n Sockets,
    machine: Machine,
    copies: Copies,
    /// The initial term. The term increases by one each time the guard withdraws this director's addresses.
    first_term: u64,
    /// The term and the offers that the machine has.
    offered: (u64, Option<Arc<DesiredRoutes>>),
    /// The requests to answer, each with the time at which its answer stops waiting.
    requests: Vec<(Message, u64)>,
    /// For each interface, the host from which a frame last arrived.
    last_hosts: [Option<IpAddr>; INTERFACES],
    link_checks: [usize; INTERFACES],
    first_step_ms: Option<u64>,
    /// The earliest time of the next test for an ARP proxy.
    proxy_check_ms: u64,
}

/// Runs until the daemon stops.
pub fn run(lan: &Lan, page: &'static SharedPage, forwarder: &ForwarderCell, sockets: &Sockets) {
    // The control loop warns about the missing capability.
    let _ = sys::realtime_priority(PRIORITY);
    let mut responder = Responder {
        forwarder,
        lan,
        page,
        sockets,
        machine: Machine::default(),
        copies: Copies::default(),
        // Derive the first term from the wall clock. Terms then increase across restarts even if the boot
        // count cannot be written to disk.
        first_term: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64),
        offered: (0, None),
        requests: Vec::new(),
        last_hosts: [None; INTERFACES],
        link_checks: [0; INTERFACES],
        first_step_ms: None,
        proxy_check_ms: 0,
    };
    let mut configured: Option<Arc<Settings>> = None;
    while !lan.node.has_begun(Shutdown::Stopping) {
        let _ = lan.wake.read();
        let Some(settings) = lan.settings() else {
            let _ =
                poll(&mut [PollFd::new(lan.wake.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE);
            continue;
        };
        let is_new = configured.as_ref().is_none_or(|old| !Arc::ptr_eq(old, &settings));
        if is_new {
            responder.machine.configure(settings.config.clone());
            if let Some(Err(error)) =
                sockets.copies.as_ref().map(|socket| fallback::confine(socket, &settings))
            {
                tracing::debug!(%error, "cannot bind the UDP socket for heartbeats to its interface");
            }
            configured = Some(settings.clone());
        }
        if responder.update_offers() || is_new {
            responder.page.set_farewell(&settings.key.seal(&responder.machine.farewell()));
        }
        let pause_ms = responder.step(&settings);
        let Sockets { heartbeats, arp, discovery, copies } = sockets;
        let copies = copies.as_ref().map_or(heartbeats.as_fd(), AsFd::as_fd);
        let mut fds =
            [heartbeats.as_fd(), copies, arp.as_fd(), discovery.as_fd(), lan.wake.as_fd()]
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        // An interrupted wait only makes the next step early.
        let _ = poll(&mut fds, PollTimeout::from(pause_ms as u16));
    }
}

impl Responder<'_> {
    /// Passes new offers to the machine, and returns whether there were any. Without a guard there are no offers.
    fn update_offers(&mut self) -> bool {
        let term = self.first_term + self.page.releases.load(Ordering::Acquire);
        let guarded = self.page.guard_state() == GuardState::Holding
            && self.page.current_command() == Command::Hold;
        let offers = guarded.then(|| self.lan.offers.load_full());
        let pointer = |offers: &Option<Arc<DesiredRoutes>>| offers.as_ref().map(Arc::as_ptr);
        let changed = (term, pointer(&offers)) != (self.offered.0, pointer(&self.offered.1));
        if changed {
            self.machine.offer(term, offers.as_deref().unwrap_or(&DesiredRoutes::new()));
            self.offered = (term, offers);
        }
        changed
    }

    /// Receives frames, advances the machine and sends frames. Returns the time until the next step.
    fn step(&mut self, settings: &Settings) -> u64 {
        let now_ms = mono_ms();
        let flooded = self.receive(settings, now_ms);
        let outputs = self.machine.step(now_ms);
        if let Some(view) = self.machine.take_view() {
            self.publish(view);
        }
        let view = self.lan.view();
        let has_waited = now_ms >= *self.first_step_ms.get_or_insert(now_ms) + FIRST_REPLY_MS;
        if has_waited && (view.is_detached() || view.second_link_silent) {
            self.lan.detached_ms.store(now_ms, Ordering::Relaxed);
        }
        for output in outputs.into_iter().take_while(|_| mono_ms() < now_ms + STALE_MS) {
            self.carry_out(settings, output);
        }
        let mut requests = std::mem::take(&mut self.requests);
        let may_wait = requests.len() <= MAX_WAITING;
        requests.retain(|(request, until_ms)| {
            mono_ms() < now_ms + STALE_MS
                && !self.answer(settings, request, may_wait && now_ms < *until_ms)
        });
        self.requests = requests;
        if flooded {
            // A real-time thread that never sleeps would starve the workers.
            std::thread::sleep(Duration::from_millis(1));
        }
        let pause_ms = self.machine.pause_ms(mono_ms());
        if self.requests.is_empty() { pause_ms } else { pause_ms.min(RESOLUTION_POLL_MS) }
    }

    fn receive(&mut self, settings: &Settings, now_ms: u64) -> bool {
        let Sockets { heartbeats, arp, discovery, copies } = self.sockets;
        let mut flooded = drain(heartbeats, settings, |_, frame| {
            self.on_heartbeat(settings, frame, None, now_ms)
        });
        if let Some(socket) = copies {
            let (mut datagram, mut count) = ([0; 1 + MAX_FRAME], 0);
            while count < BATCH
                && let Ok(length) = socket.recv(&mut datagram)
            {
                if let [request, frame @ ..] = &datagram[..length] {
                    self.on_heartbeat(settings, frame, Some(*request != 0), now_ms);
                }
                count += 1;
            }
            flooded |= count == BATCH;
        }
        for socket in [arp, discovery] {
            flooded |= drain(socket, settings, |index, frame| {
                if let Some(message) = frames::parse(frame) {
                    self.on_message(settings, index, message, now_ms);
                }
            });
        }
        flooded
    }

    /// `request` is `None` for a frame from the LAN, and otherwise the request of its [`fallback`] datagram.
    fn on_heartbeat(
        &mut self,
        settings: &Settings,
        frame: &[u8],
        request: Option<bool>,
        now_ms: u64,
    ) {
        let accepted = settings.key.open(frame).map(|heartbeat| {
            self.copies.on_heartbeat(heartbeat.from, request, now_ms);
            self.machine.on_heartbeat(heartbeat, now_ms)
        });
        if let Some(sender) =
            settings.key.claimed_sender(frame).filter(|id| !settings.config.others.contains(id))
        {
            self.lan.node.store.note_former_member(sender);
        }
        self.lan.count(match accepted {
            Ok(true) => Event::HeartbeatReceived,
            // The frame itself has arrived before its copy.
            Ok(false) if request.is_some() => return,
            Err(Rejection::OtherCluster) => Event::HeartbeatOtherCluster,
            Ok(false) | Err(Rejection::Invalid) => Event::HeartbeatRejected,
        });
    }

    fn on_message(&mut self, settings: &Settings, index: usize, message: Message, now_ms: u64) {
        let (interface, addresses) = (&settings.interfaces[index], &settings.config.addresses);
        let on_link = |address: &IpAddr| interface.source_for(*address).is_some();
        let arrival = match index {
            0 => Arrival::First,
            _ if index == self.lan.checked_link() => Arrival::Second,
            _ => Arrival::Other,
        };
        self.machine.on_message(&message, arrival, now_ms);
        if settings.config.macs.contains(&message.mac) {
            // The BPF programs return this machine's own requests. One without a sender is a probe of this thread.
            if message.sender.is_some_and(|sender| !addresses.contains_key(&sender)) {
                self.answer(settings, &message, false);
            }
            return;
        }
        self.detect_proxy(interface, &message, now_ms);
        let host = message.sender.filter(|host| on_link(host) && !addresses.contains_key(host));
        self.last_hosts[index] = host.or(self.last_hosts[index]);
        let is_here = |target: &IpAddr| {
            settings.interface_of(*target).is_some_and(|on| on.link == interface.link)
        };
        let Some(target) = message.target.filter(|t| addresses.contains_key(t) && is_here(t))
        else {
            return;
        };
        // Every director resolves the client now, so that it loses no packet if it takes the address over.
        if let Some((host, forwarder)) = host.zip(self.forwarder.get()) {
            let _ = forwarder.tables().routes().next_hops(&host.into());
        }
        if self.machine.holds(target) {
            self.requests.push((message, now_ms + if host.is_some() { RESOLUTION_MS } else { 0 }));
        }
    }

    /// Follows a conflict with a request for the subnet's own address, which only an ARP proxy answers.
    fn detect_proxy(&mut self, interface: &Interface, message: &Message, now_ms: u64) {
        let Some(sender) = message.sender else { return };
        let has_unused_address =
            |subnet: &Prefix| subnet.address().is_ipv4() && subnet.length() < 31;
        let Some((own, subnet)) =
            interface.addresses.iter().find(|(_, net)| has_unused_address(net))
        else {
            return;
        };
        if sender == subnet.address() && message.target.is_none() {
            self.machine.on_proxy(message.mac);
        } else if self.machine.is_in_conflict(sender) && now_ms >= self.proxy_check_ms {
            self.proxy_check_ms = now_ms + PROXY_CHECK_MS;
            self.send(
                interface,
                &frames::request(interface.mac(), Some(*own), subnet.address()),
                None,
            );
        }
    }

    /// Answers a request, unless the answer may wait and the workers cannot send to the client yet. The reply to the
    /// client's first packet would otherwise be lost on a LAN without a gateway. Returns false if the answer waits.
    fn answer(&self, settings: &Settings, request: &Message, may_wait: bool) -> bool {
        let target = request.target.filter(|target| self.machine.holds(*target));
        let Some((target, interface)) = target.and_then(|t| Some((t, settings.interface_of(t)?)))
        else {
            return true;
        };
        if may_wait
            && let Some((host, forwarder)) = request.sender.zip(self.forwarder.get())
            && forwarder.tables().routes().neighbour(&host.into()).is_none()
        {
            return false;
        }
        let frame = frames::reply(interface.mac(), target, is_lip(settings, target), request);
        self.send(interface, &frame, Some(Event::Answered));
        true
    }

    fn publish(&self, view: View) {
        let old = self.lan.view();
        if view.alive != old.alive {
            let lost = &self.lan.node.summaries.lost_on_lan;
            let known = BTreeSet::from_iter(lost.load().iter().chain(&old.alive).copied());
            lost.store(Arc::new(known.difference(&view.alive).copied().collect()));
        }
        if view.moves_sessions_since(&old) {
            self.lan.node.record_change();
        }
        if view != *old {
            self.lan.view.store(Arc::new(view));
            self.lan.node.notify();
        }
    }

    fn carry_out(&mut self, settings: &Settings, output: Output) {
        let Some(first) = settings.interfaces.first() else { return };
        match output {
            Output::Heartbeat(heartbeat) => {
                let frame = settings.key.seal(&heartbeat);
                self.send(first, &frame, Some(Event::HeartbeatSent));
                if let Some(socket) = &self.sockets.copies {
                    self.copies.send(socket, settings, &frame, mono_ms());
                }
            }
            Output::Announce(address, form) => {
                let Some(interface) = settings.interface_of(address) else { return };
                // The gateways come first among the neighbours.
                let is_near = |host: &&IpAddr| {
                    host.is_ipv4() == address.is_ipv4() && interface.source_for(**host).is_some()
                };
                let gateway = settings.neighbours.iter().flatten().find(is_near);
                let (own, is_router) = (interface.mac(), is_lip(settings, address));
                let frame = match gateway.filter(|_| form == Form::Question) {
                    Some(gateway) => frames::request(own, Some(address), *gateway),
                    None => frames::announcement(own, address, form, is_router),
                };
                self.send(interface, &frame, Some(Event::Announced));
            }
            Output::Probe(address) => {
                let Some(interface) = settings.interface_of(address) else { return };
                let frame = frames::request(interface.mac(), None, address);
                self.send(interface, &frame, Some(Event::Probed));
            }
            Output::CheckLink { urgent } => self.check_link(settings, 0, urgent),
            Output::CheckSecondLink { urgent } => {
                // `urgent` means that the last check got no answer, so check the same interface again. Otherwise move
                // on to the next interface.
                let turns = (self.lan.checked_link() + usize::from(!urgent)..INTERFACES)
                    .chain(1..INTERFACES);
                let mut turns = turns.filter(|index| {
                    settings.neighbours.get(*index).is_some_and(|hosts| !hosts.is_empty())
                });
                let Some(index) = turns.next() else { return };
                self.lan.checked_link.store(index, Ordering::Relaxed);
                self.check_link(settings, index, urgent);
            }
        }
    }

    fn check_link(&mut self, settings: &Settings, index: usize, urgent: bool) {
        let (Some(interface), known) =
            (settings.interfaces.get(index), &settings.neighbours[index])
        else {
            return;
        };
        let count = if urgent { LINK_CHECK_HOSTS.min(known.len()) } else { 0 };
        let next = (0..count).map(|n| known[(self.link_checks[index] + n) % known.len()]);
        let last = self.last_hosts[index].filter(|host| interface.source_for(*host).is_some());
        for host in last.into_iter().chain(next.filter(|host| Some(*host) != last)) {
            self.send(
                interface,
                &frames::request(interface.mac(), interface.source_for(host), host),
                None,
            );
        }
        self.link_checks[index] = self.link_checks[index].wrapping_add(count);
    }

    fn send(&self, interface: &Interface, frame: &[u8], event: Option<Event>) {
        let sent = interface.send(&self.sockets.heartbeats, frame);
        if let Some(event) = sent.map_or(Some(Event::SendFailed), |()| event) {
            self.lan.count(event);
        }
    }
}

/// Whether an address is a LIP, which `dnat` backends use as their gateway.
fn is_lip(settings: &Settings, address: IpAddr) -> bool {
    settings.config.addresses.get(&address) == Some(&AddressKind::Lip)
}
