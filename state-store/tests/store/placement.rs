//! Tests clusters in which a shard is stored on only some directors.

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ControlCommand, MemberState};
use holdfast_schema::config::{ClusterSpec, SessionCopies};

use crate::lab::{Lab, SHARDS, TIMEOUT, record};

const SESSIONS: u16 = 100;

async fn set_copies(lab: &Lab, expected: u64, session_copies: SessionCopies) {
    let spec = Box::new(ClusterSpec { session_copies, ..ClusterSpec::default() });
    lab.control(ControlCommand::Configure { expected, spec, force: None }).await;
}

/// Waits until each director has exactly the sessions of its shards. The exception is the last director, which must
/// have all sessions because it created them.
async fn until_stored(lab: &Lab, copies: usize, is_creator_drained: bool) {
    let creator = lab.nodes.last().unwrap().id();
    lab.until("the sessions follow the placement", || {
        lab.nodes.iter().all(|node| {
            let cluster = node.store.cluster().borrow().clone().unwrap();
            let (stored, groups) = (node.store.shards_stored(), node.store.groups());
            let shard = |n| cluster.shards.shard(record(n, creator).bucket(&cluster.bucket_key));
            let own = (0..SESSIONS).filter(|n| node.id() == creator || stored.contains(shard(*n)));
            let follows = |shard| {
                stored.contains(shard) == cluster.is_placed_on(shard, node.id())
                    && !(is_creator_drained && cluster.is_placed_on(shard, creator))
            };
            node.sessions() == own.count()
                && node.store.caught_up().is_ok()
                && (0..SHARDS).map(ShardId).all(follows)
                && groups[1..].iter().all(|g| g.voters.len() + g.learners.len() == copies)
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_follow_the_placement_through_a_drain_and_a_restart() {
    let mut lab = Lab::new(5).await;
    lab.create_all(4, 0..SESSIONS, SESSIONS.into()).await;
    set_copies(&lab, 1, SessionCopies::Three).await;
    until_stored(&lab, 3, false).await;

    let (director, state) = (lab.nodes[4].id(), MemberState::Draining);
    lab.control(ControlCommand::SetState { director, state, force: None }).await;
    until_stored(&lab, 3, true).await;
    lab.nodes[4].store.applied_everywhere(TIMEOUT).await.unwrap();

    let old = lab.nodes.pop().unwrap();
    old.store.shutdown().await;
    lab.nodes.push(lab.start(old.dir, old.config, old.echo).await.unwrap());
    until_stored(&lab, 3, true).await;

    set_copies(&lab, 2, SessionCopies::All).await;
    until_stored(&lab, 5, false).await;
}
