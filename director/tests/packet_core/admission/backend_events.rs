//! Crosses every event of a backend with every kind of client, in every forwarding mode.
//!
//! Backend 1 is a backup, and serves the clients until the event. The scheduler `first` prefers it wherever it may.

use std::net::SocketAddrV4;

use super::director::*;
use crate::dual_stack::read;

const FROM: SocketAddrV4 = SocketAddrV4::new(CLIENT, 2_000);
const OTHER_PORT: SocketAddrV4 = SocketAddrV4::new(CLIENT, 2_001);
const NEXT_ISN: u32 = 7_000_000;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Event {
    /// The backend fails its check, and has a next hop.
    ClosedPort,
    /// The backend fails its check, and its router still takes its packets.
    OffBehindRouter,
    /// The backend fails its check, and answers no ARP request.
    OffOnSubnet,
    Drain,
    Removal,
    /// The backend is off, and healthy again before the client's next packet.
    Return,
    /// A primary backend takes over from the backup.
    TierChange,
}

const EVENTS: [Event; 7] = [
    Event::ClosedPort,
    Event::OffBehindRouter,
    Event::OffOnSubnet,
    Event::Drain,
    Event::Removal,
    Event::Return,
    Event::TierChange,
];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Client {
    New,
    /// Resets its connection, and connects from the same port.
    Aborting,
    /// Has forgotten its connection, and connects from the same port.
    Rebooted,
    /// Like `Rebooted`, behind a firewall that passes only the segments of the new connection.
    Filtered,
    /// Exchanges packets until the event.
    Busy,
    /// Had its last reply long before the event.
    Quiet,
    /// Never gets a reply.
    OneWay,
    /// Has an open session, and opens another one.
    Persistent,
}

/// The backend of a client's next packet after each of [`EVENTS`]. 0 stands for none.
const EXPECTED: [(Protocol, Client, [u8; 7]); 12] = [
    (Tcp, Client::New, [2, 2, 2, 2, 2, 1, 2]),
    (Tcp, Client::Aborting, [2, 2, 2, 2, 2, 1, 2]),
    // A live backend decides itself whether the old connection is gone.
    (Tcp, Client::Rebooted, [2, 2, 2, 1, 2, 1, 1]),
    (Tcp, Client::Filtered, [2, 2, 2, 1, 2, 1, 1]),
    (Tcp, Client::Busy, [1, 1, 0, 1, 0, 1, 1]),
    (Tcp, Client::Quiet, [1, 1, 0, 1, 0, 1, 1]),
    (Tcp, Client::Persistent, [2, 2, 2, 1, 2, 1, 2]),
    (Udp, Client::New, [2, 2, 2, 2, 2, 1, 2]),
    (Udp, Client::Busy, [2, 2, 2, 1, 2, 1, 2]),
    (Udp, Client::Quiet, [2, 2, 2, 1, 2, 1, 2]),
    (Udp, Client::OneWay, [2, 2, 2, 1, 2, 1, 2]),
    (Udp, Client::Persistent, [2, 2, 2, 1, 2, 1, 2]),
];

fn with_client(kind: (ForwardingMode, Protocol), client: Client) -> Director {
    let mut director = Director::new(kind, &[1, 1], |options| {
        options.scheduler = Scheduler::First;
        options.persistence_ms = (client == Client::Persistent).then_some(600_000);
    });
    director.set_backend(1, |backend| backend.backup = true);
    director.set_backend(2, |backend| backend.backup = true);
    match client {
        Client::New => return director,
        Client::OneWay => assert_eq!(director.open(FROM), Ok(1)),
        _ => {
            // Persistence chooses by a hash among the eligible backends.
            director.set_unhealthy(&[2]);
            assert_eq!(director.connect(FROM), Ok(1));
            director.set_unhealthy(&[]);
        }
    }
    director.lab.advance_ms(5);
    for _ in 0..3 {
        assert_eq!(director.resume(FROM), Ok(1));
    }
    if client == Client::Quiet {
        if kind.1 == Udp && !kind.0.is_direct() {
            director.lab.advance_ms(5);
            director.send(&director.reply(FROM, ACK));
        }
        director.lab.advance_ms(20_000);
    }
    director.lab.advance_ms(5);
    director.sweep();
    director
}

fn happen(director: &mut Director, event: Event) {
    match event {
        Event::ClosedPort => director.set_unhealthy(&[1]),
        Event::OffBehindRouter => {
            director.behind_router.insert(1);
            director.set_unhealthy(&[1]);
        }
        Event::OffOnSubnet => {
            director.unresolved.insert(1);
            director.set_unhealthy(&[1]);
        }
        Event::Drain => director.set_backend(1, |backend| backend.draining = true),
        Event::Removal => {
            director.group().backends.remove("1");
            director.install();
        }
        Event::Return => {
            happen(director, Event::OffOnSubnet);
            director.sweep();
            director.unresolved.clear();
            director.set_unhealthy(&[]);
        }
        Event::TierChange => director.set_backend(2, |backend| backend.backup = false),
    }
    director.lab.advance_ms(1);
}

/// Connects from the old port. The client answers an unexpected ACK with a reset, unless a firewall drops that ACK.
fn reconnect(director: &mut Director, is_filtered: bool) -> Output {
    let syn = director.packet(FROM, SYN, NEXT_ISN, 0);
    director.lab.advance_ms(500);
    let first = director.send(&syn);
    if first.0 != Verdict::Transmit || first.1[..6] != MAC_ROUTER {
        return first;
    }
    let (flags, _, ack) = read(&first.1).tcp;
    assert_eq!(flags, ACK);
    if is_filtered {
        // Early repetitions must not restart the wait.
        for _ in 0..2 {
            director.lab.advance_ms(400);
            assert_eq!(read(&director.send(&syn).1).dst, FROM.into());
        }
        director.lab.advance_ms(200);
    } else {
        director.send(&director.packet(FROM, RST, ack, 0));
    }
    director.send(&syn)
}

fn next_backend(director: &mut Director, client: Client) -> u8 {
    let (verdict, frame) = match client {
        Client::New => director.send(&director.syn(FROM)),
        Client::Persistent => director.send(&director.syn(OTHER_PORT)),
        Client::Aborting => {
            director.send(&director.packet(FROM, RST, ISN + 1, 0));
            director.send(&director.packet(FROM, SYN, NEXT_ISN, 0))
        }
        Client::Rebooted | Client::Filtered => reconnect(director, client == Client::Filtered),
        Client::Busy | Client::Quiet | Client::OneWay => director.send(&director.ack(FROM)),
    };
    match (verdict, &frame[..6]) {
        (Verdict::Transmit, [2, 0, 0, 0, 1, number]) => *number,
        _ => 0,
    }
}

#[test]
fn every_client_follows_every_event_of_its_backend() {
    let mut wrong = Vec::new();
    for mode in MODES {
        for (protocol, client, backends) in EXPECTED {
            for (event, expected) in EVENTS.into_iter().zip(backends) {
                if mode == DsrL2 && event == Event::OffBehindRouter {
                    continue; // This mode needs a neighbour.
                }
                let mut director = with_client((mode, protocol), client);
                happen(&mut director, event);
                let backend = next_backend(&mut director, client);
                if backend != expected {
                    wrong.push(format!("{mode:?} {protocol:?} {client:?} {event:?}: {backend}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn forged_syns_end_no_connection_to_an_unhealthy_backend() {
    for mode in MODES {
        let mut director = with_client((mode, Tcp), Client::Quiet);
        happen(&mut director, Event::ClosedPort);
        for _ in 0..3 {
            let (_, probe) = director.send(&director.packet(FROM, SYN, NEXT_ISN, 0));
            assert_eq!(read(&probe).dst, FROM.into(), "{mode:?}");
            assert_eq!(director.resume(FROM), Ok(1), "the client answers the probe");
            director.lab.advance_ms(2_000);
        }
    }
}

#[test]
fn flow_stays_while_the_other_backend_is_full() {
    for event in [Event::TierChange, Event::ClosedPort] {
        let mut director = with_client((FullNat, Udp), Client::Busy);
        director.set_backend(2, |backend| backend.max_connections = Some(1));
        happen(&mut director, event);
        assert_eq!(director.connect(OTHER_PORT), Ok(2));
        assert_eq!(director.resume(FROM), Ok(1), "{event:?}");
        director.set_backend(2, |backend| backend.max_connections = None);
        assert_eq!(director.resume(FROM), Ok(2));
    }
}

#[test]
fn flow_ends_when_its_listener_loses_the_port() {
    let mut director = with_client((FullNat, Udp), Client::Busy);
    director.listener().port = 5_000;
    director.install();
    assert_eq!(director.resume(FROM), Err(DropReason::NoListener));
}

#[test]
fn flow_follows_its_listeners_settings() {
    let changes: [fn(&mut Director); 3] = [
        |d| d.listener().mode = DsrL2,
        |d| {
            d.set_backend(1, |backend| backend.address.set_port(0));
            d.listener().options.backend_port = Some(5_000);
        },
        |d| {
            let moved = d.group().backends.remove("2").unwrap();
            let backends = [("2".into(), moved)].into();
            let group = Group { id: GroupId(2), spec: GroupSpec::new("next"), backends };
            d.cluster.groups.insert("next".into(), group);
            d.cluster.next.group = 3;
            d.listener().group = "next".into();
        },
    ];
    for (change, expected) in
        changes.into_iter().zip([(1, DsrL2, WEB), (1, FullNat, 5_000), (2, FullNat, WEB)])
    {
        let mut director = with_client((FullNat, Udp), Client::Busy);
        change(&mut director);
        director.install();
        let backend = director.resume(FROM).unwrap();
        let session = director.session(FROM);
        assert_eq!((backend, session.mode, session.reply.src_port), expected);
    }
}

#[test]
fn draining_backend_keeps_a_client_while_it_has_early_sessions() {
    for mode in MODES {
        let mut director = with_client((mode, Tcp), Client::Persistent);
        happen(&mut director, Event::Drain);
        assert_eq!(director.connect(OTHER_PORT), Ok(1), "{mode:?}");
        assert_eq!(director.connect(client(7, 2_000)), Ok(2), "other clients are not affected");
        director.close(FROM);
        director.sweep();
        director.lab.advance_ms(601_000);
        assert_eq!(director.connect(at(CLIENT, 2_002)), Ok(1), "{mode:?}");
        director.close(OTHER_PORT);
        director.sweep();
        assert_eq!(director.connect(at(CLIENT, 2_003)), Ok(2), "{mode:?}");
        assert_eq!(director.resume(at(CLIENT, 2_002)), Ok(1));
    }
}

#[test]
fn drain_in_one_group_of_a_shared_table_keeps_the_client() {
    let mut director = with_client((FullNat, Tcp), Client::Persistent);
    // The second group has the same servers as backends 3 and 4.
    let mut group = Group { id: GroupId(2), ..director.group().clone() };
    for backend in group.backends.values_mut() {
        backend.id.0 += 2;
    }
    director.cluster.groups.insert("tls".into(), group);
    director.cluster.next.group = 3;
    director.cluster.next.backend = 5;
    director.add_listener(443, |listener| {
        listener.group = "tls".into();
        listener.options.persistence_table = Some("main".into());
    });
    director.vip.set_port(443);
    assert_eq!(director.connect(FROM), Ok(1));
    let group = director.cluster.groups.get_mut("tls").unwrap();
    group.backends.get_mut("1").unwrap().spec.draining = true;
    director.install();
    director.sweep();
    assert_eq!(director.connect(OTHER_PORT), Ok(1));
}

#[test]
fn flows_of_a_persistent_client_move_together() {
    for mode in MODES {
        let mut director = with_client((mode, Udp), Client::Persistent);
        assert_eq!(director.connect(OTHER_PORT), Ok(1));
        happen(&mut director, Event::ClosedPort);
        assert_eq!(director.connect(OTHER_PORT), Ok(2));
        director.set_unhealthy(&[]);
        assert_eq!(director.resume(FROM), Ok(2), "{mode:?}");
    }
}
