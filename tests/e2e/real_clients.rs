//! Tests that real clients (ssh, curl, iperf3) keep their connections when the director that forwards them is killed.

use std::fs;
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the keys `host` and `user`, and starts an SSH server on the first backend.
fn sshd(lab: &Lab) -> Result<Background> {
    let dir = lab.dir().display();
    for key in ["host", "user"] {
        run_in(lab.backend(), &format!("ssh-keygen -q -t ed25519 -N '' -f {dir}/{key}"))?;
    }
    // Override `HOME`, so that the shell skips root's startup files, which can be slow.
    let config = format!(
        "Port 2222\nHostKey {dir}/host\nAuthorizedKeysFile {dir}/user.pub\nPidFile none\n\
         UsePAM no\nStrictModes no\nPermitRootLogin yes\nPasswordAuthentication no\nSetEnv HOME={dir}\n"
    );
    let start = format!("exec /usr/sbin/sshd -D -e -f {}", lab.write("sshd_config", config)?);
    // sshd needs a directory in /run. The namespace has private mounts, so the new mount does not affect the host's
    // /run.
    let line = format!("sh -c 'mount -t tmpfs tmpfs /run && mkdir /run/sshd && {start}'");
    let mut sshd = start_in(lab.backend(), &line)?;
    sshd.wait_for_text(TIMEOUT, "Server listening").map(|()| sshd)
}

/// Parses the process ID from a line that contains `WORD:PID:`. The terminal's echo of the command (`WORD:$$:`) does
/// not match.
fn shell_pid(line: &str, word: &str) -> Option<u32> {
    let rest = &line[line.find(&format!("{word}:"))? + word.len() + 1..];
    rest.split(':').next()?.parse().ok()
}

/// Invariant: Connections survive the failure of their director. Also checked by
/// `connections_survive_faults_within_bounds`.
#[test]
fn ssh_curl_and_iperf3_survive_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &["--sysctls=rhel"])?;
    let (client, vip, dir) = (lab.client(), lab.spare_vips[0], lab.dir().display());
    let file = holdfast_tests::download::random_file(&lab, 256)?;
    let mut iperf_server = start_in(lab.backend(), "iperf3 -s -p 5201 --forceflush")?;
    iperf_server.wait_for_text(TIMEOUT, "Server listening")?;
    let _servers =
        [sshd(&lab)?, web::nginx(&lab, lab.backend(), lab.dir(), "8081", "limit_rate 16m;")?];
    for (name, front, back) in [("ssh", 22, 2222), ("files", 8081, 8081)] {
        lab.listen(name, lab.front(front), lab.server(0, back), "")?;
    }
    // iperf3 reopens its listening socket after a TCP check, which resets a client that connects at that moment.
    lab.add_group("iperf", "--health none", &[lab.server(0, 5201)])?;
    lab.add_listener("iperf", lab.front(5201), "")?;
    let mut cluster = Cluster::of(&lab);
    cluster.wait_until_served()?;
    // Wait until planned changes have ended, so that the connections open in a stable cluster.
    lab.settle()?;

    let options =
        "-oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -oServerAliveInterval=0";
    let mut shell =
        start_in(client, &format!("ssh -tt -i {dir}/user {options} root@{vip} exec sh"))?;
    shell.type_line("echo before:$$:")?;
    let before = shell.wait_for_line(TIMEOUT, |l| shell_pid(l, "before"))?;

    let mut curl = start_in(client, &format!("curl -sSf -o {dir}/got http://{vip}:8081/large"))?;
    let mut iperf =
        start_in(client, &format!("iperf3 -c {vip} -t 14 -b 20M --bidir --forceflush"))?;

    let connections = |port| net::connections(client, lab.front(port));
    // iperf3 opens three connections: a control connection, and a data connection for each direction.
    for (name, port, count) in [("files", 8081, 1), ("iperf", 5201, 3)] {
        until(&format!("the client of {name} connects"), TIMEOUT, || {
            Ok(connections(port)?.len() == count)
        })?;
        cluster.wait_until_replicated(name)?;
    }
    let from = connections(22)?[0];
    let victim = cluster.kill(&lab.replicated_owner(from)?.id)?;

    shell.type_line("echo after:$$:")?;
    let after = shell.wait_for_line(TIMEOUT, |l| shell_pid(l, "after"))?;
    assert_eq!(before, after, "a different shell process answered after the crash");
    // The kernel on the killed director's machine may have forwarded the previous line even though the daemon was dead.
    // Type more lines until a line passes through another director.
    until("the CLI shows the new owner", TIMEOUT, || {
        shell.type_line("true")?;
        Ok(cluster.live()[0].session(from)?.director != victim.id)
    })?;

    assert_eq!(curl.wait(Duration::from_secs(60))?, 0, "curl failed");
    assert!(fs::read(lab.dir().join("got"))? == file, "the download is damaged");
    assert_eq!(iperf.wait(Duration::from_secs(60))?, 0, "iperf3 failed");
    drop(shell);
    lab.down()
}
