//! Tests connections that stay idle for their listener's whole idle timeout. Directors then probe both
//! endpoints to find out whether each still has the connection. If one endpoint is gone, the other endpoint must
//! receive a reset, even if the director that forwarded the connection has failed. If both endpoints still have the
//! connection, it must stay open.
//!
//! A session's owner is the director that forwards the client's packets.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;

const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// The longest permitted time from the end of the idle timeout to the reset.
///
/// The owner may report the time of a session's last packet up to a quarter of the idle timeout late. Nine more
/// seconds cover these steps: detecting the owner's failure (two seconds), the Raft leader's clock tick and expiry
/// scan, the period in which an expiry can be cancelled, and the probes with their retries. The rest is a margin for a
/// machine that is busy with other work.
const MAX_RESET_DELAY: Duration = Duration::from_secs(24);

/// The number of connections whose client vanishes in each round of the test. In as many other connections, the backend
/// vanishes.
const CONNECTIONS: usize = 6;

/// The remaining endpoint of a connection, and the time just before the connection's last exchange.
type Abandoned = (TcpStream, Instant);

/// Opens connections, and makes one endpoint of each vanish. Returns the other endpoints, and the sessions' owners.
fn abandon<'l>(lab: &'l Lab, listener: &TcpListener) -> Result<(Vec<Abandoned>, Vec<&'l str>)> {
    let (mut pairs, mut remaining, mut owners) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..2 * CONNECTIONS {
        let client = net::connect(lab.client(), lab.front(7070), TIMEOUT)?;
        let (server, since) = (listener.accept()?.0, Instant::now());
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            from.write_all(b"?")?;
            to.read_exact(&mut [0])?;
        }
        // `TCP_QUICKACK` sends any delayed ACK, so that no data remains unacknowledged.
        SockRef::from(&client).set_tcp_quickack(true)?;
        pairs.push((client, server, since));
    }
    for (index, (client, server, since)) in pairs.into_iter().enumerate() {
        owners.push(lab.replicated_owner(client.local_addr()?)?.id.as_str());
        let (leaving, staying) = if index % 2 == 0 { (client, server) } else { (server, client) };
        // In TCP repair mode, closing the socket sends nothing, which imitates a power failure.
        setsockopt(&leaving, sockopt::TcpRepair, &1)?;
        remaining.push((staying, since));
    }
    Ok((remaining, owners))
}

/// Checks that each endpoint is reset in time, but not before the idle timeout.
fn expect_resets(remaining: Vec<Abandoned>) -> Result<()> {
    let expect = |(stream, since): Abandoned| {
        stream.set_read_timeout(Some(IDLE_TIMEOUT + MAX_RESET_DELAY))?;
        net::expect_end(&stream, ErrorKind::ConnectionReset)?;
        let after = since.elapsed();
        ensure!(after >= IDLE_TIMEOUT - Duration::from_millis(100), "a reset after {after:?}");
        Ok(())
    };
    concurrently(remaining, expect).map(drop)
}

#[test]
fn abandoned_connections_are_reset_even_after_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let (mut cluster, server) = (Cluster::of(&lab), lab.server(0, 7070));
    let listener = in_netns(lab.backend(), || Ok(TcpListener::bind(server)?))?;
    SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;
    lab.add_group("abandoned", "--health none", &[server])?;
    lab.add_listener("abandoned", lab.front(7070), "--idle-timeout 8s")?;
    lab.listen("alive", lab.front(7), lab.echo(0, 7)?, "--idle-timeout 8s")?;
    cluster.wait_until_served()?;

    let connect = |_| net::connect_echo(lab.client(), lab.front(7), TIMEOUT);
    let keep_using = |stream: TcpStream| {
        let mut due = Instant::now();
        Ok(Exchange::start(stream.local_addr()?, move |_| {
            if Instant::now() < due {
                return Ok(());
            }
            due += IDLE_TIMEOUT / 2;
            net::echo(&stream, b'u')
        }))
    };
    let in_use: Vec<Exchange> = (0..2).map(|n| keep_using(connect(n)?)).collect::<Result<_>>()?;
    let idle: Vec<TcpStream> = (0..CONNECTIONS).map(connect).collect::<Result<_>>()?;
    expect_resets(abandon(&lab, &listener)?.0)?;

    // Repeat the round, but this time kill the director that forwards most of the connections. If a session's owner
    // has failed, the session's idle time counts from that failure.
    let (remaining, owners) = abandon(&lab, &listener)?;
    let busiest = owners.iter().max_by_key(|name| owners.iter().filter(|o| o == name).count());
    cluster.kill(busiest.context("there is no session")?)?;
    expect_resets(remaining).context("after the failover")?;

    // These connections have been idle during both rounds.
    for stream in &idle {
        net::echo(stream, b'u').context("an idle connection with two live ends was broken")?;
    }
    in_use.into_iter().try_for_each(Exchange::finish)?;
    lab.down()
}
