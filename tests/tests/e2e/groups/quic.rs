//! Tests the two configurations of docs/quic.md through migrations and a director's death.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::numbered::Clients;
use holdfast_tests::quic::{QuicClient, serve_with};
use holdfast_tests::{Lab, eventually, in_netns};
use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig};

use super::{NO_CHECKS, apply, backend, backends, front, service};

const UNMODIFIED: u16 = 4433;
const WITH_IDS: u16 = 4434;

/// Generates plain connection IDs with this server ID.
struct ServerId(u8);

impl ConnectionIdGenerator for ServerId {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[&[9, self.0][..], &rand::random::<[u8; 8]>()].concat())
    }

    fn cid_len(&self) -> usize {
        10
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

fn ensure_progress(connections: &[(u16, IpAddr, QuicClient)]) -> Result<()> {
    let before = Vec::from_iter(connections.iter().map(|(.., client)| client.rounds()));
    eventually("all QUIC connections continue", TIMEOUT, || {
        for ((port, from, client), before) in connections.iter().zip(&before) {
            ensure!(client.rounds() > before + 10, "from {from} to port {port}");
        }
        Ok(())
    })
}

pub fn check_migration(lab: &Lab, cluster: &mut Cluster, clients: &Clients) -> Result<()> {
    let mut trusted = Vec::new();
    for number in 1..=3 {
        let mut with_ids = EndpointConfig::default();
        with_ids.cid_generator(move || Box::new(ServerId(number)));
        for (port, config) in [(UNMODIFIED, EndpointConfig::default()), (WITH_IDS, with_ids)] {
            let (netns, address) = backend(lab, number, port)?;
            trusted.push(serve_with(&netns, address, config)?);
        }
    }
    let text = service("sticky", UNMODIFIED, "protocol = 'udp'\npersistence = '10m'", NO_CHECKS)
        + &backends(lab, UNMODIFIED, "")?
        + &service("ids", WITH_IDS, "protocol = 'udp'\nscheduler = 'quic-lb'", NO_CHECKS)
        + &backends(lab, WITH_IDS, "server-id = '0#'")?;
    apply(cluster, &text, &[])?;
    let (netns, mut connections) = (lab.text("/clients/0/netns")?, Vec::new());
    for port in [UNMODIFIED, WITH_IDS].repeat(8) {
        let from = clients.new_address();
        connections.push((
            port,
            from,
            QuicClient::start_from(&netns, (from, 0).into(), front(port), &trusted)?,
        ));
    }
    // Persistence covers a new port, and server IDs also cover a new address.
    let migrate = || {
        for (port, from, client) in &connections {
            let from = if *port == WITH_IDS { clients.new_address() } else { *from };
            client.migrate(in_netns(&netns, || Ok(UdpSocket::bind((from, 0))?))?)?;
        }
        ensure_progress(&connections)
    };
    cluster.holdfast("backend drain ids b1")?;
    cluster.wait_until_applied(&[])?;
    migrate().context("after the first migration")?;
    cluster.kill(&cluster.leader()?)?;
    ensure_progress(&connections).context("after the director's death")?;
    migrate().context("after the second migration")?;
    connections.into_iter().try_for_each(|(.., client)| client.finish())
}
