//! Tests that every real client that works with `syn-cookies = "never"` also works with `"auto"` and `"always"`.

use std::net::SocketAddr;
use std::time::Duration;

use holdfast_tests::prelude::*;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::testbed::{IPV4, TIMEOUT, Testbed};

const SETTINGS: [&str; 3] = ["never", "auto", "always"];
const GREETING: &[u8] = b"220 ready\r\n";

#[derive(Clone, Copy)]
enum Fault {
    None,
    /// The backend ignores SYNs until it has received two for each client.
    Stall,
    /// The router drops the packets that match this rule, until it has dropped one for each client.
    Loss(&'static str),
    /// The servers' TCP receive window is smaller than one full segment.
    SmallWindow,
    /// The backend's link silently drops packets larger than this MTU.
    Mtu(u16),
}

/// One test case: its name, the listener's configuration keys, the number of clients, the bytes that each client
/// uploads, and the fault. If the clients upload nothing, the server sends first.
type Row = (&'static str, &'static str, usize, usize, Fault);

const LOST_ACK: Fault = Fault::Loss("iif c1 tcp flags & syn == 0 tcp dport");

const ROWS: [Row; 13] = [
    ("storm", "", 600, 0, Fault::None),
    ("storm at a stalled backend", "", 1_300, 0, Fault::Stall),
    ("requests to a stalled backend", "", 20, 100, Fault::Stall),
    ("rate limit", "max-new-connections = 10", 30, 0, Fault::None),
    ("requests at a rate limit", "max-new-connections = 10", 30, 3_000, Fault::None),
    ("connection limit", "max-connections = 5", 15, 0, Fault::Stall),
    ("lost ACK", "", 10, 0, LOST_ACK),
    ("lost ACK and request", "", 10, 100, LOST_ACK),
    ("lost SYN-ACK", "", 10, 0, Fault::Loss("iif b1 tcp sport")),
    ("small window", "", 1, 300_000, Fault::SmallWindow),
    ("MTU of a tunnel", "", 1, 300_000, Fault::Mtu(1_400)),
    ("smallest MTU", "", 1, 300_000, Fault::Mtu(576)),
    ("small MTU with TOA", "client-address = \"toa\"", 1, 300_000, Fault::Mtu(1_000)),
];

fn upload(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n % 251) as u8).collect()
}

async fn serve(listener: TcpListener, len: usize) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut received = vec![0; len];
            stream.read_exact(&mut received).await?;
            ensure!(received == upload(len), "the upload is damaged");
            Ok(stream.write_all(GREETING).await?)
        });
    }
}

async fn request(vip: SocketAddr, len: usize) -> Result<()> {
    let (mut stream, mut received) = (TcpStream::connect(vip).await?, Vec::new());
    stream.write_all(&upload(len)).await?;
    stream.read_to_end(&mut received).await?;
    ensure!(received == GREETING, "the server has not replied");
    Ok(())
}

/// Runs a server, and connects clients to it at a rate of 1,000 per second. Returns the clients' errors.
async fn run(
    listener: std::net::TcpListener,
    vip: SocketAddr,
    (_, _, clients, len, _): Row,
) -> Result<Vec<anyhow::Error>> {
    listener.set_nonblocking(true)?;
    tokio::spawn(serve(TcpListener::from_std(listener)?, len));
    let (mut tasks, mut pace) = (JoinSet::new(), tokio::time::interval(Duration::from_millis(1)));
    for _ in 0..clients {
        pace.tick().await;
        tasks.spawn(async move { tokio::time::timeout(TIMEOUT, request(vip, len)).await? });
    }
    Ok(tasks.join_all().await.into_iter().filter_map(Result::err).collect())
}

/// Runs one test case with all values of `syn-cookies` concurrently, each on a new listener. Returns the failures.
fn compare(bed: &Testbed<'_>, row @ (name, keys, clients, _, fault): Row) -> Result<Vec<String>> {
    let add = |setting| bed.add(IPV4, &format!("syn-cookies = \"{setting}\"\n{keys}"));
    let services = SETTINGS.into_iter().map(add).collect::<Result<Vec<_>>>()?;
    let ports = format!("{}-{}", services[0].vip.port(), services[2].vip.port());
    let filter = |netns, rule| Filter::add(netns, &format!("{rule} {ports} counter drop"));
    let filter = match fault {
        Fault::Stall => Some((filter(bed.backend, "tcp dport")?, 2)),
        Fault::Loss(rule) => Some((filter(bed.router, rule)?, 1)),
        _ => None,
    };
    let mtu = if let Fault::Mtu(mtu) = fault { mtu } else { 1_500 };
    run_in(bed.backend, &format!("ip link set data0 mtu {mtu}"))?;
    let window = if let Fault::SmallWindow = fault { 1_200 } else { 0 };
    let route = "$(ip route show default | cut -d ' ' -f 1-3)";
    run_in(bed.backend, &format!("ip route change {route} window {window}"))?;

    let (mut threads, mut failures) = (Vec::new(), Vec::new());
    for service in &services {
        let (listener, vip, netns) = (bed.listen(service)?, service.vip, bed.client.to_owned());
        SockRef::from(&listener).listen(4_096)?;
        if let Fault::SmallWindow = fault {
            // A fixed size keeps the kernel from enlarging the window.
            SockRef::from(&listener).set_recv_buffer_size(65_536)?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        threads.push(std::thread::spawn(move || {
            in_netns(&netns, move || runtime.block_on(run(listener, vip, row)))
        }));
    }
    if let Some((filter, per_client)) = filter {
        eventually("the packets are dropped", TIMEOUT, || {
            let dropped = filter.packets()? as usize;
            ensure!(dropped >= per_client * clients * SETTINGS.len(), "{dropped} so far");
            Ok(())
        })?;
        if bed.cookies(&services[1].name, "sent")? != [0.0] {
            failures.push(format!("{name}, auto: real clients were taken for a flood"));
        }
    }
    for (setting, thread) in SETTINGS.iter().zip(threads) {
        if let errors @ [first, ..] = &thread.join().expect("the thread panicked")?[..] {
            failures
                .push(format!("{name}, {setting}: {} of {clients} failed: {first}", errors.len()));
        }
    }
    Ok(failures)
}

#[test]
fn every_setting_serves_all_real_clients() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let (bed, mut failures) = (Testbed::new(&lab), Vec::new());
    // Raise the limit on open files, because test cases with many clients need more sockets than the usual soft limit
    // allows.
    let pid = std::process::id();
    run_in(bed.client, &format!("prlimit --pid {pid} --nofile=$(ulimit -Hn)"))?;
    for row in ROWS {
        failures.extend(compare(&bed, row).context(row.0)?);
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    drop(bed);
    lab.down()
}
