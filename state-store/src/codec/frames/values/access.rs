//! Builds the sample values for the admin API's tokens.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{AccessCommand, Grant, Role};

use super::{Samples, name};

fn grant(role: Role) -> Grant {
    let owner = (role == Role::Owner).then(|| "o1".into());
    Grant { secret_hash: [1; 32], role, owner, groups: ["g0".into()].into(), expires_at_s: Some(2) }
}

impl Samples {
    pub(super) fn access(&self) -> BTreeMap<String, Grant> {
        let roles = each!(self.0, Role {
            7 Role::Viewer => Role::Viewer,
            7 Role::Deployer => Role::Deployer,
            7 Role::Editor => Role::Editor,
            7 Role::Admin => Role::Admin,
            8 Role::Owner => Role::Owner,
        });
        roles.into_iter().map(|(name, role)| (name.to_owned(), grant(role))).collect()
    }

    /// Returns a sample of each command that changes access tokens.
    pub(crate) fn access_commands(&self) -> Vec<(&'static str, AccessCommand)> {
        each!(self.0, AccessCommand {
            7 AccessCommand::Add { .. } => AccessCommand::Add { name: "t1".into(), grant: grant(Role::Deployer) },
            7 AccessCommand::Remove { .. } => AccessCommand::Remove { name: "t1".into() },
        })
    }
}
