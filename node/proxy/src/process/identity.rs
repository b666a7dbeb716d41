//! Stores the result of the enrolment, which does not change until the proxy enrols again.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use holdfast_schema::proxy::{DirectorContact, Position, Secret};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::{NotEnrolled, files};

const FILE: &str = "identity.json";

/// An enrolled proxy.
#[derive(Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    /// The address of the traffic port.
    pub address: SocketAddr,
    pub status_port: u16,
    /// The private key in PEM form.
    pub key: Secret,
    /// The SHA-256 of the token's secret, which identifies a retry of the same enrolment.
    pub token_hash: String,
    /// The directors at the time of the enrolment.
    pub directors: Vec<DirectorContact>,
    /// The position of the enrolment.
    pub position: Position,
}

pub fn exists(state_dir: &Path) -> bool {
    state_dir.join(FILE).exists()
}

/// Waits for an exclusive lock on the stored identity. Returns `None` if there is no readable identity to protect.
///
/// The cluster revokes the old key before an enrolment can store the new key. The enrolment holds this lock meanwhile,
/// so that a running proxy does not mistake the revocation for its removal and delete the identity.
pub fn lock(state_dir: &Path) -> Option<Flock<File>> {
    Flock::lock(File::open(state_dir.join(FILE)).ok()?, FlockArg::LockExclusive).ok()
}

impl Identity {
    pub fn read(state_dir: &Path) -> Result<Identity> {
        let path = state_dir.join(FILE);
        let missing = || NotEnrolled(format!("{} has no enrolled proxy", state_dir.display()));
        let content = files::read(&path)?.ok_or_else(missing)?;
        let damaged = |error| NotEnrolled(format!("{} is damaged ({error})", path.display()));
        Ok(serde_json::from_slice(&content).map_err(damaged)?)
    }

    pub fn write(&self, state_dir: &Path) -> Result<()> {
        let content = serde_json::to_vec(self).context("cannot encode the identity")?;
        files::replace(&state_dir.join(FILE), &content)
    }

    pub fn remove(state_dir: &Path) -> Result<()> {
        files::remove(&state_dir.join(FILE))
    }
}
