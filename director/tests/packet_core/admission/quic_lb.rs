//! Tests routing by QUIC connection ID.

use super::director::*;

const KEY: Option<&str> = Some("8f95f09245765f80256934e50c66207f");

/// Key, configuration ID, server ID, nonce length and connection ID, from the appendix "Load Balancer Test Vectors" of
/// draft-ietf-quic-load-balancers. The draft's second plain vector has an odd number of digits and is left out. The
/// last vector uses configuration 0 here, because its first byte encodes 0, although the draft lists it under
/// configuration 3.
const VECTORS: [(Option<&str>, u8, &str, u8, &str); 5] = [
    (None, 0, "c4605e", 4, "07c4605e4504cc4f"),
    (KEY, 0, "ed793a", 4, "0720b1d07b359d3c"),
    (KEY, 1, "ed793a51d49b8f5fab65", 5, "2fcc381bc74cb4fbad2823a3d1f8fed2"),
    (KEY, 2, "ed793a51d49b8f5f", 8, "504dd2d05a7b0de9b2b9907afb5ecf8cc3"),
    (KEY, 0, "ed793a51d49b8f5fab", 9, "125779c9cc86beb3a3a4a3ca96fce4bfe0cdbc"),
];

/// For each test vector, returns a director and a connection ID that encodes backend 2. That backend is draining, so a
/// packet can reach it only through the connection ID.
fn cases(mode: ForwardingMode) -> impl Iterator<Item = (Director, Vec<u8>)> {
    VECTORS.into_iter().map(move |(key, config_id, server_id, nonce_len, id)| {
        let mut director = Director::new((mode, Udp), &[1, 1], |o| {
            (o.scheduler, o.quic_config_id) = (Scheduler::QuicLb, config_id);
            (o.quic_key, o.quic_nonce_length) = (key.map(str::to_owned), Some(nonce_len));
        });
        director.set_backend(2, |b| (b.server_id, b.draining) = (Some(server_id.into()), true));
        let bytes =
            (0..id.len()).step_by(2).map(|at| u8::from_str_radix(&id[at..at + 2], 16).unwrap());
        (director, bytes.collect())
    })
}

fn route(director: &mut Director, host: u32, parts: &[&[u8]]) -> u8 {
    destination(&director.send(&director.syn(client(host, 2_000)).payload(&parts.concat())))
        .unwrap()
}

#[test]
fn draft_vectors_reach_their_backend() {
    for (mut director, id) in MODES.into_iter().flat_map(cases) {
        assert_eq!(route(&mut director, 1, &[&[0x41], &id, b"payload"]), 2, "{id:02x?}");
        assert_eq!(route(&mut director, 2, &[&[0xe0, 0, 0, 0, 1, id.len() as u8], &id]), 2);
        director.set_backend(1, |b| b.draining = true);
        assert_eq!(route(&mut director, 3, &[&[0x41], &id]), 2);
    }
}

#[test]
fn unroutable_ids_use_the_hash() {
    for (mut director, id) in cases(FullNat) {
        let datagrams: [&[&[u8]]; 7] = [
            &[],
            &[&[0xc0, 0]],
            &[&[0x41], &id[..3]],
            &[&[0x41, id[0] | 0xe0], &id[1..]],
            &[&[0x41, id[0], !id[1]], &id[2..]],
            &[&[0xc0, 0, 0, 0, 1, 2], &id],
            &[&[0xc0, 0, 0, 0, 1, 255], &id],
        ];
        for (host, parts) in (0..).zip(datagrams) {
            assert_eq!(route(&mut director, host, parts), 1, "{parts:02x?}");
        }
    }
}

#[test]
fn dead_or_overdue_backend_is_not_chosen() {
    for (mut director, id) in cases(FullNat) {
        director.set_unhealthy(&[2]);
        assert_eq!(route(&mut director, 1, &[&[0x41], &id]), 1);
        director.set_unhealthy(&[]);
        director.set_backend(2, |b| b.drain_deadline_ms = Some(0));
        assert_eq!(route(&mut director, 2, &[&[0x41], &id]), 1);
    }
}
