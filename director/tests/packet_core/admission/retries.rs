//! Tests that a SYN which a backend refuses or ignores is sent to another backend.

use std::collections::BTreeSet;

use etherparse::Icmpv4Type::DestinationUnreachable;
use etherparse::icmpv4::DestUnreachableHeader::{
    FilterProhibited, FragmentationNeeded, Host, Port,
};

use super::director::*;
use crate::dual_stack::read;

fn retrying(backends: usize, retries: u8) -> Director {
    Director::new((FullNat, Tcp), &vec![1; backends], |o| o.retries = Some(retries))
}

/// Answers a forwarded SYN with a reset, as a closed port does.
fn refuse(director: &mut Director, (_, syn): &Output) -> Output {
    let syn = read(syn);
    director.send(&Packet::tcp(v4(syn.dst), v4(syn.src), RST | ACK, 0, syn.tcp.1 + 1))
}

#[test]
fn retried_syn_keeps_options_and_connects() {
    let mut director = retrying(2, 1);
    let from = client(1, 2_000);
    let options = vec![2, 4, 5, 180, 1, 3, 3, 7];
    let syn =
        Packet { l4: L4::Tcp { flags: SYN, seq: ISN, ack: 0, options }, ..director.syn(from) };
    let first = director.send(&syn);
    let second = refuse(&mut director, &first);
    let backend = 3 - destination(&first).unwrap();
    let (src, dst) = verified_endpoints(&second.1);
    let expected = Packet { dst_mac: [2, 0, 0, 0, 1, backend], ..syn.forwarded(src, dst) };
    assert_eq!(second.1, expected.bytes());
    assert_eq!(refuse(&mut director, &first).0, Verdict::Drop(DropReason::ReplyDenied));
    assert_eq!(director.complete(from), Ok(backend));
    assert_eq!(director.count(Count::SynsRetried), 1);
}

#[test]
fn refused_syn_is_retried_by_default() {
    let mut director = Director::new((FullNat, Tcp), &[1, 1], |_| {});
    let first = director.send(&director.syn(client(1, 2_000)));
    let second = refuse(&mut director, &first);
    assert_eq!(destination(&second), Ok(3 - destination(&first).unwrap()));
}

#[test]
fn client_is_reset_after_last_retry_or_backend() {
    use Scheduler::*;
    for (backends, retries, attempts) in [(5, 0, 1), (5, 1, 2), (5, 3, 4), (2, 3, 2), (1, 3, 1)] {
        for scheduler in [Maglev, SourceHash, RoundRobin, LeastConnections, First] {
            let mut director = retrying(backends, retries);
            let from = client(1, 2_000);
            director.set_options(|o| o.scheduler = scheduler);
            let mut output = director.send(&director.syn(from));
            let mut tried = BTreeSet::new();
            for _ in 0..attempts {
                assert!(
                    tried.insert(destination(&output).unwrap()),
                    "{scheduler:?} repeats a backend"
                );
                output = refuse(&mut director, &output);
            }
            let reset = read(&output.1);
            assert_eq!((reset.dst, reset.tcp), (from.into(), (RST | ACK, 0, ISN + 1)));
        }
    }
}

#[test]
fn retry_passes_client_address_once() {
    for method in [ClientAddress::Toa, ClientAddress::ProxyV2] {
        let mut director = retrying(2, 1);
        director.set_options(|o| o.client_address = method);
        let first = director.send(&director.syn(client(1, 2_000)));
        let second = refuse(&mut director, &first);
        assert_eq!(destination(&second).unwrap(), 3 - destination(&first).unwrap());
        assert_eq!((read(&second.1).tcp, &second.1[54..]), (read(&first.1).tcp, &first.1[54..]));
    }
}

#[test]
fn other_resets_cause_no_retry() {
    let mut director = retrying(2, 1);
    let from = client(1, 2_000);
    let backend = director.open(from);
    let reply = director.reply(from, RST | ACK);
    director.send(&Packet::tcp(reply.src, reply.dst, RST | ACK, 7, ISN + 5_000));
    director.send(&director.reply(from, SYN | ACK));
    director.send(&Packet::tcp(reply.src, reply.dst, RST | ACK, BACKEND_ISN + 1, ISN + 1));
    assert_eq!(director.count(Count::SynsRetried), 0);
    assert_eq!(Ok(director.session(from).backend.0 as u8), backend);
}

#[test]
fn retry_is_not_charged_to_rate_limit() {
    let mut director = retrying(2, 1);
    director.set_options(|o| o.max_new_connections = Some(2));
    for host in 0..2 {
        let first = director.send(&director.syn(client(host, 2_000)));
        destination(&refuse(&mut director, &first)).unwrap();
    }
    assert_eq!(director.count(Count::SynsRetried), 2);
}

#[test]
fn new_client_is_bound_to_accepting_backend() {
    let mut director = retrying(3, 1);
    let from = client(1, 2_000);
    director.set_options(|o| o.persistence_ms = Some(60_000));
    let first = director.send(&director.syn(from));
    let backend = destination(&refuse(&mut director, &first));
    assert_eq!(director.complete(from), backend);
    director.lab.tables.confirm_bindings(director.now_ms(), 10, drop);
    assert_eq!(director.open(client(1, 2_001)), backend);
}

#[test]
fn lost_syn_does_not_move_a_client_that_must_keep_its_backend() {
    let persistence = |o: &mut ListenerOptions| o.persistence_ms = Some(60_000);
    let source_hash = |o: &mut ListenerOptions| o.scheduler = Scheduler::SourceHash;
    for option in [persistence, source_hash] {
        let mut director = retrying(2, 1);
        let from = client(1, 2_000);
        director.set_options(option);
        let first = director.open(from);
        director.lab.advance_ms(1_000);
        assert_eq!(director.open(from), first);
    }
}

#[test]
fn only_errors_about_the_syn_cause_retry() {
    let too_big = FragmentationNeeded { next_hop_mtu: 1_300 };
    for (error, seq, retries) in [
        (Port, ISN, true),
        (Host, ISN, true),
        (FilterProhibited, ISN, true),
        (Port, ISN + 1, false),
        (too_big, ISN, false),
    ] {
        let mut director = retrying(2, 1);
        let from = client(1, 2_000);
        let first = director.open(from).unwrap();
        let Packet { src: backend, dst: lip, .. } = director.reply(from, ACK);
        let quote = Packet::tcp(lip, backend, SYN, seq, 0).ip_bytes();
        director.lab.sent(&icmp(
            *backend.ip(),
            *lip.ip(),
            DestinationUnreachable(error),
            &quote[..28],
        ));
        assert_eq!(director.complete(from), Ok(if retries { 3 - first } else { first }));
    }
}

#[test]
fn repeated_syn_leaves_silent_backend() {
    let mut director = retrying(3, 1);
    let from = client(1, 2_000);
    let first = director.open(from).unwrap();
    let late = director.reply(from, SYN | ACK);
    assert_eq!(director.open(from), Ok(first), "a copy from the network is no retransmission");
    director.lab.advance_ms(1_000);
    let second = director.open(from).unwrap();
    assert_ne!(first, second);
    let (verdict, frame) = director.send(&late);
    assert!(verdict != Verdict::Transmit || read(&frame).dst != from.into());
    director.lab.advance_ms(2_000);
    assert_eq!(director.open(from), Ok(second), "no retry is left");
    assert_eq!(director.complete(from), Ok(second));
}

#[test]
fn lost_syn_ack_causes_no_retry() {
    let mut director = retrying(2, 1);
    let from = client(1, 2_000);
    let first = director.open(from);
    director.send(&director.reply(from, SYN | ACK));
    director.lab.advance_ms(1_000);
    assert_eq!(director.open(from), first);
}

#[test]
fn other_director_does_not_retry_a_syn_that_may_have_been_answered() {
    let mut creator = retrying(2, 1);
    let from = client(1, 2_000);
    let first = creator.open(from).unwrap();
    let mut other = creator.peer();
    other.lab.advance_ms(1_000);
    let record = SessionRecord { created_age_ms: 1_000, ..creator.session(from) };
    assert!(other.lab.table.duplicates().learn(&record, other.now_ms()));
    assert_eq!(other.open(from), Ok(first));
    assert_eq!(other.session(from).incarnation, record.incarnation);
}

#[test]
fn duplicate_does_not_prevent_a_retry() {
    let mut creator = retrying(2, 1);
    let from = client(1, 2_000);
    let silent = creator.open(from).unwrap();
    let mut other = creator.peer();
    other.lab.advance_ms(1);
    other.open(from).unwrap();
    creator.lab.table.duplicate_found(&other.session(from));
    creator.lab.advance_ms(1_000);
    assert_eq!(creator.open(from), Ok(3 - silent));
}

#[test]
fn silent_duplicate_does_not_restart_the_retries() {
    let mut first = retrying(3, 2);
    let from = client(1, 2_000);
    let silent = first.open(from).unwrap();
    let mut other = first.peer();
    other.lab.advance_ms(1_000);
    assert_eq!(other.open(from), Ok(silent));
    let own = other.session(from).incarnation;
    other
        .lab
        .table
        .duplicate_found(&SessionRecord { created_age_ms: 1_000, ..first.session(from) });
    assert_eq!(other.session(from).incarnation, own);
}

#[test]
fn retried_session_does_not_yield_to_its_first_attempt() {
    let mut director = Director::new((FullNat, Tcp), &[1, 1], |_| {});
    let from = client(1, 2_000);
    let silent = director.open(from);
    let first = director.session(from);
    director.lab.advance_ms(1_000);
    let second = director.open(from);
    assert_ne!(second, silent);
    director.lab.table.duplicates().handle(&first);
    assert_eq!(director.complete(from), second);
}
