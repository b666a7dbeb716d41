//! Enrols, drains and removes proxies, and derives their group.

use std::net::SocketAddr;

use holdfast_schema::cluster::{
    ClusterState, JoinSlot, PROXY_GROUP, Proxy, ProxyCommand, Refusal, RefusalCode,
};
use holdfast_schema::config::{ClusterSpec, check_name};
use holdfast_schema::format::Format;

use super::past;
use super::{CommandResult, configure, record_forced, refuse};
use crate::codec::disk::ControlRecord;

/// The maximum number of proxies, and of their outstanding tokens.
pub const MAX_PROXIES: usize = 128;

const NEW_TOKEN: &str = "issue a new token with `holdfast proxy add`";

pub(super) fn apply(record: &mut ControlRecord, command: &ProxyCommand) -> CommandResult {
    let cluster = &mut record.cluster;
    let mut forced = None;
    match command {
        ProxyCommand::IssueToken { name, slot, now_s } => issue(cluster, name, slot, *now_s)?,
        ProxyCommand::Enrol { name, secret_hash, proxy } => {
            enrol(cluster, name, secret_hash, proxy)?;
        }
        ProxyCommand::SetDrain { name, drain, force } => {
            if drain.is_some() {
                forced = check_not_last(cluster, name, force)?.map(|why| ("drain", name, why));
            }
            let Some(proxy) = cluster.proxies.enrolled.get_mut(name) else {
                return Err(unknown(cluster, name));
            };
            proxy.drain = *drain;
        }
        ProxyCommand::Remove { name, force } => {
            forced = check_not_last(cluster, name, force)?.map(|why| ("remove", name, why));
            let token = cluster.proxies.tokens.remove(name);
            if cluster.proxies.enrolled.remove(name).is_none() && token.is_none() {
                return Err(unknown(cluster, name));
            }
        }
    }
    derive_group(cluster);
    cluster.discovery.version += 1;
    if let Some((act, name, reason)) = forced {
        record_forced(record, &format!("{act} proxy {name}"), reason);
    }
    Ok(None)
}

/// Lets proxies keep accepting PROXY headers without a MAC, if the switch to format `to` introduces the MAC.
pub(super) fn prepare_format(cluster: &mut ClusterState, to: Format) {
    let adds_mac = !past::authenticates_headers(cluster.format) && past::authenticates_headers(to);
    if adds_mac && cluster.groups.contains_key(PROXY_GROUP) {
        suspend_header_mac(cluster);
    }
}

/// Lets proxies accept PROXY headers without a MAC, until all directors have applied this state.
pub(super) fn suspend_header_mac(cluster: &mut ClusterState) {
    cluster.discovery.version += 1;
    let has_proxies = cluster.groups.contains_key(PROXY_GROUP);
    cluster.extensions.header_mac_pending = has_proxies.then_some(cluster.discovery.version);
}

/// Updates the group of proxies. The group exists while there is a proxy or a listener that needs one.
pub(super) fn derive_group(cluster: &mut ClusterState) {
    match group(cluster) {
        Some(group) => cluster.groups.insert(PROXY_GROUP.to_owned(), group),
        None => cluster.groups.remove(PROXY_GROUP),
    };
}

/// The group of proxies, with the IDs that it and its backends had before.
pub(super) fn group(cluster: &mut ClusterState) -> Option<holdfast_schema::cluster::Group> {
    let needed =
        !cluster.proxies.enrolled.is_empty() || cluster.proxied_listeners().next().is_some();
    let spec = needed.then(|| cluster.proxies.group())?;
    Some(configure::assign_group_ids(cluster, &spec))
}

/// The refusal of a command that names no proxy of the cluster.
pub fn unknown(cluster: &ClusterState, name: &str) -> Refusal {
    let names: Vec<&str> = cluster.proxies.enrolled.keys().map(String::as_str).collect();
    let hint = if names.is_empty() {
        "the cluster has no proxies; `holdfast proxy add NAME` adds one".to_owned()
    } else {
        format!("the proxies are {}", names.join(", "))
    };
    let message = format!("there is no proxy `{}`", name.escape_debug());
    Refusal { code: RefusalCode::NotFound, message, hint }
}

fn issue(
    cluster: &mut ClusterState,
    name: &str,
    slot: &JoinSlot,
    now_s: u64,
) -> Result<(), Refusal> {
    let tokens = &mut cluster.proxies.tokens;
    if tokens.iter().filter(|(n, s)| *n != name && s.expires_at_s > now_s).count() >= MAX_PROXIES {
        return refuse(
            RefusalCode::Precondition,
            format!("{MAX_PROXIES} proxy tokens are open already"),
            "use some of them, or withdraw one with `holdfast proxy remove`",
        );
    }
    tokens.retain(|_, slot| slot.expires_at_s > now_s);
    tokens.insert(name.to_owned(), slot.clone());
    Ok(())
}

/// Returns the slot of the token that has this name and secret.
pub fn check_token<'a>(
    cluster: &'a ClusterState,
    name: &str,
    secret_hash: &[u8; 32],
) -> Result<&'a JoinSlot, Refusal> {
    let cause = match cluster.proxies.tokens.get(name) {
        Some(slot) if slot.secret_hash == *secret_hash => return Ok(slot),
        Some(_) => "is wrong or was replaced by a newer one",
        None => "was used already, withdrawn or never issued",
    };
    let message = format!("the token for proxy {} {cause}", name.escape_debug());
    refuse(RefusalCode::NotAllowed, message, NEW_TOKEN)
}

fn enrol(
    cluster: &mut ClusterState,
    name: &str,
    secret_hash: &[u8; 32],
    new: &Proxy,
) -> Result<(), Refusal> {
    check_token(cluster, name, secret_hash)?;
    let others = || cluster.proxies.enrolled.iter().filter(|(other, _)| *other != name);
    let ports = |p: &Proxy| [p.address, SocketAddr::new(p.address.ip(), p.status_port)];
    for (other, proxy) in others() {
        if let Some(address) = ports(proxy).iter().find(|a| ports(new).contains(a)) {
            return refuse(
                RefusalCode::Exists,
                format!("proxy {other} already uses {address}"),
                format!("use another address or port, or run `holdfast proxy remove {other}`"),
            );
        }
        if proxy.key_fingerprint == new.key_fingerprint {
            return refuse(
                RefusalCode::Exists,
                format!("this key is already enrolled as proxy {other}"),
                "use an empty state directory for each proxy",
            );
        }
    }
    if others().count() >= MAX_PROXIES {
        return refuse(
            RefusalCode::Precondition,
            format!("the cluster already has {MAX_PROXIES} proxies, which is the limit"),
            "remove a proxy first",
        );
    }
    let drain = cluster.proxies.enrolled.get(name).and_then(|old| old.drain);
    cluster.proxies.tokens.remove(name);
    cluster.proxies.enrolled.insert(name.to_owned(), Proxy { drain, ..new.clone() });
    Ok(())
}

/// Checks that the listeners have another proxy than `name`. Returns the operator's reason if it was needed.
fn check_not_last<'a>(
    cluster: &ClusterState,
    name: &str,
    force: &'a Option<String>,
) -> Result<Option<&'a String>, Refusal> {
    match (last_serving(cluster, name, |_| true), force) {
        (None, _) => Ok(None),
        (Some(_), Some(reason)) => Ok(Some(reason)),
        (Some(refusal), None) => Err(refusal),
    }
}

/// Returns a refusal if a listener needs the proxy `name`, because no other undrained proxy `is_available`.
pub fn last_serving(
    cluster: &ClusterState,
    name: &str,
    is_available: impl Fn(&str) -> bool,
) -> Option<Refusal> {
    let listener = &cluster.proxied_listeners().next()?.name;
    let serving = cluster.proxies.enrolled.iter();
    let serving = serving.filter(|(name, proxy)| proxy.drain.is_none() && is_available(name));
    serving.map(|(name, _)| name).eq([name]).then(|| Refusal {
        code: RefusalCode::Precondition,
        message: format!("{name} is the last serving proxy, and listener {listener} needs one"),
        hint: "add, start or undrain another proxy first, or use --force with a reason".to_owned(),
    })
}

/// Returns the reason why the leader does not propose this command, if there is one.
pub(super) fn objection(cluster: &ClusterState, command: &ProxyCommand) -> Option<Refusal> {
    match command {
        ProxyCommand::IssueToken { name, .. } => check_name(name).err().map(|cause| Refusal {
            code: RefusalCode::Invalid,
            message: format!("`{}` cannot be a proxy's name: {cause}", name.escape_debug()),
            hint: "choose another name".to_owned(),
        }),
        ProxyCommand::Enrol { name, proxy, .. } => check_address(&cluster.spec, name, proxy).err(),
        _ => None,
    }
}

/// Checks that directors with this configuration can reach every proxy.
pub(super) fn check_addresses(cluster: &ClusterState, spec: &ClusterSpec) -> Result<(), Refusal> {
    cluster.proxies.enrolled.iter().try_for_each(|(name, proxy)| check_address(spec, name, proxy))
}

fn check_address(spec: &ClusterSpec, name: &str, proxy: &Proxy) -> Result<(), Refusal> {
    let (address, ip) = (proxy.address, proxy.address.ip());
    let link_local = matches!(ip, std::net::IpAddr::V6(ip) if ip.is_unicast_link_local());
    let special = ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() || link_local;
    let has_lips = spec.lip_pool.iter().any(|pool| pool.address().is_ipv6() == ip.is_ipv6());
    let other_address = "enrol the proxy with an address of its machine that routers can reach";
    let (cause, hint) = if special || ip.to_canonical() != ip {
        ("routers cannot forward packets to it", other_address)
    } else if address.port() == 0 || [0, address.port()].contains(&proxy.status_port) {
        ("it needs a port and a different status port", "enrol the proxy with two different ports")
    } else if spec.listeners.iter().any(|listener| listener.vip == ip) {
        ("it is a listener's VIP", "give the listener and the proxy different addresses")
    } else if spec.lip_pool.iter().any(|pool| pool.contains(ip)) {
        ("it lies in the LIP pool", "keep the proxies' addresses outside `lip-pool`")
    } else if spec.vip_pools().any(|pool| pool.contains(ip)) {
        ("it lies in an owner's pool", "keep the proxies' addresses outside `vip-pool`")
    } else if !has_lips && spec.listeners.iter().any(|listener| listener.protocol.is_proxied()) {
        (
            "`lip-pool` has no prefix of that address family",
            "add such a prefix to `lip-pool`, or enrol the proxy with an address of the other family",
        )
    } else {
        return Ok(());
    };
    let message = format!("proxy {name} cannot have the address {address}: {cause}");
    refuse(RefusalCode::Invalid, message, hint)
}
