//! Reads IPVS rules: the output of `ipvsadm-save`, or a script of `ipvsadm` commands. The keepalived reader shares the
//! translation of schedulers and forwarding methods.
//!
//! Each item below has a setting of IPVS and its translation. docs/how-to/import.md lists the most common ones.
//!
//! - virtual service (`-A`) -> a listener and a group
//! - real server (`-a`) -> a backend
//! - `--tun-type` -> `tunnel`
//! - `-p`, `-M` -> `persistence` (6 minutes if `-p` has no value), `persistence-prefix`
//! - `-w`, `-x` -> `weight`, the backend's `max-connections`
//! - `--set` -> `idle-timeout`

mod script;
mod service;

use std::collections::HashMap;

use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::context::Context;
use super::model::{Front, Host, Model, Server, UNKNOWN_CAUSE};
use super::statement::{Statement, is_one_of};
use super::values::{self, number, prefix_length, seconds, split_port};
use super::{Class, Error};
pub use script::{is_command, parse};
pub use service::{Method, VirtualService};

/// The timeout of `-p` without a value. ipvsadm's manual gives 300 seconds, but the program uses 360.
pub const PERSISTENCE_MS: u32 = 360_000;

pub const LOWER_THRESHOLD_REASON: &str =
    "a backend gets sessions again as soon as it is below `max-connections`";

pub fn tunnel(name: &str) -> Option<Tunnel> {
    [("ipip", Tunnel::Ipip), ("gre", Tunnel::Gre), ("gue", Tunnel::Gue)]
        .into_iter()
        .find_map(|(word, tunnel)| name.eq_ignore_ascii_case(word).then_some(tunnel))
}

/// The reason for the note on a GUE tunnel.
pub const GUE_REASON: &str = "directors send GUE to UDP port 6080; the servers must listen there";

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
    /// Whether the importer failed to understand part of a command for this service.
    is_closed: bool,
}

pub fn read(context: &mut Context<'_>, commands: &[Statement]) -> Result<Model, Error> {
    let (mut table, mut timeouts, mut lost) = (Table::default(), [None; 2], Vec::new());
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
                let key = service_key(context, command);
                let result = key.clone().map(|key| change(context, &mut table, command, key));
                let entry =
                    key.and_then(|key| table.services[*table.positions.get(&key)?].as_mut());
                // A command that fails is normally left out. However, an unresolved shell variable could name any
                // service or server. If the command has one, mark every service that it may affect as closed to
                // clients.
                let has_variable = command.words_from(0).any(|word| word.contains(['$', '`']));
                match (result, entry) {
                    (Some(Ok(())), None) => {}
                    (Some(Ok(())), Some(_)) if command.is_complete() => {}
                    (Some(Err(reason)), _) if !has_variable => {
                        context.explain(command, Class::LeftOut, reason)
                    }
                    (_, Some(entry)) => {
                        entry.is_closed = true;
                        context.note_closure(&command.origin(), UNKNOWN_CAUSE);
                    }
                    _ if has_variable => lost.push(command),
                    _ => context.explain(
                        command,
                        Class::LeftOut,
                        "names no valid TCP, UDP or firewall-mark service",
                    ),
                }
            }
            _ => {}
        }
    }
    script::explain_harmless(context, commands);
    lost.extend(commands.iter().filter(|command| !command.is_handled()));
    for command in lost.iter() {
        context.note_closure(&command.origin(), UNKNOWN_CAUSE);
    }
    let mut model = Model::default();
    for Entry { mut service, servers, is_closed, .. } in table.services.into_iter().flatten() {
        service.service.is_closed = is_closed || !lost.is_empty();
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
    key: Key,
) -> Result<(), &'static str> {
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
            is_closed: false,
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
    if let Some(index) = find(command, "--pe") {
        let reason = "persistence always goes by the client's address";
        context.explain_words(command, index..=index + 1, Class::LeftOut, reason);
    }
    // Always mark `--netmask` as translated. It has no effect without persistence, so ignoring it then loses nothing.
    option(command, "-M --netmask", prefix_length);
    result.service.options.udp_replies = flag(command, "-o --ops").then_some(0);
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
        if let Some(index) = find(command, "--tun-csum --tun-remcsum") {
            context.explain_words(
                command,
                index..=index,
                Class::LeftOut,
                "the tunnel's header has no checksum",
            );
        }
        (ForwardingMode::DsrTunnel, option(command, "--tun-type", tunnel).unwrap_or(Tunnel::Ipip))
    } else {
        flag(command, "-g --gatewaying");
        (ForwardingMode::DsrL2, Tunnel::Ipip)
    };
    (server, method)
}
