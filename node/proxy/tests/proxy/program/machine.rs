//! Provides a proxy's machine: a loopback address, a directory, and the processes that run there.

use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use holdfast_schema::proxy::{ProxyReport, ProxyState};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::director::Cluster;
use super::{eventually, traffic};

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast-proxy");

/// The files and addresses of one proxy.
pub struct Machine {
    directory: TempDir,
    pub program: PathBuf,
    pub address: SocketAddr,
    pub status: SocketAddr,
}

impl Machine {
    pub fn new() -> Machine {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
        // No other test binds this address, so the ports stay free.
        let ip = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random());
        let ports = [(); 2].map(|()| TcpListener::bind((ip, 0)).unwrap());
        let [address, status] = ports.map(|port| port.local_addr().unwrap());
        Machine { directory, program: PROGRAM.into(), address, status }
    }

    pub fn enrolled(cluster: &Cluster) -> Machine {
        let machine = Machine::new();
        succeeds(&mut machine.enrol(&["--token", &cluster.token().encode()]));
        machine
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The names of the files in the state directory.
    pub fn state_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("state")).into_iter().flatten();
        let mut names: Vec<_> =
            entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--user", "nobody", "--state-dir"]).arg(self.path("state")).args(arguments);
        command.env_remove("NOTIFY_SOCKET").env_remove("HOLDFAST_LOG").stdin(Stdio::null());
        command
    }

    pub fn enrol(&self, arguments: &[&str]) -> Command {
        let (address, status) = (self.address.to_string(), self.status.port().to_string());
        let mut command = self.command(&["enrol", "--address", &address, "--status-port", &status]);
        command.args(arguments);
        command
    }

    pub fn run_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(&["run", "--threads", "2", "--log-dir"]);
        command.arg(self.path("logs")).args(arguments);
        command
    }

    /// Starts the proxy, and waits until it has notified the service manager.
    pub fn run(&self, arguments: &[&str]) -> Proxy {
        let (log, socket) = (self.path("log"), self.path("notify"));
        let _ = fs::remove_file(&socket);
        let manager = UnixDatagram::bind(&socket).unwrap();
        manager.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        fs::set_permissions(&socket, Permissions::from_mode(0o777)).unwrap();
        let mut command = self.run_command(arguments);
        command.env("NOTIFY_SOCKET", socket).stderr(File::create(&log).unwrap()).process_group(0);
        let proxy = Proxy { child: command.spawn().unwrap(), log, manager };
        assert_eq!(proxy.notification(), "READY=1\n");
        proxy
    }

    /// The response of the status port.
    pub fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.status).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: proxy\r\n\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    pub fn status_of(&self, path: &str) -> u16 {
        self.get(path)[9..12].parse().unwrap()
    }

    pub fn metric(&self, name: &str) -> f64 {
        let page = self.get("/metrics");
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("{name} is not in:\n{page}")).parse().unwrap()
    }

    /// The revision with which the proxy answers a client.
    pub fn revision(&self) -> u64 {
        traffic::Client::connect(self.address)
            .unwrap()
            .get("/revision")
            .unwrap()
            .body
            .parse()
            .unwrap()
    }

    #[track_caller]
    pub fn wait_for_revision(&self, revision: u64) {
        eventually("the proxy is ready", || self.status_of("/healthz") == 200);
        eventually("the proxy serves the revision", || self.revision() == revision);
    }

    /// The process that the PID file names.
    pub fn pid(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.path("state/pid")).ok()?;
        Some(Pid::from_raw(text.trim().parse().unwrap()))
    }
}

/// A running proxy. Dropping the value kills it and its successors.
pub struct Proxy {
    child: Child,
    log: PathBuf,
    manager: UnixDatagram,
}

impl Proxy {
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// The next message to the service manager.
    pub fn notification(&self) -> String {
        let mut buffer = [0; 4096];
        let length = self.manager.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    #[track_caller]
    pub fn exit_code(&mut self) -> Option<i32> {
        eventually("the process exits", || self.has_exited());
        self.child.wait().unwrap().code()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = killpg(self.pid(), Signal::SIGKILL);
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the proxy's log:\n{}", self.log());
        }
    }
}

#[track_caller]
pub fn succeeds(command: &mut Command) {
    let Output { status, stderr, .. } = command.output().unwrap();
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
}

#[track_caller]
pub fn fails(command: &mut Command, code: i32, message: &str) {
    let Output { status, stderr, .. } = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(status.code() == Some(code) && stderr.contains(message), "{status}: {stderr}");
}

/// Waits until a process has sent a matching report to the first director.
#[track_caller]
pub fn wait_for_report(
    cluster: &Cluster,
    state: ProxyState,
    matches: impl Fn(&ProxyReport) -> bool,
) {
    eventually(&format!("the proxy reports {state:?}"), || {
        cluster.director(0).reports.values().any(|report| report.state == state && matches(report))
    });
}
