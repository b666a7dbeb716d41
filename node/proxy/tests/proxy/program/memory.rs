//! Tests the memory that clients can make the program use.

use std::fs;
use std::process::Command;

use holdfast_schema::config::{ListenerProtocol, ListenerSpec};
use holdfast_schema::proxy::ProxyConfig;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use super::director::Cluster;
use super::machine::{Machine, PROGRAM, Proxy, succeeds};
use crate::support::{self, CLIENT, Ca, Echo, Http2, Parts, Scripted, VIP, Wire};

/// The limit on the program's writable address space. An allocation beyond it aborts the program.
const ADDRESS_SPACE: usize = 512 << 20;

struct Capped {
    proxy: Proxy,
    machine: Machine,
    _cluster: Cluster,
}

impl Capped {
    fn start(mut config: ProxyConfig, arguments: &[&str]) -> Capped {
        support::raise_descriptor_limit();
        (config.revision, config.http().header_timeout_ms) = (1, Some(600_000));
        let cluster = Cluster::start(1).unwrap();
        cluster.configure(&config);
        let mut machine = Machine::enrolled(&cluster);
        machine.program = machine.path("capped");
        let script =
            format!("#!/bin/sh\nulimit -d {}\nexec '{PROGRAM}' \"$@\"\n", ADDRESS_SPACE >> 10);
        fs::write(machine.path("script"), script).unwrap();
        // A file that this process has written may be open in another test's child, and could then not be executed.
        succeeds(Command::new("install").arg(machine.path("script")).arg(&machine.program));
        let proxy = machine.run(arguments);
        super::eventually("the proxy is ready", || machine.status_of("/healthz") == 200);
        Capped { proxy, machine, _cluster: cluster }
    }

    async fn stream(&self, port: u16) -> TcpStream {
        let mut stream = TcpStream::connect(self.machine.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        stream
            .write_all(&support::proxy_header((CLIENT, 1).into(), (VIP, port).into()))
            .await
            .unwrap();
        stream
    }

    async fn connect(&self) -> Wire {
        Wire::new(self.stream(80).await)
    }

    /// A figure of `/proc/PID/status`, in KiB.
    fn memory(&self, name: &str) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.proxy.pid())).unwrap();
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    async fn wait_for_connections(&self, count: f64) {
        let gauge = "holdfast_proxy_open_connections{listener=\"web\"}";
        support::eventually(|| self.machine.metric(gauge) == count).await;
    }
}

/// Sends an endless response on every connection.
async fn flood(backend: Scripted) {
    loop {
        let mut server = backend.accept().await;
        tokio::spawn(async move {
            server.head().await;
            server.send("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n\r\n").await;
            let block: Vec<u8> = (0..4096).map(|_| rand::random()).collect::<Vec<u8>>().repeat(64);
            while server.0.write_all(&block).await.is_ok() {}
        });
    }
}

#[test]
fn limits_hold_under_a_memory_cap() {
    let runtime = Runtime::new().unwrap();
    let (echo, endless) =
        runtime.block_on(async { (Echo::start("a").await, Scripted::start().await) });
    let mut config = support::config([echo.spec()]);
    config.groups.insert("endless".into(), support::group([endless.spec()]));
    config.rule(|rule| (rule.path, rule.group) = (Some("/endless".into()), Some("endless".into())));
    let capped = Capped::start(config, &["--max-connections", "100", "--max-requests", "40"]);
    let before = capped.memory("VmRSS");
    runtime.block_on(async {
        tokio::spawn(flood(endless));

        // Unfinished headers of nearly the maximum size, on connections up to and beyond the limit.
        let mut clients = Vec::new();
        for _ in 0..300 {
            let mut client = capped.connect().await;
            client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}", "x".repeat(60_000))).await;
            clients.push(client);
        }
        assert_eq!(capped.connect().await.get("/", &[]).await.status(), 503);
        for client in &mut clients {
            assert_eq!(client.ask(&"x".repeat(10_000)).await.status(), 431);
        }
        drop(clients);
        capped.wait_for_connections(0.0).await;

        // Endless responses that the client does not read, on streams up to and beyond the limit.
        let client = Http2::new(capped.stream(80).await).await;
        let mut responses = Vec::new();
        for _ in 0..120 {
            let (response, _) = client.open("GET", "http://a/endless", &[], true).await;
            responses.push(support::soon(response).await.unwrap());
        }
        let count =
            |status: u16| responses.iter().filter(|response| response.status() == status).count();
        assert_eq!((count(200), count(503)), (40, 80));
        drop((responses, client));
        capped.wait_for_connections(0.0).await;

        // A body that is larger than the cap.
        let mut client = capped.connect().await;
        assert_eq!(client.get("/", &[]).await.status(), 200);
        client.send_get("/endless", &[]).await;
        client.head().await;
        let mut received = 0;
        while received < ADDRESS_SPACE {
            received += client.chunk().await.len();
        }
    });
    let growth = capped.memory("VmHWM") - before;
    assert!(growth < 128 << 10, "{growth} KiB");
}

#[test]
fn idle_connections_need_little_memory() {
    const COUNT: usize = 1500;
    let (runtime, ca) = (Runtime::new().unwrap(), Ca::generate("ca"));
    for (tls, allowed) in [(false, 16), (true, 24)] {
        let mut config = support::config([runtime.block_on(Echo::start("a")).spec()]);
        if tls {
            config.listeners =
                vec![ListenerSpec::new("web", VIP, 80, ListenerProtocol::Https, "app")];
            config.http().certificates = vec!["site".into()];
            config.certificates.insert("site".into(), ca.issue(&["example.com"]));
        }
        let capped = Capped::start(config, &[]);
        let open = async |count: usize| {
            let mut clients = Vec::new();
            for _ in 0..count {
                let stream = capped.stream(80).await;
                let mut client = if tls {
                    Wire::new(ca.connect(stream, "example.com", "http/1.1").await.unwrap())
                } else {
                    Wire::new(stream)
                };
                assert_eq!(client.get("/", &[]).await.status(), 200);
                clients.push(client);
            }
            clients
        };
        let _warm = runtime.block_on(open(100));
        let before = capped.memory("VmRSS");
        let _clients = runtime.block_on(open(COUNT));
        let growth = capped.memory("VmRSS").saturating_sub(before);
        assert!(growth <= allowed * COUNT, "{growth} KiB with tls = {tls}");
    }
}
