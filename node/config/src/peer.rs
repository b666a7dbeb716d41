//! Defines and reads the BGP peers that a node file declares.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use holdfast_schema::config::AnnounceMode;
use holdfast_schema::config::keys::{Key, Kind, Section};
use serde::{Deserialize, Serialize};

use super::read::{Table, read_inline};

/// The maximum number of BGP peers per director.
const MAX_PEERS: usize = 16;

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// A BGP peer of a director.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct PeerSpec {
    /// The router's name. Peers of different directors that have the same name are one router.
    pub name: Option<String>,
    /// The router's address, unless the link is unnumbered.
    pub address: Option<IpAddr>,
    /// The director's interface on an unnumbered link.
    pub interface: Option<String>,
    /// The router's AS number.
    pub as_number: u32,
    /// The file with the session's password.
    pub password_file: Option<PathBuf>,
    /// Whether the session uses BFD.
    pub bfd: bool,
    /// The maximum number of hops to a router that is not on-link.
    pub multihop: Option<u32>,
}

/// The keys of `[[announce.peer]]` in a node file.
pub static PEER: Section = Section {
    title: "[[announce.peer]]",
    intro: "A BGP session with a router. `holdfast setup` generates BIRD's configuration from these tables, and \
            `holdfast router-config` the router's. See [several routers](how-to/routers.md#several-routers).",
    parts: &[&[
        Key::new(
            "name",
            Kind::Name,
            "The router's name. Peers of different directors that have the same name are one router.",
        ).absent("the value of `address` or `interface`"),
        Key::new(
            "address",
            Kind::Address,
            "The router's address, or `127.0.0.1` for [FRR on this machine](how-to/routers.md#a-machine-that-runs-frr).",
        ).absent("`interface` is required"),
        Key::new(
            "interface",
            Kind::Interface,
            "The director's interface on an unnumbered link. The router must open the session.",
        ).absent("`address` is required"),
        Key::new(
            "as",
            Kind::Integer(1..=u32::MAX),
            "The router's AS number. If it equals `local-as`, the session is iBGP.",
        ).required(),
        Key::new(
            "password-file",
            Kind::Path,
            "A file with the password for TCP MD5 signatures: up to 80 ASCII characters, without spaces, `\"`, `?` or `\\`.",
        ).absent("no password"),
        Key::new("bfd", Kind::Bool, "Whether the session uses BFD.").default("true"),
        Key::new(
            "multihop",
            Kind::Integer(2..=255),
            "The maximum number of hops to the router. No default route is learned from such a peer.",
        ).absent("the router is on-link"),
    ]],
    unsupported: &[],
};

impl PeerSpec {
    /// The router's name, or else its address or the interface.
    pub fn label(&self) -> String {
        let unnamed = || self.address.map(|ip| ip.to_string()).or(self.interface.clone());
        self.name.clone().or_else(unnamed).unwrap_or_default()
    }

    /// Whether the peer is FRR on the director's own machine.
    pub fn is_local(&self) -> bool {
        self.address == Some(LOCAL)
    }

    /// Whether the director learns its default routes from the peer.
    pub fn sends_default(&self) -> bool {
        self.multihop.is_none() && !self.is_local()
    }

    /// The keys that differ from their defaults, with their values.
    fn keys(&self) -> impl Iterator<Item = (&'static str, String)> {
        let all = [
            ("name", self.name.clone()),
            ("address", self.address.map(|ip| ip.to_string())),
            ("interface", self.interface.clone()),
            ("as", Some(self.as_number.to_string())),
            ("password-file", self.password_file.as_ref().map(|path| path.display().to_string())),
            ("bfd", (!self.bfd && !self.is_local()).then(|| "false".to_owned())),
            ("multihop", self.multihop.map(|hops| hops.to_string())),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    /// Formats the peer as a TOML table for the node file.
    pub fn table(&self) -> String {
        let lines: String = self.keys().map(|(key, value)| toml_pair(key, &value) + "\n").collect();
        format!("{}\n{lines}", PEER.title)
    }

    /// The peer in the form that [`PeerSpec::from_flag`] reads. It needs no quoting in a shell.
    pub fn flag(&self) -> String {
        Vec::from_iter(self.keys().map(|(key, value)| format!("{key}={value}"))).join(",")
    }

    /// Reads `KEY=VALUE,KEY=VALUE`.
    pub fn from_flag(text: &str) -> Result<PeerSpec, String> {
        const FORM: &str = "write it like address=192.0.2.1,as=65000 or interface=eth0,as=65000";
        let pair = |pair: &str| pair.split_once('=').map(|(k, v)| toml_pair(k.trim(), v.trim()));
        let pairs: Vec<_> = text.split(',').map(pair).collect::<Option<_>>().ok_or(FORM)?;
        read_inline(&pairs.join(", "), &PEER, peer)?.ok_or_else(|| FORM.to_owned())
    }
}

fn toml_pair(key: &str, value: &str) -> String {
    let is_bare = value.parse::<i64>().is_ok() || value.parse::<bool>().is_ok();
    match key {
        "as" | "bfd" | "multihop" if is_bare => format!("{key} = {value}"),
        _ => format!("{key} = {value:?}"),
    }
}

/// Whether an AS number is reserved (RFC 6793, RFC 7300, RFC 7607).
pub fn is_reserved_as(number: u32) -> bool {
    matches!(number, 0 | 23_456 | 65_535 | u32::MAX)
}

fn check_as_number(table: &Table<'_, '_>, key: &str, number: Option<u32>) {
    if number.is_some_and(is_reserved_as) {
        table.invalid(key, "is a reserved AS number", "64512 to 65534 are for private use");
    }
}

fn peer(table: &Table<'_, '_>) -> Option<PeerSpec> {
    let (name, address) = (table.name("name"), table.typed::<IpAddr>("address"));
    let (interface, as_number) = (table.interface("interface"), table.integer("as"));
    check_as_number(table, "as", as_number);
    let (password_file, bfd) = (table.path("password-file"), table.boolean("bfd"));
    let multihop = table.integer("multihop");
    table.finish();
    if table.has("address") == table.has("interface") && !table.has_unknown_key() {
        table.invalid(
            "address",
            "or `interface` must be set, but not both",
            "use `interface` for an unnumbered link",
        );
    } else if multihop.is_some() && interface.is_some() {
        table.invalid("multihop", "needs `address`", "an unnumbered peer is always on-link");
    }
    for key in
        ["bfd", "multihop"].into_iter().filter(|key| table.has(key) && address == Some(LOCAL))
    {
        table.invalid(key, "does not apply to FRR on this machine", "remove it");
    }
    let is_link_local = matches!(address, Some(IpAddr::V6(ip)) if ip.is_unicast_link_local());
    if is_link_local
        || address.is_some_and(|ip| {
            ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() && ip != LOCAL
        })
    {
        table.invalid(
            "address",
            "is not a global unicast address",
            "for a link-local peer, set only `interface`",
        );
    }
    // Allow only safe characters, because these values are inserted into BIRD's configuration and into shell commands.
    let path = password_file.as_ref().map(|path| path.to_string_lossy());
    for (key, text) in [("interface", interface.as_deref()), ("password-file", path.as_deref())] {
        if text.is_some_and(|text| {
            text.contains(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c))
        }) {
            table.invalid(
                key,
                "has an unsupported character",
                "use letters, digits, `.`, `_` and `-`",
            );
        }
    }
    Some(PeerSpec {
        name,
        address,
        interface,
        as_number: as_number?,
        password_file,
        bfd: bfd? && address != Some(LOCAL),
        multihop,
    })
}

/// Checks `local-as`, and reads the peers of `[announce]`.
pub(super) fn read(
    announce: &Table<'_, '_>,
    mode: AnnounceMode,
    local_as: Option<u32>,
) -> Vec<PeerSpec> {
    check_as_number(announce, "local-as", local_as);
    let (tables, mut peers) = (announce.tables("peer"), Vec::<PeerSpec>::new());
    if tables.len() > MAX_PEERS {
        announce.invalid("peer", &format!("has more than {MAX_PEERS} tables"), "remove some");
    } else if mode == AnnounceMode::Lan && !tables.is_empty() {
        announce.invalid(
            "peer",
            "has no effect in LAN mode",
            "remove the peers, or set mode = \"bgp\"",
        );
    } else if tables.is_empty() == announce.has("local-as") {
        announce.invalid(
            "local-as",
            "and [[announce.peer]] need each other",
            "set both, or neither",
        );
    }
    for table in tables.iter().take(MAX_PEERS) {
        let Some(new) = peer(table) else { continue };
        if peers.iter().any(|old| (old.address, &old.interface) == (new.address, &new.interface)) {
            let key = if new.address.is_some() { "address" } else { "interface" };
            table.invalid(key, "repeats an earlier peer", "declare each session once");
        }
        if new.is_local() && tables.len() > 1 {
            table.invalid(
                "address",
                "names FRR on this machine, which must be the only peer",
                "configure the routers in FRR",
            );
        } else if new.is_local() && Some(new.as_number) == local_as {
            table.invalid(
                "as",
                "equals `local-as`, but FRR on this machine needs eBGP",
                "choose a `local-as` that no router has",
            );
        }
        peers.push(new);
    }
    peers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_keeps_every_key() {
        let flag =
            "name=7,address=2001:db8::1,as=4200000000,password-file=/etc/p,bfd=false,multihop=2";
        assert_eq!(PeerSpec::from_flag(flag).unwrap().flag(), flag);
    }

    #[test]
    fn invalid_peer_is_refused_with_its_cause() {
        for (flag, cause) in [
            ("eth0", "write it like"),
            ("as=1", "but not both"),
            ("interface=eth0", "`as`"),
            ("interface=eth0,as=23456", "reserved"),
            ("interface=eth0,as=1,multihop=2", "needs `address`"),
            ("interface=a\";b,as=1", "unsupported character"),
            ("address=127.0.0.1,as=1,bfd=true", "does not apply"),
            ("address=fe80::1,as=1", "link-local"),
            ("adress=192.0.2.1,as=1", "adress"),
        ] {
            let error = PeerSpec::from_flag(flag).unwrap_err();
            assert!(error.contains(cause), "{flag}: {error}");
        }
    }
}
