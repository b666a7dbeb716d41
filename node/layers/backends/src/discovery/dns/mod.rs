//! Resolves the host name or the SRV record of a discovery source.
//!
//! Each query builds a new resolver. It therefore uses the current `resolv.conf` and hosts file, and has no cache that
//! could outlast the source's `interval`.
//!
//! A name is resolved again when its shortest TTL expires, but no sooner than after 1 s. If only some lookups fail, the
//! other results take effect. An answer with several addresses of one family may be incomplete, so an address vanishes
//! only after it is missing from three consecutive answers of this kind, one second apart. If a server returns random
//! subsets, that takes up to 100 answers. These rules also apply to SRV records.
//!
//! If an SRV weight exceeds 1,000, or 0 occurs beside other weights, the weights of that priority are scaled to the
//! range from 1 to 1,000. If all weights are 0, the source's `weight` applies.

mod servers;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use hickory_resolver::config::ResolverOpts;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{Hosts, system_conf};
use holdfast_schema::config::{DiscoverySpec, DiscoveryType, limits};

use self::servers::{HEAD_START, Lookup, Servers};
use super::answer::{Answer, Entry, Family};

/// The time limit for one attempt at the name servers in a source's `resolvers`.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The TTL that is assumed for an entry of the hosts file, and for an SRV target without addresses, in seconds.
const ASSUMED_TTL: u32 = 5;

/// The number of SRV targets that are resolved concurrently.
const CONCURRENT_TARGETS: usize = 8;

/// The system's resolver configuration.
pub struct System {
    resolv_conf: PathBuf,
    hosts: PathBuf,
    /// The port of the name servers, which `resolv.conf` cannot express.
    port: u16,
    /// How long a lookup waits before it starts a parallel attempt with the next server or protocol.
    head_start: Duration,
}

impl Default for System {
    fn default() -> System {
        System {
            resolv_conf: "/etc/resolv.conf".into(),
            hosts: "/etc/hosts".into(),
            port: 53,
            head_start: HEAD_START,
        }
    }
}

/// Resolves a source of type `dns` or `srv`. Returns the answer and the shortest TTL of its records.
pub async fn query(
    system: &System,
    source: &DiscoverySpec,
    families: &[Family],
) -> Result<(Answer, Duration), String> {
    let resolver = Resolver::new(system, source).await?;
    let name = Name::from_ascii(source.target()).map_err(|error| error.to_string())?;
    let mut found = Found { answer: Answer::default(), ttl: u32::MAX };
    if source.kind == DiscoveryType::Srv {
        resolve_srv(&resolver, &name, families, &mut found).await?;
    } else {
        let lookups = resolver.addresses(&name, families).await;
        found.add(families, lookups, source.port.unwrap_or(0), None, 0);
        if found.answer.entries.is_empty() && found.answer.error.is_none() {
            let types: Vec<String> =
                families.iter().map(|family| record_type(*family).to_string()).collect();
            found.answer.denial = Some(format!("{name} has no {} record", types.join(" or ")));
        }
    }
    Ok((found.answer, Duration::from_secs(found.ttl.into())))
}

async fn resolve_srv(
    resolver: &Resolver,
    name: &Name,
    families: &[Family],
    found: &mut Found,
) -> Result<(), String> {
    let records = resolver.search(name, &[RecordType::SRV]).await.remove(0)?;
    let mut targets: Vec<&SRV> = Vec::new();
    for record in &records {
        found.ttl = found.ttl.min(record.ttl);
        // The target `.` means that the service is not available (RFC 2782).
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
        {
            targets.push(srv);
        }
    }
    if targets.is_empty() {
        found.answer.denial = Some(format!("{name} has no SRV target"));
    }
    // Name servers rotate their records. A fixed order keeps the answer the same.
    targets.sort_by_key(|srv| (srv.priority, srv.target.clone(), srv.port));
    for (tier, rank) in
        targets.chunk_by(|a, b| a.priority == b.priority).zip(0..=u16::MAX).collect::<Vec<_>>()
    {
        let weights = scale(&tier.iter().map(|srv| srv.weight).collect::<Vec<_>>());
        for (chunk, weights) in
            tier.chunks(CONCURRENT_TARGETS).zip(weights.chunks(CONCURRENT_TARGETS))
        {
            let mut pending = Vec::new();
            for srv in chunk {
                pending.push(resolver.addresses(&srv.target, families));
            }
            for ((srv, weight), lookups) in chunk.iter().zip(weights).zip(join_all(pending).await) {
                if lookups.iter().all(is_empty) {
                    found
                        .answer
                        .invalid
                        .push(format!("target {} has no address", srv.target.to_ascii()));
                    found.ttl = found.ttl.min(ASSUMED_TTL);
                }
                found.add(families, lookups, srv.port, *weight, rank);
            }
        }
    }
    Ok(())
}

/// Converts SRV weights to backend weights. In an SRV record, 0 means "rarely" beside other weights, and "no
/// preference" if all weights are 0 (RFC 2782).
fn scale(weights: &[u16]) -> Vec<Option<u16>> {
    let (highest, max) =
        (weights.iter().copied().max().map_or(0, u32::from), *limits::WEIGHT.end());
    let fits = highest <= max && !weights.contains(&0);
    let scaled = |weight: u16| match highest {
        0 => None,
        _ if fits => Some(weight),
        _ => Some(((u32::from(weight) * max + highest / 2) / highest).max(1) as u16),
    };
    weights.iter().copied().map(scaled).collect()
}

fn is_empty(lookup: &Lookup) -> bool {
    lookup.as_ref().is_ok_and(Vec::is_empty)
}

fn record_type(family: Family) -> RecordType {
    match family {
        Family::Ipv4 => RecordType::A,
        Family::Ipv6 => RecordType::AAAA,
    }
}

/// An answer that is being collected, with the shortest TTL so far.
struct Found {
    answer: Answer,
    ttl: u32,
}

impl Found {
    /// Adds the addresses of one name. `lookups` has one item for each family.
    fn add(
        &mut self,
        families: &[Family],
        lookups: Vec<Lookup>,
        port: u16,
        weight: Option<u16>,
        rank: u16,
    ) {
        for (family, lookup) in families.iter().zip(lookups) {
            match lookup {
                Ok(records) => {
                    self.ttl = records.iter().map(|record| record.ttl).fold(self.ttl, u32::min);
                    let entry =
                        |ip: IpAddr| Entry { address: SocketAddr::new(ip, port), rank, weight };
                    self.answer.entries.extend(
                        records.iter().filter_map(|record| record.data.ip_addr()).map(entry),
                    );
                }
                Err(error) => {
                    self.answer.failed_lookups.push((*family, port));
                    self.answer.error.get_or_insert(error);
                }
            }
        }
    }
}

struct Resolver {
    servers: Servers,
    hosts: Hosts,
    search: Vec<Name>,
    ndots: usize,
}

impl Resolver {
    async fn new(system: &System, source: &DiscoverySpec) -> Result<Resolver, String> {
        let (mut servers, mut search) = (source.resolver_addresses(), Vec::new());
        let (mut options, mut hosts) = (ResolverOpts::default(), Hosts::default());
        (options.timeout, options.attempts) = (ATTEMPT_TIMEOUT, 1);
        if servers.is_empty() {
            let unusable =
                |cause: String| format!("cannot use {}: {cause}", system.resolv_conf.display());
            let text =
                tokio::fs::read(&system.resolv_conf).await.map_err(|e| unusable(e.to_string()))?;
            let (config, configured) =
                system_conf::parse_resolv_conf(text).map_err(|e| unusable(e.to_string()))?;
            servers = config
                .name_servers()
                .iter()
                .map(|server| SocketAddr::new(server.ip, system.port))
                .collect();
            search = config
                .search()
                .iter()
                .chain(config.domain().filter(|_| config.search().is_empty()))
                .cloned()
                .collect();
            options = configured;
            if let Ok(text) = tokio::fs::read(&system.hosts).await {
                // The parser skips invalid lines, and fails only on invalid UTF-8.
                hosts.read_hosts_conf(String::from_utf8_lossy(&text).as_bytes()).ok();
            }
        }
        let ndots = options.ndots;
        Ok(Resolver {
            servers: Servers::new(&servers, options, system.head_start)?,
            hosts,
            search,
            ndots,
        })
    }

    /// Looks up a name's addresses, first in the hosts file. Returns one lookup for each family.
    async fn addresses(&self, name: &Name, families: &[Family]) -> Vec<Lookup> {
        let types: Vec<RecordType> = families.iter().copied().map(record_type).collect();
        let mut listed = Vec::new();
        for kind in &types {
            let lookup = self.hosts.lookup_static_host(&Query::query(name.clone(), *kind));
            let mut records = lookup.map(|lookup| lookup.answers().to_vec()).unwrap_or_default();
            for record in records.iter_mut() {
                record.ttl = ASSUMED_TTL;
            }
            listed.push(Ok(records));
        }
        if listed.iter().all(is_empty) { self.search(name, &types).await } else { listed }
    }

    /// Tries a name with each search domain, and returns one lookup for each type. The library's own search continues
    /// after a failure, and would report a timeout as a name without records, or return another domain's hosts.
    async fn search(&self, name: &Name, types: &[RecordType]) -> Vec<Lookup> {
        let domains = self.search.iter().filter(|_| !name.is_fqdn());
        let mut candidates: Vec<Name> =
            domains.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
        let has_enough_dots = usize::from(name.num_labels()) > self.ndots;
        candidates.insert(if has_enough_dots { 0 } else { candidates.len() }, name.clone());
        let mut lookups = Vec::new();
        for mut candidate in candidates {
            candidate.set_fqdn(true);
            let mut pending = Vec::new();
            for kind in types {
                pending.push(self.servers.lookup(&candidate, *kind));
            }
            lookups = join_all(pending).await;
            if !lookups.iter().all(is_empty) {
                break;
            }
        }
        lookups
    }
}
