//! Defines the command line.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, value_parser};
use holdfast_schema::config::{DurationError, parse_millis, parse_size};

const DEFAULT_PORT: u16 = 7080;

/// Serves the HTTP, HTTPS and TLS listeners of a Holdfast cluster.
#[derive(Parser)]
#[command(
    name = "holdfast-proxy",
    version = holdfast_version::version!(),
    after_help = "Signals: SIGTERM stops gracefully. SIGHUP and SIGUSR2 upgrade in place.\n\
                  Logging: HOLDFAST_LOG=debug (same syntax as RUST_LOG).\n\
                  Exit codes: 0 success, 1 error, 2 usage error, 3 not enrolled or removed."
)]
pub struct Arguments {
    /// The directory for the proxy's key and its last configuration.
    #[arg(long, global = true, value_name = "DIR", default_value = "/var/lib/holdfast-proxy")]
    pub(super) state_dir: PathBuf,
    /// The user to switch to, if root starts the program.
    #[arg(long, global = true, value_name = "NAME", default_value = "holdfast-proxy")]
    pub(super) user: String,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Create a key, and register it in the cluster with a token from `holdfast proxy add`.
    #[command(alias = "enroll")]
    Enrol(EnrolOptions),
    /// Serve the cluster's listeners.
    Run(RunOptions),
}

#[derive(Args)]
pub struct EnrolOptions {
    /// The token. Other users of the machine can see a command line; --token-file avoids that.
    #[arg(long, required_unless_present = "token_file", conflicts_with = "token_file")]
    pub token: Option<String>,
    /// The file that contains the token; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// This machine's address to which directors send the clients. The default port is 7080.
    #[arg(long, value_name = "IP[:PORT]", value_parser = address)]
    pub address: SocketAddr,
    /// The port at that address for health checks and metrics.
    #[arg(long, value_name = "PORT", default_value_t = 7081)]
    pub status_port: u16,
    /// How long to retry while no director can enrol the proxy.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,
}

#[derive(Args)]
pub struct RunOptions {
    /// The number of threads that serve clients [default: one for each core that the process may use]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// The limit on open client connections [default: 50000, or as many as the descriptor limit allows]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub max_connections: Option<u32>,
    /// The limit on requests in flight [default: the limit on connections]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub max_requests: Option<u32>,
    /// The directory for the files of access logs.
    #[arg(long, value_name = "DIR", default_value = "/var/log/holdfast-proxy")]
    pub log_dir: PathBuf,
    /// The limit on the total size of the access log files, such as `10G`; they always leave a reserve on their disk.
    #[arg(long, value_name = "SIZE", default_value = "unlimited", value_parser = size)]
    pub log_limit: u64,
    /// The directory with password files and error pages.
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast-proxy")]
    pub files_dir: PathBuf,
    /// The directory on whose disk long request bodies are buffered [default: the state directory]
    #[arg(long, value_name = "DIR")]
    pub buffer_dir: Option<PathBuf>,
    /// The limit on the total size of those bodies.
    #[arg(long, value_name = "SIZE", default_value = "10G", value_parser = size)]
    pub buffer_limit: u64,
    /// How long connections may remain open after a stop or an upgrade.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub drain_timeout: Duration,
}

fn size(text: &str) -> Result<u64, &'static str> {
    parse_size(text).ok_or("write a size such as `500M` or `10G`, or `unlimited`")
}

fn duration(text: &str) -> Result<Duration, DurationError> {
    parse_millis(text).map(|millis| Duration::from_millis(millis.into()))
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let with_default_port = bare.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DEFAULT_PORT));
    with_default_port.or_else(|_| text.parse()).map_err(
        |_| "write an IP address, such as `192.0.2.21`, `192.0.2.21:7080` or `[2001:db8::21]:7080`",
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn port_is_optional_in_both_families() {
        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1:7080"),
            ("192.0.2.1:9000", "192.0.2.1:9000"),
            ("2001:db8::1", "[2001:db8::1]:7080"),
            ("[2001:db8::1]", "[2001:db8::1]:7080"),
            ("[2001:db8::1]:9000", "[2001:db8::1]:9000"),
        ] {
            assert_eq!(address(text).unwrap().to_string(), expected);
        }
        assert!(address("proxy.example.com").is_err());
    }

    #[test]
    fn manual_lists_every_option() {
        let page = include_str!("../../../../docs/how-to/sites.md");
        let root = Arguments::command();
        let commands = root.get_subcommands().chain([&root]);
        for option in commands.flat_map(|command| command.get_arguments()) {
            let name = option.get_long().unwrap();
            let row = page.lines().find(|line| line.starts_with(&format!("| `--{name} ")));
            let row = row.unwrap_or_else(|| panic!("--{name} is missing"));
            for default in option.get_default_values() {
                assert!(row.contains(default.to_str().unwrap()), "wrong default: {row}");
            }
        }
    }
}
