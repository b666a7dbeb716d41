//! Handles the admin API requests that list, add, replace and remove certificates and CAs.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use holdfast_admin::{
    Blob, CertificateAddRequest, CertificateChanged, CertificateList, CertificateReplaceRequest,
    CertificateSource, ErrorCode,
};
use holdfast_node_cluster::Node;
use holdfast_node_http::site_certificates::inspect::{self, Problem, issuers, revocation};
use holdfast_node_http::site_certificates::report::{self, Circumstances, timestamp};
use holdfast_node_http::site_certificates::{
    EAB_KEY, PRIVATE_KEY, acme, applied, commit, coverage, keys, now_s,
};
use holdfast_schema::cluster::{
    AccountBinding, AcmeCertificate, AcmeSettings, CertificateChange, CertificateContent,
    DnsSettings, KeyedChain, Sealed,
};
use holdfast_schema::config::check_name;

use super::caller::Caller;
use super::cluster::body;
use super::config::latest;
use super::error::ApiError;
use super::quorum;
use crate::features::Api;

type Changed = Result<Json<CertificateChanged>, ApiError>;

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> ApiError {
        ApiError::new(ErrorCode::Invalid, problem.message, problem.hint)
    }
}

/// `GET /v1/certificates`
pub async fn list(State(api): State<Api>) -> Result<Json<CertificateList>, ApiError> {
    let cluster = applied(&api.node)?;
    let certificates = report::list(&cluster, &Circumstances::of(&api.node, &cluster));
    Ok(Json(CertificateList { certificates }))
}

/// `POST /v1/certificates`
pub async fn add(
    State(api): State<Api>,
    request: Result<Json<CertificateAddRequest>, JsonRejection>,
) -> Changed {
    let CertificateAddRequest { name, source } = body(request)?;
    let (content, summary) = prepare(&api.node, &name, source).await?;
    let cluster = latest(&api).await?;
    let stored = cluster.certificates.items.get(&name);
    if stored.is_some_and(|stored| is_same(&api.node, &stored.content, &content)) {
        let message = format!("nothing to change: certificate {name} is already stored");
        return Ok(Json(CertificateChanged { name, message, unchanged: true }));
    }
    commit(&api.node, CertificateChange::Add { name: name.clone(), content }).await?;
    let message = format!("certificate {name} was added: {summary}");
    Ok(Json(CertificateChanged { name, message, unchanged: false }))
}

/// Whether a request has the content of a stored certificate. Equal chains imply equal private keys.
fn is_same(node: &Node, stored: &CertificateContent, new: &CertificateContent) -> bool {
    use CertificateContent::{Acme, Authority, Uploaded};
    match (stored, new) {
        (Uploaded(stored), Uploaded(new)) => stored.chain == new.chain,
        (Authority(stored), Authority(new)) => stored == new,
        (Acme(stored), Acme(new)) => has_same_settings(node, &stored.settings, &new.settings),
        _ => false,
    }
}

/// Compares ACME settings. A secret is sealed differently each time, so secrets are compared in the clear.
fn has_same_settings(node: &Node, stored: &AcmeSettings, new: &AcmeSettings) -> bool {
    let keyring = node.store.keyring();
    let adopt_if_equal = |purpose: &str, stored: &Sealed, new: &mut Sealed| {
        let clear = keyring.unseal(purpose, stored).ok();
        if clear.is_some() && clear == keyring.unseal(purpose, new).ok() {
            new.clone_from(stored);
        }
    };
    let mut new = new.clone();
    if let (Some(stored), Some(new)) = (&stored.binding, &mut new.binding) {
        adopt_if_equal(EAB_KEY, &stored.key, &mut new.key);
    }
    if let Some(stored) = stored.dns.as_ref().and_then(|dns| dns.key.as_ref())
        && let Some(new) = new.dns.as_mut().and_then(|dns| dns.key.as_mut())
    {
        adopt_if_equal(acme::dns::TSIG_KEY, stored, new);
    }
    *stored == new
}

/// `PUT /v1/certificates/NAME`
pub async fn replace(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Result<Json<CertificateReplaceRequest>, JsonRejection>,
) -> Changed {
    let CertificateReplaceRequest { source, force } = body(request)?;
    let (content, summary) = prepare(&api.node, &name, source).await?;
    let losses = coverage::losses(&*applied(&api.node)?, &name, &content, now_s());
    if let (Some(losses), None) = (&losses, &force) {
        return Err(ApiError::new(
            ErrorCode::Precondition,
            format!("certificate {name} was not replaced: {losses}"),
            "check the replacement, add it under another name, or repeat with --force REASON",
        ));
    }
    if caller.dry_run {
        return Ok(Json(CertificateChanged { name, message: summary, unchanged: false }));
    }
    commit(&api.node, CertificateChange::Replace { name: name.clone(), content }).await?;
    if let Some(losses) = losses {
        tracing::warn!(certificate = name, reason = ?force, losses, "a replacement was forced");
    }
    let message = format!("certificate {name} was replaced: {summary}");
    Ok(Json(CertificateChanged { name, message, unchanged: false }))
}

/// `DELETE /v1/certificates/NAME`
pub async fn remove(State(api): State<Api>, Path(name): Path<String>) -> Changed {
    require_changeable(&api.node, &name).await?;
    commit(&api.node, CertificateChange::Remove { name: name.clone() }).await?;
    let message = format!("certificate {name} was removed");
    Ok(Json(CertificateChanged { name, message, unchanged: false }))
}

/// Fails if the name is invalid, or if the cluster cannot store certificates now.
async fn require_changeable(node: &Node, name: &str) -> Result<(), ApiError> {
    check_name(name).map_err(|fault| {
        ApiError::new(ErrorCode::BadRequest, format!("the certificate's name {fault}"), "")
    })?;
    applied(node)?;
    quorum::require(node).await
}

/// Validates a certificate and seals its key. Returns the content to store, and a description of it.
async fn prepare(
    node: &Node,
    name: &str,
    source: CertificateSource,
) -> Result<(CertificateContent, String), ApiError> {
    require_changeable(node, name).await?;
    match source {
        CertificateSource::Uploaded { chain, key, client } => {
            let key = key.as_ref().map(|key| key.0.as_slice());
            let read = if client { inspect::client } else { inspect::server };
            let ((mut chain, key), cluster) = (read(&chain.0, key, now_s())?, applied(node)?);
            let added = issuers::complete(&mut chain, &cluster.certificates, now_s());
            let names = if client { "for clients".to_owned() } else { abridged(&chain.names) };
            let mut summary = format!("{names}, valid until {}", timestamp(chain.expires_s));
            if !added.is_empty() {
                summary +=
                    &format!("; the chain was completed with the stored {}", added.join(", "));
            } else if !client && issuers::gap(&chain, &cluster.certificates).is_some() {
                summary += &format!("; warning: {}", issuers::warning(name, &chain));
            }
            let key = keys::for_sealing(node).await?.seal(PRIVATE_KEY, &key.0);
            Ok((CertificateContent::Uploaded(KeyedChain { chain, key }), summary))
        }
        CertificateSource::Ca { certificates, revocation_lists } => {
            let (mut chain, left_out) =
                inspect::authority(&certificates.0, "the CA file", now_s())?;
            let lists = revocation_lists
                .map(|lists| revocation::add(&mut chain, &lists.0, now_s()))
                .transpose()?;
            let mut summary = format!(
                "CA {}, valid until {}",
                abridged(&chain.names),
                timestamp(chain.expires_s)
            );
            if left_out > 0 {
                summary += &format!("; left out as expired or not valid yet: {left_out}");
            }
            if let Some((revoked, unlisted)) = lists {
                summary += &format!("; revoked certificates: {revoked}");
                if !unlisted.is_empty() {
                    summary += &format!(
                        "; warning: all certificates from {} are refused, because it has no revocation list",
                        abridged(&unlisted)
                    );
                }
            }
            Ok((CertificateContent::Authority(chain), summary))
        }
        CertificateSource::Acme {
            hosts,
            agree_terms,
            directory,
            directory_ca,
            contact,
            dns,
            binding,
            profile,
        } => {
            let binding = match binding {
                Some(AccountBinding { id, key }) => {
                    acme::request::external_key(&id, &key.0)?;
                    Some(AccountBinding {
                        id,
                        key: keys::for_sealing(node).await?.seal(EAB_KEY, &key.0),
                    })
                }
                None => None,
            };
            let dns = match dns {
                Some(dns) => Some(prepare_dns(node, dns).await?),
                None => None,
            };
            let roots = directory_ca
                .map(|file| inspect::authority(&file.0, "the directory's CA file", now_s()));
            let directory_ca = roots.transpose()?.map(|(chain, _)| chain.pem);
            let settings =
                AcmeSettings { hosts, directory, directory_ca, contact, dns, binding, profile };
            let settings = acme::request::validate(settings, agree_terms)?;
            let mut summary = format!(
                "{} will be ordered from {}",
                abridged(&settings.hosts),
                settings.directory
            );
            if settings.dns.is_none()
                && let Some(obstacle) = acme::obstacle(node, &*applied(node)?)
            {
                summary += &format!("; the order waits, because {obstacle}");
            }
            Ok((CertificateContent::Acme(Box::new(AcmeCertificate::requested(settings))), summary))
        }
    }
}

/// Validates the DNS-01 settings, and encrypts their TSIG key.
async fn prepare_dns(node: &Node, dns: DnsSettings<Blob>) -> Result<DnsSettings<Sealed>, ApiError> {
    let DnsSettings { server, key, program, wait_ms } = acme::request::validate_dns(dns)?;
    let key = match key {
        Some(file) => Some(keys::for_sealing(node).await?.seal(acme::dns::TSIG_KEY, &file)),
        None => None,
    };
    Ok(DnsSettings { server, key, program, wait_ms })
}

/// Lists the first few names.
fn abridged(names: &[String]) -> String {
    match names.split_at_checked(4) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}
