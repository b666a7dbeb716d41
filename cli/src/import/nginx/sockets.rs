//! Reads `listen`, and determines which servers receive the connections to each address.

use std::collections::HashMap;

use holdfast_schema::config::{NumberSet, limits};
use holdfast_schema::flow::Protocol;

use super::harmless::{HTTP2_REASON, Module};
use crate::import::context::Context;
use crate::import::model::{Front, Host, PROCESS_REASON};
use crate::import::statement::{Statement, is_one_of};
use crate::import::values::split_port;
use crate::import::{Class, Error};

const HARMLESS_PARAMETERS: &str = "reuseport bind deferred backlog=* rcvbuf=* sndbuf=* so_keepalive=* fastopen=* \
    accept_filter=* multipath ipv6only=on default default_server spdy";

/// A `listen` statement.
pub struct Listen<'s> {
    pub front: Front,
    pub is_default: bool,
    /// The statement, if one of its parameters may keep clients out.
    pub closed_by: Option<&'s Statement>,
}

/// Reads the `listen` statements of a server.
pub fn of_server<'s>(
    context: &mut Context<'_>,
    block: &'s Statement,
    module: Module,
) -> Vec<Listen<'s>> {
    if module == Module::Http && block.last("listen").is_none() {
        let front = Front::new(block.origin(), Host::parse("*"), 80, Protocol::Tcp);
        return vec![Listen { front, is_default: false, closed_by: None }];
    }
    block.all("listen").filter_map(|statement| listen(context, statement, module)).collect()
}

fn listen<'s>(
    context: &mut Context<'_>,
    statement: &'s Statement,
    module: Module,
) -> Option<Listen<'s>> {
    let http = module == Module::Http;
    let (host, ports) = statement.value(1, |text| {
        let (host, ports) = match split_port(text) {
            (host, "") if http && host.parse::<u32>().is_err() => (host, "80"),
            (ports, "") => ("*", ports),
            both => both,
        };
        Some((Host::parse(host), NumberSet::parse(ports, &limits::PORT).ok()?))
    })?;
    let mut front = Front::new(statement.origin(), host, ports.first(), Protocol::Tcp);
    front.ports = ports;
    let mut closed_by = None;
    for index in 2..statement.len() {
        let mut explain =
            |class, reason| context.explain_words(statement, index..=index, class, reason);
        match statement.word(index) {
            "quic" | "http3" => {
                context.explain(statement, Class::LeftOut, "proxies do not serve HTTP/3");
                return None;
            }
            "http2" => explain(Class::NotNeeded, HTTP2_REASON),
            "udp" if !http => front.protocol = statement.value(index, |_| Some(Protocol::Udp))?,
            "ssl" => front.tls = statement.value(index, Some).is_some(),
            "ipv6only=off" => explain(Class::LeftOut, "IPv4 clients need a listener of their own"),
            option if is_one_of(option, HARMLESS_PARAMETERS) => {
                explain(Class::NotNeeded, PROCESS_REASON)
            }
            "proxy_protocol" => {
                explain(Class::LeftOut, "listeners neither require nor read a PROXY header");
                closed_by = Some(statement);
            }
            _ => closed_by = Some(statement),
        }
    }
    let is_default = statement.words_from(2).any(|word| word.starts_with("default"));
    Some(Listen { front, is_default, closed_by })
}

/// The ports on which servers listen at each address, including the servers that get no listener.
#[derive(Default)]
pub struct Claims(HashMap<(Host, Protocol), Vec<NumberSet>>);

impl Claims {
    pub fn add(&mut self, front: &Front) {
        self.0.entry((front.host.clone(), front.protocol)).or_default().push(front.ports.clone());
    }

    fn of(&self, host: &Host, protocol: Protocol) -> &[NumberSet] {
        self.0.get(&(host.clone(), protocol)).map_or(&[], Vec::as_slice)
    }

    /// Whether a further `listen` has the address of this front, and one of its ports.
    pub fn is_shared(&self, context: &mut Context<'_>, front: &Front) -> Result<bool, Error> {
        let claims = self.of(&front.host, front.protocol);
        context.spend(front.origin.place, claims.len() / 64)?;
        Ok(claims.iter().filter(|ports| ports.first_common(&front.ports).is_some()).count() > 1)
    }

    /// Narrows a wildcard address to the VIPs and ports that no server listens on explicitly, as nginx does.
    pub fn narrow(&self, context: &mut Context<'_>, front: Front) -> Result<Vec<Front>, Error> {
        let Host::Address(any) = front.host else { return Ok(vec![front]) };
        let vips = context.options.vips.iter();
        let (mut fronts, mut is_narrowed) = (Vec::new(), false);
        for vip in vips.filter(|vip| any.is_unspecified() && vip.is_ipv4() == any.is_ipv4()) {
            let host = Host::Address(*vip);
            let claims = self.of(&host, front.protocol);
            context.spend(front.origin.place, claims.len() / 16)?;
            let ports = without(&front.ports, claims);
            is_narrowed |= ports.as_ref() != Some(&front.ports);
            fronts.extend(ports.map(|ports| Front { host, ports, ..front.clone() }));
        }
        Ok(if is_narrowed { fronts } else { vec![front] })
    }
}

/// The ports that are in none of the sets `taken`.
fn without(ports: &NumberSet, taken: &[NumberSet]) -> Option<NumberSet> {
    let taken = NumberSet::new(taken.iter().flat_map(|set| set.ranges().iter().cloned()));
    let mut free = Vec::new();
    for range in ports.ranges() {
        let mut next = Some(*range.start());
        for other in taken.iter().flat_map(NumberSet::ranges) {
            let Some(first) = next.filter(|first| first <= other.end()) else { continue };
            free.push(first..=(other.start() - 1).min(*range.end()));
            next = other.end().checked_add(1);
        }
        free.extend(next.map(|first| first..=*range.end()));
    }
    NumberSet::new(free)
}
