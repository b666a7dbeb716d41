//! Checks that each Debian package depends on the programs that its systemd units run.

use std::path::{Path, PathBuf};
use std::process::Command;

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The units and drop-ins that a package installs.
fn units(root: &Path, package: &str) -> Vec<PathBuf> {
    let list = read(&root.join(format!("deploy/debian/{package}.install")));
    let paths = list.split_whitespace().filter(|word| word.starts_with("deploy/systemd/"));
    let expand = |path: PathBuf| match std::fs::read_dir(&path) {
        Ok(entries) => entries.map(|entry| entry.expect("the entry is readable").path()).collect(),
        Err(_) => vec![path],
    };
    paths.flat_map(|path| expand(root.join(path))).collect()
}

/// The installed package that contains a program.
fn owner(program: &str) -> String {
    let search =
        Command::new("dpkg-query").args(["-S", program, &format!("/usr{program}")]).output();
    let found = String::from_utf8(search.expect("dpkg is installed").stdout).expect("it is text");
    found.split_once(':').unwrap_or_else(|| panic!("no package has {program}")).0.to_owned()
}

#[test]
fn programs_of_units_are_dependencies() {
    if !holdfast_test_support::installed(&["dpkg-query", "/bin/kill", "/sbin/sysctl"]) {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut checked = 0;
    for stanza in read(&root.join("deploy/debian/control")).split("\nPackage: ").skip(1) {
        let package = stanza.lines().next().expect("the package has a name");
        let depends = stanza.lines().find_map(|line| line.strip_prefix("Depends: "));
        let depends: Vec<&str> = depends.unwrap_or_default().split(", ").collect();
        for unit in units(&root, package) {
            for line in read(&unit).lines().filter(|line| line.starts_with("Exec")) {
                let command = &line[line.find('/').expect("the path is absolute")..];
                let program = command.split(' ').next().unwrap_or(command);
                if !program.starts_with("/usr/local/sbin/holdfast") {
                    assert!(depends.contains(&&*owner(program)), "{package} runs {program}");
                    checked += 1;
                }
            }
        }
    }
    assert!(checked >= 2, "only {checked} programs were found");
}
