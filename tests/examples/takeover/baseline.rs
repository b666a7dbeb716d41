//! Measures two baselines without Holdfast: a packet's time through a bare AF_XDP forwarder, and a datagram's round
//! trip between the machines of two directors.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

use crate::hop::{self, Probe};
use crate::machine_mac;
use crate::segment::{Kind, Segment};
use crate::tap::Tap;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The bare forwarder's address. The router's blackhole route covers this address, so the router discards the reflected
/// packets.
const REFLECTED: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 90, 255, 1), 7);

/// A minimal AF_XDP program, from the packet core's benchmarks, that only sends packets back. It runs on a client's
/// machine, whose link is configured like a director's link.
pub struct BareForwarder {
    tap: Tap,
    next: u16,
    _forwarder: Background,
}

impl BareForwarder {
    pub fn start(lab: &Lab, router: &str) -> Result<BareForwarder> {
        let (name, netns) = (lab.clients[0].name.clone(), lab.client().to_owned());
        let mut command =
            command_in(&netns, std::env::current_exe()?.with_file_name("bare_forwarder"));
        let mut forwarder =
            Background::start(command.args(["data0", &REFLECTED.ip().to_string()]))?;
        forwarder.wait_for_line(TIMEOUT, |line| line.starts_with("queue 0").then_some(()))?;
        let mac = machine_mac(&netns)?;
        let tap = in_netns(router, || Tap::open(&name, mac))?;
        Ok(BareForwarder { tap, next: 0, _forwarder: forwarder })
    }

    /// Sends `packets` packets and returns the time that each takes through the forwarder, in nanoseconds.
    pub fn measure(&mut self, packets: usize) -> Result<Vec<u64>> {
        let mut probe = || {
            self.next = self.next.wrapping_add(1);
            let from = SocketAddrV4::new(Ipv4Addr::new(10, 90, 254, 1), self.next);
            let segment = Segment { from, to: REFLECTED, kind: Kind::Ack, seq: 1, ack: 1 };
            let ends = (from, REFLECTED);
            Probe { frame: segment.frame(&self.tap), entry: ends, exit: ends }
        };
        let probes: Vec<Probe> = (0..packets).map(|_| probe()).collect();
        hop::measure(&self.tap, &probes)
    }
}

/// Measures the round-trip times of datagrams between two directors' machines, in nanoseconds. A thread of this process
/// echoes the datagrams.
pub fn round_trips(one: &str, other: &str, packets: usize) -> Result<Vec<u64>> {
    let bound = |netns: &str| {
        in_netns(netns, || {
            let socket = UdpSocket::bind((address_of(netns)?, 0))?;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            Ok(socket)
        })
    };
    let (client, server) = (bound(one)?, bound(other)?);
    client.connect(server.local_addr()?)?;
    let mut times = Vec::with_capacity(packets);
    let mut datagram = [0; 128];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut datagram = [0; 128];
            // The loop ends when the read times out, a second after the last datagram.
            while let Ok((length, from)) = server.recv_from(&mut datagram) {
                server.send_to(&datagram[..length], from).ok();
            }
        });
        for _ in 0..packets {
            std::thread::sleep(hop::GAP);
            let sent = Instant::now();
            client.send(&[0; 100])?;
            client.recv(&mut datagram)?;
            times.push(sent.elapsed().as_nanos() as u64);
        }
        Ok(times)
    })
}

/// Returns the address that the machine in this namespace has on the link to its router.
fn address_of(netns: &str) -> Result<Ipv4Addr> {
    let mut ip = Command::new("ip");
    let text = stdout_of(ip.args(["-n", netns, "-o", "-4", "address", "show", "data0"]))?;
    let mut words = text.split_whitespace().skip_while(|w| *w != "inet").skip(1);
    let address = words.next().and_then(|a| a.split('/').next());
    Ok(address.with_context(|| format!("no address in {netns}"))?.parse()?)
}
