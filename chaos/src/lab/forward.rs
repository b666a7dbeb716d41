//! Forwards a port of the host to a server in the router's namespace.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpStream};

use super::plan::Plan;
use super::spawn::LAUNCH_PREFIX;
use crate::command::command;

/// Starts a process in the router's namespace and passes it `listener`, a socket in the host's namespace. The process
/// forwards each accepted connection to the address `inside`.
pub fn start(plan: &Plan, listener: std::net::TcpListener, inside: &str, log: &Path) -> Result<()> {
    let exe = std::env::current_exe()
        .context("cannot determine the path of this program")?
        .display()
        .to_string();
    let router = plan.router();
    let mut argv = LAUNCH_PREFIX.to_vec();
    argv.extend(["ip", "netns", "exec", &router, &exe, "way-to", inside]);
    let log = std::fs::File::create(log)?;
    command(&argv)
        .stdin(Stdio::from(OwnedFd::from(listener)))
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("starting the port forwarder for {inside}"))?;
    Ok(())
}

/// Accepts connections on the listening socket passed as standard input, and forwards each to `inside`.
pub async fn forward_port(inside: SocketAddr) -> Result<()> {
    use std::os::fd::AsFd;
    let listener = std::io::stdin().as_fd().try_clone_to_owned()?;
    let listener = std::net::TcpListener::from(listener);
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (mut outer, _) = listener.accept().await?;
        tokio::spawn(async move {
            // If one side fails, the other side sees its connection close.
            if let Ok(mut inner) = TcpStream::connect(inside).await {
                outer.set_nodelay(true).and(inner.set_nodelay(true)).ok();
                tokio::io::copy_bidirectional(&mut outer, &mut inner).await.ok();
            }
        });
    }
}
