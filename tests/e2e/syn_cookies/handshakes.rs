//! Checks handshakes that are refused, repeated, spread over directors or interrupted by loss.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use holdfast_tests::prelude::*;
use socket2::SockRef;

use super::addresses::proxy_header;
use super::testbed::{ALWAYS, IPV4, TIMEOUT, Testbed, accept, converse, expect};
use super::transfer::exchange_blocks;

pub fn refusal_resets_or_is_retried(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, ALWAYS)?;
    let read = bed.connect(&service).and_then(|mut client| {
        // Wait less than 15 s. After that time, a director resets the client even if the backend has not refused.
        client.set_read_timeout(Some(Duration::from_secs(10)))?;
        Ok(client.read_exact(&mut [0])?)
    });
    let kind = read.as_ref().err().and_then(|error| error.downcast_ref().map(io::Error::kind));
    ensure!(kind == Some(ErrorKind::ConnectionReset), "the client was not reset: {read:?}");

    let (name, backend) = (&service.name, bed.lab.backends[0].addr);
    let listener = bed.listen(&service)?;
    bed.cluster.holdfast(&format!("backend add {name} closed {backend}:9"))?;
    bed.cluster.holdfast(&format!("listener set {name} --retries 1"))?;
    bed.cluster.wait_until_applied(&[])?;
    for action in ["reject with tcp reset", "reject", "drop"] {
        let filter = Filter::add(bed.backend, &format!("tcp dport 9 counter {action}"))?;
        for attempt in 0.. {
            let mut client = bed.connect(&service).context(action)?;
            client.write_all(b"request").context(action)?;
            let server = accept(&listener).context(action)?;
            expect(&server, b"request")
                .and_then(|()| converse(&server, &client))
                .context(action)?;
            if filter.packets()? > 0 {
                break;
            }
            ensure!(attempt < 100, "{action}: the closed port was never chosen");
        }
    }
    Ok(())
}

pub fn client_reuses_its_port(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, ALWAYS)?;
    let (listener, from) = (bed.listen(&service)?, SocketAddr::from(([0; 4], 5_000)));
    let connect_and_end = |ending| {
        eventually("the client's port is free", TIMEOUT, || {
            run_in(bed.client, &format!("! ss -Htan sport = :{} | grep .", from.port()))
        })?;
        let client = bed.connect_with(&service, |socket| socket.bind(&from.into()))?;
        let server = accept(&listener)?;
        (0..10).try_for_each(|_| converse(&server, &client))?;
        if ending == "FIN" {
            server.shutdown(Shutdown::Write)?;
            net::expect_end(&client, ErrorKind::UnexpectedEof)?;
        } else {
            let action = if ending == "lost reset" { "drop" } else { "accept" };
            let rule = format!("tcp sport {} {action}", from.port());
            let _filter = Filter::add(bed.router, &rule)?;
            SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
            drop(client);
        }
        anyhow::Ok(server)
    };
    // Keep the servers' sockets open. A session therefore remains established if the client's reset is lost.
    let mut servers = Vec::new();
    for ending in ["FIN", "reset", "lost reset", "FIN"] {
        let server = connect_and_end(ending);
        servers.push(server.with_context(|| format!("connection {}", servers.len() + 1))?);
    }
    bed.wait_for_accepted(&service.name, 4)
}

/// d1 receives the SYN, and d2 the client's other segments. The test runs three times, and a different director
/// receives the backend's segments each time.
pub fn each_segment_may_reach_another_director(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, ALWAYS)?;
    let (listener, port) = (bed.listen(&service)?, service.vip.port());
    for n in 1..=3 {
        let director = bed.lab.directors[n - 1].addr;
        let route = format!("ip route add default via {director} table 20{n}");
        run_in(bed.router, &format!("{route}; ip rule add fwmark {n} table 20{n}"))?;
    }
    for n in 1..=3 {
        let rules = format!(
            "iif c1 tcp dport {port} meta mark set 2; iif c1 tcp dport {port} tcp flags syn meta mark set 1; \
             iif b1 tcp sport {port} meta mark set {n}"
        );
        let _filter = Filter::add(bed.router, &rules)?;
        let client = bed.connect(&service)?;
        let served = accept(&listener).and_then(|server| {
            converse(&server, &client)?;
            exchange_blocks(&client, &server)
        });
        served.with_context(|| format!("with replies through d{n}"))?;
    }
    eventually("d1 has sent the cookies that d2 has accepted", TIMEOUT, || {
        let sent = bed.cookies(&service.name, "sent")?;
        let accepted = bed.cookies(&service.name, "accepted")?;
        ensure!(sent[0] >= 3.0 && sent[1] == 0.0, "sent: {sent:?}");
        ensure!(accepted == [0.0, 3.0, 0.0], "accepted: {accepted:?}");
        Ok(())
    })
}

pub fn lost_segments_are_repeated(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, &format!("{ALWAYS}client-address = \"proxy-v2\""))?;
    let (listener, port) = (bed.listen(&service)?, service.vip.port());
    // Keep the connections open. Otherwise the next case's filter could drop their closing segments instead of the
    // segment that it is meant to drop.
    let mut open = Vec::new();
    let (syn, other) = ("tcp flags & syn != 0", "tcp flags & syn == 0");
    for (lost, netns, (end, flags), count, request) in [
        ("the SYN to the backend", bed.backend, ("tcp dport", syn), 1, ""),
        ("the backend's SYN-ACK", bed.router, ("iif b1 tcp sport", syn), 1, ""),
        ("the ACK with the PROXY header", bed.backend, ("tcp dport", other), 1, ""),
        ("the window update", bed.client, ("tcp sport", other), 1, "abc"),
        // The segment with the second byte arrives first. The director must not accept the cookie from that segment, or
        // the backend would never receive the first byte.
        ("the client's ACK and first byte", bed.router, ("iif c1 tcp dport", other), 2, "abc"),
    ] {
        let rule = format!("{end} {port} {flags} numgen inc mod 1000 lt {count} counter drop");
        let filter = Filter::add(netns, &rule)?;
        let mut client = bed.connect(&service).context(lost)?;
        request.bytes().try_for_each(|byte| client.write_all(&[byte])).context(lost)?;
        let server = accept(&listener).context(lost)?;
        expect(&server, &proxy_header("proxy-v2", &client)?).context(lost)?;
        expect(&server, request.as_bytes()).context(lost)?;
        converse(&server, &client).context(lost)?;
        // `TCP_QUICKACK` makes the server send any delayed ACK now.
        SockRef::from(&server).set_tcp_quickack(true)?;
        until(&format!("the filter drops {lost}"), TIMEOUT, || Ok(filter.packets()? == count))?;
        open.push((client, server));
    }
    Ok(())
}
