//! Hands the listening sockets to a new process. The sockets stay open throughout, so no connection is refused.
//!
//! The old process starts the program again with the same arguments, with `HOLDFAST_PROXY_HANDOVER` set and with a unix
//! socket as its standard input. On that socket:
//!
//! 1. The old process sends one byte with the two listening sockets, then its state in the format of the saved file,
//!    and then shuts down its write side.
//! 2. The new process sends one byte once it is serving.
//!
//! The two processes are of different releases, so this exchange must remain compatible.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::sockets::Sockets;

const VARIABLE: &str = "HOLDFAST_PROXY_HANDOVER";

/// The time within which the new process must start serving.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// The new process, as the old process sees it.
pub struct Successor {
    pid: u32,
    started: JoinHandle<Result<()>>,
}

impl Successor {
    pub fn spawn(sockets: &Sockets, state: Vec<u8>) -> Result<Successor> {
        ensure!(
            std::process::id() != 1,
            "the container would end with this process, which is its first; restart the proxy instead"
        );
        let (ours, theirs) = UnixStream::pair()?;
        let descriptors = [sockets.traffic.as_fd(), sockets.status.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&ours, &[IoSlice::new(&[0])], &mut rights, SendFlags::empty())?;
        ours.set_nonblocking(true)?;
        let channel = tokio::net::UnixStream::from_std(ours)?;

        // Use `argv[0]` to find the new binary. `/proc/self/exe` would still refer to the old binary after an upgrade
        // has replaced the file or changed a symbolic link.
        let mut arguments = std::env::args_os();
        let program = arguments.next().context("the program has no name")?;
        let child = Command::new(&program)
            .args(arguments)
            .env(VARIABLE, "1")
            .stdin(OwnedFd::from(theirs))
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        let pid = child.id().context("the new process has no ID")?;
        Ok(Successor { pid, started: tokio::spawn(hand_over(child, channel, state)) })
    }

    /// Waits until the new process serves, and returns its ID. Cancelling the future does not affect the process.
    pub async fn started(&mut self) -> Result<u32> {
        (&mut self.started).await?.map(|()| self.pid)
    }

    /// Stops the new process gracefully, because it may already have clients.
    pub fn stop(self) {
        // Send the signal only while the `started` task runs. If that task has failed, it has reaped the process, and
        // the PID may have been reused.
        if !self.started.is_finished() {
            let _ = kill(Pid::from_raw(self.pid as i32), Signal::SIGTERM);
        }
    }
}

async fn hand_over(
    mut child: Child,
    mut channel: tokio::net::UnixStream,
    state: Vec<u8>,
) -> Result<()> {
    let exchange = async {
        channel.write_all(&state).await?;
        channel.shutdown().await?;
        channel.read_u8().await
    };
    let exited = match timeout(START_TIMEOUT, exchange).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(_)) => timeout(Duration::from_secs(1), child.wait()).await.ok(),
        Err(_) => None,
    };
    if let Some(Ok(status)) = exited {
        bail!("the new process ended with {status}");
    }
    child.kill().await?;
    bail!("the new process did not start serving, and was killed")
}

/// The old process, as the new process sees it.
pub struct Predecessor(UnixStream);

impl Predecessor {
    /// Receives the sockets and the encrypted state. Returns `None` if this process is not part of an upgrade.
    pub fn receive() -> Result<Option<(Predecessor, Sockets, Vec<u8>)>> {
        if std::env::var_os(VARIABLE).is_none() {
            return Ok(None);
        }
        let mut channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut rights = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&channel, &mut [IoSliceMut::new(&mut [0])], &mut rights, RecvFlags::CMSG_CLOEXEC)
            .with_context(|| format!("{VARIABLE} is set, but no process hands over its sockets"))?;
        let descriptors = rights.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
            _ => None,
        });
        let [traffic, status] = <[OwnedFd; 2]>::try_from(descriptors.flatten().collect::<Vec<_>>())
            .map_err(|_| anyhow!("the old process did not hand over both sockets"))?;
        let mut state = Vec::new();
        channel.read_to_end(&mut state)?;
        let sockets = Sockets { traffic: traffic.into(), status: status.into() };
        Ok(Some((Predecessor(channel), sockets, state)))
    }

    /// Reports that this process serves, so that the old process drains.
    pub fn release(mut self) {
        // Ignore errors. If the old process has died, this process serves alone.
        let _ = self.0.write_all(&[0]);
    }
}
