//! Compiles the BPF programs under `bpf/` with clang into `OUT_DIR`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The source files under `bpf/`. Two are the load balancer's XDP programs, for normal and for jumbo frames. The other
/// two are used by benchmarks.
const PROGRAMS: [&str; 4] = ["steer.bpf.c", "jumbo.bpf.c", "sink.bpf.c", "fast_lane_bench.bpf.c"];

/// Returns the Debian multiarch include folder, if it contains `asm/types.h`. Other distributions keep that header
/// directly under `/usr/include`.
fn multiarch_include() -> Option<PathBuf> {
    let arch = match env::var("HOST").ok()?.split('-').next()? {
        "i686" => "i386".to_owned(),
        other => other.to_owned(),
    };
    let folder = PathBuf::from(format!("/usr/include/{arch}-linux-gnu"));
    folder.join("asm/types.h").exists().then_some(folder)
}

fn compile(clang: &str, source: &Path, object: &Path, flags: &[&str]) -> Result<(), String> {
    let mut command = Command::new(clang);
    command.args(["-O2", "-g", "-target", "bpf", "-Wall", "-Werror"]).args(flags);
    // Keep the build machine's paths out of the object's debug information.
    command.arg(format!("-fdebug-prefix-map={}=.", source.parent().unwrap_or(source).display()));
    if let Some(folder) = multiarch_include() {
        command.arg("-I").arg(folder);
    }
    let output = command.arg("-c").arg(source).arg("-o").arg(object).output().map_err(|e| {
        format!(
            "cannot run `{clang}` ({e}), which compiles the XDP program {}. \
             Remedy: `apt-get install clang`, or set CLANG to the path of another clang.",
            source.display()
        )
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let remedy = if stderr.contains("file not found") {
        "A kernel header is missing. Remedy: `apt-get install linux-libc-dev`."
    } else if stderr.contains("bpf") && stderr.contains("target") {
        "This clang cannot compile for BPF. Remedy: install clang 11 or newer, or set CLANG to its path."
    } else {
        "See clang's output above."
    };
    Err(format!("{stderr}\n`{clang}` failed on {} ({}). {remedy}", source.display(), output.status))
}

fn main() -> ExitCode {
    println!("cargo::rerun-if-env-changed=CLANG");
    println!("cargo::rerun-if-changed=bpf");
    let (Some(root), Some(out)) = (env::var_os("CARGO_MANIFEST_DIR"), env::var_os("OUT_DIR"))
    else {
        println!("cargo::error=this build script must be run by cargo");
        return ExitCode::FAILURE;
    };
    let clang = env::var("CLANG").unwrap_or_else(|_| "clang".to_owned());
    let (bpf, out) = (PathBuf::from(root).join("bpf"), PathBuf::from(out));
    // On arm64 the programs need barriers (`bpf/helpers.h`). Older kernels reject those, and get an object without them.
    let is_arm64 = env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "aarch64");
    let flags: &[&str] = if is_arm64 { &["-DWEAK_ORDERING"] } else { &[] };
    let mut objects = PROGRAMS.map(|program| (program, program, flags)).to_vec();
    if is_arm64 {
        objects.push(("steer.bpf.c", "unordered.bpf.o", &[]));
    }
    for (program, name, flags) in objects {
        let object = out.join(name).with_extension("o");
        if let Err(message) = compile(&clang, &bpf.join(program), &object, flags) {
            for line in message.lines() {
                println!("cargo::error={line}");
            }
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
