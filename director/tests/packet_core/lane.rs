//! When the XDP program begins to forward a session, as its model shows it.

use holdfast_director::fast_lane::Passage;

use super::support::packet::*;
use super::support::*;

/// What the program does with the client's and the backend's first segment after a handshake whose SYN had these data.
fn after_handshake(early: &[u8]) -> [Passage; 2] {
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 20_000), at(VIP, WEB));
    let next = 101 + early.len() as u32;
    let syn = Packet::tcp(client, vip, SYN, 100, 0).payload(early);
    let (local, backend) = verified_endpoints(&lab.sent(&syn.bytes()));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, next).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, next, 501).bytes());
    lab.poll();

    let lane = lab.table.lane().unwrap();
    lane.follow(&lab.tables);
    [Packet::tcp(client, vip, ACK, next, 501), Packet::tcp(backend, local, ACK, 501, next)]
        .map(|packet| lane.pass(0, &mut packet.payload(b"first").bytes(), lab.now_ns / MS))
}

#[test]
fn the_first_answer_of_a_backend_takes_the_lane() {
    // The client may have sent more behind its handshake, which must not be overtaken.
    assert_eq!(after_handshake(b""), [Passage::Up(Some(1)), Passage::Forwarded]);
}

#[test]
fn an_answer_to_data_in_the_syn_is_not_overtaken() {
    assert_eq!(after_handshake(b"fast open"), [Passage::Up(Some(1)), Passage::Up(Some(2))]);
}
