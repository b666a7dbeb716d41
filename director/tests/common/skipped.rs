//! Reports the checks that this machine cannot perform.

use std::io::Write;

/// Adds a check to the list with which `make test` ends.
pub fn skipped(check: &str) {
    eprintln!("skipped: {check}");
    if let Some(list) = std::env::var_os("HOLDFAST_SKIPPED") {
        let mut list = std::fs::File::options().append(true).open(list).unwrap();
        writeln!(list, "skipped: {check}").unwrap();
    }
}
