//! Tests how the connections between directors behave when a director starts, stops or restarts.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::liveness::Verdict;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_reconnect_after_a_restart_on_the_same_port() {
    let ca = TestCa::new();
    let first = Node::start(ca.identity(1));
    let key = DirectorKey::generate().unwrap();
    let issued = ca.authority.sign(&key.request().unwrap(), id(2), SystemTime::now()).unwrap();
    let identity = || Identity::new(&key, &issued.chain_pem).unwrap();
    let second = Node::start(identity());
    introduce(&[&first, &second]);
    all_connected(&[&first, &second]).await;
    let address = second.info.address;
    second.network.shutdown().await;
    wait_until("the disconnection", || !first.connected_to(2)).await;
    let restarted = Node::start_with(identity(), address, Recorder::new(), |config| {
        config.incarnation = 2;
    });
    introduce(&[&first, &restarted]);
    all_connected(&[&first, &restarted]).await;
    wait_until("heartbeats of the second incarnation", || {
        first.network.liveness()[0].incarnation == 2
    })
    .await;
    first.network.send(id(2), TrafficClass::Log, "welcome back".into());
    wait_until("a message", || !restarted.recorder.messages.lock().is_empty()).await;
    assert!(first.network.metrics().reconnects.load(Ordering::Relaxed) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_suggested_address_connects_directors_that_both_moved() {
    let ca = TestCa::new();
    let nodes = [1, 2].map(|n| Node::start(ca.identity(n)));
    let former = [(); 2].map(|()| std::net::UdpSocket::bind(LOOPBACK).unwrap());
    let stale =
        |n: usize| PeerInfo { address: former[n].local_addr().unwrap(), ..nodes[n].info.clone() };
    for node in nodes.iter() {
        node.network.set_members(&[stale(0), stale(1)]);
    }
    nodes[0].network.suggest_address(id(2), nodes[1].info.address);
    all_connected(&[&nodes[0], &nodes[1]]).await;
}

/// A peer crashes without closing its connections and restarts immediately. The other director must detect the restart
/// from the peer's first packet or from a QUIC stateless reset, without waiting for the idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quick_restart_is_detected_by_stateless_reset() {
    let ca = TestCa::new();
    let first = Node::start(ca.identity(1));
    let key = DirectorKey::generate().unwrap();
    let issued = ca.authority.sign(&key.request().unwrap(), id(2), SystemTime::now()).unwrap();
    let identity = Identity::new(&key, &issued.chain_pem).unwrap();
    // To simulate the crash, this endpoint stops answering without closing its connections. Another endpoint with the
    // same key and certificate then takes over the port.
    let port = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let address = port.local_addr().unwrap();
    let server = tls::Tls::new(&identity).unwrap().server;
    let info = PeerInfo {
        id: id(2),
        name: "d2".to_owned(),
        address,
        key_fingerprint: identity.fingerprint(),
        incarnation: 1,
        down: false,
    };
    first.network.set_members(&[first.info.clone(), info]);
    let crashing =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let endpoint = crashing.run_in_context(|| {
        quinn::Endpoint::new(
            tls::endpoint(&identity),
            Some(server),
            port,
            Arc::new(quinn::TokioRuntime),
        )
        .unwrap()
    });
    // The endpoint answers only the hello, which is the first message on each connection.
    crashing.spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(async move {
                let connection = incoming.await.unwrap();
                let (mut send, mut recv) = connection.accept_bi().await.unwrap();
                let hello = recv.read_to_end(100).await.unwrap();
                let hello = wire::Hello::decode(&hello[1..]).unwrap();
                let reply = wire::Hello { director: id(2), purpose: hello.purpose };
                send.write_all(&reply.encode()).await.unwrap();
                send.finish().unwrap();
                connection.closed().await;
            });
        }
    });
    wait_until("the connection", || first.connected_to(2)).await;
    crashing.shutdown_background();
    // The port is not free until the runtime has dropped its tasks, so retry the bind.
    let since = Instant::now();
    let restarted = loop {
        let config = NetworkConfig::new(address, Identity::new(&key, &issued.chain_pem).unwrap());
        match Network::bind(config, Arc::new(RecordingHandler(Recorder::new()))) {
            Ok(network) => break network,
            Err(error) => assert!(since.elapsed() < TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let mut errors = Vec::new();
    wait_until("the reset", || {
        errors.push(first.error_to(2));
        restarted.metrics().accepted.load(Ordering::Relaxed) > 0
            || errors.iter().any(|error| error.contains("restarted"))
    })
    .await;
    assert!(errors.iter().any(|error| error.contains("restarted")), "{errors:?}");
}

trait RunInContext {
    fn run_in_context<T>(&self, action: impl FnOnce() -> T) -> T;
}

impl RunInContext for tokio::runtime::Runtime {
    fn run_in_context<T>(&self, action: impl FnOnce() -> T) -> T {
        let _guard = self.enter();
        action()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_is_declared_down_after_stop_and_up_after_restart() {
    let ca = TestCa::new();
    let first = Node::start(ca.identity(1));
    let second = Node::start(ca.identity(2));
    let key = DirectorKey::generate().unwrap();
    let issued = ca.authority.sign(&key.request().unwrap(), id(3), SystemTime::now()).unwrap();
    let identity = || Identity::new(&key, &issued.chain_pem).unwrap();
    let third = Node::start(identity());
    introduce(&[&first, &second, &third]);
    all_connected(&[&first, &second, &third]).await;
    wait_until("all heartbeats", || first.is_steady() && second.is_steady()).await;
    assert_eq!(first.network.evaluate_liveness(), []);
    let address = third.info.address;
    let since = Instant::now();
    third.network.shutdown().await;
    let mut decisions = Vec::new();
    wait_until("the down verdict", || {
        decisions.extend(first.network.evaluate_liveness());
        !decisions.is_empty()
    })
    .await;
    assert!(since.elapsed() > Duration::from_millis(800), "{:?}", since.elapsed());
    assert_eq!((decisions[0].director, decisions[0].verdict), (id(3), Verdict::Down));
    let mut down = third.info.clone();
    down.down = true;
    let members = [first.info.clone(), second.info.clone(), down.clone()];
    for node in [&first, &second].iter() {
        node.network.set_members(&members);
    }
    assert_eq!(first.network.evaluate_liveness(), []);

    let restarted = Node::start_with(identity(), address, Recorder::new(), |_| {});
    restarted.network.set_members(&members);
    let mut decisions = Vec::new();
    wait_until("the up verdict", || {
        decisions.extend(first.network.evaluate_liveness());
        !decisions.is_empty()
    })
    .await;
    assert_eq!((decisions[0].director, decisions[0].verdict), (id(3), Verdict::Up));
}

/// A handler that blocks its whole runtime when it receives a message.
struct Blocker {
    blocked: AtomicBool,
    released: Mutex<bool>,
    release: parking_lot::Condvar,
}

impl Inbound for Arc<Blocker> {
    fn message(&self, _from: DirectorId, _class: TrafficClass, _message: Bytes) {
        self.blocked.store(true, Ordering::SeqCst);
        let mut released = self.released.lock();
        while !*released {
            self.release.wait(&mut released);
        }
    }

    fn request(&self, _from: DirectorId, request: Bytes) -> BoxFuture<'static, Bytes> {
        async move { request }.boxed()
    }

    fn snapshot(
        &self,
        _from: DirectorId,
        _header: Bytes,
        _reader: SnapshotReader,
    ) -> BoxFuture<'static, Result<(), String>> {
        async { Ok(()) }.boxed()
    }

    fn join(&self, _from: SocketAddr, request: Bytes) -> BoxFuture<'static, Bytes> {
        async move { request }.boxed()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_continue_while_the_handler_blocks() {
    let ca = TestCa::new();
    let first = Node::start(ca.identity(1));
    let identity = ca.identity(2);
    let fingerprint = identity.fingerprint();
    let hanging =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let blocker = Arc::new(Blocker {
        blocked: AtomicBool::new(false),
        released: Mutex::new(false),
        release: parking_lot::Condvar::new(),
    });
    let second = {
        let _guard = hanging.enter();
        let mut config = NetworkConfig::new(LOOPBACK, identity);
        config.incarnation = 1;
        Network::bind(config, Arc::new(blocker.clone())).unwrap()
    };
    let info = PeerInfo {
        id: id(2),
        name: "d2".to_owned(),
        address: second.local_addr().unwrap(),
        key_fingerprint: fingerprint,
        incarnation: 1,
        down: false,
    };
    let members = [first.info.clone(), info];
    first.network.set_members(&members);
    second.set_members(&members);
    wait_until("both connections", || first.connected_to(2) && second.liveness()[0].connected)
        .await;
    first.network.send(id(2), TrafficClass::Log, "hang".into());
    wait_until("the hang", || blocker.blocked.load(Ordering::SeqCst)).await;
    let before = first.heartbeats();
    // Wait for fifteen heartbeats. A director that was silent for that long would be declared down.
    wait_until("heartbeats", || first.heartbeats() >= before + 15).await;
    assert_eq!(first.network.evaluate_liveness(), []);
    blocker.blocked.store(false, Ordering::SeqCst);
    first.network.send(id(2), TrafficClass::Control, "needs no runtime".into());
    wait_until("the control message", || blocker.blocked.load(Ordering::SeqCst)).await;
    *blocker.released.lock() = true;
    blocker.release.notify_all();
    second.shutdown().await;
    hanging.shutdown_background();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_and_drop_free_the_port() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let address = node.info.address;
    node.network.shutdown().await;
    let restarted = Node::start_with(ca.identity(1), address, Recorder::new(), |_| {});
    assert_eq!(restarted.info.address, address);
    drop(restarted);
    wait_until("the port", || std::net::UdpSocket::bind(address).is_ok()).await;
}

#[tokio::test]
async fn bind_error_includes_address() {
    let taken = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let config = NetworkConfig::new(taken.local_addr().unwrap(), TestCa::new().identity(1));
    let error =
        Network::bind(config, Arc::new(RecordingHandler(Recorder::new()))).unwrap_err().to_string();
    assert!(error.contains(&taken.local_addr().unwrap().to_string()), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_certificate_is_used_for_new_connections() {
    let ca = TestCa::new();
    let key = DirectorKey::generate().unwrap();
    let sign = |now| ca.authority.sign(&key.request().unwrap(), id(1), now).unwrap();
    let day = Duration::from_secs(24 * 60 * 60);
    // The old certificate was issued 100 days ago and has expired.
    let old = Identity::new(&key, &sign(SystemTime::now() - 100 * day).chain_pem).unwrap();
    let new = Identity::new(&key, &sign(SystemTime::now()).chain_pem).unwrap();
    let node = Node::start(old);
    let token = joining::token(&ca, &[node.info.address]);
    let error = join(&token, "r".into(), TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("expired"), "{error}");
    assert!(node.network.set_identity(&ca.identity(3)).is_err());
    node.network.set_identity(&new).unwrap();
    assert_eq!(join(&token, "r".into(), TIMEOUT).await.unwrap(), "welcome r");
}

/// Relays one sender's datagrams to `target`, and the replies back, each after `delay`. Returns the relay's address.
async fn delaying_relay(target: SocketAddr, delay: Duration) -> SocketAddr {
    let socket = Arc::new(tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap());
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut buffer, mut sender) = ([0; 2_048], target);
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            if from != target {
                sender = from;
            }
            let (socket, to) = (socket.clone(), if from == target { sender } else { target });
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                socket.send_to(&buffer[..len], to).await
            });
        }
    });
    address
}

#[tokio::test]
async fn distant_directors_connect_while_both_dial() {
    let ca = TestCa::new();
    let mut nodes = [1, 2].map(|n| Node::start(ca.identity(n)));
    for node in &mut nodes {
        node.info.address = delaying_relay(node.info.address, Duration::from_millis(75)).await;
    }
    introduce(&nodes.each_ref());
    all_connected(&nodes.each_ref()).await;
}
