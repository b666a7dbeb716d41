//! Tests that a UDP flow lasts for its listener's `idle-timeout`, with or without replies.

use std::net::SocketAddrV4;

use holdfast_director::counter_slots::Event;
use holdfast_schema::flow::FlowKey;

use super::director::*;

const FROM: SocketAddrV4 = SocketAddrV4::new(CLIENT, 2_000);

fn with_timeout(mode: ForwardingMode, seconds: u32) -> Director {
    let mut director = Director::new((mode, Udp), &[1, 1], |_| {});
    set_timeout(&mut director, seconds);
    director
}

fn set_timeout(director: &mut Director, seconds: u32) {
    director.listener().idle_timeout_ms = seconds * 1_000;
    director.install();
}

fn send(director: &mut Director, datagrams: u32) {
    for _ in 0..datagrams {
        director.resume(FROM).unwrap();
        director.lab.advance_ms(1);
    }
}

/// The time until the flow ends, in whole tens of seconds. A flow outlasts its timeout by a few seconds here, because no
/// store confirms it.
fn lifetime_s(director: &mut Director) -> Option<u32> {
    let key = FlowKey::new(Udp, FROM.into(), director.vip.into());
    let seconds = (1..=1_000).find(|_| {
        director.lab.advance_ms(1_000);
        director.sweep();
        director.lab.table.find(&key).session().is_none_or(|session| session.flags.closing())
    })?;
    Some(seconds / 10 * 10)
}

#[test]
fn unanswered_flow_lasts_for_the_idle_timeout() {
    for mode in MODES {
        for datagrams in [1, 2] {
            let mut director = with_timeout(mode, 600);
            send(&mut director, datagrams);
            assert_eq!(lifetime_s(&mut director), Some(600), "{mode:?} {datagrams}");
        }
    }
}

#[test]
fn request_without_its_reply_ends_as_half_open() {
    let mut director = with_timeout(FullNat, 600);
    director.set_options(|options| options.udp_replies = Some(1));
    send(&mut director, 2);
    assert_eq!(lifetime_s(&mut director), Some(30));
}

#[test]
fn flow_follows_a_changed_idle_timeout() {
    for (before, after) in [(60, 600), (600, 60)] {
        let mut director = with_timeout(FullNat, before);
        director.connect(FROM).unwrap();
        let reply = director.session(FROM).reply;
        set_timeout(&mut director, after);
        send(&mut director, 3);
        assert_eq!(director.session(FROM).reply, reply, "the backend sees the same port");
        assert_eq!(lifetime_s(&mut director), Some(after));
    }
}

#[test]
fn unanswered_flow_uses_the_fast_lane_and_counts_a_late_reply() {
    let mut director = with_timeout(FullNat, 600);
    let count = |director: &Director, event| -> u64 {
        director.lab.table.counters().values().0.iter().map(|pair| pair.totals.count(event)).sum()
    };
    // Only the replies to clients that were served before count.
    for port in [1_998, 1_999] {
        director.connect(at(CLIENT, port)).unwrap();
    }
    send(&mut director, 3);
    assert!(director.lab.table.flow_entries().is_in_fast_lane(&director.session(FROM).key));
    assert_eq!([Event::Expected, Event::Replied].map(|event| count(&director, event)), [1, 0]);
    for _ in 0..3 {
        director.complete(FROM).unwrap();
    }
    assert_eq!([Event::Expected, Event::Replied].map(|event| count(&director, event)), [1, 1]);
    assert!(director.lab.table.flow_entries().is_in_fast_lane(&director.session(FROM).key));
}
