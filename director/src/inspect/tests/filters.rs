//! Tests the syntax and the meaning of capture filters.

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use proptest::prelude::*;

use super::*;
use crate::inspect::{Filter, Headers, SessionFacts, Subject};

fn tables() -> ForwardingTables {
    fixture::tables(&fixture::cluster(&[1]), 1)
}

#[test]
fn backend_packet_matches_by_whole_session() {
    let (backend, lip) = ("198.51.0.1:8080".parse().unwrap(), "192.0.2.1:5000".parse().unwrap());
    let session = SessionFacts {
        key: key("10.0.0.7:40000"),
        reply: FlowKey::new(Protocol::Tcp, backend, lip),
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        flags: SessionFlags::ESTABLISHED,
    };
    let (tables, headers) = (tables(), Headers::parse(&segment(&session.reply, false, 1, Some(1))));
    let subject = Subject::new(&tables, [headers.as_ref(), None], Some(&session), false);
    for (text, expected) in [
        ("host 10.0.0.7", true),
        ("host ::ffff:10.0.0.7", true),
        ("host 10.0.0.8", false),
        ("net 10.0.0.0/29 and tcp port 80", true),
        ("net ::/0", false),
        ("udp port 80", false),
        ("port 8000-8100", true),
        ("port 81", false),
        ("listener http && !(dropped || icmp)", true),
        ("not host 10.0.0.7", false),
        ("udp or (tcp and port 5000)", true),
        ("not udp and dropped", false),
    ] {
        assert_eq!(Filter::parse(text, &tables).unwrap().matches(&subject), expected, "{text}");
    }
}

#[test]
fn invalid_filter_names_cause_and_remedy() {
    let (deep, long) = ("(".repeat(4_000), "x".repeat(1 << 20));
    for (text, cause, hint) in [
        ("", "missing at the end", "host ADDRESS"),
        ("tcp and", "missing at the end", "host ADDRESS"),
        ("host", "`host` has no value", "host 192.0.2.7"),
        ("host example.org", "not an IP address", "not resolved"),
        ("host 10.0.0.0/8", "not an IP address", "net 10.0.0.0/8"),
        ("net 10.0.0.1/8", "host bits", "net 192"),
        ("port 65536", "not a port", "65535"),
        ("port 9-1", "not a port", "range"),
        ("port 80 or 443", "`443` is not a condition", "port 443"),
        ("src host 10.0.0.1", "`src` is not a condition", "both directions"),
        ("droped", "not a condition", "`dropped`"),
        ("listener htp", "no listener `htp`", "listener http"),
        ("tcp udp", "follows a complete condition", "`and`"),
        ("tcp and port 1 or port 2", "ambiguous", "parentheses"),
        ("(tcp", "not closed", "add"),
        ("tcp)", "no matching", "remove"),
        ("host \u{1b}[2J", "control character", "host ADDRESS"),
        (deep.as_str(), "more than 100 words", "net PREFIX"),
        (long.as_str(), "4096 bytes", "net PREFIX"),
    ] {
        let error = Filter::parse(text, &tables()).unwrap_err();
        assert!(error.cause.contains(cause) && error.hint.contains(hint), "{text:.30}: {error:?}");
    }
}

proptest! {
    #[test]
    fn damaged_frames_are_parsed_without_panic(at in 0..60usize, byte: u8, len in 0..154usize) {
        let mut frame = segment(&key("10.0.0.7:1"), false, 1, Some(1));
        frame[at] = byte;
        for frame in [&frame[..], &frame[..len]] {
            let _ = (Headers::parse(frame), Headers::parse_tunnelled(frame));
        }
    }
}
