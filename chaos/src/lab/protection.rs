//! Waits until a cluster protects its new connections, as an operator would before testing a failure.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_admin::NodeStatus;
use holdfast_schema::protection::Shortfall::{SoleDirector, SoleDomain};

use super::Plan;
use super::cluster::SETTLE_TIMEOUT;
use crate::admin;
use crate::wait::until;

/// A failure within three seconds of a recovery counts as flapping, and quadruples the length of an isolation.
const FLAPPING: Duration = Duration::from_secs(3);

/// Tracks for how long a cluster has been protected, so that successive faults stay independent.
#[derive(Default)]
pub struct Steadiness(Option<Instant>);

impl Steadiness {
    /// Takes the result of a check of the protection. Fails while a fault could still count as flapping.
    pub fn observe(&mut self, check: Result<()>) -> Result<()> {
        let since = self.0.take().unwrap_or_else(Instant::now);
        check?;
        self.0 = Some(since);
        ensure!(since.elapsed() > FLAPPING, "the protection has only just returned");
        Ok(())
    }
}

/// Fails unless a director reports all the protection that the cluster's members can give.
pub fn check_protection(node: &NodeStatus) -> Result<()> {
    let is_complete = node.protection.is_some_and(|protection| {
        !protection.is_isolated
            && matches!(protection.shortfall, None | Some(SoleDirector | SoleDomain))
    });
    ensure!(is_complete, "{} reports {:?}", node.name, node.protection);
    Ok(())
}

/// Waits until every director reports protection.
pub async fn wait(plan: &Plan) -> Result<()> {
    until("new connections are protected", SETTLE_TIMEOUT, async || check(plan).await).await
}

/// Like [`wait`], for a fault that follows at once.
pub async fn wait_until_steady(plan: &Plan) -> Result<()> {
    let mut steadiness = Steadiness::default();
    until("the protection is steady", SETTLE_TIMEOUT, async || {
        steadiness.observe(check(plan).await)
    })
    .await
}

async fn check(plan: &Plan) -> Result<()> {
    for machine in plan.directors() {
        let status = admin::status(&plan.admin_socket(machine)).await?;
        let cluster = status.cluster.context("a director is not in the cluster")?;
        let node = cluster.nodes.iter().find(|node| node.name == machine.name());
        check_protection(node.context("a director is not a member")?)?;
    }
    Ok(())
}
