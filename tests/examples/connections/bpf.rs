//! Compiles the benchmark's BPF programs.

use std::process::Command;

use aya::Ebpf;
use holdfast_tests::prelude::*;

/// Compiles `source` with these macros in the lab's directory, and creates its maps.
pub fn compile(lab: &Lab, source: &str, macros: &[(&str, u32)]) -> Result<Ebpf> {
    let path = lab.write("program.bpf.c", source)?;
    let object = format!("{path}.o");
    let mut clang = Command::new("clang");
    clang.args(words("-O2 -g -target bpf -Wall -Werror -fno-builtin -fno-strict-aliasing -c"));
    clang.arg(format!("-I/usr/include/{}-linux-gnu", std::env::consts::ARCH));
    clang.args(macros.iter().map(|(name, value)| format!("-D{name}={value}")));
    stdout_of(clang.args([&path, "-o", &object]))?;
    Ok(Ebpf::load_file(object)?)
}
