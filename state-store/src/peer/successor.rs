//! Handles a *successor*: a different director of our cluster that answers at a peer's address. This can happen when
//! the cluster was restored from a backup without this director. The successor then lists this director as removed, and
//! reports that when we connect.

use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use tokio::time::timeout;

use super::PeerInfo;
use super::error;
use super::network::Shared;
use super::tls;
use crate::pki::{director_name, inspect};

/// Timeout of the query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the director at the peer's address if it reports that we were removed. The report is trusted only if that
/// director's ID was allocated after our last view of the cluster, because any director in that view should be at its
/// own address.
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
