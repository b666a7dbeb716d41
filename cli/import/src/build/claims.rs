//! Assigns each port of a VIP to the front (listening address) that serves it in the original load balancer.
//!
//! Otherwise a wildcard service would receive the clients of a more specific service, which may have other restrictions
//! or no listener at all.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use holdfast_schema::config::NumberSet;
use holdfast_schema::flow::Protocol;

use super::addresses::known_vips;
use crate::context::Context;
use crate::model::{Front, Host, Model};
use crate::{Class, Error};

/// For each VIP and protocol, the claimed ports at each level of precedence.
pub(super) struct Claims(HashMap<(IpAddr, Protocol), Vec<(u8, NumberSet)>>);

/// Ranks a listening address as the kernel does when several sockets or IPVS services match a packet. The highest value
/// wins.
fn precedence(front: &Front) -> u8 {
    2 * match front.host {
        Host::Ipv4OfDualStack => 0,
        Host::Address(any) if any.is_unspecified() => 1,
        Host::Mark { .. } => 4,
        _ if front.ports.ranges() == [1..=u16::MAX] => 2,
        _ => 3,
    }
}

impl Claims {
    pub fn new(context: &mut Context<'_>, model: &Model) -> Result<Claims, Error> {
        let served = model.services.iter().flat_map(|service| &service.fronts).map(|f| (f, 0));
        let mut all: HashMap<_, BTreeMap<u8, Vec<RangeInclusive<u16>>>> = HashMap::new();
        for (front, bonus) in served.chain(model.reserved.iter().map(|front| (front, 1))) {
            for (vip, ports) in known_vips(context.options, front) {
                context.spend(front.origin.place, ports.ranges().len() / 16)?;
                let of_vip = all.entry((vip, front.protocol)).or_default();
                of_vip
                    .entry(precedence(front) + bonus)
                    .or_default()
                    .extend_from_slice(ports.ranges());
            }
        }
        let merged = |ranges: BTreeMap<_, _>| {
            ranges
                .into_iter()
                .filter_map(|(rank, all)| Some((rank, NumberSet::new(all)?)))
                .collect()
        };
        Ok(Claims(all.into_iter().map(|(key, ranges)| (key, merged(ranges))).collect()))
    }

    /// Returns the ports on `vip` that remain for `front`, after removing the ports claimed with a higher precedence.
    pub fn remaining(
        &self,
        context: &mut Context<'_>,
        front: &Front,
        vip: IpAddr,
        ports: &NumberSet,
    ) -> Result<Option<NumberSet>, Error> {
        let mut rest = Some(ports.clone());
        let claims = self.0.get(&(vip, front.protocol)).into_iter().flatten();
        for (_, taken) in claims.filter(|(rank, _)| *rank > precedence(front)) {
            context.spend(front.origin.place, taken.ranges().len() / 16)?;
            rest = rest.and_then(|rest| crate::values::without(&rest, taken));
        }
        if rest.as_ref() != Some(ports) {
            let reason =
                format!("on {vip}, a more specific service has some or all of these ports");
            context.note(&front.origin, Class::NotNeeded, reason);
        }
        Ok(rest)
    }
}
