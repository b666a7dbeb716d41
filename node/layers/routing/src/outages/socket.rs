//! Sends ICMP probes to the routers and receives the frames that come back.
//!
//! Probes are sent through packet sockets, which bypass the kernel's routes. With ordinary sockets, a router in the
//! directors' subnet would redirect the probes to another director, and later probes would no longer pass through the
//! router.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use holdfast_config::AnnounceSpec;
use holdfast_director::core::DELIVERY_PROBE_MAGIC;
use holdfast_director::wire::{ethernet, icmp, ipv4};
use holdfast_node_os::netlink::network::Network;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, sendto};
use socket2::{Domain, SockFilter, Socket, Type};

use super::delivery::{Probe, Router};
use super::packet::{self, ICMP_OFFSETS, ICMP_V6, Kind, PROTOCOL_OFFSETS, REDIRECT, Redirect};

/// The number of probes in one *burst*, a series that is sent without a pause. The replies to one burst fit into the
/// receive buffer.
const PROBES_PER_BURST: usize = 25;

const BURST_PAUSE: Duration = Duration::from_millis(20);

/// The maximum number of frames that are read at once. This is more than the receive buffer can hold.
const MAX_FRAMES: usize = 2_048;

/// The maximum number of routers that are probed in each address family.
const MAX_ROUTERS: usize = 4;

/// The maximum number of bytes that are read from each received frame. This length includes the token that identifies
/// a probe, and the destination address in a redirect.
const SNAP_LEN: usize = 128;

/// Sends and receives probes, with one packet socket for each address family.
pub struct Prober {
    sockets: [Socket; 2],
    pub(super) links: BTreeMap<String, LinkAddr>,
}

/// The frames that arrived during an exchange.
#[derive(Default)]
pub struct Received {
    /// The responding director for the index of each answered probe.
    pub answered: BTreeMap<usize, u16>,
    /// The ICMP redirects.
    pub redirects: Vec<Redirect>,
    /// For each probe or answer, the sender's MAC address, the address family, and the kind of message.
    pub senders: BTreeSet<([u8; 6], usize, Kind)>,
}

/// Builds a socket filter that accepts only redirects and frames with the probes' magic number, so that other traffic
/// cannot fill the receive buffer.
fn filter(ether_type: u16) -> Vec<SockFilter> {
    const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const EQUALS: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    let magic = u32::from_be_bytes([
        DELIVERY_PROBE_MAGIC[0],
        DELIVERY_PROBE_MAGIC[1],
        DELIVERY_PROBE_MAGIC[2],
        DELIVERY_PROBE_MAGIC[3],
    ]);
    let accept_at = |offset: usize| {
        [
            SockFilter::new(LOAD, 0, 0, (offset + icmp::HEADER_LEN) as u32),
            SockFilter::new(EQUALS, 0, 1, magic),
            SockFilter::new(RETURN, 0, 0, SNAP_LEN as u32),
        ]
    };
    let family_index = usize::from(ether_type == ethernet::TYPE_IPV6);
    // Test for redirects first. The tests for the magic number load from larger offsets, and BPF rejects a frame as
    // soon as a load goes beyond its end.
    let redirects = [
        SockFilter::new(LOAD_BYTE, 0, 0, PROTOCOL_OFFSETS[family_index] as u32),
        SockFilter::new(EQUALS, 0, 3, [ipv4::PROTOCOL_ICMP, ICMP_V6][family_index].into()),
        SockFilter::new(LOAD_BYTE, 0, 0, ICMP_OFFSETS[family_index] as u32),
        SockFilter::new(EQUALS, 0, 1, REDIRECT[family_index].into()),
        SockFilter::new(RETURN, 0, 0, SNAP_LEN as u32),
    ];
    let marks = ICMP_OFFSETS.into_iter().flat_map(accept_at);
    redirects.into_iter().chain(marks).chain([SockFilter::new(RETURN, 0, 0, 0)]).collect()
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

/// The number of leading bits in which two addresses agree, or `None` if they are of different families.
fn common_bits(a: IpAddr, b: IpAddr) -> Option<u32> {
    match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        (IpAddr::V6(a), IpAddr::V6(b)) => Some((a.to_bits() ^ b.to_bits()).leading_zeros()),
        _ => None,
    }
}

impl Prober {
    /// Opens the sockets. Needs `CAP_NET_RAW`.
    pub fn open() -> io::Result<Prober> {
        let open = |ether_type: u16| -> io::Result<Socket> {
            let protocol = i32::from(ether_type.to_be()).into();
            let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
            socket.attach_filter(&filter(ether_type))?;
            Ok(socket)
        };
        let sockets = [open(ethernet::TYPE_IPV4)?, open(ethernet::TYPE_IPV6)?];
        Ok(Prober { sockets, links: BTreeMap::new() })
    }

    /// Lists the gateways on the data interfaces that the director would use. The gateways are ordered by the
    /// prefix length of their routes, shortest first.
    pub fn routers(
        &mut self,
        network: &Network,
        announce: Option<&AnnounceSpec>,
    ) -> io::Result<Vec<Router>> {
        let mut addresses = Vec::new();
        self.links.clear();
        for entry in getifaddrs()? {
            let Some(address) = entry.address else { continue };
            if let Some(link) = address.as_link_addr() {
                self.links.insert(entry.interface_name, *link);
            } else if let Some(ip) = ip_of(&address)
                && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
            {
                addresses.push((entry.interface_name, ip));
            }
        }
        let mut routers: Vec<Router> = Vec::new();
        let working = network.hops.gateways.iter().filter(|(_, g)| g.is_resolved());
        let uses = working.flat_map(|(key, g)| {
            [false, true].map(|v6| Some((g.lengths[usize::from(v6)]?, v6, key, g)))
        });
        let mut uses = Vec::from_iter(uses.flatten());
        uses.retain(|(_, v6, _, g)| Some(g.condition) <= network.condition(usize::from(*v6)));
        uses.sort_by_key(|(length, ..)| *length);
        for (length, v6, (index, ip), gateway) in uses {
            let known = || routers.iter().filter(|router| router.source.is_ipv6() == v6);
            if known().count() == MAX_ROUTERS
                || known().any(|router| Some(router.mac) == gateway.mac)
            {
                continue;
            }
            let router = || {
                let (name, link) = network.links.iter().find(|(_, link)| link.index == *index)?;
                // Consider the loopback interface's addresses too, because an unnumbered interface has none of its own.
                let own = addresses.iter().filter(|(on, own)| {
                    (on == name || on == "lo") && own.is_ipv6() == v6 && !own.is_loopback()
                });
                let (_, source) =
                    own.max_by_key(|(on, own)| (on == name, common_bits(*own, *ip)))?;
                let withheld =
                    announce.and_then(|a| Some(a.withheld_from(a.peer_at(gateway.peer?, name)?)));
                Some(Router {
                    withheld: withheld.into_iter().flatten().copied().collect(),
                    interface: name.clone(),
                    own_mac: link.mac,
                    mac: gateway.mac?,
                    source: *source,
                    gateway: *ip,
                    mtu: u16::try_from(link.mtu).unwrap_or(u16::MAX),
                    is_uplink: length == 0
                        && (gateway.peer.is_some()
                            || announce.is_some_and(AnnounceSpec::has_local_peer)),
                })
            };
            routers.extend(router());
        }
        Ok(routers)
    }

    /// Sends the probes whose indexes are in `due`, and waits until `deadline`. Late replies to an
    /// earlier call count too, if that call used the same `first_token`.
    pub fn exchange(
        &self,
        (probes, first_token): (&[Probe], u64),
        due: impl IntoIterator<Item = usize>,
        deadline: Instant,
    ) -> Received {
        let mut received = Received::default();
        let Received { answered, redirects, senders } = &mut received;
        let mut receive = || {
            let mut frame = [0; SNAP_LEN];
            for (family, mut socket) in self.sockets.iter().enumerate() {
                for _ in 0..MAX_FRAMES {
                    let Ok(length) = socket.read(&mut frame) else { break };
                    redirects.extend(packet::redirect(&frame[..length]));
                    let Some((token, is_reply, responder)) = packet::token(&frame[..length]) else {
                        continue;
                    };
                    let index = token.wrapping_sub(first_token) as usize;
                    let kind = match (is_reply, index < probes.len()) {
                        (false, _) => Kind::Request,
                        (true, true) => Kind::Answer,
                        (true, false) => Kind::Unrequested,
                    };
                    senders.extend(frame[6..].first_chunk().map(|mac| (*mac, family, kind)));
                    if probes.get(index).is_some_and(|probe| probe.accepts(is_reply)) {
                        answered.insert(index, responder);
                    }
                }
            }
        };
        for (sent, index) in (1..).zip(due) {
            self.send(&probes[index], first_token.wrapping_add(index as u64));
            if sent % PROBES_PER_BURST == 0 {
                std::thread::sleep(BURST_PAUSE);
                receive();
            }
        }
        std::thread::sleep(deadline.saturating_duration_since(Instant::now()).max(BURST_PAUSE));
        receive();
        received
    }

    /// Sends one probe. A probe that cannot be sent counts as lost. A send failure causes no false outage, because lost
    /// probes are compared with control probes, and the control probes cannot be sent either.
    fn send(&self, probe: &Probe, token: u64) {
        let Router { interface, own_mac, mac, mtu, .. } = &probe.router;
        let Some(link) = self.links.get(interface) else { return };
        let socket = self.sockets[0].as_raw_fd();
        for frame in probe.echo().frames(token, *own_mac, *mac, *mtu) {
            if let Err(error) = sendto(socket, &frame, link, MsgFlags::empty()) {
                tracing::debug!(interface, %error, "cannot send a delivery probe");
            }
        }
    }
}
