//! Declares the keys of an `[[owner]]`, and checks that its VIP pool overlaps no other addresses.

use std::collections::HashSet;
use std::net::IpAddr;

use super::keys::{Kind, Section};
use super::settings::{section, settings};
use super::validate::{Location, Validator};
use super::{ClusterSpec, Fields, Keys, Settings, is_unicast, limits};
use crate::prefix::{Prefix, PrefixList};

/// The keys of an `[[owner]]` in a cluster file.
pub static OWNER: Section = Section {
    title: "[[owner]]",
    intro: "A program, such as the Kubernetes controller, that creates services of its own. See docs/reference/kubernetes-reference.md#owners.",
    parts: &[OwnerSpec::KEYS],
    unsupported: &[],
};

settings! {
    /// The addresses and the number of listeners that an owner may use.
    pub struct OwnerSpec {
        /// The owner's name, unique among the owners.
        "name" name: String = String::new() => Kind::Name, required();
        /// The prefixes from which the VIPs of the owner's services are allocated. Nothing else may use them. In LAN mode
        /// they lie in the directors' subnet, and with BGP outside it. Files and flags also accept ranges: `FIRST-LAST`.
        "vip-pool" vip_pool: PrefixList = PrefixList::default() => Kind::Prefixes, required();
        /// The number of listeners that the owner's services may have together.
        "max-listeners" max_listeners: u32 = 100 => Kind::Integer(limits::OWNER_LISTENERS);
        /// The time after which the TCP connections of a deleted service, or of a backend that its service no longer
        /// lists, are reset.
        "drain-deadline" drain_deadline_ms: u32 = 30_000 => Kind::Millis(limits::DRAIN_DEADLINE_MS);
    }
    since 6 {
        /// The prefixes in which the owner's backends must lie.
        "backend-subnets" backend_subnets: PrefixList => Kind::Prefixes,
            absent("an error, except for an owner from before release 0.7.0, which may use any address");
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for OwnerSpec {
    section!(OWNER);
}

impl OwnerSpec {
    /// Whether the pool contains an address.
    pub fn grants(&self, vip: IpAddr) -> bool {
        self.vip_pool.iter().any(|prefix| prefix.contains(vip))
    }

    /// Whether `backend-subnets` permits a backend at this address.
    pub fn permits_backend(&self, ip: IpAddr) -> bool {
        self.backend_subnets.is_empty() || self.backend_subnets.iter().any(|p| p.contains(ip))
    }
}

impl ClusterSpec {
    /// Returns the `[[owner]]` entry with this name.
    pub fn owner(&self, name: &str) -> Option<&OwnerSpec> {
        self.owners.iter().find(|owner| owner.name == name)
    }

    /// The prefixes in which an owner's backends may have `via`: its `backend-subnets` that overlap no other owner's. A
    /// next hop applies to an address, so it would divert the traffic of another owner's backend at the same address.
    pub fn via_subnets(&self, owner: &OwnerSpec) -> Vec<Prefix> {
        let is_shared = |subnet: &Prefix| {
            let others = self.owners.iter().filter(|other| other.name != owner.name);
            let mut lists = others.map(|other| &other.backend_subnets);
            lists.any(|list| list.is_empty() || list.iter().any(|other| other.overlaps(subnet)))
        };
        owner.backend_subnets.iter().copied().filter(|subnet| !is_shared(subnet)).collect()
    }

    /// The prefixes of all owners' pools.
    pub fn vip_pools(&self) -> impl Iterator<Item = &Prefix> {
        self.owners.iter().flat_map(|owner| owner.vip_pool.iter())
    }

    /// The prefixes from which the cluster allocates addresses, each paired with the label `LIP` or `VIP` for use in
    /// messages.
    pub fn pools(&self) -> impl Iterator<Item = (&'static str, &Prefix)> {
        let lips = self.lip_pool.iter().map(|prefix| ("LIP", prefix));
        lips.chain(self.vip_pools().map(|prefix| ("VIP", prefix)))
    }
}

impl Validator<'_> {
    pub(super) fn check_owners(&mut self) {
        let (spec, max) = (self.spec, limits::OWNER_PREFIXES);
        let prefixes =
            |owner: &OwnerSpec| owner.vip_pool.len().max(1) + owner.backend_subnets.len();
        let total: usize = spec.owners.iter().map(prefixes).sum();
        if total > max {
            let message = format!("the owners have {total} prefixes in total; the limit is {max}");
            return self.add(Location::Cluster("owner"), message, "merge neighbouring prefixes");
        }
        let (mut names, mut earlier) = (HashSet::new(), Vec::new());
        for (index, owner) in spec.owners.iter().enumerate() {
            let name = owner.name.escape_debug();
            let mut add = |key, problem: &str, hint: &str| {
                let message = format!("`{key}` of owner \"{name}\" {problem}");
                self.add(Location::Owner(index, key), message, hint);
            };
            for key in OWNER.keys() {
                if let Some(error) = owner.get(key.name).and_then(|v| key.check(&v).err()) {
                    add(key.name, &error.message, &error.hint);
                }
            }
            if !names.insert(&owner.name) {
                add("name", "is used twice", "owner names must be unique");
            }
            if owner.vip_pool.is_empty() {
                add("vip-pool", "is empty", "for example vip-pool = [\"203.0.113.16/28\"]");
            }
            for prefix in owner.vip_pool.iter() {
                if let Some(problem) = pool_problem(spec, prefix, &earlier) {
                    let hint = "use a prefix of free addresses";
                    add("vip-pool", &format!("holds {prefix}, which {problem}"), hint);
                }
                earlier.push((prefix, owner));
            }
        }
    }
}

/// The reason why a prefix cannot be in a pool, as a phrase without a subject, such as "is not a unicast prefix".
fn pool_problem(
    spec: &ClusterSpec,
    prefix: &Prefix,
    earlier: &[(&Prefix, &OwnerSpec)],
) -> Option<String> {
    if !is_unicast(prefix.address()) {
        return Some("is not a unicast prefix".to_owned());
    }
    if let Some((other, owner)) = earlier.iter().find(|(other, _)| other.overlaps(prefix)) {
        return Some(format!("overlaps {other} of owner {:?}", owner.name));
    }
    if let Some(lips) = spec.lip_pool.iter().find(|lips| lips.overlaps(prefix)) {
        return Some(format!("overlaps the LIP pool ({lips})"));
    }
    if let Some(listener) = spec.listeners.iter().find(|l| prefix.contains(l.vip)) {
        return Some(format!("contains the VIP of listener {:?}", listener.name));
    }
    let mut addresses = spec.groups.iter().flat_map(|g| &g.backends).map(|b| b.address.ip());
    addresses.find(|ip| prefix.contains(*ip)).map(|ip| format!("contains the backend {ip}"))
}
