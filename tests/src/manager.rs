//! Implements a minimal service manager for tests. Like systemd (`FDSTORE=1`), the manager stores a daemon's file
//! descriptors and passes them to the daemon when it restarts. The manager closes them when the service ends.

use std::collections::BTreeMap;
use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use command_fds::{CommandFdExt, FdMapping};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

/// A shell script that sets `LISTEN_PID` as systemd would, and then executes the daemon.
const EXEC_SCRIPT: &str = "LISTEN_PID=$$ exec \"$@\"";

/// Stores the descriptors of one service.
pub struct Manager {
    socket: PathBuf,
    descriptors: Arc<Mutex<BTreeMap<String, OwnedFd>>>,
}

impl Manager {
    /// Starts a manager that listens on `socket` until the socket file is removed.
    pub fn start(socket: &Path) -> Result<Manager> {
        let receiver = UnixDatagram::bind(socket)?;
        receiver.set_read_timeout(Some(Duration::from_millis(500)))?;
        let descriptors = Arc::new(Mutex::new(BTreeMap::new()));
        let (socket_path, store) = (socket.to_owned(), descriptors.clone());
        std::thread::spawn(move || {
            while socket_path.exists() {
                let Some((text, fd)) = receive(&receiver) else { continue };
                let has = |line: &str| text.lines().any(|l| l == line);
                let Some(name) = text.lines().find_map(|l| l.strip_prefix("FDNAME=")) else {
                    continue;
                };
                let mut store = store.lock().expect("the lock is poisoned");
                match fd {
                    Some(fd) if has("FDSTORE=1") => drop(store.insert(name.to_owned(), fd)),
                    _ if has("FDSTOREREMOVE=1") => drop(store.remove(name)),
                    _ => {}
                }
            }
        });
        Ok(Manager { socket: socket.to_owned(), descriptors })
    }

    /// The names of the stored descriptors.
    pub fn stored_names(&self) -> Vec<String> {
        self.descriptors.lock().expect("the lock is poisoned").keys().cloned().collect()
    }

    /// The command that starts a daemon in a namespace and passes it the stored descriptors.
    pub fn command(&self, netns: &str, daemon: &[&str]) -> Result<Command> {
        let descriptors = self.descriptors.lock().expect("the lock is poisoned");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", netns, "sh", "-c", EXEC_SCRIPT, "manager"]).args(daemon);
        command.env("NOTIFY_SOCKET", &self.socket);
        command.env("LISTEN_FDS", descriptors.len().to_string());
        command.env("LISTEN_FDNAMES", descriptors.keys().cloned().collect::<Vec<_>>().join(":"));
        let mappings = (3..)
            .zip(descriptors.values())
            .map(|(child_fd, fd)| Ok(FdMapping { parent_fd: fd.try_clone()?, child_fd }));
        command.fd_mappings(mappings.collect::<Result<_>>()?)?;
        Ok(command)
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        std::fs::remove_file(&self.socket).ok();
    }
}

/// Receives one message, and the file descriptor that is attached to it, if any.
fn receive(receiver: &UnixDatagram) -> Option<(String, Option<OwnedFd>)> {
    let mut text = [0; 4_096];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    let parts = &mut [IoSliceMut::new(&mut text)];
    let length = recvmsg(receiver, parts, &mut rights, RecvFlags::CMSG_CLOEXEC).ok()?.bytes;
    let fds = rights.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(fds) => Some(fds),
        _ => None,
    });
    let fd = fds.flatten().last();
    Some((String::from_utf8_lossy(&text[..length]).into_owned(), fd))
}
