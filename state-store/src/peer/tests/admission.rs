//! Tests which peers may connect, and that a refused peer is sent the reason for the refusal. An *identity* is a
//! director's private key and certificate.
//!
//! Invariant: An unauthenticated peer cannot change any state. Also checked by `used_join_token_is_refused`.

use std::sync::atomic::Ordering;

use super::*;
use crate::peer::tls;
use crate::peer::wire::{ALPN_PEER, kind};
use crate::pki::director_name;

/// Starts a node for each of the two identities.
fn pair(first: Identity, second: Identity) -> (Node, Node) {
    (Node::start(first), Node::start(second))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_key_is_accepted_even_if_certificate_is_expired_or_from_previous_ca() {
    let (ca, other_ca) = (TestCa::new(), TestCa::new());
    // One certificate has expired, and another is from the cluster's previous CA.
    let year = Duration::from_secs(365 * 24 * 60 * 60);
    let expired = ca.identity_issued_at(1, SystemTime::now() - year);
    let former = TestCa::for_cluster(ca.authority.cluster()).identity(2);
    let nodes = [Node::start(expired), Node::start(former), Node::start(ca.identity(3))];
    let all: Vec<&Node> = nodes.iter().collect();
    introduce(&all);
    all_connected(&all).await;

    // A certificate of another cluster is refused even if its key is pinned.
    let foreign = Node::start(other_ca.identity(4));
    introduce(&[&nodes[2], &foreign]);
    wait_until("the error message", || foreign.error_to(3).contains("is for cluster")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_certificate_is_refused() {
    let ca = TestCa::new();
    let (honest, member) = (Node::start(ca.identity(1)), ca.identity(2));
    let mut info = honest.info.clone();
    (info.id, info.key_fingerprint) = (id(2), member.fingerprint());
    honest.network.set_members(&[honest.info.clone(), info]);
    // Both forged certificates have the right name. The second is even signed by the cluster's CA, as an attacker with
    // the CA's key could do.
    for forger in [TestCa::for_cluster(ca.authority.cluster()).identity(2), ca.identity(2)] {
        let connection = dial(&raw_endpoint(Some(&forger), &ca), &honest, &ca).await;
        let reason = connection.closed().await.to_string();
        assert!(reason.contains("not the one pinned for director 2"), "{reason}");
    }
    // This client presents the right certificate, but has a different private key.
    let key = rustls::crypto::ring::sign::any_ecdsa_type(&ca.identity(2).key()).unwrap();
    let presented = rustls::sign::CertifiedKey::new(member.chain(), key);
    let mut client = raw_client_config(None, &ca);
    client.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(presented));
    let connection = dial(&endpoint(client), &honest, &ca).await;
    let text = crate::peer::error::describe(&connection.closed().await);
    assert!(text.contains("rejected the TLS handshake"), "{text}");
    assert_eq!(honest.network.metrics().accepted.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpinned_key_is_refused_in_both_directions() {
    let ca = TestCa::new();
    let (honest, other) = pair(ca.identity(1), ca.identity(2));
    // The member list pins a different key for the second director, although its certificate is valid.
    let mut listed = other.info.clone();
    listed.key_fingerprint = ca.identity(2).fingerprint();
    honest.network.set_members(&[honest.info.clone(), listed]);
    other.network.set_members(&[honest.info.clone(), other.info.clone()]);
    // The failure is counted on both the outgoing and the incoming connections.
    wait_until("refusals", || honest.failures(HandshakeFailure::KeyNotPinned) >= 4).await;
    wait_until("the refusal to reach the dialer", || other.error_to(1).contains("pinned")).await;
    wait_until("the error message", || honest.error_to(2).contains("not the one pinned for d2"))
        .await;
    wait_until("the failure counter", || other.failures(HandshakeFailure::Refused) > 0).await;
    assert!(!honest.connected_to(2) && !other.connected_to(1));
    // After the member list is corrected, the two directors connect.
    introduce(&[&honest, &other]);
    all_connected(&[&honest, &other]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_is_refused_until_added() {
    let ca = TestCa::new();
    let (first, second) = pair(ca.identity(1), ca.identity(2));
    second.network.set_members(&[first.info.clone(), second.info.clone()]);
    wait_until("refusals", || first.failures(HandshakeFailure::NotAMember) > 0).await;
    wait_until("the refusal to reach the dialer", || second.error_to(1).contains("member list"))
        .await;
    introduce(&[&first, &second]);
    all_connected(&[&first, &second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_for_other_cluster_or_director_is_refused() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let member = ca.identity(2);
    let mut info = node.info.clone();
    (info.id, info.key_fingerprint) = (id(2), member.fingerprint());
    node.network.set_members(&[node.info.clone(), info]);
    // This certificate is signed by the same CA, but for a different cluster ID.
    let ca_pem = (ca.authority.certificate_pem(), ca.authority.key_pem());
    let foreign = Authority::load(ca_pem.0, &ca_pem.1, ClusterId::random()).unwrap();
    let foreign = raw_endpoint(Some(&TestCa { authority: foreign }.identity(2)), &ca);
    let connection = dial(&foreign, &node, &ca).await;
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("cluster"), "{reason}");
    wait_until("the failure counter", || node.failures(HandshakeFailure::WrongName) == 1).await;
    // This member presents its own certificate, but sends another director's ID in its hello.
    let impostor = raw_endpoint(Some(&member), &ca);
    let connection = dial(&impostor, &node, &ca).await;
    let hello = wire::Hello { director: id(3), purpose: wire::Purpose::Control };
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&[kind::HELLO]).await.unwrap();
    send.write_all(&hello.encode()).await.unwrap();
    send.finish().unwrap();
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("different directors"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_connection_without_certificate_is_refused() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let endpoint = raw_endpoint(None, &ca);
    // The TLS handshake succeeds, and the node refuses the connection afterwards.
    let connection = dial(&endpoint, &node, &ca).await;
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("no certificate"), "{reason}");
    wait_until("the failure counter", || node.failures(HandshakeFailure::NoCertificate) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protocol_violation_closes_the_connection() {
    let ca = TestCa::new();
    let node = Node::start(ca.identity(1));
    let member = ca.identity(2);
    let mut info = node.info.clone();
    (info.id, info.key_fingerprint) = (id(2), member.fingerprint());
    node.network.set_members(&[node.info.clone(), info]);
    let endpoint = raw_endpoint(Some(&member), &ca);
    let send_hello = async || {
        let connection = dial(&endpoint, &node, &ca).await;
        let hello = wire::Hello { director: id(2), purpose: wire::Purpose::Log };
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&[&[kind::HELLO], hello.encode().as_slice()].concat()).await.unwrap();
        send.finish().unwrap();
        recv.read_to_end(100).await.unwrap();
        connection
    };
    // Send an oversized message, a stream of an unknown kind, and a heartbeat on the log connection.
    for bytes in [
        [&[kind::MESSAGES], u32::MAX.to_be_bytes().as_slice()].concat(),
        vec![77],
        vec![kind::HEARTBEAT, 0],
    ] {
        let connection = send_hello().await;
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        let reason = connection.closed().await.to_string();
        assert!(reason.contains("closed by peer"), "{bytes:?}: {reason}");
    }
    // A truncated request is not passed to the handler.
    let connection = send_hello().await;
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&[kind::REQUEST, 0, 0, 99, 0, 0, 0, 0, 9, b'x']).await.unwrap();
    send.finish().unwrap();
    let answer = recv.read_to_end(1_000).await.unwrap();
    assert_eq!(answer[0], wire::status::ERROR);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_disconnected_at_once() {
    let (_ca, nodes) = connected(3).await;
    wait_until("accepted connections", || {
        nodes[0].network.metrics().accepted.load(Ordering::Relaxed) >= 4
    })
    .await;
    let remaining: Vec<PeerInfo> = nodes[..2].iter().map(|n| n.info.clone()).collect();
    nodes[0].network.set_members(&remaining);
    assert!(nodes[0].network.metrics().revoked.load(Ordering::Relaxed) >= 2);
    assert!(!nodes[0].connected_to(3));
    // The removed member is notified and cannot reconnect.
    wait_until("the removed member to disconnect", || !nodes[2].connected_to(1)).await;
    wait_until("the removed member to be refused", || nodes[2].error_to(1).contains("member list"))
        .await;
    let received_before = nodes[0].recorder.messages.lock().len();
    nodes[2].network.send(id(1), TrafficClass::Control, "still there?".into());
    nodes[1].network.send(id(1), TrafficClass::Control, "I am".into());
    wait_until("the remaining member's message", || {
        nodes[0].recorder.messages.lock().len() > received_before
    })
    .await;
    assert!(nodes[0].recorder.messages.lock().iter().all(|(from, ..)| *from != id(3)));
    // The other connections are unaffected.
    assert!(nodes[0].connected_to(2) && nodes[1].connected_to(3));
}

/// Creates an endpoint that presents the certificate of `identity`, if there is one, and trusts the CA `trusted`.
fn raw_endpoint(identity: Option<&Identity>, trusted: &TestCa) -> quinn::Endpoint {
    endpoint(raw_client_config(identity, trusted))
}

fn raw_client_config(identity: Option<&Identity>, trusted: &TestCa) -> rustls::ClientConfig {
    let probe = trusted.identity(99);
    let builder = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(probe.roots().unwrap());
    let mut client = match identity {
        Some(identity) => builder.with_client_auth_cert(identity.chain(), identity.key()).unwrap(),
        None => builder.with_no_client_auth(),
    };
    client.alpn_protocols = vec![ALPN_PEER.to_vec()];
    client
}

fn endpoint(client: rustls::ClientConfig) -> quinn::Endpoint {
    let client = quinn::crypto::rustls::QuicClientConfig::try_from(client).unwrap();
    let mut endpoint = quinn::Endpoint::client(LOOPBACK).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(client)));
    endpoint
}

async fn dial(endpoint: &quinn::Endpoint, to: &Node, ca: &TestCa) -> quinn::Connection {
    let name = director_name(to.info.id, ca.authority.cluster());
    endpoint.connect(to.info.address, &name).unwrap().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_director_learns_of_its_removal_from_new_director_at_peer_address() {
    let ca = TestCa::new();
    let (successor, old) = pair(ca.identity(9), ca.identity(2));
    successor.network.set_members(std::slice::from_ref(&successor.info));
    successor.network.set_next_director_id(id(10));
    // The old director dials director 1. However, the cluster was restored from a backup, and director 9 now listens at
    // director 1's address.
    let key_fingerprint = ca.identity(1).fingerprint();
    let first = PeerInfo { id: id(1), key_fingerprint, ..successor.info.clone() };
    let known = [first, old.info.clone()];
    old.network.set_members(&known);
    // Director 9 reports that the old director was removed. The old director ignores the report at first, because it
    // does not know which IDs have been allocated. It also ignores the report while it believes that ID 9 was already
    // allocated. It accepts the report only when ID 9 is newer than every ID that it knows.
    wait_until("refusals", || old.failures(HandshakeFailure::KeyNotPinned) > 1).await;
    old.network.set_next_director_id(id(10));
    let refused = old.failures(HandshakeFailure::KeyNotPinned);
    wait_until("more refusals", || old.failures(HandshakeFailure::KeyNotPinned) > refused + 1)
        .await;
    assert_eq!(*old.recorder.removed.lock(), []);
    old.network.set_next_director_id(id(3));
    wait_until("the removal report", || *old.recorder.removed.lock() == [id(9)]).await;
}

#[tokio::test]
async fn clone_is_refused_while_the_original_is_connected() {
    let ca = TestCa::new();
    let key = DirectorKey::generate().unwrap();
    let issued = ca.authority.sign(&key.request().unwrap(), id(2), SystemTime::now()).unwrap();
    let identity = || Identity::new(&key, &issued.chain_pem).unwrap();
    let (peer, original) = pair(ca.identity(1), identity());
    introduce(&[&peer, &original]);
    wait_until("heartbeats", || peer.heartbeats() > 0).await;
    let clone = Node::start(identity());
    clone.network.set_members(std::slice::from_ref(&peer.info));
    wait_until("the refusal", || clone.failures(HandshakeFailure::Duplicate) > 0).await;
    assert!(original.connected_to(1) && !clone.connected_to(1));
    original.network.shutdown().await;
    wait_until("the move", || clone.connected_to(1)).await;
}
