//! Wraps each system call that the rings and the workers need in a safe function.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;

use holdfast_schema::flow::Addr;

/// A memory mapping, unmapped when dropped.
#[derive(Debug)]
pub(crate) struct Mapping {
    address: NonNull<u8>,
    length: usize,
}

// SAFETY: a mapping belongs to the process, not to a thread. The type itself gives no access to
// the bytes; code that turns its addresses into references is responsible for sharing them safely.
unsafe impl Send for Mapping {}
// SAFETY: as above; `&Mapping` gives addresses only.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Zeroed private memory.
    pub(crate) fn anonymous(length: usize) -> io::Result<Mapping> {
        // SAFETY: a new anonymous mapping touches no existing memory.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        Mapping::checked(address, length)
    }

    /// Maps `fd` at `offset`. The memory is shared with the kernel and faulted in at once.
    pub(crate) fn shared(fd: BorrowedFd<'_>, length: usize, offset: i64) -> io::Result<Mapping> {
        // SAFETY: a new mapping at an address of the kernel's choice touches no existing memory.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_POPULATE,
                fd.as_raw_fd(),
                offset,
            )
        };
        Mapping::checked(address, length)
    }

    fn checked(address: *mut libc::c_void, length: usize) -> io::Result<Mapping> {
        match NonNull::new(address.cast::<u8>()) {
            Some(address) if address.as_ptr().cast() != libc::MAP_FAILED => {
                Ok(Mapping { address, length })
            }
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Asks for huge pages.
    pub(crate) fn advise_huge_pages(&self) -> io::Result<()> {
        // SAFETY: the range is exactly this mapping, and the advice does not change its contents.
        let result = unsafe {
            libc::madvise(self.address.as_ptr().cast(), self.length, libc::MADV_HUGEPAGE)
        };
        check(result).map(drop)
    }

    /// The mapping's length in bytes.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// The address of the mapping's first byte.
    pub(crate) fn address(&self) -> NonNull<u8> {
        self.address
    }

    /// A pointer to `count` values of `T` at `offset`, if they are in bounds and aligned.
    pub(crate) fn at<T>(&self, offset: usize, count: usize) -> Option<NonNull<T>> {
        let end = offset.checked_add(count.checked_mul(size_of::<T>())?)?;
        if end > self.length || !offset.is_multiple_of(align_of::<T>()) {
            return None;
        }
        // SAFETY: `offset` lies inside this mapping, so the sum is inside one allocation.
        let at = unsafe { self.address.add(offset) };
        Some(at.cast())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is exactly what mmap gave, and nothing borrows from a dropped mapping.
        // A failure would only leave it mapped, which is harmless.
        unsafe { libc::munmap(self.address.as_ptr().cast(), self.length) };
    }
}

/// A zeroed buffer followed by an inaccessible page. A system call that overruns the buffer fails with `EFAULT`.
#[derive(Debug)]
pub(super) struct GuardedBuffer {
    mapping: Mapping,
    length: usize,
}

impl GuardedBuffer {
    /// A buffer of at least `length` bytes.
    pub(super) fn new(length: usize) -> io::Result<GuardedBuffer> {
        // SAFETY: the call takes only an integer.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let length = length.next_multiple_of(page);
        let mapping = Mapping::anonymous(length + page)?;
        // SAFETY: the range is the last page of this mapping, to which nothing refers.
        check(unsafe {
            libc::mprotect(mapping.address.add(length).as_ptr().cast(), page, libc::PROT_NONE)
        })?;
        Ok(GuardedBuffer { mapping, length })
    }

    /// All bytes in front of the inaccessible page.
    pub(super) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: these bytes are mapped, initialised and writable, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.mapping.address.as_ptr(), self.length) }
    }
}

/// Turns a C result into an `io::Result`.
pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Wraps the new descriptor that a C call returned.
pub(crate) fn owned(result: libc::c_int) -> io::Result<OwnedFd> {
    let fd = check(result)?;
    // SAFETY: the caller passes the result of a call that creates a descriptor, so it is open and
    // has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// How an XDP program runs on an interface (linux/if_link.h).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum XdpFlags {
    /// In the kernel's network stack, after the driver has received the packet (generic XDP).
    Skb = 1 << 1,
    /// In the driver.
    Driver = 1 << 2,
}

/// Attaches an XDP program to an interface (`BPF_LINK_CREATE`). The program stays attached as long as the returned
/// descriptor, or a duplicate of it, is open.
pub(crate) fn xdp_link(
    program: BorrowedFd<'_>,
    interface: u32,
    flags: XdpFlags,
) -> io::Result<OwnedFd> {
    const BPF_LINK_CREATE: libc::c_int = 28;
    const BPF_XDP: u32 = 37;
    let attributes =
        [program.as_raw_fd().cast_unsigned(), interface, BPF_XDP, flags as u32, 0, 0, 0, 0];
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

/// The interface index of an XDP link, or 0 if the interface is gone (`BPF_OBJ_GET_INFO_BY_FD`).
pub(crate) fn link_interface(link: BorrowedFd<'_>) -> io::Result<u32> {
    const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
    /// The start of `struct bpf_link_info` for XDP: type, ID, program, padding, interface index.
    type Info = [u32; 6];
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
    Ok(info[4])
}

/// CLOCK_MONOTONIC in nanoseconds.
#[must_use]
pub fn monotonic_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec to be written to. CLOCK_MONOTONIC cannot fail (POSIX).
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned()
}

/// Wakes a thread out of [`wait`].
#[derive(Debug)]
pub(crate) struct EventFd(File);

impl EventFd {
    pub(crate) fn new() -> io::Result<EventFd> {
        // SAFETY: the call takes only integers and creates a new descriptor.
        let fd = owned(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) })?;
        Ok(EventFd(fd.into()))
    }

    /// Makes the next (or current) wait return. Never blocks.
    pub(crate) fn signal(&self) {
        use io::Write;
        // The write fails only if the counter is at its limit, and then the event is already signalled.
        let _ = (&self.0).write(&1u64.to_ne_bytes());
    }

    /// Clears the signal.
    pub(crate) fn clear(&self) {
        use io::Read;
        // The read fails if the event is not signalled, and then there is nothing to clear.
        let _ = (&self.0).read(&mut [0; 8]);
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        use std::os::fd::AsFd;
        self.0.as_fd()
    }
}

/// Maximum number of sockets that one thread waits for.
const MAX_SOCKETS: usize = 2;

/// The events that ended a [`wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ready {
    /// One of the sockets can be read.
    pub(crate) socket: bool,
    /// One of the sockets reports an error.
    pub(crate) failed: bool,
    /// Another thread signalled the wake-up event.
    pub(crate) woken: bool,
}

/// Waits until one of the sockets or `wake` is readable, for at most `timeout_ms`.
pub(crate) fn wait<'f>(
    sockets: impl Iterator<Item = BorrowedFd<'f>>,
    wake: BorrowedFd<'_>,
    timeout_ms: i32,
) -> io::Result<Ready> {
    let entry = |fd: i32| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    let mut fds = [entry(-1); MAX_SOCKETS + 1]; // poll() ignores negative descriptors
    fds[0] = entry(wake.as_raw_fd());
    fds[1..].iter_mut().zip(sockets).for_each(|(to, socket)| *to = entry(socket.as_raw_fd()));
    // SAFETY: `fds` is a valid array of `fds.len()` entries for the duration of the call.
    let result =
        check(unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, timeout_ms) });
    let reports = |fd: &libc::pollfd, events: i16| fd.revents & events != 0;
    match result {
        Ok(_) => Ok(Ready {
            socket: fds[1..].iter().any(|fd| reports(fd, libc::POLLIN)),
            failed: fds[1..].iter().any(|fd| reports(fd, libc::POLLERR | libc::POLLNVAL)),
            woken: reports(&fds[0], libc::POLLIN),
        }),
        Err(e) if e.kind() == io::ErrorKind::Interrupted => {
            Ok(Ready { socket: false, failed: false, woken: false })
        }
        Err(e) => Err(e),
    }
}

/// Sets the nice value of the calling thread.
pub(crate) fn set_thread_nice(nice: i32) -> io::Result<()> {
    // SAFETY: the call takes only integers. Thread ID 0 means the calling thread.
    check(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, nice) }).map(drop)
}

/// Sets whether the calling thread preempts others when it wakes. The thread keeps its nice value and any real-time
/// policy that an operator gave it.
pub(crate) fn set_thread_preempts(preempts: bool) -> io::Result<()> {
    if !matches!(thread_policy()?, libc::SCHED_OTHER | libc::SCHED_BATCH) {
        return Ok(());
    }
    set_thread_policy(if preempts { libc::SCHED_OTHER } else { libc::SCHED_BATCH })
}

fn thread_policy() -> io::Result<i32> {
    // SAFETY: the call takes only an integer. Thread ID 0 means the calling thread.
    check(unsafe { libc::sched_getscheduler(0) })
}

fn set_thread_policy(policy: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: `parameters` is valid for the duration of the call.
    check(unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) }).map(drop)
}

/// Removes this process's limit on locked memory.
pub(crate) fn lift_memlock_limit() -> io::Result<()> {
    let all = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: `all` is a valid rlimit for the duration of the call.
    check(unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const all) }).map(drop)
}

/// All addresses of this machine.
pub(crate) fn own_addresses() -> io::Result<Vec<Addr>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: the call writes one pointer to `first`. This function owns that list until it frees the list below.
    check(unsafe { libc::getifaddrs(&raw mut first) })?;
    let (mut all, mut next) = (Vec::new(), first);
    while !next.is_null() {
        // SAFETY: `next` points to a node of the list, and nothing else modifies the list.
        let link = unsafe { &*next };
        next = link.ifa_next;
        if link.ifa_addr.is_null() {
            continue;
        }
        // SAFETY: `ifa_addr` is not null, so it points to a socket address, whose family field gives its type.
        match i32::from(unsafe { (*link.ifa_addr).sa_family }) {
            libc::AF_INET => {
                // SAFETY: the family is AF_INET, and the addresses in the list are aligned for every address type.
                let at = unsafe { &*link.ifa_addr.cast::<libc::sockaddr_in>() };
                all.push(Addr::from_v4_octets(at.sin_addr.s_addr.to_ne_bytes()));
            }
            libc::AF_INET6 => {
                // SAFETY: the family is AF_INET6, and the addresses in the list are aligned for every address type.
                let at = unsafe { &*link.ifa_addr.cast::<libc::sockaddr_in6>() };
                all.push(Addr(at.sin6_addr.s6_addr));
            }
            _ => {}
        }
    }
    // SAFETY: `first` is the list that getifaddrs returned, and no reference into the list remains.
    unsafe { libc::freeifaddrs(first) };
    Ok(all)
}

/// Opens a generic netlink socket. The kernel replies while it receives a request, so the socket need not block.
pub(super) fn generic_netlink_socket() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: the call accesses no memory.
    let fd = unsafe { libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_GENERIC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preemption_setting_preserves_other_scheduling_policies() {
        let after =
            |preempts| set_thread_preempts(preempts).and_then(|()| thread_policy()).unwrap();
        let thread = std::thread::spawn(move || {
            set_thread_policy(libc::SCHED_OTHER).unwrap();
            assert_eq!([after(false), after(true)], [libc::SCHED_BATCH, libc::SCHED_OTHER]);
            set_thread_policy(libc::SCHED_IDLE).unwrap();
            assert_eq!([after(false), after(true)], [libc::SCHED_IDLE; 2]);
        });
        thread.join().unwrap();
    }

    #[test]
    fn monotonic_clock_advances() {
        let before = monotonic_ns();
        assert!(before > 0);
        assert!(monotonic_ns() >= before);
    }

    #[test]
    fn signal_ends_wait_until_cleared() {
        let [first, second, wake] = [0; 3].map(|_| EventFd::new().unwrap());
        let wait =
            |ms| wait([first.as_fd(), second.as_fd()].into_iter(), wake.as_fd(), ms).unwrap();
        let idle = Ready { socket: false, failed: false, woken: false };
        assert_eq!(wait(0), idle);
        wake.signal();
        wake.signal();
        assert_eq!(wait(1_000), Ready { woken: true, ..idle });
        wake.clear();
        assert_eq!(wait(0), idle);
        second.signal();
        assert_eq!(wait(1_000), Ready { socket: true, ..idle });
    }

    #[test]
    fn mapping_rejects_out_of_bounds_and_misaligned_access() {
        let mapping = Mapping::anonymous(4096).unwrap();
        assert!(mapping.at::<u64>(0, 512).is_some());
        assert!(mapping.at::<u64>(8, 512).is_none());
        assert!(mapping.at::<u64>(4, 1).is_none(), "the offset is misaligned");
        assert!(mapping.at::<u64>(usize::MAX - 7, 1).is_none(), "the end offset overflows");
    }
}
