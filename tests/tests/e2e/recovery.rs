//! Tests recovery from the permanent loss of two of three directors, and then from the loss of all directors. In both
//! cases the cluster must serve again, and must reject lost directors that return with their old disks.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Background, CommandOutput, Director, Lab, binary, eventually, in_netns, run};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
const CONNECTIONS: usize = 20;

/// Starts a backend that echoes each byte.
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
    let mut reply = [0];
    stream.read_exact(&mut reply)?;
    ensure!(reply == *b"u", "the echo differs from the byte that was sent");
    Ok(())
}

fn connect(netns: &str, to: SocketAddr) -> Result<TcpStream> {
    in_netns(netns, || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        exchange(&mut stream)?;
        Ok(stream)
    })
}

fn kill(pid: u32) -> Result<()> {
    run(Command::new("kill").args(["-KILL", &pid.to_string()]), TIMEOUT)?.ok().map(|_| ())
}

fn director_dir(director: &Director) -> Result<&Path> {
    Path::new(&director.admin_socket).parent().context("the socket path has no parent")
}

fn daemon(lab: &Lab, director: &Director) -> Result<Command> {
    let mut command = lab.command_in(&director.netns, binary("holdfastd"));
    command.arg("--config").arg(director_dir(director)?.join("node.toml"));
    Ok(command)
}

/// Starts a director with an empty disk.
fn start_with_empty_disk(
    lab: &Lab,
    director: &Director,
    token: Option<&str>,
) -> Result<Background> {
    std::fs::remove_dir_all(director_dir(director)?.join("data"))?;
    std::fs::remove_file(&director.admin_socket).ok();
    let mut command = daemon(lab, director)?;
    if let Some(token) = token {
        command.env("HOLDFAST_JOIN_TOKEN", token);
    }
    let daemon = Background::start(&mut command)?;
    eventually("the daemon responds", TIMEOUT, || lab.query(director, &["status"]))?;
    Ok(daemon)
}

fn join_cluster(lab: &Lab, member: &Director, newcomer: &Director) -> Result<Background> {
    let added = lab.query(member, &["node", "add", &newcomer.id])?;
    let daemon = start_with_empty_disk(
        lab,
        newcomer,
        Some(added["token"].as_str().context("the response has no token")?),
    )?;
    eventually("the director serves", SETTLE_TIMEOUT, || {
        let status = lab.query(member, &["status"])?;
        let nodes = status["cluster"]["nodes"].as_array().context("the status has no nodes")?;
        let serves = |n: &Value| n["name"] == *newcomer.id && n["state"] == "active";
        ensure!(nodes.iter().any(serves), "{nodes:?}");
        Ok(())
    })?;
    Ok(daemon)
}

fn combined_output(finished: &CommandOutput) -> String {
    format!("{}{}", finished.stdout, finished.stderr)
}

/// Checks that a lost director that restarts with its old disk is rejected and exits.
fn expect_rejected(lab: &Lab, director: &Director) -> Result<()> {
    let result = run(&mut daemon(lab, director)?, TIMEOUT)?;
    let output = combined_output(&result);
    ensure!(result.code != 0, "{} came back: {output}", director.id);
    for word in ["was removed from the cluster", "empty its data directory"] {
        ensure!(output.contains(word), "the output does not contain `{word}`: {output}");
    }
    Ok(())
}

/// Like [`expect_rejected`], for the only voter of the old cluster. That director can commit its own start without its
/// peers, so it may learn of its removal only after startup. Its daemon then keeps running, but must not serve.
fn expect_sole_voter_rejected(lab: &Lab, director: &Director) -> Result<()> {
    let is_notice = |text: &str| {
        text.contains("was removed from the cluster") && text.contains("empty its data directory")
    };
    let mut daemon = Background::start(&mut daemon(lab, director)?)?;
    daemon.wait_for_line(TIMEOUT, |line| is_notice(line).then_some(()))?;
    let exit_code = eventually("the daemon exits or reports its removal", TIMEOUT, || {
        if let Ok(code) = daemon.wait(Duration::ZERO) {
            return Ok(Some(code));
        }
        let status: Value = serde_json::from_str(&lab.holdfast(director, &["status"])?.stdout)?;
        let not_ready = status["not_ready"].to_string();
        ensure!(not_ready.contains("was removed from the cluster"), "{not_ready}");
        Ok(None)
    })?;
    ensure!(exit_code != Some(0), "a rejected daemon exited without an error");
    if exit_code.is_none() {
        daemon.signal("TERM")?;
        daemon.wait(TIMEOUT)?;
    }
    Ok(())
}

#[test]
fn cluster_recovers_after_losing_a_majority_and_then_all_directors() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let directors = lab.directors()?;
    let [first, second, third] = &directors[..] else { panic!("expected three directors") };
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let to: SocketAddr = format!("{vip}:7070").parse()?;
    serve(in_netns(&backend, || Ok(TcpListener::bind((addr.as_str(), 7070))?))?);
    lab.holdfast(first, &["group", "add", "bytes"])?.ok()?;
    lab.holdfast(first, &["backend", "add", "bytes", "b1", &format!("{addr}:7070")])?.ok()?;
    let listener =
        ["listener", "add", "bytes", "--vip", &vip, "--port", "7070", "--group", "bytes"];
    lab.holdfast(first, &[&listener[..], &["--replicate-after", "0"]].concat())?.ok()?;
    let opened = eventually("the listener is served", TIMEOUT, || connect(&client, to))?;
    let mut open = vec![opened];
    for _ in 1..CONNECTIONS {
        open.push(connect(&client, to)?);
    }
    eventually("all sessions are replicated", TIMEOUT, || {
        let shown = lab.query(third, &["session", "list", "--vip", &vip])?;
        let all = shown["sessions"].as_array().context("the response has no list of sessions")?;
        let replicated = all.iter().filter(|s| s["replicated"] == true).count();
        ensure!(replicated >= CONNECTIONS, "{replicated}");
        Ok(())
    })?;

    let premature_recovery = lab.holdfast(third, &["cluster", "recover", "--lost", &first.id])?;
    ensure!(
        premature_recovery.code == 6
            && combined_output(&premature_recovery).contains("the control group is working"),
        "{premature_recovery:?}"
    );
    kill(first.daemon)?;
    kill(second.daemon)?;
    let command = eventually("the majority is lost", TIMEOUT, || {
        let plan = lab.query(third, &["cluster", "recover"])?;
        ensure!(plan["silent"].as_array().is_some_and(|s| s.len() == 2), "{plan}");
        Ok(plan["command"].as_str().context("the recovery plan has no command")?.to_owned())
    })?;
    ensure!(command == "holdfast cluster recover --lost d1 --lost d2", "{command}");
    let args: Vec<&str> = command.split(' ').skip(1).collect();
    println!("{}", lab.query(third, &[&args[..], &["--force", "burnt down"]].concat())?["message"]);
    for stream in &mut open {
        exchange(stream).context("a connection did not survive the recovery")?;
    }
    lab.wait_until_settled(third, SETTLE_TIMEOUT)?;
    connect(&client, to)?;
    lab.holdfast(third, &["listener", "set", "bytes", "--idle-timeout", "10m"])?.ok()?;

    // Restart both lost directors at once. Together they are a majority of the old voters, but must still be rejected.
    std::thread::scope(|scope| {
        let both = [first, second].map(|d| scope.spawn(|| expect_rejected(&lab, d)));
        both.into_iter().try_for_each(|thread| thread.join().expect("the thread panicked"))
    })?;
    let mut daemons = vec![join_cluster(&lab, third, first)?];
    open.iter_mut().try_for_each(exchange).context("a connection broke when a director joined")?;

    // Now all directors are lost, and only a backup remains.
    let (file, secret): (PathBuf, PathBuf) = (lab.dir().join("backup"), lab.dir().join("secret"));
    std::fs::write(&secret, "correct horse\n")?;
    let path = |path: &Path| path.display().to_string();
    let (file, secret) = (path(&file), path(&secret));
    lab.query(third, &["cluster", "backup", &file, "--passphrase-file", &secret])?;
    daemons.clear();
    kill(third.daemon)?;
    // Restore the backup on the first director's machine. The third director's old data still lists that machine's
    // address as a peer.
    daemons.push(start_with_empty_disk(&lab, first, None)?);
    let init = ["cluster", "init", "--from", &file, "--passphrase-file", &secret];
    let restored = lab.query(first, &init)?;
    ensure!(restored["removed"].to_string().contains("d3"), "{restored}");
    ensure!(combined_output(&lab.holdfast(first, &init)?).contains("already belongs to cluster"));
    eventually("the listener is served again", SETTLE_TIMEOUT, || connect(&client, to))?;
    expect_sole_voter_rejected(&lab, third)?;
    daemons.push(join_cluster(&lab, first, third)?);
    lab.wait_until_settled(first, SETTLE_TIMEOUT)?;
    drop(daemons);
    lab.down()
}
