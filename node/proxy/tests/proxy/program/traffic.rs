//! Provides a backend, a configuration that uses it, and clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{ListenerProtocol, ListenerSpec, RuleSpec};
use holdfast_schema::proxy::{ProxyBackend, ProxyConfig, ProxyGroup, Secret};

use super::director::Cluster;
use super::eventually;
use super::machine::{Machine, Proxy};

const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
pub const BACKEND: BackendId = BackendId(7);

/// A configuration that answers `/revision` with its revision, and sends other requests to `backend`.
pub fn config(revision: u64, backend: Option<&Backend>) -> ProxyConfig {
    let mut listener = ListenerSpec::new("web", VIP.into(), 80, ListenerProtocol::Http, "web");
    listener.options.http.rules.push(RuleSpec {
        path: Some("/revision".to_owned()),
        status: Some(200),
        body: Some(revision.to_string()),
        ..RuleSpec::default()
    });
    let backends = backend.map(|backend| ProxyBackend {
        id: BACKEND,
        name: "b1".to_owned(),
        address: backend.0.local_addr().unwrap(),
        weight: 100,
        keeps_clients: true,
        reserve: None,
        max_requests: None,
    });
    let group = ProxyGroup { backends: Vec::from_iter(backends), ..ProxyGroup::default() };
    ProxyConfig {
        revision,
        lips: vec!["127.0.0.0/8".parse().unwrap()],
        listeners: vec![listener],
        groups: [("web".to_owned(), group)].into(),
        secret: Secret("the secret of the cluster".to_owned()),
        ..ProxyConfig::default()
    }
}

/// A proxy that serves revision 1 of a cluster with one director.
pub struct Serving {
    pub proxy: Proxy,
    pub machine: Machine,
    pub cluster: Cluster,
    pub backend: Backend,
}

impl Serving {
    pub fn start(prepare: impl FnOnce(&mut Machine), arguments: &[&str]) -> Serving {
        let cluster = Cluster::start(1).unwrap();
        let backend = Backend(TcpListener::bind("127.0.0.1:0").unwrap());
        cluster.configure(&config(1, Some(&backend)));
        let mut machine = Machine::enrolled(&cluster);
        prepare(&mut machine);
        let proxy = machine.run(arguments);
        machine.wait_for_revision(1);
        Serving { proxy, machine, cluster, backend }
    }

    /// Sends a request, and returns when the backend has received it.
    pub fn begin_request(&self) -> PendingRequest {
        let mut client = Client::connect(self.machine.address).unwrap();
        client.send("/slow").unwrap();
        self.backend.0.set_nonblocking(true).unwrap();
        let mut accepted = None;
        eventually("the backend is contacted", || {
            accepted = self.backend.0.accept().ok();
            accepted.is_some()
        });
        let backend = accepted.unwrap().0;
        BufReader::new(&backend).lines().find(|line| line.as_ref().unwrap().is_empty());
        PendingRequest { client, backend }
    }
}

/// A backend whose responses the test writes.
pub struct Backend(TcpListener);

/// A request that the backend has not answered yet.
pub struct PendingRequest {
    pub client: Client,
    backend: TcpStream,
}

impl PendingRequest {
    #[track_caller]
    pub fn completes(mut self) {
        let response = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nslow";
        self.backend.write_all(response).unwrap();
        assert_eq!(self.client.receive().unwrap().body, "slow");
    }
}

/// A successful response.
#[derive(Debug)]
pub struct Response {
    pub body: String,
    /// Whether it has `Connection: close`.
    pub closes: bool,
}

/// A connection as a director opens it.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(proxy: SocketAddr) -> std::io::Result<Client> {
        let mut stream = TcpStream::connect(proxy)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let addresses =
            (SocketAddr::from(([198, 51, 100, 1], 40_000)), SocketAddr::from((VIP, 80)));
        let command = ppp::v2::Version::Two | ppp::v2::Command::Proxy;
        let header =
            ppp::v2::Builder::with_addresses(command, ppp::v2::Protocol::Stream, addresses);
        stream.write_all(&header.build()?)?;
        Ok(Client(BufReader::new(stream)))
    }

    fn send(&mut self, path: &str) -> std::io::Result<()> {
        self.0.get_mut().write_all(format!("GET {path} HTTP/1.1\r\nHost: web\r\n\r\n").as_bytes())
    }

    pub fn receive(&mut self) -> Result<Response> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head)? > 0, "the connection was closed");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.context("no length")?.parse()?];
        self.0.read_exact(&mut body)?;
        Ok(Response { body: String::from_utf8(body)?, closes: head.contains("connection: close") })
    }

    pub fn get(&mut self, path: &str) -> Result<Response> {
        self.send(path)?;
        self.receive()
    }
}

/// Clients that send requests without retries, half of them on persistent connections.
pub struct Load {
    stop: Arc<AtomicBool>,
    requests: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// With `until_refused`, a client ends at a refused connection, which a director would send to another proxy.
    pub fn start(proxy: SocketAddr, until_refused: bool) -> Load {
        let mut load = Load { stop: Arc::default(), requests: Arc::default(), threads: Vec::new() };
        for persistent in [false, true, false, true] {
            let (stop, requests) = (load.stop.clone(), load.requests.clone());
            load.threads.push(thread::spawn(move || {
                let mut open = None;
                while !stop.load(Ordering::Relaxed) {
                    let mut client = match open.take().map_or_else(|| Client::connect(proxy), Ok) {
                        Err(error)
                            if until_refused
                                && error.kind() == std::io::ErrorKind::ConnectionRefused =>
                        {
                            break;
                        }
                        other => other?,
                    };
                    let response = client.get("/revision")?;
                    open = (persistent && !response.closes).then_some(client);
                    requests.fetch_add(1, Ordering::Relaxed);
                    // This limits the rate, so that the test does not run out of ports.
                    thread::sleep(Duration::from_millis(2));
                }
                Ok(())
            }));
        }
        load.wait_for_progress();
        load
    }

    pub fn wait_for_progress(&self) {
        let goal = self.requests.load(Ordering::Relaxed) + 40;
        eventually("requests succeed", || {
            self.requests.load(Ordering::Relaxed) >= goal
                || self.threads.iter().any(JoinHandle::is_finished)
        });
    }

    #[track_caller]
    pub fn assert_no_failure_until_refused(self) {
        eventually("all clients are refused", || self.threads.iter().all(JoinHandle::is_finished));
        self.assert_no_failure();
    }

    #[track_caller]
    pub fn assert_no_failure(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap().unwrap();
        }
    }
}
