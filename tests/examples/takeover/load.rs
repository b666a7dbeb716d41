//! Measures how much processor time is used by processes outside the lab.

use std::fs;
use std::time::Instant;

/// A round of the benchmark is unreliable if processes outside the lab use more than this share of the processor time.
pub const MAX_OTHER_LOAD: f64 = 0.10;

/// A sample of the processor time used so far, in clock ticks.
pub struct Load {
    at: Instant,
    all: u64,
    lab: u64,
}

impl Load {
    pub fn now() -> Load {
        Load { at: Instant::now(), all: all_ticks().unwrap_or(0), lab: lab_ticks() }
    }

    /// The share of all processor time, from 0 to 1, that processes outside the lab have used since this sample.
    pub fn other_load(&self) -> f64 {
        let now = Load::now();
        let other_ticks = (now.all - self.all).saturating_sub(now.lab.saturating_sub(self.lab));
        let cpus = std::thread::available_parallelism().map_or(1, usize::from) as f64;
        // On Linux, a tick is always 10 ms (USER_HZ is 100).
        (other_ticks as f64 / 100.0) / (self.at.elapsed().as_secs_f64() * cpus)
    }
}

/// Ticks used by all processes, plus steal time. Interrupts are excluded, because they belong to no process.
fn all_ticks() -> Option<u64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let numbers: Vec<u64> =
        stat.lines().next()?.split_whitespace().skip(1).filter_map(|n| n.parse().ok()).collect();
    Some(numbers.get(..3)?.iter().sum::<u64>() + numbers.get(7)?)
}

/// Ticks used by this process and by all processes in other network namespaces.
fn lab_ticks() -> u64 {
    let netns = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let (me, here) = (std::process::id().to_string(), netns("self"));
    let Ok(entries) = fs::read_dir("/proc") else { return 0 };
    let pids = entries.flatten().filter_map(|e| e.file_name().into_string().ok());
    let lab_pids = pids.filter(|pid| *pid == me || netns(pid).is_some_and(|ns| Some(ns) != here));
    lab_pids.filter_map(|pid| ticks(&pid)).sum()
}

fn ticks(pid: &str) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may contain any character, so split after the last parenthesis. Fields 14
    // and 15 of the whole line are utime and stime.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    Some(fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?)
}
