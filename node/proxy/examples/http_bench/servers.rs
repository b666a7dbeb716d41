//! Starts the backend and the three proxies with equivalent configurations.

use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_config::parse_rule;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{ListenerProtocol, ListenerSpec, RuleSpec};
use holdfast_schema::proxy::{
    HeaderKey, ProxyBackend, ProxyCertificate, ProxyConfig, ProxyGroup, Secret,
};
use holdfast_test_support::certificates::Certified;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::Pid;
use rustls::pki_types::CertificateDer;
use tempfile::TempDir;

use crate::director::Cluster;

pub const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
pub const HEADER_KEY: HeaderKey = HeaderKey([7; 16]);
pub const HOST: &str = "bench.test";
pub const SMALL_BYTES: usize = 100;
pub const LARGE_BYTES: usize = 1 << 20;

/// The compared programs.
pub enum Proxy {
    Nginx,
    Haproxy,
    /// The label to print in the results, the path of the executable, and the number of rules.
    Holdfast(&'static str, PathBuf, u16),
}

/// The ports of a proxy on 127.0.0.1.
#[derive(Clone, Copy)]
pub struct Ports {
    pub http: u16,
    pub https: u16,
}

/// A running server. Dropping the value kills it.
pub struct Server {
    pub name: &'static str,
    pub ports: Ports,
    child: Child,
    _cluster: Option<Cluster>,
}

impl Server {
    /// The CPU time of all threads, including their time in the kernel.
    pub fn cpu_time(&self) -> Result<Duration> {
        let process = Pid::from_raw(self.child.id() as i32);
        Ok(nix::time::clock_getcpuclockid(process)?.now()?.into())
    }

    pub fn resident_kib(&self) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        Ok(line.context("no VmRSS")?.trim_end_matches("kB").trim().parse()?)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The parts that all measurements share.
pub struct Bench {
    pub certificate: CertificateDer<'static>,
    pem: ProxyCertificate,
    /// The core of the proxies. The client and the backend share another core.
    proxy_core: usize,
    backend_port: u16,
    /// The number of backends in Holdfast's group.
    backends: u32,
    _backend: Option<Server>,
    directory: TempDir,
}

/// Rule 0 matches all requests of the benchmark. The others match none, and use every kind of condition in turn.
fn rule(number: u16) -> Result<RuleSpec> {
    let text = match number % 8 {
        _ if number == 0 => format!("host = '{HOST}', path-start = '/'"),
        0 => format!("host = 'site{number}.test'"),
        1 => format!("host = '*.site{number}.test', path-prefix = '/api'"),
        2 => format!("host = '{HOST}', path-prefix = '/app{number}'"),
        3 => format!("path-regex = '^/shop{number}/[0-9]+$'"),
        4 => format!("header = 'X-Tenant: {number}'"),
        5 => format!("cookie = 'group={number}'"),
        6 => format!("method = 'GET', query = 'version={number}'"),
        _ => format!("client = ['10.{}.{}.0/24']", number / 256, number % 256),
    };
    parse_rule(&text).map_err(anyhow::Error::msg)
}

fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let sockets =
        (0..N).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let mut ports = [0; N];
    for (port, socket) in ports.iter_mut().zip(&sockets) {
        *port = socket.local_addr()?.port();
    }
    Ok(ports)
}

/// Confines this thread, and the threads and processes that it starts from now on, to one core. Returns another core.
fn divide_cores() -> Result<usize> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let cores: Vec<_> =
        (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)).collect();
    ensure!(cores.len() >= 2, "the benchmark needs two cores");
    let mut own = CpuSet::new();
    own.set(cores[0])?;
    sched_setaffinity(Pid::from_raw(0), &own)?;
    Ok(cores[1])
}

impl Bench {
    pub fn new(backends: u32) -> Result<Bench> {
        let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
        let directory = tempfile::tempdir()?;
        fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
        let own = Certified::self_signed(HOST);
        let pem = ProxyCertificate { chain: own.pem, key: Secret(own.key) };
        fs::write(directory.path().join("site.pem"), format!("{}{}", pem.chain, pem.key.0))?;
        fs::write(directory.path().join("large"), vec![b'x'; LARGE_BYTES])?;
        let ([port], certificate) = (free_ports()?, own.der.clone());
        let proxy_core = divide_cores()?;
        let mut bench = Bench {
            certificate,
            pem,
            proxy_core,
            backend_port: port,
            backends,
            _backend: None,
            directory,
        };

        let (root, small) = (bench.directory.path().display(), "x".repeat(SMALL_BYTES));
        let site = format!(
            "server {{ listen 127.0.0.1:{port} backlog=4096; root {root}; sendfile on;
                location = /large {{ }} location / {{ return 200 {small}; }} }}"
        );
        let mut command = Command::new("nginx");
        command.args(bench.nginx_arguments(port, &site)?);
        bench._backend =
            Some(bench.spawn("backend", command, Ports { http: port, https: port })?);
        Ok(bench)
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn spawn(&self, name: &'static str, mut command: Command, ports: Ports) -> Result<Server> {
        let log = self.path(&format!("{}.log", ports.http));
        let child = command.stderr(File::create(&log)?).spawn();
        let child = child.with_context(|| format!("cannot start {name}"))?;
        let mut server = Server { name, ports, child, _cluster: None };
        let deadline = Instant::now() + Duration::from_secs(20);
        while TcpStream::connect(("127.0.0.1", ports.https)).is_err() {
            let starting = server.child.try_wait()?.is_none() && Instant::now() < deadline;
            ensure!(starting, "{name} does not listen: {}", fs::read_to_string(&log)?);
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(server)
    }

    fn nginx_arguments(&self, port: u16, site: &str) -> Result<[String; 4]> {
        let (file, temporary) = (self.path(&format!("{port}.conf")), self.path("nginx"));
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let paths = paths.map(|kind| format!("{kind}_temp_path {temporary};")).concat();
        fs::write(
            &file,
            format!(
                "daemon off; master_process off; pid {file}.pid; events {{ worker_connections 11000; }}
                http {{ access_log off; keepalive_requests 1000000000; keepalive_timeout 300; {paths} {site} }}"
            ),
        )?;
        Ok(["-e".into(), "stderr".into(), "-c".into(), file])
    }

    pub fn start(&self, proxy: &Proxy) -> Result<Server> {
        let [http, https] = free_ports()?;
        let (ports, pem, backend) =
            (Ports { http, https }, self.path("site.pem"), self.backend_port);
        let mut command = Command::new("taskset");
        command.args(["-c", &self.proxy_core.to_string()]);
        match proxy {
            Proxy::Nginx => {
                let site = format!(
                    "upstream web {{ server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }}
                    server {{
                        listen 127.0.0.1:{http} proxy_protocol backlog=4096;
                        listen 127.0.0.1:{https} proxy_protocol backlog=4096 ssl http2;
                        ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};
                        proxy_http_version 1.1; proxy_max_temp_file_size 0; proxy_buffers 8 64k;
                        proxy_set_header Connection ''; proxy_set_header Host $host;
                        proxy_set_header X-Forwarded-For $proxy_protocol_addr;
                        proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Host $host;
                        location / {{ proxy_pass http://web; }}
                    }}"
                );
                command.arg("nginx").args(self.nginx_arguments(http, &site)?);
                self.spawn("nginx", command, ports)
            }
            Proxy::Haproxy => {
                let file = self.path(&format!("{http}.cfg"));
                let text = format!(
                    "global
                        nbthread 1
                        maxconn 10100
                        no strict-limits
                    listen web
                        mode http
                        timeout connect 5s
                        timeout client 300s
                        timeout server 300s
                        bind 127.0.0.1:{http} accept-proxy
                        bind 127.0.0.1:{https} accept-proxy ssl crt {pem} alpn h2,http/1.1
                        http-request set-header X-Forwarded-For %[src]
                        http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
                        http-request set-header X-Forwarded-Host %[req.hdr(host)]
                        http-reuse always
                        server b1 127.0.0.1:{backend}\n"
                );
                fs::write(&file, text)?;
                command.args(["haproxy", "-db", "-f", &file]);
                self.spawn("haproxy", command, ports)
            }
            Proxy::Holdfast(name, program, rules) => {
                self.start_holdfast(name, program, *rules, command, [http, https])
            }
        }
    }

    /// Starts the real program, which receives its configuration from an imitated director.
    fn start_holdfast(
        &self,
        name: &'static str,
        program: &Path,
        rules: u16,
        mut command: Command,
        [port, status_port]: [u16; 2],
    ) -> Result<Server> {
        let common = ["--user", "nobody", "--state-dir", &self.path(&format!("{port}.state"))];
        let cluster = Cluster::start(1)?;
        cluster.configure(&self.holdfast_config(rules)?);
        let mut enrol = Command::new(program);
        enrol.args(common).args(["enrol", "--token", &cluster.token().encode()]);
        enrol.args([
            "--address",
            &format!("127.0.0.1:{port}"),
            "--status-port",
            &status_port.to_string(),
        ]);
        let output = enrol.output().with_context(|| format!("cannot run {}", program.display()))?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        command.arg(program).args(common).args([
            "run",
            "--threads",
            "1",
            "--log-dir",
            &self.path("logs"),
        ]);
        let mut server = self.spawn(name, command, Ports { http: port, https: port })?;
        server._cluster = Some(cluster);
        Ok(server)
    }

    fn holdfast_config(&self, rules: u16) -> Result<ProxyConfig> {
        let mut plain = ListenerSpec::new("plain", VIP.into(), 80, ListenerProtocol::Http, "web");
        let mut secure =
            ListenerSpec::new("secure", VIP.into(), 443, ListenerProtocol::Https, "web");
        secure.options.http.certificates = vec!["site".to_owned()];
        plain.options.http.rules = (0..rules).rev().map(rule).collect::<Result<_>>()?;
        secure.options.http.rules.clone_from(&plain.options.http.rules);
        let backend = |number| ProxyBackend {
            id: BackendId(number),
            name: format!("b{number}"),
            address: (Ipv4Addr::LOCALHOST, self.backend_port).into(),
            weight: 100,
            keeps_clients: true,
            reserve: None,
            max_requests: None,
        };
        let group = ProxyGroup {
            backends: (1..=self.backends).map(backend).collect(),
            ..ProxyGroup::default()
        };
        Ok(ProxyConfig {
            revision: 1,
            lips: vec!["127.0.0.0/8".parse()?],
            listeners: vec![plain, secure],
            groups: [("web".to_owned(), group)].into(),
            certificates: [("site".to_owned(), self.pem.clone())].into(),
            secret: Secret(rand::random::<u128>().to_string()),
            header_key: Some(HEADER_KEY),
            ..ProxyConfig::default()
        })
    }
}
