//! Tests sessions that begin with a SYN cookie.

mod backend;
mod client;
mod commit;
mod recovery;
mod witness;

use std::net::SocketAddr;

use holdfast_director::core::{MissAnswer, MissKind, Verdict};
use holdfast_director::syn_cookie::CookieKeys;
use holdfast_schema::config::{ListenerOptions, SynCookies};
use holdfast_schema::flow::Protocol::Tcp;
use holdfast_schema::session::ForwardingMode;

use super::dual_stack::{Case, PacketSpec, read, write_with};
use super::support::packet::{ACK, SYN};
use crate::support::{unopposed, unsuccessful};

pub(super) const KEYS: CookieKeys = CookieKeys { keys: [[1, 2], [3, 4]], issues_second: false };

/// The sequence numbers of the client's and the backend's first byte.
const CLIENT_FIRST: u32 = 101;
const BACKEND_FIRST: u32 = 0xf000_0001;

/// The options of a Linux SYN: an MSS of 1,460, SACK, timestamps and a window scale of 9.
const LINUX: [u8; 20] = [2, 4, 5, 180, 4, 2, 8, 10, 0, 0, 0, 1, 0, 0, 0, 0, 1, 3, 3, 9];

type Frames = Vec<Vec<u8>>;

/// A segment's window and options.
fn window_and_options(frame: &[u8]) -> (u16, &[u8]) {
    let tcp = &frame[if frame[14] >> 4 == 6 { 54 } else { 34 }..];
    (u16::from_be_bytes([tcp[14], tcp[15]]), &tcp[20..usize::from(tcp[12] >> 4) * 4])
}

/// Returns the flags, the sequence number and the acknowledgement number of each segment.
fn numbers(frames: &Frames) -> Vec<(u8, u32, u32)> {
    frames.iter().map(|frame| read(frame).tcp).collect()
}

/// A director that issues cookies. `claimed` simulates the other directors' record of used cookies.
struct Rig {
    case: Case,
    claimed: Vec<MissKind>,
    /// The source and destination of the last SYN to a backend.
    connection: Option<(SocketAddr, SocketAddr)>,
}

impl Rig {
    fn with(ipv6: (bool, bool), change: impl FnOnce(&mut ListenerOptions)) -> Rig {
        let mut options = ListenerOptions { syn_cookies: SynCookies::Always, ..Default::default() };
        change(&mut options);
        let case = Case::new(ForwardingMode::FullNat, ipv6, options);
        case.lab.table.cookie_keys.set(&KEYS);
        Rig { case, claimed: Vec::new(), connection: None }
    }

    fn new() -> Rig {
        Rig::with((false, false), |_| ())
    }

    /// Processes frames, answers the queries, and returns the frames that the director sends.
    fn process(&mut self, frames: &[Vec<u8>]) -> Frames {
        let lab = &mut self.case.lab;
        let mut out = lab.batch(frames);
        for round in 0..4 {
            if round == 2 {
                out.extend(lab.poll());
            }
            for query in lab.take_queries() {
                let is_first = matches!(query.kind, MissKind::Cookie(_))
                    && !self.claimed.contains(&query.kind);
                self.claimed.push(query.kind);
                out.extend(lab.answer(if is_first || matches!(query.kind, MissKind::Commit(_)) {
                    unopposed(&query)
                } else {
                    unsuccessful(&query)
                }));
            }
        }
        lab.core.probe_pending(&lab.tables, lab.now_ns, &mut |frame, verdict| {
            out.push((verdict, frame.packet().to_vec()))
        });
        let sent: Frames =
            out.into_iter().filter(|o| o.0 == Verdict::Transmit).map(|o| o.1).collect();
        let syn = sent.iter().map(|frame| read(frame)).find(|packet| packet.tcp.0 == SYN);
        self.connection = syn.map(|syn| (syn.src, syn.dst)).or(self.connection);
        sent
    }

    fn after_ms(&mut self, ms: u64) -> Frames {
        self.case.lab.advance_ms(ms);
        self.process(&[])
    }

    fn client(&mut self, tcp: (u8, u32, u32), payload: &[u8], options: &[u8]) -> Frames {
        self.process(&[write_with(&self.case.to_vip(Tcp, tcp, payload), options)])
    }

    fn backend(&mut self, tcp: (u8, u32, u32), payload: &[u8], options: &[u8]) -> Frames {
        let (dst, src) = self.connection.expect("a backend has received a SYN");
        self.process(&[write_with(&PacketSpec { src, dst, protocol: Tcp, tcp, payload }, options)])
    }

    /// Sends a SYN, and returns the acknowledgement number for the resulting SYN-ACK: the cookie plus one.
    fn cookie(&mut self, options: &[u8]) -> u32 {
        numbers(&self.client((SYN, CLIENT_FIRST - 1, 0), b"", options))[0].1 + 1
    }

    /// Completes the client's handshake, and returns the sequence number that the client expects next.
    fn open(&mut self) -> u32 {
        let expected = self.cookie(&LINUX);
        let sent = self.client((ACK, CLIENT_FIRST, expected), b"", &[]);
        assert_eq!(numbers(&sent), [(SYN, CLIENT_FIRST - 1, 0)]);
        expected
    }

    fn syn_ack(&mut self, options: &[u8]) -> Frames {
        self.backend((SYN | ACK, BACKEND_FIRST - 1, CLIENT_FIRST), b"", options)
    }

    /// Completes both handshakes.
    fn establish(&mut self) -> u32 {
        let expected = self.open();
        self.syn_ack(&[1, 3, 3, 7]);
        assert!(self.case.session(Tcp).unwrap().flags.established());
        expected
    }
}
