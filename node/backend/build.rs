//! Compiles the BPF programs under `bpf/` with clang into `OUT_DIR`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The directory with the BPF helper declarations that are shared with the directors' programs.
const SHARED_HEADERS: &str = "../../director/bpf";

fn compile(root: &Path, out: &Path) -> Result<(), String> {
    let clang = env::var("CLANG").unwrap_or_else(|_| "clang".to_owned());
    let mut command = Command::new(&clang);
    command.args(["-O2", "-g", "-target", "bpf", "-Wall", "-Werror"]);
    // Keep the build machine's paths out of the object's debug information.
    command.arg(format!("-fdebug-prefix-map={}=.", root.display()));
    command.arg("-I").arg(root.join(SHARED_HEADERS));
    // Debian keeps asm/types.h in an architecture-specific directory.
    let host = env::var("HOST").unwrap_or_default();
    let arch = host.split('-').next().unwrap_or_default();
    command.arg("-I").arg(format!("/usr/include/{arch}-linux-gnu"));
    command.arg("-c").arg(root.join("bpf/backend.bpf.c")).arg("-o").arg(out.join("backend.bpf.o"));
    let output = command.output().map_err(|e| {
        format!(
            "cannot run `{clang}` ({e}), which compiles the BPF programs. Remedy: `apt-get install clang`, \
             or set the variable CLANG to another clang."
        )
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!(
        "{stderr}\n`{clang}` failed ({}). If a header is missing: `apt-get install linux-libc-dev`.",
        output.status
    ))
}

fn main() -> ExitCode {
    println!("cargo::rerun-if-env-changed=CLANG");
    println!("cargo::rerun-if-changed=bpf");
    println!("cargo::rerun-if-changed={SHARED_HEADERS}/helpers.h");
    let (Some(root), Some(out)) = (env::var_os("CARGO_MANIFEST_DIR"), env::var_os("OUT_DIR"))
    else {
        println!("cargo::error=this build script must be run by cargo");
        return ExitCode::FAILURE;
    };
    if let Err(message) = compile(&PathBuf::from(root), &PathBuf::from(out)) {
        for line in message.lines() {
            println!("cargo::error={line}");
        }
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
