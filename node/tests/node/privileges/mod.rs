//! Checks for root privileges at the start of every test that uses network namespaces.

/// Whether a test that needs root may run. Without root the test fails, unless skipping was requested.
pub fn root() -> bool {
    if nix::unistd::geteuid().is_root() {
        return true;
    }
    assert!(
        std::env::var_os("HOLDFAST_SKIP_PRIVILEGED").is_some(),
        "this test needs root (network namespaces): run it as root or through sudo, \
         or set HOLDFAST_SKIP_PRIVILEGED=1 to skip all such tests"
    );
    eprintln!("skipped: the test needs root, and HOLDFAST_SKIP_PRIVILEGED is set");
    false
}
