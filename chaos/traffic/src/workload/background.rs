//! Generates light, endless traffic for a lab that a person operates. Nothing is recorded, and a connection that ends is
//! replaced.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::record::Cohort;
use super::recorder::Recorder;
use super::{drip, echo};
use crate::services::{BULK_PATH, BULK_PORT, DRIP_PORT, ECHO_PORT};

/// The number of connections of each kind.
const CONNECTIONS: [(Cohort, usize); 4] =
    [(Cohort::Echo, 45), (Cohort::Young, 10), (Cohort::Drip, 30), (Cohort::Bulk, 6)];

/// Runs in a `LocalSet` until the process is killed.
pub async fn run(vip: IpAddr) {
    let mut clients = JoinSet::new();
    for (cohort, count) in CONNECTIONS {
        for _ in 0..count {
            clients.spawn_local(client(vip, cohort));
        }
    }
    clients.join_all().await;
}

async fn client(vip: IpAddr, cohort: Cohort) {
    loop {
        let pause = Duration::from_millis(rand::rng().random_range(100..1_500));
        tokio::time::sleep(pause).await;
        match cohort {
            Cohort::Drip => drip::run(Recorder::new(0), (vip, DRIP_PORT).into()).await,
            Cohort::Bulk => drop(download((vip, BULK_PORT).into()).await),
            _ => echo::run(Recorder::new(0), cohort, (vip, ECHO_PORT).into()).await,
        }
    }
}

async fn download(target: SocketAddr) -> std::io::Result<u64> {
    let mut stream = TcpStream::connect(target).await?;
    stream.write_all(format!("GET {BULK_PATH} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}
