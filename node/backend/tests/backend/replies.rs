//! Tests the source address of a UDP server's replies.

use std::net::{IpAddr, SocketAddr};

use etherparse::{IpNumber, Ipv4Header};

use crate::support::client::{Port, Wrap};
use crate::support::server::{DUAL_PORT, IPV4_PORT};
use crate::support::tunnel::{datagram, header};
use crate::support::world::{BACKEND4, BACKEND6, CLIENT4, CLIENT6, TIMEOUT, VIP4, VIP6, World};
use crate::support::{at, ipip, plain};

fn request(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    datagram((from.ip(), from.port()), (to.ip(), to.port()), &[b'?'; 2000])
}

/// Builds the two fragments of a request. With IPv6, the first fragment also has a destination options header.
fn fragments(from: SocketAddr, to: SocketAddr) -> [Vec<u8>; 2] {
    const SPLIT: usize = 1200;
    let (whole, id) = (request(from, to), from.port());
    let body = if from.is_ipv4() {
        whole[20..].to_vec()
    } else {
        [&[IpNumber::UDP.0, 0, 1, 4, 0, 0, 0, 0], &whole[40..]].concat()
    };
    [(0, &body[..SPLIT]), (SPLIT as u16, &body[SPLIT..])].map(|(offset, data)| {
        let headers = if let (IpAddr::V4(from), IpAddr::V4(to)) = (from.ip(), to.ip()) {
            let mut header =
                Ipv4Header::new(data.len() as u16, 64, IpNumber::UDP, from.octets(), to.octets())
                    .unwrap();
            (header.identification, header.dont_fragment, header.more_fragments) =
                (id, false, offset == 0);
            header.fragment_offset = (offset / 8).try_into().unwrap();
            header.header_checksum = header.calc_header_checksum();
            header.to_bytes().to_vec()
        } else {
            let mut bytes =
                header(from.ip(), to.ip(), IpNumber::IPV6_FRAGMENTATION_HEADER, 0, 8 + data.len());
            bytes.extend([IpNumber::IPV6_DESTINATION_OPTIONS.0, 0]);
            bytes.extend((offset | u16::from(offset == 0)).to_be_bytes());
            bytes.extend(u32::from(id).to_be_bytes());
            bytes
        };
        [&headers, data].concat()
    })
}

fn reply_source(port: &mut Port, client: SocketAddr) -> SocketAddr {
    port.receive(TIMEOUT, |reply| reply.tcp.is_none() && reply.to == client)
        .expect("the server did not reply")
        .from
}

/// Sends a small request and returns the source of the reply.
pub fn send_request(port: &mut Port, wrap: Wrap, from: SocketAddr, to: SocketAddr) -> SocketAddr {
    port.send(&wrap(datagram((from.ip(), from.port()), (to.ip(), to.port()), b"?")));
    reply_source(port, from)
}

#[test]
fn reply_source_is_the_destination_of_the_request() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut port = world.port();
    let mut client_port = 5000;
    for (client, vip, own) in [(CLIENT4, VIP4, BACKEND4), (CLIENT6, VIP6, BACKEND6)] {
        let (vip, own) = (at(vip, DUAL_PORT), at(own, DUAL_PORT));
        for wrap in [&plain as Wrap, &ipip] {
            for order in [[0, 1], [1, 0]] {
                client_port += 1;
                let client = at(client, client_port);
                for index in order {
                    port.send(&wrap(fragments(client, vip)[index].clone()));
                }
                assert_eq!(reply_source(&mut port, client), vip, "fragments in order {order:?}");
                assert_eq!(send_request(&mut port, &plain, client, own), own);
                assert_eq!(send_request(&mut port, wrap, client, vip), vip);
                for fragment in fragments(client, own) {
                    port.send(&fragment);
                }
                assert_eq!(reply_source(&mut port, client), own);
            }
        }
    }
}

#[test]
fn server_in_container_replies_from_vip() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve_in_container();
    let vip = at(VIP4, IPV4_PORT);
    assert_eq!(send_request(&mut world.port(), &ipip, at(CLIENT4, 5000), vip), vip);
}
