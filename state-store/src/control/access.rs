//! Applies the commands that add and remove the admin API's tokens.

use holdfast_schema::cluster::{AccessCommand, ClusterState, MAX_ACCESS_TOKENS, RefusalCode};

use super::{CommandResult, refuse};

pub(super) fn apply(cluster: &mut ClusterState, command: &AccessCommand) -> CommandResult {
    match command {
        AccessCommand::Add { name, .. } if cluster.access.contains_key(name) => refuse(
            RefusalCode::Exists,
            format!("token {name} already exists"),
            format!("choose another name, or run `holdfast token remove {name}`"),
        ),
        AccessCommand::Add { .. } if cluster.access.len() >= MAX_ACCESS_TOKENS => refuse(
            RefusalCode::Precondition,
            format!("the cluster already has {MAX_ACCESS_TOKENS} tokens"),
            "remove the tokens that `holdfast token list` shows as expired",
        ),
        AccessCommand::Add { name, grant } => {
            cluster.access.insert(name.clone(), grant.clone());
            Ok(None)
        }
        AccessCommand::Remove { name } => match cluster.access.remove(name) {
            Some(_) => Ok(None),
            None => refuse(
                RefusalCode::NotFound,
                format!("there is no token {name}"),
                "`holdfast token list` shows the tokens",
            ),
        },
    }
}
