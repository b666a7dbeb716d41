//! Tests each scheduler in every forwarding mode, for TCP and UDP.

use std::collections::BTreeSet;

use super::director::*;

const SCHEDULERS: [Scheduler; 4] =
    [Scheduler::Maglev, Scheduler::SourceHash, Scheduler::RoundRobin, Scheduler::LeastConnections];

#[test]
fn counting_schedulers_give_exact_weighted_shares() {
    for kind in all_kinds() {
        for scheduler in [Scheduler::RoundRobin, Scheduler::LeastConnections] {
            let mut director = Director::new(kind, &[10, 20, 0, 30], |o| o.scheduler = scheduler);
            assert_eq!(director.shares(60), [10, 20, 0, 30], "{kind:?} {scheduler:?}");
            assert_eq!(director.count(Count::PlacedUnqueried), 0);
        }
    }
}

#[test]
fn hashing_schedulers_follow_weights_without_queries() {
    for kind in all_kinds() {
        for scheduler in [Scheduler::Maglev, Scheduler::SourceHash] {
            let mut director = Director::new(kind, &[10, 0, 30], |o| o.scheduler = scheduler);
            let shares = director.shares(200);
            assert!(
                (30..=70).contains(&shares[0]) && shares[1] == 0,
                "{kind:?} {scheduler:?} {shares:?}"
            );
            assert_eq!(director.count(Count::Questions), 0);
        }
    }
}

#[test]
fn source_hash_ignores_port_and_director() {
    for kind in all_kinds() {
        let mut one = Director::new(kind, &[1, 1, 1], |o| o.scheduler = Scheduler::SourceHash);
        let mut other = one.peer();
        for host in 0..10 {
            let backend = one.connect(client(host, 2_000));
            assert_eq!(one.connect(client(host, 2_001)), backend, "{kind:?}");
            assert_eq!(other.connect(client(host, 2_002)), backend, "{kind:?}");
        }
        one.set_options(|o| o.scheduler = Scheduler::Maglev);
        let used: BTreeSet<_> =
            (3_000..3_030).map(|port| one.open(client(0, port)).unwrap()).collect();
        assert_eq!(used.len(), 3, "maglev spreads one client's connections");
    }
}

#[test]
fn rotation_continues_across_table_rebuilds() {
    let mut director =
        Director::new((FullNat, Tcp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
    let mut used = BTreeSet::new();
    for host in 0..3 {
        used.insert(director.connect(client(host, 2_000)).unwrap());
        director.install();
    }
    assert_eq!(used.len(), 3);
}

#[test]
fn least_connections_fills_new_backend_first() {
    for kind in all_kinds() {
        let mut director =
            Director::new(kind, &[1, 1], |o| o.scheduler = Scheduler::LeastConnections);
        assert_eq!(director.shares(20), [10, 10]);
        director.add_backend(1);
        assert_eq!(director.shares(13), [1, 1, 11], "{kind:?}");
    }
}

#[test]
fn least_connections_ignores_closed_sessions() {
    for mode in MODES {
        let mut director =
            Director::new((mode, Tcp), &[1, 1], |o| o.scheduler = Scheduler::LeastConnections);
        let clients = (0..10).map(|host| client(host, 2_000));
        let on_first: Vec<_> = clients.filter(|from| director.connect(*from) == Ok(1)).collect();
        for from in on_first {
            director.close(from);
        }
        assert_eq!(director.shares(5), [5, 0], "{mode:?}");
    }
}

#[test]
fn short_connections_follow_weights_beside_busy_backend() {
    let mut director =
        Director::new((FullNat, Tcp), &[60], |o| o.scheduler = Scheduler::LeastConnections);
    assert_eq!(director.shares(1), [1]);
    for weight in [10, 30] {
        director.add_backend(weight);
    }
    let mut shares = [0; 3];
    for from in (0..400).map(|host| client(host, 3_000)) {
        shares[usize::from(director.connect(from).unwrap()) - 1] += 1;
        director.close(from);
    }
    assert!(shares[0] == 0 && (75..=125).contains(&shares[1]), "{shares:?}");
}

#[test]
fn least_connections_counts_other_directors_sessions() {
    for replicated in [false, true] {
        let mut one =
            Director::new((FullNat, Tcp), &[1], |o| o.scheduler = Scheduler::LeastConnections);
        let mut other = one.peer();
        (0..6).for_each(|host| assert_eq!(one.connect(client(host, 2_000)), Ok(1)));
        one.report_to(&mut other);
        if replicated {
            for record in (0..6).map(|host| one.session(client(host, 2_000))).collect::<Vec<_>>() {
                for director in [&one, &other].iter() {
                    director.lab.table.created(&record);
                }
            }
            one.report_to(&mut other);
        }
        other.add_backend(1);
        assert_eq!(other.shares(8), [1, 7], "each session counts once; replicated: {replicated}");
    }
}

#[test]
fn changing_scheduler_or_weight_moves_no_session() {
    for kind in all_kinds() {
        let mut director = Director::new(kind, &[1, 1, 1], |_| {});
        let mut sessions = Vec::new();
        for (scheduler, round) in SCHEDULERS.into_iter().cycle().zip(0..5) {
            director.set_options(|o| o.scheduler = scheduler);
            (1..=3)
                .for_each(|n| director.set_backend(n, |b| b.weight = (u16::from(n) + round) % 3));
            for (from, backend) in &sessions {
                assert_eq!(director.resume(*from), *backend, "{kind:?} {scheduler:?}");
            }
            let clients = (0..6).map(|host| client(host, 2_000 + round));
            sessions.extend(clients.map(|from| (from, Ok(director.connect(from).unwrap()))));
        }
    }
}

#[test]
fn moved_udp_flow_keeps_its_backend() {
    for mode in MODES {
        let mut one =
            Director::new((mode, Udp), &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
        let mut other = one.peer();
        let from = client(1, 2_000);
        let backend = one.connect(from);
        assert_eq!(destination(&other.send_asking(&one, &one.ack(from))), backend, "{mode:?}");
        assert_eq!(other.count(Count::SessionsOpenedUdp), 0);
    }
}
