//! Runs the agent, `holdfast-backend`, on a backend of a lab. The agent attaches the BPF programs that a backend needs
//! for TOA and for direct server return.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A running `holdfast-backend` with its own BPF file system and cgroup. Dropping this value removes the file system,
/// the cgroup and the agent's BPF programs.
pub struct Agent {
    daemon: Option<Background>,
    dir: tempfile::TempDir,
    netns: String,
    cgroup: PathBuf,
}

impl Agent {
    /// Starts the agent and waits until its BPF programs are attached. The agent runs on the first
    /// backend. Each entry of `services` describes a listener, as [`Agent::service`] does.
    pub fn start(lab: &Lab, services: &[Value]) -> Result<Agent> {
        let dir = temp_dir()?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let unified = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        let unified =
            unified.and_then(|line| line.split(' ').nth(1)).context("cgroup v2 is not mounted")?;
        let cgroup =
            Path::new(unified).join(dir.path().file_name().context("the directory has no name")?);
        let agent = Agent { daemon: None, dir, netns: lab.backend().to_owned(), cgroup };
        agent.launch(lab, services)
    }

    /// Describes a listener as directors do in their document for agents (the backend facts).
    pub fn service(front: SocketAddr, protocol: &str, mode: &str) -> Value {
        json!({ "address": front.ip(), "protocol": protocol, "port": front.port(), "mode": mode })
    }

    fn launch(mut self, lab: &Lab, services: &[Value]) -> Result<Agent> {
        fs::create_dir(&self.cgroup)?;
        let path = |name: &str| self.dir.path().join(name);
        fs::create_dir(path("bpf"))?;
        stdout_of(Command::new("mount").args(["-t", "bpf", "hf-backend"]).arg(path("bpf")))?;
        let lips =
            Vec::from_iter(lab.directors[0].cluster()?.nodes.into_iter().flat_map(|n| n.lips));
        let facts = json!({
            "revision": 1,
            "lips": ["198.51.100.0/26", "2001:db8:2::/122"],
            "directors": lips,
            "vips": services,
        });
        fs::write(path("facts.json"), facts.to_string())?;
        fs::write(
            path("backend.toml"),
            format!(
                "facts = \"{}\"\npins = \"{}\"\ncgroup = \"{}\"\nrefresh-seconds = 1\n",
                path("facts.json").display(),
                path("bpf/agent").display(),
                self.cgroup.display()
            ),
        )?;
        self.daemon = Some(Background::start(&mut self.program(&["run"]))?);
        eventually("holdfast-backend has attached its programs", TIMEOUT, || {
            let status = self.status()?;
            let held_vips =
                status["held-vips"].as_array().context("the status has no held-vips")?;
            ensure!(
                services.iter().all(|service| held_vips.contains(&service["address"])),
                "{status}"
            );
            ensure!(status["programs"].as_array().is_some_and(|all| !all.is_empty()), "{status}");
            Ok(())
        })?;
        Ok(self)
    }

    /// Builds a command that runs on the backend, in the agent's cgroup. The command uses `nsenter`, because `ip netns
    /// exec` would hide the cgroup file system.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("sh");
        let enter = format!(
            "echo $$ >{}/cgroup.procs && exec nsenter --net=/run/netns/{} \"$@\"",
            self.cgroup.display(),
            self.netns
        );
        command.args(["-c", &enter, "-"]).arg(program);
        command
    }

    fn program(&self, args: &[&str]) -> Command {
        let mut command = self.command(binary("holdfast-backend"));
        command.arg("--config").arg(self.dir.path().join("backend.toml")).args(args);
        command
    }

    /// The output of `holdfast-backend status --json`.
    pub fn status(&self) -> Result<Value> {
        let text = stdout_of(&mut self.program(&["status", "--json"]))?;
        Ok(serde_json::from_str(&text)?)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.daemon = None;
        run(&mut self.program(&["uninstall"]), TIMEOUT).ok();
        run(Command::new("umount").arg(self.dir.path().join("bpf")), TIMEOUT).ok();
        // Kill any worker processes that servers have left in the cgroup.
        let removed = eventually("the cgroup is empty", TIMEOUT, || {
            for process in fs::read_to_string(self.cgroup.join("cgroup.procs"))?.lines() {
                signal(process.parse()?, "KILL").ok();
            }
            Ok(fs::remove_dir(&self.cgroup)?)
        });
        if let Err(error) = removed {
            eprintln!("{error:#}");
        }
    }
}
