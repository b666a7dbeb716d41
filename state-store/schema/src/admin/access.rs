//! Defines the roles of the admin API's clients, and the requests that manage their tokens.

use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::Route;

/// The operations that a client may perform. Each role except `owner` includes the roles before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Role {
    /// Reads status, traffic and the configuration without its secrets.
    Viewer,
    /// Also drains and undrains backends and changes their weights, in named groups.
    Deployer,
    /// Also reads and changes the whole configuration, and inspects clients' sessions.
    Editor,
    /// Also manages tokens, directors, proxies, certificates, captures, backups and recovery.
    Admin,
    /// Reads and changes the services of one owner, and nothing else.
    Owner,
}

// Compare roles by their position in `Role::ALL`. A derived order would be wrong, because the variants are ordered by
// their encoding and not by their rights.
impl PartialOrd for Role {
    fn partial_cmp(&self, other: &Role) -> Option<std::cmp::Ordering> {
        let rank = |role: &Role| Role::ALL.iter().position(|other| other == role);
        rank(self).partial_cmp(&rank(other))
    }
}

impl Role {
    /// All roles, from the lowest to the highest.
    pub const ALL: [Role; 5] =
        [Role::Owner, Role::Viewer, Role::Deployer, Role::Editor, Role::Admin];

    /// The role's name in commands and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Deployer => "deployer",
            Role::Editor => "editor",
            Role::Admin => "admin",
            Role::Owner => "owner",
        }
    }

    /// Whether the role receives the configuration's secrets. Other roles receive `[redacted]` in their place. An owner
    /// can read only its own services.
    pub fn reads_secrets(self) -> bool {
        self >= Role::Editor || self == Role::Owner
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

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
}

/// The cluster's tokens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenList {
    /// The rights of each token, ordered by name.
    pub tokens: Vec<Identity>,
}
