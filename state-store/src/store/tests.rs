//! Tests the store's startup step by step, in a cluster with a single member.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};

use futures_util::future::{self, BoxFuture};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};

use super::Store;
use super::inbound::Inbox;
use super::member::{Groups, Member};
use super::types::{PeerCalls, StoreConfig};
use crate::codec::wire::Response;
use crate::memory::MemoryNetwork;
use crate::peer::tests::{TIMEOUT, wait_until};
use crate::shard::tests::key;
use crate::storage::sessions::SessionFiles;

const SHARDS: u16 = 4;

/// A sink that stores nothing. It reports each shard that is loaded into it on a channel, and blocks until the report
/// is received or the receiver is dropped.
pub struct NullSink(mpsc::SyncSender<ShardId>);

/// Creates the sink and the receiver for its reports.
pub fn null_sink() -> (Arc<NullSink>, mpsc::Receiver<ShardId>) {
    let (sender, receiver) = mpsc::sync_channel(0);
    (Arc::new(NullSink(sender)), receiver)
}

impl SessionSink for NullSink {
    fn created(&self, _: &SessionRecord) {}
    fn updated(&self, _: &SessionUpdate) {}
    fn expired(&self, _: &FlowKey, _: &Incarnation) {}
    fn installed(&self, shard: ShardId, _: &[SessionRecord]) {
        let _ = self.0.send(shard);
    }
    fn duplicate_found(&self, _: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> SessionLookup {
        SessionLookup::NotFound
    }
}

/// A stub handler for calls from other directors. A lone director receives none.
struct NoCalls;

impl PeerCalls for NoCalls {
    fn call(&self, _: DirectorId, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }
    fn message(&self, _: DirectorId, _: Vec<u8>) {}
}

/// Returns a store that is not in a cluster yet, and its temporary directory, which is deleted when dropped.
async fn waiting() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let (data, listen) = (dir.path().join("data"), SocketAddr::from(([127, 0, 0, 1], 20_001)));
    let config = StoreConfig::new(data, "d1".to_owned(), listen, Arc::new(NoCalls));
    let store = Store::open_with(config, Arc::new(MemoryNetwork::new())).await.unwrap();
    (dir, store)
}

/// Returns a member in mid-startup and its session groups. Neither has been published (made visible to other tasks).
fn starting(store: &Store) -> (Arc<Member>, Groups) {
    let shared = &store.shared;
    let identity = store.create_cluster(SHARDS).unwrap();
    let inbox = Arc::new(Inbox::new(Arc::downgrade(shared)));
    let transport = shared.connector.bind(shared.config.listen, &identity, inbox).unwrap();
    let (parts, db) = (shared.dependencies(), shared.control_db.clone());
    let member = Arc::new(
        Member::start(
            parts,
            db,
            identity,
            transport,
            (false, tokio::sync::mpsc::unbounded_channel().0),
        )
        .unwrap(),
    );
    let groups = member.open_sessions().unwrap();
    (member, groups)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_marker_discards_the_sessions_once() {
    let (dir, mut store) = waiting().await;
    store.init_cluster(SHARDS).await.unwrap();
    let marker = dir.path().join("disk-failed");
    let config =
        StoreConfig { failure_marker: Some(marker.clone()), ..store.shared.config.clone() };
    let witness = SessionFiles::of(&config.data_dir).path().join("witness");
    for has_failed in [false, true, false] {
        wait_until("caught up", || store.caught_up().is_ok()).await;
        store.shutdown().await;
        std::fs::write(&witness, "").unwrap();
        if has_failed {
            std::fs::write(&marker, "").unwrap();
        }
        store = Store::open_with(config.clone(), Arc::new(MemoryNetwork::new())).await.unwrap();
        assert_eq!((witness.exists(), marker.exists()), (!has_failed, false));
    }
    store.shutdown().await;
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Attach,
    PublishGroups,
    PublishMember,
}

/// A normal start publishes the groups before the member. After data loss, the groups are published last.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sink_receives_all_shards_in_any_startup_order() {
    use Step::{Attach, PublishGroups, PublishMember};

    let orders = [
        [Attach, PublishGroups, PublishMember],
        [PublishGroups, Attach, PublishMember],
        [PublishGroups, PublishMember, Attach],
        [Attach, PublishMember, PublishGroups],
        [PublishMember, Attach, PublishGroups],
        [PublishMember, PublishGroups, Attach],
    ];
    for order in orders {
        let (_dir, store) = waiting().await;
        let (member, groups) = starting(&store);
        let mut groups = Some(groups);
        let (sink, installed) = null_sink();
        for step in order {
            match step {
                Attach => store.attach_sink(sink.clone()),
                PublishGroups => member.publish_sessions(groups.take().unwrap()),
                PublishMember => store.publish_member(&member),
            }
        }
        let mut shards = BTreeSet::new();
        while shards.len() < usize::from(SHARDS) {
            let Ok(shard) = installed.recv_timeout(TIMEOUT) else {
                panic!("{order:?}: the sink received only {shards:?}");
            };
            shards.insert(shard);
        }
        drop(installed);
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_does_not_report_session_absent_until_sink_is_loaded() {
    let (_dir, store) = waiting().await;
    store.init_cluster(SHARDS).await.unwrap();
    wait_until("caught up", || store.caught_up().is_ok()).await;
    let (member, key, last) = (store.member().unwrap(), key(1), SHARDS - 1);
    let (sink, installed) = null_sink();
    store.attach_sink(sink);
    let query = || store.answer_miss(&member, &key, last);
    // The order matters. The query asks Raft to confirm the leadership before the sink has received the first shard,
    // and the confirmation completes between the deliveries of two shards.
    let all_but_the_last = async {
        for _ in 0..last {
            installed.recv_timeout(TIMEOUT).unwrap();
        }
    };
    let (answer, ()) = future::join(query(), all_but_the_last).await;
    assert_eq!(answer, Response::DontKnow);
    drop(installed);
    wait_until("loaded the last shard", || store.caught_up().is_ok()).await;
    assert!(matches!(query().await, Response::No { as_leader: true, .. }));
    store.shutdown().await;
}
