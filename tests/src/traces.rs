//! Lists everything that a lab could leave behind on the machine: namespaces, processes, mounts, links, rules and
//! files. Tests compare the lists from before and after a run.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::run::run;

/// A snapshot of the machine's resources of the kinds that a lab could leave behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceSnapshot(BTreeSet<String>);

impl ResourceSnapshot {
    /// Takes a snapshot of the machine's current state.
    pub fn snapshot() -> Result<ResourceSnapshot> {
        let mut found = BTreeSet::new();
        let mut add = |kind: &str, text: String| {
            found.extend(text.lines().map(|line| format!("{kind}: {}", line.trim())));
        };
        let output = |program: &str, args: &[&str]| -> Result<String> {
            run(Command::new(program).args(args), Duration::from_secs(10))?.ok()
        };
        add("namespace", output("ip", &["netns", "list"])?);
        add("link", link_names(&output("ip", &["-o", "link", "show"])?));
        add("rule", output("ip", &["rule", "show"])?);
        add("rule6", output("ip", &["-6", "rule", "show"])?);
        add("mount", std::fs::read_to_string("/proc/self/mounts")?);
        add("nft", output("nft", &["list", "tables"])?);
        add("process", holdfast_processes()?);
        for dir in ["/run/netns", "/var/lib", "/etc", "/dev/shm", "/sys/fs/bpf"] {
            add("file", names_in(dir)?);
        }
        // nginx writes to these directories unless it is configured otherwise.
        for dir in ["/var/lib/nginx", "/var/log/nginx"] {
            let mut names = String::new();
            list_recursively(std::path::Path::new(dir), &mut names)?;
            add("file", names);
        }
        // Other programs use these directories too, so include only files with Holdfast's names.
        for dir in ["/tmp", "/run", "/var/tmp"] {
            let names = names_in(dir)?;
            let is_holdfast = |line: &&str| line.contains("hf-") || line.contains("holdfast");
            add("file", names.lines().filter(is_holdfast).collect::<Vec<&str>>().join("\n"));
        }
        Ok(ResourceSnapshot(found))
    }

    /// Returns the entries of this snapshot that are not in `before`.
    pub fn since(&self, before: &ResourceSnapshot) -> Vec<String> {
        self.0.difference(&before.0).cloned().collect()
    }
}

/// Reduces each line of `ip link` to the link's name. The link's state is omitted, because other work on the machine
/// may change it.
fn link_names(text: &str) -> String {
    text.lines()
        .filter_map(|line| line.split(':').nth(1))
        .map(|name| name.trim().to_owned() + "\n")
        .collect()
}

/// Lists the running processes of the kinds that a lab starts: Holdfast's programs and the third-party servers.
fn holdfast_processes() -> Result<String> {
    let mut text = String::new();
    for entry in std::fs::read_dir("/proc")? {
        let path = entry?.path();
        let Ok(comm) = std::fs::read_to_string(path.join("comm")) else { continue };
        let comm = comm.trim();
        let names = ["holdfast", "bird", "nginx", "iperf3", "sshd", "prometheus"];
        if names.iter().any(|name| comm.starts_with(name)) {
            text += &format!("{comm} {}\n", path.display());
        }
    }
    // Test programs and the simulation do not count as leftovers.
    Ok(text
        .lines()
        .filter(|l| !l.starts_with("holdfast_") && !l.starts_with("holdfast-simul"))
        .map(|l| format!("{l}\n"))
        .collect())
}

fn list_recursively(dir: &std::path::Path, names: &mut String) -> Result<()> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        *names += &format!("{}\n", entry.path().display());
        if entry.file_type()?.is_dir() {
            list_recursively(&entry.path(), names)?;
        }
    }
    Ok(())
}

fn names_in(dir: &str) -> Result<String> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Ok(String::new()) };
    let mut text = String::new();
    for entry in entries {
        text += &format!("{}\n", entry?.path().display());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursive_listing_includes_nested_files() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("body/0/1");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("file"), "").unwrap();
        let mut names = String::new();
        list_recursively(dir.path(), &mut names).unwrap();
        assert!(names.contains("body/0/1/file\n") && names.lines().count() == 4, "{names}");
    }
}
