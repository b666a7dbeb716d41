//! Takes captures, and reads them with tshark.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use holdfast_tests::numbered::Target::Tcp;
use holdfast_tests::prelude::*;

use super::{ECHO, HASHED, Setup};

/// Returns the given fields of each packet that matches a display filter. Fails if the file is damaged.
fn tshark(file: &Path, filter: &str, fields: &str) -> Result<Vec<Vec<String>>> {
    let mut tshark = Command::new("tshark");
    tshark.arg("-nr").arg(file).args(["-Y", filter]);
    tshark.args(["-T", "fields", "-o", "tcp.check_checksum:TRUE"]);
    tshark.args(fields.split(' ').flat_map(|field| ["-e", field]));
    let text = stdout_of(&mut tshark)?;
    Ok(text.lines().map(|line| line.split('\t').map(str::to_owned).collect()).collect())
}

fn start(setup: &Setup<'_>, filter: &str, file: &Path) -> Result<Background> {
    let words = format!("capture {filter} --duration 10m -w {}", file.display());
    let mut capture = Background::start(&mut setup.lab.directors[0].command(&words))?;
    capture.wait_for_line(TIMEOUT, |line| line.starts_with("capturing on d1, d2").then_some(()))?;
    Ok(capture)
}

/// Sends SIGINT, and returns the summary.
fn interrupt(mut capture: Background) -> Result<String> {
    capture.signal("INT")?;
    let summary = capture
        .wait_for_line(TIMEOUT, |line| line.starts_with("wrote").then(|| line.to_owned()))?;
    ensure!(capture.wait(TIMEOUT)? == 0, "{summary}");
    Ok(summary)
}

fn wait_for_fast_lane(setup: &Setup<'_>, client: SocketAddr, expected: bool) -> Result<()> {
    eventually(&format!("the fast lane has {client}: {expected}"), TIMEOUT, || {
        let explanation =
            setup.cluster.holdfast(&format!("explain {client} {}", setup.service(ECHO)))?;
        let has = |director: usize| {
            explanation["directors"][director]["sessions"][0]["fast_lane"] == true
        };
        ensure!((has(0) || has(1)) == expected, "{explanation:#}");
        Ok(())
    })
}

pub fn both_sides_are_captured_from_fast_lane(setup: &Setup<'_>) -> Result<()> {
    let (busy, other) = (setup.exchange()?, setup.exchange()?);
    wait_for_fast_lane(setup, busy.client, true)?;
    let (short, port) = (setup.clients.new_address(), busy.client.port());
    let file = setup.lab.dir().join("both.pcapng");
    std::fs::write(&file, "an older file")?;
    let capture =
        start(setup, &format!("host {short} or (port {port} and listener mirror)"), &file)?;
    wait_for_rounds([&busy], 2)?;
    let backend = setup.clients.backend_of(short, Tcp(setup.service(HASHED)))?;
    setup.send_unserved(short)?;
    eventually("the drop is recorded", TIMEOUT, || {
        let words = format!("explain {short} {} --protocol udp", setup.service(super::UNSERVED));
        ensure_contains(setup.cluster.holdfast(&words)?, &["\"packets\":1"])
    })?;
    wait_for_fast_lane(setup, busy.client, false)?;
    wait_for_fast_lane(setup, other.client, true)?;
    ensure_contains(interrupt(capture)?, &["lost 0; interrupted"])?;
    wait_for_fast_lane(setup, busy.client, true)?;
    ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);

    let fields = "frame.interface_name frame.comment ip.src ip.dst tcp.flags tcp.seq_raw tcp.checksum.status";
    let packets = tshark(&file, "ip", fields)?;
    let stage = |packet: &[String]| {
        packet[0].split_once(':').map_or(String::new(), |(_, stage)| stage.to_owned())
    };
    let of = |comment: String| packets.iter().filter(move |packet| packet[1].starts_with(&comment));

    // The SYN and the SYN-ACK of the short connection, each before and after translation.
    let handshake: Vec<_> = of(format!("session tcp {short}:")).take(4).collect();
    let lip = &handshake.get(1).context("the handshake is missing")?[2];
    let (vip, address) = (setup.vip, setup.lab.backends[usize::from(backend - 1)].addr);
    let seen: Vec<_> =
        handshake.iter().map(|p| format!("{} {} > {} {}", stage(p), p[2], p[3], p[4])).collect();
    let expected = [
        format!("in {short} > {vip} 0x0002"),
        format!("out {lip} > {address} 0x0002"),
        format!("in {address} > {lip} 0x0012"),
        format!("out {vip} > {short} 0x0012"),
    ];
    ensure!(seen == expected, "{seen:#?}");
    ensure_contains(
        &handshake[2][1],
        &[&format!("listener hashed, backend pair/b{backend} {address}:{HASHED} from {lip}:")],
    )?;
    let dropped: Vec<_> =
        of("dropped no_listener".to_owned()).map(|p| (stage(p), p[2].clone())).collect();
    ensure!(dropped == [("drop".to_owned(), short.to_string())], "{dropped:?}");

    // Each direction of the connection from the fast lane leaves in the order of its arrival.
    let (session, client) = (format!("session tcp {} ", busy.client), busy.client.ip().to_string());
    for from_client in [true, false] {
        let sequence = |at: &str| -> Vec<&String> {
            let is_direction =
                |p: &&Vec<String>| if at == "in" { p[2] == client } else { p[3] != client };
            let packets =
                of(session.clone()).filter(|p| stage(p) == at && is_direction(p) == from_client);
            packets.map(|packet| &packet[5]).collect()
        };
        ensure!(
            sequence("in").len() > 40 && sequence("in") == sequence("out"),
            "from the client: {from_client}"
        );
    }
    let checksums: BTreeSet<_> = of(session).map(|packet| &*packet[6]).collect();
    ensure!(checksums == ["1"].into(), "{checksums:?}");
    ensure!(
        of(format!("session tcp {} ", other.client)).count() == 0,
        "another connection was captured"
    );
    busy.finish().and(other.finish())
}

pub fn bounds_and_pipe_end_capture(setup: &Setup<'_>) -> Result<()> {
    let exchange = setup.exchange()?;
    let file = setup.lab.dir().join("bounded.pcapng");
    let capture =
        |options: &str| setup.cluster.holdfast(&format!("capture {options} -w {}", file.display()));
    let full = capture("listener mirror --max-size 40kB")?;
    let size = std::fs::metadata(&file)?.len();
    ensure!(
        full["end"] == "max-size" && full["bytes"] == size && (37_000..=40_000).contains(&size),
        "{full}"
    );
    let idle = capture("host 192.0.2.99 --duration 200ms --director d2")?;
    ensure!(
        idle["end"] == "duration" && idle["packets"] == 0 && idle["directors"] == json!(["d2"]),
        "{idle}"
    );

    let shell = |pipeline: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-o", "pipefail", "-c", pipeline]).arg(binary("holdfast"));
        run(bash.env("HOLDFAST_SOCKET", &setup.cluster.live()[0].admin_socket), TIMEOUT)
    };
    // The server's port would also match the shorter segments of health checks.
    let port = exchange.client.port();
    let lengths = shell(&format!(
        "\"$0\" capture tcp port {port} -c 7 -s 64 -w - | tshark -nr - -T fields -e frame.cap_len",
    ))?
    .ok()?;
    ensure!(lengths == "64\n".repeat(7), "{lengths}");
    let closed = shell("\"$0\" capture listener mirror -w - | head -c 1000 >/dev/null")?;
    ensure_contains(&closed.stderr, &["the reader closed the pipe"])?;
    closed.ok()?;
    exchange.finish()
}

pub fn bad_input_changes_nothing(setup: &Setup<'_>) -> Result<()> {
    let file = setup.lab.dir().join("kept.pcapng");
    std::fs::write(&file, "kept")?;
    for (words, code, message) in [
        ("listener mirrr -w FILE", 2, "did you mean `listener mirror`?"),
        ("tcp --director d9 -w FILE", 1, "there are d1, d2"),
        ("tcp --duration 2h -w FILE", 2, "at most 1h"),
        ("tcp -w FILE/below", 1, "cannot write"),
    ] {
        let output = setup
            .holdfast(&format!("capture {}", words.replace("FILE", &file.to_string_lossy())))?;
        ensure!(output.code == code && output.stderr.contains(message), "{output:?}");
    }
    ensure!(std::fs::read(&file)? == b"kept");
    Ok(())
}

/// Kills the CLI during a capture, and returns the connection that the capture keeps out of the fast lane.
pub fn abandon(setup: &Setup<'_>) -> Result<Exchange> {
    let exchange = setup.exchange()?;
    let capture = start(setup, "listener mirror -s 64", &setup.lab.dir().join("abandoned.pcapng"))?;
    let second = setup.holdfast("capture udp -w /dev/null")?;
    ensure!(second.code == 6 && second.stderr.contains("another capture is running"), "{second:?}");
    wait_for_fast_lane(setup, exchange.client, false)?;
    drop(capture);
    Ok(exchange)
}

pub fn abandoned_capture_ends(setup: &Setup<'_>, exchange: Exchange) -> Result<()> {
    wait_for_fast_lane(setup, exchange.client, true)?;
    exchange.finish()?;
    eventually("both directors accept a new capture", TIMEOUT, || {
        let summary = setup.cluster.holdfast("capture dropped --duration 1ms -w /dev/null")?;
        ensure!(summary["missing"] == json!([]), "{summary}");
        Ok(())
    })
}

pub fn lost_director_is_reported(setup: &mut Setup<'_>) -> Result<()> {
    let (file, client) = (setup.lab.dir().join("failover.pcapng"), setup.clients.new_address());
    let mut capture = start(setup, &format!("host {client}"), &file)?;
    setup.cluster.kill("d2")?;
    capture.wait_for_text(TIMEOUT, "the capture on d2 has ended")?;
    setup.cluster.wait_until_routed(setup.vip)?;
    setup.clients.backend_of(client, Tcp(setup.service(HASHED)))?;
    interrupt(capture)?;
    ensure!(
        tshark(&file, "tcp.flags == 2", "frame.interface_name")?.concat() == ["d1:in", "d1:out"]
    );
    Ok(())
}
