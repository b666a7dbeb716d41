//! Exchanges the *storage keys* between directors. These keys encrypt the secrets in the replicated state, so they are
//! sent over the authenticated peer connections and never through the Raft log.
//!
//! Before a director proposes a sealed secret, it makes the other directors store the key. A director that finds a
//! secret whose key it lacks requests the key from the other directors.
//!
//! A private key is stored only after enough directors have the storage key on disk: at least two, and at least as many
//! as form a majority of the voters. One copy suffices in a cluster of one director. It also suffices in a pair whose
//! other director was declared down after the storage key was created. If every member has lost the storage key, the
//! leader replaces the proxies' secret.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use holdfast_node_cluster::{Call, Node};
use holdfast_schema::cluster::{
    CertificateChange, ClusterState, DirectorId, Refusal, RefusalCode, StorageKeyId,
};
use holdfast_state_store::StoreError;
use holdfast_state_store::keyring::StorageKey;
use holdfast_state_store::pki::hex;
use serde::{Deserialize, Serialize};

use super::{PROXY_SECRET, applied, commit};

/// The time in which another director must respond. It may have to write a file first.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause after keys could not be obtained, or the proxies' secret could not be created.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A request to one director. Only clusters with certificates or proxies use it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Requests these storage keys.
    StorageKeys(Vec<StorageKeyId>),
    /// Makes the director write a key to its disk, because the sender is about to seal a secret with it.
    StoreStorageKey(StorageKey),
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// Those of the requested storage keys that the director has.
    StorageKeys(Vec<StorageKey>),
    /// The storage key is on the director's disk.
    StorageKeyStored,
}

impl Call for Request {
    type Response = Response;
}

/// The keys that secrets are sealed with, and that this director lacks.
pub fn missing(node: &Node) -> Vec<StorageKeyId> {
    node.store.keyring().missing(&in_use(node))
}

fn in_use(node: &Node) -> Vec<StorageKeyId> {
    applied(node).map(|cluster| cluster.certificates.storage_keys()).unwrap_or_default()
}

/// Answers another director's request. This function blocks.
pub fn respond(node: &Node, request: Request) -> Result<Response, String> {
    let keyring = node.store.keyring();
    match request {
        Request::StorageKeys(ids) => {
            Ok(Response::StorageKeys(ids.iter().filter_map(|id| keyring.get(*id)).collect()))
        }
        Request::StoreStorageKey(key) => {
            keyring.insert(&key, &in_use(node)).map_err(|error| error.to_string())?;
            Ok(Response::StorageKeyStored)
        }
    }
}

async fn store(node: &Node, key: &StorageKey) -> Result<(), StoreError> {
    let (store, key, in_use) = (node.store.clone(), key.clone(), in_use(node));
    let written = tokio::task::spawn_blocking(move || store.keyring().insert(&key, &in_use));
    written.await.map_err(|_| StoreError::Closed)?
}

fn others(node: &Node, cluster: &ClusterState) -> Vec<DirectorId> {
    cluster.members.keys().copied().filter(|id| Some(*id) != node.me()).collect()
}

/// Requests the missing keys from the other directors. Returns the keys that are *lost*: every other member has
/// responded, and none of them has the key.
pub async fn fetch(node: &Node, cluster: &ClusterState) -> Vec<StorageKeyId> {
    let mut wanted = node.store.keyring().missing(&cluster.certificates.storage_keys());
    if wanted.is_empty() {
        return wanted;
    }
    let request = Request::StorageKeys(wanted.clone());
    let ask = |id| node.request(id, &request, PEER_TIMEOUT);
    let mut responses: FuturesUnordered<_> = others(node, cluster).into_iter().map(ask).collect();
    let mut all_responded = true;
    while !wanted.is_empty()
        && let Some(response) = responses.next().await
    {
        let Ok(Response::StorageKeys(keys)) = response else {
            all_responded = false;
            continue;
        };
        for key in keys {
            let Some(index) = wanted.iter().position(|id| *id == key.id()) else { continue };
            wanted.remove(index);
            match store(node, &key).await {
                Ok(()) => {
                    tracing::info!(key = %key.id(), "received a storage key");
                    node.notify();
                }
                Err(error) => tracing::warn!(%error, "cannot store a storage key"),
            }
        }
    }
    if all_responded { wanted } else { Vec::new() }
}

/// The number of directors that must have a key before a secret is sealed with it. The key must survive every loss that
/// the control group's log survives, and the loss of any one director. In a cluster of two, a key that is already in
/// use may be used while the other director is declared down, so that renewals continue.
fn required_holders(members: usize, not_down: usize, voters: usize, in_use: bool) -> usize {
    let candidates = if in_use { not_down } else { members };
    candidates.min(2).max(voters / 2 + 1)
}

/// Returns the key to seal a new secret with, after enough directors have confirmed that it is on their disks.
pub async fn for_sealing(node: &Node) -> Result<StorageKey, StoreError> {
    let cluster = applied(node)?;
    fetch(node, &cluster).await;
    let keyring = node.store.keyring();
    // After a theft, the older keys are exposed. Repeated attempts otherwise use the key of the first one, so that they
    // leave no trail of files.
    let candidates = match &cluster.extensions.secret {
        Some(secret) => vec![secret.storage_key],
        None => [cluster.certificates.storage_keys(), keyring.ids()].concat(),
    };
    let key = candidates.into_iter().find_map(|id| keyring.get(id));
    distribute(node, &cluster, key.unwrap_or_else(StorageKey::generate)).await
}

/// Returns the key after enough directors have confirmed that it is on their disks.
pub async fn distribute(
    node: &Node,
    cluster: &ClusterState,
    key: StorageKey,
) -> Result<StorageKey, StoreError> {
    let is_used = cluster.certificates.storage_keys().contains(&key.id());
    let not_down = cluster.members.values().filter(|member| !member.down).count();
    // Ignore the number of voters if the cluster has a tie-breaker, because a tie-breaker votes but holds no storage
    // keys.
    let control =
        node.store.groups().into_iter().next().filter(|_| cluster.extensions.tie_breaker.is_none());
    let voters = control.map_or(1, |control| control.voters.len());
    let required = required_holders(cluster.members.len(), not_down, voters, is_used);
    store(node, &key).await?;
    let request = Request::StoreStorageKey(key.clone());
    let send = async |id| (id, node.request(id, &request, PEER_TIMEOUT).await);
    let mut responses: FuturesUnordered<_> = others(node, cluster).into_iter().map(send).collect();
    let (mut holders, mut failures) = (1, Vec::new());
    while holders < required {
        match responses.next().await {
            Some((_, Ok(Response::StorageKeyStored))) => holders += 1,
            Some((id, response)) => {
                let cause = match response {
                    Err(StoreError::Peer { cause, .. }) => cause,
                    Err(error) => error.to_string(),
                    Ok(_) => "unexpected response".to_owned(),
                };
                failures.push(format!("{}: {cause}", cluster.members[&id].name));
            }
            None => {
                return Err(StoreError::Refused(Refusal {
                    code: RefusalCode::Precondition,
                    message: format!(
                        "{required} directors must hold the storage key, which encrypts \
                         private keys, but it reached only {holders} ({})",
                        failures.join("; ")
                    ),
                    hint: "bring these directors up again, or remove them".to_owned(),
                }));
            }
        }
    }
    Ok(key)
}

/// Fails if a director is the only one that is known to hold a storage key, because its removal would lose that key.
pub async fn check_removal(node: &Node, leaving: DirectorId) -> Result<(), StoreError> {
    let cluster = applied(node)?;
    let mut unheld = cluster.certificates.storage_keys();
    if node.me() != Some(leaving) {
        fetch(node, &cluster).await;
        unheld = missing(node);
    }
    if !unheld.is_empty() {
        let request = Request::StorageKeys(unheld.clone());
        let staying = others(node, &cluster).into_iter().filter(|id| *id != leaving);
        for response in join_all(staying.map(|id| node.request(id, &request, PEER_TIMEOUT))).await {
            if let Ok(Response::StorageKeys(keys)) = response {
                unheld.retain(|id| keys.iter().all(|key| key.id() != *id));
            }
        }
    }
    let Some(id) = unheld.first() else { return Ok(()) };
    Err(StoreError::Refused(Refusal {
        code: RefusalCode::Precondition,
        message: format!("no other director is known to hold the storage key {id} of the certificates"),
        hint: "wait until `holdfast status` has no such warning; after a removal with --force, the certificates may \
               have to be replaced"
            .to_owned(),
    }))
}

/// Gives the proxies a new secret. `replaces` is the storage key of the present secret, if there is one.
pub async fn set_secret(node: &Node, replaces: Option<StorageKeyId>) -> Result<u64, StoreError> {
    let key = for_sealing(node).await?;
    let secret = key.seal(PROXY_SECRET, &hex(&rand::random::<[u8; 32]>()));
    commit(node, CertificateChange::SetProxySecret { replaces, secret }).await
}

/// Creates the proxies' secret if it is needed and absent, or if its key is lost. Returns whether it is in order.
async fn maintain_secret(node: &Node, cluster: &ClusterState, lost: &[StorageKeyId]) -> bool {
    let replaces = cluster.certificates.proxy_secret.as_ref().map(|secret| secret.key);
    let needed = match replaces {
        Some(key) => lost.contains(&key),
        None => !cluster.proxies.is_empty(),
    };
    if !needed {
        return true;
    }
    if node.control_term().is_none() {
        return false;
    }
    let created = set_secret(node, replaces).await;
    match &created {
        Ok(_) if replaces.is_some() => {
            tracing::warn!("replaced the proxies' secret, because its storage key is lost");
        }
        Ok(_) => tracing::info!("created the proxies' secret"),
        Err(error) => tracing::warn!(%error, "cannot create the proxies' secret; retrying"),
    }
    created.is_ok()
}

/// Obtains the keys that this director lacks. On the leader, also creates the proxies' secret.
pub async fn run(node: Arc<Node>) {
    let mut states = node.store.cluster();
    loop {
        let state = states.borrow_and_update().clone();
        if let Some(cluster) = state.filter(|_| node.store.eviction_reason().is_none()) {
            let lost = fetch(&node, &cluster).await;
            if !maintain_secret(&node, &cluster, &lost).await || !missing(&node).is_empty() {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_needs_two_holders_and_a_majority_of_voters() {
        assert_eq!(required_holders(1, 1, 1, false), 1);
        assert_eq!(required_holders(2, 2, 1, true), 2);
        assert_eq!(required_holders(2, 1, 1, false), 2, "a new key must not have a single copy");
        assert_eq!(required_holders(2, 1, 1, true), 1);
        assert_eq!(required_holders(3, 1, 3, true), 2);
        assert_eq!(required_holders(8, 8, 5, true), 3);
    }
}
