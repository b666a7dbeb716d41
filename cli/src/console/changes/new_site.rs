//! Plans two changes: creating a site, and adding servers from a pasted list.

use std::num::NonZeroU16;

use holdfast_schema::config::{ClusterSpec, ListenerProtocol};
use holdfast_schema::prefix::Prefix;
use serde_json::json;

use super::draft::Draft;
use super::items::within_group;
use super::{Plan, certificates, site};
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

/// The warning about the columns of a pasted list that have no effect.
fn ignored_columns(form: &Parameters) -> Option<String> {
    let headings = servers::ignored_columns(form.text("servers"));
    (!headings.is_empty())
        .then(|| format!("these columns of the list are ignored: {}", headings.join(", ")))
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
    let mut plan = draft.put(visit, format!("Add servers to group {name}"), path, item).await?;
    plan.warnings.extend(ignored_columns(&visit.parameters));
    Ok(plan.then(visit.page_of_group()))
}

fn required<T>(
    form: &Parameters,
    field: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Problem> {
    form.read(field, parse)?.ok_or_else(|| Problem::in_field(field, "this field is required"))
}

/// Reads a site's settings from the form, except for its certificate.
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

fn prefixes(text: &str) -> Result<Vec<Prefix>, String> {
    let parse = |prefix: &str| prefix.parse().map_err(|error| format!("{prefix}: {error}"));
    text.replace(',', " ").split_whitespace().map(parse).collect()
}

pub async fn add(visit: &Visit) -> Result<Plan, Problem> {
    let form = &visit.parameters;
    let name = visit.text("name");
    let cluster = visit.cluster()?;
    let has_proxy = cluster.proxies.iter().any(|proxy| proxy.state.receives_connections());
    let mut site = read(form, has_proxy)?;
    let protocol = site.protocol;
    let hosts = site.hosts.clone();
    if protocol == ListenerProtocol::Https {
        site.certificate = Some(site::certificate_name(visit));
    }
    let draft = Draft::begin(visit, None).await?;
    let needs_pool = draft.spec.lip_pool.is_empty();
    let pool = if needs_pool { required(form, "pool", prefixes)? } else { Vec::new() };
    let directors = cluster.nodes.len();
    let edit = Box::new(move |spec: &mut ClusterSpec| {
        if site.has_taken_name(spec) {
            let problem =
                Problem::in_field("name", "a site, group or listener already has this name");
            let hint =
                "to change a site, or to move it to HTTPS, open it in the list of sites".to_owned();
            return Err(Problem { hint, ..problem });
        }
        if spec.lip_pool.is_empty() {
            set_pool(spec, pool.clone(), directors);
        }
        site.add_to(spec).map_err(|cause| Problem::in_field("address", cause))
    });
    let title = format!("Add site {name}");
    let mut plan = if protocol == ListenerProtocol::Https {
        site::with_certificate(visit, draft, title, &hosts, edit).await?
    } else {
        draft.replace(visit, title, edit, ClusterSpec::clone).await?
    };
    plan.warnings.extend(ignored_columns(form));
    if protocol.is_proxied() && !has_proxy {
        plan.warnings.push(
            "the site needs a proxy, and none is serving; run `holdfast proxy add NAME`".to_owned(),
        );
    }
    Ok(plan.then(child(if protocol.is_proxied() { "/sites" } else { "/listeners" }, name)))
}
