//! Two of three directors are lost permanently, and then all of them. The cluster recovers, and directors that return
//! with their old disks are rejected.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Background, Director, Finished, Lab, binary, eventually, run, within};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(30);
const SETTLED: Duration = Duration::from_secs(90);
const CONNECTIONS: usize = 20;

/// A backend that echoes each byte.
fn serve(listener: TcpListener) {
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            std::thread::spawn(move || {
                let mut byte = [0];
                while matches!(stream.read(&mut byte), Ok(1)) && stream.write_all(&byte).is_ok() {}
            });
        }
    });
}

fn exchange(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"u")?;
    let mut back = [0];
    stream.read_exact(&mut back)?;
    ensure!(back == *b"u", "another byte came back");
    Ok(())
}

fn connect(netns: &str, to: SocketAddr) -> Result<TcpStream> {
    within(netns, || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))?;
        stream.set_read_timeout(Some(SOON))?;
        exchange(&mut stream)?;
        Ok(stream)
    })
}

fn kill(pid: u32) -> Result<()> {
    run(Command::new("kill").args(["-KILL", &pid.to_string()]), SOON)?.ok().map(|_| ())
}

fn folder(director: &Director) -> Result<&Path> {
    Path::new(&director.admin_socket).parent().context("the socket path has no parent")
}

fn daemon(lab: &Lab, director: &Director) -> Result<Command> {
    let mut command = lab.command_in(&director.netns, binary("holdfastd"));
    command.arg("--config").arg(folder(director)?.join("node.toml"));
    Ok(command)
}

/// Starts a director with an empty disk.
fn fresh(lab: &Lab, director: &Director, token: Option<&str>) -> Result<Background> {
    std::fs::remove_dir_all(folder(director)?.join("data"))?;
    std::fs::remove_file(&director.admin_socket).ok();
    let mut command = daemon(lab, director)?;
    if let Some(token) = token {
        command.env("HOLDFAST_JOIN_TOKEN", token);
    }
    let daemon = Background::start(&mut command)?;
    eventually("the daemon responds", SOON, || lab.ask(director, &["status"]))?;
    Ok(daemon)
}

fn joins(lab: &Lab, at: &Director, newcomer: &Director) -> Result<Background> {
    let added = lab.ask(at, &["node", "add", &newcomer.id])?;
    let daemon = fresh(lab, newcomer, Some(added["token"].as_str().context("no token")?))?;
    eventually("the director serves", SETTLED, || {
        let status = lab.ask(at, &["status"])?;
        let nodes = status["cluster"]["nodes"].as_array().context("nodes")?;
        let serves = |n: &Value| n["name"] == *newcomer.id && n["state"] == "active";
        ensure!(nodes.iter().any(serves), "{nodes:?}");
        Ok(())
    })?;
    Ok(daemon)
}

fn said(finished: &Finished) -> String {
    format!("{}{}", finished.stdout, finished.stderr)
}

/// Checks that a lost director that restarts with its old disk is rejected and exits.
fn turned_away(lab: &Lab, director: &Director) -> Result<()> {
    let ended = run(&mut daemon(lab, director)?, SOON)?;
    let said = said(&ended);
    ensure!(ended.code != 0, "{} came back: {said}", director.id);
    for word in ["was removed from the cluster", "empty its data directory"] {
        ensure!(said.contains(word), "the output does not contain `{word}`: {said}");
    }
    Ok(())
}

#[test]
fn cluster_recovers_from_majority_and_total_loss() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let directors = lab.directors()?;
    let [first, second, third] = &directors[..] else { panic!("three directors") };
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let to: SocketAddr = format!("{vip}:7070").parse()?;
    serve(within(&backend, || Ok(TcpListener::bind((addr.as_str(), 7070))?))?);
    lab.holdfast(first, &["group", "add", "bytes"])?.ok()?;
    lab.holdfast(first, &["backend", "add", "bytes", "b1", &format!("{addr}:7070")])?.ok()?;
    let listener =
        ["listener", "add", "bytes", "--vip", &vip, "--port", "7070", "--group", "bytes"];
    lab.holdfast(first, &[&listener[..], &["--replicate-after", "0"]].concat())?.ok()?;
    let opened = eventually("the listener is served", SOON, || connect(&client, to))?;
    let mut open = vec![opened];
    for _ in 1..CONNECTIONS {
        open.push(connect(&client, to)?);
    }
    eventually("all sessions are replicated", SOON, || {
        let shown = lab.ask(third, &["session", "list", "--vip", &vip])?;
        let all = shown["sessions"].as_array().context("expected a list")?;
        let replicated = all.iter().filter(|s| s["replicated"] == true).count();
        ensure!(replicated >= CONNECTIONS, "{replicated}");
        Ok(())
    })?;

    let early = lab.holdfast(third, &["cluster", "recover", "--lost", &first.id])?;
    ensure!(early.code == 6 && said(&early).contains("the control group is working"), "{early:?}");
    kill(first.daemon)?;
    kill(second.daemon)?;
    let command = eventually("the majority is lost", SOON, || {
        let plan = lab.ask(third, &["cluster", "recover"])?;
        ensure!(plan["silent"].as_array().is_some_and(|s| s.len() == 2), "{plan}");
        Ok(plan["command"].as_str().context("no command")?.to_owned())
    })?;
    ensure!(command == "holdfast cluster recover --lost d1 --lost d2", "{command}");
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    println!("{}", lab.ask(third, &[&words[..], &["--force", "burnt down"]].concat())?["message"]);
    for stream in &mut open {
        exchange(stream).context("a connection that was open")?;
    }
    lab.settled(third, SETTLED)?;
    connect(&client, to)?;
    lab.holdfast(third, &["listener", "set", "bytes", "--idle-timeout", "10m"])?.ok()?;

    // Start both at once, because together they are a majority of the old voters.
    std::thread::scope(|scope| {
        let both = [first, second].map(|d| scope.spawn(|| turned_away(&lab, d)));
        both.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })?;
    let mut daemons = vec![joins(&lab, third, first)?];
    open.iter_mut().try_for_each(exchange).context("a connection, after a director joined")?;

    // Now all directors are lost, and only a backup remains.
    let (file, secret): (PathBuf, PathBuf) = (lab.dir().join("backup"), lab.dir().join("secret"));
    std::fs::write(&secret, "correct horse\n")?;
    let path = |path: &Path| path.display().to_string();
    let (file, secret) = (path(&file), path(&secret));
    lab.ask(third, &["cluster", "backup", &file, "--passphrase-file", &secret])?;
    daemons.clear();
    kill(third.daemon)?;
    // Restore at an address that the third director has stored for a peer.
    daemons.push(fresh(&lab, first, None)?);
    let init = ["cluster", "init", "--from", &file, "--passphrase-file", &secret];
    let restored = lab.ask(first, &init)?;
    ensure!(restored["removed"].to_string().contains("d3"), "{restored}");
    ensure!(said(&lab.holdfast(first, &init)?).contains("already belongs to cluster"));
    eventually("the listener is served again", SETTLED, || connect(&client, to))?;
    turned_away(&lab, third)?;
    daemons.push(joins(&lab, first, third)?);
    lab.settled(first, SETTLED)?;
    drop(daemons);
    lab.down()
}
