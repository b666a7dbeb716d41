//! Validates a cluster configuration. The configuration must satisfy the same rules as a configuration file (the rules
//! of the schema crate), and must not conflict with the subnets that the directors are connected to.

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, Refusal, RefusalCode, RevisionCommand, ServiceCommand,
    translation_marker,
};
use holdfast_schema::config::{ClusterSpec, groups_of, validate_for};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::past;
use super::{certificates, discovery, edits, lan, lips, proxies, revisions, services};

/// Checks that a configuration is consistent and suits the cluster's members. All problems are reported at once.
pub fn check(cluster: &ClusterState, spec: &ClusterSpec) -> Result<(), Refusal> {
    // Keep each error's message and drop its hint. A hint may depend on the iteration order of a hash map, but the
    // refusal must be the same on every Raft replica.
    let (unsupported, invalid): (Vec<_>, Vec<_>) =
        validate_for(spec, cluster.format, past::restrictions(cluster.format))
            .into_iter()
            .partition(|e| e.unsupported);
    let texts = |list: Vec<holdfast_schema::config::SpecError>| -> Vec<String> {
        list.into_iter().map(|e| e.message).collect()
    };
    let (mut invalid, unsupported) = (texts(invalid), texts(unsupported));
    // Skip the remaining checks if the configuration is already invalid, because its LIP pool and its lists may then be
    // arbitrarily large.
    if invalid.is_empty() {
        invalid.extend(certificates::problems(&cluster.certificates, spec));
        invalid.extend(lips::shortage(cluster, spec, cluster.members.len(), &[]));
        if !cluster.members.is_empty() && !cluster.members.values().any(|member| member.is_lan()) {
            lan::refuse_keys(spec, &mut invalid);
        }
        let before = invalid.len();
        for member in cluster.members.values() {
            // Directors on one LAN would all report the same problems.
            if invalid.len() > before && member.is_lan() {
                break;
            }
            check_connected(cluster.format, spec, &member.name, &member.connected, &mut invalid);
            // Ignore problems that the running configuration already has. Otherwise a director with a missing interface
            // would block unrelated changes.
            if invalid.len() > before && lan::applies(cluster.format, &member.connected) {
                let mut known = Vec::new();
                for running in [&cluster.spec, &services::checks::running(cluster)] {
                    lan::check_addresses(running, &member.name, &member.connected, &mut known);
                }
                invalid.retain(|problem| !known.contains(problem));
            }
            if past::checks_neighbours(cluster.format) {
                check_neighbours(spec, &member.name, &member.connected, &mut invalid);
            }
        }
    }
    to_result(invalid, unsupported).map_err(|refusal| suggest_lan_mode(cluster, spec, refusal))
}

/// Extends the hint if a director that is not in LAN mode has a VIP or LIP in its subnet.
fn suggest_lan_mode(cluster: &ClusterState, spec: &ClusterSpec, mut refusal: Refusal) -> Refusal {
    let routed = cluster.members.values().filter(|member| !member.is_lan());
    let is_used = |subnet: &Prefix| {
        spec.listeners.iter().any(|listener| subnet.contains(listener.vip))
            || spec.pools().any(|(_, pool)| pool.overlaps(subnet))
    };
    if past::has_lan_mode(cluster.format) && routed.flat_map(|m| &m.connected).any(is_used) {
        refusal.hint += ", or set `mode = \"lan\"` in `[announce]` of every node file to use addresses of the \
                         directors' subnet";
    }
    refusal
}

/// Returns the reason why the Raft leader refuses to propose this command, if there is one. The rules in this function
/// may differ between software releases, so replicas do not check them. This function does not object to a command that
/// is based on an outdated state, because the replicas will refuse such a command anyway.
pub fn objection(cluster: &ClusterState, command: &ControlCommand) -> Option<Refusal> {
    let needs = command.required_format();
    if needs > cluster.format && !matches!(command, ControlCommand::RaiseFormat { .. }) {
        let has = cluster.format;
        return Some(Refusal {
            code: RefusalCode::Precondition,
            message: format!("this needs format {needs}, and the cluster is at format {has}"),
            hint: "`holdfast status` shows which directors delay the format switch".to_owned(),
        });
    }
    match command {
        ControlCommand::RaiseFormat { next_director, .. }
            if *next_director != cluster.next.director =>
        {
            Some(Refusal {
                code: RefusalCode::Precondition,
                message: "a director has joined and has not yet reported which formats it supports"
                    .to_owned(),
                hint: "repeat the switch when `holdfast status` shows that report".to_owned(),
            })
        }
        ControlCommand::Configure { expected, spec, .. } if *expected >= cluster.revision => {
            check_as_leader(cluster, spec).err()
        }
        ControlCommand::Revision(RevisionCommand::Edit(new)) => {
            edits::checks::objection(cluster, new)
        }
        ControlCommand::Service(ServiceCommand::Put(name, change)) => {
            services::checks::objection(cluster, name, change)
        }
        ControlCommand::Proxy(command) => proxies::objection(cluster, command),
        ControlCommand::Revision(RevisionCommand::Create(new)) => {
            revisions::objection(cluster, new)
        }
        ControlCommand::Certificates(change) => certificates::objection(cluster, change)
            .or_else(|| revisions::certificate_objection(cluster, change)),
        ControlCommand::Join { name, address, connected, .. }
            if cluster.member_named(name).is_none() =>
        {
            let is_v4 = |address: &std::net::SocketAddr| address.ip().to_canonical().is_ipv4();
            if let Some(other) =
                cluster.members.values().find(|m| is_v4(&m.address) != is_v4(address))
            {
                return Some(Refusal {
                    code: RefusalCode::Precondition,
                    message: format!("{} at {} cannot reach {address}", other.name, other.address),
                    hint: "give all members a peer address of the same address family".to_owned(),
                });
            }
            if *connected == [holdfast_schema::cluster::tie_breaker_marker()] {
                return super::members::check_tie_breaker(cluster, true).err();
            }
            if let Some((message, hint)) = lan::join_problem(cluster, name, connected) {
                let hint = hint.to_owned();
                return Some(Refusal { code: RefusalCode::Precondition, message, hint });
            }
            let mut foreign = Vec::new();
            for spec in [&cluster.spec, &services::checks::running(cluster)] {
                check_neighbours(spec, name, connected, &mut foreign);
                check_local_backends(spec, name, connected, &mut foreign);
            }
            let serves = check_director(cluster, name, connected);
            serves.and_then(|()| to_result(foreign, Vec::new())).err()
        }
        _ => None,
    }
}

/// Runs [`check`] and the leader's additional checks. The additional checks run in every cluster format.
pub(super) fn check_as_leader(cluster: &ClusterState, spec: &ClusterSpec) -> Result<(), Refusal> {
    check_with_members(cluster, spec)?;
    proxies::check_addresses(cluster, spec)?;
    discovery::check_room(cluster, spec)?;
    services::checks::check_configuration(cluster, spec)
}

/// Runs [`check`], and also checks the backends that run on a director's own machine. Only the leader does the latter.
pub(super) fn check_with_members(
    cluster: &ClusterState,
    spec: &ClusterSpec,
) -> Result<(), Refusal> {
    let mut local = Vec::new();
    for member in cluster.members.values() {
        check_local_backends(spec, &member.name, &member.connected, &mut local);
    }
    to_result(local, Vec::new())?;
    check(cluster, spec)
}

/// Checks that a director which is directly connected to the subnets in `connected` can serve this configuration.
pub(super) fn check_director(
    cluster: &ClusterState,
    name: &str,
    connected: &[Prefix],
) -> Result<(), Refusal> {
    let mut invalid = Vec::new();
    check_connected(cluster.format, &cluster.spec, name, connected, &mut invalid);
    to_result(invalid, Vec::new())
}

fn to_result(mut invalid: Vec<String>, unsupported: Vec<String>) -> Result<(), Refusal> {
    let (code, list, hint) = if !invalid.is_empty() {
        invalid.extend(unsupported);
        (RefusalCode::Invalid, invalid, "nothing was changed; correct the configuration")
    } else if !unsupported.is_empty() {
        (RefusalCode::Unsupported, unsupported, "nothing was changed")
    } else {
        return Ok(());
    };
    Err(Refusal { code, message: list.join("; "), hint: hint.to_owned() })
}

/// Checks that the backends of `dsr-l2` listeners are in one of the director's subnets. That mode only rewrites the MAC
/// address, so it cannot reach other backends.
fn check_neighbours(
    spec: &ClusterSpec,
    director: &str,
    connected: &[Prefix],
    invalid: &mut Vec<String>,
) {
    for (listener, group) in groups_of(&spec.listeners, &spec.groups, ForwardingMode::DsrL2) {
        for backend in group.backends.iter().filter(|backend| !backend.drains_through_next_hop()) {
            let ip = backend.address.ip();
            if !connected.iter().any(|prefix| prefix.contains(ip)) {
                invalid.push(format!(
                    "listener {} has mode dsr-l2, but backend {}/{} ({ip}) is not in a subnet of director \
                     {director}: use dsr-tunnel",
                    listener.name, group.name, backend.name
                ));
            }
        }
    }
}

/// Checks that no backend of a listener with direct server return runs on the director's machine. Such a backend needs
/// the VIP as a local address, which a director's machine must not have. With `dsr-l2`, its kernel may translate the VIP instead.
fn check_local_backends(
    spec: &ClusterSpec,
    director: &str,
    connected: &[Prefix],
    invalid: &mut Vec<String>,
) {
    let modes = [
        (ForwardingMode::DsrL2, "dsr-l2", "set `translates-vips` there, "),
        (ForwardingMode::DsrTunnel, "dsr-tunnel", ""),
    ];
    for (mode, name, remedy) in modes {
        if mode == ForwardingMode::DsrL2 && connected.contains(&translation_marker()) {
            continue;
        }
        for (listener, group) in groups_of(&spec.listeners, &spec.groups, mode) {
            for backend in &group.backends {
                let ip = backend.address.ip();
                if connected.contains(&Prefix::host(ip)) {
                    invalid.push(format!(
                        "listener {} has mode {name}, but backend {}/{} ({ip}) is on the machine of director \
                         {director}, which cannot hold the VIP: use full-nat, {remedy}or move the backend",
                        listener.name, group.name, backend.name
                    ));
                }
            }
        }
    }
}

fn check_connected(
    format: Format,
    spec: &ClusterSpec,
    director: &str,
    connected: &[Prefix],
    invalid: &mut Vec<String>,
) {
    if lan::applies(format, connected) {
        return lan::check_addresses(spec, director, connected, invalid);
    }
    // A VIP or LIP inside a directly connected subnet would be unreachable, because no host answers ARP requests for
    // that address.
    for prefix in connected {
        for listener in spec.listeners.iter().filter(|l| prefix.contains(l.vip)) {
            invalid.push(format!(
                "listener {}: VIP {} lies in {prefix}, which is directly connected to director \
                 {director}",
                listener.name, listener.vip
            ));
        }
        for (kind, pool) in spec.pools().filter(|(_, pool)| pool.overlaps(prefix)) {
            invalid.push(format!(
                "{kind} pool {pool} overlaps {prefix}, which is directly connected to director {director}"
            ));
        }
    }
}
