//! Wraps the system calls that the `nix` crate does not provide.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

/// Opens a pidfd for a process (pidfd_open(2)). The descriptor becomes readable when the process ends.
pub fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: the system call takes two integers and touches no memory of ours.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid as libc::pid_t, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just created this descriptor, and no other code has its number.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Returns the allocator's free memory to the kernel. glibc otherwise keeps it for the thread that allocated it.
pub fn release_free_memory() {
    // SAFETY: the function takes an integer, locks the allocator, and touches no memory that is in use.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Waits until a child process has exited, but does not reap it.
pub async fn wait_for_exit(pid: u32) -> io::Result<()> {
    let pidfd = pidfd_open(pid)?;
    // SAFETY: an `OwnedFd` keeps its descriptor open and unchanged until it is dropped.
    let pidfd = unsafe { tokio::io::unix::AsyncFd::register(pidfd) }?;
    pidfd.readable().await.map(drop)
}

/// Takes ownership of a descriptor that was inherited from the parent process.
///
/// Fails when the number is not an open descriptor.
pub fn adopt_fd(number: i32) -> io::Result<OwnedFd> {
    // SAFETY: F_GETFD on an arbitrary number is harmless; it fails with EBADF when it is not open.
    if number < 3 || unsafe { libc::fcntl(number, libc::F_GETFD) } < 0 {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    // SAFETY: the descriptor is open (checked above) and was inherited from the daemon or the service manager. This
    // function is called once per descriptor at the very start, before anything else opens descriptors.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Closes every descriptor above 2 except those in `keep`, so that a child does not keep its parent's sockets alive.
/// Call it only at the very start of a program. A thread with its own descriptor table may also call it as it starts.
pub fn close_all_but<const N: usize>(mut keep: [i32; N]) {
    keep.sort_unstable();
    let close = |from: i32, to: i32| {
        if from <= to {
            // SAFETY: nothing owns the descriptors in the caller's table, because the caller has just started.
            unsafe { libc::close_range(from as u32, to as u32, 0) };
        }
    };
    let mut from = 3;
    for fd in keep {
        close(from, fd - 1);
        from = from.max(fd + 1);
    }
    close(from, i32::MAX);
}

/// A copy of a descriptor that a child process will inherit.
pub fn inheritable(fd: impl AsFd) -> io::Result<OwnedFd> {
    let copy = fd.as_fd().try_clone_to_owned()?;
    fcntl(&copy, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(copy)
}

/// Gives the calling thread a real-time priority (SCHED_FIFO).
pub fn realtime_priority(priority: i32) -> io::Result<()> {
    let param = libc::sched_param { sched_priority: priority };
    // SAFETY: `param` is a valid sched_param that lives across the call; pid 0 is the calling thread.
    match unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &param) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets the calling thread's nice value (-20 to 19).
pub fn nice_thread(nice: i32) -> io::Result<()> {
    // SAFETY: the call has no arguments and returns an integer.
    let tid = unsafe { libc::gettid() };
    // SAFETY: the call takes only integers. On Linux, PRIO_PROCESS with a thread ID affects only that thread.
    match unsafe { libc::setpriority(libc::PRIO_PROCESS, tid as libc::id_t, nice) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Ensures that new threads and child processes do not inherit the calling thread's negative nice value.
pub fn reset_priority_on_fork() -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: `param` is a valid sched_param that lives across the call; pid 0 is the calling thread.
    match unsafe {
        libc::sched_setscheduler(0, libc::sched_getscheduler(0) | libc::SCHED_RESET_ON_FORK, &param)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Raises the priority of this process's autogroup. Outside of cgroups, Linux by default schedules the processes of
/// each session (see setsid(2)) as one autogroup, and a thread's nice value has an effect only within its group.
pub fn raise_autogroup() -> io::Result<()> {
    std::fs::write("/proc/self/autogroup", "-10")
}

/// Disables core dumps, because writing one would keep this process's descriptors open for seconds.
pub fn disable_core_dumps() -> io::Result<()> {
    let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `none` is a valid rlimit that lives across the call.
    if unsafe { libc::setrlimit(libc::RLIMIT_CORE, &none) } != 0 {
        return Err(io::Error::last_os_error());
    }
    nix::sys::prctl::set_dumpable(false)?;
    Ok(())
}

/// Raises the limit of open files to what the kernel allows this process.
pub fn raise_file_limit() -> io::Result<()> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid rlimit that the call fills in.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: `limit` is a valid rlimit that lives across the call.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Resets the settings that a check program must not inherit from the daemon: the priority, the protection from the OOM
/// killer, the raised resource limits and the ignored SIGPIPE. A call fails only if the setting is already stricter.
pub fn reset_inherited_settings() {
    let _ = nice_thread(0);
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    for (resource, value) in [(libc::RLIMIT_NOFILE, 1_024), (libc::RLIMIT_MEMLOCK, 8 << 20)] {
        let limit = libc::rlimit { rlim_cur: value, rlim_max: value };
        // SAFETY: `limit` is a valid rlimit that lives across the call.
        unsafe { libc::setrlimit(resource, &limit) };
    }
    // SAFETY: the default action involves no code of ours.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

/// Returns the maximum number of files that this process may have open.
pub fn file_limit() -> usize {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid rlimit that the call fills in.
    match unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } {
        0 => usize::try_from(limit.rlim_cur).unwrap_or(usize::MAX),
        // If the limit cannot be read, assume the usual default.
        _ => 1_024,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pidfd_becomes_readable_when_child_dies() {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        let mut child =
            std::process::Command::new("/bin/sleep").arg("1000").spawn().expect("sleep exists");
        let fd = pidfd_open(child.id()).unwrap();
        let mut fds = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut fds, PollTimeout::ZERO).unwrap(), 0);
        child.kill().unwrap();
        assert_eq!(poll(&mut fds, PollTimeout::from(5_000u16)).unwrap(), 1);
        child.wait().unwrap();
    }

    #[test]
    fn closed_and_standard_descriptors_are_not_adopted() {
        assert!(adopt_fd(0).is_err());
        assert!(adopt_fd(100_000).is_err());
    }
}
