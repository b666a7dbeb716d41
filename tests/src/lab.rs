//! Creates a lab for one test by running `holdfast-chaos lab up`, and removes the lab afterwards. A JSON file describes
//! the lab's machines, addresses and processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::run::{CommandOutput, binary, eventually, run};

/// Creates a temporary directory for a test. The directory's name contains the process ID, so that leftovers can be
/// identified.
pub fn temp_dir() -> Result<TempDir> {
    let prefix = format!("hf-test-{}-", std::process::id());
    Ok(tempfile::Builder::new().prefix(&prefix).tempdir_in("/tmp")?)
}

/// A lab that is removed when this value is dropped.
pub struct Lab {
    dir: TempDir,
    file: PathBuf,
}

/// A director of the lab.
#[derive(Debug, Clone)]
pub struct Director {
    /// The director's name.
    pub id: String,
    /// The director's network namespace.
    pub netns: String,
    /// The path of the director's admin socket.
    pub admin_socket: String,
    /// The URL of the director's metrics.
    pub metrics: String,
    /// The process ID of the director's daemon.
    pub daemon: u32,
}

impl Director {
    /// Sends SIGTERM to the daemon that the lab started, and waits until its ports and files are free.
    pub fn stop_daemon(&self, deadline: Duration) -> Result<()> {
        let pid = self.daemon;
        run(Command::new("kill").arg(pid.to_string()), deadline)?.ok()?;
        eventually("the daemon has ended", deadline, || {
            // Check the thread count too. The main thread becomes a zombie while other threads may still keep the
            // daemon's files open.
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
            let has_exited =
                |text: String| text.contains("State:\tZ") && text.contains("Threads:\t1\n");
            ensure!(status.map_or(true, has_exited), "the daemon is still running");
            Ok(())
        })
    }
}

impl Lab {
    /// Creates a lab and waits until its cluster has settled. Among other things, all directors are then up and
    /// announce their routes. The test process owns the lab. If the process is killed before it can drop the lab, the
    /// command `lab down --stale` removes the lab.
    pub fn up(directors: u32, backends: u32, clients: u32) -> Result<Lab> {
        Lab::up_with(directors, backends, clients, &[])
    }

    /// Like [`Lab::up`], but passes further options to `lab up`.
    pub fn up_with(directors: u32, backends: u32, clients: u32, options: &[&str]) -> Result<Lab> {
        Lab::up_with_guard(directors, backends, clients, options, &binary("holdfast-guard"))
    }

    /// Like `up_with`, but runs the program `guard` in place of `holdfast-guard`.
    pub fn up_with_guard(
        directors: u32,
        backends: u32,
        clients: u32,
        options: &[&str],
        guard: &Path,
    ) -> Result<Lab> {
        let chaos = binary("holdfast-chaos");
        let programs = chaos.parent().context("the binary's path has no parent")?;
        Lab::up_from(programs, (directors, backends, clients), options, guard)
    }

    /// Like [`Lab::up_with_guard`], but the lab runs the programs in the directory `programs`.
    pub fn up_from(
        programs: &Path,
        (directors, backends, clients): (u32, u32, u32),
        options: &[&str],
        guard: &Path,
    ) -> Result<Lab> {
        let dir = temp_dir()?;
        let file = dir.path().join("lab.json");
        let lab = Lab { dir, file };
        run(
            Command::new(binary("holdfast-chaos"))
                .args(["lab", "up", "--owner", &std::process::id().to_string()])
                .args(["--directors", &directors.to_string()])
                .args(["--backends", &backends.to_string(), "--clients", &clients.to_string()])
                .arg("--bin-dir")
                .arg(programs)
                .arg("--lab")
                .arg(&lab.file)
                .args(options)
                .env("HOLDFAST_GUARD", guard),
            Duration::from_secs(120),
        )?
        .ok()?;
        Ok(lab)
    }

    /// A temporary directory that is removed with the lab.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The path of the lab's description file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Reads the lab's current description.
    pub fn json(&self) -> Result<Value> {
        let text = std::fs::read_to_string(&self.file)
            .with_context(|| format!("cannot read {}", self.file.display()))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Returns the string at a JSON pointer in the lab's description.
    pub fn text(&self, pointer: &str) -> Result<String> {
        let json = self.json()?;
        let value = json.pointer(pointer).with_context(|| format!("the lab has no {pointer}"))?;
        Ok(value.as_str().with_context(|| format!("{pointer} is not a string"))?.to_owned())
    }

    /// Reads the directors from the lab's current description.
    pub fn directors(&self) -> Result<Vec<Director>> {
        let json = self.json()?;
        let list = json["directors"].as_array().context("the lab has no directors")?;
        list.iter()
            .map(|d| {
                let text = |key: &str| {
                    d[key].as_str().map(str::to_owned).with_context(|| format!("no {key} in {d}"))
                };
                Ok(Director {
                    id: text("id")?,
                    netns: text("netns")?,
                    admin_socket: text("admin_socket")?,
                    metrics: text("metrics")?,
                    daemon: d["pids"]["daemon"]
                        .as_u64()
                        .context("the director has no daemon process ID")?
                        as u32,
                })
            })
            .collect()
    }

    /// The addresses at which the directors serve the admin API over TLS. Labs of older releases have none.
    pub fn admin_addresses(&self) -> Result<Vec<std::net::SocketAddr>> {
        let address = |director: &Director| {
            let file = std::fs::read_to_string(
                Path::new(&director.admin_socket).with_file_name("node.toml"),
            )?;
            let value = file.lines().find_map(|line| line.strip_prefix("admin-address = "));
            Ok(value.context("the director has no admin-address")?.trim_matches('"').parse()?)
        };
        self.directors()?.iter().map(address).collect()
    }

    /// Builds a command that runs `program` in a namespace.
    pub fn command_in(&self, netns: &str, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", netns]).arg(program);
        command
    }

    /// Returns the interface of a namespace's default route.
    pub fn interface(&self, netns: &str) -> Result<String> {
        let mut ip = Command::new("ip");
        let text = run(ip.args(["-n", netns, "route", "show", "default"]), Duration::from_secs(5))?
            .ok()?;
        let words: Vec<&str> = text.split_whitespace().collect();
        let dev = words.iter().position(|w| *w == "dev").and_then(|i| words.get(i + 1));
        Ok((*dev.with_context(|| format!("{netns} has no default route: {text}"))?).to_owned())
    }

    /// Runs the `holdfast` command-line tool against a director's admin socket.
    pub fn holdfast(&self, director: &Director, args: &[&str]) -> Result<CommandOutput> {
        run(
            Command::new(binary("holdfast"))
                .args(["--socket", &director.admin_socket])
                .args(["--output", "json"])
                .args(args),
            Duration::from_secs(60),
        )
    }

    /// Runs `holdfast` against a director and parses its output as JSON.
    pub fn query(&self, director: &Director, args: &[&str]) -> Result<Value> {
        let text = self.holdfast(director, args)?.ok()?;
        serde_json::from_str(&text).with_context(|| format!("{args:?} printed {text}"))
    }

    /// Waits until the cluster reports that it has settled.
    pub fn wait_until_settled(&self, director: &Director, deadline: Duration) -> Result<Value> {
        eventually("the cluster settles", deadline, || {
            let status = self.query(director, &["status"])?;
            if status["cluster"]["settled"] != Value::Bool(true) {
                bail!("unsettled: {}", status["cluster"]["unsettled"]);
            }
            Ok(status)
        })
    }

    /// Removes the lab and returns any error. Dropping the lab also removes it, but returns no error.
    pub fn down(self) -> Result<()> {
        self.take_down()?.ok().map(|_| ())
    }

    /// Prints the last warnings of each daemon, because the logs are removed with the lab.
    fn print_warnings(&self) {
        for director in self.directors().unwrap_or_default() {
            let log = Path::new(&director.admin_socket).with_file_name("holdfastd.log");
            let log = std::fs::read_to_string(log).unwrap_or_default();
            let warnings: Vec<_> = log
                .lines()
                .filter(|line| line.contains("WARN") || line.contains("ERROR"))
                .collect();
            for line in &warnings[warnings.len().saturating_sub(12)..] {
                eprintln!("{}: {line}", director.id);
            }
        }
    }

    fn take_down(&self) -> Result<CommandOutput> {
        run(
            Command::new(binary("holdfast-chaos")).args(["lab", "down", "--lab"]).arg(&self.file),
            Duration::from_secs(60),
        )
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.file.exists() {
            return;
        }
        self.print_warnings();
        if let Err(error) = self.take_down() {
            eprintln!("cannot remove the lab: {error:#}");
        }
    }
}
