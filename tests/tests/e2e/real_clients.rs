//! Tests that real clients (ssh, curl, iperf3) keep their connections when the director that forwards them is killed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use holdfast_tests::service::{client_address, listen, session_owner};
use holdfast_tests::{Background, Lab, eventually, run, web};

const TIMEOUT: Duration = Duration::from_secs(20);

struct Keys {
    host: PathBuf,
    user: PathBuf,
}

fn make_keys(dir: &Path) -> Result<Keys> {
    let make = |name: &str| -> Result<PathBuf> {
        let path = dir.join(name);
        run(
            Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&path),
            TIMEOUT,
        )?
        .ok()?;
        Ok(path)
    };
    let keys = Keys { host: make("host_key")?, user: make("user_key")? };
    fs::copy(keys.user.with_extension("pub"), dir.join("authorized_keys"))?;
    Ok(keys)
}

fn sshd(lab: &Lab, netns: &str, addr: &str, keys: &Keys) -> Result<Background> {
    let dir = lab.dir();
    let config = dir.join("sshd_config");
    fs::write(
        &config,
        format!(
            "ListenAddress {addr}:2222\nHostKey {}\nAuthorizedKeysFile {}\nPidFile none\n\
             UsePAM no\nStrictModes no\nPermitRootLogin yes\nPasswordAuthentication no\nSetEnv HOME={}\n",
            keys.host.display(),
            dir.join("authorized_keys").display(),
            // Keeps the shell from running the startup files of root, which can be slow.
            dir.display()
        ),
    )?;
    // sshd needs a directory in /run. The namespace has private mounts, so the new mount does not affect the host's
    // /run.
    let mut command = lab.command_in(netns, "sh");
    let start =
        "mount -t tmpfs tmpfs /run && mkdir /run/sshd && exec /usr/sbin/sshd -D -e -f \"$0\"";
    let mut sshd = Background::start(command.arg("-c").arg(start).arg(config))?;
    sshd.wait_for_line(TIMEOUT, |line| line.contains("Server listening").then_some(()))?;
    Ok(sshd)
}

fn ssh(lab: &Lab, netns: &str, vip: &str, keys: &Keys) -> Command {
    let mut command = lab.command_in(netns, "ssh");
    command
        .args(["-tt", "-p", "22", "-i"])
        .arg(&keys.user)
        .args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null"])
        .args(["-o", "LogLevel=ERROR", "-o", "ServerAliveInterval=0", "-o", "ConnectTimeout=5"])
        .arg(format!("root@{vip}"))
        .arg("exec sh");
    command
}

/// Parses the process ID from a line that contains `WORD:PID:`. The terminal's echo of the command (`WORD:$$:`) does
/// not match.
fn shell_pid(line: &str, word: &str) -> Option<u32> {
    let rest = &line[line.find(&format!("{word}:"))? + word.len() + 1..];
    rest.split(':').next()?.parse().ok()
}

#[test]
fn ssh_curl_and_iperf3_survive_director_crash() -> Result<()> {
    let lab = Lab::up(3, 2, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let keys = make_keys(lab.dir())?;

    let _sshd = sshd(&lab, &backend, &addr, &keys)?;
    let mut iperf_server = lab.command_in(&backend, "iperf3");
    let _iperf = Background::start(iperf_server.args(["-s", "-B", &addr, "-p", "5201"]))?;
    let www = lab.dir().join("www");
    fs::create_dir(&www)?;
    let file = www.join("large");
    run(
        Command::new("dd")
            .args(["if=/dev/urandom", "bs=1M", "count=256", "status=none"])
            .arg(format!("of={}", file.display())),
        TIMEOUT,
    )?
    .ok()?;
    let _nginx = web::nginx(&lab, &backend, &www, &format!("{addr}:8081"), "limit_rate 16m;")?;
    listen(&lab, "ssh", &vip, "22", &format!("{addr}:2222"))?;
    listen(&lab, "iperf", &vip, "5201", &format!("{addr}:5201"))?;
    listen(&lab, "files", &vip, "8081", &format!("{addr}:8081"))?;

    // Retry the first connection, because routes and health checks may not be ready yet.
    let mut shell = eventually("ssh connects", Duration::from_secs(30), || {
        let mut shell = Background::start(&mut ssh(&lab, &client, &vip, &keys))?;
        shell.type_line("echo ready-$((40+2))")?;
        shell.wait_for_line(TIMEOUT, |l| l.contains("ready-42").then_some(()))?;
        Ok(shell)
    })?;
    shell.type_line("echo before:$$:")?;
    let before = shell.wait_for_line(TIMEOUT, |l| shell_pid(l, "before"))?;

    let downloaded = lab.dir().join("got");
    let mut curl = Background::start(
        lab.command_in(&client, "curl")
            .args(["-sS", "--fail", "-o"])
            .arg(&downloaded)
            .arg(format!("http://{vip}:8081/large")),
    )?;
    let mut iperf_client = lab.command_in(&client, "iperf3");
    let mut iperf = Background::start(iperf_client.args([
        "-c",
        &vip,
        "-t",
        "14",
        "-b",
        "20M",
        "--bidir",
        "--forceflush",
    ]))?;

    let port = client_address(&lab, &client, &vip, 22)?;
    let victim = eventually("the session is replicated", TIMEOUT, || session_owner(&lab, &port))?;
    eventually("downloads and streams are old enough", TIMEOUT, || {
        for service in [8081, 5201] {
            session_owner(&lab, &client_address(&lab, &client, &vip, service)?)?;
        }
        Ok(())
    })?;
    run(Command::new("kill").args(["-KILL", &victim.daemon.to_string()]), TIMEOUT)?.ok()?;

    shell.type_line("echo after:$$:")?;
    let after = shell.wait_for_line(TIMEOUT, |l| shell_pid(l, "after"))?;
    assert_eq!(before, after, "a different shell process answered after the crash");
    let survivor = lab
        .directors()?
        .into_iter()
        .find(|d| d.id != victim.id)
        .context("the lab has no other director")?;
    // The kernel on the killed director's machine may have forwarded the previous line even though the daemon was dead.
    // Type more lines until a line passes through another director.
    eventually("the CLI shows the new owner", TIMEOUT, || {
        shell.type_line("true")?;
        let shown = lab.query(&survivor, &["session", "list", "--client", &port])?;
        match shown["sessions"][0]["director"].as_str() {
            Some(name) if name != victim.id => Ok(()),
            other => bail!("the session is at {other:?}"),
        }
    })?;

    assert_eq!(curl.wait(Duration::from_secs(60))?, 0, "curl failed");
    assert!(fs::read(&downloaded)? == fs::read(&file)?, "the download is damaged");
    assert_eq!(iperf.wait(Duration::from_secs(60))?, 0, "iperf3 failed");
    drop(shell);
    lab.down()
}
