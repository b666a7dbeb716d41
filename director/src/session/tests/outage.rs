//! Tests open sessions that time out while there is no quorum.

use super::sweep::{Bench, NO_QUORUM, STEADY};
use super::*;
use crate::load::Counted;

const IDLE: u64 = 900_000;

/// Runs a pass every second for ten seconds. Returns, for each probe, whether its session has expired.
fn probes_from(bench: &mut Bench, first_ms: u64) -> Vec<bool> {
    let mut probes = Vec::new();
    for second in 0..10 {
        assert_eq!(bench.pass(first_ms + second * 1_000, NO_QUORUM), []);
        probes.extend(bench.sweeper.take_probes().map(|probe| probe.is_for_expiry()));
    }
    probes
}

fn counted(bench: &Bench) -> u32 {
    bench.table.load().backend_sessions(BackendId(1), Counted::Open)
}

#[test]
fn only_new_udp_flows_expire_during_an_outage() {
    let mut bench = Bench::new();
    bench.pass(0, NO_QUORUM);
    bench.open(1, established(), 1);
    let mut flow = new_session(2, 2, established());
    (flow.key.protocol, flow.reply.protocol) = (Protocol::Udp, Protocol::Udp);
    bench.table.opener().open(flow, 1).unwrap();
    bench.pass(IDLE, NO_QUORUM);
    assert_eq!(counted(&bench), 2);
    assert_eq!(probes_from(&mut bench, IDLE + 1), [false; 3]);
    assert_eq!((bench.table.sessions(), counted(&bench)), (1, 0), "the connection is overdue");
}

#[test]
fn older_session_is_probed_and_kept_uncounted() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    for at_ms in [2 * IDLE, 4 * IDLE] {
        assert_eq!(probes_from(&mut bench, at_ms), [false; 3]);
        assert_eq!((bench.table.sessions(), counted(&bench)), (1, 0));
        bench.table.session(slot).touch(Side::Client, at_ms + 10_000, 1, 1);
        assert!(probes_from(&mut bench, at_ms + 10_000).is_empty());
        assert_eq!(counted(&bench), 1);
    }
    probes_from(&mut bench, 6 * IDLE);
    bench.pass(7 * IDLE, STEADY);
    assert_eq!(counted(&bench), 1, "the store decides again");
}

#[test]
fn replicated_session_yields_only_on_a_serving_director() {
    for is_serving in [true, false] {
        let mut bench = Bench::new();
        bench.replicated(1);
        for n in 2..250 {
            let now_ms = u64::from(n) * 5_000;
            if is_serving {
                bench
                    .table
                    .opener()
                    .open(
                        NewSession {
                            idle_timeout_ms: 9_000_000,
                            ..new_session(n, n, established())
                        },
                        now_ms,
                    )
                    .unwrap();
            }
            bench.pass(now_ms, NO_QUORUM);
        }
        for n in (2..250).filter(|_| !is_serving) {
            bench.open(n, established(), 1_250_000);
        }
        probes_from(&mut bench, 1_250_000);
        assert_eq!(lookup_slot(&bench.table, &key(1)).is_none(), is_serving);
        assert!(!bench.sweeper.take_resync());
        bench.pass(1_260_000, STEADY);
        assert_eq!(bench.sweeper.take_resync(), is_serving);
    }
}
