//! Tests sealed datagrams.

use std::net::{Ipv6Addr, UdpSocket};
use std::sync::atomic::Ordering;

use super::*;
use crate::codec::datagram::MAX_FRAME_BYTES;

/// Repeats a frame of the largest size until its reply arrives.
async fn exchange(from: &Node, to: &Node) {
    let mut frame = [rand::random::<u8>(); MAX_FRAME_BYTES];
    frame[..3].copy_from_slice(b"ask");
    let reply = (to.info.id, frame[3..].to_vec());
    wait_until("the reply", || {
        from.network.send_datagram(to.info.id, Reader::Witness(0), &frame);
        from.recorder.datagrams.lock().contains(&reply)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagrams_are_answered_in_both_families() {
    let addresses = [LOOPBACK, SocketAddr::from((Ipv6Addr::LOCALHOST, 0))];
    for listen in addresses.into_iter().filter(|at| at.is_ipv4() || UdpSocket::bind(at).is_ok()) {
        let ca = TestCa::new();
        let [a, b] =
            [1, 2].map(|n| Node::start_with(ca.identity(n), listen, Recorder::new(), |_| {}));
        introduce(&[&a, &b]);
        exchange(&a, &b).await;
        exchange(&b, &a).await;
        b.network.start_readers(1).unwrap();
        exchange(&a, &b).await;
        exchange(&b, &a).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_datagram_reaches_its_reader() {
    let (_ca, nodes) = connected(2).await;
    let (owner, witness) = (&nodes[0].network, &nodes[1]);
    owner.start_readers(4).unwrap();
    witness.network.start_readers(2).unwrap();
    let cases = [
        (0, Reader::Witness(0), "hf-witness-0"),
        (1, Reader::Witness(1), "hf-witness-1"),
        (2, Reader::Witness(2), "hf-witness-0"),
        (3, Reader::Transport, "hf-peers"),
    ];
    for (worker, reader, thread) in cases {
        let mut answer = None;
        wait_until("the worker's reply", || {
            owner.send_datagram(witness.info.id, reader, &[b"thread", &[worker][..]].concat());
            owner.receive_datagrams(worker.into(), &mut |frame| answer = Some(frame.to_vec()));
            answer.is_some()
        })
        .await;
        assert_eq!(answer.unwrap(), thread.as_bytes());
    }
    assert!(nodes[0].recorder.datagrams.lock().is_empty());
    // QUIC's datagrams still reach the first socket.
    let (class, deadline) = (TrafficClass::Control, Duration::from_secs(30));
    let reply =
        owner.request(witness.info.id, class, Bytes::from_static(b"thread"), deadline).await;
    assert_eq!(reply.unwrap(), "hf-peers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_with_readers_stays_exclusive_until_shutdown() {
    let node = Node::start(TestCa::new().identity(1));
    node.network.start_readers(3).unwrap();
    assert!(UdpSocket::bind(node.info.address).is_err());
    node.network.shutdown().await;
    assert_eq!(node.network.receive_datagrams(0, &mut |_| {}), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_at_unrecorded_address_answers() {
    let ca = TestCa::new();
    let [a, b] = [1, 2].map(|n| Node::start(ca.identity(n)));
    let private = UdpSocket::bind(LOOPBACK).unwrap();
    a.network.set_members(&[PeerInfo { address: private.local_addr().unwrap(), ..b.info.clone() }]);
    b.network.set_members(std::slice::from_ref(&a.info));
    exchange(&a, &b).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagrams_follow_a_detour() {
    let ca = TestCa::new();
    let [a, b, relay] = [1, 2, 3].map(|n| Node::start(ca.identity(n)));
    let unread = UdpSocket::bind(LOOPBACK).unwrap();
    for (node, other) in [(&a, &b), (&b, &a)] {
        let other = PeerInfo { address: unread.local_addr().unwrap(), ..other.info.clone() };
        node.network.set_members(&[other, relay.info.clone()]);
    }
    relay.network.set_members(&[a.info.clone(), b.info.clone()]);
    for node in [&a, &b, &relay].iter() {
        node.network.start_readers(1).unwrap();
    }
    exchange(&a, &b).await;
    assert!(relay.recorder.datagrams.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_end_and_return_with_membership() {
    let (_ca, nodes) = connected(2).await;
    let (a, b) = (&nodes[0], &nodes[1]);
    exchange(a, b).await;
    a.network.set_members(&[]);
    let unsent = || a.network.metrics().datagrams_unsent.load(Ordering::Relaxed);
    let before = unsent();
    wait_until("the end of the keys", || {
        a.network.send_datagram(b.info.id, Reader::Transport, b"late");
        unsent() > before
    })
    .await;
    introduce(&[a, b]);
    exchange(b, a).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagram_without_a_key_is_counted() {
    let node = Node::start(TestCa::new().identity(1));
    node.network.start_readers(1).unwrap();
    for reader in [Reader::Transport, Reader::Witness(0), Reader::Worker(0)] {
        let datagram = [&seal::PREFIX[..], &[reader.byte(); 40]].concat();
        UdpSocket::bind(LOOPBACK).unwrap().send_to(&datagram, node.info.address).unwrap();
    }
    let metrics = node.network.metrics();
    wait_until("the rejections", || {
        node.network.receive_datagrams(0, &mut |_| panic!("a frame was accepted"));
        metrics.datagrams_rejected.load(Ordering::Relaxed) == 3
    })
    .await;
    assert!(node.recorder.datagrams.lock().is_empty());
}
