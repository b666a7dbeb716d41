//! Implements `holdfast container`, which prepares and starts the programs that accompany a director in a container.
//!
//! The image has the director, the proxy, BIRD, the command line and the Kubernetes controller. The proxy enrols itself
//! whenever it starts and the cluster lacks it.

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Subcommand;
use holdfast_admin::{ErrorCode, ProxyStatus, Status};
use holdfast_common::text::printable;
use holdfast_config::{GENERATED_NODE_FILE, parse_node};
use nix::sys::signal::Signal;

use super::execute::Executor;
use super::host::{Host, PROXY, PROXY_IDENTITY, Root, file_failure};
use super::settings::Settings;
use super::{SetupArgs, bird_file};
use crate::client::Client;
use crate::failure::Failure;
use crate::machine::read;
use crate::output::Context;

const ENROLMENT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Subcommand, Debug)]
pub enum ContainerCommand {
    /// Run BIRD with the BGP peers of the container's director, which starts this command itself
    Bird,
    /// Enrol this machine's proxy unless it is enrolled, and run it
    Proxy {
        /// Options for `holdfast-proxy run`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
}

pub async fn run(context: &Context, command: ContainerCommand) -> Result<Infallible, Failure> {
    let mut program = match command {
        ContainerCommand::Bird => bird().await?,
        ContainerCommand::Proxy { options } => {
            let mut reported = String::new();
            while let Err(failure) = enrol(&context.client).await {
                if std::mem::replace(&mut reported, failure.message().to_owned()) != reported {
                    context
                        .output
                        .note(&printable(&format!("the proxy is not enrolled yet: {reported}")));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            let mut proxy = Command::new(PROXY);
            proxy.arg("run").args(options);
            proxy
        }
    };
    let error = program.exec();
    Err(Failure::error(format!("cannot run {}: {error}", program.get_program().display()), ""))
}

/// Writes BIRD's configuration beside its socket.
async fn bird() -> Result<Command, Failure> {
    let (root, mut host) = (Root("/".into()), Host { is_member: true, ..Host::default() });
    let text = root.read(GENERATED_NODE_FILE)?.unwrap_or_default();
    let node = parse_node(&text, GENERATED_NODE_FILE).map_err(|errors| Failure::config(&errors))?;
    let announce = node.announce.clone().unwrap_or_default();
    for path in announce.peers.iter().filter_map(|peer| peer.password_file.as_ref()) {
        host.files.extend(root.read(path)?.map(|text| (path.clone(), text)));
    }
    host.node = Some(node);
    let settings = Settings::derive(&SetupArgs::default(), None, &read::facts().await?, &host)
        .map_err(|missing| missing.into_failure())?;
    let peering =
        settings.declared().ok_or_else(|| Failure::usage("the director has no BGP peers", ""))?;
    let text = bird_file::generate(&settings, peering, Some(&announce), &host)?;
    let text = bird_file::with_ipv6_next_hops(&text, &settings).replace("log syslog", "log stderr");
    let text = bird_file::without_bgp_port(&text, peering);
    let path = announce.bird_socket.with_extension("conf");
    std::fs::create_dir_all(path.parent().unwrap_or(&path))
        .and_then(|()| holdfast_common::file::replace(&path, 0o600, text.as_bytes()))
        .map_err(|error| file_failure("write", &path, &error))?;
    nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)
        .map_err(|error| Failure::error(error.to_string(), ""))?;
    let mut bird = Command::new("bird");
    bird.args(["-f", "-c"]).arg(path).arg("-s").arg(announce.bird_socket);
    Ok(bird)
}

/// Enrols the proxy under the director's name, unless the cluster knows it. An enrolled proxy also starts without a director.
async fn enrol(client: &Client) -> Result<(), Failure> {
    let is_enrolled = std::path::Path::new(PROXY_IDENTITY).exists();
    let status: Status = match client.get_parsed("/v1/status").await {
        Err(_) if is_enrolled => return Ok(()),
        status => status?,
    };
    let known = client.get_parsed::<ProxyStatus>(&format!("/v1/proxies/{}", status.director)).await;
    if is_enrolled && !known.is_err_and(|failure| failure.code() == ErrorCode::NotFound.name()) {
        return Ok(());
    }
    let mut nodes = status.cluster.iter().flat_map(|cluster| &cluster.nodes);
    let own = nodes
        .find(|node| node.name == status.director)
        .ok_or_else(|| Failure::precondition("the director is not a member", ""))?;
    let executor = Executor {
        root: Root("/".into()),
        client: client.clone(),
        deadline: Instant::now() + ENROLMENT_TIMEOUT,
        has_systemd: false,
        was_member: true,
        started_s: 0,
    };
    executor.enrol_proxy(&own.name, &own.address.ip().to_string()).await
}
