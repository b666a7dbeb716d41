//! A director that is alone: nobody can take over from it, so its connections wait while its daemon is replaced.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::manager::Manager;
use holdfast_tests::service::{carrier, listen};
use holdfast_tests::{Background, Director, Lab, binary, eventually, older_release, run, web};

const SOON: Duration = Duration::from_secs(60);

/// How often the daemon is replaced.
const TIMES: usize = 10;

/// Ends whatever daemon runs, and starts the next one.
fn replace(lab: &Lab, director: &Director, daemon: Option<Background>) -> Result<Background> {
    match daemon {
        Some(mut daemon) => {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(SOON)? == 0, "the daemon did not end in order");
        }
        None => {
            let pid = director.daemon;
            run(Command::new("kill").arg(pid.to_string()), SOON)?.ok()?;
            eventually("the daemon has ended", SOON, || {
                let state = fs::read_to_string(format!("/proc/{pid}/stat"));
                ensure!(state.map_or(true, |stat| stat.contains(") Z ")), "it runs");
                Ok(())
            })?;
        }
    }
    let folder = Path::new(&director.admin_socket).parent().context("a socket is in a folder")?;
    let mut next = lab.command_in(&director.netns, binary("holdfastd"));
    let next = Background::start(next.arg("--config").arg(folder.join("node.toml")))?;
    eventually("it serves again", SOON, || {
        let status = lab.ask(director, &["status"])?;
        ensure!(status["cluster"]["nodes"][0]["announcement"] == "announced", "not yet");
        Ok(())
    })?;
    Ok(next)
}

/// Ends a daemon without a word, and everything that it had begun with it, as systemd would.
fn kill(daemon: Background) {
    drop(daemon);
}

/// With a service manager that keeps the routes and the XDP program, nobody notices that there is no daemon.
#[test]
fn an_exchange_goes_on_without_a_daemon() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;

    run(Command::new("kill").arg(director.daemon.to_string()), SOON)?.ok()?;
    let folder = Path::new(&director.admin_socket).parent().context("a socket is in a folder")?;
    eventually("the lab's daemon has ended", SOON, || {
        ensure!(!Path::new(&director.admin_socket).exists(), "it runs");
        Ok(())
    })?;
    let manager = Manager::start(&folder.join("manager.sock"))?;
    let (program, file) = (binary("holdfastd"), folder.join("node.toml"));
    let words = [&program.display().to_string(), "--config", &file.display().to_string()];
    let start = || -> Result<Background> {
        let daemon = Background::start(&mut manager.command(&director.netns, &words)?)?;
        eventually("it serves", SOON, || {
            let status = lab.ask(&director, &["status"])?;
            ensure!(status["cluster"]["nodes"][0]["announcement"] == "announced", "not yet");
            ensure!(manager.keeps() == ["program", "routes", "sessions"], "{:?}", manager.keeps());
            Ok(())
        })?;
        Ok(daemon)
    };
    let mut daemon = start()?;
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("it connects", SOON, || Exchange::tcp(&client, to))?;
    let goes_on = |what: &str| {
        let before = exchange.rounds();
        eventually(what, Duration::from_secs(5), || {
            ensure!(exchange.rounds() > before + 50, "{} rounds", exchange.rounds() - before);
            Ok(())
        })
    };
    goes_on("the session is in the fast lane")?;
    for crashes in [true, false, true] {
        if crashes {
            kill(daemon);
        } else {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(SOON)? == 0, "the daemon did not end in order");
        }
        goes_on("without a daemon")?;
        daemon = start()?;
        goes_on("with the next one")?;
        eventually("new connections", SOON, || Exchange::tcp(&client, to)?.finish())?;
    }
    exchange.finish()?;
    drop(daemon);
    drop(manager);
    lab.down()
}

/// The first release hands nothing over, so what goes on comes from the store.
#[test]
fn an_upgrade_from_a_release_without_a_lane_is_a_plain_restart_and_says_so() -> Result<()> {
    let older = older_release()?;
    let guard = Path::new(&older).join("holdfast-guard");
    let lab = Lab::up_guarded(1, 1, 1, &["--older-bin-dir", &older], &guard)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;
    ensure!(lab.ask(&director, &["status"])?["fast_lane"].is_null(), "that release has a lane");
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("it connects", SOON, || Exchange::tcp(&client, to))?;
    eventually("it is replicated", SOON, || carrier(&lab, &exchange.client.to_string()))?;

    let mut daemon = replace(&lab, &director, None)?;
    daemon.line(SOON, |line| line.contains("a plain restart").then_some(()))?;
    eventually("it goes on, in the lane", SOON, || {
        let lane = &lab.ask(&director, &["status"])?["fast_lane"];
        ensure!(lane["packets"].as_u64() > Some(50), "{lane}");
        Ok(())
    })?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

#[test]
fn a_download_outlives_ten_daemons() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let www = lab.dir().join("www");
    fs::create_dir(&www)?;
    let file: Vec<u8> =
        (0..6 << 20).map(|n: u32| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    fs::write(www.join("large"), &file)?;
    let _nginx = web::nginx(&lab, &backend, &www, &format!("{addr}:8081"), "limit_rate 256k;")?;
    lab.holdfast(&director, &["group", "add", "files"])?.ok()?;
    lab.holdfast(&director, &["backend", "add", "files", "b1", &format!("{addr}:8081")])?.ok()?;
    let listener = ["listener", "add", "files", "--vip", &vip, "--port", "80"];
    let rest = ["--protocol", "tcp", "--group", "files"];
    lab.holdfast(&director, &[&listener[..], &rest].concat())?.ok()?;

    let got = lab.dir().join("got");
    let fetch = |file: &str| {
        let mut curl = lab.command_in(&client, "curl");
        curl.args(["-sS", "--fail", "--max-time", "180", "-o"]).arg(&got);
        curl.arg(format!("http://{vip}/{file}"));
        curl
    };
    fs::write(www.join("small"), "here")?;
    eventually("files are served", SOON, || run(&mut fetch("small"), SOON)?.ok())?;
    let mut curl = Background::start(&mut fetch("large"))?;
    eventually("the download has begun", SOON, || {
        ensure!(fs::metadata(&got)?.len() > 100_000, "not yet");
        Ok(())
    })?;
    let mut daemon = None;
    for _ in 0..TIMES {
        daemon = Some(replace(&lab, &director, daemon)?);
    }
    ensure!(fs::metadata(&got)?.len() < file.len() as u64, "it was over before the last daemon");
    assert_eq!(curl.wait(Duration::from_secs(120))?, 0, "curl failed");
    assert!(fs::read(&got)? == file, "the download is damaged");
    drop(daemon);
    lab.down()
}
