//! Reads and validates the configuration file of `holdfast-backend`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use crate::counters::Counter;

/// The path that is used without `--config`.
pub const DEFAULT_FILE: &str = "/etc/holdfast/backend.toml";

/// A kind of tunnel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tunnel {
    /// IP in IP.
    Ipip,
    /// GRE, with or without a key.
    Gre,
    /// GUE on UDP port 6080, variants 0 and 1.
    Gue,
}

impl Tunnel {
    /// This tunnel's bit in the BPF programs' settings.
    pub fn bit(self) -> u32 {
        1 << match self {
            Tunnel::Ipip => Counter::TunnelIpip as u32,
            Tunnel::Gre => Counter::TunnelGre as u32,
            Tunnel::Gue => Counter::TunnelGue as u32,
        }
    }

    /// The maximum number of bytes between the outer and the inner IP header. The value assumes that a GRE header has a
    /// key, and that the first word of a GUE header is followed by a list of two hops.
    pub fn max_header_bytes(self) -> u32 {
        match self {
            Tunnel::Ipip => 0,
            Tunnel::Gre => 8,
            Tunnel::Gue => 24,
        }
    }
}

/// The interfaces to use: either a list of names, or the interfaces that lead to directors and clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Interfaces {
    /// The interfaces are selected from the routes to the directors and from the default routes.
    Auto,
    /// The named interfaces.
    Named(Vec<String>),
}

/// The source of the cluster's facts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    /// A JSON file that another program writes.
    File(PathBuf),
    /// The directors.
    Directors(Directors),
}

/// The settings for fetching the facts from the directors. The files are in PEM format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Directors {
    /// The directors' addresses, which are tried in order until one answers.
    pub addresses: Vec<SocketAddr>,
    /// This backend's certificate, followed by its issuer's certificate.
    pub certificate: PathBuf,
    /// The private key of this backend's certificate.
    pub key: PathBuf,
    /// The cluster's CA certificate.
    pub ca: PathBuf,
}

/// The parsed configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The interfaces on which tunnel packets arrive and replies leave.
    pub interfaces: Interfaces,
    /// The cgroup v2 directory whose processes see the clients' real addresses. The default is the mount point of
    /// cgroup v2.
    pub cgroup: Option<PathBuf>,
    /// The directory in bpffs for pinned maps and links.
    pub pins: PathBuf,
    /// The source of the cluster's facts.
    pub source: Source,
    /// The interval between two fetches of the facts.
    pub refresh: Duration,
    /// The address at which `/metrics` is served. `None` disables the metrics endpoint.
    pub metrics: Option<SocketAddr>,
    /// Whether accept() and getpeername() return the client's address.
    pub client_addresses: bool,
    /// The kinds of tunnel that are decapsulated.
    pub tunnels: Vec<Tunnel>,
    /// Whether the MSS in SYN-ACKs is lowered to fit into tunnels.
    pub clamp_mss: bool,
    /// Whether the replies of UDP servers get the VIP as their source address.
    pub udp_answers: bool,
    /// Whether VIPs are put on `lo`.
    pub hold_vips: bool,
    /// Additional addresses that identify this machine in backend groups but are on none of its interfaces, for example
    /// because the machine is behind one-to-one NAT.
    pub addresses: Vec<IpAddr>,
    /// Whether programs are attached with tcx (the successor of tc filters) if the kernel supports tcx.
    pub tcx: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct File {
    #[serde(default)]
    interfaces: Option<InterfaceNames>,
    #[serde(default)]
    cgroup: Option<PathBuf>,
    #[serde(default = "default_pins")]
    pins: PathBuf,
    #[serde(default)]
    facts: Option<PathBuf>,
    #[serde(default)]
    directors: Option<Vec<String>>,
    #[serde(default)]
    certificate: Option<PathBuf>,
    #[serde(default)]
    key: Option<PathBuf>,
    #[serde(default)]
    ca: Option<PathBuf>,
    #[serde(default = "default_refresh")]
    refresh_seconds: u32,
    #[serde(default)]
    metrics: Option<SocketAddr>,
    #[serde(default = "yes")]
    client_addresses: bool,
    #[serde(default = "all_tunnels")]
    tunnels: Vec<Tunnel>,
    #[serde(default = "yes")]
    clamp_mss: bool,
    #[serde(default = "yes")]
    udp_answers: bool,
    #[serde(default = "yes")]
    hold_vips: bool,
    #[serde(default)]
    addresses: Vec<IpAddr>,
    #[serde(default = "yes")]
    tcx: bool,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected \"auto\" or a list of names, like [\"eth0\"]")]
enum InterfaceNames {
    One(String),
    Some(Vec<String>),
}

fn default_pins() -> PathBuf {
    PathBuf::from("/sys/fs/bpf/holdfast-backend")
}

fn default_refresh() -> u32 {
    5
}

fn yes() -> bool {
    true
}

fn all_tunnels() -> Vec<Tunnel> {
    vec![Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue]
}

/// Parses a URL of the form `https://ADDRESS:PORT`.
fn parse_director_url(url: &str) -> anyhow::Result<SocketAddr> {
    let address = url.strip_prefix("https://").map(|rest| rest.trim_end_matches('/'));
    address.and_then(|text| text.parse().ok()).with_context(|| {
        format!(
            "invalid URL `{url}` in `directors`. Write `https://ADDRESS:PORT` with an IP address, like \
             `https://10.0.0.1:7443`"
        )
    })
}

impl Config {
    /// Reads and checks the file.
    pub fn read(path: &Path) -> anyhow::Result<Config> {
        let text = std::fs::read_to_string(path).with_context(|| {
            format!(
                "cannot read the configuration {}. Select another file with --config, or create this one: \
                 `facts = \"FILE\"` is enough",
                path.display()
            )
        })?;
        Config::parse(&text).with_context(|| format!("in {}", path.display()))
    }

    /// Reads only the `pins` key, so that uninstalling works even if other keys have errors. If the file is missing,
    /// returns the default directory.
    pub fn read_pins(path: &Path) -> anyhow::Result<PathBuf> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(default_pins()),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let table: toml::Table = text.parse().with_context(|| format!("in {}", path.display()))?;
        let pins = table.get("pins").and_then(|value| value.as_str());
        Ok(pins.map_or_else(default_pins, PathBuf::from))
    }

    fn parse(text: &str) -> anyhow::Result<Config> {
        let file: File = toml::from_str(text)?;
        let source = match (file.facts, file.directors) {
            (Some(path), None) => Source::File(path),
            (None, Some(urls)) if !urls.is_empty() => {
                let (Some(certificate), Some(key), Some(ca)) =
                    (file.certificate, file.key, file.ca)
                else {
                    bail!(
                        "`directors` also needs `certificate`, `key` and `ca`: the PEM files for mutual \
                         authentication"
                    );
                };
                let addresses =
                    urls.iter().map(|url| parse_director_url(url)).collect::<Result<_, _>>()?;
                Source::Directors(Directors { addresses, certificate, key, ca })
            }
            (Some(_), Some(_)) => {
                bail!("`facts` and `directors` are mutually exclusive: remove one of them")
            }
            _ => bail!(
                "no source of LIPs, directors and VIPs is configured. Add `facts = \"FILE\"` or \
                 `directors = [\"https://ADDRESS:PORT\"]`"
            ),
        };
        let interfaces = match file.interfaces {
            None => Interfaces::Auto,
            Some(InterfaceNames::One(name)) if name == "auto" => Interfaces::Auto,
            Some(InterfaceNames::One(name)) => Interfaces::Named(vec![name]),
            Some(InterfaceNames::Some(names)) if !names.is_empty() => Interfaces::Named(names),
            Some(_) => bail!("`interfaces` is empty. Name at least one, or write \"auto\""),
        };
        if file.refresh_seconds == 0 {
            bail!("`refresh-seconds` is 0. Write 1 or more");
        }
        Ok(Config {
            interfaces,
            cgroup: file.cgroup.filter(|path| path != Path::new("auto")),
            pins: file.pins,
            source,
            refresh: Duration::from_secs(file.refresh_seconds.into()),
            metrics: file.metrics,
            client_addresses: file.client_addresses,
            tunnels: file.tunnels,
            clamp_mss: file.clamp_mss,
            udp_answers: file.udp_answers,
            hold_vips: file.hold_vips,
            addresses: file.addresses,
            tcx: file.tcx,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        format!("{:#}", Config::parse(text).unwrap_err())
    }

    #[test]
    fn minimal_config_uses_defaults() {
        let config = Config::parse("facts = \"/run/facts.json\"").unwrap();
        assert_eq!(config.interfaces, Interfaces::Auto);
        assert_eq!(config.source, Source::File("/run/facts.json".into()));
        assert_eq!(config.tunnels, all_tunnels());
        assert!(config.client_addresses && config.clamp_mss && config.udp_answers);
    }

    #[test]
    fn pin_directory_is_read_from_missing_or_invalid_config() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "pins = \"/bpf/x\"\nnonsense = 1").unwrap();
        assert_eq!(Config::read_pins(file.path()).unwrap(), PathBuf::from("/bpf/x"));
        assert_eq!(Config::read_pins(Path::new("/no/such/file")).unwrap(), default_pins());
        // A file that cannot be parsed may specify another directory, so the default must not be used.
        std::fs::write(file.path(), "pins = \"/bpf/x").unwrap();
        assert!(Config::read_pins(file.path()).is_err());
    }

    #[test]
    fn directors_source_requires_certificates() {
        let text = "directors = [\"https://10.0.0.1:7443\", \"https://[2001:db8::1]:7443/\"]";
        assert!(parse_error(text).contains("`certificate`, `key` and `ca`"));
        let complete = format!("{text}\ncertificate = \"c\"\nkey = \"k\"\nca = \"a\"");
        let Source::Directors(directors) = Config::parse(&complete).unwrap().source else {
            panic!()
        };
        assert_eq!(directors.addresses.len(), 2);
    }

    #[test]
    fn config_errors_include_a_remedy() {
        assert!(parse_error("").contains("Add `facts"));
        assert!(
            parse_error("facts = \"f\"\ndirectors = [\"https://1.2.3.4:5\"]").contains("exclusive")
        );
        assert!(parse_error("facts = \"f\"\ntunnel = []").contains("unknown field `tunnel`"));
        assert!(
            parse_error("facts = \"f\"\ntunnels = [\"vxlan\"]").contains("`ipip`, `gre`, `gue`")
        );
        assert!(parse_error("facts = \"f\"\ninterfaces = 3").contains("\"auto\" or a list"));
        assert!(parse_error("facts = \"f\"\ninterfaces = []").contains("at least one"));
        assert!(parse_error("facts = \"f\"\nrefresh-seconds = 0").contains("1 or more"));
        let url = "directors = [\"http://lb\"]\ncertificate = \"c\"\nkey = \"k\"\nca = \"a\"";
        assert!(parse_error(url).contains("`https://ADDRESS:PORT`"));
    }
}
