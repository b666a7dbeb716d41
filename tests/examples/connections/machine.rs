//! Inspects a lab's machines, and assigns their work to processors.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::signal::{Signal, kill};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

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
        for pid in self.processes()? {
            for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let thread = Pid::from_raw(task?.file_name().to_string_lossy().parse()?);
                match pin_thread(thread, cpu) {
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
