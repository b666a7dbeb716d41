//! Finds the BGP sessions between one router and the directors.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_admin::{Machine, MachineList, NodeStatus};
use holdfast_config::PeerSpec;
use holdfast_schema::prefix::Prefix;

use super::render::{Cluster, without_contained};
use super::{RouterConfigArgs, Target};
use crate::failure::Failure;
use crate::machine::bird::{self, Peering};
use crate::machine::list;

/// The router's address, its AS and the directors' AS, from the options or else from BIRD's configuration.
fn peering(args: &RouterConfigArgs) -> Result<(IpAddr, u32, u32), Failure> {
    if let (Some(router), Some(router_as), Some(local_as)) =
        (args.router, args.router_as, args.local_as)
    {
        return Ok((router, router_as, local_as));
    }
    let hint = "pass --router, --router-as and --local-as, or name the file with --bird-config";
    let path = args.bird_config.clone().unwrap_or_else(bird::default_path);
    let text = crate::files::read(&path).map_err(|failure| failure.with_hint(hint))?;
    let peering = Peering::parse(&text).ok_or_else(|| {
        Failure::error(
            format!("{} does not give the routers and AS numbers literally", path.display()),
            hint,
        )
    })?;
    Ok((
        args.router.unwrap_or(peering.routers()[0]),
        args.router_as.unwrap_or(peering.peers[0].as_number),
        args.local_as.unwrap_or(peering.local_as),
    ))
}

/// Returns each director's peer entries for the selected router. The list is empty if no director declares peers.
fn declarations<'m>(
    args: &RouterConfigArgs,
    machines: &[&'m Machine],
) -> Result<Vec<(&'m Machine, &'m PeerSpec)>, Failure> {
    let every = || machines.iter().flat_map(|m| m.peers.iter().map(|peer| (*m, peer)));
    // Include a local FRR peer only for the first machine, because each director's local FRR is a separate router.
    let all = || every().filter(|(machine, peer)| !peer.is_local() || *machine == machines[0]);
    let names: BTreeSet<_> = all().map(|(_, peer)| peer.label()).collect();
    let at_address = all().find(|(_, peer)| args.router.is_some() && peer.address == args.router);
    let name = match args.peer.clone().or(at_address.map(|(_, peer)| peer.label())) {
        None if names.is_empty() => return Ok(Vec::new()),
        // If directors declare peers, refuse options that describe an undeclared router. The configuration for that
        // router would not send the default routes that the directors need.
        _ if args.router_as.or(args.local_as).is_some() => None,
        None if args.router.is_some() => None,
        None => names.first().filter(|_| names.len() == 1).cloned(),
        name => name,
    };
    let found = Vec::from_iter(all().filter(|(_, peer)| Some(peer.label()) == name));
    let kind = |(m, p): &(&Machine, &PeerSpec)| {
        (m.local_as, p.as_number, p.bfd, p.multihop, p.password_file.is_some())
    };
    match found.first().map(|first| (first, found.iter().find(|other| kind(other) != kind(first))))
    {
        None if names.is_empty() => {
            Err(Failure::usage("no director declares peers", "pass --router instead of --peer"))
        }
        None => Err(Failure::usage(
            format!("the declared peers are {}", list(names)),
            "select one with --peer NAME, instead of addresses and AS numbers",
        )),
        Some(((a, peer), Some((b, _)))) => Err(Failure::precondition(
            format!(
                "{} and {} declare peer {} with different settings",
                a.director,
                b.director,
                peer.label()
            ),
            "make the settings equal, or give different routers different names",
        )),
        Some(_) => Ok(found),
    }
}

pub(super) fn cluster(
    args: &RouterConfigArgs,
    mut accepted: Vec<Prefix>,
    nodes: &[NodeStatus],
    machines: Option<&MachineList>,
    notes: &mut Vec<String>,
) -> Result<Cluster, Failure> {
    if accepted.is_empty() {
        return Err(Failure::precondition(
            "the cluster has no VIP and no LIP pool, so the router would accept no route",
            "run `holdfast apply` first, or name the future addresses with --accept PREFIX",
        ));
    }
    let machines =
        Vec::from_iter(machines.iter().flat_map(|l| &l.machines).map(|entry| &entry.machine));
    let described = args.peer.as_deref().filter(|text| text.contains('=')).map(PeerSpec::from_flag);
    let described =
        described.transpose().map_err(|cause| Failure::usage(format!("--peer: {cause}"), ""))?;
    let (declared, first) = match &described {
        Some(peer) => {
            (Vec::new(), machines.iter().find(|m| m.local_as.is_some()).map(|m| (*m, peer)))
        }
        None => declarations(args, &machines).map(|all| (all.clone(), all.first().copied()))?,
    };
    let (peer, director_as) = match first {
        Some((machine, peer)) => (peer.clone(), machine.local_as.unwrap_or_default()),
        None if args.originate || described.is_some() => {
            return Err(Failure::usage("--originate and --peer need declared peers", "omit them"));
        }
        None => {
            let (router, as_number, local_as) = peering(args)?;
            (
                PeerSpec { address: Some(router), as_number, bfd: true, ..PeerSpec::default() },
                local_as,
            )
        }
    };
    if peer.is_local() && (args.target == Target::Bird || !args.directors.is_empty()) {
        return Err(Failure::usage(
            "this peer is FRR on the director's own machine",
            "run `holdfast router-config frr` on each director",
        ));
    }
    if args.originate && !peer.sends_default() {
        return Err(Failure::usage(
            "directors learn no default route from a multihop or local peer",
            "omit --originate",
        ));
    }
    check_interfaces(
        args,
        declared.iter().chain(&first).any(|(_, peer)| peer.interface.is_some()),
    )?;
    let (mut directors, mut guessed, mut sessions) =
        (args.directors.clone(), Vec::new(), Vec::new());
    directors.extend(peer.is_local().then_some(IpAddr::V4(bird::LOCAL_SOURCE)));
    for node in nodes.iter().filter(|_| !peer.is_local()) {
        let machine = machines.iter().copied().find(|machine| machine.director == node.name);
        if first.is_none() {
            sessions.extend(peer.address.map(|router| (node, machine, router)));
        } else if machine.is_none_or(|machine| machine.peers.is_empty()) {
            notes.push(format!("{} is omitted, because it is down or declares no peers; --director and --accept add its addresses", node.name));
        }
        for (own, peer) in declared.iter().filter(|(own, _)| own.director == node.name) {
            sessions.extend(peer.address.map(|router| (node, machine, router)));
            accepted.extend(own.loopbacks.iter().copied().map(Prefix::host));
        }
    }
    let router = sessions.iter().map(|(.., router)| *router).min().or(peer.address);
    for (node, machine, router) in sessions {
        directors.push(
            machine.and_then(|m| session_address(node, m, router, &peer)).unwrap_or_else(|| {
                guessed.push(&node.name);
                node.address.ip()
            }),
        );
    }
    if !guessed.is_empty() {
        notes.push(format!(
            "`peer-address` is used for {}, which reported no address of the data interface; if that is another \
             address, pass it as --director",
            list(guessed)
        ));
    }
    directors.sort();
    directors.dedup();
    let is_too_wide =
        |prefix: &&Prefix| directors.iter().chain(&router).any(|ip| prefix.contains(*ip));
    if let Some(prefix) = args.accept.iter().find(is_too_wide) {
        let message = format!("{prefix} contains the address of a director or of the router");
        return Err(Failure::usage(
            message,
            "accept only prefixes that are reserved for VIPs and LIPs",
        ));
    }
    if let Some((owner, _)) =
        declared.first().filter(|(m, p)| p.password_file.is_some() && *m != machines[0])
    {
        return Err(Failure::precondition(
            format!("the password of peer {} is on {}", peer.label(), owner.director),
            "run the command there",
        ));
    }
    let password =
        peer.password_file.as_ref().map(|path| bird::password(path, &crate::files::read(path)?));
    let bird_config =
        std::fs::read_to_string(args.bird_config.clone().unwrap_or_else(bird::default_path));
    Ok(Cluster {
        directors,
        interfaces: args.interfaces.clone(),
        accepted: without_contained(accepted),
        password: password.transpose()?,
        sends_default: first.is_some() && peer.sends_default(),
        originates: args.originate,
        router: PeerSpec { address: router, ..peer },
        director_as,
        bfd_interval_ms: bird::configured_bfd_interval(&bird_config.unwrap_or_default()),
    })
}

fn check_interfaces(args: &RouterConfigArgs, is_unnumbered: bool) -> Result<(), Failure> {
    let (message, hint) = match (is_unnumbered, args.interfaces.is_empty()) {
        (false, false) => (
            "--interface applies only to `linux` and `nftables`, and to unnumbered peers",
            "omit it",
        ),
        (true, _) if args.target == Target::Bird => (
            "BIRD cannot open a session on an unnumbered link",
            "use FRR, or give the links addresses",
        ),
        (true, true) => (
            "the router's ends of the unnumbered links are unknown",
            "pass each as --interface NAME",
        ),
        _ => return Ok(()),
    };
    Err(Failure::usage(message, hint))
}

/// Returns a director's source address for BGP. Of the addresses on its data interfaces, this is the one with the
/// longest prefix in common with `router`. Among addresses of one subnet, `peer-address` is preferred. A multihop
/// session uses the first address.
fn session_address(
    node: &NodeStatus,
    machine: &Machine,
    router: IpAddr,
    peer: &PeerSpec,
) -> Option<IpAddr> {
    let shared = |ip: IpAddr| {
        (0..=Prefix::host(router).length())
            .rev()
            .find(|n| Prefix::containing(router, *n).contains(ip))
    };
    let mut all = machine.interfaces.iter().flat_map(|interface| &interface.addresses);
    if peer.multihop.is_some() {
        return all.find(|ip| shared(**ip).is_some()).copied();
    }
    let nearest = machine
        .interfaces
        .iter()
        .rev()
        .max_by_key(|i| i.addresses.iter().filter_map(|ip| shared(*ip)).max())?;
    let subnet = if router.is_ipv4() { 24 } else { 64 };
    let ranked =
        nearest.addresses.iter().rev().filter_map(|ip| Some((shared(*ip)?.min(subnet), *ip)));
    ranked.max_by_key(|(length, ip)| (*length, *ip == node.address.ip())).map(|(_, ip)| ip)
}
