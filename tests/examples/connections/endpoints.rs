//! Drives synthetic clients and backends, which cost so little that one processor can overload a balancer on another.

use std::time::{Duration, Instant};

use aya::maps::Array;
use aya::programs::{SchedClassifier, TcAttachType, tc};
use aya::{Ebpf, TestRun, TestRunOptions};
use etherparse::PacketBuilder;
use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;

use crate::bpf;
use crate::machine::{OWN_CPU, SHARED_CPU, on_processor, steer};
use crate::testbed::{Setup, Testbed};
use crate::traffic::{DNS_PORT, DSR_PORT, PORT};

/// A balancer keeps up while it completes this share of the offered connections.
pub const KEEPS_UP: f64 = 0.95;

const CLIENT_MAC: [u8; 6] = [2, 0, 10, 94, 0, 0];
const LARGEST_BATCH: u32 = 32;
const PAUSE: Duration = Duration::from_micros(150);

/// The wait for outstanding replies has at most `POLLS` steps.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const POLLS: usize = 50;

/// The numbers of connections or queries that have sent their first packet, and that have received their reply.
#[derive(Clone, Copy)]
pub struct Counts {
    pub opened: u32,
    pub answered: u32,
}

pub struct Endpoints<'a> {
    pub setup: &'a Setup,
    /// The namespace of the bridge.
    switch: &'a str,
    bpf: Ebpf,
}

impl<'a> Endpoints<'a> {
    /// Moves a setup's first machine to [`OWN_CPU`], attaches endpoints to its bridge port, and waits until it serves.
    pub fn attach(testbed: &'a Testbed, setup: &'a Setup) -> Result<Endpoints<'a>> {
        let lab = testbed.lab(setup);
        let machine = &setup.machines[0];
        let switch = lab.switch.as_deref().context("the lab has no bridge")?;
        machine.pin(OWN_CPU)?;
        steer(&machine.netns, DATA_INTERFACE, OWN_CPU)?;
        steer(switch, &machine.name, SHARED_CPU)?;
        let bpf = in_netns(switch, || attach_programs(lab, &machine.name))?;
        let endpoints = Endpoints { setup, switch, bpf };
        eventually(&format!("{} serves", setup.balancer.name()), TIMEOUT, || {
            let period = Duration::from_millis(100);
            let counts = endpoints.offer(testbed.traffic.port(), 1_000.0, period)?;
            ensure!(counts.answered * 10 >= counts.opened * 9, "the clients get no reply");
            Ok(())
        })?;
        Ok(endpoints)
    }

    /// Opens connections at a fixed rate, whether or not they are answered, or sends queries if the port is
    /// [`DNS_PORT`]. Returns the counts of that period.
    pub fn offer(&self, port: u16, per_s: f64, period: Duration) -> Result<Counts> {
        let name = if port == DNS_PORT { "send_query" } else { "open_connection" };
        let open = self.bpf.program(name).context("the program is missing")?;
        let open: &SchedClassifier = open.try_into()?;
        // Both programs take only the addresses, the port and the length from this frame.
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(CLIENT_MAC, self.setup.machines[0].mac)
            .ipv4([0; 4], self.setup.front.octets(), 64)
            .tcp(0, port, 0, 0)
            .write(&mut frame, &[0; 12])?;
        on_processor(self.switch, SHARED_CPU, || {
            let before = self.answered()?;
            let start = Instant::now();
            let mut opened = 0;
            while start.elapsed() < period {
                let due = (start.elapsed().as_secs_f64() * per_s) as u32;
                let repeat = (due - opened).min(LARGEST_BATCH);
                if repeat > 0 {
                    let data_in = Some(&frame[..]);
                    open.test_run(TestRunOptions { data_in, repeat, ..<_>::default() })?;
                    opened += repeat;
                }
                if repeat < LARGEST_BATCH {
                    std::thread::sleep(PAUSE);
                }
            }
            Ok(Counts { opened, answered: self.answered()? - before })
        })
    }

    /// Like [`Endpoints::offer`], but then waits briefly for the outstanding replies. Returns the number of replies.
    pub fn complete(&self, port: u16, per_s: f64, period: Duration) -> Result<u32> {
        let before = self.answered()?;
        let opened = self.offer(port, per_s, period)?.opened;
        for _ in 0..POLLS {
            std::thread::sleep(POLL_INTERVAL);
            if self.answered()? - before >= opened {
                break;
            }
        }
        Ok(self.answered()? - before)
    }

    /// The number of replies since the endpoints were attached.
    fn answered(&self) -> Result<u32> {
        let map = self.bpf.map("counters").context("the map of counters is missing")?;
        let [answered, ..] = Array::<_, [u32; 7]>::try_from(map)?.get(&0, 0)?;
        Ok(answered)
    }
}

/// Compiles the programs, and attaches them to a port of the bridge.
fn attach_programs(lab: &Lab, port: &str) -> Result<Ebpf> {
    let macros = [
        ("LINK", nix::net::if_::if_nametoindex(port)?),
        ("BACKEND_PORT", PORT.into()),
        ("DSR_PORT", DSR_PORT.into()),
        ("DNS_PORT", DNS_PORT.into()),
    ];
    let mut bpf = bpf::compile(lab, include_str!("endpoints.bpf.c"), &macros)?;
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
