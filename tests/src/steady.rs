//! Clients and servers for four kinds of ordinary traffic, at a steady rate.
//!
//! The clients use all addresses of [`CLIENT_PREFIX`](crate::numbered::CLIENT_PREFIX), so nearly every query is a new flow.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use crate::netns::in_netns;

/// The time for which a client waits for each step.
const PATIENCE: Duration = Duration::from_secs(10);

const KEEP_ALIVE: Duration = Duration::from_secs(5);
const POOLED_LIFETIME: Duration = Duration::from_secs(120);

/// The mean number of queries on a pooled connection.
const POOLED_QUERIES: u32 = 30;

/// A kind of ordinary traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// One query from each UDP port, which is repeated once if necessary.
    Dns,
    /// One request, after which the server closes.
    Short,
    /// Two requests. The server closes after five idle seconds.
    KeepAlive,
    /// The server greets, and the client closes after two minutes. Half of the connections idle until then.
    Pooled,
}

/// The results of one kind of traffic.
#[derive(Default)]
pub struct Tally {
    /// The number of connections or flows.
    pub begun: u32,
    /// The start and the error of each one that failed.
    pub failures: Vec<(Instant, anyhow::Error)>,
}

impl Traffic {
    /// All kinds.
    pub const ALL: [Traffic; 4] =
        [Traffic::Dns, Traffic::Short, Traffic::KeepAlive, Traffic::Pooled];

    /// Starts a server, which runs until the result is dropped.
    pub fn serve(self, netns: &str, address: SocketAddr) -> Result<Runtime> {
        in_netns(netns, || {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let _context = runtime.enter();
            if self == Traffic::Dns {
                runtime.spawn(answer_queries(runtime.block_on(UdpSocket::bind(address))?));
            } else {
                runtime.spawn(self.accept(bound(address)?.listen(4_096)?));
            }
            Ok(runtime)
        })
    }

    async fn accept(self, listener: TcpListener) -> Result<()> {
        loop {
            tokio::spawn(self.answer(listener.accept().await?.0));
        }
    }

    async fn answer(self, mut stream: TcpStream) -> Result<()> {
        let mut idle_limit = PATIENCE;
        if self == Traffic::Pooled {
            stream.write_u8(0).await?;
            idle_limit += POOLED_LIFETIME;
        }
        loop {
            let request = timeout(idle_limit, stream.read_u32()).await??;
            stream.write_u32(request).await?;
            match self {
                Traffic::Short => return Ok(()),
                Traffic::KeepAlive => idle_limit = KEEP_ALIVE,
                _ => {}
            }
        }
    }

    /// Sends `rate` connections or queries a second until `has_ended` is set, and waits for the last connection.
    pub fn run(
        self,
        netns: &str,
        to: SocketAddr,
        rate: u32,
        has_ended: &AtomicBool,
    ) -> Result<Tally> {
        let queries = if self == Traffic::Pooled { POOLED_QUERIES } else { 1 };
        let clients = async {
            let mut ticks = interval(Duration::from_secs(1) * queries / rate);
            let (mut open, mut tally) = (JoinSet::new(), Tally::default());
            while !has_ended.load(Relaxed) {
                ticks.tick().await;
                let (number, start) = (tally.begun, Instant::now());
                open.spawn(async move { Some((start, self.client(number, to).await.err()?)) });
                tally.begun += 1;
                while let Some(failure) = open.try_join_next() {
                    tally.failures.extend(failure?);
                }
            }
            tally.failures.extend(open.join_all().await.into_iter().flatten());
            Ok(tally)
        };
        in_netns(netns, || Builder::new_current_thread().enable_all().build()?.block_on(clients))
    }

    async fn client(self, number: u32, to: SocketAddr) -> Result<()> {
        let [.., high, low] = number.to_be_bytes();
        let from = SocketAddr::new(IpAddr::from([10, 80, low, high]), 0);
        let (requests, duration) = match self {
            Traffic::Dns => return query(number, from, to).await,
            Traffic::Short => (1, Duration::ZERO),
            Traffic::KeepAlive => (2, Duration::from_millis(200)),
            Traffic::Pooled if number.is_multiple_of(2) => (1, POOLED_LIFETIME),
            Traffic::Pooled => (2 * POOLED_QUERIES - 1, POOLED_LIFETIME),
        };
        let mut stream = timeout(PATIENCE, bound(from)?.connect(to)).await??;
        if self == Traffic::Pooled {
            timeout(PATIENCE, stream.read_u8()).await??;
        }
        for _ in 0..requests {
            sleep(duration / requests).await;
            stream.write_u32(number).await?;
            let answer = timeout(PATIENCE, stream.read_u32()).await??;
            assert_eq!(answer, number, "a client has received another's data");
        }
        if self != Traffic::Pooled {
            let len = timeout(KEEP_ALIVE + PATIENCE, stream.read(&mut [0])).await??;
            ensure!(len == 0, "data follow the last response");
        }
        Ok(())
    }
}

fn bound(address: SocketAddr) -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(address)?;
    Ok(socket)
}

async fn answer_queries(socket: UdpSocket) -> Result<()> {
    let mut query = [0; 4];
    loop {
        let (_, client) = socket.recv_from(&mut query).await?;
        socket.send_to(&query, client).await?;
    }
}

async fn query(number: u32, from: SocketAddr, to: SocketAddr) -> Result<()> {
    let (socket, mut answer) = (UdpSocket::bind(from).await?, [0; 4]);
    for _ in 0..2 {
        socket.send_to(&number.to_be_bytes(), to).await?;
        if let Ok(received) = timeout(Duration::from_secs(2), socket.recv(&mut answer)).await {
            received?;
            assert_eq!(u32::from_be_bytes(answer), number, "a client has received another's data");
            return Ok(());
        }
    }
    bail!("the query got no answer")
}
