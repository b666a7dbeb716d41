//! Implements `holdfast-backend status`, which shows the attached programs, the known addresses and the counters.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use anyhow::Context;
use holdfast_schema::prefix::Prefix;
use serde::Serialize;

use crate::config::{Config, Tunnel};
use crate::counters::FAMILIES;
use crate::machine::{ARP_SETTINGS, Direction, Machine};
use crate::maps::{Change, IS_DIRECTOR, IS_RETIRING, IS_VIP, Maps};
use crate::programs::attached;
use crate::tcx;

/// The status of this backend, in the form in which `--json` prints it.
#[derive(Serialize, Debug)]
#[serde(rename_all = "kebab-case")]
struct Status {
    /// The names of the BPF programs that are attached to the cgroup.
    programs: Vec<String>,
    /// The directions in which a program is attached, for each interface.
    interfaces: BTreeMap<String, Vec<&'static str>>,
    /// The kinds of tunnel that are decapsulated.
    tunnels: Vec<Tunnel>,
    /// The maximum size of a packet that fits into a tunnel, in bytes.
    tunnel_mtu: u32,
    lips: Vec<Prefix>,
    directors: Vec<IpAddr>,
    vips: Vec<IpAddr>,
    /// The VIPs that are kept only for their remaining sessions, and the VIPs whose tunnel packets are still accepted
    /// only for such sessions.
    retiring_vips: Vec<IpAddr>,
    /// The VIPs that `holdfast-backend` added to `lo`.
    held_vips: Vec<IpAddr>,
    /// The kernel settings that `holdfast-backend` changed, with their old values.
    changed_settings: BTreeMap<&'static str, u32>,
    /// The counters, by metric and label.
    counters: BTreeMap<String, u64>,
}

async fn collect_status(config: &Config) -> anyhow::Result<Status> {
    let maps = Maps::open(&config.pins)
        .context("no programs are attached. `systemctl start holdfast-backend` attaches them")?;
    let machine = Machine::open()?;
    let links = machine.links().await?;
    let settings = maps.settings()?;
    let roles = maps.roles()?;
    let with_role = |role: u32| {
        roles.iter().filter(|(_, bits)| **bits & role != 0).map(|(address, _)| *address).collect()
    };
    let mut status = Status {
        programs: attached(&config.pins),
        interfaces: BTreeMap::new(),
        tunnels: [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue]
            .into_iter()
            .filter(|tunnel| settings.tunnels & tunnel.bit() != 0)
            .collect(),
        tunnel_mtu: settings.mtu,
        lips: maps.lips()?.into_iter().collect(),
        directors: with_role(IS_DIRECTOR),
        vips: with_role(IS_VIP),
        retiring_vips: with_role(IS_RETIRING),
        held_vips: Vec::new(),
        changed_settings: BTreeMap::new(),
        counters: BTreeMap::new(),
    };
    for (change, value) in maps.changes()? {
        match change {
            Change::Address(vip) => status.held_vips.push(vip),
            Change::Setting(at) => {
                let name = ARP_SETTINGS.get(at as usize).map_or("unknown", |(name, _)| *name);
                status.changed_settings.insert(name, value);
            }
            Change::Qdisc(_) => {}
            Change::Interface(index) => {
                let Some(link) = links.iter().find(|link| link.index == index) else { continue };
                let directions = status.interfaces.entry(link.name.clone()).or_default();
                for (direction, name) in [(Direction::In, "in"), (Direction::Out, "out")] {
                    if tcx::is_attached(&config.pins, index, direction)?
                        || machine.filters(index, direction).await?.has_our_filter
                    {
                        directions.push(name);
                    }
                }
            }
        }
    }
    for family in &FAMILIES {
        for (counter, label, _) in family.counters {
            let dot = if label.is_empty() { "" } else { "." };
            let name =
                family.name.trim_start_matches("holdfast_backend_").trim_end_matches("_total");
            status.counters.insert(format!("{name}{dot}{label}"), maps.count(*counter)?);
        }
    }
    Ok(status)
}

fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

/// Writes to standard output. A closed pipe (`... | head`) is not an error.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_to(&mut std::io::stdout(), text)
}

fn print_to(out: &mut impl std::io::Write, text: &str) -> anyhow::Result<()> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Prints the status.
pub async fn status(config: &Config, json: bool) -> anyhow::Result<()> {
    let status = collect_status(config).await?;
    if json {
        return print(&(serde_json::to_string_pretty(&status)? + "\n"));
    }
    let mut text = String::new();
    let interfaces: Vec<String> = status
        .interfaces
        .iter()
        .map(|(name, directions)| format!("{name} ({})", directions.join(" and ")))
        .collect();
    let tunnels: Vec<String> =
        status.tunnels.iter().map(|tunnel| format!("{tunnel:?}").to_uppercase()).collect();
    writeln!(text, "programs    {}", list(&status.programs))?;
    writeln!(text, "interfaces  {}", list(&interfaces))?;
    writeln!(text, "tunnels     {}, packets of up to {} bytes", list(&tunnels), status.tunnel_mtu)?;
    writeln!(text, "LIPs        {}", list(&status.lips))?;
    writeln!(text, "directors   {}", list(&status.directors))?;
    writeln!(text, "VIPs        {}", list(&status.vips))?;
    if !status.retiring_vips.is_empty() {
        writeln!(text, "retiring    {} (kept until idle)", list(&status.retiring_vips))?;
    }
    text.push('\n');
    let maps = Maps::open(&config.pins)?;
    for (counter, _, meaning) in FAMILIES.iter().flat_map(|family| family.counters) {
        writeln!(text, "{:>14}  {meaning}", maps.count(*counter)?)?;
    }
    print(&text)
}

#[cfg(test)]
mod tests {
    use super::print_to;

    #[test]
    fn printing_ignores_broken_pipe_but_fails_on_full_disk() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);
        print_to(&mut writer, "programs    none\n").unwrap();
        let mut full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        print_to(&mut full, "programs    none\n").unwrap_err();
    }
}
