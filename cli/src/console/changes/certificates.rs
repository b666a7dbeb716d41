//! Plans changes to certificates. The director validates each certificate, and supplies the description that the review
//! dialog shows.

use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_admin::{
    Blob, CertificateChanged, CertificateList, CertificateSource, Secret, StoredCertificate,
};
use holdfast_schema::cluster::AccountBinding;
use hyper::Method;
use serde_json::json;

use super::draft::dry_run;
use super::operations::change;
use super::{Force, Plan};
use crate::console::problem::Problem;
use crate::console::visit::{Parameters, Visit, child};
use crate::diff::{Change, ChangeKind};
use crate::operations::certificate_files::{DEFAULT_DIRECTORY, Unreadable, to_pem};
use crate::values;

/// The maximum number of files in one field.
const MAX_FILES: usize = 12;

async fn stored(visit: &Visit, name: &str) -> Result<Option<StoredCertificate>, Problem> {
    let list: CertificateList = visit.get("/v1/certificates").await?;
    Ok(list.certificates.into_iter().find(|certificate| certificate.name == name))
}

fn summary(certificate: &StoredCertificate) -> String {
    format!(
        "{}, valid until {}",
        certificate.names.join(", "),
        certificate.expires.as_deref().unwrap_or("an unknown time")
    )
}

/// Converts a field's pasted text and uploaded files to PEM. The browser sends the files in base64.
fn pem(form: &Parameters, field: &str) -> Result<Option<Blob>, Problem> {
    let files = form
        .text(&format!("{field}.files"))
        .split_whitespace()
        .map(|file| BASE64_STANDARD.decode(file).ok());
    let files = files.collect::<Option<Vec<_>>>().filter(|files| files.len() <= MAX_FILES);
    let files = files
        .ok_or_else(|| Problem::in_field(field, format!("choose at most {MAX_FILES} files")))?;
    let mut all = Vec::new();
    for bytes in files.iter().map(Vec::as_slice).chain([form.text(field).as_bytes()]) {
        let pem = to_pem(bytes, form.0.get("passphrase").map_or("", String::as_str));
        all.extend(
            pem.map_err(|cause| {
                Problem::in_field(
                    if cause == Unreadable::Passphrase { "passphrase" } else { field },
                    cause.to_string(),
                )
            })?
            .0,
        );
    }
    Ok((!all.is_empty()).then_some(Blob(all)))
}

pub fn hosts(form: &Parameters) -> Vec<String> {
    form.text("hosts").replace([',', ';'], " ").split_whitespace().map(str::to_lowercase).collect()
}

fn source(form: &Parameters, hosts: &[String]) -> Result<CertificateSource, Problem> {
    let chain = || {
        pem(form, "chain")?
            .ok_or_else(|| Problem::in_field("chain", "choose a file, or paste a certificate"))
    };
    Ok(match form.text("type") {
        "ca" => CertificateSource::Ca { certificates: chain()?, revocation_lists: None },
        "acme" if hosts.is_empty() => {
            return Err(Problem::in_field("hosts", "ACME needs at least one host name"));
        }
        "acme" if form.text("terms").is_empty() => {
            return Err(Problem::in_field("terms", "the CA requires your agreement"));
        }
        "acme" => CertificateSource::Acme {
            hosts: hosts.to_vec(),
            agree_terms: true,
            directory: form.parse("directory")?.unwrap_or_else(|| DEFAULT_DIRECTORY.to_owned()),
            directory_ca: pem(form, "directory-ca")?,
            contact: form.parse("contact")?,
            dns: None,
            profile: None,
            binding: Some(["eab-id", "eab-key"].map(|field| form.text(field)))
                .filter(|pair| *pair != ["", ""])
                .map(|[id, key]| AccountBinding { id: id.to_owned(), key: Secret(key.to_owned()) }),
        },
        kind => CertificateSource::Uploaded {
            chain: chain()?,
            key: pem(form, "key")?,
            client: kind == "client",
        },
    })
}

/// The field that a director's message about an invalid certificate concerns.
fn faulty_field(source: &CertificateSource, message: &str) -> &'static str {
    let (phrases, other) = match source {
        CertificateSource::Acme { .. } => (
            &[
                ("the directory's CA", "directory-ca"),
                ("the directory ", "directory"),
                ("the contact ", "contact"),
                ("the EAB key identifier", "eab-id"),
                ("the EAB key", "eab-key"),
            ][..],
            "hosts",
        ),
        CertificateSource::Uploaded { .. } => {
            (&[("the key ", "key"), ("private key", "key")][..], "chain")
        }
        CertificateSource::Ca { .. } => return "chain",
    };
    phrases.iter().find(|(phrase, _)| message.contains(phrase)).map_or(other, |(_, field)| field)
}

/// A form's certificate, which the director has checked.
pub struct Checked {
    pub source: CertificateSource,
    pub change: Change,
    /// The reason why a replacement needs `force`.
    refusal: Option<String>,
}

/// Reads the form's certificate, and has the director check it. `hosts` are the names for ACME.
pub async fn read(
    visit: &Visit,
    name: &str,
    hosts: &[String],
    is_new: bool,
) -> Result<Checked, Problem> {
    let source = source(&visit.parameters, hosts)?;
    let old = stored(visit, name).await?;
    if is_new && old.is_some() {
        return Err(Problem::in_field("name", format!("certificate \"{name}\" already exists")));
    }
    let path = child("/v1/certificates", name) + "/check";
    let body = json!(source);
    let (new, refusal) = match dry_run::<CertificateChanged>(
        &visit.login.client,
        &Method::POST,
        &path,
        body,
    )
    .await
    {
        Ok((response, refusal)) => (response.message, refusal),
        Err(failure) if failure.code() == "invalid" => {
            let field = Some(faulty_field(&source, failure.message()).to_owned());
            return Err(Problem { field, ..failure.into() });
        }
        Err(failure) => return Err(failure.into()),
    };
    let details = old.iter().map(|old| format!("before: {}", summary(old))).chain([new]).collect();
    let kind = if is_new { ChangeKind::Added } else { ChangeKind::Changed };
    Ok(Checked { source, change: change(kind, "certificate", name, details), refusal })
}

fn flags(source: &CertificateSource) -> Vec<String> {
    let flags = match source {
        CertificateSource::Ca { .. } => "--ca ca.pem".to_owned(),
        CertificateSource::Uploaded { key, client, .. } => {
            let key = if key.is_some() { " --key key.pem" } else { "" };
            format!("--chain chain.pem{key}{}", if *client { " --client" } else { "" })
        }
        CertificateSource::Acme { hosts, directory, directory_ca, contact, binding, .. } => {
            let mut flags =
                format!("--acme {} --agree-terms --directory {directory}", hosts.join(","));
            flags.extend(directory_ca.iter().map(|_| " --directory-ca ca.pem"));
            flags.extend(contact.iter().map(|address| format!(" --contact {address}")));
            flags.extend(
                binding.iter().map(|binding| format!(" --eab-id {} --eab-key eab.txt", binding.id)),
            );
            flags
        }
    };
    flags.split(' ').map(str::to_owned).collect()
}

pub async fn store(visit: &Visit) -> Result<Plan, Problem> {
    let is_new = visit.text("replaces").is_empty();
    let name = visit.parameters.read(if is_new { "name" } else { "replaces" }, values::name)?;
    let name = name.ok_or_else(|| Problem::in_field("name", "the name is required"))?;
    let Checked { source, change, refusal } =
        read(visit, &name, &hosts(&visit.parameters), is_new).await?;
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
    plan.changes.push(change);
    if let Some(refusal) = refusal {
        plan.refuse(refusal.replace("was not replaced", "cannot be replaced"));
    }
    Ok(plan
        .command(&["certificate", if is_new { "add" } else { "replace" }, &name], &flags(&source))
        .then("/certificates".to_owned()))
}

pub async fn remove(visit: &Visit) -> Result<Plan, Problem> {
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
    plan.changes.push(change(ChangeKind::Removed, "certificate", name, vec![summary(&old)]));
    plan.warnings.push("a rollback cannot restore a certificate".to_owned());
    Ok(plan.command(&["certificate", "remove", name], &[]))
}
