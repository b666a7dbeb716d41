//! Generates a director's configuration for BIRD. This module does no I/O.

use std::net::IpAddr;

use holdfast_config::{AnnounceSpec, PeerSpec};
use holdfast_schema::prefix::Prefix;

use super::files::sealed;
use super::host::Host;
use super::settings::Settings;
use crate::failure::Failure;
use crate::machine::bird::{self, LOCAL_NEXT_HOPS, LOCAL_SOURCE, Peering};

const TEMPLATE: &str = include_str!("../../../deploy/bird/director.conf");

/// The routing table that the template imports.
const DEFAULT_TABLE: u32 = 4_242;

const INTERNAL_FILTER: &str = r#"# A router rejects a path that contains its own AS, so the local preference ranks the directors.
filter announce_internal {
  if proto !~ "served?" && proto !~ "loopback?" then reject;
  if proto ~ "served?" then {
    bgp_med = krt_metric;
    if krt_metric >= 200 then bgp_local_pref = 50;
    if krt_metric >= 900 then { bgp_local_pref = 0; bgp_community.add((65535, 0)); }
  }
  accept;
}

"#;

/// The port on which BIRD listens beside another BGP daemon. It cannot do without one.
const OTHER_PORT: u16 = 1_179;

/// The statement with which BIRD imports the director's routes.
pub fn table_statement(announce: Option<&AnnounceSpec>) -> String {
    format!("kernel table {};", announce.map_or(DEFAULT_TABLE, |announce| announce.table))
}

/// Generates the file, with one BGP session for each peer. `announce` comes from the node file.
pub fn generate(
    settings: &Settings,
    peering: &Peering,
    announce: Option<&AnnounceSpec>,
    host: &Host,
) -> Result<String, Failure> {
    let own =
        settings.link.addresses.first().map_or(settings.peer_address.ip(), |address| address.ip);
    let manages_routes =
        peering.is_declared && announce.is_none_or(|announce| announce.manages_routes);
    let is_local = peering.peers.iter().any(PeerSpec::is_local);
    let values = [
        ("ROUTER_ID", if is_local { LOCAL_SOURCE } else { bird::router_id(own) }.to_string()),
        ("INTERFACE", Vec::from_iter(settings.interfaces()).join("\", \"")),
        ("AS", peering.local_as.to_string()),
    ];
    let filled = bird::fill(TEMPLATE, &values, settings.bfd_interval_ms)
        .replace(&table_statement(None), &table_statement(announce));
    let (common, template) = filled.split_once("protocol bgp router1").unwrap_or((&filled, ""));
    let mut text = common.to_owned();
    if is_local {
        // Omit BFD, because the local FRR already uses the BFD ports. Add no loopback or default routes either, because
        // FRR manages the machine's own routes.
        text = text.replace(block(&text, "# BIRD sends BFD"), "");
    } else if peering.is_declared && !manages_routes {
        text = bird::with_multihop_bfd(&text, settings.bfd_interval_ms);
    } else if peering.is_declared {
        text = text.replace(
            "filter announce {\n",
            "filter announce {\n  if proto ~ \"loopback?\" then accept;\n",
        );
        text = bird::with_multihop_bfd(&text, settings.bfd_interval_ms)
            + &routes(4, &settings.loopbacks)
            + &routes(6, &settings.loopbacks);
    }
    if peering.peers.iter().any(|peer| peer.as_number == peering.local_as) {
        text += INTERNAL_FILTER;
    }
    let unnumbered =
        Vec::from_iter(peering.peers.iter().filter_map(|peer| peer.interface.as_deref()));
    if !unnumbered.is_empty() {
        text += &format!(
            "# An unnumbered router learns the director's address from these advertisements, and opens the session.\n\
             protocol radv {{\n  interface \"{}\" {{\n    \
             min ra interval 3; max ra interval 4; default lifetime 0; prefix ::/0 {{ skip; }};\n  }};\n}}\n\n",
            unnumbered.join("\", \"")
        );
    }
    for (peer, number) in peering.peers.iter().zip(1..) {
        let password = |path| {
            let missing = || {
                Failure::error(
                    format!("the password file of peer {} does not exist", peer.label()),
                    "create it first",
                )
            };
            bird::password(path, host.file(path).ok_or_else(missing)?)
        };
        let password = peer.password_file.as_deref().map(password).transpose()?;
        let options = bird::session_options(peer, peering.local_as, password.as_deref());
        let mut filter =
            if peer.as_number == peering.local_as { "announce_internal" } else { "announce" }
                .to_owned();
        let rules: String =
            settings.policies.iter().map(|policy| bird::policy_rules(policy, peer)).collect();
        if !rules.is_empty() {
            // Give this peer a copy of the common filter with its policy rules added, because a BIRD filter cannot call
            // another filter.
            let header = format!("filter {filter} {{\n");
            filter = format!("to_router{number}");
            text +=
                &block(&text, &header).replace(&header, &format!("filter {filter} {{\n{rules}"));
        }
        text += &session(template, number, peer, (peering, manages_routes), settings)
            .replace("filter announce;", &format!("filter {filter};"))
            .replace("  bfd on;\n", &options);
    }
    text.pop();
    Ok(sealed(&text))
}

/// Selects each interface's IPv6 next hop, because BIRD itself may choose a temporary, deprecated or floating address.
pub fn with_ipv6_next_hops(text: &str, settings: &Settings) -> String {
    let links = std::iter::once(&settings.link).chain(&settings.uplinks);
    let choices = links.filter_map(|link| {
        let own = link.addresses.iter().find(|a| a.ip.is_ipv6() && a.subnet.length() < 128)?;
        Some(format!("interface \"{}\" {{ preferred {}; }}; ", link.name, own.ip))
    });
    let protocol = format!("protocol device {{ {}}}", String::from_iter(choices));
    text.replace("protocol device { }", &protocol)
}

/// Leaves BGP's port to another daemon on the machine, such as Calico's, so that BIRD only dials out. An unnumbered router
/// must open its session itself, and therefore needs that port.
pub fn without_bgp_port(text: &str, peering: &Peering) -> String {
    if peering.peers.iter().any(|peer| peer.address.is_none() || peer.is_local()) {
        return text.to_owned();
    }
    let own_as = format!(" as {};\n  neighbor ", peering.local_as);
    text.replace(&own_as, &format!(" port {OTHER_PORT}{own_as}"))
}

/// The part of a configuration from `start` to the next empty line.
fn block<'t>(text: &'t str, start: &str) -> &'t str {
    text.find(start).and_then(|at| text[at..].split_inclusive("\n\n").next()).unwrap_or_default()
}

/// The protocols that announce the loopback addresses of one IP version, and install its default route.
fn routes(version: u8, loopbacks: &[IpAddr]) -> String {
    let own = || loopbacks.iter().filter(|ip| ip.is_ipv6() == (version == 6));
    let hosts: String =
        own().map(|ip| format!(" route {} blackhole;", Prefix::host(*ip))).collect();
    let source = own().next().map(|ip| format!("krt_prefsrc = {ip}; ")).unwrap_or_default();
    format!(
        "protocol static loopback{version} {{ ipv{version};{hosts} }}\n\
         # Each kernel protocol needs a table of its own.\n\
         ipv{version} table defaults{version};\n\
         protocol pipe {{ table master{version}; peer table defaults{version}; import none; export where source = RTS_BGP; }}\n\
         protocol kernel learned{version} {{\n  merge paths on;\n  \
         ipv{version} {{ table defaults{version}; import none; export filter {{ {source}accept; }}; }};\n}}\n\n"
    )
}

fn session(
    template: &str,
    number: u32,
    peer: &PeerSpec,
    (peering, manages_routes): (&Peering, bool),
    settings: &Settings,
) -> String {
    let links = || std::iter::once(&settings.link).chain(&settings.uplinks);
    let local = peer.address.and_then(|router| {
        let mut all = links().flat_map(|link| &link.addresses).map(|address| address.ip);
        links()
            .find_map(|link| link.address_towards(router))
            .or(all.find(|ip| ip.is_ipv6() == router.is_ipv6()))
    });
    let mut text =
        template.replace("@ADDRESS@ ", &local.map(|ip| format!("{ip} ")).unwrap_or_default());
    if let Some(name) = &peer.interface {
        let range = format!(
            "interface \"{name}\";\n  dynamic name \"router{number}_\";\n  neighbor range fe80::/64"
        );
        text = text
            .replace("neighbor @ROUTER@", &range)
            .replace("ipv4 {", "ipv4 { extended next hop on;");
    }
    if peer.is_local() {
        text = template.replace(
            "local @ADDRESS@",
            &format!("multihop;\n  strict bind;\n  local {LOCAL_SOURCE} port {OTHER_PORT}"),
        );
        for (channel, hop) in ["ipv4 {", "ipv6 {"].into_iter().zip(LOCAL_NEXT_HOPS) {
            text = text.replace(channel, &format!("{channel} next hop address {hop};"));
        }
    } else if manages_routes && peer.sends_default() {
        text = text.replace("import none", "import where net.len = 0");
    }
    if peer.as_number == peering.local_as {
        text = text.replace("filter announce;", "filter announce; next hop self;");
    }
    let router = peer.address.map(|ip| ip.to_string()).unwrap_or_default();
    let text =
        text.replace("@ROUTER@", &router).replace("@ROUTER_AS@", &peer.as_number.to_string());
    format!("protocol bgp router{number}{text}\n")
}
