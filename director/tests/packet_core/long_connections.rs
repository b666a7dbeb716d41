//! Tests connections whose sequence numbers start just below the wrap-around and that carry more than 4 GiB in each
//! direction.
//!
//! Invariant: A connection can carry any number of bytes. Also checked by `tests/e2e/long_upload.rs` and
//! `chaos/simulation/tests/simulation/wraps.rs`.

use holdfast_schema::config::{ClientAddress, ListenerOptions};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionSink};

use super::client_address::{PROXY_VERSIONS, options, proxy_header};
use super::dual_stack::{CLASS, Case, ParsedPacket, decapsulate, family_pairs, read, write};
use super::support::packet::{ACK, FIN, SYN};

const TCP: Protocol = Protocol::Tcp;

/// The distance in bytes between two segments that the test sends. Directors keep only the latest sequence numbers of
/// each direction, so the omitted segments would change nothing.
const STEP: u32 = 1 << 19;

/// Enough steps for 4.5 GiB.
const STEPS: u32 = 9 << 10;

/// Sends a client segment. Returns the segment as the backend receives it, and the segment's TCP options.
fn upload(case: &mut Case, mode: ForwardingMode, tcp: (u8, u32, u32)) -> (ParsedPacket, Vec<u8>) {
    let mut frame = case.lab.sent(&write(&case.to_vip(TCP, tcp, b"")));
    if mode == ForwardingMode::DsrTunnel {
        frame =
            decapsulate(&frame, ListenerOptions::default().tunnel, case.client.is_ipv6(), CLASS).2;
    }
    (read(&frame), options(&frame))
}

fn carry_past_the_wrap(mode: ForwardingMode, ipv6: (bool, bool), listener: ListenerOptions) {
    let name = format!("{mode:?} {ipv6:?} {listener:?}");
    let director = || {
        let mut case = Case::new(mode, ipv6, listener.clone());
        case.lab.skip_counter_slot_checks();
        case
    };
    let mut case = director();
    let proxied = PROXY_VERSIONS.contains(&listener.client_address);
    let shift = if proxied { proxy_header(&case).len() as u32 } else { 0 };
    let (mut sent, mut received) = (u32::MAX - 3, u32::MAX - 1);
    upload(&mut case, mode, (SYN, sent - 1, 0));
    if !mode.is_direct() {
        case.backend((SYN | ACK, received - 1, sent), b"", &[]);
    }
    upload(&mut case, mode, (ACK, sent, received));
    for step in 0..=STEPS {
        let flags = if step == STEPS { FIN | ACK } else { ACK };
        if !mode.is_direct() {
            let edges = |shift| [1, 9].map(|n| sent.wrapping_add(n + shift).to_be_bytes()).concat();
            let sack = [&[1, 1, 5, 10][..], &edges(shift)].concat();
            // If a PROXY header shifts the sequence numbers, a segment with a SACK option goes to a worker thread
            // instead of being forwarded by the XDP program. Alternate, so that both paths are tested.
            let sack = if step % 2 == 0 { &sack[..] } else { &[] };
            let (seen, frame) =
                case.backend((flags, received, sent.wrapping_add(shift)), b"", sack);
            assert_eq!(seen.tcp, (flags, received, sent), "{name}, step {step}");
            assert!(sack.is_empty() || options(&frame)[2..] == edges(0), "{name}, step {step}");
        }
        if step < STEPS {
            (sent, received) = (sent.wrapping_add(STEP), received.wrapping_add(STEP));
        }
        let (seen, options) = upload(&mut case, mode, (flags, sent, received));
        assert_eq!(seen.tcp, (flags, sent.wrapping_add(shift), received), "{name}, step {step}");
        assert_eq!(seen.payload, [0_u8; 0], "{name}, step {step}");
        // The TCP option with the client's address (TOA) is meant only for the start of a connection. It may reappear
        // only while the sequence numbers are about to wrap around to their initial value.
        let near_start = (step + 33) % (1 << 13) < 34;
        assert!(options.is_empty() || near_start, "{name}, step {step}");
        if step % 3_000 == 2_999 {
            let record = case.session(TCP).unwrap();
            // Another director takes over.
            case = director();
            case.lab.table.created(&record);
            case.lab.advance_ms(1);
        }
    }
    assert!(case.session(TCP).unwrap().flags.closing(), "{name}");
}

#[test]
fn full_nat_carries_connections_past_4_gib() {
    for client_address in
        [ClientAddress::None, ClientAddress::Toa].into_iter().chain(PROXY_VERSIONS)
    {
        for ipv6 in family_pairs() {
            let options = ListenerOptions { client_address, ..Default::default() };
            carry_past_the_wrap(ForwardingMode::FullNat, ipv6, options);
        }
        let options = ListenerOptions { client_address, fast_lane: false, ..Default::default() };
        carry_past_the_wrap(ForwardingMode::FullNat, (false, false), options);
    }
}

#[test]
fn other_modes_carry_connections_past_4_gib() {
    for mode in [ForwardingMode::Dnat, ForwardingMode::DsrL2, ForwardingMode::DsrTunnel] {
        for ipv6 in [false, true] {
            carry_past_the_wrap(mode, (ipv6, ipv6), ListenerOptions::default());
        }
    }
}
