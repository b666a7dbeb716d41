//! Runs clients and backends on the directors' machines, both directly and in [containers](containers). A connection
//! between them must survive every step that its two machines survive.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use nix::sched::{CloneFlags, setns};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::clock::now_ms;
use crate::command::DEFAULT_TIMEOUT;
use crate::lab::cluster;
use crate::lab::containers::{self, PUBLISHED_PORT};
use crate::lab::plan::{Machine, Plan, director};
use crate::wait::until;
use crate::workload::record::LOST_AFTER_MS;

/// The port of the backend that runs directly on a machine.
const HOST_PORT: u16 = PUBLISHED_PORT + 1;

/// The pause between two exchanges on a connection.
const PAUSE: Duration = Duration::from_millis(100);

struct Connection {
    /// The machines of the client and of the backend.
    ends: [Machine; 2],
    /// The start of the last completed exchange. The sender is dropped when the connection fails.
    exchanged_ms: watch::Receiver<u64>,
}

/// The backends and the open connections.
#[derive(Default)]
pub struct Tenants {
    tasks: JoinSet<io::Result<()>>,
    fronts: Vec<SocketAddr>,
    connections: Vec<Connection>,
}

fn socket(netns: &str, family: IpAddr) -> Result<TcpSocket> {
    let file = File::open(format!("/run/netns/{netns}"))?;
    let create = move || {
        setns(file, CloneFlags::CLONE_NEWNET)?;
        if family.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
    };
    Ok(std::thread::spawn(create).join().ok().context("cannot enter a namespace")??)
}

/// Sends the machine's number, and then echoes.
async fn answer(mut stream: TcpStream, machine: Machine) -> io::Result<u64> {
    stream.write_u8(machine.number).await?;
    let (mut from, mut to) = stream.split();
    tokio::io::copy(&mut from, &mut to).await
}

async fn exchange(mut stream: TcpStream, exchanged_ms: watch::Sender<u64>) -> io::Result<()> {
    loop {
        let start_ms = now_ms();
        stream.write_u64(start_ms).await?;
        if stream.read_u64().await? != start_ms || exchanged_ms.send(start_ms).is_err() {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Tenants {
    /// Starts the backends and adds their listeners, if the lab has tenants.
    pub async fn start(plan: &Plan) -> Result<Tenants> {
        let mut tenants = Tenants::default();
        if !plan.has_tenants {
            return Ok(tenants);
        }
        for machine in plan.directors() {
            for (netns, port) in [
                (containers::netns(plan, machine), PUBLISHED_PORT),
                (plan.netns(machine), HOST_PORT),
            ] {
                let (any, socket) =
                    (Ipv6Addr::UNSPECIFIED, socket(&netns, Ipv6Addr::UNSPECIFIED.into())?);
                socket.bind((any, port).into())?;
                let listener = socket.listen(128)?;
                tenants.tasks.spawn(async move {
                    loop {
                        tokio::spawn(answer(listener.accept().await?.0, machine));
                    }
                });
            }
        }
        let holdfast = async |words: String| {
            cluster::holdfast(plan, director(1), &Vec::from_iter(words.split(' '))).await
        };
        for vip in std::collections::BTreeSet::from_iter(plan.vip_rotation(0)) {
            let name = if vip.is_ipv4() { "tenants" } else { "tenants6" };
            holdfast(format!("group add {name}")).await?;
            for (machine, port) in plan
                .directors()
                .flat_map(|machine| [PUBLISHED_PORT, HOST_PORT].map(|port| (machine, port)))
            {
                let ip: IpAddr =
                    if vip.is_ipv4() { machine.addr().into() } else { machine.addr6().into() };
                holdfast(format!(
                    "backend add {name} {}-{port} {}",
                    machine.name(),
                    SocketAddr::new(ip, port)
                ))
                .await?;
            }
            holdfast(format!("listener add {name} --vip {vip} --port {PUBLISHED_PORT} --group {name} --scheduler round-robin")).await?;
            tenants.fronts.push(SocketAddr::new(vip, PUBLISHED_PORT));
        }
        Ok(tenants)
    }

    /// Opens a connection for each combination of client, backend and address family.
    pub async fn open(&mut self, plan: &Plan) -> Result<()> {
        let backends = 2 * plan.directors.len();
        if !self.fronts.is_empty() {
            until("the backends on the directors are healthy", DEFAULT_TIMEOUT, async || {
                let status = crate::admin::status(&plan.admin_socket(director(1))).await?;
                let all = status.cluster.into_iter().flat_map(|cluster| cluster.backends);
                let healthy = all.filter(|backend| {
                    backend.group.starts_with("tenants") && backend.healthy == Some(true)
                });
                ensure!(healthy.count() == backends * self.fronts.len(), "some are not");
                Ok(())
            })
            .await?;
        }
        for (front, machine) in self
            .fronts
            .iter()
            .flat_map(|front| plan.directors().map(move |machine| (*front, machine)))
        {
            for netns in [containers::netns(plan, machine), plan.netns(machine)] {
                let connect = async || {
                    let mut stream = socket(&netns, front.ip())?.connect(front).await?;
                    anyhow::Ok((director(stream.read_u8().await?), stream))
                };
                let opened =
                    timeout(DEFAULT_TIMEOUT, try_join_all((0..backends).map(|_| connect()))).await;
                for (backend, stream) in
                    opened.with_context(|| format!("{netns} cannot connect to {front}"))??
                {
                    let (sender, exchanged_ms) = watch::channel(0);
                    self.tasks.spawn(exchange(stream, sender));
                    self.connections.push(Connection { ends: [machine, backend], exchanged_ms });
                }
            }
        }
        Ok(())
    }

    /// Closes the connections with an end on a `lost` machine, and waits until each of the others has exchanged data
    /// again. Returns a note for the report, or as an error the number of connections that have failed.
    pub async fn verify(&mut self, lost: &[Machine]) -> Option<Result<String, String>> {
        self.connections.retain(|connection| !connection.ends.iter().any(|end| lost.contains(end)));
        let (since_ms, total) = (now_ms(), self.connections.len());
        let deadline = tokio::time::Instant::now() + Duration::from_millis(LOST_AFTER_MS);
        for mut connection in std::mem::take(&mut self.connections) {
            let exchanged = tokio::time::timeout_at(
                deadline,
                connection.exchanged_ms.wait_for(|ms| *ms >= since_ms),
            );
            if exchanged.await.is_ok_and(|result| result.is_ok()) {
                self.connections.push(connection);
            }
        }
        let failed = total - self.connections.len();
        let text = format!(
            "{failed} of {total} connections of programs on the directors' machines were lost"
        );
        (total > 0).then_some(if failed == 0 { Ok(text) } else { Err(text) })
    }
}
