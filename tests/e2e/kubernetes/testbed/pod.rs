//! Does the work of a kubelet and a network plugin: runs each pod's server in a namespace, and reports the pod's status.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;

use super::control_plane::machine;
use super::process::ip;
use super::{Client, Testbed, overlay};

const PODS: &str = "/api/v1/namespaces/default/pods";
/// The TCP port `http` and the UDP port `echo` of every pod.
const PORT: u16 = 8080;
/// The time without requests after which a terminating pod exits. It exceeds kube-proxy's delay of up to one second.
const IDLE: Duration = Duration::from_secs(2);
/// Kubernetes' default grace period.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A pod, which exits and is removed when this value is dropped.
pub struct Pod<'a> {
    /// The name has the form `APP.NUMBER`.
    pub name: String,
    pub client: Client,
    bed: &'a Testbed,
    server: Arc<Server>,
    _runtime: Runtime,
}

impl Testbed {
    /// Starts a ready pod on each of these nodes.
    pub fn pods(&self, app: &str, nodes: impl IntoIterator<Item = u32>) -> Result<Vec<Pod<'_>>> {
        nodes.into_iter().map(|node| self.pod(app, node)).collect()
    }

    /// Starts a ready pod with the label `app`.
    pub fn pod(&self, app: &str, node: u32) -> Result<Pod<'_>> {
        let number = self.next_pod.fetch_add(1, Ordering::Relaxed);
        let (netns, [four, six]) = self.connect_pod(node, number)?;
        let name = format!("{app}.{number}");
        let server = Arc::new(Server { name: name.clone(), last_use: Instant::now().into() });
        let _runtime = in_netns(&netns, || server.clone().start())?;

        let ports = json!([
            {"name": "http", "containerPort": PORT},
            {"name": "echo", "containerPort": PORT, "protocol": "UDP"},
        ]);
        let object = json!({
            "metadata": {"name": name, "labels": {"app": app}},
            "spec": {"nodeName": format!("n{node}"), "containers": [{"name": "main", "image": "none", "ports": ports}]},
        });
        self.api().create(PODS, object)?;
        let status =
            json!({"phase": "Running", "podIP": four, "podIPs": [{"ip": four}, {"ip": six}]});
        self.api().patch(&format!("{PODS}/{name}/status"), json!({"status": status}))?;
        let pod = Pod { name, client: Client::new(&netns), bed: self, server, _runtime };
        pod.set_ready(true)?;
        Ok(pod)
    }

    /// Creates a pod's namespace, and returns its name and addresses.
    fn connect_pod(&self, node: u32, number: u32) -> Result<(String, [String; 2])> {
        // Name the namespace like a backend of the lab, so that it is removed with the lab.
        let netns = format!("hf-{}-b{}", self.lab.run, 1000 + number);
        holdfast_tests::netns::ip(&format!("netns add {netns}"));
        let (four, six) = (format!("10.244.{node}.{number}"), format!("fd00:244:{node}::{number}"));
        if self.plane.has_overlay {
            let addresses = [four, six];
            overlay::connect_pod(&self.lab, node, &netns, &addresses)?;
            return Ok((netns, addresses));
        }
        let (link, gateway) = (format!("pod{number}"), format!("10.244.{node}.1"));
        let outside = format!(
            "link add {link} up type veth peer name eth0 netns {netns}
            address add {gateway}/32 dev {link}
            address add fe80::1/64 dev {link} nodad
            route add {four} dev {link}
            route add {six} dev {link}"
        );
        ip(&self.lab, &machine(&self.lab, node)[0], &outside)?;
        let inside = format!(
            "link set lo up
            link set eth0 up
            address add {four}/32 dev eth0
            address add {six}/128 dev eth0 nodad
            route add default via {gateway} dev eth0 onlink
            route add default via fe80::1 dev eth0"
        );
        ip(&self.lab, &netns, &inside)?;
        Ok((netns, [four, six]))
    }
}

impl Pod<'_> {
    pub fn set_ready(&self, ready: bool) -> Result<()> {
        let condition = json!({"type": "Ready", "status": if ready { "True" } else { "False" }});
        let patch = json!({"status": {"conditions": [condition]}});
        self.bed.api().patch(&format!("{PODS}/{}/status", self.name), patch)
    }

    /// Deletes the pod gracefully. Its server continues to serve.
    pub fn terminate(&self) -> Result<()> {
        self.bed.api().delete(&format!("{PODS}/{}", self.name))?;
        *self.server.last_use.lock().unwrap() = Instant::now();
        Ok(())
    }

    /// Ends a terminating pod when it no longer receives requests.
    pub fn exit_when_idle(self) -> Result<()> {
        eventually("the terminating pod becomes idle", GRACE_PERIOD, || {
            ensure!(
                self.server.last_use.lock().unwrap().elapsed() > IDLE,
                "{} receives requests",
                self.name
            );
            Ok(())
        })
    }
}

impl Drop for Pod<'_> {
    fn drop(&mut self) {
        ip(&self.bed.lab, &self.client.netns, "link delete eth0").ok();
        self.bed.api().delete(&format!("{PODS}/{}?gracePeriodSeconds=0", self.name)).ok();
    }
}

/// Replies to HTTP requests and datagrams with the pod's name and the client's address.
struct Server {
    name: String,
    last_use: Mutex<Instant>,
}

impl Server {
    fn start(self: Arc<Server>) -> Result<Runtime> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
        let listener = runtime.block_on(TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))?;
        let socket = runtime.block_on(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)))?;
        let server = self.clone();
        runtime.spawn(async move {
            while let Ok((stream, peer)) = listener.accept().await {
                tokio::spawn(server.clone().serve(stream, peer));
            }
        });
        runtime.spawn(async move {
            while let Ok((_, peer)) = socket.recv_from(&mut [0; 64]).await {
                socket.send_to(self.reply(peer).as_bytes(), peer).await.ok();
            }
        });
        Ok(runtime)
    }

    async fn serve(self: Arc<Server>, mut stream: TcpStream, peer: SocketAddr) -> Result<()> {
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let mut client = peer;
        while let Some(line) = lines.next_line().await? {
            if let ["PROXY", _, source, ..] = line.split(' ').collect::<Vec<_>>()[..] {
                client.set_ip(source.parse()?);
            } else if line.is_empty() {
                let body = self.reply(client);
                let response =
                    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                writer.write_all(response.as_bytes()).await?;
            }
        }
        Ok(())
    }

    fn reply(&self, client: SocketAddr) -> String {
        *self.last_use.lock().unwrap() = Instant::now();
        format!("{} {}", self.name, client.ip().to_canonical())
    }
}
