//! Sends floods from forged sources, at a limited rate and for a limited time. The sources are in address ranges that are
//! reserved for tests.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use etherparse::{
    IpFragOffset, Ipv4Header, Ipv6FragmentHeader, Ipv6Header, TcpHeader, TransportHeader,
    UdpHeader, ip_number,
};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, sendto, socket,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

/// The highest permitted rate, in packets per second. A single sender cannot reach this rate.
const MAX_RATE: u32 = 2_000_000;
/// The maximum duration of a flood.
pub const MAX_SECONDS: u32 = 120;

/// The forged sources are in this /15 (RFC 2544) and this /48 (RFC 5180).
pub const SOURCES: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(198, 18, 0, 0), Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0));

/// An MSS of 1440, SACK and a window scale of 7. The benchmark recognizes forged SYNs by this MSS.
const SYN_OPTIONS: [u8; 12] = [2, 4, 0x05, 0xa0, 1, 1, 4, 2, 1, 3, 3, 7];

/// The number of packets that are sent without pausing.
const BATCH_PACKETS: u32 = 16;
/// How far a sender may lag behind its schedule. Packets that were due earlier are skipped, so that catching up causes
/// no large burst.
const MAX_BACKLOG: Duration = Duration::from_millis(50);

/// The packets of a flood. Each has a random source address and port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum FloodKind {
    /// TCP ACKs without data
    Ack,
    /// TCP resets
    Reset,
    /// First and later fragments of UDP datagrams that are never completed
    Fragment,
    /// UDP datagrams
    Udp,
    /// TCP SYNs with the usual options
    Syn,
}

/// A kind of packet and its destination.
pub type Target = (FloodKind, SocketAddr);

/// The totals of a flood that has ended.
#[derive(Serialize, Deserialize)]
pub struct FloodTotals {
    /// The number of packets sent.
    pub packets: u64,
    /// The flood's duration.
    pub took: Duration,
}

/// A running flood. Dropping this value ends it.
pub struct Flood {
    stop: Sender<()>,
    sender: JoinHandle<Result<FloodTotals>>,
}

impl Flood {
    /// Starts to send `rate` packets a second from the namespace `netns`. The targets share them equally.
    pub fn start(netns: &str, targets: Vec<Target>, rate: u32, seconds: u32) -> Result<Flood> {
        ensure!((1..=MAX_RATE).contains(&rate), "--rate must be from 1 to {MAX_RATE}");
        ensure!((1..=MAX_SECONDS).contains(&seconds), "--seconds must be from 1 to {MAX_SECONDS}");
        let path = format!("/run/netns/{netns}");
        let netns = File::open(&path).context(path)?;
        let (stop, stopped) = channel();
        let sender = std::thread::spawn(move || {
            setns(netns, CloneFlags::CLONE_NEWNET).context("entering the client's namespace")?;
            send(&targets, rate, Duration::from_secs(seconds.into()), &stopped)
        });
        Ok(Flood { stop, sender })
    }

    /// Ends the flood now.
    pub fn stop(self) -> Result<FloodTotals> {
        self.stop.send(()).ok();
        self.wait()
    }

    /// Blocks until the flood has ended.
    pub fn wait(self) -> Result<FloodTotals> {
        self.sender.join().expect("the flood's sender panicked")
    }
}

fn send(
    targets: &[Target],
    rate: u32,
    limit: Duration,
    stop: &Receiver<()>,
) -> Result<FloodTotals> {
    let open = |family| socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw);
    let sockets = [open(AddressFamily::Inet)?, open(AddressFamily::Inet6)?];
    let (mut random, mut packet) = (SmallRng::from_rng(&mut rand::rng()), Vec::new());
    let (mut targets, batch) = (targets.iter().cycle(), BATCH_PACKETS.min(rate));
    let (started, mut due, mut packets) = (Instant::now(), Duration::ZERO, 0);
    while stop.recv_timeout(due.saturating_sub(started.elapsed())) == Err(RecvTimeoutError::Timeout)
        && started.elapsed() < limit
    {
        for &(kind, to) in targets.by_ref().take(batch as usize) {
            write_packet(&mut packet, (kind, to), &mut random)?;
            let socket = sockets[usize::from(to.is_ipv6())].as_raw_fd();
            let address = SockaddrStorage::from(SocketAddr::new(to.ip(), 0));
            match sendto(socket, &packet, &address, MsgFlags::MSG_DONTWAIT) {
                Ok(_) => packets += 1,
                Err(Errno::ENOBUFS | Errno::EAGAIN) => {}
                Err(error) => return Err(error).context(format!("sending to {to}")),
            }
        }
        due = due.max(started.elapsed().saturating_sub(MAX_BACKLOG));
        due += Duration::from_secs(batch.into()) / rate;
    }
    Ok(FloodTotals { packets, took: started.elapsed() })
}

fn write_packet(packet: &mut Vec<u8>, (kind, to): Target, random: &mut SmallRng) -> Result<()> {
    let port = random.random_range(1_024..=u16::MAX);
    let (protocol, mut transport, data): (_, _, &[u8]) = match kind {
        FloodKind::Udp | FloodKind::Fragment => {
            let udp = UdpHeader::without_ipv4_checksum(port, to.port(), 32)?;
            (ip_number::UDP, TransportHeader::Udp(udp), &[0; 32])
        }
        FloodKind::Syn | FloodKind::Ack | FloodKind::Reset => {
            let mut tcp = TcpHeader::new(port, to.port(), random.random(), 64_240);
            match kind {
                FloodKind::Syn => (tcp.syn, tcp.options) = (true, SYN_OPTIONS.into()),
                FloodKind::Reset => tcp.rst = true,
                _ => (tcp.ack, tcp.acknowledgment_number) = (true, random.random()),
            }
            (ip_number::TCP, TransportHeader::Tcp(tcp), &[])
        }
    };
    let (len, is_fragment) =
        ((transport.header_len() + data.len()) as u16, kind == FloodKind::Fragment);
    let offset = IpFragOffset::try_new(if is_fragment && random.random() { 160 } else { 0 })?;
    packet.clear();
    match to.ip() {
        IpAddr::V4(to) => {
            let from = SOURCES.0.to_bits() | random.random::<u32>() >> 15;
            let ip = Ipv4Header {
                identification: random.random(),
                dont_fragment: !is_fragment,
                more_fragments: is_fragment,
                fragment_offset: offset,
                ..Ipv4Header::new(len, 64, protocol, from.to_be_bytes(), to.octets())?
            };
            transport.update_checksum_ipv4(&ip, data)?;
            // Write the IPv4 header without computing its checksum, because the kernel fills that in.
            ip.write_raw(packet)?;
        }
        IpAddr::V6(to) => {
            let ip = Ipv6Header {
                source: (SOURCES.1.to_bits() | random.random::<u128>() >> 48).to_be_bytes(),
                destination: to.octets(),
                hop_limit: 64,
                next_header: if is_fragment { ip_number::IPV6_FRAG } else { protocol },
                payload_length: len + if is_fragment { Ipv6FragmentHeader::LEN as u16 } else { 0 },
                ..Ipv6Header::default()
            };
            transport.update_checksum_ipv6(&ip, data)?;
            ip.write(packet)?;
            if is_fragment {
                Ipv6FragmentHeader::new(protocol, offset, true, random.random()).write(packet)?;
            }
        }
    }
    transport.write(packet)?;
    packet.extend_from_slice(data);
    Ok(())
}

#[cfg(test)]
mod tests {
    use etherparse::{SlicedPacket, TransportSlice};

    use super::*;

    #[test]
    fn packets_have_the_requested_kind_in_both_families() {
        let (mut random, mut packet) = (SmallRng::seed_from_u64(1), Vec::new());
        for to in ["203.0.113.10:80", "[2001:db8:1::10]:80"] {
            for &kind in FloodKind::value_variants() {
                write_packet(&mut packet, (kind, to.parse().unwrap()), &mut random).unwrap();
                let parsed = SlicedPacket::from_ip(&packet).unwrap();
                let found = match &parsed.transport {
                    None if parsed.is_ip_payload_fragmented() => FloodKind::Fragment,
                    Some(TransportSlice::Udp(_)) => FloodKind::Udp,
                    Some(TransportSlice::Tcp(tcp)) if tcp.ack() => FloodKind::Ack,
                    Some(TransportSlice::Tcp(tcp)) if tcp.rst() => FloodKind::Reset,
                    Some(TransportSlice::Tcp(tcp)) if tcp.syn() => FloodKind::Syn,
                    other => panic!("{other:?}"),
                };
                assert_eq!(found, kind, "{to}");
            }
        }
    }
}
