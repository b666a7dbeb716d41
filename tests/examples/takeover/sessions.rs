//! Opens sessions through a chosen director. The handshake uses raw frames, which gives exact control over which
//! director sees which packet, and when. A tap sends and captures the frames on the router's link to one director.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::hop::{Endpoints, Probe};
use crate::segment::{Kind, Segment};
use crate::tap::Tap;

/// The prefix of the clients' addresses. The router has a blackhole route for 10.90.0.0/16.
const CLIENTS: [u8; 2] = [10, 90];
/// The number of handshakes that are started together, as one burst.
const BURST: usize = 64;
/// The time limit for a burst of handshakes. Handshakes that are still incomplete after this time are abandoned.
const BURST_TIMEOUT: Duration = Duration::from_secs(1);

/// An established session.
pub struct Session {
    client: SocketAddrV4,
    vip: SocketAddrV4,
    seq: u32,
    ack: u32,
    /// The source and destination of the session's packets from the director to the backend.
    backend_side: Endpoints,
}

impl Session {
    /// The director's source port towards the backend. The port determines the session's bucket, the hash value that
    /// selects the directors that keep a copy of the session.
    pub fn local_port(&self) -> u16 {
        self.backend_side.0.port()
    }

    fn segment(&self, kind: Kind) -> Segment {
        Segment { from: self.client, to: self.vip, kind, seq: self.seq, ack: self.ack }
    }

    /// Builds the session's next packet, to be sent through `tap` and timed.
    pub fn probe(&self, tap: &Tap) -> Probe {
        let frame = self.segment(Kind::Ack).frame(tap);
        Probe { frame, entry: (self.client, self.vip), exit: self.backend_side }
    }

    /// Resets the session at the director behind `tap` and at the backend.
    pub fn reset(&self, tap: &Tap) -> Result<()> {
        tap.send(&self.segment(Kind::Reset).frame(tap))
    }
}

/// Opens sessions, each from a client socket that has not been used before.
pub struct Opener {
    vip: SocketAddrV4,
    opened: u32,
}

/// A handshake under way.
struct Handshake {
    client: SocketAddrV4,
    backend_side: Option<Endpoints>,
    backend_isn: Option<u32>,
}

impl Opener {
    /// Creates an opener for the listener at `vip`.
    pub fn new(vip: SocketAddrV4) -> Opener {
        Opener { vip, opened: 0 }
    }

    /// Opens sessions through the director behind `tap`.
    pub fn open(&mut self, tap: &Tap, count: usize) -> Result<Vec<Session>> {
        let mut open = Vec::with_capacity(count);
        while open.len() < count {
            let sessions = self.burst(tap, BURST.min(count - open.len()))?;
            ensure!(!sessions.is_empty(), "no session could be opened");
            open.extend(sessions);
        }
        Ok(open)
    }

    fn burst(&mut self, tap: &Tap, count: usize) -> Result<Vec<Session>> {
        // Keyed by the client's initial sequence number, which no director changes.
        let mut handshakes: HashMap<u32, Handshake> = HashMap::new();
        tap.captured()?;
        for _ in 0..count {
            let n = self.opened;
            self.opened += 1;
            let [net, host] = CLIENTS;
            let ip = Ipv4Addr::new(net, host, (n % 250) as u8, 1 + (n / 250 % 250) as u8);
            let client = SocketAddrV4::new(ip, 20_000 + (n % 40_000) as u16);
            let isn = n.wrapping_mul(0x9e37_79b1); // An odd factor keeps the numbers distinct.
            let syn = Segment { from: client, to: self.vip, kind: Kind::Syn, seq: isn, ack: 0 };
            handshakes.insert(isn, Handshake { client, backend_side: None, backend_isn: None });
            tap.send(&syn.frame(tap))?;
        }
        let mut open = Vec::new();
        let until = Instant::now() + BURST_TIMEOUT;
        while !handshakes.is_empty() && Instant::now() < until {
            std::thread::sleep(Duration::from_micros(200));
            for frame in tap.captured()?.iter().filter(|f| !f.outgoing) {
                let Some(segment) = Segment::read(&frame.bytes) else { continue };
                let isn = match segment.kind {
                    Kind::Syn => segment.seq,
                    Kind::SynAck => segment.ack.wrapping_sub(1),
                    _ => continue,
                };
                let Some(handshake) = handshakes.get_mut(&isn) else { continue };
                match segment.kind {
                    Kind::Syn => handshake.backend_side = Some((segment.from, segment.to)),
                    // The tap sees each SYN-ACK twice: on its way from the backend, and on its way to the client. Use
                    // only the copy that is addressed to the client.
                    _ if segment.to == handshake.client => {
                        handshake.backend_isn = Some(segment.seq)
                    }
                    _ => {}
                }
                if let (Some(backend_side), Some(backend_isn)) =
                    (handshake.backend_side, handshake.backend_isn)
                {
                    let (seq, ack) = (isn.wrapping_add(1), backend_isn.wrapping_add(1));
                    let session =
                        Session { client: handshake.client, vip: self.vip, seq, ack, backend_side };
                    tap.send(&session.segment(Kind::Ack).frame(tap))?;
                    open.push(session);
                    handshakes.remove(&isn);
                }
            }
        }
        Ok(open)
    }
}
