//! Waits until a cluster protects its new connections, as an operator would before testing a failure.

use anyhow::{Context, Result, ensure};
use holdfast_admin::NodeStatus;
use holdfast_schema::format::Format;
use holdfast_schema::protection::Shortfall::{SoleDirector, SoleDomain};

use super::Plan;
use super::cluster::SETTLE_TIMEOUT;
use crate::admin;
use crate::wait::until;

/// Fails unless a director reports all the protection that the cluster's members can give.
pub fn check_protection(node: &NodeStatus) -> Result<()> {
    let is_complete = node.protection.is_some_and(|protection| {
        !protection.is_isolated
            && matches!(protection.shortfall, None | Some(SoleDirector | SoleDomain))
    });
    ensure!(is_complete, "{} reports {:?}", node.name, node.protection);
    Ok(())
}

/// Waits until every director reports protection, unless an older release's format has none. Returns the format.
pub async fn wait(plan: &Plan) -> Result<Format> {
    until("new connections are protected", SETTLE_TIMEOUT, async || {
        let mut format = Format::FIRST;
        for machine in plan.directors() {
            let status = admin::status(&plan.admin_socket(machine)).await?;
            let cluster = status.cluster.context("a director is not in the cluster")?;
            let Some(formats) = &cluster.format else { continue };
            format = formats.in_use;
            let expected = if plan.older_bin_dir.is_some() { format } else { formats.newest };
            if expected >= Format::ELEVENTH {
                let node = cluster.nodes.iter().find(|node| node.name == machine.name());
                check_protection(node.context("a director is not a member")?)?;
            }
        }
        Ok(format)
    })
    .await
}
