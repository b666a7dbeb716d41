//! Applies changes of the shards' placement. [`crate::placement`] plans them.

use holdfast_schema::cluster::{ClusterState, PlacementCommand, RefusalCode};

use super::{CommandResult, members, refuse};

pub(super) fn apply(cluster: &mut ClusterState, command: &PlacementCommand) -> CommandResult {
    match command {
        PlacementCommand::Assign { expected, replicas } => {
            if *expected != cluster.placement.version {
                return refuse(RefusalCode::Precondition, "the placement has changed", "");
            }
            cluster.placement.replicas.clone_from(replicas);
            // Start a new epoch, because the placement determines the witnesses, and all directors must agree on the
            // witnesses within an epoch.
            cluster.membership_epoch += 1;
        }
        PlacementCommand::SetDomain { director, domain } => {
            members::find(cluster, *director)?;
            cluster.placement.domains.remove(director);
            cluster.placement.domains.extend(domain.clone().map(|domain| (*director, domain)));
        }
    }
    cluster.placement.domains.retain(|director, _| cluster.members.contains_key(director));
    cluster.placement.version += 1;
    Ok(None)
}
