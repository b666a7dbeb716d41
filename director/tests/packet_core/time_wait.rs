//! Tests SYNs that meet an earlier connection on their local port.

use holdfast_director::core::Verdict;

use super::support::packet::*;
use super::support::*;

const OLD_ACK: u32 = 0x7000_0000;

fn syn() -> Vec<u8> {
    Packet::tcp(at(CLIENT, 40_000), at(VIP, WEB), SYN, 100, 0).bytes()
}

fn repeated(lab: &mut Lab) -> Vec<Vec<u8>> {
    let mut sent = Vec::new();
    lab.core
        .repeat_syns(&lab.tables, lab.now_ns, &mut |frame, _| sent.push(frame.packet().to_vec()));
    lab.check_counters();
    sent
}

#[test]
fn earlier_connection_is_reset_and_syn_repeated() {
    for payload in [&b""[..], b"for the earlier client"] {
        let mut lab = Lab::new();
        let forwarded = lab.sent(&syn());
        let (local, backend) = verified_endpoints(&forwarded);
        let old = Packet::tcp(backend, local, ACK, 5, OLD_ACK).payload(payload);
        let reset = Packet::tcp(local, backend, RST, OLD_ACK, 0).generated_by_director(false);
        assert_eq!(lab.sent(&old.bytes()), reset.bytes());
        assert_eq!(repeated(&mut lab), [forwarded]);
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, 900, 101).bytes());
        assert_eq!(lab.take_queries(), []);
    }
}

#[test]
fn ignored_reset_moves_next_syn_to_another_port() {
    let mut lab = Lab::new();
    let (local, backend) = verified_endpoints(&lab.sent(&syn()));
    for expected in [1, 0] {
        lab.process_one(&Packet::tcp(backend, local, ACK, 5, OLD_ACK).bytes());
        assert_eq!(repeated(&mut lab).len(), expected);
    }
    lab.advance_ms(1_000);
    assert_ne!(verified_endpoints(&lab.sent(&syn())).0, local);
}

#[test]
fn late_data_of_earlier_connection_are_dropped() {
    let mut lab = Lab::new();
    let (local, backend) = verified_endpoints(&lab.sent(&syn()));
    lab.advance_ms(2_000);
    let old = Packet::tcp(backend, local, ACK, 5, OLD_ACK).payload(b"for the earlier client");
    assert_eq!(lab.process_one(&old.bytes()).0, Verdict::Parked);
    assert!(matches!(lab.time_out()[..], [(Verdict::Drop(_), _)]));
}
