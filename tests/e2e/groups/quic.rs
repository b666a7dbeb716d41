//! Tests QUIC connection migration and the loss of a director, with both configurations in docs/how-to/listeners.md#quic-and-http3.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use holdfast_tests::numbered::Clients;
use holdfast_tests::prelude::*;
use holdfast_tests::quic::{QuicClient, serve};
use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig};

use super::{NO_CHECKS, apply, backends, front, service};

const UNMODIFIED: u16 = 4433;
const WITH_IDS: u16 = 4434;

/// Generates connection IDs that contain this server ID unencrypted.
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
    wait_for_rounds(connections.iter().map(|(.., client)| &client.exchange), 10)
}

pub fn check_migration(lab: &Lab, cluster: &mut Cluster, clients: &Clients) -> Result<()> {
    let mut trusted = Vec::new();
    for (number, machine) in (1..).zip(&lab.backends) {
        let mut with_ids = EndpointConfig::default();
        with_ids.cid_generator(move || Box::new(ServerId(number)));
        for (port, config) in [(UNMODIFIED, EndpointConfig::default()), (WITH_IDS, with_ids)] {
            trusted.push(serve(&machine.netns, (machine.addr, port).into(), config)?);
        }
    }
    let text = service("sticky", UNMODIFIED, "protocol = 'udp'\npersistence = '10m'", NO_CHECKS)
        + &backends(lab, UNMODIFIED, "")
        + &service("ids", WITH_IDS, "protocol = 'udp'\nscheduler = 'quic-lb'", NO_CHECKS)
        + &backends(lab, WITH_IDS, "server-id = '0#'");
    apply(cluster, &text, &[])?;
    let (netns, mut connections) = (lab.client(), Vec::new());
    for port in [UNMODIFIED, WITH_IDS].repeat(8) {
        let from = clients.new_address();
        connections.push((port, from, QuicClient::start(netns, from, front(port), &trusted)?));
    }
    // Every client moves to a new port. Clients of the listener that uses server IDs also change their address. The
    // other clients cannot, because their listener relies on persistence by client address.
    let migrate = || {
        for (port, from, client) in &connections {
            let from = if *port == WITH_IDS { clients.new_address() } else { *from };
            client.migrate(in_netns(netns, || Ok(UdpSocket::bind((from, 0))?))?)?;
        }
        ensure_progress(&connections)
    };
    cluster.holdfast("backend drain ids b1")?;
    cluster.wait_until_applied(&[])?;
    migrate().context("after the first migration")?;
    cluster.kill(&cluster.leader()?)?;
    ensure_progress(&connections).context("after the director's death")?;
    migrate().context("after the second migration")?;
    connections.into_iter().try_for_each(|(.., client)| client.exchange.finish())
}
