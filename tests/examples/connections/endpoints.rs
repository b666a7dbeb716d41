//! Drives synthetic clients and backends, which cost so little that one processor can overload a balancer on another.

use std::process::Command;
use std::time::{Duration, Instant};

use aya::maps::Array;
use aya::programs::{SchedClassifier, TcAttachType, tc};
use aya::{Ebpf, TestRun, TestRunOptions};
use etherparse::PacketBuilder;
use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;

use crate::machine::{on_processor, steer};
use crate::testbed::{PORT, Setup, Testbed};

/// The processor for the programs and the received packets of the measured machine.
const OWN_CPU: usize = 1;
/// The processor for the endpoints and all other machines.
const SHARED_CPU: usize = 0;

const CLIENT_MAC: [u8; 6] = [2, 0, 10, 94, 0, 0];
const LARGEST_BATCH: u32 = 32;
const PAUSE: Duration = Duration::from_micros(150);

/// The numbers of connections that have sent their SYN, and that have received their reply.
#[derive(Clone, Copy)]
pub struct Counts {
    pub opened: u32,
    pub answered: u32,
}

pub struct Endpoints<'a> {
    setup: &'a Setup,
    bpf: Ebpf,
}

/// Gives a setup's first machine a processor of its own, and runs `work` with endpoints at its bridge port.
pub fn with_endpoints<T: Send>(
    testbed: &Testbed,
    setup: &Setup,
    work: impl FnOnce(&Endpoints) -> Result<T> + Send,
) -> Result<T> {
    let (lab, machine) = (testbed.lab(setup), &setup.machines[0]);
    let switch = lab.switch.as_deref().context("the lab has no bridge")?;
    testbed.pin(SHARED_CPU)?;
    machine.pin(OWN_CPU)?;
    steer(&machine.netns, DATA_INTERFACE, OWN_CPU)?;
    steer(switch, &machine.name, SHARED_CPU)?;
    let source = lab.write("endpoints.bpf.c", include_str!("endpoints.bpf.c"))?;
    on_processor(switch, SHARED_CPU, || {
        let endpoints = Endpoints { setup, bpf: attach(&source, &machine.name)? };
        eventually("the balancer serves", TIMEOUT, || {
            let counts = endpoints.offer(PORT, 1_000.0, Duration::from_millis(100))?;
            ensure!(counts.answered * 10 >= counts.opened * 9, "connections get no reply");
            Ok(())
        })?;
        work(&endpoints)
    })
    .with_context(|| format!("the measurement of {} failed", setup.balancer.name()))
}

/// Compiles the programs, and attaches them to a port of the bridge.
fn attach(source: &str, port: &str) -> Result<Ebpf> {
    let object = format!("{source}.o");
    let mut clang = Command::new("clang");
    clang.args(words("-O2 -g -target bpf -Wall -Werror -fno-builtin -fno-strict-aliasing -c"));
    clang.arg(format!("-I/usr/include/{}-linux-gnu", std::env::consts::ARCH));
    clang.arg(format!("-DLINK={}", nix::net::if_::if_nametoindex(port)?));
    stdout_of(clang.args([&format!("-DBACKEND_PORT={PORT}"), source, "-o", &object]))?;
    let mut bpf = Ebpf::load_file(object)?;
    for (name, program) in bpf.programs_mut() {
        let program: &mut SchedClassifier = program.try_into()?;
        program.load()?;
        if name == "answer" {
            let port = &std::ffi::CString::new(port)?;
            // Only kernels before 6.6 need the qdisc, and it may exist already.
            tc::qdisc_add_clsact(port).ok();
            program.attach(port, TcAttachType::Ingress)?;
        }
    }
    Ok(bpf)
}

impl Endpoints<'_> {
    /// The counts since the endpoints were attached.
    pub fn counts(&self) -> Result<Counts> {
        let map = self.bpf.map("counters").context("the map of counters is missing")?;
        let [opened, answered, ..] = Array::<_, [u32; 7]>::try_from(map)?.get(&0, 0)?;
        Ok(Counts { opened, answered })
    }

    /// Opens connections at a fixed rate, whether or not they are answered. Returns the counts of that period.
    pub fn offer(&self, port: u16, per_s: f64, period: Duration) -> Result<Counts> {
        let open = self.bpf.program("open_connection").context("the program is missing")?;
        let open: &SchedClassifier = open.try_into()?;
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(CLIENT_MAC, self.setup.machines[0].mac)
            .ipv4([0; 4], self.setup.front.octets(), 64)
            .tcp(0, port, 0, 0)
            .write(&mut frame, &[0; 12])?;
        let (before, start, mut opened) = (self.counts()?, Instant::now(), 0);
        while start.elapsed() < period {
            let due = (start.elapsed().as_secs_f64() * per_s) as u32;
            let repeat = (due - opened).min(LARGEST_BATCH);
            if repeat > 0 {
                open.test_run(TestRunOptions { data_in: Some(&frame), repeat, ..<_>::default() })?;
                opened += repeat;
            }
            if repeat < LARGEST_BATCH {
                std::thread::sleep(PAUSE);
            }
        }
        Ok(Counts { opened, answered: self.counts()?.answered - before.answered })
    }
}
