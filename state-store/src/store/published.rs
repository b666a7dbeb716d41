//! Publishes the most recently applied cluster state to the rest of the daemon.

use std::collections::HashMap;
use std::sync::Arc;

use holdfast_schema::cluster::{ClusterState, ControlOutcome, DirectorId, RequestId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{oneshot, watch};

pub use crate::view::View;

/// Tasks that wait for the outcomes of requests proposed by this director.
type Waiters = HashMap<RequestId, Vec<oneshot::Sender<ControlOutcome>>>;

/// The latest view, and the tasks that wait for updates.
#[derive(Default)]
pub struct Published {
    view: RwLock<Option<Arc<View>>>,
    cluster: watch::Sender<Option<Arc<ClusterState>>>,
    waiters: Mutex<Waiters>,
    /// The replicas that vote in the control group.
    pub(super) control_voters: Mutex<Vec<u64>>,
    /// The sender behind [`super::Store::changes`].
    pub changes: watch::Sender<()>,
}

impl Published {
    /// The latest view.
    pub fn view(&self) -> Option<Arc<View>> {
        self.view.read().clone()
    }

    /// Subscribes to changes of the cluster state.
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<ClusterState>>> {
        self.cluster.subscribe()
    }

    /// Publishes a new view, unless it is older than the current view. Older views occur after a restart: the last
    /// saved membership is published first, and the log is then replayed from an earlier point. The published
    /// membership epoch and configuration revision therefore never decrease within one history of the control log.
    pub fn publish(&self, view: View) {
        let mut current = self.view.write();
        let cluster = view.cluster.clone();
        let older = |current_view: &Arc<View>| {
            let current_cluster = &current_view.cluster;
            // Compare the generations first, because the epoch and the revision can decrease when a take-over starts a
            // new generation.
            if cluster.control.generation != current_cluster.control.generation {
                return cluster.control.generation < current_cluster.control.generation;
            }
            // The saved state can stem from a discarded log, whose numbers may exceed those of the majority's log. The
            // director then takes a new seat, and seats only grow, so a view with a higher seat is newer.
            let is_higher = |(id, seat): (&DirectorId, &u32)| {
                current_cluster.control_member(*id).is_some()
                    && current_cluster.control.seats.get(id) < Some(seat)
            };
            if cluster.control.seats.iter().any(is_higher) {
                return false;
            }
            cluster.membership_epoch < current_cluster.membership_epoch
                || cluster.revision < current_cluster.revision
                || (cluster.membership_epoch == current_cluster.membership_epoch
                    && cluster.discovery.version < current_cluster.discovery.version)
                || (cluster.membership_epoch == current_cluster.membership_epoch
                    && cluster.certificates.version < current_cluster.certificates.version)
        };
        if current.as_ref().is_some_and(older) {
            return;
        }
        *current = Some(Arc::new(view));
        drop(current);
        self.cluster.send_replace(Some(cluster));
    }

    /// Publishes `state` to the subscribers if their current state is `base`. The view is not changed. If `state` is
    /// `None`, publishes the view's state again.
    pub fn overlay(&self, base: &Arc<ClusterState>, state: Option<Arc<ClusterState>>) {
        let state = state.or_else(|| Some(self.view()?.cluster.clone()));
        self.cluster.send_if_modified(|current| {
            let is_base = |cluster: &Option<Arc<ClusterState>>| {
                cluster.as_ref().is_some_and(|c| Arc::ptr_eq(c, base))
            };
            let replaces = is_base(current) && !is_base(&state);
            if replaces {
                *current = state;
            }
            replaces
        });
    }

    /// Reports that the store's status may have changed.
    pub fn notify(&self) {
        self.changes.send_replace(());
    }

    /// Returns a receiver for the outcome of a request that this director is about to propose.
    pub fn wait_for(&self, request: RequestId) -> oneshot::Receiver<ControlOutcome> {
        let (sender, receiver) = oneshot::channel();
        let mut waiters = self.waiters.lock();
        // Remove waiters that have given up.
        waiters.retain(|_, list| {
            list.retain(|w| !w.is_closed());
            !list.is_empty()
        });
        waiters.entry(request).or_default().push(sender);
        receiver
    }

    /// Delivers the outcome of a request to its waiters.
    pub fn complete(&self, request: RequestId, outcome: &ControlOutcome) {
        for waiter in self.waiters.lock().remove(&request).into_iter().flatten() {
            // The waiter may have given up.
            let _ = waiter.send(outcome.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::disk::ControlRecord;
    use crate::control::tests::Cluster;
    use holdfast_schema::cluster::ControlCommand;

    #[test]
    fn fetched_log_replaces_the_saved_state_of_a_discarded_log() {
        let (published, mut cluster) = (Published::default(), Cluster::of(3));
        let mut discarded = cluster.record.clone();
        discarded.cluster.revision += 40;
        published.publish(View::of(&discarded));
        cluster.expect_done(ControlCommand::TakeSeat { director: DirectorId(1), seat: 3 });
        published.publish(View::of(&cluster.record));
        assert_eq!(published.view().unwrap().cluster.revision, cluster.record.cluster.revision);
    }

    #[test]
    fn log_replay_does_not_restore_removed_members() {
        let published = Published::default();
        let view = |record: &ControlRecord| View::of(record);
        let mut cluster = Cluster::of(3);
        let checkpoint = cluster.record.clone();
        let lost = ControlCommand::Remove { director: DirectorId(3), force: Some("lost".into()) };
        cluster.expect_done(lost);
        // As after a restart, publish the state saved by the last run, then the checkpoint, then the replayed log.
        let mut saved = view(&cluster.record);
        saved.ca_key.clear();
        published.publish(saved);
        published.publish(view(&checkpoint));
        let current = || published.view().unwrap();
        assert!(!current().cluster.members.contains_key(&DirectorId(3)));
        let updates = published.subscribe();
        assert!(!updates.borrow().as_ref().unwrap().members.contains_key(&DirectorId(3)));
        published.publish(view(&cluster.record));
        assert_eq!(current().ca_key, "key", "the CA key comes from the replayed log");
    }
}
