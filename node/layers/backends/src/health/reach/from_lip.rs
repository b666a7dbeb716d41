//! Repeats the checks of a full-NAT backend from a LIP.
//!
//! A UDP check sends the same request, and the reply must meet the same conditions. A TCP check only sends a SYN, and
//! resets the connection before the server's program sees it. A whole exchange could get the LIP banned, and with it all
//! clients: servers count failed logins and abandoned connections by address.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_director::reach::{MAX_DATAGRAM, ReachResult};
use holdfast_node_cluster::node::Call;
use holdfast_node_traffic::forward::Forwarder;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::CheckType;
use holdfast_schema::flow::{FlowKey, Protocol};
use serde::{Deserialize, Serialize};

use super::{Answer, PendingCheck, Sender, Service, poll};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// A request to another director.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Asks for the reply that a server has sent to a UDP check.
    CheckDatagram {
        /// The checked address and port.
        server: SocketAddr,
        /// The check's LIP and port.
        local: SocketAddr,
    },
}

impl Call for Request {
    type Response = Option<Vec<u8>>;
}

impl Request {
    /// Removes and returns the reply, if this director has received it.
    pub fn take_reply(&self, forwarder: &Forwarder) -> Option<Vec<u8>> {
        let Request::CheckDatagram { server, local } = self;
        forwarder.sessions().reach().datagrams().take_reply(&FlowKey {
            src: server.ip().into(),
            dst: local.ip().into(),
            src_port: server.port(),
            dst_port: local.port(),
            protocol: Protocol::Udp,
        })
    }
}

/// Whether a check is repeated from a LIP. A UDP check that expects no reply is not, because silence is no evidence.
pub fn applies_to(target: &Target) -> bool {
    let is_answered =
        || target.datagram().is_some_and(|e| e.needs_reply() && e.request.len() <= MAX_DATAGRAM);
    target.is_clients_port && (target.health.check.kind != CheckType::Udp || is_answered())
}

/// Repeats those of a backend's checks to which this [applies](applies_to). Returns `None` if one of them has no result.
pub async fn check(sender: &Sender, target: &Target, id: BackendId) -> Option<Result<(), Failure>> {
    for target in target.all().filter(|target| applies_to(target)) {
        let address = target.address;
        let result = if target.health.check.kind == CheckType::Udp {
            check_datagram(sender, target, id).await?
        } else {
            let service = Service { vip: address.ip(), port: address.port(), must_accept: true };
            let answer = super::handshake(sender, (service, true), id, target.timeout()).await?;
            (answer == Answer::Accepted).then_some(()).ok_or("it accepts no connection".to_owned())
        };
        if let Err(cause) = result {
            return Some(Err(Failure::Backend(format!(
                "{address} serves the director, but not its LIP, which clients use: let the server and its firewall \
                 accept and reach `lip-pool`; {cause}"
            ))));
        }
    }
    Some(Ok(()))
}

async fn check_datagram(
    sender: &Sender,
    target: &Target,
    id: BackendId,
) -> Option<Result<(), String>> {
    let exchange = target.datagram()?;
    let server = target.address;
    let forwarder = sender.announcing_forwarder()?;
    let lip = *forwarder.tables().own_lips().iter().find(|lip| lip.is_v4() == server.is_ipv4())?;
    let table = forwarder.sessions();
    let to = (server.ip().into(), server.port());
    let check = table.reach().begin_datagram(to, id, rand::random(), &exchange.request)?;
    let _pending = PendingCheck { table, check };
    let local = SocketAddr::new(lip.to_ip(), check.local_port());
    let request = Request::CheckDatagram { server, local };
    // Send the request a second time after half of the timeout, in case a datagram is lost.
    for _ in 0..2 {
        forwarder.check_reach(check).then_some(())?;
        let local = || match table.reach().result(&check) {
            Some(unsent @ ReachResult::Unsent) => Some(Err(unsent)),
            _ => request.take_reply(forwarder).map(Ok),
        };
        let reply = match poll(target.timeout() / 2, local).await {
            Some(Ok(reply)) => Some(reply),
            Some(Err(_unsent)) => return None,
            None => remote_reply(sender, &request, target.timeout() / 4).await?,
        };
        match reply {
            // The expected bytes may have been cut off.
            Some(reply) if reply.len() == MAX_DATAGRAM => return Some(Ok(())),
            Some(reply) => return Some(exchange.examine_datagram(&reply)),
            None => {}
        }
    }
    sender.announcing_forwarder()?;
    Some(Err(format!("no answer within {} ms", target.timeout().as_millis())))
}

/// Asks the other directors for a reply. Returns `None` if one that may have received it cannot be asked, such as a
/// director of an earlier release.
async fn remote_reply(
    sender: &Sender,
    request: &Request,
    limit: Duration,
) -> Option<Option<Vec<u8>>> {
    let others = sender.node.store.peers().into_iter().filter(|peer| peer.up).map(|peer| peer.id);
    let mut responses =
        FuturesUnordered::from_iter(others.map(|id| sender.node.request(id, request, limit)));
    let mut is_complete = true;
    while let Some(response) = responses.next().await {
        match response {
            Ok(Some(reply)) => return Some(Some(reply)),
            Ok(None) => {}
            Err(_) => is_complete = false,
        }
    }
    is_complete.then_some(None)
}
