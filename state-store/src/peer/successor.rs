//! Handles a *successor*: a different director of our cluster that answers at a peer's address. This can happen when
//! the cluster was restored from a backup without this director. The successor then lists this director as removed, and
//! reports the removal when we connect.

use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use tokio::time::timeout;

use super::PeerInfo;
use super::error;
use super::network::Shared;
use super::tls;
use crate::pki::{director_name, inspect};

/// The time limit for asking a successor whether we were removed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the director at the peer's address whether we were removed, and returns that director's ID if we were. The
/// report is trusted only if the ID was allocated after the latest cluster state that we know. A director that already
/// existed in that state should be at its own address, not at the peer's address.
pub(super) async fn query_removal(shared: &Shared, info: &PeerInfo) -> Option<DirectorId> {
    let query = async {
        let config = shared.tls.read().any_director.clone();
        // The ID of the director at this address is unknown, so the verifier accepts any director of the cluster.
        let name = director_name(DirectorId::default(), shared.cluster);
        let connecting = shared.endpoint()?.connect_with(config, info.address, &name).ok()?;
        let connection = connecting.await.ok()?;
        let facts = tls::certificate(&connection).and_then(|c| inspect(&c).ok())?;
        let (director, _) = facts.director?;
        if !shared.is_allocated_later(director) {
            connection.close(error::close::DONE, b"");
            return None;
        }
        // The director closes a non-member's connection with a code that gives the reason.
        error::reports_removal(&connection.closed().await).then_some(director)
    };
    timeout(QUERY_TIMEOUT, query).await.ok().flatten()
}
