//! Tests listeners whose UDP flows end after a number of replies.

use std::net::SocketAddrV4;

use holdfast_director::session::{SweepPolicy, Sweeper};

use super::director::*;
use crate::fragments::split;

const FROM: SocketAddrV4 = SocketAddrV4::new(CLIENT, 40_000);

fn expecting(mode: ForwardingMode, replies: u8) -> Director {
    Director::new((mode, Udp), &[1, 1], |options| {
        (options.udp_replies, options.scheduler) = (Some(replies), Scheduler::RoundRobin);
    })
}

#[track_caller]
fn deliver(director: &mut Director, reply: &Packet) {
    let (verdict, frame) = director.receive(reply);
    assert_eq!((verdict, verified_endpoints(&frame)), (Verdict::Transmit, (director.vip, FROM)));
}

/// Delivers one reply, and returns whether the flow has ended.
#[track_caller]
fn answer(director: &mut Director) -> bool {
    let reply = director.reply(FROM, ACK);
    deliver(director, &reply);
    director.session(FROM).flags.closing()
}

#[test]
fn flow_ends_when_every_datagram_is_answered() {
    for (mode, queries, replies) in
        [(FullNat, 1, 1), (FullNat, 2, 1), (Dnat, 2, 1), (FullNat, 9, 3)]
    {
        let mut director = expecting(mode, replies);
        let backend = director.open(FROM).unwrap();
        (1..queries).for_each(|_| assert_eq!(director.open(FROM), Ok(backend)));
        for _ in 1..queries * replies {
            assert!(!answer(&mut director));
            assert!(
                !director.lab.table.flow_entries().is_in_fast_lane(&director.session(FROM).key)
            );
        }
        director.registered = None;
        assert!(answer(&mut director) && director.registered.is_some());
        assert_eq!(director.open(FROM), Ok(3 - backend));
    }
}

#[test]
fn busy_socket_holds_one_port_for_each_backend() {
    for (mode, replies) in MODES.map(|mode| (mode, 0)).into_iter().chain([(FullNat, 1), (Dnat, 1)])
    {
        let mut director = expecting(mode, replies);
        let mut last = 0;
        for _ in 0..5_000 {
            let backend = director.open(FROM).unwrap();
            assert_ne!(std::mem::replace(&mut last, backend), backend, "{mode:?}");
            assert!(replies == 0 || answer(&mut director));
        }
        let stats = director.lab.table.stats();
        assert!(stats.sessions <= 2 && stats.half_open == 0, "{mode:?}: {stats:?}");
    }
}

#[test]
fn late_reply_reaches_client_after_next_datagram() {
    for mode in [FullNat, Dnat] {
        let mut director = expecting(mode, 0);
        director.open(FROM).unwrap();
        let late = director.reply(FROM, ACK);
        for _ in 0..4 {
            director.lab.advance_ms(1_500);
            deliver(&mut director, &late);
            director.open(FROM).unwrap();
        }
    }
}

#[test]
fn ended_flow_expires_while_incomplete_flow_stays() {
    for (queries, replies, remaining) in [(1, 1, 0), (2, 1, 1), (1, 2, 1)] {
        let mut director = expecting(FullNat, replies);
        (0..queries).for_each(|_| _ = director.open(FROM));
        answer(&mut director);
        director.lab.advance_ms(6_000);
        let lab = &director.lab;
        let mut proposed = Vec::new();
        let mut sweeper = Sweeper::new(&lab.table);
        sweeper.step(
            &lab.table,
            &lab.tables,
            director.now_ms(),
            &SweepPolicy::STEADY,
            64,
            &mut proposed,
        );
        assert_eq!((lab.table.sessions(), proposed.len() as u32), (remaining, remaining));
        assert_eq!(lab.table.room().live_sessions(), remaining);
    }
}

#[test]
fn ended_flow_leaves_connection_limit() {
    let mut director = expecting(FullNat, 1);
    director.set_options(|options| options.max_connections = Some(1));
    director.open(FROM).unwrap();
    assert_eq!(director.open(client(1, 1)), Err(DropReason::ConnectionLimit));
    answer(&mut director);
    director.open(client(1, 1)).unwrap();
    assert_eq!(director.open(FROM), Err(DropReason::ConnectionLimit));
}

#[test]
fn director_without_the_requests_does_not_end_flow() {
    let mut director = expecting(Dnat, 1);
    (0..2).for_each(|_| _ = director.open(FROM));
    let mut other = director.peer();
    assert_eq!(other.send_asking(&director, &director.reply(FROM, ACK)).0, Verdict::Transmit);
    assert!(!answer(&mut other));
}

#[test]
fn fragmented_reply_counts_once_and_arrives_whole() {
    let mut director = expecting(FullNat, 2);
    director.open(FROM).unwrap();
    let reply = director.reply(FROM, ACK).payload(&[7; 3_000]).bytes();
    for fragment in split(&reply, 1, 1_400).iter() {
        director.lab.sent(fragment);
    }
    assert!(!director.session(FROM).flags.closing());
    for fragment in split(&reply, 2, 1_400) {
        director.lab.sent(&fragment);
        director.open(FROM).unwrap();
    }
}

#[test]
fn fragments_of_one_datagram_reach_one_backend() {
    for (mode, is_last_lost) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut director = expecting(mode, 0);
        let backend = 3 - director.open(FROM).unwrap();
        let fragments = split(&director.syn(FROM).payload(&[7; 2_000]).bytes(), 1, 1_400);
        assert_eq!(destination(&director.lab.process_one(&fragments[0])), Ok(backend));
        assert_eq!(director.open(FROM), Ok(backend));
        if is_last_lost {
            director.lab.advance_ms(1_000);
            director.open(FROM).unwrap();
        } else {
            assert_eq!(destination(&director.lab.process_one(&fragments[1])), Ok(backend));
        }
        assert_eq!(director.open(FROM), Ok(3 - backend), "{mode:?}");
    }
}
