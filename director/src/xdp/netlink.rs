//! Makes blocking netlink requests (linux/netlink.h, linux/rtnetlink.h). This crate has no asynchronous runtime.

use std::fs::File;
use std::io::{self, Read, Write};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

const HEADER_LEN: usize = 16;

/// A netlink socket. Its requests always apply to the network namespace in which it was opened.
#[derive(Debug)]
pub(super) struct Netlink(File);

impl Netlink {
    pub(super) fn open(protocol: SockProtocol) -> io::Result<Netlink> {
        // A non-blocking socket suffices, because the kernel queues its reply before the write of the request returns.
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(Netlink(socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?.into()))
    }

    /// Sends a request, and returns the first reply without its header. The result is empty if that reply is an
    /// acknowledgement or the end of a dump.
    pub(super) fn request(&self, kind: u16, flags: i32, body: &[u8]) -> io::Result<Vec<u8>> {
        Ok(self.exchange(kind, flags, body)?.into_iter().skip(HEADER_LEN).collect())
    }

    /// Like [`Netlink::request`], but keeps the header.
    fn exchange(&self, kind: u16, flags: i32, body: &[u8]) -> io::Result<Vec<u8>> {
        let length = ((HEADER_LEN + body.len()) as u32).to_ne_bytes();
        let flags = ((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes();
        (&self.0).write_all(&[&length[..], &kind.to_ne_bytes(), &flags, &[0; 8], body].concat())?;
        let mut reply = [0; 8_192];
        let received = (&self.0).read(&mut reply)?;
        let code = i32::from_ne_bytes(std::array::from_fn(|at| reply[HEADER_LEN + at]));
        match i32::from(u16::from_ne_bytes([reply[4], reply[5]])) {
            libc::NLMSG_ERROR | libc::NLMSG_DONE if code == 0 => Ok(Vec::new()),
            libc::NLMSG_ERROR | libc::NLMSG_DONE => Err(io::Error::from_raw_os_error(-code)),
            _ => Ok(reply[..received].to_vec()),
        }
    }
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns the first `N` bytes of the attribute `wanted`. `at` is the offset of the first attribute in `reply`.
pub(super) fn find_attribute<const N: usize>(
    reply: &[u8],
    mut at: usize,
    wanted: u16,
) -> io::Result<[u8; N]> {
    while let Some(&[a, b, c, d]) = reply.get(at..at + 4) {
        let length = usize::from(u16::from_ne_bytes([a, b])).max(4);
        if u16::from_ne_bytes([c, d]) == wanted
            && let Some(value) = reply.get(at + 4..at + length).and_then(<[u8]>::first_chunk)
        {
            return Ok(*value);
        }
        at += length.next_multiple_of(4);
    }
    Err(io::ErrorKind::Unsupported.into())
}

/// The qdisc `clsact`, and its two lists of filters.
const CLSACT: u32 = 0xffff_fff1;
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;

fn tc_request(
    kind: u16,
    flags: i32,
    (index, parent): (u32, u32),
    attributes: &[u8],
) -> io::Result<Vec<u8>> {
    let message = [0, index, 0, parent, 0].map(u32::to_ne_bytes);
    Netlink::open(SockProtocol::NetlinkRoute)?.exchange(
        kind,
        flags,
        &[message.as_flattened(), attributes].concat(),
    )
}

/// Dumps a list of tc filters. Only the dump's first reply is read, so a long list is truncated.
fn filters(index: u32, list: u32) -> io::Result<Vec<u8>> {
    tc_request(libc::RTM_GETTFILTER, libc::NLM_F_DUMP, (index, list), &[])
}

/// Whether an interface's ingress or egress has a BPF filter with this name. Only the start of a long filter list is searched.
pub(crate) fn has_filter(index: u32, name: &str, is_egress: bool) -> io::Result<bool> {
    Ok(filters(index, if is_egress { EGRESS } else { INGRESS })?
        .windows(name.len())
        .any(|bytes| bytes == name.as_bytes()))
}

/// The handles of the filters at the start of an interface's egress list.
pub(crate) fn egress_filter_handles(index: u32) -> io::Result<Vec<u32>> {
    const HANDLE_OFFSET: usize = HEADER_LEN + 8;
    let dump = filters(index, EGRESS)?;
    let word = |at: usize| dump.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes);
    let mut handles = Vec::new();
    let mut at = 0;
    while let Some(length) = word(at)
        && let Some(handle) = word(at + HANDLE_OFFSET)
    {
        handles.push(handle);
        at += (length as usize).max(HEADER_LEN).next_multiple_of(4);
    }
    // A message with the handle 0 describes a priority, and not a filter.
    handles.retain(|handle| *handle != 0);
    Ok(handles)
}

/// Removes an interface's qdisc `clsact` unless it has filters.
pub(crate) fn remove_unused_clsact(index: u32) -> io::Result<()> {
    if filters(index, INGRESS)?.is_empty() && filters(index, EGRESS)?.is_empty() {
        let kind = attribute(libc::TCA_KIND, b"clsact\0");
        tc_request(libc::RTM_DELQDISC, libc::NLM_F_ACK, (index, CLSACT), &kind)?;
    }
    Ok(())
}
