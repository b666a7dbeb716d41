//! Tests join requests, which come from new directors that have a join token but no certificate yet.

use std::sync::atomic::Ordering;

use super::*;
use crate::pki::JoinToken;

pub(super) fn token(ca: &TestCa, addresses: &[SocketAddr]) -> JoinToken {
    let authority = &ca.authority;
    let addresses = addresses.iter().copied();
    JoinToken::new(authority.cluster(), authority.fingerprint(), "d9", addresses).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_request_with_valid_token_is_answered() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let token = token(&ca, &[node.info.address]);
    let request = Bytes::from(vec![b'r'; 5_000]);
    let answer = join(&token, request.clone(), TIMEOUT).await.unwrap();
    assert_eq!(answer, [b"welcome ".as_slice(), &request].concat());
    assert_eq!(*node.recorder.joins.lock(), [request]);
    assert_eq!(node.network.metrics().joins.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiner_trusts_only_the_cluster_in_its_token() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let good = token(&ca, &[node.info.address]);
    let try_token = async |token: &JoinToken| {
        join(token, "secret".into(), TIMEOUT).await.unwrap_err().to_string()
    };
    // Try a token with another CA, and then a token with the same CA but another cluster ID.
    let mut wrong = good.clone();
    wrong.authority[0] ^= 1;
    let error = try_token(&wrong).await;
    assert!(error.contains("different CA"), "{error}");
    assert!(error.contains(&node.info.address.to_string()), "{error}");
    let mut wrong = good.clone();
    wrong.cluster = ClusterId::random();
    let error = try_token(&wrong).await;
    assert!(error.contains("certificate"), "{error}");
    // This server presents the right CA certificate, but that CA did not sign the server's certificate.
    let forged = TestCa::for_cluster(ca.authority.cluster());
    let key = DirectorKey::generate().unwrap();
    let issued = forged.authority.sign(&key.request().unwrap(), id(1), SystemTime::now()).unwrap();
    let end = issued.chain_pem.find("-----END CERTIFICATE-----").unwrap() + 26;
    let chain = format!("{}{}", &issued.chain_pem[..end], ca.authority.certificate_pem());
    let impostor = Node::start(Identity::new(&key, &chain).unwrap());
    let mut wrong = good.clone();
    wrong.addresses = vec![impostor.info.address];
    let error = try_token(&wrong).await;
    assert!(error.contains("certificate"), "{error}");
    // The request, which stands for the token's secret, was never sent to either server.
    assert!(node.recorder.joins.lock().is_empty() && impostor.recorder.joins.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiner_tries_each_address_and_reports_failures() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    // A bound socket that never answers.
    let silent = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let silent = silent.local_addr().map(|address| (silent, address)).unwrap();
    let foreign = Node::start(TestCa::new().identity(1));
    let addresses = [silent.1, foreign.info.address, node.info.address];
    let answer = join(&token(&ca, &addresses), "r".into(), TIMEOUT).await.unwrap();
    assert_eq!(answer, "welcome r");
    let error = join(&token(&ca, &addresses[..2]), "r".into(), TIMEOUT).await.unwrap_err();
    let JoinError::Unreachable(failures) = &error else { panic!("{error}") };
    let failed: Vec<SocketAddr> = failures.iter().map(|(address, _)| *address).collect();
    assert_eq!(failed, addresses[..2]);
    let error = join(&token(&ca, &addresses), vec![0; 70_000].into(), TIMEOUT).await;
    assert!(matches!(error, Err(JoinError::TooLarge { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_requests_are_rate_limited() {
    let ca = TestCa::new();
    let node = Node::start_with(ca.identity(1), LOOPBACK, Recorder::new(), |config| {
        config.limits.joins_per_s = 1;
    });
    let token = token(&ca, &[node.info.address]);
    assert!(join(&token, "r".into(), TIMEOUT).await.is_ok());
    let error = join(&token, "r".into(), TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("try again"), "{error}");
    assert!(node.failures(HandshakeFailure::Busy) > 0);
    // A request succeeds again a moment later.
    let since = Instant::now();
    while join(&token, "r".into(), TIMEOUT).await.is_err() {
        assert!(since.elapsed() < TIMEOUT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_connection_allows_only_a_join_request() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let mut endpoint = quinn::Endpoint::client(LOOPBACK).unwrap();
    let authority = &ca.authority;
    let (cluster, key) = (authority.cluster(), authority.fingerprint());
    let verifier = verify::any_director(cluster, key);
    let config = tls::anonymous_client(verifier).unwrap();
    endpoint.set_default_client_config(config);
    let name = crate::pki::director_name(id(1), authority.cluster());
    let connection = endpoint.connect(node.info.address, &name).unwrap().await.unwrap();
    // Members begin a connection with a hello message. On a join connection, that message has no special meaning, and
    // is passed to the handler as a join request.
    let hello = wire::Hello { director: id(1), purpose: wire::Purpose::Log };
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&[&[wire::kind::HELLO], hello.encode().as_slice()].concat()).await.unwrap();
    send.finish().unwrap();
    assert!(recv.read_to_end(1_000).await.unwrap().starts_with(b"welcome"));
    assert_eq!(node.network.metrics().accepted.load(Ordering::Relaxed), 0);
    // An oversized request is refused before it reaches the handler.
    let connection = endpoint.connect(node.info.address, &name).unwrap().await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    let _ = send.write_all(&vec![0; 200_000]).await;
    let _ = send.finish();
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("too large"), "{reason}");
    assert_eq!(node.recorder.joins.lock().len(), 1);
}
