//! Implements `holdfast site add`.

use std::net::SocketAddr;

use clap::{ArgGroup, Args};
use holdfast_admin::Status;
use holdfast_schema::config::{ClusterSpec, ListenerProtocol};
use holdfast_schema::prefix::Prefix;

use super::commit;
use crate::commands::Context;
use crate::commands::certificate::{KEY_OPTIONS, SourceArgs};
use crate::commands::editing::Note;
use crate::commands::node::no_cluster;
use crate::failure::Failure;
use crate::operations::site::{Entry, NEEDS_PROXY, Site, offer_pool};
use crate::values;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").args(["chain", "acme", "certificate"])))]
pub struct AddArgs {
    /// The name of the site, of its group, and of a new listener or certificate
    #[arg(value_parser = values::name)]
    name: String,
    /// The VIP that clients connect to; HTTP and HTTPS need no port
    #[arg(long, value_name = "VIP[:PORT]", value_parser = values::endpoint)]
    address: SocketAddr,
    /// The servers' addresses, host names or URLs, separated by commas; the default port is 80, or for TCP and UDP the
    /// port of --address
    #[arg(long, value_name = "SERVERS", required = true, value_delimiter = ',')]
    servers: Vec<String>,
    /// The protocol of the clients: https, http, tcp or udp
    #[arg(long, default_value = "https", value_parser = protocol)]
    protocol: ListenerProtocol,
    /// The site's host names, separated by commas; other names receive status 404 [default: those of --acme, or else
    /// all names that no other site has]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    hosts: Vec<String>,
    /// The path of the health check [default: the check only opens a connection]
    #[arg(long, value_name = "PATH")]
    check: Option<String>,
    /// Unused addresses from which the directors reach the servers, at least one for each director; only for the first site
    #[arg(long, value_name = "PREFIXES", value_delimiter = ',')]
    lip_pool: Vec<Prefix>,
    /// Convert a TCP listener on port 80 of the address to HTTP; it keeps the requests for other host names
    #[arg(long)]
    convert: bool,
    /// Use this stored certificate
    #[arg(long, value_name = "NAME", value_parser = values::name, conflicts_with_all = KEY_OPTIONS)]
    certificate: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    note: Note,
}

fn protocol(word: &str) -> Result<ListenerProtocol, &'static str> {
    let parsed = serde_json::from_value(word.into()).ok().filter(|_| word != "tls");
    parsed.ok_or("write https, http, tcp or udp")
}

/// Adds the site, and the pool if the configuration has none.
fn add(
    site: &Site,
    (pool, directors): (&[Prefix], usize),
    spec: &mut ClusterSpec,
) -> Result<(), Failure> {
    let exists = site.is_in(spec);
    if !exists && site.has_taken_name(spec) {
        let message = format!("a site, group or listener is already named {}", site.group.name);
        return Err(Failure::precondition(
            message,
            "choose another name, or use `holdfast site set`",
        ));
    }
    offer_pool(spec, pool, directors)?;
    if exists {
        return Ok(());
    }
    site.add_to(spec).map_err(|cause| {
        let hint = if cause.ends_with("to share it") { "pass --hosts" } else { "" };
        Failure::precondition(cause, hint)
    })
}

pub async fn run(context: &Context, args: AddArgs) -> Result<(), Failure> {
    let AddArgs {
        name,
        address,
        servers,
        protocol,
        hosts,
        check,
        lip_pool,
        convert,
        certificate,
        source,
        note,
    } = args;
    let certificate = certificate.or(source.is_given().then(|| name.clone()));
    if (protocol == ListenerProtocol::Https) != certificate.is_some() {
        return Err(match protocol {
            ListenerProtocol::Https => Failure::usage(
                "an HTTPS site needs a certificate",
                "pass --chain, --acme or --certificate, or else --protocol",
            ),
            _ => Failure::usage(
                "only an HTTPS site can use a certificate",
                "omit --protocol, or the certificate",
            ),
        });
    }
    let status = context.client.get::<Status>("/v1/status").await?.value;
    let cluster = status.cluster.ok_or_else(|| no_cluster(&status.director))?;
    let has_proxy = cluster.proxies.iter().any(|proxy| proxy.state.receives_connections());
    let pool = (&lip_pool[..], cluster.nodes.len());
    let conversion = has_proxy
        .then_some(())
        .ok_or(NEEDS_PROXY)
        .and(convert.then_some(()).ok_or("--convert makes it an HTTP listener"));
    let hosts = if hosts.is_empty() { &source.acme } else { &hosts }
        .iter()
        .map(|host| host.to_lowercase())
        .collect();
    let entry = Entry {
        name: &name,
        protocol,
        address,
        hosts,
        servers: &servers.join("\n"),
        port: None,
        check,
    };
    let site = Site::new(entry, conversion)
        .map_err(|(field, cause)| Failure::usage(format!("--{field}: {cause}"), ""))?;
    let site = Site { certificate, ..site };
    let change = |spec: &mut ClusterSpec| add(&site, pool, spec);
    let committed = commit(context, &name, source, note.options(), change).await?;
    committed.print(context.output, &format!("site {name} was added at {}", site.address))?;
    if lip_pool.iter().map(|prefix| prefix.size()).eq([1]) {
        context.output.notes(&[
            "the LIP pool has one address, so no second director can join until you enlarge it"
                .to_owned(),
        ]);
    }
    if site.group.backend_tls {
        context.output.notes(&[format!(
            "proxies verify the servers with their machines' CAs; for a private CA, run `holdfast group set {name} --backend-ca CA`"
        )]);
    }
    if protocol.is_proxied() && cluster.proxies.is_empty() {
        context.output.notes(&["the site needs a proxy, and none is enrolled; run `holdfast setup --proxy` on a director".to_owned()]);
    }
    Ok(())
}
