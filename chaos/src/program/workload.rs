//! Implements the command `workload`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};

use crate::args::Workload;
use crate::clock::now_ms;
use crate::files;
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::{Plan, describe};
use crate::scenario::burst::YoungLoad;
use crate::scenario::progress::Progress;
use crate::scenario::run::{Run, Settings};
use crate::scenario::{replicate_after_ms, report};
use crate::workload::record::Record;

/// Runs the scenario's traffic against a running lab, without faults.
pub async fn run(workload: Workload) -> Result<ExitCode> {
    let description = describe::read(&workload.lab)?;
    let plan = Plan::load(&description.run)
        .with_context(|| format!("lab {} no longer exists", description.run))?;
    let records_file = workload.records.clone();
    let work = async move {
        let settings = Settings {
            seed: 0,
            inject: false,
            kill_proxies: false,
            baseline_last: false,
            prometheus: false,
            replicate_after_ms: replicate_after_ms(&plan.replicate_after)?,
            young: YoungLoad::for_demo(0),
        };
        let mut run = Run::begin(plan, settings, Progress::start(true), now_ms()).await?;
        run.traffic_for(workload.seconds * 1000).await
    };
    match run_interruptible(work).await? {
        Outcome::Done(result) => {
            let (now, records) = result?;
            let lost = print_records(&records, now);
            if let Some(file) = records_file {
                write_records(&file, &records)?;
            }
            Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Outcome::Interrupted(code) => Ok(ExitCode::from(code)),
    }
}

fn write_records(file: &Path, records: &[Record]) -> Result<()> {
    files::write_as_sudo_user(file, &serde_json::to_string(records)?)
}

/// Prints a summary of the connections and returns the number lost.
fn print_records(records: &[Record], now: u64) -> usize {
    let lost: Vec<_> = records.iter().filter(|r| r.lost_ms(now).is_some()).collect();
    let stalls = records.iter().map(|r| r.worst_stall_ms(0, u64::MAX, now)).collect();
    let stalls = report::Stalls::from_values(stalls);
    println!(
        "{} connections, {} lost; stall p50 {} ms, p99 {} ms, max {} ms",
        records.len(),
        lost.len(),
        stalls.p50,
        stalls.p99,
        stalls.max
    );
    for record in lost.iter().take(20) {
        println!("  {} to {}: {}", record.cohort.name(), record.remote, record.loss_reason());
    }
    lost.len()
}
