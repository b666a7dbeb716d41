//! Defines the rights of the admin API's clients, and the requests that manage their tokens.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{Grant, Role};
use serde::{Deserialize, Serialize};

use super::{Route, Secret};

/// A client's rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Identity {
    /// The name of the client's token. It is null for a client that uses the socket without a token.
    pub token: Option<String>,
    /// The client's role.
    pub role: Role,
    /// The groups in which a deployer may change backends.
    pub groups: BTreeSet<String>,
    /// The owner as which a token with the role `owner` acts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The seconds until the token expires; 0 if it has expired, and null if it never expires.
    pub expires_in_s: Option<u64>,
}

impl Identity {
    /// Describes the rights of the token with this name.
    pub fn of_token(name: &str, grant: &Grant, now_s: u64) -> Identity {
        Identity {
            token: Some(name.to_owned()),
            role: grant.role,
            groups: grant.groups.clone(),
            owner: grant.owner.clone(),
            expires_in_s: grant.expires_at_s.map(|at_s| at_s.saturating_sub(now_s)),
        }
    }

    /// The identity of a client that uses the socket without a token.
    pub fn local() -> Identity {
        Identity {
            token: None,
            role: Role::Admin,
            groups: BTreeSet::new(),
            owner: None,
            expires_in_s: None,
        }
    }

    /// Whether the client's role permits a route.
    pub fn may(&self, route: Route) -> bool {
        self.role >= route.role() || self.role == Role::Owner && Route::OF_OWNERS.contains(&route)
    }

    /// Whether the client may drain the backends of a group and change their weights.
    pub fn may_deploy(&self, group: &str) -> bool {
        self.role >= Role::Editor || self.role == Role::Deployer && self.groups.contains(group)
    }
}

/// Request to create a token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenRequest {
    /// The token's name, which appears in the log and in the history.
    pub name: String,
    /// The token's role.
    pub role: Role,
    /// The groups in which the token may change backends. Required for a deployer, and refused for other roles.
    #[serde(default)]
    pub groups: BTreeSet<String>,
    /// The owner as which the token acts. Required for the role `owner`, and refused for other roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The token's lifetime in seconds, of at most ten years. Without it, the token never expires.
    #[serde(default)]
    #[cfg_attr(test, schemars(range(min = 1)))]
    pub expires_in_s: Option<u64>,
    /// The directors' addresses as `HOST:PORT`, if clients cannot use each director's `admin-address`.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// An earlier token of this name, or at least 32 random characters from which the token is derived. With it, the
    /// request can be repeated, and gives the same token after a restore. Without it, the cluster chooses the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
}

/// The tolerated difference between the clock that set a token's expiry and the clock that reads it.
const CLOCK_TOLERANCE_S: u64 = 60;

impl TokenRequest {
    /// Whether an existing token is valid, has the requested rights, and does not outlast the requested lifetime.
    pub fn is_met_by(&self, token: &Identity) -> bool {
        let has_lifetime = match (self.expires_in_s, token.expires_in_s) {
            (Some(wanted), Some(left)) => {
                left > 0 && left <= wanted.saturating_add(CLOCK_TOLERANCE_S)
            }
            (wanted, left) => wanted == left,
        };
        has_lifetime
            && token.token.as_ref() == Some(&self.name)
            && token.role == self.role
            && token.groups == self.groups
            && token.owner == self.owner
    }
}

/// A new token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenAdded {
    /// The token's name.
    pub name: String,
    /// The token's text. The cluster keeps no copy.
    pub token: String,
    /// The addresses that the token contains. A client tries them in turn.
    pub addresses: Vec<String>,
    /// The directors whose address the token lacks, because they have no `admin-address` or did not respond.
    pub missing: Vec<String>,
    /// Whether the cluster already had a token with this name, secret and rights. Its expiry stays the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
}

/// The cluster's tokens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenList {
    /// The rights of each token, ordered by name.
    pub tokens: Vec<Identity>,
}
