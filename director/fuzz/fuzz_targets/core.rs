#![no_main]

#[path = "../checks/mod.rs"]
#[allow(dead_code)] // each fuzz target uses only a part of this module
mod checks;
#[path = "../../tests/support/mod.rs"]
mod support;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    checks::script::core(data);
});
