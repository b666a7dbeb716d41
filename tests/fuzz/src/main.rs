//! Runs a fuzz target under libFuzzer, after writing its initial inputs to the folder `corpus`. The variable
//! `HOLDFAST_FUZZ` selects the target. Without that variable, lists the targets.
#![no_main]

use std::sync::LazyLock;

use holdfast_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = std::env::var("HOLDFAST_FUZZ") else {
        for target in TARGETS {
            println!("{}", target.name);
        }
        std::process::exit(0)
    };
    TARGETS.iter().find(|target| target.name == name).expect("no target has this name")
});

fn write_inputs() {
    for (number, input) in TARGET.inputs().iter().enumerate() {
        std::fs::write(format!("corpus/initial-{number}"), input).expect("cannot write to corpus/");
    }
}

libfuzzer_sys::fuzz_target!(init: write_inputs(), |data: &[u8]| (TARGET.check)(data));
