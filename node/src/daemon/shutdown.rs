//! Shuts the daemon down in order.

use std::time::Duration;

use holdfast_node_api::features::Api;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::heartbeat::Heartbeat;
use holdfast_node_routing::tables::drains;
use holdfast_node_traffic::persistence::saved;
use holdfast_schema::bucket::ShardSet;
use tokio::time::Instant;

/// How long in-flight packets are still forwarded after the routes are withdrawn.
const LINGER: Duration = Duration::from_millis(300);

/// The replication of sessions during shutdown is abandoned if it makes no progress for this long.
const REPLICATION_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for one pass of replicating sessions during shutdown. A shutdown makes two passes. Both passes and
/// the other shutdown steps must fit within the systemd unit's `TimeoutStopSec`.
const MAX_REPLICATION_TIME: Duration = Duration::from_secs(5);

/// How long a shutdown waits for the withdrawal of the routes to reach BIRD.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The systemd unit's `TimeoutStopSec`.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The time that systemd allows for the last steps, which copy the session database to the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Started components that need an orderly shutdown.
#[derive(Default)]
pub struct Running {
    pub heartbeat: Option<Heartbeat>,
    /// Whether this process bound the admin socket and must remove it.
    pub admin: bool,
    pub announcer: Option<tokio::task::JoinHandle<()>>,
}

/// Replicates the sessions that only this director has, so that the other directors can continue them. In a
/// single-director cluster, the next daemon continues them. While other directors are up, the function waits even if a
/// quorum is missing, because the Raft groups that store sessions may be electing leaders during a rolling restart.
async fn replicate_all(api: &Api, time_limit: Duration) {
    let node = &api.node;
    node.begin(Shutdown::Leaving);
    let Some(forwarder) = api.forwarder.get() else { return };
    if node.live_others().is_empty() && node.store.shards_with_quorum() == ShardSet::NONE {
        return;
    }
    let since_ms = mono_ms();
    let final_deadline = Instant::now() + time_limit;
    let (mut deadline, mut fewest_remaining) =
        (Instant::now() + REPLICATION_STALL_TIMEOUT, u64::MAX);
    loop {
        // Each iteration scans the whole session table.
        let table = forwarder.sessions().clone();
        let scan = tokio::task::spawn_blocking(move || table.flush().unreplicated_before(since_ms));
        match scan.await {
            Ok(0) => break,
            Ok(left) if left < fewest_remaining && Instant::now() < final_deadline => {
                fewest_remaining = left;
                deadline = final_deadline.min(Instant::now() + REPLICATION_STALL_TIMEOUT);
            }
            Ok(left) if Instant::now() >= deadline => {
                tracing::warn!(
                    left,
                    "some sessions that exist only on this director could not be replicated"
                );
                return;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot count the unreplicated sessions");
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // In a two-director cluster only one director is a Raft voter. The entries that the voter commits exist nowhere
    // else until the other director has applied them.
    if let Err(error) = node.store.applied_everywhere(REPLICATION_STALL_TIMEOUT).await {
        tracing::warn!(%error, "the other directors may not have applied all of this director's sessions");
    }
}

/// Withdraws the routes, forwards in-flight packets, records a clean shutdown and stops the guard.
///
/// All sessions are replicated before the traffic moves to the other directors, and again afterwards, because
/// new connections keep arriving at this director until the router has processed the withdrawal.
pub async fn stop(api: &Api, mut running: Running, clean: bool) {
    let (node, guard) = (&api.node, &api.announcer.guard);
    tracing::info!("stopping");
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    // A failed daemon gets less time, because it may be dropping the traffic that it still attracts.
    let time_limit = if clean { MAX_REPLICATION_TIME } else { REPLICATION_STALL_TIMEOUT };
    replicate_all(api, time_limit).await;
    if let (Some(announcer), Some(announce)) = (&mut running.announcer, &node.spec.announce)
        && clean
        && api.announcer.status().ready
        && api.announcer.bird.is_some()
    {
        let limit = Duration::from_millis(announce.convergence_ms.into());
        let extension = (limit + STOP_TIMEOUT).as_micros() as u32;
        let _ = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(extension)]);
        node.begin(Shutdown::HandingOver);
        if tokio::time::timeout(limit, announcer).await.is_ok() {
            running.announcer = None;
        }
    }
    node.begin(Shutdown::Withdrawing);
    // The announcer withdraws the routes before it returns. The timeout keeps it from blocking the shutdown forever.
    if let Some(announcer) = running.announcer {
        let _ = tokio::time::timeout(WITHDRAWAL_TIMEOUT, announcer).await;
    }
    if let Some(guard) = guard {
        guard.command_release();
    }
    if let Some(forwarder) = api.forwarder.get() {
        // The only director of a cluster keeps its routes. Packets therefore arrive until the daemon exits, and there
        // is no point in waiting for the last ones.
        if !guard.as_ref().is_some_and(|guard| guard.is_alone()) {
            tokio::time::sleep(LINGER).await;
        }
        replicate_all(api, time_limit).await;
        // After a failure, do not mark the shutdown as clean. The cause of the failure may be in the session table's
        // memory, which the next process inherits.
        if clean {
            forwarder.sessions().restart().mark_clean_shutdown();
        }
    }
    tokio::join!(saved::save(&api.persistence), drains::record(node, &api.forwarder));
    node.begin(Shutdown::Stopping);
    let extension = SAVE_TIMEOUT.as_micros() as u32;
    let _ = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(extension)]);
    node.store.clone().shutdown().await;
    if let Some(heartbeat) = running.heartbeat {
        let _ = tokio::task::spawn_blocking(move || heartbeat.stop()).await;
    }
    let (forwarder, is_alone) =
        (api.forwarder.clone(), guard.as_ref().is_some_and(|guard| guard.is_alone()));
    let stop = move || forwarder.get().map(|f| if is_alone { f.hand_over() } else { f.stop() });
    // Limit the wait, so that a hung worker cannot prevent the exit.
    let _ = tokio::time::timeout(WITHDRAWAL_TIMEOUT, tokio::task::spawn_blocking(stop)).await;
    let sessions = api.sessions.clone();
    let _ = tokio::task::spawn_blocking(move || sessions.close_log()).await;
    if running.admin {
        // Remove the socket file, because a stale file would mislead clients and operators.
        let _ = std::fs::remove_file(&node.spec.admin_socket);
    }
    tracing::info!("stopped");
}
