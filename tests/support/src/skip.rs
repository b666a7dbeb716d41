//! Reports the checks that this machine cannot perform.
//!
//! A test that lacks root or a program is skipped. It fails instead if `HOLDFAST_REQUIRE_ALL` is set, as in `make test`.

use std::env;
use std::io::Write;

/// Reports a skipped check on the terminal, and adds it to the list that `make test` prints at the end.
pub fn skipped(check: &str) {
    // Write the line with a single call, so that the lines of concurrent tests do not interleave. Avoid `eprint!`,
    // because libtest would capture its output.
    let line = format!("skipped: {check}\n");
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    if let Some(list) = env::var_os("HOLDFAST_SKIPPED") {
        let mut list = std::fs::File::options().append(true).open(list).unwrap();
        list.write_all(line.as_bytes()).unwrap();
    }
}

/// Whether the calling test runs as root and can configure network namespaces.
pub fn privileged() -> bool {
    needs("root", nix::unistd::geteuid().is_root()) && installed(&["ip"])
}

/// Whether the calling test's programs are installed. Each is a name in `PATH` or an absolute path.
pub fn installed(programs: &[&str]) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let exists = |program| env::split_paths(&path).any(|folder| folder.join(program).exists());
    programs.iter().all(|program| needs(program, exists(program)))
}

fn needs(requirement: &str, is_met: bool) -> bool {
    if !is_met {
        let is_required = env::var_os("HOLDFAST_REQUIRE_ALL").is_some();
        assert!(!is_required, "this test needs {requirement}, and HOLDFAST_REQUIRE_ALL is set");
        let thread = std::thread::current();
        skipped(&format!("{}, which needs {requirement}", thread.name().unwrap_or("a test")));
    }
    is_met
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_is_installed() {
        assert_eq!(installed(&["/bin/sh", "sh"]), env::var_os("PATH").is_some());
    }

    #[test]
    fn missing_program_is_named_or_fails() {
        let mut test = std::process::Command::new(env::current_exe().unwrap());
        let output = test.arg("shell_is_installed").env_clear().output().unwrap();
        assert!(output.status.success());
        assert_eq!(output.stderr, b"skipped: skip::tests::shell_is_installed, which needs sh\n");
        assert!(!test.env("HOLDFAST_REQUIRE_ALL", "1").output().unwrap().status.success());
    }
}
