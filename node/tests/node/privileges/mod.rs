//! Checks for root privileges at the start of every test that uses network namespaces.

/// Returns whether a test that needs root may run. Without root, this function panics, unless the environment variable
/// `HOLDFAST_SKIP_PRIVILEGED` is set to skip such tests.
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
