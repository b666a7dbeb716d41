//! Removes a machine whose disk is in the wrong hands, and replaces the secrets that the disk held.
//!
//! Only the key that hashes flows to shards and backends stays, because replacing it would move every session. It
//! grants no access, but decrypts a tie-breaker's directory.
//!
//! The storage key encrypts with ChaCha20-Poly1305. Its secrets are safe if only the databases are copied, but a copy
//! of the whole data directory includes that key.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use holdfast_admin::{ErrorCode, StolenMachine, redact};
use holdfast_node_http::proxies::behind;
use holdfast_node_http::site_certificates::{applied, keys, reseal::reseal};
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    CertificateContent, ClusterSecret, ClusterState, ControlCommand, ExtensionCommand,
};
use holdfast_schema::join_token::ANY_NAME;
use holdfast_state_store::keyring::StorageKey;

use super::caller::Caller;
use super::cluster::{self, COMMAND_TIMEOUT};
use super::error::{ApiError, into_revision};
use super::{audit, proxies, quorum};
use crate::features::Api;

/// How long the proxies get to stop verifying PROXY headers with the old key.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);

/// `POST /v1/nodes/NAME/stolen`
pub async fn remove(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<StolenMachine>, ApiError> {
    if name == api.node.spec.id {
        let message = format!("{name} cannot replace the secrets after its own removal");
        return Err(ApiError::new(ErrorCode::Precondition, message, "use another director"));
    }
    quorum::require(&api.node).await?;
    // The work must finish even if the client disconnects, as it does when its own token is removed.
    let done = tokio::spawn(revoke(api, caller, name)).await;
    Ok(Json(done.map_err(|error| {
        ApiError::new(ErrorCode::Internal, error.to_string(), "repeat the command")
    })??))
}

/// Every step can be repeated, and so can the whole after a failure.
async fn revoke(api: Api, caller: Caller, name: String) -> Result<StolenMachine, ApiError> {
    let (node, before) = (&api.node, applied(&api.node)?);
    let is_former = before.extensions.former.iter().any(|former| former.name == name);
    let mut removed_proxies = Vec::new();
    match cluster::member(&api, &name) {
        Ok(member) => {
            let reason = holdfast_state_store::control::STOLEN;
            removed_proxies = proxies::remove_with(&api, &member, reason, |_| true).await?;
            into_revision(
                node.store.remove(member.id, Some(reason.to_owned()), COMMAND_TIMEOUT).await?,
            )?;
            let text = format!("director {name} is removed, because {reason}");
            audit::publish(&api, &caller, text, None).await;
        }
        Err(_) if is_former => {}
        Err(unknown) => return Err(unknown),
    }
    let unconfirmed = replace_secrets(&api).await.map_err(|mut error| {
        error.0.message = format!(
            "{name} was removed, but its secrets are not all replaced: {}",
            error.0.message
        );
        error.0.hint = format!("{}; then repeat the command", error.0.hint)
            .trim_start_matches("; then ")
            .to_owned();
        error
    })?;
    let after = applied(node)?;
    Ok(StolenMachine {
        revision: after.revision,
        removed_proxies,
        to_do: to_do(&before, &unconfirmed),
    })
}

/// Returns the proxies that may still verify PROXY headers with the old key.
async fn replace_secrets(api: &Api) -> Result<Vec<String>, ApiError> {
    let node = &api.node;
    let commit = async |command| {
        into_revision(
            node.store.control(ControlCommand::Extension(command), COMMAND_TIMEOUT).await?,
        )
    };
    let key = keys::distribute(node, &*applied(node)?, StorageKey::generate()).await?;
    commit(ExtensionCommand::SuspendHeaderMac).await?;
    node.store.catch_up(COMMAND_TIMEOUT).await;
    let suspended = applied(node)?;
    node.wait_until(PROXY_TIMEOUT, || behind(&api.proxies, &suspended).is_empty()).await;
    let unconfirmed = behind(&api.proxies, &suspended);
    let secret = ClusterSecret { authentication: BucketKey(rand::random()), storage_key: key.id() };
    commit(ExtensionCommand::ReplaceSecret(secret)).await?;
    node.store.catch_up(COMMAND_TIMEOUT).await;
    cluster::replace_authority(api).await?;
    let cluster = applied(node)?;
    for (name, item) in
        cluster.certificates.items.iter().filter(|(_, item)| !item.content.is_authority())
    {
        let content = Box::new(reseal(&item.content, node.store.keyring(), &key));
        commit(ExtensionCommand::Reseal(name.clone(), item.changed, content)).await?;
    }
    Ok(unconfirmed)
}

/// Lists what the cluster cannot do by itself.
fn to_do(cluster: &ClusterState, unconfirmed: &[String]) -> Vec<String> {
    let mut steps = Vec::new();
    for (name, item) in &cluster.certificates.items {
        match &item.content {
            CertificateContent::Authority(_) => {}
            CertificateContent::Uploaded(_) => steps.push(format!(
                "give certificate {name} a new key with `holdfast certificate replace {name}`, and have its CA revoke the old one"
            )),
            CertificateContent::Acme(acme) => {
                steps.extend(acme.issued.as_ref().map(|issued| format!(
                    "have the CA revoke the old certificate {name} (SHA-256 {}); a new one is being ordered with a new account",
                    issued.chain.fingerprint
                )));
                let keys = [("TSIG", item.content.dns_key().is_some()), ("EAB", acme.settings.binding.is_some())];
                let keys = keys.into_iter().filter(|(_, is_set)| *is_set);
                steps.extend(keys.map(|(kind, _)| format!("replace the {kind} key of certificate {name}")));
            }
        }
    }
    let listeners = cluster
        .spec
        .listeners
        .iter()
        .filter(has_secret)
        .map(|item| format!("listener {}", item.name));
    let groups =
        cluster.spec.groups.iter().filter(has_secret).map(|item| format!("group {}", item.name));
    steps.extend(
        listeners
            .chain(groups)
            .map(|item| format!("replace the passwords, tokens or keys in the settings of {item}")),
    );
    steps.extend(
        cluster
            .access
            .keys()
            .map(|name| format!("create token {name} again with `holdfast token add`")),
    );
    steps.extend(
        cluster
            .tokens
            .keys()
            .filter(|name| *name != ANY_NAME)
            .map(|name| format!("issue a new join token with `holdfast node add {name}`")),
    );
    let invited = cluster.proxies.tokens.keys();
    steps.extend(invited.map(|name| format!("issue a new token with `holdfast proxy add {name}`")));
    steps.extend(unconfirmed.iter().map(|name| {
        format!("reconnect or stop proxy {name}: it refuses connections until it receives the new configuration")
    }));
    steps.extend([
        "replace the secrets in that machine's own files: BGP passwords, HOLDFAST_SECRET, and the credentials of notifications and check programs",
        "issue new certificates for the backends that fetch facts, with `holdfast cluster backend-certificate`",
        "make a new backup, and destroy the older ones",
    ].map(str::to_owned));
    steps
}

/// Whether a viewer would see less than the whole item.
fn has_secret(item: &impl serde::Serialize) -> bool {
    let whole = serde_json::json!({ "spec": item });
    let mut redacted = whole.clone();
    redact::json(&mut redacted);
    redacted != whole
}
