//! Sends DNS-like queries. Every query is a new UDP flow and is sent only once.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::task::spawn_local;
use tokio::time::{Instant, MissedTickBehavior, sleep_until, timeout};

use super::burst::wildcard_address;
use super::wire::{Frame, HEADER_LEN, Kind};
use crate::clock::now_ms;

/// A query without a correct answer after this time is unanswered.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a query's socket keeps its port. By then the load balancer has expired the query's session, so
/// the next query from the same port is a new flow.
const PORT_HOLD_TIME: Duration = Duration::from_secs(3);
const PAYLOAD_LEN: usize = 16;

/// The send time of each query, in milliseconds. Queries that are still waiting for an answer are in neither list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QueryLog {
    /// The queries that were answered in time.
    pub answered_ms: Vec<u64>,
    /// The queries that were not answered in time.
    pub unanswered_ms: Vec<u64>,
}

/// Sends one query every `interval`, to the targets in turn, until the task is aborted. Must run in a `LocalSet`.
pub async fn run(log: Rc<RefCell<QueryLog>>, interval: Duration, targets: Vec<SocketAddr>) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for (number, target) in (0..).zip(targets.into_iter().cycle()) {
        ticks.tick().await;
        spawn_local(query(log.clone(), number, target));
    }
}

async fn query(log: Rc<RefCell<QueryLog>>, number: u64, target: SocketAddr) {
    let (sent_ms, close_at) = (now_ms(), Instant::now() + PORT_HOLD_TIME);
    let socket = match UdpSocket::bind(wildcard_address(target)).await {
        Ok(socket) => socket,
        Err(error) => return eprintln!("no socket for a query to {target}: {error}"),
    };
    match timeout(TIMEOUT, exchange(&socket, number, target)).await {
        Ok(Ok(())) => log.borrow_mut().answered_ms.push(sent_ms),
        Ok(Err(_)) | Err(_) => log.borrow_mut().unanswered_ms.push(sent_ms),
    }
    sleep_until(close_at).await;
}

/// Sends a query and waits for its answer; other datagrams are ignored.
async fn exchange(socket: &UdpSocket, number: u64, target: SocketAddr) -> io::Result<()> {
    socket.connect(target).await?;
    socket.send(&Frame::from_client(Kind::Request, number, vec![0; PAYLOAD_LEN]).encode()).await?;
    let mut bytes = [0; HEADER_LEN + PAYLOAD_LEN];
    loop {
        let length = socket.recv(&mut bytes).await?;
        if Frame::decode(&bytes[..length]).is_ok_and(|f| f.kind == Kind::Reply && f.seq == number) {
            return Ok(());
        }
    }
}
