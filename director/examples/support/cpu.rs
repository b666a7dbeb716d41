//! Binds threads to CPUs and measures their CPU time.

use std::fs;

/// Binds a thread to one CPU. If `thread` is 0, the binding applies to the calling thread and to the threads that it
/// starts later. On a machine with one CPU, a call with `thread` 0 does nothing.
pub fn bind(thread: i32, cpu: usize) {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    if cpus < 2 && thread == 0 {
        return;
    }
    // SAFETY: cpu_set_t is plain old data.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: `set` is valid, and the CPU number is below its size.
    unsafe { libc::CPU_SET(cpu, &mut set) };
    // SAFETY: `set` is valid and has the size that is passed.
    let result = unsafe { libc::sched_setaffinity(thread, size_of_val(&set), &raw const set) };
    if result != 0 {
        eprintln!("thread {thread} is not bound to CPU {cpu}: {}", std::io::Error::last_os_error());
    }
}

/// The kernel threads that receive packets on an interface (threaded NAPI).
pub fn napi_threads(interface: &str) -> Vec<i32> {
    let prefix = format!("napi/{interface}-");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse().ok());
    let is_match = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.starts_with(&prefix))
    };
    pids.filter(is_match).collect()
}

/// The threads of this process whose name starts with `prefix`.
pub fn threads(prefix: &str) -> Vec<i32> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let named = |task: &fs::DirEntry| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.starts_with(prefix))
    };
    tasks.filter(named).filter_map(|task| task.file_name().to_str()?.parse().ok()).collect()
}

/// The total CPU time of `threads` in nanoseconds, including softirq work done on their behalf.
pub fn spent_ns(threads: &[i32]) -> u64 {
    let one = |thread: &i32| -> Option<u64> {
        let times = fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?;
        times.split(' ').next()?.parse().ok()
    };
    threads.iter().filter_map(one).sum()
}
