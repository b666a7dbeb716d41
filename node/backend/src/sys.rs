//! Wraps the system calls that our libraries lack: BPF links, the network namespace cookie and NIC features.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const OBJECT_PIN: libc::c_int = 6;
const OBJECT_GET: libc::c_int = 7;
const OBJECT_INFO: libc::c_int = 15;
const PROGRAM_QUERY: libc::c_int = 16;
const LINK_CREATE: libc::c_int = 28;
const LINK_UPDATE: libc::c_int = 29;
const LINK_DETACH: libc::c_int = 34;
/// `BPF_F_BEFORE`. If the request does not refer to another program, the new program runs first.
const BEFORE: u32 = 1 << 3;
/// The kernel's limit on the number of programs at one tcx hook.
const MAX_TCX_PROGRAMS: usize = 64;

/// The `bpf_attr` for pinning an object and for opening a pinned object.
#[repr(C)]
struct Pin {
    path: u64,
    fd: u32,
    flags: u32,
}

/// The `bpf_attr` for requesting information about an object.
#[repr(C)]
struct InfoRequest {
    fd: u32,
    length: u32,
    info: u64,
}

/// `bpf_attr` for listing attached programs. The kernel writes `attach_flags`, `count` and `revision`.
#[repr(C)]
#[derive(Default)]
struct Query {
    interface: u32,
    attach_type: u32,
    query_flags: u32,
    attach_flags: u32,
    programs: u64,
    count: u32,
    padding: u32,
    unused_lists: [u64; 3],
    revision: u64,
}

/// `bpf_link_info` of a link to a cgroup. All kinds of link share the first three fields.
#[repr(C)]
#[derive(Default)]
struct LinkInfo {
    kind: u32,
    id: u32,
    program: u32,
    padding: u32,
    cgroup: u64,
    attach_type: u32,
    trailing_padding: u32,
}

/// Makes the `bpf` system call. `T` must be the fully initialised prefix of `bpf_attr` for this command, and every
/// pointer in it must stay valid during the call.
fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel reads `size_of::<T>()` bytes, and the caller guarantees that the pointers in them are valid.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>())
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as libc::c_int) }
}

fn owned(fd: libc::c_int) -> OwnedFd {
    // SAFETY: callers pass only a descriptor that a successful system call has just created, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

fn fd_number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)
}

/// Attaches a program to a cgroup. The program stays attached while any reference to the returned link exists.
pub fn link(
    program: BorrowedFd<'_>,
    cgroup: BorrowedFd<'_>,
    attach_type: u32,
) -> io::Result<OwnedFd> {
    bpf(LINK_CREATE, &[fd_number(program), fd_number(cgroup), attach_type, 0]).map(owned)
}

/// Atomically replaces the program of a link.
pub fn update_link(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    bpf(LINK_UPDATE, &[fd_number(link), fd_number(program), 0, 0]).map(drop)
}

/// Attaches a program to a tcx hook of an interface, ahead of all other programs at that hook.
pub fn link_first(
    program: BorrowedFd<'_>,
    interface: u32,
    attach_type: u32,
) -> io::Result<OwnedFd> {
    bpf(LINK_CREATE, &[fd_number(program), interface, attach_type, BEFORE]).map(owned)
}

/// Detaches a link's program immediately. Removing only the pin would detach the program after a delay.
pub fn detach_link(link: BorrowedFd<'_>) -> io::Result<()> {
    bpf(LINK_DETACH, &fd_number(link)).map(drop)
}

/// Returns the IDs of the programs at a tcx hook, in the order in which they run. The equivalent query in the `aya`
/// crate is not used, because it also opens each program and therefore needs `CAP_SYS_ADMIN`.
pub fn tcx_programs(interface: u32, attach_type: u32) -> io::Result<Vec<u32>> {
    let mut ids = vec![0u32; MAX_TCX_PROGRAMS];
    let (programs, count) = (ids.as_mut_ptr() as u64, ids.len() as u32);
    let mut query = Query { interface, attach_type, programs, count, ..Query::default() };
    // SAFETY: the kernel writes only to `query` and to at most `count` elements of `ids`; both outlive the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, PROGRAM_QUERY, &raw mut query, size_of::<Query>()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    ids.truncate(query.count as usize);
    Ok(ids)
}

/// The ID (inode number) of the cgroup that a link is attached to, or 0 if the cgroup no longer exists.
pub fn cgroup_of(link: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(link_info(link)?.cgroup)
}

/// The ID of a link's program.
pub fn program_of(link: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(link_info(link)?.program)
}

fn link_info(link: BorrowedFd<'_>) -> io::Result<LinkInfo> {
    let mut info = LinkInfo::default();
    let request = InfoRequest {
        fd: fd_number(link),
        length: size_of::<LinkInfo>() as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };
    bpf(OBJECT_INFO, &request)?;
    Ok(info)
}

/// Pins an object at a path in bpffs.
pub fn pin(object: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = c_path(path)?;
    let request = Pin { path: path.as_ptr() as u64, fd: fd_number(object), flags: 0 };
    bpf(OBJECT_PIN, &request).map(drop)
}

/// Opens a pinned object.
pub fn open_pinned(path: &Path) -> io::Result<OwnedFd> {
    let path = c_path(path)?;
    bpf(OBJECT_GET, &Pin { path: path.as_ptr() as u64, fd: 0, flags: 0 }).map(owned)
}

/// Returns the cookie (the unique ID) of this process's network namespace, or `None` on kernels before Linux 5.14.
pub fn netns_cookie() -> io::Result<Option<u64>> {
    const SO_NETNS_COOKIE: libc::c_int = 71;
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    let (mut cookie, mut length) = (0u64, size_of::<u64>() as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes to `cookie`, which outlives the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if result == 0 {
        return Ok(Some(cookie));
    }
    let error = io::Error::last_os_error();
    if error.raw_os_error() == Some(libc::ENOPROTOOPT) { Ok(None) } else { Err(error) }
}

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const GET_STRINGS: u32 = 0x1b;
const GET_SIZE: u32 = 0x37;
const GET_FEATURES: u32 = 0x3a;
/// The ID of the ethtool string set that contains the feature names.
const FEATURES: u32 = 4;
const NAME_BYTES: usize = 32;
/// An upper limit on the number of features, well above what Linux has.
const MAX_FEATURES: u32 = 1024;

/// Makes one ethtool request. `buffer` must be as long as the request header at its start declares.
fn ethtool(socket: &OwnedFd, interface: &str, buffer: &mut [u32]) -> io::Result<()> {
    // SAFETY: `ifreq` is plain old data, for which all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if interface.len() >= libc::IFNAMSIZ {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_data = buffer.as_mut_ptr().cast();
    // SAFETY: the request is a valid `ifreq`, and `buffer` outlives the call and has room for the kernel's reply.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL as _, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The names of an interface's enabled features, as `ethtool -k` shows them.
pub fn features(interface: &str) -> io::Result<Vec<String>> {
    // SAFETY: `socket` takes only integer arguments and accesses no memory of ours.
    let socket = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) };
    if socket < 0 {
        return Err(io::Error::last_os_error());
    }
    let socket = owned(socket);
    // The request's words are: command, reserved, mask of string sets (64 bits), and room for the size.
    let mut size = [GET_SIZE, 0, 1 << FEATURES, 0, 0];
    ethtool(&socket, interface, &mut size)?;
    let count = size[4].min(MAX_FEATURES);
    // The request's words are: command, string set, count, and room for the names.
    let mut names = vec![0; 3 + count as usize * NAME_BYTES / 4];
    names[..3].copy_from_slice(&[GET_STRINGS, FEATURES, count]);
    ethtool(&socket, interface, &mut names)?;
    // The request's words are: command, number of blocks, and four words per block (available, requested, active, never
    // changed).
    let blocks = count.div_ceil(32);
    let mut bits = vec![0; 2 + blocks as usize * 4];
    bits[..2].copy_from_slice(&[GET_FEATURES, blocks]);
    ethtool(&socket, interface, &mut bits)?;
    let bytes: Vec<u8> = names[3..].iter().flat_map(|word| word.to_ne_bytes()).collect();
    let is_on = |at: usize| bits[2 + at / 32 * 4 + 2] & 1 << (at % 32) != 0;
    let on = bytes.as_chunks::<NAME_BYTES>().0.iter().enumerate().filter(|(at, _)| is_on(*at));
    Ok(on
        .map(|(_, name)| {
            String::from_utf8_lossy(name.split(|b| *b == 0).next().unwrap_or_default()).into_owned()
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enabled_features_are_listed_by_name() {
        // The loopback device always receives merged packets, so scatter-gather is always on.
        let on = features("lo").unwrap();
        assert!(on.iter().any(|name| name == "tx-scatter-gather"), "{on:?}");
        assert!(!on.iter().any(|name| name == "rx-udp-gro-forwarding"), "{on:?}");
        assert!(features("no-such-card").is_err());
    }
}
