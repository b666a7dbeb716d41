//! Defines the cluster's records of the admin API's tokens.

use std::collections::BTreeSet;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The maximum number of tokens in a cluster.
pub const MAX_ACCESS_TOKENS: usize = 1_000;

/// The maximum number of groups that a deployer's token names.
pub const MAX_TOKEN_GROUPS: usize = 100;

/// The rights of a token's holder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// SHA-256 of the token's secret.
    pub secret_hash: [u8; 32],
    /// The holder's role.
    pub role: Role,
    /// The groups in which a deployer may change backends.
    pub groups: BTreeSet<String>,
    /// The expiry time in seconds since the Unix epoch. Each director compares it with its own clock.
    pub expires_at_s: Option<u64>,
    /// The owner on whose behalf the holder acts. It is encoded only for the role `owner`.
    pub owner: Option<String>,
}

impl Encode for Grant {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        (self.secret_hash, self.role, &self.groups, self.expires_at_s).encode(to)?;
        if self.role == Role::Owner { self.owner.encode(to) } else { Ok(()) }
    }
}

impl<Context> Decode<Context> for Grant {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (secret_hash, role, groups, expires_at_s) = Decode::decode(from)?;
        let owner = if role == Role::Owner { Decode::decode(from)? } else { None };
        Ok(Grant { secret_hash, role, groups, expires_at_s, owner })
    }
}

bincode::impl_borrow_decode!(Grant);

/// A command that changes the tokens.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum AccessCommand {
    /// Add a token.
    Add {
        /// The token's name.
        name: String,
        /// The holder's rights.
        grant: Grant,
    },
    /// Remove a token.
    Remove {
        /// The token's name.
        name: String,
    },
}

/// The operations that a client may perform. Each role except `owner` includes the roles before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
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
