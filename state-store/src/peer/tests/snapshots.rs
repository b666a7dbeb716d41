//! Tests that a snapshot transfer either delivers the whole snapshot or fails on both sides, and that transfers respect
//! the rate limit.

use std::sync::atomic::Ordering;

use futures_util::{StreamExt, stream};

use super::*;

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i % 251) as u8).collect()
}

/// Splits `bytes` into a stream of chunks of `size` bytes.
fn chunked(
    bytes: &[u8],
    size: usize,
) -> impl futures_util::Stream<Item = Result<Bytes, String>> + Send + use<> {
    let chunks: Vec<_> = bytes.chunks(size).map(|c| Ok(Bytes::copy_from_slice(c))).collect();
    stream::iter(chunks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_arrive_whole() {
    let (_ca, nodes) = connected(2).await;
    let bytes = pattern(5 << 20);
    // Send small chunks first, and then one chunk that is so large that it has to be split.
    for size in [10_000, 5 << 20] {
        let sent = nodes[0].network.send_snapshot(id(2), "shard 7".into(), chunked(&bytes, size));
        sent.await.unwrap();
        let (from, header, received) = nodes[1].recorder.snapshots.lock().pop().unwrap();
        assert_eq!((from, header), (id(1), Bytes::from("shard 7")));
        assert!(received.unwrap() == bytes);
    }
    nodes[0].network.send_snapshot(id(2), Bytes::new(), chunked(&[], 1)).await.unwrap();
    let (_, header, received) = nodes[1].recorder.snapshots.lock().pop().unwrap();
    assert_eq!((header, received.unwrap()), (Bytes::new(), Vec::new()));
    let metrics = nodes[1].network.metrics();
    assert_eq!(metrics.snapshots_in.load(Ordering::Relaxed), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_concurrent_snapshots_all_arrive() {
    let (_ca, nodes) = connected(2).await;
    let send = |n: usize| {
        let header = Bytes::from(vec![n as u8]);
        nodes[0].network.send_snapshot(id(2), header, chunked(&pattern(100_000 + n), 9_999))
    };
    let results = futures_util::future::join_all((0..20).map(send)).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let mut received: Vec<(u8, usize)> = nodes[1]
        .recorder
        .snapshots
        .lock()
        .iter()
        .map(|(_, header, bytes)| (header[0], bytes.as_ref().unwrap().len()))
        .collect();
    received.sort();
    let expected: Vec<(u8, usize)> = (0..20).map(|n| (n as u8, 100_000 + n)).collect();
    assert_eq!(received, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_to_read_snapshot_fails_transfer_on_both_sides() {
    let (_ca, nodes) = connected(2).await;
    // The stream that supplies the snapshot's data fails in the middle of the transfer.
    let metrics = nodes[1].network.metrics();
    let failure = stream::once(async move {
        let counters = metrics.classes().find(|(name, _)| *name == "snapshot").unwrap().1;
        wait_until("a chunk", || counters.messages_in.load(Ordering::Relaxed) > 0).await;
        Err("disk is gone".to_owned())
    });
    let chunks = chunked(&pattern(50_000), 10_000).chain(failure);
    let error = nodes[0].network.send_snapshot(id(2), "h".into(), chunks).await.unwrap_err();
    assert!(matches!(&error, NetError::Source(cause) if cause == "disk is gone"), "{error}");
    wait_until("the receiver to notice", || !nodes[1].recorder.snapshots.lock().is_empty()).await;
    let (_, _, received) = nodes[1].recorder.snapshots.lock().pop().unwrap();
    assert!(received.is_err());
    assert_eq!(nodes[0].network.metrics().snapshots_failed.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_reason_reaches_the_sender() {
    let ca = TestCa::new();
    let sender = Node::start(ca.identity(1));
    let refuser = Recorder::with(OnSnapshot::Refuse);
    let refuser = Node::start_with(ca.identity(2), LOOPBACK, refuser, |_| {});
    introduce(&[&sender, &refuser]);
    // The small snapshot is sent completely before the refusal. The large snapshot is refused halfway.
    for length in [10, 30 << 20] {
        let chunks = chunked(&pattern(length), 100_000);
        let error = sender.network.send_snapshot(id(2), "h".into(), chunks).await.unwrap_err();
        let has_reason =
            matches!(&error, NetError::Refused { cause, .. } if cause == "no room for it");
        assert!(has_reason, "{length}: {error}");
    }
    let error = sender.network.send_snapshot(id(5), "h".into(), chunked(&[], 1)).await.unwrap_err();
    assert!(matches!(error, NetError::UnknownPeer(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_peer_aborts_snapshot_on_both_sides() {
    let (_ca, nodes) = connected(2).await;
    // This snapshot's data never ends.
    let endless = stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        Some((Ok(Bytes::from_static(&[0; 1_000])), ()))
    });
    let sending = {
        let network = nodes[0].network.clone();
        tokio::spawn(async move { network.send_snapshot(id(2), "h".into(), endless).await })
    };
    let metrics = nodes[1].network.metrics();
    let counters = metrics.classes().find(|(name, _)| *name == "snapshot").unwrap().1;
    wait_until("chunks", || counters.messages_in.load(Ordering::Relaxed) > 3).await;
    nodes[0].network.set_members(&[nodes[0].info.clone()]);
    let sent = tokio::time::timeout(TIMEOUT, sending).await;
    let error = sent.expect("the removal must end the transfer").unwrap().unwrap_err();
    assert!(matches!(error, NetError::Broken { .. }), "{error}");
    wait_until("the receiver to notice", || !nodes[1].recorder.snapshots.lock().is_empty()).await;
    assert!(nodes[1].recorder.snapshots.lock()[0].2.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_rate_is_limited() {
    let ca = TestCa::new();
    let sender = Node::start_with(ca.identity(1), LOOPBACK, Recorder::new(), |config| {
        config.limits.snapshot_bytes_per_s = 4_000_000;
    });
    let receiver = Node::start(ca.identity(2));
    introduce(&[&sender, &receiver]);
    let since = Instant::now();
    let chunks = chunked(&pattern(2_000_000), 50_000);
    sender.network.send_snapshot(id(2), "h".into(), chunks).await.unwrap();
    // Sending 2 MB at 4 MB/s takes 0.5 s, minus 0.1 s for the initial burst.
    assert!(since.elapsed() > Duration::from_millis(380), "{:?}", since.elapsed());
}
