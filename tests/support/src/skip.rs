//! Reports the checks that this machine cannot perform.
//!
//! A test that lacks privileges or a program is skipped. It fails instead if `HOLDFAST_REQUIRE_ALL` is set, as in CI.

use std::env;
use std::io::Write;
use std::process::Command;
use std::sync::LazyLock;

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

/// Whether the calling test can configure network namespaces and load BPF programs. Root often cannot in a container.
pub fn privileged() -> bool {
    static CAN_RUN_LAB: LazyLock<bool> = LazyLock::new(|| {
        let mut check = Command::new("/bin/bash");
        check.args(["-c", include_str!("../../requirements.sh"), "requirements.sh", "lab"]);
        check.env("SUDO", "").output().expect("bash is installed").status.success()
    });
    needs("the privileges and the kernel of a lab", *CAN_RUN_LAB) && installed(&["ip"])
}

/// Whether the calling test's programs are installed. Each is a name in `PATH` or an absolute path. Snaps do not count,
/// because they cannot read the tests' temporary files.
pub fn installed(programs: &[&str]) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let exists = |program| {
        let folder = env::split_paths(&path).find(|folder| folder.join(program).exists());
        folder.is_some_and(|folder| !folder.ends_with("snap/bin"))
    };
    programs.iter().all(|program| needs(program, exists(program)))
}

fn needs(requirement: &str, is_met: bool) -> bool {
    if !is_met {
        let is_required =
            env::var_os("HOLDFAST_REQUIRE_ALL").is_some_and(|value| !value.is_empty());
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
    fn root_without_capabilities_is_skipped() {
        if !privileged() {
            return;
        }
        assert!(
            env::var_os("WITHOUT_CAPABILITY").is_none(),
            "the missing capability was not noticed"
        );
        let mut test = Command::new("setpriv");
        test.args(["--bounding-set=-net_admin", "--inh-caps=-net_admin"]);
        test.arg(env::current_exe().unwrap()).arg("root_without_capabilities");
        let output = test.env_clear().env("WITHOUT_CAPABILITY", "1").output().unwrap();
        assert!(output.status.success() && output.stderr.ends_with(b"of a lab\n"), "{output:?}");
    }

    #[test]
    fn missing_program_is_named_or_fails() {
        let mut test = Command::new(env::current_exe().unwrap());
        let output = test.arg("shell_is_installed").env_clear().output().unwrap();
        assert!(output.status.success());
        assert_eq!(output.stderr, b"skipped: skip::tests::shell_is_installed, which needs sh\n");
        assert!(!test.env("HOLDFAST_REQUIRE_ALL", "1").output().unwrap().status.success());
    }
}
