//! Tests how packets update their session's state, and how SYNs on existing sessions are handled.
//!
//! A `Lab` is one director's packet core and tables, in memory and without I/O. When a packet's session is unknown, the
//! director parks (holds) the packet and queries the other directors. A denial is their authoritative answer that no
//! such session exists.

use holdfast_director::core::{CoreConfig, Count, DropReason, MissAnswer, Verdict};
use holdfast_director::session::{Lookup, Side};
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    CLOSE_LINGER_MS, SessionFlags as F, SessionSink, TIME_WAIT_LINGER_MS,
};

use super::full_nat::{open, open_answered};
use super::misses::send_and_deny;
use super::support::packet::*;
use super::support::*;

fn flags(all: &[F]) -> u16 {
    all.iter().fold(F::default(), |sum, f| sum.with(*f)).0
}

#[test]
fn state_is_tracked_from_syn_to_last_fin() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_000);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    let mut expected = vec![F::CLIENT_OPENED];
    let state = |lab: &Lab| lab.table.session_of(client, vip).flags.0;
    assert_eq!(state(&lab), flags(&expected));
    assert_eq!(lab.table.stats().half_open, 1);
    for (down, bits, seq, ack, payload, new_flags) in [
        (true, SYN | ACK, 500, 101, 0, &[F::BACKEND_ANSWERED][..]),
        (false, ACK, 101, 501, 0, &[F::ESTABLISHED]),
        (false, ACK | PSH, 101, 501, 10, &[]),
        (true, ACK, 501, 111, 0, &[]),
        (true, ACK | FIN, 501, 111, 4, &[F::BACKEND_FIN, F::BACKEND_CLOSED_FIRST]),
        (false, ACK, 111, 506, 0, &[]),
        (false, ACK | FIN, 111, 506, 0, &[F::CLIENT_FIN]),
        (true, ACK, 506, 112, 0, &[]),
    ] {
        let (src, dst) = if down { (backend, local) } else { (client, vip) };
        lab.advance_ms(10);
        lab.sent(&Packet::tcp(src, dst, bits, seq, ack).payload(&vec![1; payload]).bytes());
        expected.extend_from_slice(new_flags);
        assert_eq!(state(&lab), flags(&expected));
        let record = lab.table.session_of(client, vip);
        let seen = if down { record.backend_seen } else { record.client };
        let length = payload as u32 + u32::from(bits & SYN != 0) + u32::from(bits & FIN != 0);
        assert_eq!((seen.age_ms, seen.seq, seen.ack), (0, seq + length, ack));
    }
    assert_eq!(lab.table.stats().half_open, 0);
    assert_eq!(lab.table.session_of(client, vip).flags.state_name(), "closed");
}

/// An attacker can send a RST with the right addresses and ports. The director therefore validates the sequence number
/// of a RST, as a TCP endpoint does.
#[test]
fn blind_reset_is_forwarded_but_keeps_session_open() {
    for from_backend in [false, true] {
        let mut lab = Lab::new();
        let client = at(CLIENT, 43_010);
        let vip = at(VIP, WEB);
        let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
        lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
        let before = lab.table.session_of(client, vip);
        let (src, dst, to_src, to_dst) = if from_backend {
            (backend, local, vip, client)
        } else {
            (client, vip, local, backend)
        };
        lab.advance_ms(50);
        // Repeat the reset, because the first one must not update the sender's recorded sequence number.
        for seq in [7_000, 7_000, 7_001] {
            let blind = Packet::tcp(src, dst, RST, seq, 0);
            assert_eq!(lab.sent(&blind.bytes()), blind.forwarded(to_src, to_dst).bytes());
        }
        let after = lab.table.session_of(client, vip);
        assert_eq!(after.flags.0, before.flags.0, "the session stays open");
        assert_eq!((after.client.seq, after.backend_seen.seq), (101, 501));
        assert_eq!(lab.counters().count(Count::ResetsUnbelieved), 3);
        let genuine = Packet::tcp(src, dst, RST, if from_backend { 501 } else { 101 }, 0);
        assert_eq!(lab.sent(&genuine.bytes()), genuine.forwarded(to_src, to_dst).bytes());
        assert!(lab.table.session_of(client, vip).flags.has(F::RESET));
    }
}

#[test]
fn backend_reset_for_another_connection_is_dropped() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_011);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    let reset = Packet::tcp(backend, local, RST, 1 << 30, 0);
    assert_eq!(lab.process_one(&reset.bytes()).0, Verdict::Drop(DropReason::OtherBackend));
    assert_eq!(lab.table.session_of(client, vip).flags.state_name(), "established");
}

/// The last ACK of the previous connection with these ports was lost, so the backend retransmits its FIN.
#[test]
fn previous_connections_fin_does_not_close_a_half_open_session() {
    for old_ack in [50, 1 << 30] {
        let mut lab = Lab::new();
        let client = at(CLIENT, 43_013);
        let vip = at(VIP, WEB);
        let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
        lab.process_one(&Packet::tcp(backend, local, ACK | FIN, 400, old_ack).bytes());
        for query in lab.take_queries() {
            lab.answer(MissAnswer::Unknown { id: query.id });
        }
        lab.sent(&Packet::tcp(client, vip, RST, old_ack, 0).bytes());
        assert_eq!(lab.table.session_of(client, vip).flags.state_name(), "half-open");
        lab.sent(&Packet::tcp(client, vip, SYN, 100, 0).bytes());
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
        lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
        assert_eq!(lab.table.session_of(client, vip).flags.state_name(), "established");
    }
}

#[test]
fn retransmission_after_both_fins_prolongs_linger() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_012);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK | FIN, 101, 501).bytes());
    let data = |bits, seq| Packet::tcp(backend, local, bits, seq, 102).payload(&[1; 10]).bytes();
    lab.sent(&data(ACK, 501));
    lab.sent(&data(ACK | FIN, 511));
    assert_eq!(lab.table.session_of(client, vip).idle_limit_ms(), CLOSE_LINGER_MS);
    lab.sent(&data(ACK, 501));
    assert_eq!(lab.table.session_of(client, vip).idle_limit_ms(), TIME_WAIT_LINGER_MS);
}

#[test]
fn reply_or_second_datagram_establishes_a_flow() {
    for is_answered in [true, false] {
        let mut lab = Lab::new();
        let client = at(CLIENT, 43_001);
        let vip = at(VIP, DNS);
        let (local, backend) = open(&mut lab, &Packet::udp(client, vip));
        assert!(!lab.table.session_of(client, vip).flags.established());
        let next = if is_answered { Packet::udp(backend, local) } else { Packet::udp(client, vip) };
        lab.sent(&next.bytes());
        assert!(lab.table.session_of(client, vip).flags.established());
    }
}

#[test]
fn a_retransmitted_syn_reuses_its_session() {
    let mut lab = Lab::without_retries();
    let client = at(CLIENT, 43_002);
    let vip = at(VIP, WEB);
    let syn = Packet::tcp(client, vip, SYN, 100, 0);
    let (local, backend) = open(&mut lab, &syn);
    let again = Packet { id: 0x9999, ..syn.clone() };
    assert_eq!(lab.sent(&again.bytes()), again.forwarded(local, backend).bytes());
    // The SYN reuses the session even after the backend has refused the connection, because a retransmitted SYN belongs
    // to the same connection attempt.
    lab.sent(&Packet::tcp(backend, local, RST | ACK, 0, 101).bytes());
    assert_eq!(lab.sent(&again.bytes()), again.forwarded(local, backend).bytes());
    assert_eq!(lab.table.stats().opened, 1);
}

#[test]
fn a_syn_on_a_live_session_passes_through() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_003);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    let syn = Packet::tcp(client, vip, SYN, 90_000, 0);
    assert_eq!(lab.sent(&syn.bytes()), syn.forwarded(local, backend).bytes());
    // The challenge ACK goes back to the client.
    let challenge = Packet::tcp(backend, local, ACK, 501, 101);
    assert_eq!(lab.sent(&challenge.bytes()), challenge.forwarded(vip, client).bytes());
    assert_eq!(lab.table.stats().opened, 1);
}

/// The director picks a source port that an older connection used. Only the backend still has state for that older
/// connection.
#[test]
fn resetting_an_older_backend_connection_keeps_the_new_session() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_013);
    let vip = at(VIP, WEB);
    let syn = Packet::tcp(client, vip, SYN, 100, 0);
    let (local, backend) = open(&mut lab, &syn);
    let challenge = Packet::tcp(backend, local, ACK, 7_000, 9_000);
    let reset = Packet::tcp(client, vip, RST, 9_000, 0);
    let syn_ack = Packet::tcp(backend, local, SYN | ACK, 500, 101);
    let ack = Packet::tcp(client, vip, ACK, 101, 501);
    lab.sent(&challenge.bytes());
    for packet in [&reset, &syn] {
        assert_eq!(lab.sent(&packet.bytes()), packet.forwarded(local, backend).bytes());
    }
    lab.sent(&syn_ack.bytes());
    lab.sent(&ack.bytes());
    let flags = lab.table.session_of(client, vip).flags;
    assert!(flags.established() && !flags.closing());
}

#[test]
fn syn_on_closing_session_opens_new_session() {
    for reset in [false, true] {
        let mut lab = Lab::new();
        let client = at(CLIENT, 43_004);
        let vip = at(VIP, WEB);
        let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
        lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
        if reset {
            lab.sent(&Packet::tcp(client, vip, RST, 101, 0).bytes());
        } else {
            lab.sent(&Packet::tcp(backend, local, FIN | ACK, 501, 101).bytes());
            lab.sent(&Packet::tcp(client, vip, FIN | ACK, 101, 502).bytes());
        }
        let old = lab.table.session_of(client, vip).incarnation;
        // A late copy of the old connection's SYN does not open a new session.
        let late = Packet::tcp(client, vip, SYN, 100, 0);
        assert_eq!(lab.sent(&late.bytes()), late.forwarded(local, backend).bytes());

        let (new_local, new_backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 7_000, 0));
        assert_ne!(new_local, local, "the old port may be in TIME_WAIT at the backend");
        assert_eq!(new_backend, backend, "the same flow hashes to the same backend");
        let new = lab.table.session_of(client, vip);
        assert!(new.incarnation > old && new.incarnation.isn == 7_000);
        assert_eq!(new.flags.0, F::CLIENT_OPENED.0);
        assert_eq!(lab.counters().count(Count::SessionsReplaced), 1);
        // Both directions of the new session work.
        let down = Packet::tcp(new_backend, new_local, SYN | ACK, 1, 7_001);
        assert_eq!(lab.sent(&down.bytes()), down.forwarded(vip, client).bytes());
        let up = Packet::tcp(client, vip, ACK, 7_001, 2);
        assert_eq!(lab.sent(&up.bytes()), up.forwarded(new_local, new_backend).bytes());
    }
}

/// A director with a stale record forwards a new SYN from the old session's local port. The SYN's retransmission opens
/// a new session on this director before the backend's reply to the first copy arrives.
#[test]
fn replaced_session_drops_syn_ack_of_new_connection() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_012);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    let fin = Packet::tcp(backend, local, FIN | ACK, 501, 101);
    lab.sent(&fin.bytes());
    lab.sent(&Packet::tcp(client, vip, FIN | ACK, 101, 502).bytes());
    let (new_local, new_backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 7_000, 0));
    assert_ne!(new_local, local);

    let stray = Packet::tcp(backend, local, SYN | ACK, 90_000, 7_001);
    assert_eq!(lab.process_one(&stray.bytes()).0, Verdict::Drop(DropReason::OtherBackend));
    // The old connection's segments and the new session's SYN-ACK still reach the client.
    for packet in [fin, Packet::tcp(new_backend, new_local, SYN | ACK, 1, 7_001)] {
        assert_eq!(lab.sent(&packet.bytes()), packet.forwarded(vip, client).bytes());
    }
}

/// With TCP Fast Open, a data segment can directly follow the SYN that opens the session.
#[test]
fn data_after_a_reopening_syn_uses_the_new_session() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_011);
    let vip = at(VIP, WEB);
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    lab.sent(&Packet::tcp(client, vip, RST, 101, 0).bytes());
    let syn = Packet::tcp(client, vip, SYN, 7_000, 0);
    let data = Packet::tcp(client, vip, PSH, 7_001, 0).payload(b"early");
    let out = lab.batch(&[syn.bytes(), data.bytes()]);
    let (new_local, new_backend) = verified_endpoints(&out[0].1);
    assert_ne!(new_local, local);
    assert_eq!(out[1], (Verdict::Transmit, data.forwarded(new_local, new_backend).bytes()));
}

/// Invariant: On every director, a session's packets go to its original backend, regardless of the scheduler, weights,
/// health and draining. The exceptions are forced removal and the rules for leaving a backend, also for UDP. Also
/// checked by `sessions_of_a_removed_backend_become_unknown`, `changing_scheduler_or_weight_moves_no_session`,
/// `remote_records_of_removed_backend_are_rejected`, `slot_is_not_reused_while_a_worker_holds_it` and the loom models.
#[test]
fn sessions_keep_their_backend_when_the_tables_change() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_005);
    let vip = at(VIP, WEB);
    let (local, backend) = open_answered(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0), 500);
    let name = backend.ip().to_string();
    let assert_same_backend = |lab: &mut Lab| {
        let up = Packet::tcp(client, vip, ACK, 101, 501);
        assert_eq!(lab.sent(&up.bytes()), up.forwarded(local, backend).bytes());
        let down = Packet::tcp(backend, local, ACK, 501, 101);
        assert_eq!(lab.sent(&down.bytes()), down.forwarded(vip, client).bytes());
    };
    let web = |cluster: &mut ClusterState, change: &dyn Fn(&mut Backend)| {
        let group = cluster.groups.get_mut("web").expect("the group of the listener");
        change(group.backends.get_mut(&name).expect("the backend of the session"));
    };
    let mut cluster = cluster();
    // The backend gets a lower weight than the others, then weight 0, and is then drained.
    for (weight, draining) in [(1, false), (0, false), (0, true), (1, true)] {
        web(&mut cluster, &|backend| {
            (backend.spec.weight, backend.spec.draining) = (weight, draining);
        });
        for other in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
            if other.spec.name != name {
                other.spec.weight = 100;
            }
        }
        lab.install(&cluster);
        assert_same_backend(&mut lab);
    }
    // Other backends are added and removed, and other listeners are removed.
    cluster.next.backend += 1;
    let mut new = cluster.groups["web"].backends[&name].clone();
    new.id = BackendId(cluster.next.backend - 1);
    new.spec.name = "new".into();
    new.spec.address = "10.1.0.4:8080".parse().unwrap();
    cluster.groups.get_mut("web").unwrap().backends.insert("new".into(), new);
    lab.install(&cluster);
    assert_same_backend(&mut lab);
    cluster.groups.get_mut("web").unwrap().backends.retain(|other, _| *other == name);
    cluster.groups.retain(|group, _| group == "web");
    cluster.listeners.retain(|listener, _| listener == "web");
    lab.install(&cluster);
    assert_same_backend(&mut lab);
    // All backends become unhealthy, including the backend of the session.
    lab.tables = ForwardingTables::build(&cluster, ME, &|_| false, next_hops(), None);
    lab.table.removal().configure(lab.tables.configured());
    assert_same_backend(&mut lab);
    assert_eq!(lab.table.stats().removed, 0);
    // Removing the backend ends its session.
    cluster.groups.get_mut("web").unwrap().backends.clear();
    lab.install(&cluster);
    assert_eq!((lab.table.sessions(), lab.table.stats().removed), (0, 1));
    let down = Packet::tcp(backend, local, ACK, 501, 101);
    assert_eq!(lab.process_one(&down.bytes()).0, Verdict::Parked, "the session is now unknown");
}

/// After a backend's forced removal, the packets of its sessions are treated as those of unknown sessions.
#[test]
fn sessions_of_a_removed_backend_become_unknown() {
    let mut lab = Lab::new();
    let web = at(VIP, WEB);
    let dns = at(VIP, DNS);
    let client = |n: u16| at(CLIENT, 43_100 + n);
    // Open UDP flows until one has the same backend as the TCP connection.
    let (local, backend) = open(&mut lab, &Packet::tcp(client(0), web, SYN, 100, 0));
    let datagram = (1..200)
        .map(|n| Packet::udp(client(n), dns))
        .find(|packet| open(&mut lab, packet).1 == backend)
        .expect("a flow that is scheduled to this backend");
    let record = lab.table.session_of(client(0), web);
    let mut cluster = cluster();
    cluster.groups.get_mut("web").unwrap().backends.remove(&backend.ip().to_string()).unwrap();
    lab.install(&cluster);
    // All directors deny that the session exists, so the listener's `unknown-session` policy applies to the client's
    // segments.
    let up = Packet::tcp(client(0), web, ACK, 101, 501);
    assert_eq!(lab.process_one(&up.bytes()).0, Verdict::Parked);
    // A director with an older configuration answers with the session's record. That answer does not restore the
    // session, and does not count as a denial either.
    let query = lab.take_queries()[0];
    let answer = MissAnswer::Found { id: query.id, record: record.clone() };
    assert_eq!(lab.answer(answer), []);
    lab.table.created(&record);
    assert_eq!(lab.core.parked(), 1, "the packet is parked again");
    lab.advance_ms(5);
    let query = lab.take_queries()[0];
    let released = lab.answer(MissAnswer::Denied { id: query.id });
    assert_eq!(released, [(Verdict::Drop(DropReason::DeniedOnce), up.bytes())]);
    lab.advance_ms(200);
    let released = send_and_deny(&mut lab, &up.bytes());
    let reset = Packet {
        src_mac: MAC_ME,
        dst_mac: MAC_ROUTER,
        ttl: 64,
        id: 0,
        window: 0,
        ..Packet::tcp(web, client(0), RST, 501, 0)
    };
    assert_eq!(released, [(Verdict::Transmit, reset.bytes())]);
    // A datagram opens a new session with another backend.
    let (_, other) = open(&mut lab, &datagram);
    assert_ne!(other, backend);
    // The removed backend's packets are dropped.
    let down = Packet::tcp(backend, local, ACK, 501, 101).bytes();
    assert_eq!(lab.process_one(&down).0, Verdict::Parked);
    let query = lab.take_queries()[0];
    let released = lab.answer(MissAnswer::Denied { id: query.id });
    assert_eq!(released, [(Verdict::Drop(DropReason::ReplyDenied), down)]);
    // A new connection of the client works at once.
    let (_, other) = open(&mut lab, &Packet::tcp(client(0), web, SYN, 7_000, 0));
    assert_ne!(other, backend);
}

/// The session table already has the new configuration, but the worker still has the old forwarding tables. The SYN
/// therefore waits until the worker has the new tables.
#[test]
fn syn_for_just_removed_backend_gets_another_backend() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_012);
    let vip = at(VIP, WEB);
    let syn = Packet::tcp(client, vip, SYN, 100, 0);
    let first = lab.tables.listener(&(*vip.ip()).into(), WEB, Protocol::Tcp).unwrap();
    let first = lab.tables.schedule(first, &(*client.ip()).into(), client.port()).unwrap();
    let first_ip = first.addr.to_ip().to_string();
    let mut cluster = cluster();
    cluster.groups.get_mut("web").unwrap().backends.retain(|_, backend| backend.id != first.id);
    let newer = tables_of(&cluster);
    lab.table.removal().configure(newer.configured());
    assert_eq!(lab.process_one(&syn.bytes()).0, Verdict::Parked);
    assert_eq!(lab.table.sessions(), 0);
    lab.tables = newer;
    lab.advance_ms(1);
    let released = lab.poll();
    assert_eq!(released.len(), 1);
    let (local, backend) = verified_endpoints(&released[0].1);
    assert_ne!(backend.ip().to_string(), first_ip);
    assert_eq!(released[0], (Verdict::Transmit, syn.forwarded(local, backend).bytes()));
    // If the listener is removed while the worker still has the old tables, the SYN is dropped.
    cluster.listeners.remove("web");
    let newer = tables_of(&cluster);
    lab.table.removal().configure(newer.configured());
    let syn = Packet::tcp(at(CLIENT, 43_013), vip, SYN, 100, 0).bytes();
    assert_eq!(lab.process_one(&syn).0, Verdict::Parked);
    lab.tables = newer;
    lab.advance_ms(1);
    assert_eq!(lab.poll(), [(Verdict::Drop(DropReason::NoListener), syn)]);
}

#[test]
fn session_timestamps_are_unix_time() {
    let config =
        CoreConfig { unix_ms_at_zero: 1_700_000_000_000, ..CoreConfig::for_workers(10, 1) };
    let mut lab = Lab::with_config(10, config);
    let client = at(CLIENT, 43_006);
    let vip = at(VIP, DNS);
    open(&mut lab, &Packet::udp(client, vip));
    let stamp = lab.table.session_of(client, vip).incarnation.stamp;
    assert_eq!(stamp, 1_700_000_000_000 + START / MS);
}

#[test]
fn a_session_freed_by_another_thread_is_not_used_again() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_007);
    let vip = at(VIP, WEB);
    open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    let key = FlowKey::new(Protocol::Tcp, client.into(), vip.into());
    let Lookup::Found(slot, Side::Client) = lab.table.lookup(&key) else {
        panic!("the session was not found")
    };
    assert!(lab.table.removal().remove(slot, &key));
    let up = Packet::tcp(client, vip, ACK, 101, 501);
    assert_eq!(lab.process_one(&up.bytes()).0, Verdict::Parked, "the session is now unknown");
}

/// A sender may leave the checksum to a network device that the packet never passes, for example between virtual
/// machines on one hypervisor. If the director forwarded such a packet, the backend would drop it, and the operator
/// could not see why.
#[test]
fn bad_checksum_is_counted_and_opens_no_session() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 43_020);
    let vip = at(VIP, WEB);
    for (packet, checksum_at) in [
        (Packet::tcp(client, vip, SYN, 100, 0), 14 + 20 + 16),
        (Packet::udp(client, at(VIP, DNS)).payload(b"odd"), 14 + 20 + 6),
    ] {
        let mut frame = packet.bytes();
        frame[checksum_at] ^= 1;
        assert_eq!(lab.process_one(&frame).0, Verdict::Drop(DropReason::TransportChecksum));
        assert_eq!(lab.table.stats().half_open, 0);
        assert_eq!(lab.process_one(&packet.bytes()).0, Verdict::Transmit);
        lab = Lab::new();
    }
}
