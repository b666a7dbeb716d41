//! Assigns local IPs (LIPs) to directors. The *pool* consists of the configured prefixes from which LIPs are taken.
//!
//! A LIP stays with its director until that director is removed, the LIP leaves the configured pool, or
//! `lips-per-director` is reduced. The LIP is then quarantined, because sessions may still use it. It can be assigned
//! again only after a `ReleaseLip` command has ended the quarantine, or to a director that joins. From format 12, its
//! former owner takes it back at once, because that director has opened all its sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_schema::cluster::{ClusterState, DirectorId, LipAssignment, Listener, RefusalCode};
use holdfast_schema::config::{ClusterSpec, ReplicateAfter};
use holdfast_schema::format::Format;
use holdfast_schema::session::ForwardingMode;

use super::past;
use super::{CommandResult, lan, refuse};

/// The maximum number of pool addresses that are used. Any further addresses in the pool are ignored.
pub(super) const MAX_POOL_ADDRESSES: u64 = 65_536;

/// The addresses of the pool, in order, except the `reserved` ones.
fn pool<'s>(
    spec: &'s ClusterSpec,
    reserved: &'s BTreeSet<IpAddr>,
) -> impl Iterator<Item = IpAddr> + 's {
    spec.lip_pool
        .iter()
        .flat_map(|p| p.addresses(MAX_POOL_ADDRESSES))
        .take(MAX_POOL_ADDRESSES as usize)
        .filter(|ip| !reserved.contains(ip))
}

/// Returns one filter per address family. Each director gets its share of LIPs from each family.
fn families(format: Format) -> &'static [fn(&IpAddr) -> bool] {
    if past::separates_families(format) { &[IpAddr::is_ipv4, IpAddr::is_ipv6] } else { &[|_| true] }
}

/// Returns an error message if the pool has too few addresses for this number of directors. Quarantined addresses do
/// not count as available, unless they are `inherited` or their former owners would take them back.
pub fn shortage(
    cluster: &ClusterState,
    spec: &ClusterSpec,
    directors: usize,
    inherited: &[IpAddr],
) -> Option<String> {
    if spec.lip_pool.is_empty() {
        return None;
    }
    let (format, lips, reserved) = (cluster.format, &cluster.lips, lan::reserved(cluster));
    let needed = directors * usize::from(spec.lips_per_director);
    families(format).iter().find_map(|family| {
        let size = pool(spec, &reserved).filter(family).count();
        let returning: BTreeSet<IpAddr> =
            cluster.members.keys().flat_map(|id| reclaimable(cluster, spec, *id, *family)).collect();
        let taken = |ip: &IpAddr| {
            lips.get(ip).is_some_and(|a| a.quarantined)
                && !inherited.contains(ip)
                && !returning.contains(ip)
        };
        let quarantined = pool(spec, &reserved).filter(family).filter(taken).count();
        let has_any = size > 0 || !past::separates_families(format);
        (has_any && needed > size - quarantined).then(|| {
            format!(
                "the LIP pool is too small: {directors} directors x {} LIPs = {needed}, but it has {size} \
                 addresses, {quarantined} of them in quarantine; enlarge it, or lower `lips-per-director`",
                spec.lips_per_director
            )
        })
    })
}

/// The quarantined LIPs of one family that a director takes back under the configuration `spec`.
fn reclaimable(
    cluster: &ClusterState,
    spec: &ClusterSpec,
    director: DirectorId,
    family: fn(&IpAddr) -> bool,
) -> Vec<IpAddr> {
    let is_usable = |ip: &IpAddr| family(ip) && spec.lip_pool.iter().any(|p| p.contains(*ip));
    let kept = owned(&cluster.lips, director).filter(is_usable).count();
    let missing = usize::from(spec.lips_per_director).saturating_sub(kept);
    let former = cluster.extensions.former_lip_owners.iter();
    let own = former.filter(|(_, owner)| **owner == director).map(|(ip, _)| *ip);
    let is_quarantined = |ip: &IpAddr| cluster.lips.get(ip).is_some_and(|a| a.quarantined);
    own.filter(is_usable).filter(is_quarantined).take(missing).collect()
}

/// The quarantined LIPs that a joining director receives. It learns their sessions from the store before it uses any of
/// their ports, like a director that has lost its disk. That is not enough if some sessions never reach the store.
pub(super) fn inheritance(cluster: &ClusterState) -> Vec<IpAddr> {
    let is_replicated = |listener: &Listener| {
        listener.spec.mode != ForwardingMode::FullNat
            || listener.spec.replicate_after != ReplicateAfter::Never
    };
    if !past::inherits_lips(cluster.format) || !cluster.listeners.values().all(is_replicated) {
        return Vec::new();
    }
    let (spec, reserved) = (&cluster.spec, lan::reserved(cluster));
    let is_quarantined = |ip: &IpAddr| cluster.lips.get(ip).is_some_and(|a| a.quarantined);
    let of_family = |family| {
        pool(spec, &reserved)
            .filter(family)
            .filter(is_quarantined)
            .take(spec.lips_per_director.into())
    };
    families(cluster.format).iter().flat_map(of_family).collect()
}

/// Updates the assignment of LIPs to match the current members and configuration.
pub(super) fn assign(cluster: &mut ClusterState) {
    if cluster.format < Format::TWELFTH {
        return distribute(cluster);
    }
    let reserved = lan::reserved(cluster);
    for director in Vec::from_iter(cluster.members.keys().copied()) {
        for family in families(cluster.format) {
            let own = reclaimable(cluster, &cluster.spec, director, *family);
            for ip in own.into_iter().filter(|ip| !reserved.contains(ip)) {
                cluster
                    .lips
                    .insert(ip, LipAssignment { owner: Some(director), quarantined: false });
            }
        }
    }
    let owners = cluster.lips.iter().filter_map(|(ip, lip)| Some((*ip, lip.owner?)));
    cluster.extensions.former_lip_owners.extend(owners);
    distribute(cluster);
    let lips = &cluster.lips;
    let is_quarantined = |ip: &IpAddr| lips.get(ip).is_some_and(|a| a.quarantined);
    cluster.extensions.former_lip_owners.retain(|ip, _| is_quarantined(ip));
}

/// Quarantines the LIPs that their owners must give up, and assigns free addresses to the directors that lack some.
fn distribute(cluster: &mut ClusterState) {
    let reserved = lan::reserved(cluster);
    let ClusterState { lips, spec, members, format, .. } = cluster;
    let in_pool = |ip: &IpAddr| spec.lip_pool.iter().any(|p| p.contains(*ip));
    // An address that was removed from the pool while assigned may still be used by sessions, so it is quarantined.
    // An address that was removed from the pool while unassigned is forgotten.
    lips.retain(|ip, a| in_pool(ip) || a.quarantined || a.owner.is_some());
    for (ip, assignment) in lips.iter_mut() {
        if assignment.owner.is_some() && !in_pool(ip) {
            *assignment = LipAssignment { owner: None, quarantined: true };
        }
    }
    let per_director = usize::from(spec.lips_per_director);
    let families = families(*format);
    let all = members.keys().flat_map(|director| families.iter().map(|family| (*director, family)));
    for (director, family) in all {
        let mut owned_lips: Vec<IpAddr> = owned(lips, director).filter(family).collect();
        for ip in owned_lips.split_off(owned_lips.len().min(per_director)) {
            lips.insert(ip, LipAssignment { owner: None, quarantined: true });
        }
        let missing = per_director - owned_lips.len();
        let free: Vec<IpAddr> = pool(spec, &reserved)
            .filter(family)
            .filter(|ip| lips.get(ip).is_none_or(|a| a.owner.is_none() && !a.quarantined))
            .take(missing)
            .collect();
        for ip in free {
            lips.insert(ip, LipAssignment { owner: Some(director), quarantined: false });
        }
    }
}

fn owned(
    lips: &BTreeMap<IpAddr, LipAssignment>,
    director: DirectorId,
) -> impl Iterator<Item = IpAddr> + '_ {
    lips.iter().filter(move |(_, a)| a.owner == Some(director)).map(|(ip, _)| *ip)
}

/// Quarantines the LIPs of a director that is being removed.
pub(super) fn quarantine(cluster: &mut ClusterState, director: DirectorId) {
    for assignment in cluster.lips.values_mut().filter(|a| a.owner == Some(director)) {
        *assignment = LipAssignment { owner: None, quarantined: true };
    }
}

/// Returns a quarantined LIP to the pool.
pub(super) fn release(cluster: &mut ClusterState, lip: IpAddr) -> CommandResult {
    match cluster.lips.get(&lip) {
        None => refuse(RefusalCode::NotFound, format!("{lip} is not a LIP"), ""),
        Some(a) if !a.quarantined => {
            refuse(RefusalCode::Precondition, format!("LIP {lip} is not in quarantine"), "")
        }
        Some(_) => {
            cluster.lips.insert(lip, LipAssignment { owner: None, quarantined: false });
            assign(cluster);
            Ok(None)
        }
    }
}
