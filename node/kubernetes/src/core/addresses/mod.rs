//! Allocates the addresses of all Services together, in this order:
//!
//! 1. the addresses that Holdfast already serves, and then those listed in a Service's status;
//! 2. requested addresses;
//! 3. automatic addresses.
//!
//! Within a step, older Services come first. A Service that changes its address holds the old address until both
//! Holdfast and the Service's status have the new address.
//!
//! Automatic addresses come from the pools that list the Service's namespace, then from the named pools that are open
//! to all namespaces, and then from the rest of the owner's pool. A Service keeps its address even if its pool is
//! restricted later. Because of step 1, services that were lost in a recovery are re-created before any new address is
//! allocated.

pub mod claim;
pub mod pool;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use holdfast_admin::{OwnerDocument, ServiceDocument};
use holdfast_schema::prefix::Prefix;

use self::claim::AddressClaim;
use self::pool::Pool;
use super::mapping::annotations::PREFIX;
use super::notice::{Notice, Reason};
use super::objects::Family;

/// The maximum number of addresses to try in each prefix when searching for a free address. This suffices because a
/// cluster has far fewer VIPs.
const SEARCHED_ADDRESSES: u64 = 65_536;

/// A Service that should be served.
pub struct Claimant<'a> {
    pub name: &'a str,
    pub claim: &'a AddressClaim,
    pub published: Vec<IpAddr>,
    pub running: Option<&'a ServiceDocument>,
    /// The result of the previous allocation, which Holdfast may not have applied yet.
    pub previous: &'a [IpAddr],
    /// The time at which the controller saw the Service's sharing key change.
    pub key_changed_at: Option<Instant>,
    /// Whether that change is so recent that the keys of the Service's partners may be about to change too.
    pub awaits_partners: bool,
}

impl Claimant<'_> {
    fn served(&self) -> &[IpAddr] {
        self.running.map_or(&[], |running| &running.vips)
    }

    fn running_key(&self) -> Option<&String> {
        self.running?.spec.sharing_key.as_ref()
    }
}

#[derive(Clone, PartialEq, Default)]
pub struct Assignment {
    /// The addresses to serve now. The list is empty if the Service cannot be served yet.
    pub vips: Vec<IpAddr>,
    pub sharing_key: Option<String>,
    pub warnings: Vec<Notice>,
    /// Whether the service must keep the addresses that it has (see `is_pinned`).
    pub is_pinned: bool,
    /// Whether the Service's status lists an address that belongs to another Service.
    pub has_stale_status: bool,
}

struct Allocator<'a> {
    grant: &'a OwnerDocument,
    pools: &'a [Pool],
    claimants: &'a [Claimant<'a>],
    results: Vec<Assignment>,
    holders: BTreeMap<IpAddr, Vec<usize>>,
    /// The Holdfast services that use each address. The flag is true if this controller manages the service.
    users: BTreeMap<IpAddr, Vec<(&'a ServiceDocument, bool)>>,
    promised: BTreeSet<IpAddr>,
}

/// Returns an assignment for each claimant. `services` lists all of the owner's services, each with a flag that is true
/// if this controller manages the service.
pub fn allocate<'a>(
    grant: &'a OwnerDocument,
    pools: &'a [Pool],
    claimants: &'a [Claimant<'a>],
    services: impl Iterator<Item = (&'a ServiceDocument, bool)>,
) -> Vec<Assignment> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    services.for_each(|user| {
        user.0.vips.iter().for_each(|vip| users.entry(*vip).or_default().push(user))
    });
    let promised = claimants
        .iter()
        .filter(|c| c.running.is_none())
        .flat_map(|c| c.previous)
        .copied()
        .collect();
    let results = vec![Assignment::default(); claimants.len()];
    let mut allocator =
        Allocator { grant, pools, claimants, results, holders: BTreeMap::new(), users, promised };
    for step in [
        Allocator::keep_served,
        Allocator::keep_published,
        Allocator::grant_request,
        Allocator::choose,
    ] {
        for (index, claimant) in claimants.iter().enumerate() {
            for family in &claimant.claim.families {
                match step(&allocator, index, *family) {
                    Ok(vip) => vip.into_iter().for_each(|vip| allocator.assign(index, vip)),
                    Err(cause) => allocator.refuse(index, *family, &cause),
                }
            }
        }
    }
    (0..claimants.len()).map(|index| allocator.finish(index)).collect()
}

/// A new address for a Service, or the reason why it cannot have the address that it demands.
type Step = Result<Option<IpAddr>, String>;

impl Allocator<'_> {
    fn assign(&mut self, index: usize, vip: IpAddr) {
        self.results[index].vips.retain(|old| Family::of(*old) != Family::of(vip));
        self.results[index].vips.push(vip);
        self.holders.entry(vip).or_default().push(index);
    }

    fn refuse(&mut self, index: usize, family: Family, cause: &str) {
        let effect = self
            .current(index, family)
            .map_or(format!("has no {family:?} address"), |vip| format!("keeps {vip}"));
        self.results[index]
            .warnings
            .push(Notice::new(Reason::Refused, &format!("the Service {effect}: {cause}")));
    }

    fn current(&self, index: usize, family: Family) -> Option<IpAddr> {
        family.first(&self.results[index].vips)
    }

    fn keep_served(&self, index: usize, family: Family) -> Step {
        Ok(family.first(self.claimants[index].served()))
    }

    fn keep_published(&self, index: usize, family: Family) -> Step {
        let vip = family
            .first(&self.claimants[index].published)
            .filter(|_| self.current(index, family).is_none());
        Ok(vip.filter(|vip| self.is_granted(*vip) && self.conflict(index, *vip).is_none()))
    }

    fn grant_request(&self, index: usize, family: Family) -> Step {
        let vip = family.first(&self.claimants[index].claim.requested);
        let vip =
            vip.filter(|vip| self.current(index, family) != Some(*vip) && self.may_move(index));
        vip.map(|vip| self.check(index, vip)).transpose()
    }

    fn choose(&self, index: usize, family: Family) -> Step {
        let (claimant, current) = (&self.claimants[index], self.current(index, family));
        let claim = claimant.claim;
        if family.first(&claim.requested).is_some() || !self.may_move(index) {
            return Ok(None);
        }
        let pool = self.requested_pool(claim)?;
        // A new address would replace the published one for good, although the grant may lack it only by mistake.
        let published = family.first(&claimant.published).filter(|vip| !self.is_granted(*vip));
        if let (Some(vip), None, None) = (published, current, pool) {
            return Err(format!(
                "its status has {vip}, which is not a usable address in the pool of owner {0}; keep that address with \
                 `holdfast owner set {0} --vip-pool OLD,NEW` or the chart's directors.range, or get another one with {PREFIX}vips or by clearing the status",
                self.grant.name
            ));
        }
        let is_in_pool = current.is_some_and(|vip| pool.is_none_or(|pool| pool.contains(vip)));
        if is_in_pool
            && (claimant.running.is_none()
                || claimant.running_key() == claim.key.as_ref()
                || current.is_some_and(|vip| self.outstays_partners(index, vip)))
        {
            return Ok(None);
        }
        let shared = self.partners_addresses(index, family);
        let must_share = claim.must_share && !shared.is_empty();
        if is_in_pool
            && current.is_some_and(|vip| {
                self.conflict(index, vip).is_none() && (!must_share || shared.contains(&vip))
            })
        {
            return Ok(None);
        }
        let suits = |vip: &IpAddr| {
            self.check(index, *vip).is_ok()
                && (must_share || pool.is_some() || self.is_automatic(claim, *vip))
        };
        match shared.iter().copied().find(suits) {
            None if must_share => self.check(index, shared[0]).map(Some),
            None => family
                .first(claimant.previous)
                .filter(suits)
                .map_or_else(|| self.free(claim, family, pool), |vip| Ok(Some(vip))),
            found => Ok(found),
        }
    }

    /// Whether a Service stays on an address that it shares with a Service whose key differs. Services are edited one at
    /// a time, so the last one that was edited leaves, and only if the others do not follow its edit.
    fn outstays_partners(&self, index: usize, vip: IpAddr) -> bool {
        let own = &self.claimants[index];
        let partners = self.holders[&vip].iter().filter(|n| **n != index);
        partners.map(|n| &self.claimants[*n]).any(|other| {
            !own.claim.has_key_of(other.claim)
                && (own.awaits_partners || own.key_changed_at < other.key_changed_at)
        })
    }

    /// The addresses of the Services with the same sharing key, including Services of other classes and clusters.
    fn partners_addresses(&self, index: usize, family: Family) -> Vec<IpAddr> {
        let claim = self.claimants[index].claim;
        if claim.key.is_none() {
            return Vec::new();
        }
        let partners = (0..self.claimants.len())
            .filter(|n| *n != index && claim.has_key_of(self.claimants[*n].claim));
        let others = self
            .users
            .values()
            .flatten()
            .filter(|(user, is_managed)| !is_managed && user.spec.sharing_key == claim.key);
        partners
            .filter_map(|n| self.current(n, family))
            .chain(others.filter_map(|(user, _)| family.first(&user.vips)))
            .collect()
    }

    fn free(&self, claim: &AddressClaim, family: Family, pool: Option<&Pool>) -> Step {
        // Search the pools that list the Service's namespace before the pools that are open to all namespaces.
        let own = self.pools.iter().filter(|pool| pool.namespaces.contains(&claim.namespace));
        let all = own.chain(self.pools).flat_map(|pool| &pool.prefixes).chain(&self.grant.vip_pool);
        let mut prefixes: Vec<&Prefix> =
            pool.map_or_else(|| all.collect(), |pool| pool.prefixes.iter().collect());
        prefixes.retain(|prefix| family.has(prefix.address()));
        let is_free = |vip: &IpAddr| {
            !self.holders.contains_key(vip)
                && !self.users.contains_key(vip)
                && !self.promised.contains(vip)
        };
        let mut free = (prefixes
            .iter()
            .flat_map(|prefix| prefix.addresses(SEARCHED_ADDRESSES))
            .filter(is_free))
        .filter(|vip| self.is_granted(*vip) && (pool.is_some() || self.is_automatic(claim, *vip)))
        .peekable();
        // If possible, avoid addresses that look like a network or broadcast address, because some equipment drops
        // packets for them.
        let is_ordinary = |vip: &IpAddr| match vip {
            IpAddr::V4(vip) => !matches!(vip.octets()[3], 0 | 255),
            IpAddr::V6(vip) => vip.segments()[7] != 0,
        };
        let first = free.peek().copied();
        let found =
            free.find(|vip| is_ordinary(vip) && !self.grant.draining_vips.contains(vip)).or(first);
        if found.is_some()
            || prefixes.is_empty()
                && !claim.needs_all_families
                && claim.families.len() > 1
                && !self.grant.vip_pool.is_empty()
        {
            return Ok(found);
        }
        let (owner, extend) = (
            &self.grant.name,
            format!(
                "`holdfast owner set {} --vip-pool OLD,NEW` or the chart's directors.range",
                self.grant.name
            ),
        );
        Err(match (pool, self.pools) {
            (Some(Pool { name, .. }), _) => format!(
                "pool {name} has no free address that the owner is granted; extend it with --pool and {extend}"
            ),
            (None, []) => format!(
                "the pool of owner {owner} has no free {family:?} address; extend it with {extend}"
            ),
            (None, _) => format!(
                "no automatic pool of this namespace has a free address; set {PREFIX}pool, or run {extend}"
            ),
        })
    }

    /// Returns the pool that the Service requests. MetalLB's pool annotation is ignored if no named pools exist.
    fn requested_pool(&self, claim: &AddressClaim) -> Result<Option<&Pool>, String> {
        let Some(name) = claim.pool.as_ref().filter(|_| !self.ignores_pool(claim)) else {
            return Ok(None);
        };
        let usable = || self.pools.iter().filter(|pool| pool.admits(&claim.namespace));
        usable().find(|pool| pool.name == *name).map(Some).ok_or_else(|| {
            let names = Vec::from_iter(usable().map(|pool| &pool.name));
            format!("this namespace has no pool {name:?}; use one of {names:?}, or admit the namespace to it with the controller's --pool")
        })
    }

    fn ignores_pool(&self, claim: &AddressClaim) -> bool {
        claim.pool.is_some()
            && self.pools.is_empty()
            && (claim.foreign.is_some() || !claim.requested.is_empty())
    }

    fn pool_of(&self, vip: IpAddr) -> Option<&Pool> {
        self.pools.iter().find(|pool| pool.contains(vip))
    }

    fn is_automatic(&self, claim: &AddressClaim, vip: IpAddr) -> bool {
        self.pool_of(vip).is_none_or(|pool| !pool.needs_request && pool.admits(&claim.namespace))
    }

    /// Whether the address is in the owner's VIP pool, and is neither the network nor the broadcast address of a LAN.
    fn is_granted(&self, vip: IpAddr) -> bool {
        let is_reserved = |subnet: &Prefix| {
            let is_last = matches!(vip, IpAddr::V4(ip) if (u64::from(ip.to_bits()) + 1).is_multiple_of(subnet.size()));
            subnet.size() > 2 && subnet.contains(vip) && (subnet.address() == vip || is_last)
        };
        self.grant.vip_pool.iter().any(|prefix| prefix.contains(vip))
            && !self.grant.subnets.iter().any(is_reserved)
    }

    /// Fails unless the Service may move to this address.
    fn check(&self, index: usize, vip: IpAddr) -> Result<IpAddr, String> {
        let (claim, OwnerDocument { name, vip_pool, .. }) =
            (self.claimants[index].claim, self.grant);
        if !self.is_granted(vip) {
            return Err(format!(
                "{vip} is not a usable address in the pool of owner {name}; choose one in {vip_pool:?}"
            ));
        }
        if let Some(pool) = self.requested_pool(claim)?.filter(|pool| !pool.contains(vip)) {
            return Err(format!(
                "{vip} is not in the requested pool {}; change one of them",
                pool.name
            ));
        }
        if let Some(pool) = self.pool_of(vip).filter(|pool| !pool.admits(&claim.namespace)) {
            return Err(format!(
                "{vip} is in pool {}, which this namespace may not use; choose another address",
                pool.name
            ));
        }
        self.conflict(index, vip).map_or(Ok(vip), Err)
    }

    fn conflict(&self, index: usize, vip: IpAddr) -> Option<String> {
        let (claim, separates) = (
            self.claimants[index].claim,
            self.pool_of(vip).is_some_and(|pool| pool.separates_namespaces),
        );
        let mut holders = self
            .holders
            .get(&vip)
            .into_iter()
            .flatten()
            .filter(|n| **n != index)
            .map(|n| &self.claimants[*n]);
        let mut users = self.users.get(&vip).into_iter().flatten();
        let (name, remedy) = holders
            .find_map(|other| Some((other.name, claim.conflict(other.claim, separates)?)))
            .or_else(|| {
                let (user, _) = users.find(|(user, is_managed)| {
                    !is_managed && (claim.key.is_none() || user.spec.sharing_key != claim.key)
                })?;
                Some((
                    &user.name,
                    "it belongs to another class or cluster, so request another address".to_owned(),
                ))
            })?;
        Some(format!("service {name} uses {vip}; {remedy}"))
    }

    /// Whether the service must keep the addresses that release 0.4.0 gave it. That release ignored the annotations of
    /// other load balancers, and an upgrade must not move a service because of them. Such a service is recognised
    /// by the unspecified VIPs of its listeners.
    fn is_pinned(&self, index: usize) -> bool {
        let claimant @ Claimant { claim, running, .. } = &self.claimants[index];
        let is_outside = |pool: &Pool| !claimant.served().iter().all(|vip| pool.contains(*vip));
        claim.foreign.is_some()
            && running.is_some_and(|running| {
                running.spec.listeners.iter().all(|l| l.vip.is_unspecified())
            })
            && (!claim.requested.iter().all(|vip| claimant.served().contains(vip))
                || self.requested_pool(claim).is_ok_and(|pool| pool.is_some_and(is_outside)))
    }

    fn may_move(&self, index: usize) -> bool {
        !self.claimants[index].claim.is_frozen && !self.is_pinned(index)
    }

    /// Completes a claimant's assignment and chooses its sharing key. The claimant keeps its current VIPs if Holdfast
    /// would not accept the new ones yet.
    fn finish(&self, index: usize) -> Assignment {
        let (claimant, mut result) = (&self.claimants[index], self.results[index].clone());
        let claim = claimant.claim;
        let others = |vip: IpAddr| {
            self.users
                .get(&vip)
                .into_iter()
                .flatten()
                .filter(|(user, _)| user.name != claimant.name)
        };
        let is_ready = |vip: &IpAddr| {
            let stays =
                |name: &str| self.holders[vip].iter().any(|n| self.claimants[*n].name == name);
            others(*vip).all(|(user, is_managed)| {
                user.spec.sharing_key.is_some() && (!is_managed || stays(&user.name))
            })
        };
        let is_partial = claim.needs_all_families && result.vips.len() < claim.families.len();
        result.has_stale_status = claimant.published.iter().any(|vip| {
            !result.vips.contains(vip)
                && (self.holders.contains_key(vip) || self.users.contains_key(vip))
        });
        if claimant.running.is_none() && is_partial || !result.vips.iter().all(is_ready) {
            result.vips = claimant.served().to_vec();
        }
        result.vips.sort();
        result.is_pinned = self.is_pinned(index);
        // Holdfast requires the same sharing key from all services on a VIP, but Services change their keys one at a
        // time. Therefore prefer the key that the VIP's other services already have.
        let common = result
            .vips
            .iter()
            .flat_map(|vip| others(*vip))
            .find_map(|(user, _)| user.spec.sharing_key.as_ref());
        result.sharing_key = common
            .or(if self.may_move(index) { claim.key.as_ref() } else { claimant.running_key() })
            .cloned();
        let ignored = match claim.foreign {
            Some(name) if result.is_pinned => format!("annotation {name} does not move a Service of an earlier release; set {PREFIX}vips or {PREFIX}pool"),
            _ if self.ignores_pool(claim) => "the annotation for a pool has no effect; declare the pool with the controller's --pool".to_owned(),
            _ => return result,
        };
        result.warnings.push(Notice::new(Reason::IgnoredAnnotation, &ignored));
        result
    }
}
