//! Reports the checks that this machine cannot perform.

use std::io::Write;

/// Adds a check to the list with which `make test` ends.
pub fn skipped(check: &str) {
    let line = format!("skipped: {check}\n");
    eprint!("{line}");
    if let Some(list) = std::env::var_os("HOLDFAST_SKIPPED") {
        let mut list = std::fs::File::options().append(true).open(list).unwrap();
        // A single write keeps the lines of concurrent tests apart.
        list.write_all(line.as_bytes()).unwrap();
    }
}

/// Whether tests that need root can run. Without root they fail, unless `HOLDFAST_SKIP_PRIVILEGED` is set.
pub fn privileged() -> bool {
    if nix::unistd::geteuid().is_root() {
        return true;
    }
    assert!(
        std::env::var_os("HOLDFAST_SKIP_PRIVILEGED").is_some(),
        "this test needs root: run it as root or through sudo, or set HOLDFAST_SKIP_PRIVILEGED=1 to skip all such tests"
    );
    skipped("the tests that need root, because HOLDFAST_SKIP_PRIVILEGED is set");
    false
}
