//! Simulates the LAN of a cluster in LAN mode: its links, the hosts' neighbour caches, and each director's LAN thread,
//! which runs the product's own state machine. In this mode, [`super::router`] only records which addresses each
//! director offers to hold.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_admin::AddressKind;
use holdfast_node_traffic::lan::frames::{Mac, Message};
use holdfast_node_traffic::lan::heartbeat::Heartbeat;
use holdfast_node_traffic::lan::linked::Linked;
use holdfast_node_traffic::lan::machine::{Arrival, Config, Machine, Output};
use holdfast_node_traffic::lan::view::View;
use holdfast_schema::cluster::DirectorId;

use super::coverage::CoveragePoint;
use super::trace_event::TraceEvent;
use super::{Event, World};
use crate::director::frame::ROUTER_MAC;
use crate::plan::Fault;
use crate::plan::lan::{Interface, LinkFailure};

/// A frame that the LAN thread receives.
#[derive(Clone, Debug)]
pub(super) enum Frame {
    Heartbeat(Heartbeat),
    Message(Interface, Message),
}

/// The direction of a frame, as seen from a director.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    In,
    Out,
}

/// The LAN thread of one process.
#[derive(Default)]
pub(super) struct Thread {
    pub(super) machine: Machine,
    pub(super) view: View,
    linked: Linked,
    /// The number of times that the guard has withdrawn this director's addresses.
    term: u64,
    offered: (u64, BTreeMap<IpAddr, u32>),
    inbox: Vec<Frame>,
    step_us: u64,
}

/// The state of the LAN.
#[derive(Default)]
pub(super) struct Lan {
    pub(super) threads: BTreeMap<u32, Thread>,
    /// The hosts' neighbour cache, which maps each IP address to a MAC address.
    caches: BTreeMap<IpAddr, Mac>,
    /// How often each director's MAC address has changed.
    mac_changes: BTreeMap<u32, u8>,
    /// The active faults of links and of the gateway, by their index in the plan.
    faults: BTreeMap<usize, Fault>,
    /// The start of each address's current outage. An outage counts only while some director could serve the address.
    pub(super) gaps_us: BTreeMap<IpAddr, u64>,
}

impl Lan {
    fn mac(&self, id: u32) -> Mac {
        [2, 0, 0, 1, self.mac_changes.get(&id).copied().unwrap_or(0), id as u8]
    }

    fn failures(&self, id: u32) -> impl Iterator<Item = (Interface, LinkFailure)> {
        self.faults.values().filter_map(move |fault| match fault {
            Fault::Link(of, interface, failure) if *of == id => Some((*interface, *failure)),
            _ => None,
        })
    }

    /// Whether frames pass a director's link. Always true with BGP.
    pub(super) fn passes(&self, id: u32, interface: Interface, direction: Direction) -> bool {
        let works = match direction {
            Direction::In => LinkFailure::ReceiveOnly,
            Direction::Out => LinkFailure::SendOnly,
        };
        self.failures(id).all(|(failed, failure)| failed != interface || failure == works)
    }

    /// Whether all links of a director work.
    pub(super) fn is_intact(&self, id: u32) -> bool {
        self.failures(id).next().is_none()
    }

    /// The director to which the hosts send the packets for an address.
    pub(super) fn receiver(&self, address: IpAddr) -> Option<u32> {
        let mac = self.caches.get(&address)?;
        Some(mac[5].into()).filter(|id| self.mac(*id) == *mac)
    }
}

impl World {
    /// The interface that faces the backends or the clients.
    pub(super) fn interface(&self, faces_backends: bool) -> Interface {
        match self.plan.lan {
            Some(wiring) if wiring.two_interfaces && faces_backends => Interface::Second,
            _ => Interface::First,
        }
    }

    /// Starts the LAN thread of a new process.
    pub(super) fn start_lan_thread(&mut self, id: u32) {
        if self.plan.lan.is_some() {
            self.router.forget(id);
            self.lan.threads.insert(id, Thread::default());
            self.wake_lan_thread(id, 0);
        }
    }

    /// Schedules the next step of a LAN thread, replacing any step that is already scheduled.
    pub(super) fn wake_lan_thread(&mut self, id: u32, after_us: u64) {
        if let Some(thread) = self.lan.threads.get_mut(&id) {
            thread.step_us = self.queue.now_us() + after_us;
            self.queue.at(thread.step_us, Event::LanStep(id));
        }
    }

    pub(super) fn begin_lan_fault(&mut self, n: usize, fault: Fault) {
        if let Fault::Link(id, Interface::First, _) = fault
            && self.plan.lan.is_some_and(|wiring| wiring.shared_peer_link)
        {
            // Cut both directions even if the link fails in only one, because QUIC needs both.
            let others = (1..=self.plan.directors).filter(|other| *other != id);
            self.peers.cut(n as u64, others.flat_map(|other| [(id, other), (other, id)]).collect());
        }
        match fault {
            Fault::NewMac(id) => *self.lan.mac_changes.entry(id).or_default() += 1,
            _ => drop(self.lan.faults.insert(n, fault)),
        }
    }

    pub(super) fn end_lan_fault(&mut self, n: usize) {
        self.lan.faults.remove(&n);
    }

    /// Sends the guard's last heartbeat for a daemon that has died or hangs.
    pub(super) fn send_farewell(&mut self, id: u32) {
        let is_dead = self.director(id).dead;
        let Some(thread) = self.lan.threads.get_mut(&id).filter(|_| !is_dead) else { return };
        thread.term += 1;
        let farewell = Frame::Heartbeat(thread.machine.farewell());
        self.broadcast(id, Interface::First, &farewell);
    }

    pub(super) fn receive_lan_frame(&mut self, id: u32, frame: Frame) {
        let is_alive = self.director(id).process.is_some();
        if let Some(thread) = self.lan.threads.get_mut(&id).filter(|_| is_alive) {
            thread.inbox.push(frame);
            self.wake_lan_thread(id, 0);
        }
    }

    /// Runs one step of a LAN thread, unless the step has been rescheduled.
    pub(super) fn step_lan_thread(&mut self, id: u32) {
        let (now_us, mac) = (self.queue.now_us(), self.lan.mac(id));
        let carrier = self.lan.failures(id).all(|(_, failure)| failure != LinkFailure::Down);
        let checks_second_link = self.interface(true) == Interface::Second;
        let offers = self.offers_of(id);
        let director = &mut self.directors[id as usize - 1];
        let (now_ms, is_running) = (director.clock.local_us(now_us) / 1_000, director.is_running());
        let thread = self.lan.threads.get_mut(&id).filter(|t| is_running && t.step_us == now_us);
        let (Some(thread), Some(process)) = (thread, &mut director.process) else { return };
        let cluster = process.cluster();
        let vips = cluster.vips().into_iter().map(|vip| (vip, AddressKind::Vip));
        thread.machine.configure(Config {
            me: DirectorId(id),
            incarnation: process.incarnation,
            macs: vec![mac],
            peer_address: None,
            slack_ms: 0,
            others: cluster.members.keys().copied().filter(|other| other.0 != id).collect(),
            linked: thread.linked.observe(process.reached_peers(now_ms), now_ms),
            has_quorum: process.store.has_majority(cluster),
            is_unconfirmed: !process.store.has_current_cluster(),
            addresses: cluster
                .lips
                .keys()
                .map(|lip| (*lip, AddressKind::Lip))
                .chain(vips)
                .collect(),
            own_lips: cluster.lips_of(DirectorId(id)).collect(),
            carrier,
            has_neighbours: true,
            checks_second_link,
        });
        let offered = (thread.term, offers);
        if offered != thread.offered {
            thread.machine.offer(offered.0, &offered.1);
            thread.offered = offered;
        }
        for frame in thread.inbox.drain(..) {
            match frame {
                Frame::Heartbeat(heartbeat) => _ = thread.machine.on_heartbeat(heartbeat, now_ms),
                Frame::Message(interface, message) => {
                    let arrival = if interface == Interface::First {
                        Arrival::First
                    } else {
                        Arrival::Second
                    };
                    thread.machine.on_message(&message, arrival, now_ms);
                }
            }
        }
        let outputs = thread.machine.step(now_ms);
        if let Some(view) = thread.machine.take_view() {
            process.observe_lan(now_ms, &thread.view, &view);
            self.coverage.reach(CoveragePoint::SecondLinkSilent, view.second_link_silent.into());
            thread.view = view;
        }
        let pause_us = thread.machine.pause_ms(now_ms) * 1_000;
        for output in outputs {
            self.send_lan_frame(id, output);
        }
        self.wake_lan_thread(id, pause_us);
        self.check_gaps();
    }

    fn send_lan_frame(&mut self, id: u32, output: Output) {
        let mac = self.lan.mac(id);
        match output {
            Output::Heartbeat(heartbeat) => {
                self.broadcast(id, Interface::First, &Frame::Heartbeat(heartbeat));
            }
            Output::Announce(address, _) | Output::Probe(address) => {
                let interface = self.interface(address != self.plan.forwarding.tcp().ip());
                let sender = (output != Output::Probe(address)).then_some(address);
                let message = Message { mac, sender, target: Some(address) };
                self.broadcast(id, interface, &Frame::Message(interface, message));
                if sender.is_some()
                    && self.crosses(id, interface, Direction::Out)
                    && self.lan.caches.insert(address, mac) != Some(mac)
                {
                    self.record_event(None, TraceEvent::Receives(id, address));
                }
            }
            Output::CheckLink { .. }
                if self.lan.faults.values().any(|f| *f == Fault::GatewayDown) => {}
            Output::CheckLink { .. } | Output::CheckSecondLink { .. } => {
                let interface = self.interface(matches!(output, Output::CheckSecondLink { .. }));
                if self.crosses(id, interface, Direction::Out) {
                    let reply = Message { mac: ROUTER_MAC, sender: None, target: None };
                    self.deliver_lan_frame(id, interface, Frame::Message(interface, reply));
                }
            }
        }
    }

    /// Decides at random whether a frame crosses a director's link. The link must work, and the network's random packet
    /// loss applies to the frame too.
    fn crosses(&mut self, id: u32, interface: Interface, direction: Direction) -> bool {
        self.lan.passes(id, interface, direction)
            && !self.net.chance(self.conditions.lost.into(), 2_000_000)
    }

    fn broadcast(&mut self, from: u32, interface: Interface, frame: &Frame) {
        if self.crosses(from, interface, Direction::Out) {
            for to in (1..=self.plan.directors).filter(|to| *to != from) {
                self.deliver_lan_frame(to, interface, frame.clone());
            }
        }
    }

    fn deliver_lan_frame(&mut self, to: u32, interface: Interface, frame: Frame) {
        if self.crosses(to, interface, Direction::In) {
            self.queue.after(self.conditions.max_us, Event::LanFrame(to, frame));
        }
    }
}
