//! Creates and updates the BPF links that keep a program attached.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use super::{check, owned};

const BPF_TCX_INGRESS: u32 = 46;
const BPF_TCX_EGRESS: u32 = 47;

fn tcx_hook(is_egress: bool) -> u32 {
    if is_egress { BPF_TCX_EGRESS } else { BPF_TCX_INGRESS }
}

/// Attaches an XDP program to an interface in native (driver) mode.
pub(crate) fn xdp_link(program: BorrowedFd<'_>, interface: u32) -> io::Result<OwnedFd> {
    const BPF_XDP: u32 = 37;
    const XDP_FLAGS_DRV_MODE: u32 = 1 << 2;
    create(program, interface, BPF_XDP, XDP_FLAGS_DRV_MODE)
}

/// Attaches a program to an interface's tc hook, ahead of all other programs. Fails with `EINVAL` before Linux
/// 6.6.
pub(crate) fn tcx_link(
    program: BorrowedFd<'_>,
    interface: u32,
    is_egress: bool,
) -> io::Result<OwnedFd> {
    const BPF_F_BEFORE: u32 = 1 << 3;
    create(program, interface, tcx_hook(is_egress), BPF_F_BEFORE)
}

/// The IDs of an interface's tcx programs, in the order in which they run. Fails with `EINVAL` before Linux 6.6.
pub(crate) fn tcx_programs(interface: u32, is_egress: bool) -> io::Result<Vec<u32>> {
    const BPF_PROG_QUERY: libc::c_int = 16;
    const MAX_PROGRAMS: usize = 64;
    const COUNT: usize = 6;
    let mut ids = vec![0; MAX_PROGRAMS];
    let address: [u32; 2] = zerocopy::transmute!(ids.as_mut_ptr().expose_provenance() as u64);
    let mut attributes = [0; 16];
    attributes[..2].copy_from_slice(&[interface, tcx_hook(is_egress)]);
    attributes[4..6].copy_from_slice(&address);
    attributes[COUNT] = MAX_PROGRAMS as u32;
    // SAFETY: the attributes have the layout that this command expects. The kernel writes only to them and to `ids`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_QUERY,
            attributes.as_mut_ptr(),
            size_of_val(&attributes),
        )
    };
    check(result as libc::c_int)?;
    ids.truncate(attributes[COUNT] as usize);
    Ok(ids)
}

/// Detaches a link at tcx ingress if another program runs before it, and returns whether it did so.
pub(crate) fn detach_if_overtaken(link: BorrowedFd<'_>) -> io::Result<bool> {
    const BPF_LINK_TYPE_TCX: u32 = 11;
    const BPF_LINK_DETACH: libc::c_int = 34;
    let [BPF_LINK_TYPE_TCX, _, program, _, interface, BPF_TCX_INGRESS] = link_info(link)? else {
        return Ok(false);
    };
    if tcx_programs(interface, false)?.first().is_none_or(|first| *first == program) {
        return Ok(false);
    }
    let attributes = [link.as_raw_fd().cast_unsigned(), 0];
    // SAFETY: the attributes have the layout that this command expects, and they outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_LINK_DETACH, attributes.as_ptr(), size_of_val(&attributes))
    };
    check(result as libc::c_int).map(|_| true)
}

/// The program stays attached as long as the returned descriptor, or a duplicate of it, is open.
fn create(program: BorrowedFd<'_>, interface: u32, hook: u32, flags: u32) -> io::Result<OwnedFd> {
    const BPF_LINK_CREATE: libc::c_int = 28;
    let attributes = [program.as_raw_fd().cast_unsigned(), interface, hook, flags, 0, 0, 0, 0];
    // SAFETY: the attributes have the layout that this command expects, and they outlive the call. The call creates a
    // new descriptor.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_LINK_CREATE, attributes.as_ptr(), size_of_val(&attributes))
    };
    owned(result as libc::c_int)
}

/// Atomically replaces the program of a link, so that no packet is missed (`BPF_LINK_UPDATE`).
pub(crate) fn replace_program(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    const BPF_LINK_UPDATE: libc::c_int = 29;
    let attributes = [link.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned(), 0, 0];
    // SAFETY: the attributes have the layout that this command expects, and they outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_LINK_UPDATE, attributes.as_ptr(), size_of_val(&attributes))
    };
    check(result as libc::c_int).map(drop)
}

/// The interface index of an XDP or tcx link, or 0 if the interface is gone.
pub(crate) fn link_interface(link: BorrowedFd<'_>) -> io::Result<u32> {
    link_info(link).map(|info| info[4])
}

/// The start of `struct bpf_link_info` for XDP and tcx: type, ID, program, padding, interface index, tcx hook.
type Info = [u32; 6];

fn link_info(link: BorrowedFd<'_>) -> io::Result<Info> {
    const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
    let mut info: Info = [0; 6];
    #[repr(C)]
    struct Attributes {
        fd: u32,
        length: u32,
        info: u64,
    }
    let attributes = Attributes {
        fd: link.as_raw_fd().cast_unsigned(),
        length: size_of::<Info>() as u32,
        info: (&raw mut info).expose_provenance() as u64,
    };
    // SAFETY: the kernel reads the attributes and writes at most `length` bytes to `info`; both outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_OBJ_GET_INFO_BY_FD,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    check(result as libc::c_int)?;
    Ok(info)
}
