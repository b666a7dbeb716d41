//! Reads IPVS rules: the output of `ipvsadm-save`, or a script of `ipvsadm` commands. The keepalived reader shares the
//! translation of schedulers and forwarding methods.

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::{Scheduler, Tunnel};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::context::{Context, Source};
use super::model::{Front, Host, Model, Pool, Server, Service};
use super::statement::{Origin, Place, Statement, is_one_of};
use super::text::continued_lines;
use super::values::{self, Variables, number, prefix_length, seconds, split_port, split_words};
use super::{Class, Error};

/// The kernel's idle timeout for UDP. Its timeout for TCP equals Holdfast's default.
const UDP_TIMEOUT_MS: u32 = 300_000;
/// The timeout of `-p` without a value. ipvsadm's manual gives 300 seconds, but the program uses 360.
const PERSISTENCE_MS: u32 = 360_000;

pub const ONE_PACKET_REASON: &str = "datagrams are scheduled by flow, not one by one";
pub const LOWER_THRESHOLD_REASON: &str =
    "a backend gets sessions again as soon as it is below `max-connections`";

/// A forwarding method.
pub type Method = (ForwardingMode, Tunnel);

/// A virtual service, as ipvsadm and keepalived describe it.
pub struct VirtualService {
    pub service: Service,
    pub pool: Pool,
    /// The method of each server of the pool.
    pub methods: Vec<Method>,
    /// The scheduler's name, and the statement that sets it.
    pub scheduler: (String, Origin),
    /// Whether `sh` or `mh` also hashes the client's port.
    pub hashes_port: bool,
}

impl VirtualService {
    pub fn new(origin: Origin, name: &str) -> VirtualService {
        VirtualService {
            service: Service::new(origin.clone(), name, 0),
            pool: Pool { origin: origin.clone(), ..Default::default() },
            methods: Vec::new(),
            scheduler: ("wlc".to_owned(), origin),
            hashes_port: false,
        }
    }

    /// Adds the service to the model. `timeouts` are the idle timeouts for TCP and UDP, if the file sets them.
    pub fn finish(self, context: &mut Context<'_>, model: &mut Model, timeouts: [Option<u32>; 2]) {
        let VirtualService {
            mut service,
            mut pool,
            methods,
            scheduler: (name, origin),
            hashes_port,
        } = self;
        let (scheduler, difference) = match name.as_str() {
            "rr" | "wrr" => (Scheduler::RoundRobin, None),
            "lc" | "wlc" => (Scheduler::LeastConnections, None),
            "sh" | "mh" if hashes_port => (Scheduler::Maglev, None),
            "sh" | "mh" => (Scheduler::SourceHash, None),
            "sed" | "nq" | "twos" | "lblc" | "lblcr" | "ovf" => (
                Scheduler::LeastConnections,
                Some((Class::Approximated, "became `least-connections`")),
            ),
            "dh" | "conhash" => {
                (Scheduler::SourceHash, Some((Class::Approximated, "became `source-hash`")))
            }
            "fo" => {
                let most =
                    pool.servers.iter().filter(|s| !s.backup).map(|s| s.weight).max().unwrap_or(0);
                let primary = pool.servers.iter().position(|s| !s.backup && s.weight == most);
                pool.servers
                    .iter_mut()
                    .enumerate()
                    .for_each(|(at, s)| s.backup = Some(at) != primary);
                let reason = "the heaviest server is the primary, and the others share the load as its backups";
                (Scheduler::RoundRobin, Some((Class::Approximated, reason)))
            }
            _ => {
                let reason =
                    "IPVS has no such scheduler; its default, `wlc`, became `least-connections`";
                (Scheduler::LeastConnections, Some((Class::Approximated, reason)))
            }
        };
        if let Some((class, reason)) = difference {
            context.note(&origin, class, reason);
        }
        if matches!(name.as_str(), "rr" | "lc") {
            let weights: HashSet<u32> =
                pool.servers.iter().filter(|s| !s.backup).map(|s| s.weight).collect();
            if weights.iter().filter(|weight| **weight > 0).count() > 1 {
                context.note(
                    &origin,
                    Class::NotNeeded,
                    "this scheduler ignores weights, so they were made equal",
                );
            }
            pool.servers.iter_mut().for_each(|server| server.weight = server.weight.min(1));
        }
        let method = methods.first().copied().unwrap_or((ForwardingMode::DsrL2, Tunnel::Ipip));
        for (server, _) in pool.servers.iter().zip(&methods).filter(|(_, own)| **own != method) {
            let reason = "its forwarding method differs; a listener has one mode, which is that of the first server";
            context.note(&server.origin, Class::LeftOut, reason);
        }
        (service.mode, service.options.tunnel) = method;
        service.options.scheduler = scheduler;
        service.tcp_idle_ms = timeouts[0];
        service.udp_idle_ms = timeouts[1].or(Some(UDP_TIMEOUT_MS));
        service.pool = Some(model.pools.len());
        model.services.push(service);
        model.pools.push(pool);
    }
}

pub fn tunnel(name: &str) -> Option<Tunnel> {
    [("ipip", Tunnel::Ipip), ("gre", Tunnel::Gre), ("gue", Tunnel::Gue)]
        .into_iter()
        .find_map(|(word, tunnel)| name.eq_ignore_ascii_case(word).then_some(tunnel))
}

/// The reason for the note on a GUE tunnel.
pub const GUE_REASON: &str = "directors send GUE to UDP port 6080; the servers must listen there";

/// Whether a word of a script starts ipvsadm.
pub fn is_command(word: &str) -> bool {
    word.rsplit('/').next() == Some("ipvsadm")
}

/// Returns one statement for each command, without the name `ipvsadm`.
pub fn parse(context: &mut Context<'_>, source: &Source) -> Result<Vec<Statement>, Error> {
    let (mut statements, mut variables) = (Vec::new(), Variables::default());
    for (line, text) in continued_lines(&source.text) {
        let place = Place { file: source.file, line };
        let words = split_words(&variables.expand(context, place, &text)?, &['#'], &[';', '&']);
        for command in words.split(|word| word == ";" || word == "&") {
            if let [definition] = command.strip_prefix(&["export".to_owned()]).unwrap_or(command)
                && variables.define(definition)
            {
                continue;
            }
            let start =
                command.iter().take(2).position(|word| is_command(word)).map_or(0, |at| at + 1);
            let words: Vec<String> =
                command[start..].iter().flat_map(|word| split_options(word)).collect();
            if !words.is_empty() {
                statements.push(context.statement(place, words)?);
            }
        }
    }
    Ok(statements)
}

/// Splits `--weight=2`, `-w2` and `-At` into two words.
fn split_options(word: &str) -> Vec<String> {
    match (word.split_once('='), word.split_at_checked(2)) {
        (Some((option, value)), _) if word.starts_with("--") => vec![option.into(), value.into()],
        (_, Some((option @ ("-A" | "-a" | "-E" | "-e"), rest @ ("t" | "u" | "f")))) => {
            vec![option.into(), format!("-{rest}")]
        }
        (_, Some((option @ ("-w" | "-p" | "-s"), rest))) if !rest.is_empty() => {
            vec![option.into(), rest.into()]
        }
        _ => vec![word.into()],
    }
}

/// The index of the first of these options in a command.
fn find(command: &Statement, options: &str) -> Option<usize> {
    command.words_from(0).position(|word| is_one_of(word, options))
}

fn option<'s, T>(
    command: &'s Statement,
    options: &str,
    parse: impl FnOnce(&'s str) -> Option<T>,
) -> Option<T> {
    command.option(find(command, options)?, parse)
}

fn flag(command: &Statement, options: &str) -> bool {
    find(command, options).map(|index| command.take(index)).is_some()
}

/// Parses `HOST:PORT`. A missing port is `default`.
fn endpoint(context: &Context<'_>, text: &str, default: u16) -> Option<(Host, u16)> {
    let (host, port) = if values::address(text).is_some() { (text, "") } else { split_port(text) };
    Some((Host::parse(host), if port.is_empty() { default } else { context.port(port)? }))
}

/// The host, port and protocol that identify a service. A firewall mark has no protocol.
type Key = (Host, u16, Option<Protocol>);

fn service_key(context: &Context<'_>, command: &Statement) -> Option<Key> {
    let with = |options, protocol| {
        let (host, port) = option(command, options, |text| endpoint(context, text, 0))?;
        Some((host, port, Some(protocol)))
    };
    with("-t --tcp-service", Protocol::Tcp)
        .or_else(|| with("-u --udp-service", Protocol::Udp))
        .or_else(|| {
            let mark = option(command, "-f --fwmark-service", values::mark)?;
            Some((Host::Mark { mark, ipv6: flag(command, "-6 --ipv6") }, 0, None))
        })
}

/// The services in the kernel's table. A deleted entry is `None`.
#[derive(Default)]
struct Table {
    services: Vec<Option<Entry>>,
    positions: HashMap<Key, usize>,
}

struct Entry {
    service: VirtualService,
    servers: Vec<Option<(Server, Method)>>,
    positions: HashMap<(Host, u16), usize>,
}

pub fn read(context: &mut Context<'_>, commands: &[Statement]) -> Result<Model, Error> {
    let (mut table, mut timeouts) = (Table::default(), [None; 2]);
    let last_addition =
        commands.iter().rposition(|command| is_one_of(command.keyword(), "-A --add-service"));
    for (position, command) in commands.iter().enumerate() {
        match command.keyword() {
            "-C" | "--clear" if table.positions.is_empty() => _ = command.take(0),
            "-C" | "--clear" if last_addition.is_some_and(|last| last < position) => {
                let reason = "was skipped, because it would remove every service, as in the `stop` branch of a script";
                context.explain(command, Class::NotNeeded, reason);
            }
            "-C" | "--clear" => {
                context.explain(
                    command,
                    Class::LeftOut,
                    "removes the services that the earlier commands added",
                );
                table = Table::default();
            }
            "--set" => {
                timeouts = [1, 3].map(|index| command.value(index, seconds).filter(|ms| *ms > 0));
                context.explain_words(
                    command,
                    2..=2,
                    Class::Approximated,
                    "the timeout after a FIN is fixed",
                );
                context.note(&command.origin(), Class::Approximated, super::model::IDLE_REASON);
            }
            "-A" | "--add-service" | "-E" | "--edit-service" | "-D" | "--delete-service" | "-a"
            | "--add-server" | "-e" | "--edit-server" | "-d" | "--delete-server" => {
                if let Err(reason) = change(context, &mut table, command) {
                    context.explain(command, Class::LeftOut, reason);
                }
            }
            _ => {}
        }
    }
    context.explain_known(
        commands,
        &[
            (
                "--start-daemon --stop-daemon",
                Class::NotNeeded,
                "directors always share their sessions",
            ),
            ("-L* -l* --list -S* --save -Z --zero", Class::NotNeeded, "does not change the rules"),
            ("ip ifconfig route sysctl arping modprobe", Class::Network, "see docs/from-ipvs.md"),
            (
                "iptables ip6tables nft",
                Class::LeftOut,
                "firewall rules are not read; for marks, pass `--fwmark`",
            ),
        ],
    );
    let mut model = Model::default();
    for Entry { mut service, servers, .. } in table.services.into_iter().flatten() {
        (service.pool.servers, service.methods) = servers.into_iter().flatten().unzip();
        service.finish(context, &mut model, timeouts);
    }
    Ok(model)
}

/// Applies a command that adds, edits or deletes a service or a server.
fn change(
    context: &mut Context<'_>,
    table: &mut Table,
    command: &Statement,
) -> Result<(), &'static str> {
    let key =
        service_key(context, command).ok_or("names no valid TCP, UDP or firewall-mark service")?;
    let position = table.positions.get(&key).copied();
    if is_one_of(command.keyword(), "-A --add-service") {
        if position.is_some() {
            return Err("the service already exists, so ipvsadm refuses this command too");
        }
        let service = virtual_service(context, command, &key);
        table.positions.insert(key, table.services.len());
        table.services.push(Some(Entry {
            service,
            servers: Vec::new(),
            positions: HashMap::new(),
        }));
        return Ok(());
    }
    let missing = "the service has not been added";
    let slot = &mut table.services[position.ok_or(missing)?];
    let entry = slot.as_mut().ok_or(missing)?;
    if is_one_of(command.keyword(), "-E --edit-service") {
        entry.service = virtual_service(context, command, &key);
        return Ok(());
    }
    if is_one_of(command.keyword(), "-D --delete-service") {
        *slot = None;
        table.positions.remove(&key);
        return Ok(());
    }
    let address = option(command, "-r --real-server", |text| endpoint(context, text, key.1));
    let address = address.ok_or("names no valid server")?;
    match (command.keyword(), entry.positions.get(&address).copied()) {
        ("-a" | "--add-server", Some(_)) => {
            context.explain(
                command,
                Class::NotNeeded,
                "the server already exists, so ipvsadm refuses this too",
            );
        }
        ("-a" | "--add-server", None) => {
            entry.positions.insert(address.clone(), entry.servers.len());
            entry.servers.push(Some(real_server(context, command, address)));
        }
        (_, None) => return Err("the server has not been added"),
        ("-e" | "--edit-server", Some(at)) => {
            entry.servers[at] = Some(real_server(context, command, address))
        }
        (_, Some(at)) => {
            entry.servers[at] = None;
            entry.positions.remove(&address);
        }
    }
    Ok(())
}

fn virtual_service(
    context: &mut Context<'_>,
    command: &Statement,
    (host, port, protocol): &Key,
) -> VirtualService {
    let mut result = VirtualService::new(command.origin(), "");
    let service = &mut result.service;
    let protocols = protocol.map_or(vec![Protocol::Tcp, Protocol::Udp], |protocol| vec![protocol]);
    service
        .fronts
        .extend(protocols.iter().map(|p| Front::new(command.origin(), host.clone(), *port, *p)));
    if flag(command, "-p --persistent") {
        service.options.persistence_ms =
            option(command, "-p --persistent", seconds).or(Some(PERSISTENCE_MS));
        service.persistence_prefix = option(command, "-M --netmask", prefix_length);
    }
    if let Host::Mark { mark, .. } = host {
        service.name = format!("fwmark-{mark}");
        service.options.persistence_table = Some(service.name.clone());
    }
    if let Some(name) = option(command, "-s --scheduler", values::owned) {
        result.scheduler.0 = name;
    }
    let is_known =
        |flag: &str| is_one_of(flag, "sh-port mh-port flag-2 sh-fallback mh-fallback flag-1");
    if let Some(flags) =
        option(command, "-b --sched-flags", |text| text.split(',').all(is_known).then_some(text))
    {
        result.hashes_port = flags.contains("-port") || flags.contains("flag-2");
    }
    if let Some(index) = find(command, "-o --ops") {
        context.explain_words(command, index..=index, Class::LeftOut, ONE_PACKET_REASON);
    }
    result
}

fn real_server(
    context: &mut Context<'_>,
    command: &Statement,
    (host, port): (Host, u16),
) -> (Server, Method) {
    let mut server = Server::new(command.origin(), host, port);
    server.weight = option(command, "-w --weight", number).unwrap_or(1);
    server.max_connections = option(command, "-x --u-threshold", number).filter(|limit| *limit > 0);
    if option(command, "-y --l-threshold", number).is_some_and(|limit| limit > 0) {
        context.note(&server.origin, Class::Approximated, LOWER_THRESHOLD_REASON);
    }
    let method = if flag(command, "-m --masquerading") {
        (ForwardingMode::Dnat, Tunnel::Ipip)
    } else if flag(command, "-i --ipip") {
        if option(command, "--tun-port", number).is_some_and(|port| port != 6080) {
            context.note(&server.origin, Class::Network, GUE_REASON);
        }
        flag(command, "--tun-nocsum");
        (ForwardingMode::DsrTunnel, option(command, "--tun-type", tunnel).unwrap_or(Tunnel::Ipip))
    } else {
        flag(command, "-g --gatewaying");
        (ForwardingMode::DsrL2, Tunnel::Ipip)
    };
    (server, method)
}
