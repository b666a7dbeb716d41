//! Implements `holdfast site add`, which creates a site's group, certificate and listeners together.

use std::net::SocketAddr;

use clap::{ArgGroup, Args, Subcommand};
use holdfast_admin::{CertificateAddRequest, CertificateChanged, Status};
use holdfast_schema::config::{ClusterSpec, ListenerProtocol};
use holdfast_schema::prefix::Prefix;
use hyper::Method;

use super::Context;
use super::certificate::{self, KEY_OPTIONS, SourceArgs};
use super::editing::{Editor, Note};
use super::node::no_cluster;
use crate::failure::Failure;
use crate::operations::edit;
use crate::operations::site::{Entry, NEEDS_PROXY, Site, set_pool};
use crate::values;

/// Sites.
#[derive(Subcommand, Debug)]
pub enum SiteCommand {
    /// Add a group of servers, and the listener that forwards to it
    ///
    /// An HTTPS site on port 443 also gets a redirect from port 80. Sites with different host names can share an address.
    Add(SiteArgs),
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").args(["chain", "acme", "certificate"])))]
pub struct SiteArgs {
    /// The name of the listener, the group and a new certificate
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
    /// The site's host names, separated by commas; needed to share an address [default: those of --acme]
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
    if site.has_taken_name(spec) {
        let message = format!("a listener or a group is already named {}", site.group.name);
        return Err(Failure::precondition(message, "choose another name"));
    }
    match (spec.lip_pool.is_empty(), pool) {
        (true, []) => {
            let hint =
                "pass --lip-pool with an unused address for each director, such as 192.0.2.104/31";
            return Err(Failure::usage(
                "the cluster has no addresses from which to reach the servers",
                hint,
            ));
        }
        (true, _) => set_pool(spec, pool.to_vec(), directors),
        (false, _) if pool.is_empty() || spec.lip_pool == pool => {}
        (false, _) => {
            return Err(Failure::precondition(
                "the cluster has another LIP pool",
                "omit --lip-pool",
            ));
        }
    }
    site.add_to(spec).map(drop).map_err(|cause| {
        let hint = if cause.ends_with("to share it") { "pass --hosts" } else { "" };
        Failure::precondition(cause, hint)
    })
}

pub async fn run(context: &Context, SiteCommand::Add(args): SiteCommand) -> Result<(), Failure> {
    let SiteArgs {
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
    let (client, options) = (&context.client, note.options());
    let is_new = !source.chain.is_empty() || !source.acme.is_empty();
    if (protocol == ListenerProtocol::Https) != (is_new || certificate.is_some()) {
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
    let status = client.get::<Status>("/v1/status").await?.value;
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
    let mut site = Site { certificate, ..site };
    site.protect_backends(&cluster);
    if is_new {
        // Check the rest first, because an ACME order begins as soon as the certificate is stored.
        let current = edit::current(client).await?.value;
        let mut trial = current.spec.clone();
        add(&site, pool, &mut trial)?;
        edit::validate_on_cluster(client, &current, trial, options.clone()).await?;
        let request = CertificateAddRequest {
            name: name.clone(),
            source: certificate::source(client, source, None).await?,
        };
        client.send::<CertificateChanged>(Method::POST, "/v1/certificates", &request).await?;
        site.certificate = Some(name.clone());
    }
    let committed = Editor::new(context, options)
        .edit_whole(|spec: &mut ClusterSpec| add(&site, pool, spec))
        .await;
    if committed.is_err() && is_new {
        // The cluster refuses this removal if the change was committed after all.
        drop(
            client
                .send::<CertificateChanged>(
                    Method::DELETE,
                    &format!("/v1/certificates/{name}"),
                    &(),
                )
                .await,
        );
    }
    committed?.print(context.output, &format!("site {name} was added at {}", site.address))?;
    if lip_pool.iter().map(|prefix| prefix.size()).eq([1]) {
        context.output.notes(&[
            "the LIP pool has one address, so no second director can join until you enlarge it"
                .to_owned(),
        ]);
    }
    if protocol.is_proxied() && cluster.proxies.is_empty() {
        context.output.notes(&["the site needs a proxy, and none is enrolled; run `holdfast setup --proxy` on a director".to_owned()]);
    }
    Ok(())
}
