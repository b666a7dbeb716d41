//! Finds namespaces and directories that tests or the `doctor` command left behind. Their names contain the PID of the
//! process that created them, so they can be removed once that process has exited.

use std::fmt;
use std::path::Path;

use anyhow::{Result, ensure};

use super::down::{namespaces, netns_exists, remove_directory, remove_netns};
use super::plan::RUN_PARENT_DIR;
use super::spawn::alive;

/// The prefixes of namespace names that contain a PID, as used by `doctor` and the daemon's tests.
const NETNS_PREFIXES: [&str; 3] = ["hf-doctor-", "hf-nd-", "hf-node-"];
/// The prefix of the end-to-end tests' directories. The PID follows it.
const DIRECTORY_PREFIX: &str = "hf-test-";

/// A namespace or directory that was created by a process that has since exited.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Leftover {
    /// A network namespace.
    Namespace(String),
    /// A directory in [`RUN_PARENT_DIR`].
    Directory(String),
}

impl fmt::Display for Leftover {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Leftover::Namespace(name) => write!(to, "Namespace {name}"),
            Leftover::Directory(name) => write!(to, "Directory {RUN_PARENT_DIR}/{name}"),
        }
    }
}

impl Leftover {
    /// Removes the resource and kills any processes in it.
    pub async fn remove(&self) -> Result<()> {
        match self {
            Leftover::Namespace(name) => {
                remove_netns(name).await?;
                ensure!(!netns_exists(name), "namespace {name} could not be removed");
                Ok(())
            }
            Leftover::Directory(name) => remove_directory(&Path::new(RUN_PARENT_DIR).join(name)),
        }
    }
}

/// Finds all namespaces and directories whose names contain the PID of a process that has exited.
pub fn find() -> Vec<Leftover> {
    let gone = |pid: Option<u32>| pid.is_some_and(|pid| !alive(pid));
    let spaces = namespaces().into_iter().filter(|n| gone(pid_of_netns(n)));
    let entries = std::fs::read_dir(RUN_PARENT_DIR).into_iter().flatten();
    let directories = entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|n| gone(pid_of_directory(n)));
    spaces.map(Leftover::Namespace).chain(directories.map(Leftover::Directory)).collect()
}

/// Extracts the PID, which is the last number in a namespace name. A letter may follow the PID to distinguish several
/// namespaces of one process.
fn pid_of_netns(name: &str) -> Option<u32> {
    let rest = NETNS_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix))?;
    let rest = rest.strip_suffix(|c: char| c.is_ascii_lowercase()).unwrap_or(rest);
    rest.trim_end_matches('-').rsplit('-').next()?.parse().ok()
}

fn pid_of_directory(name: &str) -> Option<u32> {
    name.strip_prefix(DIRECTORY_PREFIX)?.split('-').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_is_parsed_from_name() {
        for (name, pid) in [
            ("hf-doctor-4711-a", Some(4711)),
            ("hf-doctor-4711-b", Some(4711)),
            ("hf-nd-init-4711", Some(4711)),
            ("hf-nd-init-4711r", Some(4711)),
            ("hf-nd-two-words-4711", Some(4711)),
            ("hf-node-nl-4711", Some(4711)),
            ("hf-node-nl", None),
            ("hf-xdp12-d1", None),
            ("other-4711", None),
        ] {
            assert_eq!(pid_of_netns(name), pid, "{name}");
        }
        assert_eq!(pid_of_directory("hf-test-4711-abc"), Some(4711));
        for other in ["hf-xdp12", "hf-test-abc", "test-4711-abc"] {
            assert_eq!(pid_of_directory(other), None, "{other}");
        }
    }

    #[test]
    fn resources_of_live_process_are_kept() {
        let own_pid = std::process::id();
        let directory = |pid: u32| {
            let name = format!("{DIRECTORY_PREFIX}{pid}-");
            let made = tempfile::Builder::new().prefix(&name).tempdir_in(RUN_PARENT_DIR).unwrap();
            let leftover = made.path().file_name().unwrap().to_str().unwrap().to_owned();
            (made, Leftover::Directory(leftover))
        };
        // No process has an id above the kernel's limit of 2^22.
        let ((_mine, mine), (_gone, gone)) = (directory(own_pid), directory(1 << 23));
        let found = find();
        assert!(found.contains(&gone), "{found:?}");
        assert!(!found.contains(&mine), "{found:?}");
    }
}
