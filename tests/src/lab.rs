//! Creates a lab for one test by running `holdfast-chaos lab up`, and removes the lab afterwards.

use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use holdfast_chaos::Certificate;
use holdfast_chaos::describe::{self, Description};
use tempfile::TempDir;

use crate::prelude::*;

/// Substrings that identify the warnings that daemons print at every start.
const ROUTINE_WARNINGS: [&str; 3] =
    ["cannot connect to peer", "refused a connection", "locked-memory"];

/// Creates a temporary directory for a test. The directory's name contains the process ID, so that leftovers can be
/// identified.
pub fn temp_dir() -> Result<TempDir> {
    let prefix = format!("hf-test-{}-", std::process::id());
    Ok(tempfile::Builder::new().prefix(&prefix).tempdir_in("/tmp")?)
}

/// A lab that is removed when this value is dropped. It dereferences to the description that `lab up` has written.
pub struct Lab {
    /// The directors, with the daemons that the lab has started.
    pub directors: Vec<Director>,
    description: Description,
    /// Whether the planned change that follows a director's start may still be in progress.
    pub(crate) is_settling: AtomicBool,
    dir: TempDir,
    file: PathBuf,
}

impl Deref for Lab {
    type Target = Description;

    fn deref(&self) -> &Description {
        &self.description
    }
}

impl Lab {
    /// Creates a lab and waits until its cluster has settled. The test process owns the lab. If the process is killed
    /// before it can drop the lab, the command `lab down --stale` removes the lab.
    pub fn up(directors: u32, backends: u32, clients: u32) -> Result<Lab> {
        Lab::up_with(directors, backends, clients, &[])
    }

    /// Like [`Lab::up`], but passes further options to `lab up`.
    pub fn up_with(directors: u32, backends: u32, clients: u32, options: &[&str]) -> Result<Lab> {
        Lab::up_with_guard(directors, backends, clients, options, &binary("holdfast-guard"))
    }

    /// Like [`Lab::up_with`], but does not wait for the cluster to settle, which saves ten seconds. Until
    /// [`Lab::settle`] returns, directors may deny no session, and query each other about new flows.
    pub fn serving(directors: u32, backends: u32, clients: u32, options: &[&str]) -> Result<Lab> {
        Lab::up_with(directors, backends, clients, &[options, &["--no-settle"]].concat())
    }

    /// Creates a lab with two backends and one client, whose directors run the release in the directory `programs`. Like
    /// [`Lab::serving`], it does not wait for the cluster to settle.
    pub fn of_release(directors: u32, programs: &str) -> Result<Lab> {
        let guard = Path::new(programs).join("holdfast-guard");
        Lab::up_with_guard(directors, 2, 1, &["--older-bin-dir", programs, "--no-settle"], &guard)
    }

    /// Like [`Lab::up_with`], but runs the program `guard` in place of `holdfast-guard`.
    pub fn up_with_guard(
        directors: u32,
        backends: u32,
        clients: u32,
        options: &[&str],
        guard: &Path,
    ) -> Result<Lab> {
        let (dir, owner) = (temp_dir()?, std::process::id());
        let file = dir.path().join("lab.json");
        let size = format!("--directors {directors} --backends {backends} --clients {clients}");
        let mut up = chaos(&format!("lab up --owner {owner} {size}"), &file);
        run(up.args(options).env("HOLDFAST_GUARD", guard), 2 * TIMEOUT)?.ok()?;
        let description = describe::read(&file)?;
        let is_settling = options.contains(&"--no-settle").into();
        let mut lab = Lab { directors: Vec::new(), description, is_settling, dir, file };
        let running =
            lab.description.directors.iter().filter(|_| !options.contains(&"--no-cluster"));
        lab.directors = running.map(Director::new).collect::<Result<_>>()?;
        Ok(lab)
    }

    /// Waits for the end of the planned changes that [`Lab::serving`] or [`Cluster::restart`] has left in progress.
    /// [`Cluster`] and [`Failover`] call this before they stop a director.
    pub fn settle(&self) -> Result<()> {
        if !self.is_settling.swap(false, Relaxed) {
            return Ok(());
        }
        until("the planned changes end", TIMEOUT, || {
            let mut running = self.directors.iter().filter_map(|director| director.cluster().ok());
            Ok(running.all(|cluster| cluster.planned.is_empty()))
        })
    }

    /// A temporary directory that is removed with the lab.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Writes a file into [`Lab::dir`], and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
        let path = self.dir().join(name);
        std::fs::write(&path, content)?;
        Ok(path.display().to_string())
    }

    /// The path of the lab's description file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The namespace of the first client.
    pub fn client(&self) -> &str {
        &self.clients[0].netns
    }

    /// The namespace of the first backend.
    pub fn backend(&self) -> &str {
        &self.backends[0].netns
    }

    /// The namespace of the router.
    pub fn router(&self) -> &str {
        &self.routers[0].netns
    }

    /// The certificate of a lab with `--proxies`.
    pub fn certificate(&self) -> &Certificate {
        self.certificate.as_ref().expect("the lab has proxies")
    }

    /// Returns the socket address of `port` on the first spare VIP.
    pub fn front(&self, port: u16) -> SocketAddr {
        (self.spare_vips[0], port).into()
    }

    /// Returns the socket address of `port` on the backend with this index.
    pub fn server(&self, index: usize, port: u16) -> SocketAddr {
        (self.backends[index].addr, port).into()
    }

    /// The IPv4 address of the client with this index.
    pub fn client_address(&self, index: usize) -> Result<IpAddr> {
        Ok(net::udp(&self.clients[index].netns, self.front(9), TIMEOUT)?.local_addr()?.ip())
    }

    /// Returns one entry for each combination of the VIP's and the backend's address family. An entry has a name, a
    /// spare VIP and the first backend's address. In the first two entries, the VIP and the backend have the same
    /// family.
    pub fn families(&self, port: u16) -> [(&'static str, SocketAddr, SocketAddr); 4] {
        let (four, six) = (self.backends[0].addr, self.backends[0].addr6);
        let all = [
            ("four", self.spare_vips[0], four),
            ("six", self.spare_vips6[0], six),
            ("four-six", self.spare_vips[1], six),
            ("six-four", self.spare_vips6[1], four),
        ];
        all.map(|(name, vip, server)| (name, (vip, port).into(), (server, port).into()))
    }

    /// Starts an [`Echo`] on the backend with this index, and returns its address.
    pub fn echo(&self, index: usize, port: u16) -> Result<SocketAddr> {
        let address = self.server(index, port);
        Echo::start(&self.backends[index].netns, address).map(|_| address)
    }

    /// Builds a command that runs `holdfast-chaos` for this lab.
    pub fn chaos(&self, line: &str) -> Command {
        chaos(line, &self.file)
    }

    /// Builds a command that sends `rate` forged SYNs a second. Its output begins with the number of packets sent.
    pub fn syn_flood(&self, to: SocketAddr, rate: u32, seconds: u32) -> Command {
        self.chaos(&format!("lab flood syn {to} --rate {rate} --seconds {seconds}"))
    }

    /// Runs [`Director::holdfast`] on the first director.
    pub fn holdfast(&self, line: &str) -> Result<Value> {
        self.directors[0].holdfast(line)
    }

    /// Adds a group with options of `group add`. Its backends are named `b1`, `b2` and so on.
    pub fn add_group(&self, name: &str, options: &str, backends: &[SocketAddr]) -> Result<()> {
        self.holdfast(&format!("group add {name} {options}"))?;
        for (number, address) in (1..).zip(backends) {
            self.holdfast(&format!("backend add {name} b{number} {address}"))?;
        }
        Ok(())
    }

    /// Adds a listener for the group of the same name, with options of `listener add`.
    pub fn add_listener(&self, name: &str, front: SocketAddr, options: &str) -> Result<()> {
        let front = format!("--vip {} --port {}", front.ip(), front.port());
        self.holdfast(&format!("listener add {name} {front} --group {name} {options}")).map(drop)
    }

    /// Adds a group with the backend `to`, and its listener.
    pub fn listen(&self, name: &str, at: SocketAddr, to: SocketAddr, options: &str) -> Result<()> {
        self.add_group(name, "", &[to])?;
        self.add_listener(name, at, options)
    }

    /// Starts a TCP exchange from the first client. Retries until the listener at `to` accepts the connection.
    pub fn exchange(&self, to: SocketAddr) -> Result<Exchange> {
        eventually(&format!("{to} is served"), TIMEOUT, || Exchange::tcp(self.client(), to))
    }

    /// The director with this name.
    pub fn director(&self, name: &str) -> Result<&Director> {
        let found = self.directors.iter().find(|director| director.id == name);
        found.with_context(|| format!("the lab has no director {name}"))
    }

    /// Waits until a client's session is replicated, and returns the director that forwards its packets.
    pub fn replicated_owner(&self, client: SocketAddr) -> Result<&Director> {
        eventually("the session is replicated", TIMEOUT / 3, || {
            let session = self.directors[0].session(client)?;
            ensure!(session.replicated, "the session of {client} is not replicated yet");
            self.director(&session.director)
        })
    }

    /// Edits the configuration of the router's BIRD, and returns its previous text.
    pub fn configure_router(&self, edit: impl FnOnce(&str) -> String) -> Result<String> {
        let dir = Path::new(&self.description.directors[0].admin_socket).with_file_name("../r1");
        let before = std::fs::read_to_string(dir.join("bird.conf"))?;
        std::fs::write(dir.join("bird.conf"), edit(&before))?;
        let reply =
            run_in(self.router(), &format!("birdc -s {}/bird.ctl configure", dir.display()))?;
        ensure_contains(reply, &["Reconfig"]).map(|()| before)
    }

    /// Removes the lab and returns any error. Dropping the lab also removes it, but returns no error.
    pub fn down(self) -> Result<()> {
        stdout_of(&mut self.chaos("lab down")).map(drop)
    }
}

fn chaos(line: &str, file: &Path) -> Command {
    let mut command = Command::new(binary("holdfast-chaos"));
    command.args(words(line)).arg("--lab").arg(file);
    command
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.file.exists() {
            return;
        }
        crate::pauses::failed();
        // Print each director's last warnings, because the logs are removed with the lab. Print only a few, so that
        // they do not bury the test's error.
        for director in &self.directors {
            let log = director.log().unwrap_or_default();
            let mut lines = Vec::from_iter(log.lines());
            lines.retain(|line| {
                ["WARN", "ERROR", "panicked"].iter().any(|word| line.contains(word))
            });
            lines.retain(|line| !ROUTINE_WARNINGS.iter().any(|text| line.contains(text)));
            for line in &lines[lines.len().saturating_sub(3)..] {
                eprintln!("{}: {line:.240}", director.id);
            }
        }
        if let Err(error) = stdout_of(&mut self.chaos("lab down")) {
            eprintln!("cannot remove the lab: {error:#}");
        }
    }
}
