//! Tests clusters of real stores that communicate over QUIC on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use holdfast_schema::cluster::{ControlCommand, ControlOutcome};
use holdfast_state_store::pki::JoinToken;
use holdfast_state_store::{Store, StoreConfig, StoreError};

use crate::lab::{Echo, Node, TIMEOUT, Table, record};

/// A loopback address that is unique to this process and this call.
fn listen() -> SocketAddr {
    static CALLS: AtomicU8 = AtomicU8::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    ([127, 1 + high % 250, low, CALLS.fetch_add(1, Ordering::Relaxed)], 7400).into()
}

async fn open(name: &str) -> Node {
    open_at(name, listen()).await
}

async fn open_at(name: &str, listen: SocketAddr) -> Node {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let echo = Arc::new(Echo::default());
    let config = StoreConfig::new(dir.path().join("d"), name.to_owned(), listen, echo.clone());
    reopen(dir, config, echo).await.unwrap()
}

async fn reopen(
    dir: Arc<tempfile::TempDir>,
    config: StoreConfig,
    echo: Arc<Echo>,
) -> Result<Node, StoreError> {
    let store = Store::open(config.clone()).await?;
    let table = Table::attach(&store);
    Ok(Node { store, table, echo, config, dir })
}

async fn until(condition: &str, done: impl Fn() -> bool) {
    holdfast_test_support::poll::until_async(TIMEOUT, condition, done).await;
}

fn create(node: &Node, n: u16) {
    let record = record(n, node.id());
    let cluster = node.store.cluster().borrow().clone().unwrap();
    let shard = cluster.shards.shard(record.bucket(&cluster.bucket_key));
    let change = holdfast_schema::session::SessionChange::Create(record);
    node.store.propose(shard, vec![change]).unwrap();
}

fn settled(nodes: &[Node], voters: usize) -> bool {
    nodes.iter().all(|n| {
        n.store.caught_up().is_ok()
            && n.store.groups().iter().all(|g| g.leader.is_some() && g.voters.len() == voters)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quic_cluster_handles_restart_and_removal_of_directors() {
    let first = open("a").await;
    first.store.init_cluster(16).await.unwrap();
    let mut nodes = vec![first];
    for name in ["b", "c"] {
        let token = nodes[0].store.issue_token(name, Duration::from_secs(60)).await.unwrap();
        let node = open(name).await;
        node.store.join(&token).await.unwrap();
        nodes.push(node);
    }
    until("settled", || settled(&nodes, 3)).await;
    for n in 0..200 {
        create(&nodes[usize::from(n) % 3], n);
    }
    until("replicated to all", || nodes.iter().all(|n| n.sessions() == 200)).await;
    let indexes = nodes[2].store.barrier(TIMEOUT).await.unwrap();
    nodes[2].store.wait_applied_everywhere(&indexes, TIMEOUT).await.unwrap();
    until("all peers up", || nodes.iter().all(|n| n.store.peers().iter().all(|p| p.up))).await;
    let to = nodes[1].id();
    assert_eq!(nodes[0].store.call(to, vec![1], TIMEOUT).await.unwrap(), [1, 1]);

    // One director stops and restarts, while the others continue.
    let Node { store, dir, config, echo, .. } = nodes.pop().unwrap();
    store.shutdown().await;
    for n in 200..260 {
        create(&nodes[0], n);
    }
    until("replicated to the others", || nodes.iter().all(|n| n.sessions() == 260)).await;
    let id = nodes[0].store.cluster().borrow().as_ref().unwrap().member_named("c").unwrap().id;
    let down =
        |nodes: &[Node]| nodes[0].store.cluster().borrow().as_ref().unwrap().members[&id].down;
    until("declared down", || down(&nodes)).await;
    nodes.push(reopen(dir, config, echo).await.unwrap());
    assert_eq!(nodes[2].store.incarnation(), 2);
    until("caught up", || settled(&nodes, 3) && nodes[2].sessions() == 260).await;
    until("declared up", || !down(&nodes)).await;

    // Whichever director receives a command, the command reaches the leader (which refuses this one).
    for node in &nodes {
        let command = ControlCommand::EndPlanned { id: 7 };
        let outcome = node.store.control(command, TIMEOUT).await.unwrap();
        assert!(matches!(outcome, ControlOutcome::Refused(_)));
    }
    // One director is removed while it is stopped, and learns of its removal when it restarts. Another director is
    // removed while it runs.
    let Node { store, dir, config, echo, .. } = nodes.pop().unwrap();
    store.shutdown().await;
    until("declared down", || down(&nodes)).await;
    let force = Some("lost".to_owned());
    let outcome = nodes[0].store.remove(id, force.clone(), TIMEOUT).await.unwrap();
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
    let error = reopen(dir, config, echo).await.err().expect("opening the store is refused");
    assert!(error.to_string().contains("removed from the cluster"), "{error}");
    until("one voter", || settled(&nodes, 1)).await;
    let voter = nodes[0].store.groups()[0].voters[0];
    let outcome = nodes[0].store.remove(voter, force, TIMEOUT).await.unwrap();
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
    let at = nodes.iter().position(|n| n.id() == voter).unwrap();
    let gone = nodes.remove(at);
    until("removal noticed", || gone.store.eviction_reason().is_some()).await;
    until("the vote has moved", || settled(&nodes, 1)).await;
    nodes.push(gone);
    for node in nodes {
        node.store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_daemon_and_conflicting_identities_are_refused() {
    let first = open("a").await;
    first.store.init_cluster(4).await.unwrap();
    // A second daemon cannot use the same data directory.
    let second_daemon =
        Store::open(first.config.clone()).await.err().expect("opening the store is refused");
    assert!(matches!(second_daemon, StoreError::Locked(_)), "{second_daemon}");
    let joiner = open("b").await;
    let genuine = first.store.issue_token("b", Duration::from_secs(60)).await.unwrap();
    joiner.store.join(&genuine).await.unwrap();
    let again = joiner.store.join(&genuine).await.unwrap_err();
    assert!(matches!(again, StoreError::AlreadyMember { .. }), "{again}");
    // No join token is issued for a name that another director already has.
    let taken = first.store.issue_token("b", Duration::from_secs(60)).await.unwrap_err();
    assert!(taken.to_string().contains("b is already in the cluster"), "{taken}");
    // A data directory cannot be opened under another director's name.
    let Node { store, dir, mut config, echo, .. } = joiner;
    store.shutdown().await;
    config.name = "c".to_owned();
    let misnamed = reopen(dir, config, echo).await.err().expect("opening the store is refused");
    assert!(matches!(misnamed, StoreError::Identity { .. }), "{misnamed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_issued_after_ca_change_use_new_ca() {
    let first = open("a").await;
    first.store.init_cluster(4).await.unwrap();
    let second = open("b").await;
    let token = first.store.issue_token("b", Duration::from_secs(60)).await.unwrap();
    second.store.join(&token).await.unwrap();
    let old = first.store.issue_token("c", Duration::from_secs(60)).await.unwrap();
    let has_token =
        || second.store.cluster().borrow().as_ref().is_some_and(|c| c.tokens.contains_key("c"));
    until("token replicated", has_token).await;
    // One director replaces the certificate authority (CA). The other director issues a token at once, possibly
    // before it has applied the change.
    assert_eq!(second.store.replace_authority(TIMEOUT).await.unwrap(), ["c"]);
    let new = first.store.issue_token("c", Duration::from_secs(60)).await.unwrap();
    let authority = |token: &str| token.parse::<JoinToken>().unwrap().authority;
    assert_ne!(authority(&new), authority(&old));
    let third = open("c").await;
    third.store.join(&new).await.unwrap();
    until("settled", || settled(std::slice::from_ref(&third), 3)).await;
    for node in [first, second, third] {
        node.store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_refused_while_cluster_is_running() {
    let first = open("a").await;
    first.store.init_cluster(4).await.unwrap();
    let second = open("b").await;
    let record = first.store.backup().unwrap();
    let refused = second.store.restore_cluster(record.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("this cluster is still running: a ("), "{refused}");
    // A new director listens at the old director's address. It has a different key, so it does not block the restore.
    let Node { store, config, .. } = first;
    store.shutdown().await;
    let other = open_at("c", config.listen).await;
    other.store.init_cluster(4).await.unwrap();
    assert_eq!(second.store.restore_cluster(record).await.unwrap(), ["a"]);
    for node in [second, other] {
        node.store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_could_not_be_written_is_renewed_later() {
    let first = open("a").await;
    first.store.init_cluster(4).await.unwrap();
    let second = open("b").await;
    let token = first.store.issue_token("b", Duration::from_secs(60)).await.unwrap();
    second.store.join(&token).await.unwrap();
    // Replace the identity file, which holds the certificate, with a directory so that writing the file fails.
    let identity = second.config.data_dir.join("identity");
    std::fs::remove_file(&identity).unwrap();
    std::fs::create_dir_all(identity.join("in the way")).unwrap();
    first.store.replace_authority(TIMEOUT).await.unwrap();
    let token = first.store.issue_token("c", Duration::from_secs(600)).await.unwrap();
    let mut token: JoinToken = token.parse().unwrap();
    token.addresses = vec![second.config.listen];
    let third = open("c").await;
    // The second director still presents a certificate from the old CA, but the token names the new CA.
    let token = token.encode();
    let early = tokio::time::timeout(Duration::from_secs(1), third.store.join(&token)).await;
    assert!(early.is_err(), "{early:?}");
    std::fs::remove_dir_all(&identity).unwrap();
    third.store.join(&token).await.unwrap();
    for node in [first, second, third] {
        node.store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stable_cluster_spreads_the_leaders_of_its_shards() {
    let first = open("a").await;
    first.store.init_cluster(4).await.unwrap();
    let mut nodes = vec![first];
    for name in ["b", "c"] {
        let token = nodes[0].store.issue_token(name, Duration::from_secs(60)).await.unwrap();
        let node = open(name).await;
        node.store.join(&token).await.unwrap();
        nodes.push(node);
    }
    let led = || nodes.iter().map(|node| node.store.shards_led().len());
    until("every director leads its share", || settled(&nodes, 3) && led().eq([2, 1, 1])).await;
    (0..60).for_each(|n| create(&nodes[usize::from(n) % 3], n));
    until("the sessions are replicated", || nodes.iter().all(|node| node.sessions() == 60)).await;
    for node in nodes {
        node.store.shutdown().await;
    }
}
