//! Tests that real clients are not mistaken for a flood, and that a client that has received a cookie eventually gets
//! either a connection or a reset.

use holdfast_director::core::{BATCH, CoreConfig, Count, Resolution};
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_director::syn_cookie::FloodWatch;
use holdfast_schema::cluster::ListenerId;

use super::*;
use crate::support::packet::{FIN, RST};
use crate::support::{Lab, MS, tables_of};

impl Rig {
    fn flood(&self) -> &FloodWatch {
        &self.case.lab.tables.listener_by_id(ListenerId(20)).unwrap().flood
    }

    fn configured(mut self, config: CoreConfig) -> Rig {
        let table = self.case.lab.table.clone();
        self.case.lab = Lab::with_table(table, tables_of(&self.case.cluster), config);
        self
    }

    /// Advances the clock by one second and runs a sweep pass. Returns the probe packets that the pass sends.
    pub(super) fn sweep(&mut self) -> Frames {
        self.case.lab.advance_ms(1_000);
        let Lab { core, table, tables, now_ns, .. } = &mut self.case.lab;
        let (mut sweeper, mut sent) = (Sweeper::new(table), Frames::new());
        sweeper.step(table, tables, *now_ns / MS, &SweepPolicy::STEADY, 10_000, &mut Vec::new());
        for probe in sweeper.take_probes() {
            core.probe(tables, *now_ns, &probe, &mut |frame, _| sent.push(frame.packet().to_vec()));
        }
        sent
    }
}

#[test]
fn stalled_backend_and_reached_limit_are_no_flood() {
    let mut rig = Rig::with((false, false), |options| {
        (options.syn_cookies, options.max_connections) = (SynCookies::Auto, Some(1));
    });
    rig.case.lab.skip_counter_slot_checks();
    let connect = |port| {
        rig.case.client.set_port(port);
        rig.client((SYN, CLIENT_FIRST - 1, 0), b"", &LINUX);
        (rig.case.client, rig.connection)
    };
    for ends in (1..=600).map(connect).collect::<Vec<_>>() {
        assert!(!rig.flood().is_flooded());
        (rig.case.client, rig.connection) = ends;
        rig.syn_ack(&[]);
        rig.client((ACK, CLIENT_FIRST, BACKEND_FIRST), b"", &[]);
    }
}

#[test]
fn unanswered_cookie_causes_four_probes() {
    let mut rig = Rig::new();
    let probe = [(ACK, rig.cookie(&LINUX) - 1, CLIENT_FIRST)];
    let seconds: Vec<_> = (1..70).filter(|_| numbers(&rig.after_ms(1_000)) == probe).collect();
    assert_eq!(seconds, [1, 3, 7, 15]);
}

#[test]
fn heavy_flood_leaves_probes_to_known_clients() {
    let mut rig = Rig::new();
    rig.establish();
    rig.flood().count_begun(10_000);
    let known = SocketAddr::new(rig.case.client.ip(), 9);
    for client in [known, ([198, 18, 0, 1], 9).into()] {
        rig.case.client = client;
        rig.cookie(&LINUX);
    }
    assert_eq!(Vec::from_iter(rig.after_ms(1_000).iter().map(|probe| read(probe).dst)), [known]);
}

#[test]
fn refused_client_is_admitted_later_or_reset_without_room() {
    let mut rig = Rig::with((false, false), |options| options.max_connections = Some(1))
        .configured(CoreConfig { pending_cookies: 4, ..CoreConfig::for_workers(100, 8) });
    let first = rig.case.client;
    rig.establish();
    let [(waiting, none), (expected, reset)] = [8, 9].map(|port| {
        rig.case.client.set_port(port);
        let expected = rig.cookie(&LINUX);
        rig.client((ACK, CLIENT_FIRST, expected), b"", &[]);
        (expected, numbers(&rig.after_ms(800)))
    });
    assert!(none.is_empty() && reset.contains(&(RST, expected, 0)));
    assert!(rig.case.lab.counters().count(Count::CookiesUntracked) > 0);
    rig.case.client = first;
    rig.client((RST, CLIENT_FIRST, 0), b"", &[]);
    rig.case.client.set_port(8);
    assert_eq!(numbers(&rig.client((ACK, CLIENT_FIRST, waiting), b"", &[])), [(SYN, 100, 0)]);
}

#[test]
fn session_resumes_a_handshake_that_left_the_waiting_room() {
    let mut rig =
        Rig::new().configured(CoreConfig { waiting_flows: 1, ..CoreConfig::for_workers(100, 8) });
    let (client, expected) = (rig.case.client, rig.open());
    let (probe, ack) = ([(ACK, expected - 1, CLIENT_FIRST)], (ACK, CLIENT_FIRST, expected));
    rig.after_ms(100);
    assert_eq!(rig.case.lab.core.parked(), 0);
    assert_eq!(numbers(&rig.sweep()), probe);

    // Only one flow may have parked packets. Let another client take that slot.
    rig.case.client.set_port(9);
    rig.open();
    rig.case.client = client;
    assert_eq!(numbers(&rig.client(ack, b"", &[])), [(SYN, 100, 0)]);
    rig.syn_ack(&[]);
    assert!(rig.client(ack, b"", &[]).is_empty(), "the commit finds no room");
    rig.after_ms(100);
    assert!(numbers(&rig.sweep()).contains(&probe[0]));
    assert_eq!(numbers(&rig.client(ack, b"", &[]))[0], (ACK, CLIENT_FIRST, BACKEND_FIRST));
    assert!(!numbers(&rig.sweep()).contains(&probe[0]));
}

#[test]
fn lost_refusal_is_repeated() {
    let mut rig = Rig::new();
    let expected = rig.open();
    rig.backend((RST | ACK, 0, CLIENT_FIRST), b"", &[]);
    rig.after_ms(1);
    assert_eq!(numbers(&rig.sweep()), [(ACK, expected - 1, CLIENT_FIRST)]);
    assert_eq!(numbers(&rig.client((ACK, CLIENT_FIRST, expected), b"", &[])), [(RST, expected, 0)]);
}

#[test]
fn segments_are_divided_for_a_small_mss() {
    let data = Vec::from_iter((0..1_301).map(|n| n as u8));
    for ipv6 in crate::dual_stack::family_pairs() {
        let mut rig = Rig::with(ipv6, |_| ());
        let expected = rig.open();
        rig.syn_ack(&[2, 4, 2, 89]);
        for n in 0..20 {
            let (seq, flags) = (CLIENT_FIRST + n * 1_301, if n == 19 { ACK | FIN } else { ACK });
            let sent = rig.client((flags, seq, expected), &data, &[]);
            let parts = [(ACK, 0), (ACK, 600), (flags, 1_200)];
            assert_eq!(numbers(&sent), parts.map(|(flags, at)| (flags, seq + at, BACKEND_FIRST)));
            assert_eq!(Vec::from_iter(sent.iter().flat_map(|frame| read(frame).payload)), data);
        }
    }
}

#[test]
fn window_is_small_until_all_backends_have_answered() {
    let mut rig = Rig::new();
    for (port, window) in [(8, 1_024), (9, 5_000)] {
        rig.case.client.set_port(port);
        rig.case.lab.tables.review_defences(1, &[].into(), true);
        assert_eq!(window_and_options(&rig.client((SYN, 100, 0), b"", &LINUX)[0]).0, window);
        rig.establish();
    }
}

#[test]
fn overload_makes_a_confirmed_flood_heavy_until_it_ends() {
    let mut rig = Rig::new();
    rig.flood().review(1_000);
    rig.case.lab.core.note_received(rig.case.lab.now_ns, BATCH);
    rig.after_ms(100);
    for (second, syns, is_heavy) in [(2, 900, false), (3, 900, true), (4, 0, false)] {
        rig.flood().count_begun(syns);
        rig.flood().review(second * 1_000);
        rig.case.client.set_port(second as u16);
        rig.cookie(&LINUX);
        assert_eq!((rig.flood().is_heavy(), rig.after_ms(1_000).is_empty()), (is_heavy, is_heavy));
    }
}

#[test]
fn reply_to_a_probe_completes_the_handshake_of_a_backend_with_cookies() {
    let mut rig =
        Rig::new().configured(CoreConfig { waiting_flows: 1, ..CoreConfig::for_workers(100, 8) });
    let reply = (ACK, CLIENT_FIRST + 200, rig.open());
    rig.after_ms(100);
    rig.syn_ack(&[]);
    for seq in [CLIENT_FIRST, CLIENT_FIRST + 200] {
        assert_eq!(numbers(&rig.client(reply, b"", &[])), [(ACK, seq, BACKEND_FIRST)]);
    }
}

#[test]
fn resets_in_reply_to_probes_do_not_keep_a_failed_session() {
    let mut rig =
        Rig::new().configured(CoreConfig { waiting_flows: 1, ..CoreConfig::for_workers(100, 8) });
    rig.open();
    rig.after_ms(100);
    rig.syn_ack(&[]);
    let mut is_probed = || {
        rig.client((RST, CLIENT_FIRST, 0), b"", &[]);
        !rig.sweep().is_empty()
    };
    assert!(is_probed() && !(0..120).all(|_| is_probed()));
}

#[test]
fn acks_that_the_director_loses_start_no_cookies() {
    for is_lost in [false, true] {
        let mut rig = Rig::with((false, false), |options| options.syn_cookies = SynCookies::Auto);
        for port in 1..=513 {
            rig.case.client.set_port(port);
            rig.client((SYN, CLIENT_FIRST - 1, 0), b"", &LINUX);
            rig.syn_ack(&[]);
            rig.case.lab.table.fast_lane().unwrap().count_lost(is_lost.into());
        }
        assert_eq!(rig.flood().is_flooded(), !is_lost);
    }
}

/// Invariant: A director's own backlog is no evidence of a SYN flood, and hides none. Also checked by
/// `queued_acks_are_no_flood` and `lost_frames_are_no_flood_and_hide_none`.
#[test]
fn unclaimed_cookie_completes_exactly_one_handshake() {
    for (has_room, forged) in [(false, 0), (true, 0), (false, 1_500), (true, 1_500)] {
        let config = CoreConfig { waiting_flows: 1, ..CoreConfig::for_workers(100, 8) };
        let mut rig = Rig::new().configured(config);
        for port in 1..=600 {
            rig.case.client.set_port(port);
            let expected = rig.cookie(&LINUX);
            let ack = write_with(&rig.case.to_vip(Tcp, (ACK, CLIENT_FIRST, expected), b""), &[]);
            let lab = &mut rig.case.lab;
            lab.batch(&vec![ack; 4]);
            lab.advance_ms(1);
            while let Some(query) = lab.take_queries().pop().filter(|_| has_room) {
                lab.answer(Resolution::unanswered(&query));
            }
        }
        rig.flood().count_begun(forged);
        assert_eq!(rig.flood().is_flooded(), forged > 0, "{has_room} {forged}");
    }
}
