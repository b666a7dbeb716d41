//! Starts the server with new or inherited sockets, and with the last known state.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_proxy::{Options, Server};

use super::arguments::RunOptions;
use super::descriptors;
use super::feed::{Credentials, Feed};
use super::identity::Identity;
use super::saved::{State, StateFile};
use super::sockets::Sockets;
use super::supervisor::{Parts, Signals, Supervisor};
use super::upgrade::Predecessor;

fn server_options(options: &RunOptions, state_dir: &Path) -> Result<Options> {
    if let Some(directory) = &options.buffer_dir {
        tempfile::tempfile_in(directory)
            .with_context(|| format!("cannot write to --buffer-dir {}", directory.display()))?;
    }
    let mut server = Options {
        log_dir: options.log_dir.clone(),
        log_limit: options.log_limit,
        files_dir: options.files_dir.clone(),
        buffer_dir: options.buffer_dir.clone().unwrap_or_else(|| state_dir.to_owned()),
        buffer_limit: options.buffer_limit,
        ..Options::default()
    };
    server.threads = options.threads.map_or(server.threads, usize::from);
    let [connections, requests] =
        [options.max_connections, options.max_requests].map(|limit| limit.map(|n| n as usize));
    server.limits =
        descriptors::limits(connections, requests, descriptors::raise_limit()?, server.threads)?;
    Ok(server)
}

fn saved_state(file: &StateFile, identity: &Identity) -> State {
    let saved = file.read().unwrap_or_else(|error| {
        tracing::warn!("waiting for the cluster's configuration: {error:#}");
        None
    });
    saved.unwrap_or_else(|| State {
        enrolled_at: identity.position,
        directors: identity.directors.clone(),
        config: None,
    })
}

pub fn run(options: &RunOptions, state_dir: &Path) -> Result<()> {
    // The worker thread serves the links and the status port while the main thread applies a configuration.
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("control").enable_all().build()?;
    let result = runtime.block_on(async {
        let signals = Signals::install()?;
        let identity = Identity::read(state_dir)?;
        let credentials = Credentials::new(&identity.key)?;
        let file = StateFile::new(state_dir, &identity);
        let server_options = server_options(options, state_dir)?;
        let (predecessor, sockets, state) = match Predecessor::receive()? {
            Some((predecessor, sockets, state)) => {
                let state = file.decrypt(&state);
                let state = state
                    .context("cannot use the old process's state; restart the proxy instead")?;
                (Some(predecessor), sockets, state)
            }
            None => (None, Sockets::bind(&identity)?, saved_state(&file, &identity)),
        };
        tracing::info!(
            name = identity.name,
            address = %identity.address,
            version = env!("CARGO_PKG_VERSION"),
            threads = server_options.threads,
            max_connections = server_options.limits.max_connections,
            "starting"
        );
        let server = Server::start(sockets.traffic.try_clone()?, server_options)
            .context("cannot start the server's threads")?;
        let parts = Parts {
            state_dir: state_dir.to_owned(),
            drain_timeout: options.drain_timeout,
            feed: Feed::new(credentials, state, server.handle()),
            identity,
            file,
            server,
            sockets,
        };
        Supervisor::start(parts)?.run(signals, predecessor).await
    });
    // A write to a stalled disk must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}
