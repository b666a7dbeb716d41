//! Tests how a director handles delivery probes. A delivery probe is an ICMP echo request that a director sends through
//! a router to a virtual IP (VIP) or a local IP (LIP). A LIP is a source address that directors use towards backends.

use std::net::Ipv4Addr;

use etherparse::{IcmpEchoHeader, Icmpv4Type};
use holdfast_director::core::DELIVERY_PROBE_MAGIC;
use holdfast_director::core::{DropReason, Verdict};

use super::support::packet::*;
use super::support::*;

/// The source address of the probes. Like the director's own address, it has no next hop in the tables.
const PROBER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const ECHO: IcmpEchoHeader = IcmpEchoHeader { id: 1, seq: 2 };

fn probe(router: [u8; 6], ends: (Ipv4Addr, Ipv4Addr)) -> Vec<u8> {
    icmp_frame(
        router,
        MAC_ME,
        ends,
        64,
        Icmpv4Type::EchoRequest(ECHO),
        &DELIVERY_PROBE_MAGIC,
        |_| (),
    )
}

#[test]
fn probe_reply_returns_through_the_same_router() {
    let (mut lab, router) = (Lab::new(), [2, 0, 0, 0, 0, 0x77]);
    for dst in [VIP, UNHEALTHY_VIP, OWN_LIPS[0], FOREIGN_LIP] {
        let reply = Icmpv4Type::EchoReply(ECHO);
        let reply =
            icmp_frame(MAC_ME, router, (dst, PROBER), 64, reply, &DELIVERY_PROBE_MAGIC, |_| ());
        assert_eq!(lab.sent(&probe(router, (PROBER, dst))), reply);
    }
}

#[test]
fn probe_with_invalid_addresses_is_dropped() {
    for (router, ends, reason) in [
        (MAC_ROUTER, (PROBER, CLIENT), DropReason::NotOurs),
        (MAC_ROUTER, (FOREIGN_LIP, VIP), DropReason::BadSource),
        ([0xff; 6], (PROBER, VIP), DropReason::BadSource),
    ] {
        assert_eq!(Lab::new().process_one(&probe(router, ends)).0, Verdict::Drop(reason));
    }
}

#[test]
fn probe_reply_names_its_director() {
    let frame = |(from, to), ends, kind, id: [u8; 4]| {
        icmp_frame(
            from,
            to,
            ends,
            64,
            kind,
            &[&DELIVERY_PROBE_MAGIC[..], &[7; 8], &id].concat(),
            |_| (),
        )
    };
    let probe = frame((MAC_ROUTER, MAC_ME), (PROBER, VIP), Icmpv4Type::EchoRequest(ECHO), [0; 4]);
    let reply =
        frame((MAC_ME, MAC_ROUTER), (VIP, PROBER), Icmpv4Type::EchoReply(ECHO), [0, 1, !0, !1]);
    assert_eq!(Lab::new().sent(&probe), reply);
}
