//! Prepares this director for its planned change. A draining director first waits until its own sessions are stored.
//!
//! The director then commits a no-op, the *barrier*, in every shard, and applies the logs up to it. The store reports only
//! that the replicas have caught up once since the start, and they may have fallen behind in a stall or partition.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::sessions::Sessions;
use tokio::task::JoinHandle;

/// The time for committing a barrier, and again for applying it. After that, a new barrier is committed.
pub const BARRIER_TIMEOUT_MS: u64 = 3_000;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOG_INTERVAL_MS: u64 = 10_000;

/// The ID of the planned change, and the task that prepares for it.
#[derive(Default)]
pub(super) struct Preparation(Option<(u64, JoinHandle<()>)>);

impl Preparation {
    /// The ID of the planned change for which this director is prepared.
    pub(super) fn done(&self) -> Option<u64> {
        self.0.as_ref().filter(|(_, task)| task.is_finished()).map(|(id, _)| *id)
    }

    /// Starts, continues or cancels the preparation.
    pub(super) fn follow(
        &mut self,
        node: &Arc<Node>,
        sessions: &Arc<Sessions>,
        planned: Option<u64>,
    ) {
        if let Some((_, task)) = self.0.take_if(|(id, _)| Some(*id) != planned) {
            task.abort();
        }
        if self.0.is_none() {
            self.0 = planned.map(|id| (id, tokio::spawn(prepare(node.clone(), sessions.clone()))));
        }
    }
}

/// Whether the applied index of every shard has reached the barrier.
pub fn has_applied(applied: &[u64], barrier: &[u64]) -> bool {
    applied.len() == barrier.len() && applied.iter().zip(barrier).all(|(at, end)| at >= end)
}

async fn prepare(node: Arc<Node>, sessions: Arc<Sessions>) {
    let since_ms = mono_ms();
    let mut logged_ms = since_ms;
    while let Err(obstacle) = attempt(&node, sessions.clone(), since_ms).await {
        if mono_ms() >= logged_ms + LOG_INTERVAL_MS {
            tracing::warn!("the planned change is waiting: {obstacle}");
            logged_ms = mono_ms();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn attempt(node: &Node, sessions: Arc<Sessions>, since_ms: u64) -> Result<(), String> {
    if tokio::task::spawn_blocking(move || sessions.is_flushing(since_ms)).await.unwrap_or(true) {
        return Err("this director has unreplicated sessions".to_owned());
    }
    let timeout = Duration::from_millis(BARRIER_TIMEOUT_MS);
    let barrier = node.store.barrier(timeout).await.map_err(|error| error.to_string())?;
    let until_ms = mono_ms() + BARRIER_TIMEOUT_MS;
    while !has_applied(&node.store.applied(), &barrier) {
        if mono_ms() >= until_ms {
            return Err("this director lags behind a session group".to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
