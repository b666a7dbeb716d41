//! Tests the delivery of messages, requests and heartbeats between members of a cluster.

use std::sync::atomic::Ordering;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_on_both_connections() {
    let (_ca, nodes) = connected(3).await;
    for n in 0..1_000u32 {
        let class = if n % 3 == 0 { TrafficClass::Control } else { TrafficClass::Log };
        // Some messages are larger than a packet.
        let mut message = n.to_be_bytes().to_vec();
        message.resize(if n % 100 == 0 { 100_000 } else { 20 }, 7);
        nodes[0].network.send(id(2), class, message.into());
        nodes[2].network.send(id(2), class, n.to_be_bytes().to_vec().into());
    }
    let received = &nodes[1].recorder.messages;
    wait_until("2000 messages", || received.lock().len() == 2_000).await;
    let received = received.lock();
    for from in [1, 3] {
        for (class, expected) in [(TrafficClass::Control, 334), (TrafficClass::Log, 666)] {
            let of_class: Vec<u32> = received
                .iter()
                .filter(|(f, l, _)| *f == id(from) && *l == class)
                .map(|(_, _, m)| u32::from_be_bytes(*m.first_chunk().unwrap()))
                .collect();
            assert_eq!(of_class.len(), expected);
            assert!(of_class.is_sorted());
        }
    }
    let metrics = nodes[0].network.metrics();
    let out: u64 = metrics.classes().map(|(_, l)| l.messages_out.load(Ordering::Relaxed)).sum();
    assert_eq!(out, 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_answered_and_identify_the_sender() {
    let (_ca, nodes) = connected(2).await;
    let request = |node: usize, to: u32, class, text: &'static str| {
        nodes[node].network.request(id(to), class, Bytes::from_static(text.as_bytes()), TIMEOUT)
    };
    assert_eq!(request(0, 2, TrafficClass::Control, "hello").await.unwrap(), "re 1: hello");
    assert_eq!(request(1, 1, TrafficClass::Log, "").await.unwrap(), "re 2: ");
    let large = Bytes::from(vec![b'x'; 3 << 20]);
    let answer =
        nodes[0].network.request(id(2), TrafficClass::Log, large.clone(), TIMEOUT).await.unwrap();
    assert_eq!(answer.len(), large.len() + "re 1: ".len());
    // Send many requests concurrently.
    let many = (0..200).map(|_| request(0, 2, TrafficClass::Control, "x"));
    let answers = futures_util::future::join_all(many).await;
    assert!(answers.iter().all(|a| a.as_ref().is_ok_and(|a| a == "re 1: x")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_requests_report_their_cause() {
    let (ca, nodes) = connected(2).await;
    let network = &nodes[0].network;
    let deadline = Duration::from_millis(100);
    let error =
        network.request(id(2), TrafficClass::Control, "never".into(), deadline).await.unwrap_err();
    let known = matches!(error, NetError::Timeout { .. } | NetError::Refused { .. });
    assert!(known, "{error}");
    let error =
        network.request(id(9), TrafficClass::Control, "x".into(), deadline).await.unwrap_err();
    assert!(matches!(error, NetError::UnknownPeer(_)), "{error}");
    let huge = Bytes::from(vec![0; (32 << 20) + 1]);
    let error = network.request(id(2), TrafficClass::Log, huge.clone(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, NetError::TooLarge { .. }), "{error}");
    network.send(id(2), TrafficClass::Log, huge);
    network.send(id(9), TrafficClass::Log, "x".into());
    let metrics = network.metrics();
    let log = metrics.classes().find(|(name, _)| *name == "log").unwrap().1;
    assert_eq!(log.dropped_unsendable.load(Ordering::Relaxed), 2);

    // Add a member that is unreachable.
    let mut unreachable = nodes[1].info.clone();
    (unreachable.id, unreachable.address) = (id(3), (Ipv4Addr::LOCALHOST, 9).into());
    unreachable.key_fingerprint = ca.identity(3).fingerprint();
    network.set_members(&[nodes[1].info.clone(), unreachable]);
    let error =
        network.request(id(3), TrafficClass::Control, "x".into(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, NetError::NotConnected { .. }), "{error}");
    // The connection to the other member is unaffected.
    assert!(nodes[0].connected_to(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_drops_and_counts_oldest_messages() {
    let ca = TestCa::new();
    let node = Node::start_with(ca.identity(1), LOOPBACK, Recorder::new(), |config| {
        config.limits.log_queue = QueueLimits { messages: 10, bytes: 1_000 };
    });
    // The peer's port is reserved, but the peer does not answer yet.
    let port = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let address = port.local_addr().unwrap();
    let identity = ca.identity(2);
    let later = PeerInfo {
        id: id(2),
        name: "d2".to_owned(),
        address,
        key_fingerprint: identity.fingerprint(),
        incarnation: 1,
        down: false,
    };
    node.network.set_members(&[node.info.clone(), later]);
    for n in 0..15u8 {
        node.network.send(id(2), TrafficClass::Log, vec![n].into());
    }
    let metrics = node.network.metrics();
    let log = metrics.classes().find(|(name, _)| *name == "log").unwrap().1;
    assert_eq!(log.dropped_full.load(Ordering::Relaxed), 5);
    drop(port);
    let other = Node::start_with(identity, address, Recorder::new(), |_| {});
    introduce(&[&node, &other]);
    all_connected(&[&node, &other]).await;
    // Messages that waited too long for the connection may have been dropped too. The remaining messages are the newest
    // ones, and must arrive in order.
    node.network.send(id(2), TrafficClass::Log, vec![15].into());
    let received = &other.recorder.messages;
    wait_until("the last message", || received.lock().iter().any(|(_, _, m)| m[0] == 15)).await;
    // The 16th message causes one more drop if the log connection came up later than the control connection.
    let full = log.dropped_full.load(Ordering::Relaxed);
    let stale = log.dropped_stale.load(Ordering::Relaxed);
    let first_bytes: Vec<u8> = received.lock().iter().map(|(_, _, m)| m[0]).collect();
    let expected: Vec<u8> = ((full + stale) as u8..=15).collect();
    assert!((5..=6).contains(&full));
    assert_eq!(first_bytes, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_sent_with_heartbeat_arrive_and_silence_ends_steadiness() {
    let (_ca, nodes) = connected(2).await;
    nodes[0].network.send_with_heartbeat(vec![(id(2), "batch".into())]);
    wait_until("the message", || nodes[1].recorder.messages.lock().len() == 1).await;
    wait_until("a steady cluster", || nodes[1].is_steady()).await;
    nodes[0].network.set_incarnation(0);
    wait_until("an unsteady cluster", || !nodes[1].is_steady()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_carry_incarnation() {
    let (_ca, nodes) = connected(2).await;
    nodes[0].network.set_incarnation(4);
    wait_until("a heartbeat", || nodes[1].network.liveness()[0].incarnation == 4).await;
    let seen = &nodes[1].network.liveness()[0];
    assert_eq!((seen.id, seen.incarnation, seen.connected), (id(1), 4, true));
    assert!(seen.heartbeat_age_ms.unwrap() < 1_000 && seen.rtt_us.unwrap() > 0, "{seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directly_handled_message_does_not_overtake_queued_messages() {
    let (_ca, nodes) = connected(2).await;
    // The handler accepts the even messages directly, and declines the odd messages.
    let sent: Vec<Bytes> = (0..200u8).map(|n| vec![n; 20 + usize::from(n % 2)].into()).collect();
    for m in sent.iter() {
        nodes[0].network.send(id(2), TrafficClass::Control, m.clone());
    }
    let recorder = &nodes[1].recorder;
    wait_until("200 messages", || recorder.messages.lock().len() == sent.len()).await;
    let received: Vec<Bytes> = recorder.messages.lock().iter().map(|(.., m)| m.clone()).collect();
    assert_eq!(received, sent);
    assert!(*recorder.direct.lock() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quick_request_does_not_wait_for_the_handlers_runtime() {
    let (_ca, nodes) = connected(2).await;
    let answer = nodes[0].network.request(id(2), TrafficClass::Control, "thread".into(), TIMEOUT);
    assert_eq!(answer.await.unwrap(), "hf-peers");
}
