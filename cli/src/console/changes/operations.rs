//! Plans the operations that create no revision: drains, certificates and confirmations. The admin API has no dry run
//! for them, so the director validates them only when they are applied.

use holdfast_schema::admin::{
    Blob, CertificateList, CertificateSource, DEFAULT_DRAIN_DEADLINE_MS,
    MAX_CERTIFICATE_FILE_BYTES, ProxyStatus, StoredCertificate,
};
use holdfast_schema::config::{ReplicateAfter, format_millis};
use hyper::Method;
use serde_json::json;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::{Force, Plan};
use crate::console::html::count;
use crate::console::problem::Problem;
use crate::console::site::names;
use crate::console::view::director_state;
use crate::console::visit::{Visit, child};
use crate::diff::{Change, ChangeKind};
use crate::values;

fn change(change: ChangeKind, what: &'static str, name: &str, details: Vec<String>) -> Change {
    Change { change, what, name: name.to_owned(), details }
}

fn state_change(what: &'static str, name: &str, state: &str, drains: bool) -> Change {
    let details =
        vec![format!("state: {state} -> {}", if drains { "drained" } else { "in service" })];
    change(ChangeKind::Changed, what, name, details)
}

/// Plans the drain or the undrain of a director or a proxy. `noun` is its name in commands.
fn drain(title: &str, (noun, collection): (&str, &str), name: &str, drains: bool) -> Plan {
    let (heading, verb) = if drains { ("Drain", "drain") } else { ("Undrain", "undrain") };
    let path = format!("{}/{verb}", child(collection, name));
    let plan = Plan::new(format!("{heading} {title} {name}"), Method::POST, path, json!({}));
    Plan { force: if drains { Force::IfRefused } else { Force::Never }, ..plan }
        .command(&[noun, verb, name], &[])
}

fn closing_text(proxy: &ProxyStatus) -> Option<String> {
    let open = count(proxy.connections.filter(|open| *open > 0)? as usize, "connection");
    let deadline = format_millis(DEFAULT_DRAIN_DEADLINE_MS);
    Some(format!(
        "proxy {} has {open}; it closes those that are still open after {deadline}",
        proxy.name
    ))
}

pub async fn drain_director(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (cluster, name) = (visit.cluster()?, visit.text("name"));
    let node = cluster
        .nodes
        .iter()
        .find(|node| node.name == name)
        .ok_or_else(|| Problem::missing("director", name))?;
    let mut plan = drain("director", ("node", "/v1/nodes"), name, drains);
    plan.changes.push(state_change("director", name, director_state(node).1, drains));
    if !drains {
        return Ok(plan);
    }
    for proxy in cluster.proxies.iter().filter(|proxy| proxy.director.as_deref() == Some(name)) {
        plan.changes.push(state_change("proxy", &proxy.name, &proxy.state.to_string(), true));
        plan.effects.extend(closing_text(proxy));
    }
    let (config, counters) = (visit.config().await?, visit.view.counters.get(name));
    let unreplicated =
        config.spec.listeners.iter().filter(|l| l.replicate_after == ReplicateAfter::Never);
    plan.ended =
        unreplicated.filter_map(|l| Some(counters?.listeners.get(&l.name)?.sessions)).sum();

    Ok(plan)
}

pub fn drain_proxy(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (proxies, name) = (&visit.cluster()?.proxies, visit.text("name"));
    let proxy = proxies
        .iter()
        .find(|proxy| proxy.name == name)
        .ok_or_else(|| Problem::missing("proxy", name))?;
    let mut plan = drain("proxy", ("proxy", "/v1/proxies"), name, drains);
    plan.changes.push(state_change("proxy", name, &proxy.state.to_string(), drains));
    plan.effects.extend(closing_text(proxy).filter(|_| drains));
    Ok(plan)
}

pub fn confirm(visit: &Visit) -> Result<Plan, Problem> {
    let revision: u64 = visit.parameters.parse("revision")?.unwrap_or_default();
    let (path, number) = ("/v1/config/confirm".to_owned(), revision.to_string());
    let mut plan = Plan::new(
        format!("Keep revision {revision}"),
        Method::POST,
        path,
        json!({ "revision": revision }),
    );
    plan.changes.push(change(
        ChangeKind::Changed,
        "revision",
        &number,
        vec!["state: pending -> confirmed".to_owned()],
    ));
    Ok(plan.command(&["config", "confirm", &number], &[]))
}

async fn stored(visit: &Visit, name: &str) -> Result<Option<StoredCertificate>, Problem> {
    let list: CertificateList = visit.get("/v1/certificates").await?;
    Ok(list.certificates.into_iter().find(|certificate| certificate.name == name))
}

/// The names and the day of the expiry of a stored certificate.
fn stored_facts(certificate: &StoredCertificate) -> [String; 2] {
    let day = certificate.expires.as_deref().and_then(|time| time.get(..10));
    [certificate.names.join(", "), day.unwrap_or("unknown").to_owned()]
}

/// Like [`stored_facts`], for the first certificate of a PEM text.
fn facts(pem: &[u8]) -> Option<[String; 2]> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = Some(names(&der).join(", ")).filter(|names| !names.is_empty());
    let day = certificate.validity().not_after.to_datetime().date();
    Some([names.unwrap_or_else(|| certificate.subject().to_string()), day.to_string()])
}

fn details(old: Option<[String; 2]>, new: [String; 2]) -> Vec<String> {
    let line = |(index, label): (usize, &str)| match &old {
        Some(old) if old[index] != new[index] => {
            format!("{label}: {} -> {}", old[index], new[index])
        }
        _ => format!("{label}: {}", new[index]),
    };
    ["names", "expires"].into_iter().enumerate().map(line).collect()
}

pub async fn upload_certificate(visit: &Visit) -> Result<Plan, Problem> {
    let (form, is_new) = (&visit.parameters, visit.text("replaces").is_empty());
    let name = form.read(if is_new { "name" } else { "replaces" }, values::name)?;
    let name = name.ok_or_else(|| Problem::in_field("name", "the name is required"))?;
    let file = |text: &str| match text.len() < MAX_CERTIFICATE_FILE_BYTES {
        true => Ok(Blob(format!("{text}\n").into_bytes())),
        false => Err(format!("the file is larger than {} KiB", MAX_CERTIFICATE_FILE_BYTES >> 10)),
    };
    let (chain, key) =
        (form.read("chain", file)?.unwrap_or(Blob(Vec::new())), form.read("key", file)?);
    let new = facts(&chain.0).ok_or_else(|| {
        Problem::in_field(
            "chain",
            "there is no certificate in PEM form, which begins with `-----BEGIN CERTIFICATE-----`",
        )
    })?;
    let old = stored(visit, &name).await?;
    if is_new && old.is_some() {
        return Err(Problem::in_field("name", format!("certificate \"{name}\" already exists")));
    }
    let (source, flags): (_, &[&str]) = match visit.text("type") {
        "ca" => (CertificateSource::Ca { certificates: chain }, &["--ca", "ca.pem"]),
        _ if key.is_none() => {
            (CertificateSource::Uploaded { chain, key }, &["--chain", "chain.pem"])
        }
        _ => (
            CertificateSource::Uploaded { chain, key },
            &["--chain", "chain.pem", "--key", "key.pem"],
        ),
    };
    let mut plan = Plan::new(
        format!("Add certificate {name}"),
        Method::POST,
        "/v1/certificates".to_owned(),
        json!(source),
    );
    if is_new {
        plan.body["name"] = name.as_str().into();
    } else {
        (plan.title, plan.force) = (format!("Replace certificate {name}"), Force::IfRefused);
        (plan.method, plan.path) = (Method::PUT, child("/v1/certificates", &name));
    }
    let (kind, verb) =
        if is_new { (ChangeKind::Added, "add") } else { (ChangeKind::Changed, "replace") };
    plan.changes.push(change(
        kind,
        "certificate",
        &name,
        details(old.as_ref().map(stored_facts), new),
    ));
    Ok(plan
        .command(&[&["certificate", verb, &name][..], flags].concat(), &[])
        .then("/certificates".to_owned()))
}

pub async fn remove_certificate(visit: &Visit) -> Result<Plan, Problem> {
    let name = visit.text("name");
    let old = stored(visit, name).await?.ok_or_else(|| Problem::missing("certificate", name))?;
    if !old.used_by.is_empty() {
        let message = format!("certificate {name} is used by {}", old.used_by.join(", "));
        return Err(Problem::new("precondition", message, "remove it from their settings first"));
    }
    let mut plan = Plan::new(
        format!("Remove certificate {name}"),
        Method::DELETE,
        child("/v1/certificates", name),
        json!({}),
    );
    plan.changes.push(change(
        ChangeKind::Removed,
        "certificate",
        name,
        details(None, stored_facts(&old)),
    ));
    plan.warnings.push("a rollback cannot restore a certificate".to_owned());
    Ok(plan.command(&["certificate", "remove", name], &[]))
}
