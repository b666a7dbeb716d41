//! A minimal service manager. Like systemd (`FDSTORE=1`), it stores a daemon's descriptors for the next process, and
//! closes them when the service ends.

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

/// Sets `LISTEN_PID` as systemd would, in a shell that then executes the daemon.
const BECOME: &str = "LISTEN_PID=$$ exec \"$@\"";

/// Stores the descriptors of one service.
pub struct Manager {
    socket: PathBuf,
    kept: Arc<Mutex<BTreeMap<String, OwnedFd>>>,
}

impl Manager {
    /// Listens at this socket until it is removed.
    pub fn start(socket: &Path) -> Result<Manager> {
        let from = UnixDatagram::bind(socket)?;
        from.set_read_timeout(Some(Duration::from_millis(500)))?;
        let kept = Arc::new(Mutex::new(BTreeMap::new()));
        let (there, store) = (socket.to_owned(), kept.clone());
        std::thread::spawn(move || {
            while there.exists() {
                let Some((text, fd)) = receive(&from) else { continue };
                let has = |line: &str| text.lines().any(|l| l == line);
                let Some(name) = text.lines().find_map(|l| l.strip_prefix("FDNAME=")) else {
                    continue;
                };
                let mut store = store.lock().expect("no panic");
                match fd {
                    Some(fd) if has("FDSTORE=1") => drop(store.insert(name.to_owned(), fd)),
                    _ if has("FDSTOREREMOVE=1") => drop(store.remove(name)),
                    _ => {}
                }
            }
        });
        Ok(Manager { socket: socket.to_owned(), kept })
    }

    /// The names of the stored descriptors.
    pub fn keeps(&self) -> Vec<String> {
        self.kept.lock().expect("no panic").keys().cloned().collect()
    }

    /// The command that starts a daemon in a namespace and passes it the stored descriptors.
    pub fn command(&self, netns: &str, daemon: &[&str]) -> Result<Command> {
        let kept = self.kept.lock().expect("no panic");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", netns, "sh", "-c", BECOME, "manager"]).args(daemon);
        command.env("NOTIFY_SOCKET", &self.socket);
        command.env("LISTEN_FDS", kept.len().to_string());
        command.env("LISTEN_FDNAMES", kept.keys().cloned().collect::<Vec<_>>().join(":"));
        let mappings = (3..)
            .zip(kept.values())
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

/// One message, with a descriptor if it has one.
fn receive(from: &UnixDatagram) -> Option<(String, Option<OwnedFd>)> {
    let mut text = [0; 4_096];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    let parts = &mut [IoSliceMut::new(&mut text)];
    let length = recvmsg(from, parts, &mut rights, RecvFlags::CMSG_CLOEXEC).ok()?.bytes;
    let fds = rights.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(fds) => Some(fds),
        _ => None,
    });
    let fd = fds.flatten().last();
    Some((String::from_utf8_lossy(&text[..length]).into_owned(), fd))
}
