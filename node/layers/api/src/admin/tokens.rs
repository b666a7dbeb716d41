//! Handles the requests that list, add and remove admin API tokens.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use holdfast_admin::{
    ChangeResponse, ErrorCode, Identity, Role, TokenAdded, TokenList, TokenRequest,
};
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::access_token::{AccessToken, AccessTokenError, MAX_ADDRESSES, check_address};
use holdfast_schema::cluster::{
    AccessCommand, ClusterState, ControlCommand, Grant, MAX_TOKEN_GROUPS,
};
use holdfast_schema::config::{check_name, list_existing};
use holdfast_state_store::StoreError;
use holdfast_state_store::peer::shared_secret::SharedSecret;
use holdfast_state_store::pki::admin::authority_fingerprint;
use holdfast_state_store::pki::sha256;

use super::caller::Caller;
use super::cluster::{COMMAND_TIMEOUT, body};
use super::config::latest;
use super::error::{ApiError, into_revision};
use super::{machines, owners, quorum};
use crate::features::Api;

/// The longest lifetime of a token that expires.
const MAX_LIFETIME_S: u64 = 3_650 * 86_400;

/// The time to wait until this director has applied a command that the leader has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// `GET /v1/identity`
pub async fn identity(caller: Caller) -> Json<Identity> {
    Json(caller.identity)
}

/// `GET /v1/tokens`
pub async fn list(State(api): State<Api>) -> Result<Json<TokenList>, ApiError> {
    let (cluster, now_s) = (api.node.cluster().ok_or(StoreError::NotMember)?, unix_ms() / 1_000);
    let tokens =
        cluster.access.iter().map(|(name, grant)| Identity::of_token(name, grant, now_s)).collect();
    Ok(Json(TokenList { tokens }))
}

/// `POST /v1/tokens`
pub async fn add(
    State(api): State<Api>,
    caller: Caller,
    request: Result<Json<TokenRequest>, JsonRejection>,
) -> Result<Json<TokenAdded>, ApiError> {
    let (request, cluster) = (body(request)?, api.node.cluster().ok_or(StoreError::NotMember)?);
    validate(&request, &cluster)?;
    let TokenRequest { name, role, groups, owner, expires_in_s, addresses, secret } =
        request.clone();
    let secret = match secret {
        Some(given) => secret_of(&name, &given.0).map_err(bad_request)?,
        None => rand::random(),
    };
    let (addresses, missing) =
        if addresses.is_empty() { admin_addresses(&api).await } else { (addresses, Vec::new()) };
    let authority = authority_fingerprint(&cluster.ca_certificate)
        .map_err(|e| ApiError::new(ErrorCode::Internal, e.to_string(), ""))?;
    let token = AccessToken { name: name.clone(), secret, authority, addresses };
    let mut added = TokenAdded {
        name: name.clone(),
        token: token.encode(),
        addresses: token.addresses.clone(),
        missing,
        unchanged: false,
    };
    // A director without a leader could report a revoked token as valid.
    quorum::require(&api.node).await?;
    added.unchanged = latest(&api).await?.access.get(&name).is_some_and(|grant| {
        grant.secret_hash == token.secret_hash()
            && request.is_met_by(&Identity::of_token(&name, grant, unix_ms() / 1_000))
    });
    if added.unchanged {
        return Ok(Json(added));
    }
    let expires_at_s = expires_in_s.map(|seconds| unix_ms().div_ceil(1_000) + seconds);
    let grant = Grant { secret_hash: token.secret_hash(), role, groups, expires_at_s, owner };
    let (by, groups) = (caller.identity.token.as_deref(), &grant.groups);
    tracing::info!(target: "audit", token = by, from = %caller.origin, name, %role, ?groups, owner = grant.owner, expires_in_s, "adding a token");
    submit(&api, AccessCommand::Add { name, grant }).await?;
    Ok(Json(added))
}

/// The secret of token `name`. `given` is an earlier token of that name, or random text.
fn secret_of(name: &str, given: &str) -> Result<[u8; 32], String> {
    let given = given.trim_start_matches('\u{feff}').trim();
    match given.parse::<AccessToken>() {
        Ok(token) if token.name == name => Ok(token.secret),
        Ok(token) => Err(format!("the secret is token {}, and not token {name}", token.name)),
        Err(AccessTokenError::Prefix) => {
            SharedSecret::parse(given)?;
            // The name separates the tokens that are derived from the same text.
            Ok(sha256(format!("holdfast token {name} {given}").as_bytes()))
        }
        Err(damaged) => Err(damaged.to_string()),
    }
}

/// `DELETE /v1/tokens/NAME`
pub async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<ChangeResponse>, ApiError> {
    check_name(&name).map_err(|cause| bad_request(format!("the token's name {cause}")))?;
    let revision = submit(&api, AccessCommand::Remove { name: name.clone() }).await?;
    Ok(Json(ChangeResponse { revision, message: format!("removed token {name}") }))
}

/// Commits a command, and waits until it is in force on this director.
async fn submit(api: &Api, command: AccessCommand) -> Result<u64, ApiError> {
    quorum::require(&api.node).await?;
    let (name, exists) = match &command {
        AccessCommand::Add { name, .. } => (name.clone(), true),
        AccessCommand::Remove { name } => (name.clone(), false),
    };
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    let command = ControlCommand::Access(command);
    // Validate the command on this director first, because the leader may run a release that cannot decode it.
    if let Some(refusal) = holdfast_state_store::control::objection(&cluster, &command) {
        return Err(refusal.into());
    }
    let revision = into_revision(api.node.store.control(command, COMMAND_TIMEOUT).await?)?;
    let applied = || api.node.cluster().is_some_and(|c| c.access.contains_key(&name) == exists);
    api.node.wait_until(APPLY_TIMEOUT, applied).await;
    Ok(revision)
}

/// Returns the directors' addresses, and the names of the directors whose address is unknown.
async fn admin_addresses(api: &Api) -> (Vec<String>, Vec<String>) {
    let Json(list) = machines::list(State(api.clone())).await;
    let (mut addresses, mut missing) = (Vec::new(), list.missing);
    for machine in list.machines.into_iter().map(|entry| entry.machine) {
        match machine.admin_address {
            Some(address) => addresses.push(address.to_string()),
            None => missing.push(machine.director),
        }
    }
    addresses.truncate(MAX_ADDRESSES);
    (addresses, missing)
}

fn bad_request(message: String) -> ApiError {
    ApiError::new(ErrorCode::BadRequest, message, "no token was changed")
}

fn validate(request: &TokenRequest, cluster: &ClusterState) -> Result<(), ApiError> {
    let TokenRequest { name, role, groups, owner, expires_in_s, addresses, .. } = request;
    check_name(name).map_err(|cause| bad_request(format!("the token's name {cause}")))?;
    addresses.iter().try_for_each(|address| check_address(address)).map_err(bad_request)?;
    let problem = match (role, groups.len()) {
        (Role::Deployer, 1..=MAX_TOKEN_GROUPS)
        | (Role::Viewer | Role::Editor | Role::Admin | Role::Owner, 0) => None,
        (Role::Deployer, _) => {
            Some(format!("a deployer's token needs 1 to {MAX_TOKEN_GROUPS} groups"))
        }
        _ => Some(format!("groups limit only the role deployer, and not the role {role}")),
    };
    let problem = problem.or_else(|| match expires_in_s {
        None | Some(1..=MAX_LIFETIME_S) => None,
        Some(_) => Some(format!("the lifetime of a token must be 1 to {MAX_LIFETIME_S} s")),
    });
    let too_many = || format!("a token holds at most {MAX_ADDRESSES} addresses");
    if let Some(problem) = problem.or_else(|| (addresses.len() > MAX_ADDRESSES).then(too_many)) {
        return Err(bad_request(problem));
    }
    match owner {
        _ if owner.is_some() != (*role == Role::Owner) => {
            return Err(bad_request(
                "the role owner needs an owner's name, and other roles take none".to_owned(),
            ));
        }
        Some(owner) if cluster.spec.owner(owner).is_none() => return Err(owners::unknown(owner)),
        _ => {}
    }
    let existing: Vec<&str> = cluster.spec.groups.iter().map(|group| group.name.as_str()).collect();
    match groups.iter().find(|group| !existing.contains(&group.as_str())) {
        None => Ok(()),
        Some(group) => {
            let message = format!("there is no group \"{}\"", group.escape_debug());
            Err(ApiError::new(ErrorCode::NotFound, message, list_existing(&existing)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "3f1c9a7e5b2d48c6a0e9f7b1d3c5e8a2";

    #[test]
    fn same_text_or_earlier_token_gives_the_same_secret() {
        let secret = secret_of("ci", TEXT).unwrap();
        assert_eq!(secret_of("ci", &format!("\u{feff}{TEXT}\r\n")), Ok(secret));
        assert_ne!(secret_of("other", TEXT), Ok(secret));
        let token =
            AccessToken { name: "ci".into(), secret, authority: [0; 32], addresses: vec![] };
        let token = token.encode();
        assert_eq!(secret_of("ci", &format!("{token}\r\n")), Ok(secret));
        for (name, bad) in
            [("other", &token[..]), ("ci", &token[..60]), ("ci", "hunter2"), ("ci", "")]
        {
            assert!(secret_of(name, bad).is_err(), "{name} {bad}");
        }
    }
}
