#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| holdfast_import::properties::check(data));
