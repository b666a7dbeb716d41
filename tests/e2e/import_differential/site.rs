//! Runs two load balancers side by side in one lab: the original program with its configuration file, and Holdfast with
//! the import of that file.
//!
//! Probes for Holdfast come from the lab's first client. The program runs in the namespace of the second client, where
//! the VIPs and the clients' addresses are local. Both therefore serve the same addresses and use the same servers.

use std::fmt::{self, Write};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_config::parse_cluster;
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_tests::prelude::*;
use socket2::Socket;

use super::Program;
use super::probes::{self, CLIENTS, Endpoint, Probe, Reply};
use super::servers::{self, Servers};

/// How long to wait for the original load balancer's reply before a probe counts as refused. A slow reply cannot hide
/// an import that is too permissive, because the test then requires Holdfast to refuse that probe too.
const ORIGINAL_PATIENCE: Duration = Duration::from_secs(3);

/// The addresses that a generated file may use.
pub struct Addresses {
    /// The two VIPs. A wildcard address in the generated file stands for both.
    pub vips: [IpAddr; 2],
    /// The address of the servers' machine. The import substitutes it for a server's loopback address.
    pub backend: IpAddr,
    /// The folder of the generated file.
    pub dir: PathBuf,
}

impl Addresses {
    pub fn server(&self, pool: usize, member: usize) -> SocketAddr {
        (self.backend, servers::port(pool, member)).into()
    }
}

pub struct Site {
    pub addresses: Addresses,
    servers: Servers,
    original_netns: String,
    lab: Lab,
}

impl Site {
    pub fn up() -> Result<Site> {
        let lab = Lab::serving(1, 1, 2, &["--proxies"])?;
        let addresses = Addresses {
            vips: [lab.spare_vips[0], lab.spare_vips[1]],
            backend: lab.backends[0].addr,
            dir: lab.dir().to_owned(),
        };
        // Write the password file twice. The original load balancer expects it next to the generated configuration. The
        // lab's proxies expect it two levels above their state directories.
        for dir in [&addresses.dir, &lab.proxies[0].state_dir.join("../..")] {
            fs::write(dir.join("staff"), probes::USERS)?;
            fs::set_permissions(dir.join("staff"), PermissionsExt::from_mode(0o644))?;
        }
        let (original_netns, gateway) = (lab.clients[1].netns.clone(), lab.client_address(0)?);
        for client in CLIENTS {
            run_in(lab.client(), &format!("ip address add {client}/32 dev lo"))?;
            run_in(lab.router(), &format!("ip route add {client}/32 via {gateway}"))?;
        }
        for address in CLIENTS.map(IpAddr::V4).iter().chain(&addresses.vips) {
            run_in(&original_netns, &format!("ip address add {address}/32 dev lo"))?;
        }
        let servers = Servers::start(lab.backend(), addresses.backend)?;
        Ok(Site { addresses, servers, original_netns, lab })
    }

    pub fn down(self) -> Result<()> {
        drop(self.servers);
        self.lab.down()
    }

    fn file(&self, program: &Program) -> PathBuf {
        self.addresses.dir.join(format!("{}.conf", program.name))
    }

    /// Writes the file, and starts the program. Removing the lab also ends the program.
    pub fn start(&self, program: &Program, text: &str) -> Result<Original<'_>> {
        let [pid_file, log] =
            ["original.pid", "original.log"].map(|name| self.addresses.dir.join(name));
        fs::write(self.file(program), text)?;
        fs::write(&pid_file, "")?;
        let words = (program.command)(&self.file(program), &pid_file);
        let mut command = command_in(&self.original_netns, &words[0]);
        // The output goes to a file, because the background process would keep a pipe open.
        command
            .args(&words[1..])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?);
        ensure!(
            command.status()?.success(),
            "the program refuses the file: {}",
            fs::read_to_string(&log)?
        );
        let pid = eventually("the program writes its PID", TIMEOUT, || {
            Ok(fs::read_to_string(&pid_file)?.trim().parse()?)
        })?;
        Ok(Original { site: self, pid })
    }

    /// Imports the program's file, and waits until the cluster serves the result.
    pub fn import(&self, program: &Program) -> Result<Imported> {
        let Addresses { vips, backend, dir } = &self.addresses;
        let mut import = Command::new(binary("holdfast"));
        import.args(["--output", "json", "import", "--from", program.name]).arg(self.file(program));
        import.args(vips.map(|vip| format!("--vip={vip}"))).arg(format!("--loopback={backend}"));
        import.args(self.lab.lip_pools.iter().map(|prefix| format!("--lip-pool={prefix}")));
        let output = run(&mut import, TIMEOUT)?;
        if output.code != 0 && output.stderr.contains("that can become a listener") {
            let pool = &self.lab.lip_pools;
            let text = format!("kind = \"cluster\"\nlip-pool = {pool:?}\n");
            return self.apply(text, vec![format!("left-out: {}", output.stderr)]);
        }
        let result: Value = serde_json::from_str(&output.ok()?)?;
        let note = |note: &Value| {
            let [class, setting, reason] =
                ["class", "setting", "reason"].map(|key| note[key].as_str().unwrap_or(""));
            format!("{class}: line {}: `{setting}`: {reason}", note["line"])
        };
        let notes = result["notes"].as_array().context("the import has no notes")?;
        let text = result["file"].as_str().context("the import has no file")?;
        self.apply(text.to_owned(), notes.iter().map(note).collect()).with_context(|| {
            format!("cannot apply the import of a file in {}:\n{text}", dir.display())
        })
    }

    fn apply(&self, text: String, notes: Vec<String>) -> Result<Imported> {
        let Addresses { vips, backend, dir } = &self.addresses;
        // These listeners keep both VIPs announced, so that every probe reaches the director.
        let mut applied = format!(
            "{text}\n[[group]]\nname = \"anchor\"\nhealth = {{ type = \"none\" }}\n\
             backend = [{{ name = \"anchor\", address = \"{backend}:7\" }}]\n"
        );
        for vip in vips {
            write!(
                applied,
                "[[listener]]\nname = \"anchor-{vip}\"\nvip = \"{vip}\"\nport = 7\ngroup = \"anchor\"\n"
            )?;
        }
        let file = dir.join("imported.toml");
        fs::write(&file, &applied)?;
        let cluster = Cluster::of(&self.lab);
        cluster.holdfast(&format!("apply {} --force test", file.display()))?;
        vips.iter().try_for_each(|vip| cluster.wait_until_routed(*vip))?;
        eventually("the director and the proxy serve the file", TIMEOUT, || {
            let status = cluster.status()?;
            ensure!(status.backends.iter().all(|b| b.healthy.is_some()), "a backend is unchecked");
            let revisions = [
                cluster.total("holdfast_config_revision", &[])?,
                proxies::values(&self.lab, "holdfast_proxy_config_revision", &[])?[0],
            ];
            ensure!(revisions == [status.revision as f64; 2], "{revisions:?}");
            Ok(())
        })?;
        Ok(Imported { spec: parse_cluster(&applied, "imported.toml")?, text, notes })
    }

    pub fn ask_original(&self, probes: &[Probe]) -> Result<Vec<Reply>> {
        probes::send(&self.original_netns, &self.servers, probes, ORIGINAL_PATIENCE)
    }

    /// Sends probes to Holdfast. Fails if a probe's connection stays open without a response, so that a slow reply is
    /// never mistaken for a refusal.
    pub fn ask_holdfast(&self, probes: &[Probe]) -> Result<Vec<Reply>> {
        let replies = probes::send(self.lab.client(), &self.servers, probes, TIMEOUT)?;
        for (probe, reply) in probes.iter().zip(&replies) {
            ensure!(!reply.is_silent, "Holdfast does not respond to {probe}");
        }
        Ok(replies)
    }

    /// Sends a request to the program and then to Holdfast, and returns both responses.
    pub fn exchange(&self, endpoint: Endpoint, request: &str) -> Result<[String; 2]> {
        let [theirs, ours] = [self.original_netns.as_str(), self.lab.client()].map(|netns| {
            let mut socket = in_netns(netns, || endpoint.socket())?;
            socket.connect_timeout(&endpoint.front.into(), TIMEOUT)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.write_all(request.as_bytes())?;
            anyhow::Ok(io::read_to_string(socket)?)
        });
        Ok([theirs?, ours?])
    }

    /// Starts a connection for each endpoint, without waiting for it.
    pub fn expect_drops(&self, endpoints: &[Endpoint]) -> Result<Drops<'_>> {
        let before = self.dropped_packets()?;
        let connect = |endpoint: &Endpoint| {
            let socket = endpoint.socket()?;
            socket.set_nonblocking(true)?;
            socket.connect(&endpoint.front.into()).ok();
            Ok((*endpoint, socket))
        };
        let sockets = in_netns(self.lab.client(), || endpoints.iter().map(connect).collect())?;
        Ok(Drops { site: self, before, sockets })
    }

    fn dropped_packets(&self) -> Result<f64> {
        let count = |reason| Cluster::of(&self.lab).drops(reason);
        ["xdp_client_denied", "client_denied", "no_listener"].into_iter().map(count).sum()
    }
}

/// Connection attempts that the director must drop.
pub struct Drops<'s> {
    site: &'s Site,
    before: f64,
    sockets: Vec<(Endpoint, Socket)>,
}

impl Drops<'_> {
    /// Waits until the director has counted a drop for each attempt, and checks that none has succeeded.
    pub fn verify(self) -> Result<()> {
        eventually("the director drops the denied connections", TIMEOUT, || {
            let dropped = self.site.dropped_packets()? - self.before;
            ensure!(dropped >= self.sockets.len() as f64, "{dropped} packets were dropped");
            Ok(())
        })?;
        for (endpoint, socket) in &self.sockets {
            ensure!(
                socket.peer_addr().is_err(),
                "the cluster file denies {endpoint:?}, but it is connected"
            );
        }
        Ok(())
    }
}

/// The running program.
pub struct Original<'s> {
    site: &'s Site,
    pid: u32,
}

impl Original<'_> {
    /// Kills the program, and waits until its ports are free.
    pub fn stop(self) -> Result<()> {
        signal(self.pid, "KILL")?;
        let sockets = || run_in(&self.site.original_netns, "ss -Htln");
        until("the program's ports are free", TIMEOUT, || Ok(sockets()?.is_empty()))
    }
}

/// The result of an import.
pub struct Imported {
    spec: ClusterSpec,
    text: String,
    /// Each note begins with its class.
    notes: Vec<String>,
}

impl Imported {
    /// Whether the director must drop an endpoint's connections, because the imported cluster file has no matching
    /// listener or denies the client.
    pub fn drops(&self, Endpoint { client, front }: &Endpoint) -> bool {
        let candidates = self.spec.listeners.iter().filter(|listener| {
            (listener.vip, listener.transport()) == (front.ip(), Protocol::Tcp)
                && listener.ports().contains(front.port())
        });
        // A listener with a single port takes precedence over a listener with a port range.
        candidates.max_by_key(|listener| listener.ports().only()).is_none_or(|listener| {
            let http = &listener.options.http;
            // If `trusted_proxies` is set, the director leaves `allow` and `deny` to Holdfast's proxies. The director
            // then drops packets only because of `trusted_only`.
            if !http.trusted_proxies.is_empty() {
                return http.trusted_only
                    && !http.trusted_proxies.iter().any(|p| p.contains((*client).into()));
            }
            let [allowed, denied] = [&listener.options.allow, &listener.options.deny].map(|list| {
                list.iter()
                    .filter(|prefix| prefix.contains((*client).into()))
                    .map(Prefix::length)
                    .max()
            });
            denied > allowed || allowed.is_none() && !listener.options.allow.is_empty()
        })
    }

    /// Whether a note reports that a setting was left out or replaced by a placeholder.
    pub fn reports_loss(&self) -> bool {
        self.notes
            .iter()
            .any(|note| note.starts_with("left-out") || note.starts_with("placeholder"))
    }
}

impl fmt::Display for Imported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.text, self.notes.join("\n"))
    }
}
