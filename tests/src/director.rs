//! Queries one director of a lab, and stops and starts its daemon.

use std::net::SocketAddr;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use holdfast_admin::{Announcement, ClusterStatus, NodeStatus, SessionEntry, SessionList, Status};
use holdfast_chaos::describe::DirectorDescription;
use holdfast_chaos::{LAUNCH_PREFIX, Readiness, has_exited};

use crate::prelude::*;

/// A director of a lab. This type dereferences to `DirectorDescription`.
#[derive(Debug, Clone)]
pub struct Director {
    description: DirectorDescription,
    /// The process ID of the director's daemon.
    pub daemon: u32,
    /// The program of the daemons that [`Director::start`] starts.
    pub program: PathBuf,
}

impl Deref for Director {
    type Target = DirectorDescription;

    fn deref(&self) -> &DirectorDescription {
        &self.description
    }
}

impl Director {
    pub(crate) fn new(description: &DirectorDescription) -> Result<Director> {
        let daemon = description.pids.daemon.context("a daemon has exited")?;
        Ok(Director { description: description.clone(), daemon, program: binary("holdfastd") })
    }

    /// A file in the directory of the director's machine.
    pub fn file(&self, name: &str) -> PathBuf {
        Path::new(&self.admin_socket).with_file_name(name)
    }

    /// The output of the daemon that the lab has started.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.file("holdfastd.log"))?)
    }

    /// Builds a `holdfast` command with human-readable output. [`words`] splits `line` into the arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary("holdfast"));
        command.args(["--socket", &self.admin_socket]).args(words(line));
        command
    }

    /// Runs `holdfast`, which must succeed, and returns its human-readable output.
    pub fn text(&self, line: &str) -> Result<String> {
        stdout_of(&mut self.command(line))
    }

    /// Runs `holdfast` with JSON output, and accepts any exit code.
    pub fn attempt(&self, line: &str) -> Result<CommandOutput> {
        run(&mut self.command(&format!("--output json {line}")), TIMEOUT)
    }

    /// Runs `holdfast`, which must succeed, and parses its output.
    pub fn holdfast(&self, line: &str) -> Result<Value> {
        let text = self.attempt(line)?.ok()?;
        serde_json::from_str(&text).with_context(|| format!("`{line}` printed {text}"))
    }

    /// Runs a command that creates a token, and returns the token.
    pub fn token(&self, line: &str) -> Result<String> {
        Ok(self.holdfast(line)?["token"].as_str().context("no token was printed")?.to_owned())
    }

    /// Sends a request such as `GET /v1/status` to the admin socket. `Value::Null` stands for no body.
    pub fn request(&self, line: &str, token: Option<&str>, body: Value) -> Result<Value> {
        let stream = UnixStream::connect(&self.admin_socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let text = http::json(stream, line, token, "json", body)?.body;
        serde_json::from_str(&text).context(text)
    }

    /// The director's status.
    pub fn status(&self) -> Result<Status> {
        let status = self.request("GET /v1/status", None, Value::Null)?;
        Ok(Status::from_json(status.to_string().as_bytes())?)
    }

    /// The director's view of its cluster.
    pub fn cluster(&self) -> Result<ClusterStatus> {
        self.status()?.cluster.context("the director is not in a cluster")
    }

    /// The director's view of a member.
    pub fn node(&self, name: &str) -> Result<NodeStatus> {
        let found = self.cluster()?.nodes.into_iter().find(|node| node.name == name);
        found.with_context(|| format!("{name} is not a member"))
    }

    /// The warnings that `holdfast status` prints.
    pub fn warnings(&self) -> Result<String> {
        Ok(self.holdfast("status")?["warnings"].to_string())
    }

    /// The sessions that `holdfast session list` prints with these options.
    pub fn sessions(&self, options: &str) -> Result<Vec<SessionEntry>> {
        let list = self.holdfast(&format!("session list {options}"))?;
        Ok(serde_json::from_value::<SessionList>(list)?.sessions)
    }

    /// The newest session of a client. An earlier connection to another listener may have used the same port.
    pub fn session(&self, client: SocketAddr) -> Result<SessionEntry> {
        let all = self.sessions(&format!("--client {client}"))?;
        let found = all.into_iter().min_by_key(|session| session.record.created_age_ms);
        found.with_context(|| format!("{client} has no session"))
    }

    /// Fetches the director's metrics, and returns [`Metrics::sum`].
    pub fn metric(&self, name: &str, labels: &[&str]) -> Result<f64> {
        Metrics::fetch(&self.netns, &self.metrics)?.sum(name, labels)
    }

    /// Waits until the director reports that the cluster has settled.
    pub fn wait_until_settled(&self, deadline: Duration) -> Result<()> {
        eventually("the cluster settles", deadline, || Readiness::Settled.check(&self.cluster()?))
    }

    /// Like `wait_until_settled`, but does not wait for a planned change to end.
    pub fn wait_until_serving(&self) -> Result<()> {
        eventually("the cluster serves", 2 * TIMEOUT, || Readiness::Serving.check(&self.cluster()?))
    }

    /// Waits until the director announces its routes.
    pub fn wait_until_announced(&self) -> Result<()> {
        until("the routes are announced", TIMEOUT, || {
            Ok(self.node(&self.id)?.announcement == Some(Announcement::Announced))
        })
    }

    /// Kills the daemon, without waiting for its exit.
    pub fn kill(&self) -> Result<()> {
        signal(self.daemon, "KILL")
    }

    /// Sends SIGTERM to the daemon, and waits for its exit.
    pub fn stop(&self) -> Result<()> {
        signal(self.daemon, "TERM")?;
        self.wait_for_exit()
    }

    /// Waits until the daemon's ports and files are free.
    pub fn wait_for_exit(&self) -> Result<()> {
        until("the daemon exits", TIMEOUT, || Ok(has_exited(self.daemon)))
    }

    /// Adds top-level keys to the node file.
    pub fn add_node_keys(&self, keys: &str) -> Result<()> {
        let text = std::fs::read_to_string(self.file("node.toml"))?;
        Ok(std::fs::write(self.file("node.toml"), format!("{keys}\n{text}"))?)
    }

    /// Builds the command of a new daemon, which has the same share of the processors as the lab's own daemons.
    pub fn daemon_command(&self, join_token: Option<&str>) -> Command {
        let mut command = command_in(&self.netns, LAUNCH_PREFIX[0]);
        command.args(&LAUNCH_PREFIX[1..]).arg(&self.program);
        command.arg("--config").arg(self.file("node.toml"));
        command.envs(join_token.map(|token| ("HOLDFAST_JOIN_TOKEN", token)));
        command
    }

    /// Starts a new daemon after the exit of the previous one, and waits until it responds.
    pub fn start(&self, join_token: Option<&str>) -> Result<Background> {
        self.wait_for_exit()?;
        let daemon = Background::start(&mut self.daemon_command(join_token))?;
        eventually("the daemon responds", TIMEOUT, || self.status()).map(|_| daemon)
    }
}
