//! Sets up the two network namespaces of a test. The backend's namespace runs the real `holdfast-backend` binary. In
//! the other namespace, which represents the rest of the network, the test sends and receives raw frames.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use holdfast_test_support::netns::Namespace;
use holdfast_test_support::{installed, privileged};
use serde_json::{Value, json};

use super::client::Port;

pub const BACKEND4: &str = "10.2.0.2";
pub const BACKEND6: &str = "fd02::2";
pub const DIRECTOR4: &str = "10.2.0.1";
pub const DIRECTOR6: &str = "fd02::1";
pub const CLIENT4: &str = "198.51.100.7";
pub const CLIENT6: &str = "2001:db8::77";
pub const VIP4: &str = "203.0.113.10";
pub const VIP6: &str = "2001:db8:1::10";
const CONTAINER4: &str = "172.17.0.2";
/// The time limit for every wait.
pub const TIMEOUT: Duration = Duration::from_secs(10);

const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast-backend");

pub struct World {
    backend: Namespace,
    network: Namespace,
    container: Namespace,
    cgroup: PathBuf,
    folder: tempfile::TempDir,
    /// The name of the directory for pinned BPF objects. Agents with different names do not share programs or maps.
    pub installation: &'static str,
    agent: Option<Child>,
    servers: Vec<Child>,
}

fn try_run(command: &str) -> Output {
    Command::new("sh").args(["-c", command]).output().unwrap()
}

fn run(command: &str) -> String {
    let output = try_run(command);
    assert!(output.status.success(), "`{command}`: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Calls `poll` until it returns a value.
pub fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    holdfast_test_support::poll::retry(TIMEOUT, || poll().ok_or(description))
}

pub fn terminate(child: &mut Child) {
    run(&format!("kill {}", child.id()));
    child.wait().unwrap();
}

impl World {
    /// Creates the namespaces. Nothing runs in them yet. Returns `None` if the test is skipped.
    pub fn new() -> Option<World> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        (privileged() && installed(&["ethtool", "nft", "sysctl"])).then_some(())?;
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let [backend, network, container] =
            ["be", "net", "ct"].map(|role| Namespace::named(&format!("b{n}-{role}")));
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let unified = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        let unified =
            unified.expect("no cgroup v2 hierarchy is mounted").split(' ').nth(1).unwrap();
        let world = World {
            cgroup: Path::new(unified).join(backend.name()),
            backend,
            network,
            container,
            folder: tempfile::tempdir().unwrap(),
            installation: "agent",
            agent: None,
            servers: Vec::new(),
        };
        fs::create_dir(&world.cgroup).unwrap();
        let bpf = world.folder.path().join("bpf");
        fs::create_dir(&bpf).unwrap();
        run(&format!("mount -t bpf hf-backend {}", bpf.display()));
        let (be, net) = (world.backend.name(), world.network.name());
        run(&format!(
            "ip link add l0 netns {net} address 02:00:00:00:00:01 type veth \
                peer name b0 netns {be} address 02:00:00:00:00:02
            ip -n {net} link set lo up; ip -n {be} link set lo up
            ip -n {net} link set l0 up; ip -n {be} link set b0 up
            ip -n {net} address add {DIRECTOR4}/24 dev l0
            ip -n {net} address add {DIRECTOR6}/64 dev l0 nodad
            ip -n {be} address add {BACKEND4}/24 dev b0
            ip -n {be} address add {BACKEND6}/64 dev b0 nodad
            ip -n {be} route add default via {DIRECTOR4}
            ip -n {be} route add default via {DIRECTOR6}"
        ));
        world.write_facts("dsr-tunnel");
        world.write_config("");
        Some(world)
    }

    pub fn pins(&self) -> PathBuf {
        self.folder.path().join("bpf").join(self.installation)
    }

    fn config(&self) -> PathBuf {
        self.folder.path().join("backend.toml")
    }

    /// Writes the default facts, which describe the cluster's VIPs and LIPs to the agent. All listeners use the
    /// forwarding mode `mode`.
    pub fn write_facts(&self, mode: &str) {
        let vip = |address: &str, protocol: &str| json!({ "address": address, "protocol": protocol, "port": 80, "mode": mode });
        self.write_facts_json(&json!({
            "revision": 1,
            "lips": ["10.50.0.0/24", "fd50::/64"],
            "directors": [DIRECTOR4, DIRECTOR6],
            "vips": [vip(VIP4, "tcp"), vip(VIP6, "tcp"), vip(VIP4, "udp"), vip(VIP6, "udp")],
        }));
    }

    pub fn write_facts_json(&self, facts: &Value) {
        let path = self.folder.path().join("facts.json");
        let new = path.with_extension("new");
        fs::write(&new, facts.to_string()).unwrap();
        fs::rename(new, path).unwrap();
    }

    /// Writes the basic configuration, followed by the lines in `extra`.
    pub fn write_config(&self, extra: &str) {
        let text = format!(
            "facts = \"{}\"\npins = \"{}\"\ncgroup = \"{}\"\nrefresh-seconds = 1\n{extra}\n",
            self.folder.path().join("facts.json").display(),
            self.pins().display(),
            self.cgroup.display(),
        );
        fs::write(self.config(), text).unwrap();
    }

    /// Builds a command that runs in the backend's namespace and cgroup. It uses `nsenter`, because `ip netns exec`
    /// would hide the cgroups.
    fn on_backend(&self, program: &Path) -> Command {
        self.in_namespace(self.backend.name(), program)
    }

    fn in_namespace(&self, namespace: &str, program: &Path) -> Command {
        let mut command = Command::new("sh");
        let enter = format!(
            "echo $$ >{}/cgroup.procs; exec nsenter --net=/run/netns/{} \"$@\"",
            self.cgroup.display(),
            namespace
        );
        command.args(["-c", &enter, "-"]).arg(program);
        command
    }

    /// Builds a command that runs the real binary with these arguments, and with only the capabilities of its systemd
    /// unit.
    fn agent(&self, arguments: &[&str]) -> Command {
        let mut command = self.on_backend(Path::new("setpriv"));
        command.args(["--bounding-set=-all,+bpf,+net_admin,+perfmon", "--inh-caps=-all", PROGRAM]);
        command.arg("--config").arg(self.config()).args(arguments);
        command
    }

    /// Runs the binary to completion. Returns its exit code, stdout and stderr.
    pub fn run_command(&self, arguments: &[&str]) -> (i32, String, String) {
        // Use a timeout, because a daemon that wrongly starts would run forever.
        let mut command = self.on_backend(Path::new("timeout"));
        command.args(["20", PROGRAM, "--config"]).arg(self.config()).args(arguments);
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }

    /// Runs `status --json` and parses the output.
    pub fn status(&self) -> Value {
        let (code, output, errors) = self.run_command(&["status", "--json"]);
        assert_eq!(code, 0, "{errors}");
        serde_json::from_str(&output).unwrap()
    }

    pub fn counter(&self, name: &str) -> u64 {
        self.status()["counters"][name].as_u64().unwrap_or_else(|| panic!("no counter {name}"))
    }

    /// Starts the daemon and waits until it has attached all BPF programs.
    pub fn start(&mut self) {
        let socket = self.folder.path().join("notify");
        let _ = fs::remove_file(&socket);
        let listener = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
        listener.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let log = fs::File::create(self.folder.path().join("log")).unwrap();
        let mut command = self.agent(&["run"]);
        let child = command.env("NOTIFY_SOCKET", &socket).stderr(log).spawn().unwrap();
        self.agent = Some(child);
        let mut message = [0; 64];
        wait_for("the daemon", || {
            let exit_status = self.agent.as_mut().unwrap().try_wait().unwrap();
            assert_eq!(exit_status, None, "the daemon exited");
            listener.recv(&mut message).ok()
        });
        assert!(message.starts_with(b"READY=1"));
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    pub fn stop(&mut self) {
        terminate(self.agent.as_mut().unwrap());
        self.agent = None;
    }

    /// Starts another instance of this test binary as a server on the backend ([`super::server`]).
    pub fn serve(&mut self) {
        self.serve_in(self.backend.name().to_owned());
    }

    /// Starts the server in a container, and forwards the backend's IPv4 UDP port to the container as Docker does.
    pub fn serve_in_container(&mut self) {
        let (be, ct, port) = (self.backend.name(), self.container.name(), super::server::IPV4_PORT);
        run(&format!(
            "set -e
            ip link add host0 netns {be} type veth peer name eth0 netns {ct}
            ip -n {be} address add 172.17.0.1/24 dev host0; ip -n {be} link set host0 up
            ip -n {ct} address add {CONTAINER4}/24 dev eth0; ip -n {ct} link set eth0 up
            ip -n {ct} route add default via 172.17.0.1"
        ));
        self.shell(&format!(
            "sysctl -qw net.ipv4.ip_forward=1 && nft \"table ip nat {{ chain published {{ \
             type nat hook prerouting priority dstnat; udp dport {port} dnat to {CONTAINER4}; }}; }}\""
        ));
        self.serve_in(self.container.name().to_owned());
    }

    /// Runs an `#[ignore]` test of this binary on the backend, in the cgroup to which the BPF programs are attached.
    pub fn run_test(&self, name: &str) {
        let mut command = self.on_backend(&std::env::current_exe().unwrap());
        let output = command.args(["--exact", name, "--ignored"]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("1 passed"), "{text}");
    }

    fn serve_in(&mut self, namespace: String) {
        let mut command = self.in_namespace(&namespace, &std::env::current_exe().unwrap());
        command.args(["--exact", "support::server::serve", "--ignored", "--nocapture"]);
        let child =
            command.env(super::server::SERVE_VARIABLE, "1").stdout(Stdio::piped()).spawn().unwrap();
        self.servers.push(child);
        let stdout = self.servers.last_mut().unwrap().stdout.as_mut().unwrap();
        let mut output = String::new();
        while !output.contains(super::server::READY) {
            let mut byte = [0; 64];
            let n = stdout.read(&mut byte).unwrap();
            assert!(n > 0, "the server exited: {output}");
            output.push_str(&String::from_utf8_lossy(&byte[..n]));
        }
    }

    /// Opens a packet socket on the network's end of the link to the backend.
    pub fn port(&self) -> Port {
        Port::open(&self.network, "l0")
    }

    /// Starts a process on the backend that connects to `address`, which is also on the backend. The process relays the
    /// connection through its standard input and output.
    pub fn pipe(&self, address: &str) -> Child {
        let (host, port) = address.rsplit_once(':').unwrap();
        // bash can open TCP connections without another program.
        let script = format!("exec 3<>/dev/tcp/{host}/{port}; head -n 2 >&3; exec cat <&3");
        let mut command = self.on_backend(Path::new("bash"));
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Runs a shell command in the backend's namespace.
    pub fn shell(&self, command: &str) -> String {
        run(&format!("nsenter --net=/run/netns/{} sh -c '{command}'", self.backend.name()))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        for child in self.agent.iter_mut().chain(&mut self.servers) {
            let _ = child.kill();
            let _ = child.wait();
        }
        try_run(&format!("umount {}/bpf", self.folder.path().display()));
        // Processes leave the cgroup shortly after they have been reaped.
        for _ in 0..200 {
            if fs::remove_dir(&self.cgroup).is_ok() {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        eprintln!("{} cannot be removed", self.cgroup.display());
    }
}
