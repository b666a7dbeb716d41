//! Inspects a lab's machines, and assigns their work to processors.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;
use nix::libc::{PRIO_PROCESS, setpriority};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::signal::{Signal, kill};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// The processor for the programs and the received packets of a measured machine.
pub const OWN_CPU: usize = 1;
/// The processor for the synthetic endpoints and all other machines.
pub const SHARED_CPU: usize = 0;

/// The nice value of a director's workers.
const WORKER_NICE: i32 = -10;

/// A machine on a lab's bridge.
#[derive(Clone)]
pub struct Machine {
    /// The name of the machine, and of its port on the bridge.
    pub name: String,
    pub netns: String,
    pub address: Ipv4Addr,
    pub mac: [u8; 6],
}

impl Machine {
    pub fn new(name: &str, netns: &str) -> Result<Machine> {
        let text = run_in(netns, &format!("ip -j address show {DATA_INTERFACE}"))?;
        let link = &serde_json::from_str::<Value>(&text)?[0];
        let field = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let [_, _, mac @ ..] =
            u64::from_str_radix(&field(&link["address"]).replace(':', ""), 16)?.to_be_bytes();
        let address = field(&link["addr_info"][0]["local"]).parse()?;
        Ok(Machine { name: name.to_owned(), netns: netns.to_owned(), address, mac })
    }

    /// The MAC address in its usual notation.
    pub fn mac_text(&self) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(":")
    }

    pub fn run(&self, script: &str) -> Result<()> {
        run_in(&self.netns, script).map(drop)
    }

    pub fn processes(&self) -> Result<Vec<Pid>> {
        let pids = stdout_of(Command::new("ip").args(["netns", "pids", &self.netns]))?;
        pids.lines().map(|pid| Ok(Pid::from_raw(pid.parse()?))).collect()
    }

    /// Kills the machine's programs, and waits for their exit.
    pub fn kill(&self) -> Result<()> {
        until("the programs exit", TIMEOUT, || {
            let processes = self.processes()?;
            for pid in processes.iter() {
                _ = kill(*pid, Signal::SIGKILL);
            }
            Ok(processes.is_empty())
        })
    }

    /// Moves all threads of the machine's programs to one processor.
    pub fn pin(&self, cpu: usize) -> Result<()> {
        self.change_threads(|thread| pin_thread(thread, cpu))
    }

    /// Gives all threads of the machine's programs a worker's priority, so that they keep up on a busy processor.
    pub fn prioritize(&self) -> Result<()> {
        self.change_threads(|thread| set_nice(thread, WORKER_NICE))
    }

    fn change_threads(&self, change: impl Fn(Pid) -> nix::Result<()>) -> Result<()> {
        for pid in self.processes()? {
            for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let thread = Pid::from_raw(task?.file_name().to_string_lossy().parse()?);
                match change(thread) {
                    Err(nix::Error::ESRCH) => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }
}

fn pin_thread(thread: Pid, cpu: usize) -> nix::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu)?;
    sched_setaffinity(thread, &set)
}

fn set_nice(thread: Pid, nice: i32) -> nix::Result<()> {
    // SAFETY: the call takes no pointers.
    let result = unsafe { setpriority(PRIO_PROCESS, thread.as_raw() as u32, nice) };
    nix::Error::result(result).map(drop)
}

/// Runs `work`, and the threads that it starts, with a worker's priority.
pub fn with_priority<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    set_nice(Pid::from_raw(0), WORKER_NICE).context("cannot raise the priority")?;
    let result = work();
    set_nice(Pid::from_raw(0), 0)?;
    result
}

/// Runs `work` in a namespace, on one processor.
pub fn on_processor<T: Send>(
    netns: &str,
    cpu: usize,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    in_netns(netns, || {
        pin_thread(Pid::from_raw(0), cpu).with_context(|| format!("cannot use processor {cpu}"))?;
        work()
    })
}

/// Makes one processor handle the packets that an interface receives. Without this, veth uses the sender's processor.
pub fn steer(netns: &str, interface: &str, cpu: usize) -> Result<()> {
    let files = format!("/sys/class/net/{interface}/queues/rx-*/rps_cpus");
    run_in(netns, &format!("set +f; echo {:x} | tee {files}", 1 << cpu)).map(drop)
}

/// The scheduler's exact run time of these processes, including the packet processing that they have triggered.
pub fn run_time(processes: &[Pid]) -> Result<Duration> {
    let of = |pid: &Pid| clock_getcpuclockid(*pid)?.now().map(Duration::from);
    processes.iter().map(of).sum::<nix::Result<_>>().context("a balancer's program has ended")
}
