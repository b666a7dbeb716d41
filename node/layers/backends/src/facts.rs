//! Serves `GET /v1/backend-facts` over HTTPS. The *facts* are the parts of the cluster's configuration that the agent
//! (the program `holdfast-backend`) needs on a backend, such as the VIPs and the directors' addresses. The endpoint is
//! read-only and requires a client certificate issued by the cluster's CA.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use holdfast_node_cluster::Node;
use holdfast_node_cluster::endpoint::EndpointTls;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::facts::{BackendFacts, GUE_PORT, VipFacts};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use holdfast_state_store::pki::backends;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

/// The time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of concurrent handshakes. Further connections wait.
const MAX_HANDSHAKES: usize = 64;

/// Extracts the information that backends need from the cluster state.
pub fn from_cluster(cluster: &ClusterState) -> BackendFacts {
    let vip = |spec: &holdfast_schema::config::ListenerSpec| VipFacts {
        address: spec.vip,
        protocol: spec.transport(),
        port: spec.port,
        ports: spec.options.ports.clone(),
        backend_port: spec.options.backend_port,
        mode: spec.mode,
        group: Some(spec.group.clone()),
        mss: spec.options.mss,
        idle_timeout_ms: Some(spec.idle_timeout_ms),
    };
    // Draining and unhealthy backends are included: they may still have sessions.
    let backends = |name: &String| {
        let backends =
            cluster.groups.get(name).into_iter().flat_map(|group| group.backends.values());
        (name.clone(), backends.map(|backend| backend.spec.address).collect())
    };
    let groups: BTreeSet<&String> = cluster.listeners.values().map(|l| &l.spec.group).collect();
    let mut facts = BackendFacts {
        revision: cluster.revision,
        lips: cluster.spec.lip_pool.clone(),
        directors: cluster.members.values().map(|member| member.address.ip()).collect(),
        vips: cluster.listeners.values().map(|listener| vip(&listener.spec)).collect(),
        groups: groups.into_iter().map(backends).collect(),
    };
    list_gue_ports(&mut facts);
    facts
}

/// Lists a backend that has no port a second time, with the GUE port, if a full-NAT listener forwards UDP to that port.
/// Agents must stop accepting GUE packets in this case, and those of earlier releases look only at backends' ports.
fn list_gue_ports(facts: &mut BackendFacts) {
    let reaches_gue_port = |vip: &&VipFacts| {
        (vip.mode, vip.protocol) == (ForwardingMode::FullNat, Protocol::Udp)
            && vip.forwards_to_port(GUE_PORT)
    };
    let exposed: BTreeSet<&String> =
        facts.vips.iter().filter(reaches_gue_port).filter_map(|vip| vip.group.as_ref()).collect();
    for (_, backends) in facts.groups.iter_mut().filter(|(name, _)| exposed.contains(name)) {
        let without_port = backends.iter().filter(|backend| backend.port() == 0);
        let added: Vec<_> = without_port.map(|b| SocketAddr::new(b.ip(), GUE_PORT)).collect();
        backends.extend(added);
    }
}

/// Opens the endpoint's listening socket.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Serves the endpoint indefinitely.
pub async fn run(listener: TcpListener, node: Arc<Node>) {
    let Ok(address) = listener.local_addr() else { return };
    let router = Router::new().route("/v1/backend-facts", get(get_facts)).with_state(node.clone());
    let (ready, streams) = mpsc::channel(MAX_HANDSHAKES);
    tokio::spawn(accept_tls(listener, node, ready));
    if let Err(error) = axum::serve(Streams { address, streams }, router).await {
        tracing::error!(%error, "the backend-facts server stopped; backends will receive no updates");
    }
}

async fn get_facts(State(node): State<Arc<Node>>) -> Result<Json<BackendFacts>, StatusCode> {
    node.cluster()
        .map(|cluster| Json(from_cluster(&cluster)))
        .ok_or(StatusCode::SERVICE_UNAVAILABLE)
}

/// Accepts connections and runs their TLS handshakes concurrently, so that a slow client does not block others.
async fn accept_tls(listener: TcpListener, node: Arc<Node>, ready: mpsc::Sender<TlsConnection>) {
    let permits = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let mut tls = EndpointTls::default();
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a backend's connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(acceptor) = tls.get(&node, None, backends::server) else { continue };
        let ready = ready.clone();
        tokio::spawn(async move {
            match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                // Sending fails only if the server has stopped.
                Ok(Ok(stream)) => drop(ready.send((stream, from)).await),
                Ok(Err(error)) => tracing::debug!(%from, %error, "not a backend of this cluster"),
                Err(_) => tracing::debug!(%from, "the TLS handshake timed out"),
            }
            drop(permit);
        });
    }
}

type TlsConnection = (TlsStream<TcpStream>, SocketAddr);

/// Connections that have completed the TLS handshake.
struct Streams {
    address: SocketAddr,
    streams: mpsc::Receiver<TlsConnection>,
}

impl axum::serve::Listener for Streams {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> TlsConnection {
        match self.streams.recv().await {
            Some(connection) => connection,
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{Backend, BackendId, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, GroupSpec, NumberSet};

    use super::*;

    #[test]
    fn facts_list_lips_directors_and_vips() {
        let mut cluster = cluster();
        cluster.spec.lip_pool = vec!["198.51.100.0/28".parse().unwrap()];
        for listener in cluster.listeners.values_mut() {
            listener.spec.mode = ForwardingMode::DsrTunnel;
        }
        let facts = from_cluster(&cluster);
        assert_eq!((facts.revision, facts.lips), (cluster.revision, cluster.spec.lip_pool));
        assert_eq!(facts.directors.len(), cluster.members.len());
        assert!(facts.vips.iter().all(|vip| vip.mode == ForwardingMode::DsrTunnel));
        assert_eq!(facts.vips.len(), cluster.listeners.len());
    }

    #[test]
    fn range_with_gue_port_is_visible_to_older_agents() {
        let facts = |ports, backend_port| {
            let mut cluster = cluster();
            let spec = BackendSpec::new("b1", "10.0.0.1:0".parse().unwrap());
            let backends =
                [("b1".to_owned(), Backend { id: BackendId(7), spec: spec.into() })].into();
            let group = Group { id: GroupId(1), spec: GroupSpec::new("web"), backends };
            cluster.groups.insert("web".to_owned(), group);
            let listener = &mut cluster.listeners.get_mut("web").unwrap().spec;
            (listener.protocol, listener.port) = (Protocol::Udp.into(), 6_000);
            listener.options.ports = NumberSet::new([ports]);
            listener.options.backend_port = backend_port;
            serde_json::to_value(from_cluster(&cluster)).unwrap()
        };
        let exposed = serde_json::json!(["10.0.0.1:0", "10.0.0.1:6080"]);
        let range = facts(6_000..=6_100, None);
        assert_eq!(range["groups"]["web"], exposed);
        assert_eq!(range["vips"][0]["port"], 6_000);
        assert_eq!(range["vips"][0]["ports"], "6000-6100");
        assert_eq!(facts(6_000..=6_001, Some(6_080))["groups"]["web"], exposed);
        for harmless in [facts(6_000..=6_079, None), facts(6_000..=6_100, Some(53))] {
            assert_eq!(harmless["groups"]["web"], serde_json::json!(["10.0.0.1:0"]));
        }
    }

    #[test]
    fn listener_facts_include_backends_mss_and_timeout() {
        let mut cluster = cluster();
        let address: SocketAddr = "10.0.0.1:80".parse().unwrap();
        let spec = BackendSpec {
            name: "b1".to_owned(),
            address,
            weight: 0,
            draining: true,
            ..Default::default()
        };
        for name in ["web", "unused"] {
            let backends =
                [("b1".to_owned(), Backend { id: BackendId(7), spec: spec.clone().into() })].into();
            let spec = GroupSpec {
                name: name.to_owned(),
                health: Default::default(),
                backends: vec![spec.clone()].into(),
                ..Default::default()
            };
            cluster.groups.insert(name.to_owned(), Group { id: GroupId(1), spec, backends });
        }
        cluster.listeners.get_mut("web").unwrap().spec.options.mss = Some(1200);
        let facts = from_cluster(&cluster);
        assert_eq!(facts.groups, [("web".to_owned(), vec![address])].into());
        let vip = &facts.vips[0];
        assert_eq!(
            (vip.group.as_deref(), vip.mss, vip.idle_timeout_ms),
            (Some("web"), Some(1200), Some(900_000))
        );
    }
}
