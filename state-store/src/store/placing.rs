//! Records this director's failure domain. While this director leads the control group, also runs the planner that
//! places shards on directors.

use std::sync::Weak;
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlCommand, PlacementCommand};
use tokio::sync::watch;

use super::Shared;
use super::member::Member;
use super::watch::upgrade_both;
use crate::placement::{Planner, STEP_INTERVAL, progress};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut changes: watch::Receiver<()>,
) {
    let (started, mut planner, mut is_busy) = (Instant::now(), Planner::default(), true);
    while std::mem::take(&mut is_busy) || changes.changed().await.is_ok() {
        tokio::time::sleep(STEP_INTERVAL).await;
        let Some((store, me)) = upgrade_both(&shared, &member) else { return };
        let view = store.shared.published.view();
        let (Some(view), Some(sessions)) = (view, me.sessions.get()) else { continue };
        let (cluster, domain) = (&view.cluster, &store.shared.config.failure_domain);
        let now = started.elapsed();
        let command = if cluster.placement.domains.get(&me.me) != domain.as_ref() {
            Some(PlacementCommand::SetDomain { director: me.me, domain: domain.clone() })
        } else if me.leads_control() {
            planner.step(now, cluster, &progress(cluster, &sessions.states))
        } else {
            planner = Planner::default();
            None
        };
        is_busy = command.is_some() || planner.is_waiting(now);
        if let Some(command) = command.map(ControlCommand::Placement)
            && let Err(e) = store.control(command, COMMIT_TIMEOUT).await
        {
            tracing::debug!(%e, "the change of the placement was not committed");
        }
    }
}
