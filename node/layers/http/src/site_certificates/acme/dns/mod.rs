//! Publishes and removes the TXT records of the DNS-01 challenge (RFC 8555, section 8.4), with dynamic updates
//! (RFC 2136) or with a program.
//!
//! A record is a TXT value at `_acme-challenge.DOMAIN`, or at the target if that name is a CNAME. Wildcard CNAME
//! records are ignored. A new leader repeats the calls of the program, which must therefore be idempotent.

pub mod key_file;
mod server;
mod zones;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use hickory_proto::op::update_message;
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{Name, RData, Record};
use hickory_resolver::system_conf::parse_resolv_conf;
use holdfast_common::text::abridged;
use holdfast_schema::cluster::{AcmeSettings, DnsSettings, Sealed};
use tokio::time::{sleep, timeout};

pub use self::server::Server;
pub use self::zones::Zones;
use holdfast_node_backends::health::failure::Failure;
use holdfast_node_backends::health::program::Programs;
use holdfast_node_cluster::Node;

use super::MAX_ERROR_CHARS;

/// The `purpose` argument that the keyring needs to encrypt and decrypt TSIG key files.
pub const TSIG_KEY: &str = "TSIG key";

/// The port of name servers.
pub const PORT: u16 = 53;

/// The records' time to live. It is short enough that cached records expire before a failed order is retried.
const TTL_S: u32 = 30;

/// The time limit for one run of the program.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for removing all records of an order.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(240);

/// How long to wait for new TXT records to appear on the name servers.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(300);

/// The interval between queries for a new TXT record. Polling is needed because name servers cannot notify a client of
/// a change.
const SPREAD_POLL: Duration = Duration::from_secs(1);

/// The extra time that an attempt to obtain a certificate may take with the DNS-01 challenge.
pub(super) fn time_limit(settings: &AcmeSettings) -> Duration {
    let Some(dns) = &settings.dns else { return Duration::ZERO };
    let wait = fixed_wait(dns).unwrap_or(SPREAD_TIMEOUT);
    PROGRAM_TIMEOUT * settings.hosts.len() as u32 + wait + REMOVAL_TIMEOUT
}

fn fixed_wait(settings: &DnsSettings<Sealed>) -> Option<Duration> {
    settings.wait_ms.map(|ms| Duration::from_millis(ms.into()))
}

/// The means by which records are changed.
pub enum Method {
    /// Sends dynamic DNS updates (RFC 2136) to this server.
    Update(Server),
    /// The program with this name.
    Program(Programs, String),
}

#[derive(Clone, Copy)]
enum Change {
    Add,
    Remove,
}

/// Manages the TXT records of one certificate. It adds and removes individual values instead of replacing the record
/// set, because one name can hold several values. A domain and its wildcard share a name, and other ACME clients may
/// use it too.
pub struct Publisher {
    /// Looks up CNAME records, zones and name servers.
    pub zones: Zones,
    /// The means by which records are changed.
    pub method: Method,
    /// If set, `wait_until_served` sleeps this long instead of polling the name servers for the records.
    pub wait: Option<Duration>,
}

impl Publisher {
    pub(super) async fn of(node: &Node, settings: &DnsSettings<Sealed>) -> Result<Publisher> {
        let signer = settings.key.as_ref().map(|sealed| {
            let file = node.store.keyring().unseal(TSIG_KEY, sealed).ok();
            let file = file.context("cannot decrypt the TSIG key: replace the certificate")?;
            key_file::parse(&file).map_err(|problem| anyhow!(problem.message))
        });
        let signer = signer.transpose()?;
        let server = settings.server.map(|address| Server { address, signer });
        let method = match &settings.program {
            Some(name) => Method::Program(Programs::of_daemon(&node.spec), name.clone()),
            None => Method::Update(server.clone().context("no name server is set")?),
        };
        let zones =
            Zones(server.into_iter().chain(resolvers().await.unwrap_or_default()).collect());
        Ok(Publisher { zones, method, wait: fixed_wait(settings) })
    }

    /// Adds and returns the records. `challenges` maps each TXT value to its domain.
    pub async fn publish(&self, challenges: &BTreeMap<String, String>) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for (value, domain) in challenges {
            let added = self.change(Change::Add, domain, value).await;
            records.push(added.with_context(|| format!("cannot add the TXT record for {domain}"))?);
        }
        Ok(records)
    }

    /// Waits until the CA can be expected to see the records. The error names a server that may still lack one.
    pub async fn wait_until_served(&self, records: &[Record]) -> Result<()> {
        if let Some(wait) = self.wait {
            sleep(wait).await;
            return Ok(());
        }
        let mut cause = String::new();
        let queries = async {
            for record in records {
                while let Err(error) = self.zones.confirm(record).await {
                    let latest = abridged(&format!("{error:#}"), MAX_ERROR_CHARS);
                    if latest != cause {
                        tracing::info!(cause = latest, "waiting for a TXT record");
                        cause = latest;
                    }
                    sleep(SPREAD_POLL).await;
                }
            }
        };
        let result = timeout(SPREAD_TIMEOUT, queries).await;
        result.map_err(|_| anyhow!("the records were not confirmed in time ({cause})"))
    }

    /// Removes the records. A failure is only logged, because a remaining record does not affect the certificate.
    pub async fn withdraw(&self, challenges: &BTreeMap<String, String>) {
        let removals = async {
            for (value, domain) in challenges {
                if let Err(error) = self.change(Change::Remove, domain, value).await {
                    let error = abridged(&format!("{error:#}"), MAX_ERROR_CHARS);
                    tracing::warn!(domain, error, "cannot remove a TXT record");
                }
            }
        };
        if timeout(REMOVAL_TIMEOUT, removals).await.is_err() {
            tracing::warn!("cannot remove all TXT records in time");
        }
    }

    async fn change(&self, change: Change, domain: &str, value: &str) -> Result<Record> {
        let name = self.zones.challenge_name(domain).await?;
        let data = RData::TXT(TXT::try_from(value.to_owned())?);
        let record = Record::from_rdata(name.clone(), TTL_S, data);
        match &self.method {
            Method::Program(programs, program) => {
                run(programs, program, change, &name, value).await?
            }
            Method::Update(server) => {
                let (zone, set) = (self.zones.zone_of(&name).await?, record.clone().into());
                let context = format!("update of {name} in zone {zone}");
                let update = match change {
                    Change::Add => update_message::append(set, zone, false, false),
                    Change::Remove => update_message::delete_by_rdata(set, zone, false),
                };
                server.update(update).await.context(context)?;
            }
        }
        Ok(record)
    }
}

async fn run(
    programs: &Programs,
    program: &str,
    change: Change,
    name: &Name,
    value: &str,
) -> Result<()> {
    let verb = match change {
        Change::Add => "present",
        Change::Remove => "cleanup",
    };
    let arguments = [verb.to_owned(), name.to_ascii(), value.to_owned()];
    match timeout(PROGRAM_TIMEOUT, programs.run_named(program, &arguments, &[])).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(Failure::Backend(reason) | Failure::Local(reason) | Failure::Setup(reason))) => {
            bail!(reason)
        }
        Ok(Err(other)) => bail!("{other:?}"),
        Err(_) => bail!("the program did not end within {} s", PROGRAM_TIMEOUT.as_secs()),
    }
}

/// The system's resolvers.
async fn resolvers() -> Option<Vec<Server>> {
    let (config, _) = parse_resolv_conf(tokio::fs::read("/etc/resolv.conf").await.ok()?).ok()?;
    let addresses = config.name_servers().iter().map(|server| SocketAddr::new(server.ip, PORT));
    Some(addresses.map(|address| Server { address, signer: None }).collect())
}
