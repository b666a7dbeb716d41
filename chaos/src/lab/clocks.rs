//! Adjustable wall clocks. If the lab enables them, each daemon preloads a small library that adds an offset to the
//! kernel's time. The host's clock is shared with other programs and is never changed.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::plan::{Machine, Plan};
use crate::command::run;

const SOURCE: &str = include_str!("clock_shift.c");
const LIBRARY: &str = "clock_shift.so";

/// Compiles the clock library into the lab's directory.
pub async fn build_library(plan: &Plan) -> Result<()> {
    let (source, library) = (plan.dir().join("clock_shift.c"), library(plan));
    std::fs::write(&source, SOURCE)?;
    let (source, library) = (source.display().to_string(), library.display().to_string());
    run(&["cc", "-shared", "-fPIC", "-O2", "-o", &library, &source, "-ldl"])
        .await
        .context("adjustable clocks need a C compiler (apt-get install gcc)")?;
    Ok(())
}

fn library(plan: &Plan) -> PathBuf {
    plan.dir().join(LIBRARY)
}

/// Sets the offset, in seconds, between a director's wall clock and the host's clock.
pub fn set(plan: &Plan, machine: Machine, seconds: i64) -> Result<()> {
    let file = plan.file(&machine.name(), "clock");
    std::fs::create_dir_all(file.parent().context("the clock file has no directory")?)?;
    // Overwrite the file without truncating it. The daemon has mapped the file, and would receive a signal if it read
    // the mapping while the file was empty.
    std::fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&file)
        .and_then(|mut file| file.write_all(&seconds.to_ne_bytes()))
        .with_context(|| format!("writing {}", file.display()))
}

/// The environment variables that give a daemon its own clock.
pub fn environment(plan: &Plan, machine: Machine) -> Vec<(&'static str, String)> {
    if !plan.clocks {
        return Vec::new();
    }
    let file = plan.file(&machine.name(), "clock");
    vec![
        ("LD_PRELOAD", library(plan).display().to_string()),
        ("HOLDFAST_LAB_CLOCK", file.display().to_string()),
    ]
}

/// Fails unless the process has loaded the clock library.
pub fn check_library_loaded(plan: &Plan, pid: u32) -> Result<()> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let library = library(plan).display().to_string();
    ensure!(maps.contains(&library), "process {pid} has not loaded the clock library");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::unix_ms;
    use crate::command::command;

    #[tokio::test]
    async fn preloaded_library_shifts_wall_clock() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        std::fs::write(path("shift.c"), SOURCE).unwrap();
        run(&["cc", "-shared", "-fPIC", "-o", &path("shift.so"), &path("shift.c"), "-ldl"])
            .await
            .unwrap();
        for shift in [300_i64, -300] {
            std::fs::write(path("clock"), shift.to_ne_bytes()).unwrap();
            let mut date = command(&["date", "+%s"]);
            date.env("LD_PRELOAD", path("shift.so")).env("HOLDFAST_LAB_CLOCK", path("clock"));
            let printed = date.output().await.unwrap().stdout;
            let printed: i64 = String::from_utf8(printed).unwrap().trim().parse().unwrap();
            let offset = printed - unix_ms() / 1000;
            assert!((offset - shift).abs() < 20, "{offset}");
        }
    }
}
