//! Wraps each system call that the rings and the workers need in a safe function.

pub(crate) mod link;
mod mapping;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use holdfast_schema::flow::Addr;

pub(crate) use mapping::{GuardedBuffer, Mapping};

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

pub(crate) fn set_option<T>(
    socket: BorrowedFd<'_>,
    level: libc::c_int,
    option: libc::c_int,
    value: &T,
) -> io::Result<()> {
    let value = std::ptr::from_ref(value).cast();
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: `value` is valid for reads of its size for the duration of the call.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, length) }).map(drop)
}

/// Reads a socket option of type `T`.
///
/// # Safety
/// `T` must be plain old data for which all zeroes is a valid value.
pub(crate) unsafe fn option<T>(
    socket: BorrowedFd<'_>,
    level: libc::c_int,
    option: libc::c_int,
) -> io::Result<T> {
    // SAFETY: the caller guarantees that all zeroes is a valid `T`.
    let mut value: T = unsafe { std::mem::zeroed() };
    let mut length = size_of::<T>() as libc::socklen_t;
    // SAFETY: `value` and `length` are valid for writes for the duration of the call.
    check(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw mut value).cast(),
            &raw mut length,
        )
    })?;
    if length as usize == size_of::<T>() {
        Ok(value)
    } else {
        Err(io::Error::other("the kernel is too old: it returned a shorter structure"))
    }
}

/// Binds a socket to `address`, a `struct sockaddr` of the socket's family.
pub(crate) fn bind<T>(socket: BorrowedFd<'_>, address: &T) -> io::Result<()> {
    let address = std::ptr::from_ref(address).cast();
    // SAFETY: `address` is valid for reads of its size for the duration of the call.
    check(unsafe { libc::bind(socket.as_raw_fd(), address, size_of::<T>() as libc::socklen_t) })
        .map(drop)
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
///
/// `fds` is memory that successive calls reuse. `other` is a further socket, whose errors are ignored, because its owner
/// may have closed it.
pub(crate) fn wait<'f>(
    fds: &mut Vec<libc::pollfd>,
    sockets: impl Iterator<Item = BorrowedFd<'f>>,
    other: Option<RawFd>,
    wake: BorrowedFd<'_>,
    timeout_ms: i32,
) -> io::Result<Ready> {
    let entry = |fd: i32| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    fds.clear();
    fds.extend([wake.as_raw_fd(), other.unwrap_or(-1)].map(entry));
    fds.extend(sockets.map(|socket| entry(socket.as_raw_fd())));
    // SAFETY: `fds` is a valid array of `fds.len()` entries for the duration of the call.
    let result =
        check(unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, timeout_ms) });
    let reports = |fd: &libc::pollfd, events: i16| fd.revents & events != 0;
    match result {
        Ok(_) => Ok(Ready {
            socket: fds[1..].iter().any(|fd| reports(fd, libc::POLLIN)),
            failed: fds[2..].iter().any(|fd| reports(fd, libc::POLLERR | libc::POLLNVAL)),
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
        let [first, second, other, wake] = [0; 4].map(|_| EventFd::new().unwrap());
        let wait = |ms| {
            let sockets = [first.as_fd(), second.as_fd()].into_iter();
            wait(&mut Vec::new(), sockets, Some(other.as_fd().as_raw_fd()), wake.as_fd(), ms)
                .unwrap()
        };
        let idle = Ready { socket: false, failed: false, woken: false };
        assert_eq!(wait(0), idle);
        wake.signal();
        wake.signal();
        assert_eq!(wait(1_000), Ready { woken: true, ..idle });
        wake.clear();
        assert_eq!(wait(0), idle);
        for socket in [&second, &other] {
            socket.signal();
            assert_eq!(wait(1_000), Ready { socket: true, ..idle });
            socket.clear();
        }
    }
}
