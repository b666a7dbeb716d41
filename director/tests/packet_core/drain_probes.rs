//! Tests that a dead connection does not delay its backend's drain, even if no director saw the connection end.

use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrTunnel, FullNat};
use holdfast_schema::session::SessionSink;

use super::support::packet::*;
use super::support::*;

fn from_client(flags: u8, seq: u32, ack: u32) -> Vec<u8> {
    Packet::tcp(at(CLIENT, 40_000), at(VIP, WEB), flags, seq, ack).bytes()
}

/// The backend's initial sequence number.
const ISN: u32 = 1 << 30;

/// A director with one replicated connection, and an idle timeout of 300 s.
fn connected(mode: ForwardingMode, is_draining: bool) -> (Lab, Sweeper) {
    let (mut lab, mut cluster) = (Lab::new(), cluster());
    let listener = &mut cluster.listeners.get_mut("web").unwrap().spec;
    (listener.mode, listener.idle_timeout_ms) = (mode, 300_000);
    lab.install(&cluster);
    let syn = lab.sent(&from_client(SYN, 100, 0));
    if !mode.is_direct() {
        let (local, backend) = verified_endpoints(&syn);
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, ISN, 101).bytes());
    }
    lab.sent(&from_client(ACK, 101, ISN + 1));
    lab.table.created(&lab.table.session_of(at(CLIENT, 40_000), at(VIP, WEB)));
    for backend in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
        backend.spec.draining = is_draining;
    }
    lab.tables = tables_of(&cluster).with_dead_since(lab.now_ns / MS, |_| true, None);
    let sweeper = Sweeper::new(&lab.table);
    (lab, sweeper)
}

/// The seconds until the client is probed, if that happens within 100 s.
fn next_probe((lab, sweeper): &mut (Lab, Sweeper)) -> Option<u32> {
    (1..100).find(|_| {
        lab.advance_ms(1_000);
        let (now_ms, mut targets) = (lab.now_ns / MS, Vec::new());
        sweeper.step(&lab.table, &lab.tables, now_ms, &SweepPolicy::STEADY, 64, &mut Vec::new());
        for probe in sweeper.take_probes() {
            lab.core.probe(&lab.tables, lab.now_ns, &probe, &mut |frame, _| {
                targets.push(verified_endpoints(frame.packet()).1);
            });
        }
        targets == [at(CLIENT, 40_000)]
    })
}

#[test]
fn drain_closes_the_session_of_a_departed_client() {
    for mode in [FullNat, Dnat, DsrTunnel] {
        assert_eq!(next_probe(&mut connected(mode, false)), None);
        let mut director = connected(mode, true);
        assert!(next_probe(&mut director) > Some(60), "{mode:?}");
        director.0.sent(&from_client(RST, 101, 0));
        let session = director.0.table.session_of(at(CLIENT, 40_000), at(VIP, WEB));
        assert!(session.flags.closing(), "{mode:?}");
        assert_eq!(next_probe(&mut director), None);
    }
}

#[test]
fn replies_to_probes_do_not_postpone_the_expiry_for_ever() {
    let mut director = connected(DsrTunnel, true);
    let replies = (0..10).map_while(|_| {
        next_probe(&mut director).map(|_| director.0.sent(&from_client(ACK, 101, ISN + 1)))
    });
    assert!((3..=4).contains(&replies.count()));
}
