//! Defines the cluster's records of the admin API's tokens.

use std::collections::BTreeSet;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::admin::{Identity, Role};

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
    /// The owner on whose behalf the holder acts. It is encoded only for the role `owner`, which format 8 added.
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

impl Grant {
    /// Describes the rights of the token with this name.
    pub fn identity(&self, name: &str, now_s: u64) -> Identity {
        Identity {
            token: Some(name.to_owned()),
            role: self.role,
            groups: self.groups.clone(),
            owner: self.owner.clone(),
            expires_in_s: self.expires_at_s.map(|at_s| at_s.saturating_sub(now_s)),
        }
    }
}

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
