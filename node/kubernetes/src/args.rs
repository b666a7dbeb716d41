//! Defines the command line.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Parser, Subcommand, value_parser};
use holdfast_config::DEFAULT_ADMIN_SOCKET;
use holdfast_schema::access_token::check_address;
use holdfast_schema::config::check_name;
use holdfast_schema::prefix::{Prefix, parse_range};

use crate::core::options::Options;
use crate::core::scope::DEFAULT_CLASS;

/// Serves Kubernetes Services of type LoadBalancer with a Holdfast cluster.
///
/// The controller watches Services, EndpointSlices and Nodes, and maintains one Holdfast service for each Service of
/// its class. Several instances elect a leader. The directors keep forwarding while no instance runs.
#[derive(Parser, Debug)]
#[command(name = "holdfast-kubernetes", version = holdfast_version::version!(), subcommand_negates_reqs = true)]
pub struct Arguments {
    /// The owner, as created by `holdfast owner add` [default: the token's owner]
    #[arg(long, value_name = "NAME", value_parser = owner, required_unless_present = "token_file")]
    pub owner: Option<String>,
    /// The file with a token of the role `owner`. A replaced token takes effect without a restart
    #[arg(long, value_name = "PATH", conflicts_with = "socket")]
    pub token_file: Option<PathBuf>,
    /// The local director's admin socket, which is used without --token-file
    #[arg(long, value_name = "PATH", default_value = DEFAULT_ADMIN_SOCKET)]
    pub socket: PathBuf,
    /// A director's `admin-address`. May be repeated [default: the addresses in the token]
    #[arg(long, value_name = "HOST:PORT", value_parser = address, requires = "token_file", conflicts_with = "socket")]
    pub address: Vec<String>,
    /// The kubeconfig whose current context is used [default: the pod's service account]
    #[arg(long, value_name = "PATH")]
    pub kubeconfig: Option<PathBuf>,
    /// The `loadBalancerClass` of the Services to serve
    #[arg(long, value_parser = class, default_value = DEFAULT_CLASS)]
    pub class: String,
    /// Also serve Services that have no `loadBalancerClass`
    #[arg(long)]
    pub default_class: bool,
    /// The namespace of the Lease [default: the kubeconfig's or the pod's namespace]
    #[arg(long, value_name = "NAMESPACE", value_parser = object_name)]
    pub lease_namespace: Option<String>,
    /// The Lease by which the instances elect their leader. Each class needs its own Lease
    #[arg(long, value_name = "NAME", value_parser = object_name, default_value = "holdfast-kubernetes")]
    pub lease_name: String,
    /// Serve /livez, /readyz and /metrics at this address
    #[arg(long, value_name = "IP:PORT")]
    pub status_address: Option<SocketAddr>,
    /// The Secret that lists the nodes with directors. The controller then copies it to the local director, and configures the pools
    #[arg(long, value_name = "NAME", value_parser = object_name, conflicts_with = "token_file")]
    pub member_list: Option<String>,
    /// The Helm release that runs the directors. A director cleans its node when the release's DaemonSet is deleted
    #[arg(long, value_name = "NAME", value_parser = object_name, default_value = "holdfast")]
    pub release: String,
    #[command(flatten)]
    pub options: Options,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The other tasks of an installation whose directors run on the nodes.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Select and label the nodes that run directors, and record them in --member-list
    Select {
        /// The value of the nodes' labels
        installation: String,
        /// Addresses for Services and directors: a prefix, or FIRST-LAST. May be repeated
        #[arg(long = "range", value_name = "RANGE", value_parser = range, required = true)]
        ranges: Vec<Prefixes>,
        /// The highest number of directors
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u8).range(1..=5))]
        directors: u8,
    },
    /// Stop the selectors and the directors of --release, remove the nodes' labels, and report the Services as not served
    Uninstall {
        /// The value of the nodes' labels
        installation: String,
    },
}

/// The alias makes clap treat the prefixes of one range as one value.
type Prefixes = Vec<Prefix>;

fn range(text: &str) -> Result<Prefixes, String> {
    parse_range(text.trim()).map_err(|cause| format!("{cause}; a range is LOWEST-HIGHEST"))
}

fn owner(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned()).map_err(|error| format!("it {error}"))
}

fn address(text: &str) -> Result<String, String> {
    check_address(text).map(|()| text.to_owned())
}

fn class(text: &str) -> Result<String, String> {
    let valid = match text.split_once('/') {
        Some((domain, name)) => object_name(domain).is_ok() && check_name(name).is_ok(),
        None => check_name(text).is_ok(),
    };
    valid
        .then(|| text.to_owned())
        .ok_or(format!("write a name with an optional domain, such as {DEFAULT_CLASS}"))
}

fn object_name(text: &str) -> Result<String, &'static str> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
    };
    let valid = text.len() <= 253 && text.split('.').all(is_label);
    valid
        .then(|| text.to_owned())
        .ok_or("use lower-case letters and digits, with `-` or `.` between them")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_or_malformed_flags_are_refused() {
        let parses = |line: &str| {
            Arguments::try_parse_from(format!("program {line}").split_whitespace()).is_ok()
        };
        assert!(parses("--owner k8s --class example.com/Inner"));
        assert!(parses("--token-file t --address d1:7443 --address d2:7443"));
        for line in [
            "",
            "--owner a/b",
            "--token-file t --socket s",
            "--token-file t --address d1",
            "--owner k8s --address d1:7443",
            "--owner k8s --socket s --address d1:7443",
            "--owner k8s --class a/b/c",
            "--owner k8s --lease-name ../x",
            "--owner k8s --pool name=a",
            "--owner k8s --pool name=a,addresses=192.0.2.9-192.0.2.1",
            "--owner k8s --pool name=a,addresses=192.0.2.1,namespaces=b",
            "--owner k8s --default-annotation scheduler=fastest",
            "--owner k8s --default-annotation sharing-key=all",
            "--owner k8s --node-selector =a",
        ] {
            assert!(!parses(line), "{line}");
        }
    }
}
