//! Allocates the VIPs of a service. The allocation runs in the state machine of every replica, so two concurrent
//! requests cannot be given the same free address.
//!
//! A request with a sharing key is refused if a service with the same key already uses one of its ports. Among the free
//! addresses of the pool, those that end in 0 or 255 and those of services that still drain come last.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_schema::cluster::{
    ClusterState, Refusal, RefusalCode, ServiceChange, ServiceName, ServiceSpec,
};
use holdfast_schema::config::{ListenerSpec, OwnerSpec};

use crate::control::past;
use crate::control::{lan, refuse};

/// The maximum number of addresses to try in each prefix when searching for a free VIP. This suffices, because a
/// cluster has far fewer VIPs.
const SEARCHED_ADDRESSES: u64 = 65_536;

/// Returns the VIPs that the service has after the change, in order.
pub(super) fn allocate(
    cluster: &ClusterState,
    grant: &OwnerSpec,
    name: &ServiceName,
    change: &ServiceChange,
) -> Result<Vec<IpAddr>, Refusal> {
    let wanted: BTreeSet<IpAddr> = change.spec.listeners.iter().map(|l| l.vip).collect();
    if wanted.len() > BTreeSet::from_iter(wanted.iter().map(IpAddr::is_ipv4)).len() {
        let message = format!("service {name} has several VIPs of one address family");
        return refuse(RefusalCode::Invalid, message, "create one service for each");
    }
    let mut reserved = lan::reserved(cluster);
    reserved.extend(cluster.lips.keys().filter(|_| past::reserves_lips(cluster.format)));
    let allocator = Allocator { cluster, grant, name, change, reserved };
    let place = |vip: IpAddr| {
        if vip.is_unspecified() { allocator.choose(vip.is_ipv4()) } else { allocator.check(vip) }
    };
    wanted.into_iter().map(place).collect()
}

/// Finds a port that both services use, and formats it as in `tcp port 80`. Only listeners with the address family of
/// `vip` are compared.
pub(super) fn common_port(a: &ServiceSpec, b: &ServiceSpec, vip: IpAddr) -> Option<String> {
    let has_family = |listener: &&ListenerSpec| listener.vip.is_ipv4() == vip.is_ipv4();
    a.listeners.iter().filter(has_family).find_map(|a| {
        let mut others = b.listeners.iter().filter(has_family).filter(|b| b.protocol == a.protocol);
        let port = others.find_map(|b| a.ports().first_common(&b.ports()))?;
        Some(format!("{} port {port}", a.protocol))
    })
}

struct Allocator<'a> {
    cluster: &'a ClusterState,
    grant: &'a OwnerSpec,
    name: &'a ServiceName,
    change: &'a ServiceChange,
    /// The network and broadcast addresses of a LAN, and former LIPs that sessions may still use.
    reserved: BTreeSet<IpAddr>,
}

impl Allocator<'_> {
    fn is_partner(&self, other: &ServiceName, spec: &ServiceSpec) -> bool {
        let key = &self.change.spec.sharing_key;
        key.is_some() && *key == spec.sharing_key && other.owner == self.name.owner
    }

    /// Checks that the service may use `vip`. A service may keep its current VIP even if the owner's pool no longer
    /// contains that address.
    fn check(&self, vip: IpAddr) -> Result<IpAddr, Refusal> {
        let (services, owner) = (&self.cluster.services, &self.name.owner);
        let is_kept = services.get(self.name).is_some_and(|old| old.vips.contains(&vip));
        if !is_kept && (!self.grant.grants(vip) || self.reserved.contains(&vip)) {
            let pool: Vec<String> = self.grant.vip_pool.iter().map(ToString::to_string).collect();
            let message = format!("{vip} is not a usable address in the pool of owner {owner}");
            return refuse(
                RefusalCode::Invalid,
                message,
                format!("the pool is {}", pool.join(", ")),
            );
        }
        for (other, user) in
            services.live().filter(|(n, s)| s.vips.contains(&vip) && *n != self.name)
        {
            if !self.is_partner(other, &user.spec) {
                let hint = "request another address, or give both services the same sharing key";
                return refuse(RefusalCode::Exists, format!("service {other} uses {vip}"), hint);
            }
            if let Some(port) = common_port(&self.change.spec, &user.spec, vip) {
                let message = format!("service {other} uses {port} of {vip}");
                return refuse(
                    RefusalCode::Exists,
                    message,
                    "use another port or another sharing key",
                );
            }
        }
        Ok(vip)
    }

    fn choose(&self, is_ipv4: bool) -> Result<IpAddr, Refusal> {
        let services = &self.cluster.services;
        let of_family = |vips: &[IpAddr]| vips.iter().copied().find(|vip| vip.is_ipv4() == is_ipv4);
        // Reuse the VIP of a partner, which is a service with the same owner and sharing key. Try this service's own
        // stored version first, so that its VIP never changes while it keeps its key.
        let own = services.get(self.name).map(|own| (self.name, own));
        let mut partners =
            own.into_iter().chain(services.live()).filter(|(n, s)| self.is_partner(n, &s.spec));
        if let Some(shared) = partners.find_map(|(_, partner)| of_family(&partner.vips)) {
            return self.check(shared);
        }
        let previous = services.all.get(self.name).and_then(|old| of_family(&old.vips));
        let mut known = previous.into_iter().chain(of_family(&self.change.preferred_vips));
        known.find(|vip| self.check(*vip).is_ok()).map_or_else(|| self.free(is_ipv4), Ok)
    }

    fn free(&self, is_ipv4: bool) -> Result<IpAddr, Refusal> {
        let prefixes = || self.grant.vip_pool.iter().filter(|p| p.address().is_ipv4() == is_ipv4);
        let used: BTreeSet<&IpAddr> =
            self.cluster.services.live().flat_map(|(_, s)| &s.vips).collect();
        let free = || {
            let all = prefixes().flat_map(|prefix| prefix.addresses(SEARCHED_ADDRESSES));
            all.filter(|vip| !used.contains(vip) && !self.reserved.contains(vip))
        };
        // Prefer an address that does not look like a network or broadcast address, because some equipment drops
        // packets for such addresses.
        let is_ordinary = |vip: &IpAddr| match vip {
            IpAddr::V4(vip) => !matches!(vip.octets()[3], 0 | 255),
            IpAddr::V6(vip) => vip.segments()[7] != 0,
        };
        let running = self.cluster.vips();
        let best = free().find(|vip| is_ordinary(vip) && running.binary_search(vip).is_err());
        best.or_else(|| free().next()).ok_or_else(|| {
            let (owner, family) = (&self.name.owner, if is_ipv4 { "IPv4" } else { "IPv6" });
            let free = prefixes().next().map_or("", |_| "free ");
            Refusal {
                code: RefusalCode::Precondition,
                message: format!("the pool of owner {owner} has no {free}{family} address"),
                hint: format!("extend it with `holdfast owner set {owner} --vip-pool OLD,NEW`"),
            }
        })
    }
}
