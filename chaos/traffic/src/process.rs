//! Defines the processes that carry a lab's traffic, and the event loop that runs them.

use std::net::{IpAddr, Ipv4Addr};
use std::process::ExitCode;

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;
use tokio::task::{JoinSet, LocalSet};

use crate::delay;
use crate::relay::{self, Impairment};
use crate::router::probes;
use crate::services::{DRIP_PORT, ECHO_PORT, GRPC_PORT, HTTP_PORT, PROXIED_PORT, UDP_PORT};
use crate::workload::server::Services;
use crate::workload::web::server::WebServices;
use crate::workload::{background, client};

/// The hidden subcommands of `holdfast-chaos` that carry traffic.
#[derive(clap::Subcommand, Debug)]
pub enum Process {
    /// Run a client process of the scenario, which reads commands from standard input
    #[command(hide = true)]
    Client {
        /// The first connection record ID
        #[arg(long, default_value_t = 0)]
        base: u64,
    },
    /// Generate light traffic until this process is killed
    #[command(hide = true)]
    Traffic {
        /// The VIP of the lab's TCP services
        vip: IpAddr,
    },
    /// Run the servers of a backend
    #[command(hide = true)]
    Backend {
        /// The backend's name, which it includes in its replies
        #[arg(long)]
        name: String,
        /// An address to listen on
        #[arg(long = "address", required = true)]
        addresses: Vec<IpAddr>,
        /// Also serve HTTP, WebSocket and gRPC
        #[arg(long)]
        web: bool,
    },
    /// Relay traffic between directors with delay and loss; run this in the router's namespace
    #[command(hide = true)]
    Relay {
        /// The directors' addresses
        #[arg(long, value_delimiter = ',', required = true)]
        directors: Vec<Ipv4Addr>,
        /// The loss and delay to apply
        #[command(flatten)]
        impairment: Impairment,
    },
    /// Copy frames between two sites with a delay; run this in the namespace between them
    #[command(hide = true)]
    Delay,
    /// Send a probe packet for each connection listed on standard input, so that the router records its path
    #[command(hide = true)]
    Probe,
}

impl Process {
    /// Runs the process. Must run in [`block_on`].
    pub fn run(self) -> LocalBoxFuture<'static, Result<()>> {
        Box::pin(async move {
            match self {
                Process::Client { base } => client::main(base).await?,
                Process::Traffic { vip } => background::run(vip).await,
                Process::Backend { name, addresses, web } => backend(name, addresses, web).await?,
                Process::Relay { directors, impairment } => {
                    relay::main(directors, impairment).await?
                }
                Process::Delay => delay::main()?,
                Process::Probe => probes::send()?,
            }
            Ok(())
        })
    }
}

/// Runs a program and its tasks on the current thread.
pub fn block_on(program: LocalBoxFuture<'_, Result<ExitCode>>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    LocalSet::new().block_on(&runtime, program)
}

async fn backend(name: String, addresses: Vec<IpAddr>, web: bool) -> Result<()> {
    let ports = [ECHO_PORT, DRIP_PORT, UDP_PORT, PROXIED_PORT];
    let mut serving = JoinSet::new();
    for address in addresses {
        if web {
            let services = WebServices::bind(address, [HTTP_PORT, GRPC_PORT]).await?;
            let name = name.clone();
            serving.spawn_local(async move { services.serve(&name).await });
        }
        let services = Services::bind(address, ports).await?;
        let name = name.clone();
        serving.spawn_local(async move { services.serve(&name).await });
    }
    while let Some(ended) = serving.join_next().await {
        ended.context("a backend server failed")??;
    }
    Ok(())
}
