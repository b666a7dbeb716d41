//! Implements the `cookies` target. The input begins with the parameters of a connection that opens with a SYN cookie.
//! After a chosen stage of that connection, the rest of the input runs as a script of the `core` target.

use holdfast_schema::config::SynCookies;

use super::oracle::options;
use super::reference::Packet;
use super::script::{OPEN, Run, SETUP, step};
use super::seeds::session_seeds;
use super::setup::Setup;
use super::traffic::{Input, Spec};
use crate::support::packet::{ACK, SYN};

/// The indexes of the full-NAT variants in [`super::setup::VARIANTS`].
const FULL_NAT: [u8; 4] = [0, 1, 2, 8];

const STAGES: [fn(&mut Connection); 4] =
    [Connection::issue, Connection::acknowledge, Connection::accept, Connection::transfer];

pub fn seeds() -> Vec<Vec<u8>> {
    let options = |mss| [2, 4, mss, 180, 4, 2, 8, 10, 0, 0, 0, 1, 0, 0, 0, 0, 1, 3, 3, 9];
    let [tcp, _, failover] = session_seeds([0; 3]);
    let opening = step(SETUP, &[0; 3]).len() + step(OPEN, &[0; 5]).len();
    let seed = |n: u8| {
        // Remove the script's first steps, which open a connection. The remaining steps then use the connection that
        // the SYN cookie opened.
        let script = &[&tcp, &failover][usize::from(n % 3 / 2)][opening..];
        let numbers = [255, 255, 255, 200, 240, 0, 0, n, 200, n];
        [&[n % 4, n / 4 % 4, n / 16][..], &numbers, &options(5), &options(2 + n % 5), script]
            .concat()
    };
    (0..64).map(seed).collect()
}

pub fn check(data: &[u8]) {
    let mut input = Input(data);
    let [variant, families, last_stage] = input.array().map(|byte| byte % 4);
    let mut setup = Setup::decode(&[FULL_NAT[usize::from(variant)], families]);
    setup.options.syn_cookies = SynCookies::Always;
    let mut run = Run::new(setup);
    run.flows[0].next = [(); 2].map(|()| u32::from_be_bytes(input.array()));
    let (len, forgery) = (1 + 4 * u16::from(input.byte()), 1 + i16::from(input.byte()));
    let mut connection = Connection { run, len, forgery, options: [input.array(), input.array()] };
    STAGES[..=last_stage.into()].iter().for_each(|stage| stage(&mut connection));
    connection.run.finish(input.0);
}

/// A segment that the director sent.
#[derive(Debug)]
struct Segment {
    to_backend: bool,
    flags: u8,
    seq: u32,
    ack: u32,
    header: Vec<u8>,
    data: Vec<u8>,
}

/// The MSS, the window scale and the SACK permission in the header of a SYN.
fn offer(header: &[u8]) -> (u16, Option<u8>, bool) {
    let mut offer = (0, None, false);
    for (_, option) in options(header) {
        match *option {
            [2, 4, high, low] => offer.0 = u16::from_be_bytes([high, low]),
            [3, 3, scale] => offer.1 = Some(scale.min(14)),
            [4, 2] => offer.2 = true,
            _ => {}
        }
    }
    offer
}

struct Connection {
    run: Run,
    /// The number of bytes that each side sends.
    len: u16,
    /// The difference between the upper halves of a forged cookie and of the real one.
    forgery: i16,
    /// The options of the client's SYN and of the backend's SYN-ACK.
    options: [[u8; 20]; 2],
}

impl Connection {
    /// Sends a segment, grants any claim of a cookie, and returns the director's segments.
    fn send(&mut self, spec: Spec<'_>) -> Vec<Segment> {
        self.run.sent.clear();
        self.run.send(&spec);
        self.run.answer(0);
        self.run.poll();
        let segment = |frame: &Vec<u8>| {
            let packet = Packet::in_frame(frame).unwrap();
            let ((src, dst), (header, data)) = packet.endpoints().zip(packet.tcp()).unwrap();
            let [seq, ack] = [4, 8].map(|at| u32::from_be_bytes(Input(&header[at..]).array()));
            let to_backend = dst == self.run.setup.backend();
            if to_backend {
                self.run.flows[0].reply = Some((dst, src));
            }
            Segment {
                to_backend,
                flags: header[13],
                seq,
                ack,
                header: header.into(),
                data: data.into(),
            }
        };
        self.run.sent.iter().map(segment).collect()
    }

    fn client_offer(&self) -> (u16, Option<u8>, bool) {
        offer([[0; 20], self.options[0]].as_flattened())
    }

    /// Checks that a SYN is answered with a cookie, and that neither the SYN nor a forged cookie reaches the backend or
    /// opens a session.
    fn issue(&mut self) {
        let (options, (_, scale, sack)) = (self.options[0], self.client_offer());
        let sent = self.send(Spec { flags: SYN, options: &options, ..Spec::default() });
        let ([reply], flow) = (&sent[..], &mut self.run.flows[0]) else { panic!("{sent:?}") };
        assert_eq!((reply.to_backend, reply.flags, reply.ack), (false, SYN | ACK, flow.next[0]));
        let (_, own_scale, own_sack) = offer(&reply.header);
        assert_eq!((own_scale.is_some(), own_sack), (scale.is_some(), sack));
        flow.cookie_delta = reply.seq.wrapping_add(1).wrapping_sub(flow.next[1]);

        let sent =
            self.send(Spec { flow_bits: Spec::FAR_ACK, ack: self.forgery, ..Spec::default() });
        assert!(!sent.iter().any(|segment| segment.to_backend), "{sent:?}");
        assert!(!self.run.has_session(), "a session was opened without a valid cookie");
    }

    /// Sends the client's ACK. Checks that the backend then receives a SYN with the client's sequence number and
    /// options.
    fn acknowledge(&mut self) {
        let (sent, isn) = (self.send(Spec::default()), self.run.flows[0].next[0].wrapping_sub(1));
        let [syn] = &sent[..] else { panic!("{sent:?}") };
        assert_eq!((syn.to_backend, syn.flags, syn.seq), (true, SYN, isn));
        let ((mss, scale, sack), client) = (offer(&syn.header), self.client_offer());
        let least_mss = if self.run.setup.vip().is_ipv6() { 1_220 } else { 536 };
        assert!(mss <= client.0.max(least_mss) && (scale, sack) == (client.1, client.2), "{syn:?}");
        assert!(self.run.has_session());
    }

    /// Sends the backend's SYN-ACK, and checks that the director acknowledges it without forwarding it to the client.
    fn accept(&mut self) {
        let (options, backend) =
            (self.options[1], Spec { flow_bits: Spec::BACKEND, ..Spec::default() });
        let sent = self.send(Spec { flags: SYN | ACK, seq: -1, options: &options, ..backend });
        assert!(sent.iter().all(|segment| segment.flags & SYN == 0), "{sent:?}");
        assert!(
            sent.iter().any(|s| s.to_backend && s.ack == self.run.flows[0].next[1]),
            "{sent:?}"
        );
    }

    /// Checks that each side receives the other's data with the expected sequence and acknowledgement numbers.
    fn transfer(&mut self) {
        for to_backend in [false, true] {
            let flow = self.run.flows[0];
            let (flow_bits, first, ack) = if to_backend {
                (0, flow.received, flow.next[1])
            } else {
                (Spec::BACKEND, flow.next[1].wrapping_add(flow.cookie_delta), flow.next[0])
            };
            let mut data = Vec::new();
            for segment in self.send(Spec { flow_bits, len: self.len, ..Spec::default() }) {
                let seq = first.wrapping_add(data.len() as u32);
                assert_eq!((segment.to_backend, segment.seq, segment.ack), (to_backend, seq, ack));
                data.extend(segment.data);
            }
            assert_eq!(data, Vec::from_iter((0..self.len).map(|n| (n % 251) as u8)));
        }
    }
}
