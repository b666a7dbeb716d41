//! Starts one of the three compared proxies for a test case, with a listener and a backend for each route.
//!
//! The other two proxies are configured to resemble Holdfast: they stream bodies, pool connections, and abort a request
//! if its client disconnects.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use holdfast_proxy::{Options, Server};
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{
    AccessLog, BackendProtocol, ListenerProtocol, ListenerSpec, RequestBody, Scheduler,
};
use holdfast_schema::proxy::{ProxyBackend, ProxyConfig, Secret};
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::certificates::Certificates;
use super::script::{Route, Row};
use crate::support::without_probes;
use crate::support::{group, soon};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Product {
    Holdfast,
    Nginx,
    Haproxy,
}

#[derive(Clone, Copy)]
pub struct Addresses {
    /// The listener's address, which is the destination in the PROXY header.
    pub front: SocketAddr,
    /// The address on which the proxy accepts the listener's connections.
    pub proxy: SocketAddr,
    pub backend: SocketAddr,
}

/// The name of a route's listener.
pub fn listener_name(route: Route) -> String {
    format!("from-{}-to-{}", route.client, route.backend).replace('.', "")
}

pub struct Setup<'a> {
    pub product: Product,
    pub row: &'a Row,
    pub certificates: &'a Certificates,
    /// A loopback address that no other test case uses.
    pub host: Ipv4Addr,
}

pub struct Running {
    _server: Option<Server>,
    process: Option<Child>,
    pub directory: TempDir,
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Setup<'_> {
    pub fn addresses(&self, route: Route) -> Addresses {
        let index = Route::all().position(|other| other == route).unwrap() as u16;
        let [front, backend] = [1000, 2000].map(|base| SocketAddr::from((self.host, base + index)));
        let proxy =
            if self.product == Product::Holdfast { (self.host, 3000).into() } else { front };
        Addresses { front, proxy, backend }
    }

    fn timeout_seconds(&self) -> u32 {
        if self.row.times_out { 3 } else { 600 }
    }

    pub async fn start(&self) -> Running {
        let directory = TempDir::new().unwrap();
        let (path, address) = (directory.path(), self.addresses(self.row.routes[0]).proxy);
        let (program, arguments, config) = match self.product {
            Product::Holdfast => {
                let options = Options {
                    threads: 1,
                    log_dir: path.into(),
                    limits: without_probes(),
                    ..Options::default()
                };
                let server =
                    Server::start(std::net::TcpListener::bind(address).unwrap(), options).unwrap();
                server.apply(self.holdfast());
                return Running { _server: Some(server), process: None, directory };
            }
            Product::Nginx => ("nginx", ["-e", "stderr", "-c"], self.nginx(path)),
            Product::Haproxy => ("haproxy", ["-db", "-q", "-f"], self.haproxy(path)),
        };
        for (index, issued) in self.certificates.listed.iter().enumerate() {
            fs::write(
                path.join(format!("{index}.pem")),
                issued.pem.chain.clone() + &issued.pem.key.0,
            )
            .unwrap();
        }
        fs::write(path.join("config"), config).unwrap();
        let process = Command::new(program)
            .args(arguments)
            .arg(path.join("config"))
            .stderr(File::create(path.join("stderr")).unwrap())
            .spawn();
        let process = process.unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
        let mut running = Running { _server: None, process: Some(process), directory };
        for &route in &self.row.routes {
            soon(running.await_listener(self.addresses(route).proxy)).await;
        }
        running
    }

    fn holdfast(&self) -> ProxyConfig {
        let mut config = ProxyConfig {
            lips: vec!["127.0.0.0/8".parse().unwrap()],
            secret: Secret("secret".into()),
            ..ProxyConfig::default()
        };
        for (index, issued) in self.certificates.listed.iter().enumerate() {
            config.certificates.insert(format!("c{index}"), issued.pem.clone());
        }
        for (&route, id) in self.row.routes.iter().zip(1..) {
            let (name, Addresses { front, backend, .. }) =
                (listener_name(route), self.addresses(route));
            let protocol =
                if route.client.tls { ListenerProtocol::Https } else { ListenerProtocol::Http };
            let mut listener = ListenerSpec::new(&name, front.ip(), front.port(), protocol, &name);
            let (http, timeout) = (&mut listener.options.http, self.timeout_seconds() * 1000);
            (http.header_timeout_ms, http.connect_timeout_ms) = (Some(timeout), Some(timeout));
            http.access_log = AccessLog::Files;
            // As with `proxy_request_buffering off` for nginx.
            http.request.request_body = Some(RequestBody::Streamed);
            if route.client.tls {
                http.certificates = config.certificates.keys().cloned().collect();
            }
            (listener.idle_timeout_ms, listener.options.scheduler) =
                (timeout, Scheduler::RoundRobin);
            config.listeners.push(listener);
            let mut group = group([ProxyBackend {
                id: BackendId(id),
                name: name.clone(),
                address: backend,
                weight: 100,
                keeps_clients: true,
                reserve: None,
                max_requests: None,
            }]);
            (group.tls, group.keep_alive_ms) = (route.backend.tls, Some(60_000));
            if route.backend.is_http2() {
                group.protocol = BackendProtocol::Http2;
            }
            config.groups.insert(name, group);
        }
        config
    }

    /// Builds nginx's configuration. HTTP/2 backends use the gRPC module, which also forwards ordinary requests,
    /// because nginx 1.22 has no other way to send HTTP/2 to a backend.
    fn nginx(&self, directory: &Path) -> String {
        let directory = directory.display();
        let mut text = format!(
            "daemon off; master_process off; pid {directory}/pid; events {{ worker_connections 4096; }}
             http {{ access_log off; client_max_body_size 0; proxy_http_version 1.1; proxy_buffering off;
             proxy_request_buffering off; proxy_set_header Connection ''; proxy_set_header Host $host;\n"
        );
        for name in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
            text += &format!("{name}_temp_path {directory}/{name};\n");
        }
        let towards_backends = ["proxy", "grpc"].into_iter().flat_map(|module| {
            ["connect", "read", "send"].map(|event| format!("{module}_{event}"))
        });
        for name in ["client_header", "client_body", "send"]
            .map(String::from)
            .into_iter()
            .chain(towards_backends)
        {
            text += &format!("{name}_timeout {}s;\n", self.timeout_seconds());
        }
        for &route in &self.row.routes {
            let (name, Addresses { front, backend, .. }) =
                (listener_name(route), self.addresses(route));
            let word = |condition, word| if condition { word } else { "" };
            let (ssl, http2) =
                (word(route.client.tls, "ssl"), word(route.client.is_http2(), "http2"));
            let pass = if route.backend.is_http2() { "grpc_pass grpc" } else { "proxy_pass http" };
            let secure = word(route.backend.tls, "s");
            text += &format!("upstream {name} {{ server {backend}; keepalive 32; }}\n");
            for (index, issued) in self.certificates.listed.iter().enumerate() {
                let pem = format!("{directory}/{index}.pem");
                let keys = format!("ssl_certificate {pem}; ssl_certificate_key {pem};");
                text += &format!(
                    "server {{ listen {front} {ssl} {http2} proxy_protocol; server_name {}; {}
                     location / {{ {pass}{secure}://{name}; }} }}\n",
                    issued.name,
                    if route.client.tls { &keys } else { "" },
                );
            }
        }
        text + "}\n"
    }

    fn haproxy(&self, directory: &Path) -> String {
        let mut text = String::from(
            "global\n nbthread 1\n maxconn 400\ndefaults\n mode http\n option abortonclose\n http-reuse always\n retries 1\n",
        );
        for name in ["connect", "client", "server", "http-request"] {
            text += &format!(" timeout {name} {}s\n", self.timeout_seconds());
        }
        let files = (0..self.certificates.listed.len())
            .map(|index| format!(" crt {}/{index}.pem", directory.display()));
        let files: String = files.collect();
        for &route in &self.row.routes {
            let (name, Addresses { front, backend, .. }) =
                (listener_name(route), self.addresses(route));
            let bind = if route.client.tls {
                format!("ssl{files} alpn h2,http/1.1")
            } else {
                String::new()
            };
            let server = match (route.backend.tls, route.backend.is_http2()) {
                (true, _) => format!("ssl verify none alpn {}", route.backend.alpn()),
                (false, true) => "proto h2".into(),
                (false, false) => String::new(),
            };
            text += &format!(
                "listen {name}\n bind {front} accept-proxy {bind}\n server only {backend} {server}\n"
            );
        }
        text
    }
}

impl Running {
    async fn await_listener(&mut self, address: SocketAddr) {
        while TcpStream::connect(address).await.is_err() {
            if let Some(status) = self.process.as_mut().unwrap().try_wait().unwrap() {
                panic!(
                    "{status}: {}",
                    fs::read_to_string(self.directory.path().join("stderr")).unwrap()
                );
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
