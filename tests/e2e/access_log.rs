//! Tests that directors log each connection of a `tcp` or `udp` listener exactly once, also across a crash or a restart.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use holdfast_tests::prelude::*;

const PORT: u16 = 9000;

/// The lines about one client's session on a listener.
fn lines_of(log: &str, listener: &str, client: SocketAddr) -> Vec<Value> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let is_match = |line: &Value| {
        line["listener"] == listener
            && line["client_address"] == client.ip().to_string()
            && line["client_port"] == client.port()
    };
    lines.filter(is_match).collect()
}

/// Closes a connection to an echo service, and returns the client's address.
fn close(stream: TcpStream) -> Result<SocketAddr> {
    stream.shutdown(Shutdown::Write)?;
    net::expect_end(&stream, ErrorKind::UnexpectedEof)?;
    Ok(stream.local_addr()?)
}

fn ensure_fields(line: &Value, expected: &Value) -> Result<()> {
    for (field, value) in expected.as_object().context("the expectation is no object")? {
        ensure!(line[field] == *value, "`{field}` is not {value} in {line}");
    }
    Ok(())
}

#[test]
fn each_connection_is_logged_once_across_a_crash() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let (front, server) = (lab.front(PORT), lab.server(0, PORT));
    let echo = Echo::start(lab.backend(), server)?;
    lab.listen("logged", front, server, "--access-log journal --replicate-after 0")?;
    let options = "--protocol udp --udp-replies 1 --access-log journal";
    lab.listen("query", front, server, options)?;
    lab.exchange(front)?.finish()?;
    Exchange::udp(lab.client(), front)?.finish()?;
    lab.settle()?;
    let connect = || net::connect_echo(lab.client(), front, TIMEOUT);
    let logs = || lab.directors.iter().map(Director::log).collect::<Result<String>>();
    let line_of = |listener, client| {
        eventually(&format!("{client} is logged"), TIMEOUT, || {
            lines_of(&logs()?, listener, client).pop().context("there is no line")
        })
    };

    let socket = net::udp(lab.client(), front, TIMEOUT)?;
    socket.send(b"query")?;
    net::receive(&socket, &mut [0; 16])?;
    let expected = json!({ "reason": "completed", "bytes_received": 5, "bytes_sent": 5 });
    ensure_fields(&line_of("query", socket.local_addr()?)?, &expected)?;

    // Each client is paired with the number of bytes that it has exchanged, most of them in the fast lane.
    let mut closed = Vec::new();
    for rounds in 0..30 {
        let mut stream = connect()?;
        let mut block = [7; 20_000];
        for _ in 0..rounds {
            stream.write_all(&block)?;
            stream.read_exact(&mut block)?;
        }
        closed.push((close(stream)?, 1 + rounds * block.len() as u64));
    }
    let mut exact = 0;
    for (client, bytes) in &closed {
        let line = line_of("logged", *client)?;
        let expected = json!({ "reason": "client_closed", "partial": false, "backend": server });
        ensure_fields(&line, &expected)?;
        let local =
            format!("{}:{}", line["local_address"].as_str().unwrap_or(""), line["local_port"]);
        ensure!(echo.has_seen(local.parse()?), "the backend has not seen {line}");
        // Retransmissions count too.
        let counts = ["bytes_received", "bytes_sent"].map(|field| line[field].as_u64());
        ensure!(counts.iter().all(|count| *count >= Some(*bytes)), "{bytes} bytes, but {line}");
        exact += usize::from(counts == [Some(*bytes); 2]);
    }
    ensure!(exact > closed.len() / 2, "only {exact} connections have exact counts");

    let mut failover = Failover::new(&lab);
    let mut open = || {
        failover.open("a connection", || {
            let stream = connect()?;
            Ok((stream.local_addr()?, stream))
        })
    };
    let (moved, idle) = (open()?, open()?);
    let killed = failover.kill()?;
    killed.repeat_until_moved(moved.local_addr()?, || net::echo(&moved, 1))?;
    let moved = close(moved)?;
    ensure_fields(&line_of("logged", moved)?, &json!({ "partial": true }))?;

    // The removal frees the sessions on all directors, so any second line appears now.
    killed.survivor.holdfast("listener remove logged --force test")?;
    let idle = idle.local_addr()?;
    ensure_fields(&line_of("logged", idle)?, &json!({ "reason": "removed", "partial": true }))?;
    for director in lab.directors.iter().filter(|director| director.status().is_ok()) {
        director.stop()?;
    }
    let logs = logs()?;
    for client in closed.iter().map(|(client, _)| *client).chain([moved, idle]) {
        let lines = lines_of(&logs, "logged", client);
        ensure!(lines.len() == 1, "{client} has the lines {lines:?}");
    }
    lab.down()
}

#[test]
fn connection_from_before_a_restart_reaches_the_file() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &[])?;
    let director = &lab.directors[0];
    let front = lab.front(PORT);
    let directory = lab.dir().join("access-logs");
    lab.listen("logged", front, lab.echo(0, PORT)?, "")?;
    let stream = eventually("the listener serves", TIMEOUT, || {
        net::connect_echo(lab.client(), front, TIMEOUT)
    })?;
    director.stop()?;
    let daemon =
        Background::start(director.daemon_command(None).env("LOGS_DIRECTORY", &directory))?;
    net::echo(&stream, 1)?;
    let line = "listener set logged --access-log files";
    eventually("the log is turned on", TIMEOUT, || director.holdfast(line))?;
    lab.settle()?;
    net::echo(&stream, 2)?;
    let client = close(stream)?;
    // The stop must write the lines that are still queued.
    daemon.stop()?;
    let files = std::fs::read_dir(directory.join("logged"))?;
    let log =
        files.map(|file| std::fs::read_to_string(file?.path())).collect::<Result<String, _>>()?;
    let lines = lines_of(&log, "logged", client);
    ensure!(lines.len() == 1, "{client} has the lines {lines:?}");
    ensure_fields(&lines[0], &json!({ "reason": "client_closed", "partial": true }))?;
    lab.down()
}
