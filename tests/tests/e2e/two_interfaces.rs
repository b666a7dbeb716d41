//! Tests a director that has one interface towards its clients and a second interface towards its backend.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::listen_with;
use holdfast_tests::{Background, Lab, binary, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn director_forwards_between_two_interfaces() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let vip = lab.text("/spare_vips/0")?;
    let ip = |args: &str| run(Command::new("ip").args(args.split(' ')), TIMEOUT)?.ok();
    ip(&format!(
        "link add inside netns {} type veth peer name inside netns {backend}",
        director.netns
    ))?;
    for (netns, address) in [(&director.netns, "10.80.0.1/24"), (&backend, "10.80.0.2/24")] {
        ip(&format!("-n {netns} address add {address} dev inside"))?;
        ip(&format!("-n {netns} link set inside up"))?;
        // Disable checksum offload, or AF_XDP would see incomplete checksums.
        run(
            lab.command_in(netns, "ethtool").args(["-K", "inside", "tx", "off", "gro", "on"]),
            TIMEOUT,
        )?
        .ok()?;
    }
    ip(&format!("-n {backend} route add 198.51.100.0/26 via 10.80.0.1"))?;

    director.stop_daemon(TIMEOUT)?;
    let dir =
        Path::new(&director.admin_socket).parent().context("the socket path has no parent")?;
    let file = dir.join("node.toml");
    let text = fs::read_to_string(&file)?;
    fs::write(
        &file,
        text.replace("\n\n[announce]", "\nsecond-interface = \"inside\"\n\n[announce]"),
    )?;
    let program = binary("holdfastd");
    let daemon = |extra_args: &[&str]| {
        let mut command = lab.command_in(&director.netns, &program);
        command.arg("--config").arg(&file).args(extra_args);
        command
    };
    let output = run(&mut daemon(&["--install-rules"]), TIMEOUT)?.ok()?;
    ensure!(output.contains("and inside lookup"), "{output}");
    let start = || -> Result<Background> {
        let started = Background::start(&mut daemon(&[]))?;
        eventually("the director serves", TIMEOUT, || {
            let status = lab.query(&director, &["status"])?;
            ensure!(status["cluster"]["nodes"][0]["announcement"] == "announced", "{status:#}");
            Ok(())
        })?;
        Ok(started)
    };
    let mut first = start()?;

    let _echo = Echo::start(&backend, "10.80.0.2:7007".parse()?)?;
    for protocol in ["tcp", "udp"] {
        let options = ["--protocol", protocol, "--replicate-after", "0"];
        listen_with(&lab, &format!("inside-{protocol}"), &vip, "7007", "10.80.0.2:7007", &options)?;
    }
    let to = format!("{vip}:7007").parse()?;
    let stream = eventually("the client connects", TIMEOUT, || Exchange::tcp(&client, to))?;
    let datagrams = eventually("datagrams", TIMEOUT, || Exchange::datagrams(&client, to, 1_400))?;
    let wait_for_progress = |description: &str| {
        for exchange in [&stream, &datagrams] {
            let before = exchange.rounds();
            eventually(description, TIMEOUT, || {
                ensure!(exchange.rounds() > before + 50, "{} rounds", exchange.rounds() - before);
                Ok(())
            })?;
        }
        Ok::<_, anyhow::Error>(())
    };
    wait_for_progress("both exchanges continue")?;
    // Check that the backend's replies used the direct link to the director's second interface.
    let link_stats = run(
        Command::new("ip").args(["-n", &backend, "-s", "-j", "link", "show", "inside"]),
        TIMEOUT,
    )?;
    let link_stats: serde_json::Value = serde_json::from_str(&link_stats.ok()?)?;
    ensure!(link_stats[0]["stats64"]["tx"]["packets"].as_u64() > Some(100), "{link_stats:#}");

    first.signal("TERM")?;
    ensure!(first.wait(TIMEOUT)? == 0, "the daemon did not exit cleanly");
    let second = start()?;
    wait_for_progress("both exchanges continue with the next daemon")?;
    stream.finish()?;
    datagrams.finish()?;
    drop(second);
    lab.down()
}
