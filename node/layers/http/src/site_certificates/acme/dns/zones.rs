//! Finds the name and the zone of a challenge's record, and queries the zone's name servers for that record.

use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::{PORT, Server};

/// The maximum length of a chain of CNAME records.
const MAX_ALIASES: usize = 8;

/// The maximum number of name servers to query per zone, and of addresses to query per name server.
const MAX_SERVERS: usize = 16;

/// The servers that lookups use, in order of preference.
pub struct Zones(pub Vec<Server>);

impl Zones {
    async fn lookup(&self, name: &Name, kind: RecordType) -> Result<Vec<RData>> {
        let mut failure = anyhow!("no name server or resolver has an answer");
        for server in &self.0 {
            match server.query(name, kind).await {
                Ok(Some(records)) => return Ok(records),
                Ok(None) => {}
                // Do not try the next server if the server with the TSIG key fails. That server also receives the
                // dynamic updates, which would fail in the same way.
                Err(error) if server.signer.is_some() => return Err(error),
                Err(error) => failure = error,
            }
        }
        Err(failure.context(format!("cannot look up {name}")))
    }

    async fn alias(&self, name: &Name) -> Result<Option<Name>> {
        Ok(match self.lookup(name, RecordType::CNAME).await?.pop() {
            Some(RData::CNAME(target)) => Some(target.0),
            _ => None,
        })
    }

    /// The name at which the CA will find the TXT record for a domain.
    pub(super) async fn challenge_name(&self, domain: &str) -> Result<Name> {
        let mut name = Name::from_ascii(format!("_acme-challenge.{domain}."))?;
        for _ in 0..=MAX_ALIASES {
            let Some(target) = self.alias(&name).await? else { return Ok(name) };
            // Do not follow a CNAME that comes from a wildcard record, because it stops applying once the name has its
            // own TXT record.
            if self.alias(&name.clone().into_wildcard()).await?.as_ref() == Some(&target) {
                return Ok(name);
            }
            // Allow only the characters of host names, because the name may be passed to a script as an argument.
            let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
            ensure!(
                target.iter().flatten().all(is_plain),
                "the CNAME of {name} is not a host name"
            );
            name = target;
        }
        bail!("the CNAME records at {name} form a loop, or a chain of more than {MAX_ALIASES}")
    }

    /// The zone that contains a name. It is the name itself or one of its ancestors.
    pub(super) async fn zone_of(&self, name: &Name) -> Result<Name> {
        let mut zone = name.clone();
        // Skip names that have a CNAME. An alias is never the apex of a zone, but a query for its SOA record would
        // follow the CNAME into the target's zone.
        while self.alias(&zone).await?.is_some()
            || self.lookup(&zone, RecordType::SOA).await?.is_empty()
        {
            zone = zone.base_name();
            ensure!(!zone.is_root(), "no zone contains {name}");
        }
        Ok(zone)
    }

    /// Fails unless every name server of the record's zone has the record, because the CA may query any of them.
    pub async fn confirm(&self, record: &Record) -> Result<()> {
        let zone = self.zone_of(&record.name).await?;
        let servers = self.lookup(&zone, RecordType::NS).await?;
        ensure!(!servers.is_empty(), "zone {zone} has no NS records");
        let mut queries = Vec::new();
        for server in servers.iter().take(MAX_SERVERS) {
            if let RData::NS(host) = server {
                queries.push(self.confirm_at(&host.0, record));
            }
        }
        try_join_all(queries).await.map(drop)
    }

    /// Checks that one name server has the record. Addresses that do not respond are ignored as long as another address
    /// of the server responds, because a director may lack IPv4 or IPv6.
    async fn confirm_at(&self, host: &Name, record: &Record) -> Result<()> {
        let mut addresses = self.lookup(host, RecordType::A).await?;
        addresses.extend(self.lookup(host, RecordType::AAAA).await?);
        let mut queries = Vec::new();
        for ip in addresses.iter().filter_map(RData::ip_addr).take(MAX_SERVERS) {
            let server = Server { address: SocketAddr::new(ip, PORT), signer: None };
            queries.push(async move { server.query(&record.name, RecordType::TXT).await });
        }
        let answers = join_all(queries).await.into_iter().flatten().flatten();
        let has_record = answers.map(|values| values.contains(&record.data)).min();
        let has_record =
            has_record.with_context(|| format!("name server {host} gives no answer"))?;
        ensure!(has_record, "name server {host} lacks the TXT record at {}", record.name);
        Ok(())
    }
}
