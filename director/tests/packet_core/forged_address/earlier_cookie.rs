//! Shows with a Linux backend why directors cannot stop forged PROXY headers by refusing the numbers of a SYN cookie.
//!
//! A director could refuse segments whose acknowledgement number minus sequence number is within four of the value in
//! the session's handshake. But the backend also accepts the cookies of earlier sessions on the same local port, and a
//! client can send those numbers as ordinary data.

use std::io::Read;
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;
use holdfast_test_support::link::{ETHTOOL_STXCSUM, PEER_MAC, RawSocket};
use holdfast_test_support::netns::Namespace;
use holdfast_test_support::{poll, privileged};

use crate::finished::{Director, PORTS, clients};
use crate::support::packet::*;
use crate::support::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The length of a header of version 2 for IPv4.
const HEADER: u32 = 28;

/// The offset of the TCP header in a frame.
const TCP: usize = 34;

fn numbers(frame: &[u8]) -> [u32; 2] {
    [4, 8].map(|at| u32::from_be_bytes(*frame[TCP + at..].first_chunk().unwrap()))
}

struct Linux {
    host: Namespace,
    wire: RawSocket,
    server: TcpListener,
}

impl Linux {
    fn new() -> Linux {
        let host = Namespace::named("cookie");
        host.ip("link add d0 type veth peer name p0 address 02:00:00:00:00:70");
        host.ethtool("p0", ETHTOOL_STXCSUM, 0);
        for command in [
            "link set d0 up",
            "link set p0 up",
            &format!("address add {SMALL_MTU_BACKEND}/32 dev p0"),
            &format!("route add {} dev p0", OWN_LIPS[0]),
            &format!("neighbour add {} lladdr 02:00:00:00:00:d0 dev p0", OWN_LIPS[0]),
        ] {
            host.ip(command);
        }
        let server = host.run(|| TcpListener::bind((SMALL_MTU_BACKEND, BACKEND_PORT))).unwrap();
        server.set_nonblocking(true).unwrap();
        Linux { wire: host.run(|| RawSocket::open("d0")), host, server }
    }

    /// With 2, Linux behaves as if the listen queue were full. 1 is the default.
    fn set_syncookies(&self, value: &str) {
        self.host.run(|| std::fs::write("/proc/sys/net/ipv4/tcp_syncookies", value)).unwrap();
    }

    fn send(&self, frame: &[u8]) {
        self.wire.send(&[&PEER_MAC, &frame[6..]].concat());
    }

    fn receive(&self, flag: u8) -> Vec<u8> {
        let is_tcp = |frame: &[u8]| frame[12..14] == [8, 0] && frame[23] == 6;
        let frame =
            self.wire.receive_matching("a segment", |f| is_tcp(f) && f[TCP + 13] & flag != 0);
        ethernet(MAC_ROUTER, MAC_ME, &frame[14..])
    }

    fn accept(&self) -> TcpStream {
        let (stream, _) = poll::retry(TIMEOUT, || self.server.accept().map_err(|e| e.to_string()));
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }
}

fn segment(client: SocketAddrV4, flags: u8, seq: u32, ack: u32) -> Packet {
    Packet::tcp(client, at(VIP, SMALL_MTU_WEB), flags, seq, ack)
}

/// Returns the local address of a new session, and the number that acknowledges the backend's SYN-ACK.
fn open(
    director: &mut Director,
    linux: &Linux,
    client: SocketAddrV4,
    isn: u32,
) -> (SocketAddrV4, u32) {
    let syn = director.lab.sent(&segment(client, SYN, isn, 0).bytes());
    linux.send(&syn);
    let [seq, _] = numbers(&director.lab.sent(&linux.receive(SYN)));
    (verified_endpoints(&syn).0, seq.wrapping_add(1))
}

#[test]
fn cookie_of_an_earlier_session_forges_the_header() {
    if !privileged() {
        return;
    }
    let (linux, clients) = (Linux::new(), clients(Protocol::Tcp));
    let mut director = Director::with(1_000, |cluster| {
        let options = &mut cluster.listeners.get_mut("narrow").unwrap().spec.options;
        options.client_address = ClientAddress::ProxyV2;
    });
    linux.set_syncookies("2");
    let (local, cookie) = open(&mut director, &linux, clients[0], 1_000);
    director.lab.sent(&segment(clients[0], RST, 1_001, 0).bytes());
    linux.set_syncookies("1");
    for client in &clients[1..PORTS] {
        director.lab.sent(&segment(*client, SYN, 100, 0).bytes());
        director.lab.sent(&segment(*client, RST, 101, 0).bytes());
        director.wait(250);
    }

    let client = clients[PORTS];
    let (reused, ack) = open(&mut director, &linux, client, 100);
    assert_eq!(reused, local);
    linux.send(&director.lab.sent(&segment(client, ACK, 101, ack).payload(b"?").bytes()));
    director.lab.sent(&linux.receive(ACK));
    // The server closes without reading, and its reset has yet to reach the director.
    drop(linux.accept());
    linux.receive(RST);

    let forged = segment(client, ACK, 1_001 - HEADER, cookie).payload(b"forged");
    let forged = director.lab.sent(&forged.bytes());
    let [forged_seq, forged_ack] = numbers(&forged);
    let distance = forged_ack.wrapping_sub(forged_seq).abs_diff(ack.wrapping_sub(101));
    assert!(distance > 4, "a director could refuse the numbers of the session's own handshake");
    linux.send(&forged);
    let mut first_bytes = [0; 6];
    linux.accept().read_exact(&mut first_bytes).unwrap();
    assert_eq!(&first_bytes, b"forged");
}
