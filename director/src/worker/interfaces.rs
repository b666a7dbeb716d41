//! Keeps the BPF program attached to each data interface. With native XDP, also gives the workers a socket for each
//! queue.
//!
//! The same steps run at the start and after every change, so an interface can appear, disappear or change at any time.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_schema::config::XdpMode;
use parking_lot::Mutex;

use super::channel::{Channel, Endpoint};
use super::control::Control;
use super::relay::Relay;
use super::unsent::{UNSENT_REASON, UnsentTracker};
use crate::fast_lane::{FastLane, PortEntry};
use crate::port;
use crate::steering::AttachedMode;
use crate::steering::attach::{
    DROP, LOOP, PairLinks, Programs, STEER, STEER_OWN, TAP_FILTER, TcProgram, is_egress_shared,
    remove, remove_filters,
};
use crate::xdp::sys::link::detach_if_overtaken;
use crate::xdp::{
    DisabledFeatures, Interface, Keeper, MAX_QUEUES, PrivatePair, Queues, RedirectPath,
    SocketConfig, Tap, XdpError, native_obstacle,
};

/// The minimum number of UMEM chunks per socket when a worker serves several queues of a card.
const MIN_CHUNKS: u32 = 1_024;

/// The interval at which offloads are disabled again, in case another program has enabled them.
const OFFLOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The state of a data interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InterfaceState {
    /// The interface's name.
    pub name: String,
    /// The hook, if the program is attached.
    pub mode: Option<AttachedMode>,
    /// The reason why some or all of the interface's packets are not forwarded.
    pub fault: Option<String>,
}

struct Attachment {
    interface: Interface,
    mode: AttachedMode,
    /// The BPF link, or `None` if the program is attached as a classic tc filter.
    link: Option<OwnedFd>,
    /// The further programs at tc, with their links.
    others: Vec<(TcProgram, Option<OwnedFd>)>,
    /// Takes the place of [`LOOP`] while the egress has other programs.
    relay: Option<Relay>,
    /// When the offloads were last disabled.
    prepared: Instant,
}

impl Attachment {
    fn links(&self) -> impl Iterator<Item = Option<&OwnedFd>> {
        self.others.iter().map(|(_, link)| link).chain([&self.link]).map(Option::as_ref)
    }
}

/// A configured data interface. The network device may currently be absent.
#[derive(Default)]
pub(super) struct Port {
    number: u8,
    name: String,
    attachment: Option<Attachment>,
    /// With native XDP, the socket of each receive queue.
    sockets: Vec<Arc<Endpoint>>,
    pub(super) unsent: UnsentTracker,
    /// The count of `XDP_TX` frames when the driver's counters were last read.
    checked_frames: Option<u64>,
    pub(super) fault: Option<XdpError>,
}

impl Port {
    pub(super) fn new(number: u8, name: &str) -> Port {
        Port { number, name: name.to_owned(), ..Port::default() }
    }

    pub(super) fn state(&self) -> InterfaceState {
        InterfaceState {
            name: self.name.clone(),
            mode: self.attachment.as_ref().map(|attachment| attachment.mode.clone()),
            fault: self.fault.as_ref().map(XdpError::to_string),
        }
    }

    fn is_native(&self) -> bool {
        self.attachment.as_ref().is_some_and(|attachment| attachment.mode == AttachedMode::Native)
    }
}

/// The resources that all ports share.
pub(super) struct Interfaces {
    pub(super) mode: XdpMode,
    pub(super) loops_back: bool,
    /// The number of frames that the relays have lost.
    pub(super) lost_in_relays: Arc<AtomicU64>,
    pub(super) translates_vips: bool,
    pub(super) size: SocketConfig,
    pub(super) workers: Vec<Arc<Control>>,
    pub(super) programs: Arc<Mutex<Programs>>,
    pub(super) fast_lane: Arc<FastLane>,
    pub(super) pair: PrivatePair,
    pub(super) pair_links: PairLinks,
    pub(super) keeper: Keeper,
    /// The BPF links inherited from the previous process. They are held until this process has attached its programs.
    pub(super) previous: Vec<OwnedFd>,
    /// Retired sockets that a worker may still use. Closing a socket takes milliseconds, so this list keeps workers
    /// from dropping the last reference.
    pub(super) retired: Vec<Arc<Endpoint>>,
    pub(super) disabled: DisabledFeatures,
}

impl Interfaces {
    /// Brings all ports up to date. An error that affects only one port is stored in that port's `fault`, not returned.
    pub(super) fn update(&mut self, ports: &mut [Port]) -> Result<(), XdpError> {
        self.retired.retain(|endpoint| Arc::strong_count(endpoint) > 1);
        for port in ports.iter_mut() {
            port.fault = self.update_port(port).err();
        }
        self.previous.clear();
        let cards = ports.iter().filter(|port| port.is_native()).count();
        ports
            .iter()
            .filter(|port| cards > usize::from(port.is_native()))
            .for_each(|port| self.check_redirect(port));
        let links =
            ports.iter().flat_map(|port| &port.attachment).flat_map(Attachment::links).flatten();
        let mut programs = self.programs.lock();
        let attached = programs.attach_pair(&self.pair, &mut self.pair_links);
        let all = links
            .chain(self.pair_links.values().flatten())
            .map(AsFd::as_fd)
            .chain(programs.filter_target());
        self.keeper.set(all).map_err(XdpError::Keeper)?;
        self.pair.configure().and(attached)
    }

    /// Detaches the programs from all interfaces, even if another process holds the BPF links.
    pub(super) fn detach_all(&mut self, ports: &mut [Port]) {
        // Release the stored BPF links. If that fails, the programs stay attached until the last process that holds the
        // links has exited.
        let _ = self.keeper.set(std::iter::empty());
        for port in ports.iter_mut() {
            self.detach(port);
        }
        self.disabled.restore();
    }

    fn detach(&mut self, port: &mut Port) {
        self.close_sockets(port, 0);
        self.fast_lane.set_port(port.number, PortEntry::default());
        if let Some(old) =
            port.attachment.take().filter(|old| old.links().any(|link| link.is_none()))
        {
            remove_filters(&old.interface);
        }
    }

    fn update_port(&mut self, port: &mut Port) -> Result<(), XdpError> {
        let found = Interface::open(&port.name);
        let is_gone = |old: &Attachment| match &found {
            Ok(interface) => interface.index() != old.interface.index(),
            Err(error) => !matches!(error, XdpError::Query { .. }),
        };
        self.check_transmission(port);
        if port.attachment.as_ref().is_some_and(is_gone) {
            self.detach(port);
        }
        let interface = found?;
        let index = interface.index();
        let mac = interface.mac_address()?;
        let mtu = interface.mtu()?;
        if !self
            .fast_lane
            .set_port(port.number, PortEntry { index, mac, ..self.fast_lane.port(port.number) })
        {
            let reason =
                "it is another name of a data interface, or has the same index modulo 65,536"
                    .to_owned();
            return Err(XdpError::Attach {
                interface: port.name.clone(),
                hook: "any hook",
                reason,
            });
        }
        for link in port.attachment.iter().flat_map(Attachment::links).flatten() {
            // The steps below attach the program again, ahead of the others.
            if detach_if_overtaken(link.as_fd()).unwrap_or(false) {
                tracing::warn!(
                    interface = port.name,
                    "another program was attached ahead at tc ingress"
                );
            }
        }
        if port
            .attachment
            .as_ref()
            .is_none_or(|attachment| !STEER.is_attached(&interface, attachment.link.as_ref()))
        {
            self.close_sockets(port, 0);
            let others = port.attachment.take().map(|old| old.others).unwrap_or_default();
            let (mode, link) = self.attach(port, &interface)?;
            let hook = if mode == AttachedMode::Native { "native XDP" } else { "tc" };
            tracing::info!(interface = port.name, "attached to {hook}");
            port.attachment = Some(Attachment {
                interface: interface.clone(),
                mode,
                link,
                others,
                relay: None,
                prepared: Instant::now(),
            });
        }
        if let Some(attachment) = &mut port.attachment {
            self.maintain(attachment, port.number)?;
        }
        if port.is_native() {
            // Match the sockets to the queues again, because attaching can add queues, as it does with virtio_net.
            self.open_sockets(port, &interface)?;
        }
        match self.size.layout.mtu() {
            max if mtu > max => Err(XdpError::MtuRaised { interface: port.name.clone(), mtu, max }),
            _ => Ok(()),
        }
    }

    /// Restores the further programs at tc, and the settings of the offloads.
    fn maintain(&mut self, attachment: &mut Attachment, port: u8) -> Result<(), XdpError> {
        let Attachment { interface, mode, others, relay, prepared, .. } = attachment;
        let is_native = *mode == AttachedMode::Native;
        if prepared.elapsed() >= OFFLOAD_INTERVAL {
            *prepared = Instant::now();
            if is_native {
                interface.prepare_for_xdp(&mut self.disabled)
            } else {
                interface.prepare_for_tc(&mut self.disabled)
            }
        }
        others.retain(|(program, link)| program.is_attached(interface, link.as_ref()));
        if self.translates_vips {
            self.programs.lock().extend_drop()?;
        }
        let has_link = others.iter().any(|(program, link)| *program == LOOP && link.is_some());
        let needs_relay =
            self.loops_back && is_egress_shared(interface, has_link).unwrap_or(relay.is_some());
        if needs_relay && relay.is_none() {
            *relay = Some(self.start_relay(interface, port)?);
            others.retain(|(program, _)| *program != LOOP);
            remove(interface, &[LOOP]);
            tracing::info!(
                interface = interface.name(),
                "tc egress has other programs, so the daemon copies this machine's own packets"
            );
        }
        if let Some(relay) = relay {
            relay.tap.probe(self.fast_lane.port(port).mac);
        }
        let programs = [
            (STEER_OWN, is_native && (self.loops_back || self.translates_vips)),
            (LOOP, self.loops_back && !needs_relay),
            (DROP, self.translates_vips),
        ];
        for (program, is_needed) in programs {
            if is_needed && others.iter().all(|(attached, _)| *attached != program) {
                others.push((program, self.programs.lock().attach_tc(interface, program)?));
            }
        }
        relay.take_if(|_| !needs_relay);
        Ok(())
    }

    fn start_relay(&self, interface: &Interface, port: u8) -> Result<Relay, XdpError> {
        let filter = self.programs.lock().load(TAP_FILTER)?;
        Tap::open(interface, filter.as_fd(), &self.pair.worker_end)
            .and_then(|tap| Relay::start(tap, port, self.lost_in_relays.clone()))
            .map_err(|source| XdpError::Query {
                interface: interface.name().to_owned(),
                operation: "opening a packet socket",
                source,
            })
    }

    fn attach(
        &mut self,
        port: &mut Port,
        interface: &Interface,
    ) -> Result<(AttachedMode, Option<OwnedFd>), XdpError> {
        if self.mode != XdpMode::Native {
            let link = self.programs.lock().attach_tc(interface, STEER)?;
            interface.prepare_for_tc(&mut self.disabled);
            return Ok((AttachedMode::Tc, link));
        }
        let too_late = (usize::from(port.number) >= port::CARDS)
            .then_some("only the first eight interfaces can use native XDP");
        if let Some(reason) = native_obstacle(interface).or(too_late) {
            let interface = port.name.clone();
            let reason = reason.to_owned();
            return Err(XdpError::Attach { interface, hook: "native XDP", reason });
        }
        Ok((AttachedMode::Native, Some(self.attach_native(port, interface)?)))
    }

    fn attach_native(
        &mut self,
        port: &mut Port,
        interface: &Interface,
    ) -> Result<OwnedFd, XdpError> {
        if interface.crashes_on_xdp_tx() {
            self.fast_lane.close("virtio_net would crash the kernel, because it uses more queues than there are processors");
        }
        // Open the sockets before attaching the program, which would otherwise drop frames for lack of a socket.
        let link = self.open_sockets(port, interface).and_then(|()| {
            let mut disabled = DisabledFeatures::default();
            interface.prepare_for_xdp(&mut disabled);
            let link = self.programs.lock().attach_native(interface, &mut self.previous);
            link.inspect_err(|_| disabled.restore()).inspect(|_| self.disabled.append(disabled))
        });
        link.inspect_err(|_| self.close_sockets(port, 0))
    }

    fn worker_of(&self, queue: usize) -> &Control {
        &self.workers[queue % self.workers.len()]
    }

    /// Makes the sockets match the card's queues.
    fn open_sockets(&mut self, port: &mut Port, interface: &Interface) -> Result<(), XdpError> {
        if !interface.is_up() {
            // Close the sockets while the interface is down, because frames would otherwise be stuck in their transmit
            // rings. A stuck frame keeps its worker from reporting sent packets to the fast lane, even for other
            // interfaces.
            self.close_sockets(port, 0);
            return Err(XdpError::InterfaceDown { interface: port.name.clone() });
        }
        let Queues { receive, send } = interface.queues().unwrap_or(Queues { receive: 1, send: 1 });
        self.close_sockets(port, receive as usize);
        let share =
            self.size.chunks / receive.div_ceil(self.workers.len() as u32).next_power_of_two();
        let size =
            SocketConfig { chunks: share.max(MIN_CHUNKS.min(self.size.chunks)), ..self.size };
        for queue in port.sockets.len() as u32..receive.min(MAX_QUEUES) {
            let card = (interface, Some(port.number));
            let worker = self.worker_of(queue as usize);
            let channel =
                Channel::open(card, queue, size, &worker.counters, &mut self.programs.lock())?;
            port.sockets.push(channel.endpoint.clone());
            worker.add(channel);
        }
        for (queue, endpoint) in (0..).zip(&port.sockets) {
            endpoint.can_send.store(queue < send, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Closes the sockets of all queues from `first` on.
    fn close_sockets(&mut self, port: &mut Port, first: usize) {
        for (queue, endpoint) in (first..).zip(port.sockets.drain(first.min(port.sockets.len())..))
        {
            self.worker_of(queue).retire(&endpoint);
            self.retired.push(endpoint);
        }
    }

    /// Closes the fast lane if a driver fails to transmit the packets that XDP forwards.
    fn check_transmission(&self, port: &mut Port) {
        let Some(Attachment { interface, mode: AttachedMode::Native, .. }) = &port.attachment
        else {
            return;
        };
        let frames = self.fast_lane.sent_by(port.number);
        if port.checked_frames.replace(frames) != Some(frames)
            && self.fast_lane.closed_reason().is_none()
            && port.unsent.record(interface.unsent_frames(), frames)
        {
            self.fast_lane.close(UNSENT_REASON);
        }
    }

    /// Checks whether the port's interface can transmit frames that XDP redirects to it. The XDP program redirects
    /// frames only to ports that pass this check.
    fn check_redirect(&self, port: &Port) {
        let Some(Attachment { interface, .. }) = &port.attachment else { return };
        let path = RedirectPath {
            to_native: port.is_native(),
            multi_buffer: self.size.layout.is_multi_buffer(),
        };
        let entry =
            PortEntry { accepts_xdp: path.works(interface), ..self.fast_lane.port(port.number) };
        self.fast_lane.set_port(port.number, entry);
    }
}
