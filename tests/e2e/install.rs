//! Tests the archive that `make dist` builds, by installing it as the manual describes.

use std::process::Command;
use std::time::Duration;

use holdfast_tests::prelude::*;

#[test]
fn archive_installs_programs_needed_by_systemd_units() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let call = |command: &mut Command| {
        run(command.current_dir(dir.path()), Duration::from_secs(120))?.ok()
    };
    let built = binary("holdfastd");
    let mut dist = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/dist.sh"));
    call(dist.arg(built.parent().context("the path has no parent")?).arg("holdfast-1.tar.gz"))?;
    call(Command::new("tar").args(["xf", "holdfast-1.tar.gz"]))?;
    let root = dir.path().join("a root");
    call(Command::new(dir.path().join("holdfast-1/deploy/install.sh")).env("DESTDIR", &root))?;

    for unit in ["holdfastd", "holdfast-rules", "holdfast-proxy"] {
        let text =
            std::fs::read_to_string(root.join(format!("etc/systemd/system/{unit}.service")))?;
        let start = text.split_whitespace().find_map(|word| word.strip_prefix("ExecStart=/"));
        let program = root.join(start.context("the unit has no ExecStart")?);
        call(Command::new(&program).arg("--version"))?;
        ensure!(
            program.with_file_name("holdfast-guard").exists(),
            "holdfast-guard was not installed"
        );
    }
    call(Command::new(root.join("usr/local/bin/holdfast")).arg("--version"))?;

    let root = dir.path().join("a proxy");
    let mut install = Command::new(dir.path().join("holdfast-1/deploy/install.sh"));
    call(install.arg("proxy").env("DESTDIR", &root))?;
    call(Command::new(root.join("usr/local/sbin/holdfast-proxy")).arg("--version"))?;
    ensure!(!root.join("usr/local/sbin/holdfastd").exists(), "a director was installed too");
    let unit = std::fs::read_to_string(root.join("etc/systemd/system/holdfast-proxy.service"))?;
    let user = unit.lines().find_map(|line| line.strip_prefix("User="));
    let user = user.context("the proxy's unit has no User")?;
    let users = std::fs::read_to_string(root.join("etc/sysusers.d/holdfast-proxy.conf"))?;
    ensure!(users.contains(&format!("\nu {user} ")), "the user {user} is not declared");

    let root = dir.path().join("a controller");
    let mut install = Command::new(dir.path().join("holdfast-1/deploy/install.sh"));
    call(install.arg("kubernetes").env("DESTDIR", &root))?;
    call(Command::new(root.join("usr/local/sbin/holdfast-kubernetes")).arg("--version"))?;
    let unit = root.join("etc/systemd/system/holdfast-kubernetes@.service");
    ensure!(unit.exists(), "the controller's unit was not installed");
    Ok(())
}
