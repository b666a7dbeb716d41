//! Lets one file descriptor keep a changing set of other descriptors open.
//!
//! The descriptors are stored in an unread message on a Unix socket. A process that holds the socket, such as the guard
//! or systemd, thereby keeps the programs attached to all interfaces, including those that appear later.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

use super::sys;

/// The maximum number of descriptors that the kernel passes in one message.
const MAX_DESCRIPTORS: usize = 253;

#[derive(Debug)]
pub(crate) struct Keeper {
    sender: UnixStream,
    holder: OwnedFd,
}

fn receive(holder: &OwnedFd) -> io::Result<Vec<OwnedFd>> {
    let (mut byte, mut space) = ([0], nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]));
    let (mut data, flags) =
        ([IoSliceMut::new(&mut byte)], MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC);
    match recvmsg::<()>(holder.as_raw_fd(), &mut data, Some(&mut space), flags)?.cmsgs()?.next() {
        Some(ControlMessageOwned::ScmRights(fds)) => fds.into_iter().map(sys::owned).collect(),
        _ => Ok(Vec::new()),
    }
}

impl Keeper {
    pub(crate) fn new() -> io::Result<Keeper> {
        let (sender, holder) = UnixStream::pair()?;
        let keeper = Keeper { sender, holder: holder.into() };
        keeper.send(&[])?;
        Ok(keeper)
    }

    fn send(&self, fds: &[RawFd]) -> io::Result<usize> {
        let (data, rights) = ([IoSlice::new(&[0])], [ControlMessage::ScmRights(fds)]);
        Ok(sendmsg::<()>(self.sender.as_raw_fd(), &data, &rights, MsgFlags::empty(), None)?)
    }

    /// Replaces the descriptors.
    pub(crate) fn set<'f>(&self, fds: impl Iterator<Item = BorrowedFd<'f>>) -> io::Result<()> {
        self.send(&Vec::from_iter(fds.map(|fd| fd.as_raw_fd())))?;
        receive(&self.holder).map(drop)
    }

    /// Duplicates the socket that keeps the stored descriptors open.
    pub(crate) fn holder(&self) -> io::Result<OwnedFd> {
        self.holder.try_clone()
    }

    /// Receives the descriptors that a previous process has stored in the socket `holder`.
    pub(crate) fn unpack(holder: OwnedFd) -> Vec<OwnedFd> {
        receive(&holder).unwrap_or_default()
    }
}
