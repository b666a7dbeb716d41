//! Manages the *site certificates*: the certificates that listeners present, and the CAs that listeners and groups
//! trust. The directors' own certificates are the subject of [`holdfast_node_cluster::certificates`].
//!
//! | module | what it does |
//! |---|---|
//! | [`inspect`] | validates uploaded files (pure) |
//! | [`keys`] | exchanges the storage keys, which encrypt the private keys, between directors |
//! | [`reseal`] | moves a certificate from an exposed storage key to a new one (pure) |
//! | [`acme`] | obtains and renews certificates on the control group's leader |
//! | [`coverage`] | finds the names that have no certificate, or would lose it (pure) |
//! | [`report`] | describes the certificates for operators (pure) |

pub mod acme;
pub mod coverage;
pub mod inspect;
pub mod keys;
pub mod report;
pub mod reseal;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{CertificateChange, ClusterState, ControlCommand, ControlOutcome};
use holdfast_state_store::StoreError;

pub use super::proxies::secrets::{PRIVATE_KEY, PROXY_SECRET};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::unix_ms;

/// The `purpose` argument that the keyring needs to encrypt and decrypt the key of an external account binding.
pub const EAB_KEY: &str = "EAB key";

/// The purpose with which the credentials of ACME accounts are sealed.
const ACME_ACCOUNT: &str = "ACME account";

/// The time limit for committing a change.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait until this director has applied a committed change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The current time in seconds since the Unix epoch.
pub fn now_s() -> i64 {
    (unix_ms() / 1_000) as i64
}

/// Returns the state that this director has applied. The copy in the data directory has no certificates.
pub fn applied(node: &Node) -> Result<Arc<ClusterState>, StoreError> {
    node.store.cluster().borrow().clone().ok_or(StoreError::NotMember)
}

/// Commits a change, waits briefly until this director has applied it, and returns the certificates' new version.
pub async fn commit(node: &Node, change: CertificateChange) -> Result<u64, StoreError> {
    let command = ControlCommand::Certificates(Box::new(change));
    let version = match node.store.control(command, COMMIT_TIMEOUT).await? {
        ControlOutcome::Done { number, .. } => number.unwrap_or_default(),
        ControlOutcome::Refused(refusal) => return Err(StoreError::Refused(refusal)),
    };
    let mut states = node.store.cluster();
    let visible =
        states.wait_for(|state| state.as_ref().is_some_and(|s| s.certificates.version >= version));
    // The change is committed even if this director's replica lags.
    let _ = tokio::time::timeout(APPLY_TIMEOUT, visible).await;
    Ok(version)
}
