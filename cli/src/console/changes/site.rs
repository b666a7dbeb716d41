//! Plans two changes: creating a site, and adding servers from a pasted list.

use std::num::NonZeroU16;

use holdfast_admin::{CertificateAddRequest, CertificateSource};
use holdfast_schema::config::ListenerProtocol;
use serde_json::json;

use super::draft::Draft;
use super::items::within_group;
use super::{Plan, certificates};
use crate::console::problem::Problem;
use crate::console::visit::{Parameters, Visit, child};
use crate::operations::servers;
use crate::operations::site::{Entry, NEEDS_PROXY, Site, set_pool};
use crate::values;

fn port(form: &Parameters) -> Result<Option<u16>, Problem> {
    let parse = |text: &str| {
        text.parse::<NonZeroU16>().map_err(|_| "a port is a number from 1 to 65535".to_owned())
    };
    Ok(form.read("port", parse)?.map(u16::from))
}

pub async fn add_servers(visit: &Visit) -> Result<Plan, Problem> {
    let (mut draft, index, path) = within_group(visit, None).await?;
    let (group, name) = (&mut draft.spec.groups[index], visit.text("group"));
    let last = group.backends.last().map(|backend| backend.address.port()).filter(|port| *port > 0);
    let port =
        port(&visit.parameters)?.or(last).or(group.discovery.last().and_then(|source| source.port));
    servers::add(group, visit.text("servers"), port)
        .map_err(|cause| Problem::in_field("servers", cause))?;
    let item = json!(group);
    Ok(draft
        .put(visit, format!("Add servers to group {name}"), path, item)
        .await?
        .then(child("/groups", name)))
}

fn required<T>(
    form: &Parameters,
    field: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Problem> {
    form.read(field, parse)?.ok_or_else(|| Problem::in_field(field, "this field is required"))
}

/// Reads a site's settings from the form, except for a new certificate.
fn read(form: &Parameters, has_proxy: bool) -> Result<Site, Problem> {
    let entry = Entry {
        name: &required(form, "name", |text| {
            values::name(text).map_err(|cause| format!("the name {cause}"))
        })?,
        protocol: required(form, "protocol", |word| {
            serde_json::from_value::<ListenerProtocol>(word.into()).map_err(|e| e.to_string())
        })?,
        address: required(form, "address", values::endpoint)?,
        hosts: certificates::hosts(form),
        servers: form.text("servers"),
        port: port(form)?,
        check: form.parse("check")?,
    };
    // The review shows a conversion before it is made.
    Site::new(entry, has_proxy.then_some(()).ok_or(NEEDS_PROXY))
        .map_err(|(field, cause)| Problem::in_field(field, cause))
}

/// The first host that an uploaded certificate does not name.
fn uncovered<'h>(source: &CertificateSource, hosts: &'h [String]) -> Option<&'h String> {
    let CertificateSource::Uploaded { chain, .. } = source else { return None };
    let blocks = x509_parser::pem::Pem::iter_from_buffer(&chain.0).map_while(Result::ok);
    let names =
        Vec::from_iter(blocks.flat_map(|block| crate::console::site::names(&block.contents)));
    let covers = |name: &String, host: &String| {
        name == host
            || name
                .strip_prefix("*.")
                .is_some_and(|domain| host.split_once('.').unzip().1 == Some(domain))
    };
    hosts.iter().find(|host| !names.is_empty() && !names.iter().any(|name| covers(name, host)))
}

pub async fn add(visit: &Visit) -> Result<Plan, Problem> {
    let (form, name) = (&visit.parameters, visit.text("name"));
    let has_proxy = visit.cluster()?.proxies.iter().any(|proxy| proxy.state.receives_connections());
    let (mut site, mut draft) = (read(form, has_proxy)?, Draft::begin(visit, None).await?);
    site.protect_backends(visit.cluster()?);
    if site.has_taken_name(&draft.spec) {
        return Err(Problem::in_field("name", "a listener or a group already has this name"));
    }
    if draft.spec.lip_pool.is_empty() {
        let prefixes = |text: &str| {
            text.replace(',', " ")
                .split_whitespace()
                .map(|prefix| prefix.parse().map_err(|error| format!("{prefix}: {error}")))
                .collect()
        };
        set_pool(&mut draft.spec, required(form, "pool", prefixes)?, visit.cluster()?.nodes.len());
    }
    let (mut trial, mut certificate) = (draft.spec.clone(), None);
    let in_use = |cause| Problem::in_field("address", cause);
    site.certificate = form.text("type").strip_prefix("stored.").map(str::to_owned);
    site.add_to(&mut trial).map_err(in_use)?;
    if site.protocol == ListenerProtocol::Https && site.certificate.is_none() {
        (certificate, site.certificate) =
            (Some(certificates::read(visit, name, true).await?), Some(name.to_owned()));
    }
    let listener = site.add_to(&mut draft.spec).map_err(in_use)?;
    let mut plan = draft.replace(visit, format!("Add site {name}"), trial).await?;
    if let Some((source, change)) = certificate {
        // Drop the dry run's warnings about a missing certificate. They arise because the new certificate is not stored
        // yet.
        plan.warnings.retain(|warning| !warning.contains("no certificate"));
        plan.warnings.extend(
            uncovered(&source, &site.hosts)
                .map(|host| format!("the certificate is not valid for {host}")),
        );
        plan.changes.push(change);
        plan.certificate = Some(CertificateAddRequest { name: name.to_owned(), source });
    }
    if site.protocol.is_proxied() && !has_proxy {
        plan.warnings.push(
            "the site needs a proxy, and none is serving; run `holdfast proxy add NAME`".to_owned(),
        );
    }
    Ok(plan.then(child("/listeners", &listener)))
}
