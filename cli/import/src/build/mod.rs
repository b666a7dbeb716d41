//! Turns the readers' model into a valid cluster configuration, with a note for every adjustment.

pub mod access;
mod addresses;
mod claims;
mod groups;
mod listeners;
mod owned;
mod review;
mod sites;
mod tracking;

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use holdfast_schema::config::{
    BackendSpec, ClusterSpec, Fronts, GroupSpec, HealthSpec, Location, format_millis, limits,
    validate,
};
use holdfast_schema::session::ForwardingMode;

use super::context::{Context, SPLIT_HINT};
use super::model::{CHECK_CAUSE, Model, pool_label};
use super::statement::{Origin, Place};
use super::{Class, Error};
use addresses::Addresses;
pub use addresses::Placeholders;
use claims::Claims;
use review::{Closed, OpenLists};

/// The maximum number of passes that remove invalid items. Removing one item can expose an error in another.
const REPAIR_ROUNDS: usize = 8;

pub struct Built {
    pub spec: ClusterSpec,
    pub placeholders: Placeholders,
    pub open_lists: OpenLists,
    /// A line for each site, which says whether it serves.
    pub verdicts: Vec<String>,
}

/// The origin of each item, by the item's name. Backends and discovery sources are named `GROUP/NAME`.
#[derive(Default)]
struct Origins {
    listeners: HashMap<String, Origin>,
    groups: HashMap<String, Origin>,
}

pub fn build(context: &mut Context<'_>, model: Model) -> Result<Built, Error> {
    let servers = model.pools.iter().map(|pool| pool.servers.len()).sum();
    check_count(context, "servers", servers, limits::BACKENDS)?;
    check_count(context, "groups of servers", model.pools.len(), limits::GROUPS)?;
    let mut addresses = Addresses::new(context.options, &model);
    let (claims, mut closed) = (Claims::new(context, &model)?, Closed::default());
    let (mut spec, mut origins) = (ClusterSpec::default(), Origins::default());
    let mut users = vec![Vec::new(); model.pools.len()];
    let mut names = Names::default();
    for service in &model.services {
        for (origin, listener) in
            listeners::of_service(context, &mut addresses, &claims, &mut names, service)?
        {
            for pool in listener.groups().iter().filter_map(|label| label.parse::<usize>().ok()) {
                users[pool].push(spec.listeners.len());
            }
            let is_split = service.persistence_prefix == Some(0) && listener.vip.is_ipv6();
            if is_split {
                let cause = "persistence cannot keep all IPv6 clients on one server";
                context.note_closure(&service.origin, cause);
            }
            if service.is_closed || is_split {
                closed.listeners.insert(listener.name.clone());
            }
            origins.listeners.insert(listener.name.clone(), origin);
            spec.listeners.push(listener);
        }
        check_count(context, "listeners", spec.listeners.len(), limits::LISTENERS)?;
    }
    let mut names = Names::default();
    let mut group_names = HashMap::new();
    for (index, (pool, users)) in model.pools.into_iter().zip(users).enumerate() {
        let name = match users.first() {
            Some(first) if pool.name.is_empty() => names.unique(&spec.listeners[*first].name),
            Some(_) => names.unique(&pool.name),
            None if pool.servers.is_empty() && pool.answers => continue,
            None if pool.name.is_empty() || pool.servers.is_empty() => {
                context.note(&pool.origin, Class::LeftOut, "no listener uses it");
                continue;
            }
            None => {
                let reason =
                    "no listener uses it, so only its servers and checks were kept, as a group";
                context.note(&pool.origin, Class::LeftOut, reason);
                names.unique(&pool.name)
            }
        };
        group_names.insert(pool_label(index), name.clone());
        let listeners: Vec<_> = users.iter().map(|index| &spec.listeners[*index]).collect();
        let (group, is_closed) =
            groups::of_pool(context, &mut addresses, &mut origins, name, pool, &listeners)?;
        closed.groups.extend(is_closed.then(|| group.name.clone()));
        spec.groups.push(group);
    }
    for listener in &mut spec.listeners {
        let of_rules = listener
            .options
            .http
            .rules
            .iter_mut()
            .flat_map(|rule| rule.group.iter_mut().chain(&mut rule.request.forward_auth));
        for group in of_rules.chain([&mut listener.group]) {
            *group = group_names.get(group).cloned().unwrap_or_default();
        }
    }
    tracking::resolve(&mut spec.groups, &origins);
    spec.lip_pool = addresses.lip_pool(context, &spec, &origins, model.lan.as_ref())?;
    // Use one LIP per director, because free addresses are scarce on a LAN. More LIPs only provide more local ports,
    // which matter only for full NAT.
    if model.lan.is_some() && spec.listeners.iter().all(|l| l.mode != ForwardingMode::FullNat) {
        spec.lips_per_director = 1;
    }
    if spec.lip_pool.iter().any(|prefix| prefix.size() < 4) {
        spec.lips_per_director = 1;
    }
    for (addresses, number) in model.lan.iter().flat_map(|lan| &lan.together).zip(1..) {
        let addresses: std::collections::BTreeSet<_> = addresses.iter().collect();
        let members: Vec<_> =
            spec.listeners.iter_mut().filter(|l| addresses.contains(&l.vip)).collect();
        // `address-group` makes VIPs move between directors together. It is unnecessary if the listeners share one VIP,
        // or if they share one backend group, whose VIPs already move together.
        if members.iter().any(|l| l.vip != members[0].vip)
            && members.iter().any(|l| l.group != members[0].group)
        {
            for l in members {
                l.options.address_group = Some(format!("vrrp-{number}"));
            }
        }
    }
    let repair = |context: &mut Context<'_>, spec: &mut ClusterSpec, closed: &mut Closed| {
        for _ in 0..REPAIR_ROUNDS {
            if !remove_invalid(context, spec, &origins, closed)? {
                break;
            }
        }
        Ok(())
    };
    repair(context, &mut spec, &mut closed)?;
    tracking::inherit(context, &mut spec.groups, &origins, &mut closed);
    let open_lists = review::close(&mut spec.listeners, &closed);
    // Validate again, because `review::close` may have added rules, which count against the limits too.
    repair(context, &mut spec, &mut closed)?;
    let verdicts = sites::verdicts(&spec, &open_lists);
    let spec = sites::convert(&spec, &context.certificates);
    Ok(Built { spec, placeholders: addresses.placeholders, open_lists, verdicts })
}

fn check_count(context: &Context<'_>, items: &str, count: usize, max: usize) -> Result<(), Error> {
    let message =
        format!("the configuration has more than {max} {items}, which is the limit of a cluster");
    if count > max { Err(context.error(Place::default(), &message, SPLIT_HINT)) } else { Ok(()) }
}

/// Removes the items that fail validation, such as a second listener on one port. Returns whether any item failed.
fn remove_invalid(
    context: &mut Context<'_>,
    spec: &mut ClusterSpec,
    origins: &Origins,
    closed: &mut Closed,
) -> Result<bool, Error> {
    let converted = sites::convert(spec, &context.certificates);
    let errors = validate(&converted);
    let (mut listeners, mut members) = (HashSet::new(), HashSet::new());
    for error in &errors {
        let mut member = |group: &str, name: &str| {
            let full_name = format!("{group}/{name}");
            members.insert(full_name.clone());
            origins.groups.get(&full_name)
        };
        let (origin, result) = match error.location {
            Location::Site(index, _) | Location::SiteRule(index, ..) => {
                let fronts = Fronts::of(&converted);
                let mut origin = None;
                for listener in fronts.serving(&converted.sites[index]) {
                    listeners.insert(listener.name.clone());
                    origin = origins.listeners.get(&listener.name);
                }
                (origin, "the listener was removed")
            }
            Location::Listener(index, _) | Location::Rule(index, ..) => {
                listeners.insert(spec.listeners[index].name.clone());
                (origins.listeners.get(&spec.listeners[index].name), "the listener was removed")
            }
            Location::Group(index, _) => {
                let group = &mut spec.groups[index];
                group.health = HealthSpec::default();
                group.backends.iter_mut().for_each(|backend| backend.health.clear());
                (origins.groups.get(&group.name), "the group has the default TCP check instead")
            }
            Location::Backend(group, index, "health") => {
                let group = &mut spec.groups[group];
                let BackendSpec { name, health, .. } = &mut group.backends[index];
                health.clear();
                (
                    origins.groups.get(&format!("{}/{name}", group.name)),
                    "the group's check applies instead",
                )
            }
            Location::Backend(group, index, _) => {
                let group = &spec.groups[group];
                (member(&group.name, &group.backends[index].name), "the backend was removed")
            }
            Location::Discovery(group, index, _) => {
                let group = &spec.groups[group];
                (member(&group.name, &group.discovery[index].name), "the source was removed")
            }
            Location::Cluster("listener" | "group" | "site") => {
                return Err(context.error(Place::default(), &error.text(), SPLIT_HINT));
            }
            Location::Owner(..) | Location::Cluster(_) | Location::LipPool(_) => {
                return Err(context.error(Place::default(), &error.text(), addresses::POOL_HINT));
            }
        };
        let reason = format!("{}; {result}", error.text());
        let origin = origin.cloned().unwrap_or_default();
        context.note(&origin, Class::LeftOut, reason);
        let (index, cause) = match error.location {
            Location::Group(index, _) | Location::Backend(index, _, "health") => {
                (index, CHECK_CAUSE)
            }
            Location::Backend(index, ..) | Location::Discovery(index, ..)
                if has_backups(&spec.groups[index]) =>
            {
                (index, "without this server, the backups would be used too early")
            }
            _ => continue,
        };
        closed.groups.insert(spec.groups[index].name.clone());
        context.note_closure(&origin, cause);
    }
    spec.listeners.retain(|listener| !listeners.contains(&listener.name));
    for group in &mut spec.groups {
        let is_kept = |name: &str| !members.contains(&format!("{}/{name}", group.name));
        group.backends.retain(|backend| is_kept(&backend.name));
        group.discovery.retain(|source| is_kept(&source.name));
    }
    Ok(!errors.is_empty())
}

fn has_backups(group: &GroupSpec) -> bool {
    group.backends.iter().any(|b| b.backup || b.priority > 0)
        || group.discovery.iter().any(|s| s.backup || s.priority > 0)
}

/// Limits a value to the range of its key, with a note if that changes the value.
fn clamp(
    context: &mut Context<'_>,
    origin: &Origin,
    key: &str,
    value: u32,
    range: &RangeInclusive<u32>,
) -> u32 {
    let limited = value.clamp(*range.start(), *range.end());
    if limited != value {
        let is_duration = key.ends_with("timeout")
            || matches!(key, "persistence" | "interval" | "slow-start" | "cookie-lifetime");
        let shown = if is_duration { format_millis(limited) } else { limited.to_string() };
        context.note(
            origin,
            Class::Approximated,
            format!("`{key}` is {shown}, the nearest allowed value"),
        );
    }
    limited
}

/// Generates valid, unique names.
#[derive(Default)]
pub struct Names {
    /// For each name in use, the last number that was appended to it.
    used: HashMap<String, usize>,
}

impl Names {
    pub fn unique(&mut self, wanted: &str) -> String {
        let base = valid_name(wanted);
        let mut name = base.clone();
        while self.used.contains_key(&name) {
            let number = self.used.entry(base.clone()).or_insert(1);
            *number += 1;
            name = format!("{base}-{number}");
        }
        self.used.insert(name.clone(), 1);
        name
    }
}

/// Replaces the characters that are invalid in a name, and leaves room for a numeric suffix.
fn valid_name(wanted: &str) -> String {
    let parts = wanted.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-'));
    let joined = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-");
    match joined.trim_start_matches(['.', '_', '-']) {
        "" => "unnamed".to_owned(),
        name => name.chars().take(limits::NAME_CHARS - 6).collect(),
    }
}
