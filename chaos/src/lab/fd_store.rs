//! Implements a file descriptor store for a lab's daemons, like systemd's (`FDSTORE=1`). While this program runs, the
//! store preserves a daemon's shared memory across restarts. It keeps only regular files and memory files, because the
//! next daemon reopens the descriptors through `/proc`, which does not work for a device.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IoSliceMut};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

/// The interval at which the listening thread checks whether the lab still exists.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An upper bound on the length of a daemon's message.
const MAX_MESSAGE_LEN: usize = 4_096;

/// A descriptor that a daemon has handed over.
struct StoredFd(RawFd);

impl Drop for StoredFd {
    fn drop(&mut self) {
        // A failure to close cannot be handled.
        let _ = nix::unistd::close(self.0);
    }
}

/// The stored descriptors, keyed first by the path of the notification socket and then by descriptor name.
static STORED: LazyLock<Mutex<BTreeMap<PathBuf, BTreeMap<String, StoredFd>>>> =
    LazyLock::new(Mutex::default);

fn with_store<T>(
    socket: &Path,
    work: impl FnOnce(&mut BTreeMap<String, StoredFd>) -> T,
) -> Option<T> {
    let mut all = STORED.lock().unwrap_or_else(PoisonError::into_inner);
    all.get_mut(socket).map(work)
}

/// Starts listening for the daemon's messages on `socket`, until the socket's directory is removed.
pub fn listen(socket: &Path) -> Result<()> {
    let known = {
        let mut all = STORED.lock().unwrap_or_else(PoisonError::into_inner);
        all.contains_key(socket) || all.insert(socket.to_owned(), BTreeMap::new()).is_some()
    };
    if known {
        return Ok(());
    }
    std::fs::remove_file(socket).ok();
    let from = UnixDatagram::bind(socket)
        .with_context(|| format!("cannot bind the notification socket {}", socket.display()))?;
    from.set_read_timeout(Some(POLL_INTERVAL))?;
    let socket = socket.to_owned();
    std::thread::Builder::new().name("keeper".into()).spawn(move || {
        while socket.exists() {
            if let Some((text, fd)) = receive(&from) {
                with_store(&socket, |fds| handle_message(fds, &text, fd));
            }
        }
        STORED.lock().unwrap_or_else(PoisonError::into_inner).remove(&socket);
    })?;
    Ok(())
}

/// Drops the stored descriptors, which simulates a power loss.
pub fn clear(socket: &Path) {
    with_store(socket, BTreeMap::clear);
}

/// Receives one message, together with its descriptor if it carries one.
fn receive(from: &UnixDatagram) -> Option<(String, Option<StoredFd>)> {
    let mut text = [0; MAX_MESSAGE_LEN];
    let mut space = nix::cmsg_space!(RawFd);
    let mut parts = [IoSliceMut::new(&mut text)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = match recvmsg::<()>(from.as_raw_fd(), &mut parts, Some(&mut space), flags) {
        Ok(message) => message,
        Err(error) => {
            if std::io::Error::from(error).kind() != ErrorKind::WouldBlock {
                std::thread::sleep(POLL_INTERVAL);
            }
            return None;
        }
    };
    let fds = message.cmsgs().ok()?.filter_map(|part| match part {
        ControlMessageOwned::ScmRights(fds) => Some(fds),
        _ => None,
    });
    let fd = fds.flatten().map(StoredFd).last();
    let length = message.bytes;
    Some((String::from_utf8_lossy(&text[..length]).into_owned(), fd))
}

fn handle_message(fds: &mut BTreeMap<String, StoredFd>, text: &str, fd: Option<StoredFd>) {
    let has = |line: &str| text.lines().any(|l| l == line);
    let Some(name) = text.lines().find_map(|l| l.strip_prefix("FDNAME=")) else { return };
    if has("FDSTOREREMOVE=1") {
        fds.remove(name);
    } else if let Some(fd) = fd.filter(|fd| has("FDSTORE=1") && is_file(fd.0)) {
        fds.insert(name.to_owned(), fd);
    }
}

/// Whether a descriptor refers to a regular file or a memory file.
fn is_file(fd: RawFd) -> bool {
    std::fs::metadata(format!("/proc/self/fd/{fd}")).is_ok_and(|metadata| metadata.is_file())
}

/// The command prefix and environment that pass the stored descriptors to a new daemon.
pub fn restore_command(socket: &Path) -> (Vec<String>, Vec<(String, String)>) {
    let mut env = vec![("NOTIFY_SOCKET".to_owned(), socket.display().to_string())];
    let fds = with_store(socket, |fds| {
        fds.iter().map(|(name, fd)| (name.clone(), fd.0)).collect::<Vec<_>>()
    });
    let fds = fds.unwrap_or_default();
    if fds.is_empty() {
        return (Vec::new(), env);
    }
    // The shell keeps its PID across the exec, and opens the descriptors in numerical order.
    let (own_pid, mut script) = (std::process::id(), String::new());
    for (number, (_, fd)) in (3..).zip(&fds) {
        script += &format!("exec {number}<>/proc/{own_pid}/fd/{fd}; ");
    }
    script += "export LISTEN_PID=$$; exec \"$@\"";
    let names: Vec<_> = fds.iter().map(|(name, _)| name.as_str()).collect();
    env.push(("LISTEN_FDS".to_owned(), fds.len().to_string()));
    env.push(("LISTEN_FDNAMES".to_owned(), names.join(":")));
    (["sh", "-c", &script, "keeper"].map(str::to_owned).to_vec(), env)
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Write};
    use std::process::Command;
    use std::time::Instant;

    use nix::sys::socket::{ControlMessage, sendmsg};

    use super::*;

    fn send(socket: &Path, text: &str, fds: &[RawFd]) {
        let to = UnixDatagram::unbound().unwrap();
        to.connect(socket).unwrap();
        let parts = [IoSlice::new(text.as_bytes())];
        let rights = [ControlMessage::ScmRights(fds)];
        let rights = if fds.is_empty() { &rights[..0] } else { &rights };
        sendmsg::<()>(to.as_raw_fd(), &parts, rights, MsgFlags::empty(), None).unwrap();
    }

    /// Waits until descriptors are stored (`count` is 1) or none are stored (`count` is 0). Then returns the result of
    /// `restore_command`.
    fn wait_for_stored(socket: &Path, count: usize) -> (Vec<String>, Vec<(String, String)>) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let (prefix, env) = restore_command(socket);
            if env.iter().filter(|(name, _)| name == "LISTEN_FDS").count() == count {
                return (prefix, env);
            }
            assert!(Instant::now() < deadline, "{env:?}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn stored_descriptor_is_passed_to_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("notify.sock");
        listen(&socket).unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"remembered").unwrap();
        send(&socket, "READY=1\n", &[]);
        send(&socket, "FDSTORE=1\nFDNAME=sessions\n", &[file.as_raw_fd()]);
        let (prefix, env) = wait_for_stored(&socket, 1);
        let show = "test $LISTEN_PID = $$ && echo $LISTEN_FDNAMES && cat /proc/self/fd/3";
        let (program, rest) = prefix.split_first().unwrap();
        let next = Command::new(program).args(rest).args(["sh", "-c", show]).envs(env).output();
        assert_eq!(String::from_utf8(next.unwrap().stdout).unwrap(), "sessions\nremembered");
        send(&socket, "FDSTOREREMOVE=1\nFDNAME=sessions\n", &[]);
        assert!(wait_for_stored(&socket, 0).0.is_empty());
        send(&socket, "FDSTORE=1\nFDNAME=sessions\n", &[file.as_raw_fd()]);
        wait_for_stored(&socket, 1);
        clear(&socket);
        assert!(restore_command(&socket).0.is_empty());
    }
}
