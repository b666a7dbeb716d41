//! Tests session persistence. A *binding* assigns a client to a backend. A director sends a *claim* for a new client to
//! the client's *arbiter*, one of the directors.

use super::director::*;

fn persistent(kind: (ForwardingMode, Protocol)) -> Director {
    Director::new(kind, &[1, 1, 1], |o| {
        (o.scheduler, o.persistence_ms) = (Scheduler::RoundRobin, Some(60_000));
    })
}

#[test]
fn client_keeps_backend_while_group_changes() {
    for kind in all_kinds() {
        let mut director = persistent(kind);
        let connect_all = |director: &mut Director, port| -> Vec<u8> {
            (0..6).map(|host| director.connect(client(host, port)).unwrap()).collect()
        };
        let first = connect_all(&mut director, 2_000);
        assert_eq!(first, [2, 3, 1, 2, 3, 1], "the scheduler places new clients");
        director.add_backend(50);
        director.set_backend(1, |b| b.weight = 0);
        assert_eq!(connect_all(&mut director, 2_001), first, "{kind:?}");
        assert_eq!(
            (director.count(Count::PersistenceHits), director.count(Count::Questions)),
            (6, 6)
        );
    }
}

#[test]
fn bound_client_is_served_when_all_weights_are_zero() {
    let mut director = persistent((FullNat, Tcp));
    let backend = director.connect(client(1, 2_000));
    (1..=3).for_each(|number| director.set_backend(number, |b| b.weight = 0));
    assert_eq!(director.connect(client(1, 2_001)), backend);
    assert_eq!(director.open(client(2, 2_000)), Err(DropReason::NoBackend));
}

/// Invariant: Simultaneous first connections of a client with persistence reach one backend. Also checked by
/// `directors_agree_without_arbiter`.
#[test]
fn simultaneous_first_connections_reach_one_backend() {
    for kind in all_kinds() {
        let one = persistent(kind);
        let mut directors = [one.peer(), one];
        let mut claims = Vec::new();
        for (index, port) in [0, 1].into_iter().cycle().zip(2_000..2_006) {
            let director = &mut directors[index];
            assert_eq!(director.receive(&director.syn(client(1, port))).0, Verdict::Parked);
            claims.push((index, director.query()));
        }
        assert_ne!(claims[0].1.kind, claims[1].1.kind, "the directors propose different backends");
        for (index, claim) in claims {
            let binding = directors[1].grant(&claim).unwrap();
            let director = &mut directors[index];
            director.lab.tables.bindings().unwrap().merge(&binding, director.now_ms());
            let released = director.answer(MissAnswer::Denied { id: claim.id });
            assert_eq!(destination(&released[0]), Ok(3), "{kind:?}");
        }
    }
}

#[test]
fn directors_agree_without_arbiter() {
    for protocol in [Tcp, Udp] {
        let mut one = persistent((FullNat, protocol));
        let mut other = one.peer();
        for host in 0..8 {
            let backends = [(&mut one, 2_000), (&mut other, 2_001)].map(|(director, port)| {
                assert_eq!(director.receive(&director.syn(client(host, port))).0, Verdict::Parked);
                director.lab.advance_ms(100);
                destination(&director.lab.time_out()[0]).unwrap()
            });
            assert_eq!(backends[0], backends[1]);
        }
        assert_eq!(one.count(Count::PlacedUnqueried), 8);
    }
}

#[test]
fn confirmed_binding_applies_on_other_director() {
    for kind in all_kinds() {
        let (mut one, from) = (persistent(kind), client(1, 2_000));
        let mut other = one.peer();
        let backend = one.open(from);
        one.complete(from).unwrap();
        one.lab.tables.confirm_bindings(one.now_ms(), 10, |binding| {
            other.lab.tables.bindings().unwrap().merge(&binding, other.now_ms());
        });
        assert_eq!(destination(&other.receive(&one.syn(client(1, 2_001)))), backend, "{kind:?}");
    }
}

#[test]
fn binding_expires_after_last_connection() {
    let mut director = persistent((FullNat, Tcp));
    for port in 2_000..2_003 {
        assert_eq!(director.connect(client(1, port)), Ok(2));
        director.lab.advance_ms(59_000);
    }
    director.lab.advance_ms(9_000);
    assert_eq!(director.connect(client(1, 2_003)), Ok(3));
}

#[test]
fn unavailable_backend_releases_its_clients() {
    let changes: [fn(&mut Director); 3] = [
        |d| d.set_unhealthy(&[2]),
        |d| d.set_backend(2, |b| b.draining = true),
        |d| {
            d.group().backends.remove("2");
            d.install();
        },
    ];
    for change in changes {
        let mut director = persistent((FullNat, Tcp));
        assert_eq!(director.connect(client(1, 2_000)), Ok(2));
        change(&mut director);
        let next = director.connect(client(1, 2_001)).unwrap();
        assert_ne!(next, 2);
        director.group().backends.values_mut().for_each(|b| b.spec.draining = false);
        director.set_unhealthy(&[]);
        assert_eq!(director.connect(client(1, 2_002)), Ok(next), "the client does not return");
    }
}

#[test]
fn clients_of_one_prefix_share_backend() {
    let mut director = persistent((FullNat, Tcp));
    director.set_options(|o| o.persistence_prefix = Some(24));
    let backends = [1, 255, 256, 2].map(|host| director.connect(client(host, 2_000)).unwrap());
    assert_eq!(backends, [2, 2, 3, 2]);
}

#[test]
fn listeners_share_bindings_only_through_table() {
    let mut director = persistent((FullNat, Tcp));
    // The second group has the same servers as backends 4 to 6.
    let mut group = Group { id: GroupId(2), ..director.group().clone() };
    group.backends.values_mut().for_each(|backend| backend.id.0 += 3);
    director.cluster.groups.insert("tls".into(), group);
    (director.cluster.next.group, director.cluster.next.backend) = (3, 7);
    director.add_listener(81, |l| l.options.persistence_table = Some("main".into()));
    director.add_listener(443, |l| {
        (l.group, l.options.persistence_table) = ("tls".into(), Some("main".into()));
    });
    director.add_listener(82, |_| {});
    director.connect(client(9, 2_000)).unwrap();
    let backends = [80, 81, 443, 80, 82].into_iter().zip(2_000..).map(|(port, from)| {
        director.vip.set_port(port);
        director.connect(client(1, from)).unwrap()
    });
    assert_eq!(backends.collect::<Vec<_>>(), [3, 3, 3, 3, 2]);
}

#[test]
fn flood_of_forged_sources_evicts_no_client() {
    for kind in [(FullNat, Tcp), (DsrL2, Tcp), (FullNat, Udp)] {
        let mut director = persistent(kind);
        let backends: Vec<_> = (0..30).map(|host| director.connect(client(host, 2_000))).collect();
        for host in 1_000..1_000 + 16 * Director::BINDINGS {
            director.open(client(host, 2_000)).unwrap();
            director.lab.tables.confirm_bindings(director.now_ms(), 10, drop);
        }
        director.add_backend(1_000);
        let again: Vec<_> = (0..30).map(|host| director.connect(client(host, 2_001))).collect();
        assert_eq!(again, backends, "{kind:?}");
        if kind.1 == Tcp {
            director.lab.advance_ms(100);
            assert_eq!(director.connect(client(31, 2_000)), Ok(4));
            director.set_backend(4, |b| b.weight = 0);
            assert_eq!(
                director.connect(client(31, 2_001)),
                Ok(4),
                "a new client displaces a forged one"
            );
        }
    }
}

#[test]
fn bound_client_exceeds_backend_limit() {
    let mut director = persistent((FullNat, Tcp));
    director.set_backend(2, |b| b.max_connections = Some(1));
    (2_000..2_003).for_each(|port| assert_eq!(director.connect(client(1, port)), Ok(2)));
    assert_eq!(director.shares(6)[1], 0);
}

#[test]
fn persistent_client_keeps_its_lip() {
    let mut director = persistent((FullNat, Tcp));
    let mut lip = |host, port| {
        director.connect(client(host, port)).unwrap();
        director.session(client(host, port)).reply.dst
    };
    let first: Vec<_> = (0..15).map(|host| lip(host, 2_000)).collect();
    assert_eq!(Vec::from_iter((0..15).map(|host| lip(host, 2_001))), first);
    assert!(first.iter().any(|lip| *lip != first[0]), "the clients use both LIPs");
}
