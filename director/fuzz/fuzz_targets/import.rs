#![no_main]

#[path = "../../../cli/src/import/mod.rs"]
#[allow(dead_code, unused_imports)] // only the command uses some parts of this module
mod import;
#[path = "../../../cli/src/import/tests/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|data: &[u8]| properties::check(data));
