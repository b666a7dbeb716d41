//! Runs a proxy in the test's process, with mock backends and clients on the loopback interface.

mod backend;
mod certificates;
mod http2;
mod wire;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use holdfast_config::parse_cluster;
use holdfast_proxy::{Limits, Options, Server};
use holdfast_schema::config::{HttpOptions, ListenerProtocol, ListenerSpec, RuleSpec};
use holdfast_schema::proxy::{ProxyBackend, ProxyConfig, ProxyGroup, Secret};
use holdfast_test_support::poll::until_async;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use ppp::v2::{Builder, Command, Protocol, Version};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

pub use self::backend::{Echo, Scripted, Unreachable};
pub use self::certificates::Ca;
pub use self::http2::{Http2, read_body};
pub use self::wire::{Message, Wire};

pub const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 10));
pub const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7));

/// The key with which a chunked body reaches an HTTP/1 backend as it arrives.
pub const STREAMED: &str = "request-body = 'streamed'";

pub const BUFFER_LIMIT: usize = 4 << 20;

/// Fails the test if `future` takes so long that it must be stuck.
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("timed out")
}

pub async fn eventually(condition: impl FnMut() -> bool) {
    until_async(Duration::from_secs(30), "a condition", condition).await;
}

/// The tests run in parallel, and together need more than the usual 1,024 descriptors.
pub fn raise_descriptor_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}

pub fn group(backends: impl IntoIterator<Item = ProxyBackend>) -> ProxyGroup {
    // Use a long keep-alive time. With the default, a POST request might or might not reuse a connection, depending on
    // the machine's speed.
    let keep_alive_ms = Some(30_000);
    ProxyGroup { backends: backends.into_iter().collect(), keep_alive_ms, ..ProxyGroup::default() }
}

/// A configuration with the `http` listener `web` on port 80, whose group `app` has these backends.
pub fn config(backends: impl IntoIterator<Item = ProxyBackend>) -> ProxyConfig {
    ProxyConfig {
        lips: vec!["127.0.0.1/32".parse().unwrap()],
        listeners: vec![ListenerSpec::new("web", VIP, 80, ListenerProtocol::Http, "app")],
        groups: [("app".to_owned(), group(backends))].into(),
        secret: Secret("the cluster's secret".into()),
        ..ProxyConfig::default()
    }
}

/// Like [`config`], but `keys` gives the listener's keys and rules in cluster file syntax. `keys` may also refer to the
/// group `other`.
pub fn site(backends: impl IntoIterator<Item = ProxyBackend>, keys: &str) -> ProxyConfig {
    let protocol = if keys.contains("protocol =") { "" } else { "protocol = 'http'" };
    let file = format!(
        "kind = 'cluster'\nlip-pool = ['192.0.2.0/28']\ngroup = [{{ name = 'app' }}, {{ name = 'other' }}]
        [[listener]]\nname = 'web'\nvip = '{VIP}'\nport = 80\ngroup = 'app'\n{protocol}\n{keys}"
    );
    let spec = parse_cluster(&file, "site.toml").unwrap_or_else(|errors| panic!("{errors}"));
    ProxyConfig { listeners: spec.listeners.to_vec(), ..config(backends) }
}

/// Shortcuts to the parts of [`config`].
pub trait Parts {
    fn web(&mut self) -> &mut ListenerSpec;
    fn app(&mut self) -> &mut ProxyGroup;

    fn http(&mut self) -> &mut HttpOptions {
        &mut self.web().options.http
    }

    /// Appends a rule to the listener.
    fn rule(&mut self, edit: impl FnOnce(&mut RuleSpec)) {
        let mut rule = RuleSpec::default();
        edit(&mut rule);
        self.http().rules.push(rule);
    }
}

impl Parts for ProxyConfig {
    fn web(&mut self) -> &mut ListenerSpec {
        &mut self.listeners[0]
    }

    fn app(&mut self) -> &mut ProxyGroup {
        self.groups.get_mut("app").unwrap()
    }
}

pub fn proxy_header(client: SocketAddr, front: SocketAddr) -> Vec<u8> {
    Builder::with_addresses(Version::Two | Command::Proxy, Protocol::Stream, (client, front))
        .build()
        .unwrap()
}

/// Limits that stop the proxy from probing failed backends. A scripted backend would mistake a probe for the next
/// request.
pub fn without_probes() -> Limits {
    Limits { probe_interval: Duration::from_secs(3600), ..Limits::default() }
}

pub struct Proxy {
    pub server: Server,
    pub address: SocketAddr,
    pub config: ProxyConfig,
    pub logs: TempDir,
    pub files: TempDir,
    next_port: AtomicU16,
}

impl Proxy {
    /// Starts a proxy with one thread, so that all connections share one pool.
    pub fn start(config: ProxyConfig) -> Proxy {
        Proxy::start_with(config, 1, without_probes())
    }

    pub fn start_with(config: ProxyConfig, threads: usize, limits: Limits) -> Proxy {
        raise_descriptor_limit();
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let (logs, files) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let server = Server::start(
            socket,
            Options {
                threads,
                limits,
                log_limit: u64::MAX,
                log_dir: logs.path().into(),
                files_dir: files.path().into(),
                buffer_dir: files.path().into(),
                buffer_limit: BUFFER_LIMIT as u64,
            },
        )
        .unwrap();
        assert_eq!(server.apply(config.clone()), [""; 0]);
        Proxy { server, address, config, logs, files, next_port: AtomicU16::new(40_000) }
    }

    /// Applies a changed configuration, which must have no problems.
    pub fn change(&mut self, edit: impl FnOnce(&mut ProxyConfig)) {
        edit(&mut self.config);
        assert_eq!(self.server.apply(self.config.clone()), [""; 0]);
    }

    /// Writes a password file or an error page, and returns the proxy's problems.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Vec<String> {
        std::fs::write(self.files.path().join(name), content).unwrap();
        self.server.reload_files()
    }

    pub async fn connect_from(&self, client: &str) -> Wire {
        Wire::new(
            self.dial((client.parse::<IpAddr>().unwrap(), 4000).into(), (VIP, 80).into()).await,
        )
    }

    /// Connects as a director does for a client that has connected to `front`.
    pub async fn dial(&self, client: SocketAddr, front: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(&proxy_header(client, front)).await.unwrap();
        stream
    }

    /// Connects to a port of [`VIP`] from a new port of [`CLIENT`].
    pub async fn stream(&self, port: u16) -> TcpStream {
        let client = (CLIENT, self.next_port.fetch_add(1, Ordering::Relaxed));
        self.dial(client.into(), (VIP, port).into()).await
    }

    pub async fn connect(&self) -> Wire {
        Wire::new(self.stream(80).await)
    }

    pub async fn http2(&self) -> Http2 {
        Http2::new(self.stream(80).await).await
    }

    /// Sends the bytes of a request on a new connection.
    pub async fn ask(&self, request: &str) -> Message {
        self.connect().await.ask(request).await
    }

    /// Sends a GET request on a new connection. Each of `fields` is a line without its end.
    pub async fn get(&self, path: &str, fields: &[&str]) -> Message {
        self.connect().await.get(path, fields).await
    }

    /// The sum of the series of `holdfast_proxy_NAME` that have a label with this value.
    pub fn metric(&self, name: &str, value: &str) -> u64 {
        let (name, value) = (format!("holdfast_proxy_{name}{{"), format!("\"{value}\""));
        let text = self.server.metrics().render();
        let lines = text.lines().filter(|line| line.starts_with(&name) && line.contains(&value));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    pub fn refusals(&self, reason: &str) -> u64 {
        self.metric("refusals_total", reason)
    }
}

/// Upgrades a connection to WebSocket, with data directly behind both headers. Returns the client and the server.
pub async fn websocket(proxy: &Proxy, backend: &Scripted) -> (Wire, Wire) {
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let mut client = proxy.connect().await;
    client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{upgrade}\x01\0")).await;
    let mut server = backend.accept().await;
    assert_eq!(server.head().await.field("upgrade"), Some("websocket"));
    server.send(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}\x01\x02ok")).await;
    assert_eq!(client.head().await.status(), 101);
    assert_eq!(
        (server.bytes(2).await, client.bytes(4).await),
        (b"\x01\0".into(), b"\x01\x02ok".into())
    );
    (client, server)
}
