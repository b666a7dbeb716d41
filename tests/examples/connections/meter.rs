//! Measures the CPU time of one machine's programs and received packets, whatever else runs on its processor.

use std::os::unix::fs::MetadataExt;

use aya::maps::{Array, MapData};
use aya::programs::BtfTracePoint;
use aya::{Btf, Ebpf};
use holdfast_tests::prelude::*;

use crate::bpf;
use crate::machine::{Machine, OWN_CPU, run_time};

/// The indexes in the map `fields`.
const NAMESPACE: u32 = 0;
const CORRECTION_NS: u32 = 1;

pub struct Meter {
    fields: Array<MapData, i64>,
    _programs: Ebpf,
}

impl Meter {
    pub fn attach(lab: &Lab) -> Result<Meter> {
        let btf = Btf::from_sys_fs().context("the meter needs a kernel with BTF")?;
        let mut bpf = bpf::compile(lab, include_str!("meter.bpf.c"), &[("CPU", OWN_CPU as u32)])?;
        for (tracepoint, program) in bpf.programs_mut() {
            let program: &mut BtfTracePoint = program.try_into()?;
            program.load(tracepoint, &btf)?;
            program.attach()?;
        }
        let fields = bpf.take_map("fields").context("the meter's map is missing")?.try_into()?;
        Ok(Meter { fields, _programs: bpf })
    }

    /// Runs `work`. Also returns the microseconds that `machine`, which must run on [`OWN_CPU`], has used meanwhile.
    pub fn measure<T>(
        &mut self,
        machine: &Machine,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(T, f64)> {
        let namespace = std::fs::metadata(format!("/run/netns/{}", machine.netns))?.ino();
        self.fields.set(NAMESPACE, &i64::try_from(namespace)?, 0)?;
        let processes = machine.processes()?;
        let used_ns = || -> Result<i64> {
            Ok(run_time(&processes)?.as_nanos() as i64 + self.fields.get(&CORRECTION_NS, 0)?)
        };
        let before = used_ns()?;
        let result = work()?;
        Ok((result, (used_ns()? - before) as f64 / 1e3))
    }
}
