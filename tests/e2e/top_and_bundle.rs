//! Tests `holdfast top` in a terminal that tmux emulates, and `holdfast support-bundle`, against real directors.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::prelude::*;

/// The beginning of every planted secret.
const SECRET: &str = "PLANTED";

/// `holdfast top` in a tmux server of its own.
struct Top {
    dir: PathBuf,
}

impl Top {
    fn start(dir: PathBuf, director: &Director) -> Result<Top> {
        std::fs::create_dir(&dir)?;
        let (program, socket) = (binary("holdfast"), &director.admin_socket);
        let line = format!(
            "before=$(stty -g); sh -c 'echo $$ >pid; exec {} --socket {socket} top --interval 300ms'; code=$?; \
             [ \"$before\" = \"$(stty -g)\" ] && echo restored, exit $code; read -r _",
            program.display()
        );
        let top = Top { dir };
        top.tmux(&["new-session", "-d", "-x", "140", "-y", "40", "sh", "-c", &line])?;
        Ok(top)
    }

    fn tmux(&self, args: &[&str]) -> Result<String> {
        let mut tmux = Command::new("tmux");
        tmux.current_dir(&self.dir)
            .args(["-u", "-f", "/dev/null", "-S"])
            .arg(self.dir.join("tmux"));
        stdout_of(tmux.args(args))
    }

    fn wait_for(&self, what: &str, is_shown: impl Fn(&str) -> bool) -> Result<()> {
        eventually(what, TIMEOUT, || {
            let screen = self.tmux(&["capture-pane", "-p"])?;
            ensure!(is_shown(&screen), "{screen}");
            Ok(())
        })
    }

    fn expect_restored(&self) -> Result<()> {
        self.wait_for("the terminal is restored", |screen| screen.trim() == "restored, exit 0")?;
        let modes = self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"])?;
        ensure!(modes.trim() == "0 1", "alternate screen and cursor: {modes}");
        Ok(())
    }
}

impl Drop for Top {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]).ok();
    }
}

/// Whether the screen has a row that begins with these words and has a packet rate above zero.
fn has_traffic(screen: &str, start: &[&str]) -> bool {
    screen.lines().map(|line| Vec::from_iter(line.split_whitespace())).any(|words| {
        words.starts_with(start)
            && words.get(start.len() + 4).is_some_and(|rate| !["0", "-"].contains(rate))
    })
}

fn top_shows_traffic(lab: &Lab, director: &Director) -> Result<Top> {
    let top = Top::start(lab.dir().join("top"), director)?;
    top.wait_for("the session's traffic", |screen| {
        has_traffic(screen, &["mirror", "1", "up", "1"])
            && has_traffic(screen, &["mirror/b1", "healthy", "1"])
            && screen.matches(" drops/s").count() == 2
            && screen.contains("warning: backend planted/")
    })?;
    top.tmux(&["resize-window", "-x", "50", "-y", "6"])?;
    top.tmux(&["send-keys", "Right"])?;
    top.wait_for("one sorted pane", |screen| {
        let first = screen.lines().nth(2).unwrap_or_default();
        first.starts_with("mirror/b1") && !screen.contains("DIRECTORS") && screen.contains("q quit")
    })?;
    for signal in ["TERM", "INT", "HUP"] {
        let other = Top::start(lab.dir().join(signal), director)?;
        other.wait_for("the view", |screen| screen.contains("DIRECTORS"))?;
        let pid = std::fs::read_to_string(other.dir.join("pid"))?;
        holdfast_tests::signal(pid.trim().parse()?, signal)?;
        other.expect_restored().context(signal)?;
    }
    run(&mut director.command("top"), TIMEOUT)?.expect(2, "needs a terminal")?;
    Ok(top)
}

/// Adds health checks that fail and quote their secrets.
fn plant_secrets(lab: &Lab, cluster: &Cluster<'_>) -> Result<()> {
    let address = lab.backends[0].addr;
    net::serve(lab.backend(), lab.server(0, 7080), |mut stream| {
        let mut request = [0; 1_024];
        let length = stream.read(&mut request)?;
        stream.write_all(&[b"HTTP/1.0 200 OK\r\n\r\n", &request[..length]].concat())
    })?;
    let exchange = format!("send = \"AUTH {SECRET}-1\", expect = \"{SECRET}-2\"");
    let checks = [
        format!("port = 7080, {exchange}"),
        format!("port = 7070, {exchange}"),
        format!("port = 7070, type = \"udp\", {exchange}"),
        format!("port = 7080, type = \"http\", path = \"/?k={SECRET}-3\", expect = \"{SECRET}-4\""),
    ];
    let mut text =
        "[[group]]\nname = \"planted\"\nhealth = { type = \"tcp\", interval = \"1s\", fall = 1 }\n"
            .to_owned();
    for (n, check) in (1..).zip(checks) {
        text += &format!(
            "[[group.backend]]\nname = \"b{n}\"\naddress = \"{address}:{n}\"\nhealth = {{ {check} }}\n"
        );
    }
    cluster.extend_configuration(&text)?;
    cluster.holdfast("group add later")?;
    eventually("the status quotes the secrets", TIMEOUT, || {
        let backends = cluster.holdfast("status")?["cluster"]["backends"].to_string();
        ensure!(backends.matches(SECRET).count() == 4, "{backends}");
        Ok(())
    })
}

/// Writes and unpacks a bundle, checks that it has no secret, and returns its folder. The daemon's log stands in for
/// the journal, because the lab has no systemd.
fn bundle(lab: &Lab, director: &Director, name: &str) -> Result<PathBuf> {
    let (dir, log) = (lab.dir().join(name), director.file("holdfastd.log"));
    ensure!(std::fs::read_to_string(&log)?.contains(SECRET), "the log must quote a secret");
    std::fs::create_dir_all(dir.join("bundle"))?;
    script(&dir.join("journalctl"), &format!("#!/bin/sh\ncat {}\n", log.display()))?;
    let programs = binary("holdfast").with_file_name("");
    let path = format!("{}:{}:{}", dir.display(), programs.display(), std::env::var("PATH")?);
    let mut command = command_in(&director.netns, binary("holdfast"));
    command.current_dir(&dir).env("PATH", path).args(["--socket", &director.admin_socket]);
    command.args(["support-bundle", "b.tar.gz", "--node-file"]).arg(director.file("node.toml"));
    stdout_of(command.arg("--bird-config").arg(director.file("bird.conf")))?;
    ensure!(dir.join("b.tar.gz").metadata()?.permissions().mode() & 0o777 == 0o600);
    let mut tar = Command::new("tar");
    stdout_of(tar.current_dir(&dir).args([
        "-xzf",
        "b.tar.gz",
        "-C",
        "bundle",
        "--strip-components=1",
    ]))?;
    let mut grep = Command::new("grep");
    let found =
        run(grep.args(["-r", "-e", SECRET, "-e", "PRIVATE KEY"]).arg(dir.join("bundle")), TIMEOUT)?;
    ensure!(found.code == 1, "the bundle contains secrets: {found:?}");
    Ok(dir.join("bundle"))
}

fn expect_texts(bundle: &Path, expected: &[(&str, &str)]) -> Result<()> {
    for (file, text) in expected {
        let readme = std::fs::read_to_string(bundle.join("README.txt"))?;
        let content = std::fs::read_to_string(bundle.join(file))
            .with_context(|| format!("{file}: {readme}"))?;
        ensure!(content.contains(text), "{file} lacks `{text}`:\n{content}");
    }
    Ok(())
}

#[test]
fn top_and_bundle_work_with_and_without_daemon() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let d1 = cluster.live()[0].clone();
    lab.listen("mirror", lab.front(7070), lab.echo(0, 7070)?, "")?;
    cluster.wait_until_served()?;
    plant_secrets(&lab, &cluster)?;
    let traffic = Exchange::tcp(lab.client(), lab.front(7070))?;
    let top = top_shows_traffic(&lab, &d1)?;
    drop(traffic);

    let machine = [
        ("versions/holdfastd.txt", "holdfastd 0."),
        ("node.toml", "id = \"d1\""),
        ("network/routes-ipv4.txt", "default"),
        ("bird/protocols.txt", "BGP"),
        ("bird/bird.conf", "protocol bgp"),
        ("journal.txt", "the body does not contain [redacted]"),
        ("doctor.txt", "kernel"),
    ];
    let running = bundle(&lab, &d1, "running")?;
    expect_texts(&running, &machine)?;
    expect_texts(
        &running,
        &[
            ("directors/d2.json", "\"director\": \"d2\""),
            ("status.json", "the connection was closed after [redacted]"),
            ("cluster.toml", "send = \"[redacted]\""),
            ("cluster-previous.toml", "path = \"/?[redacted]\""),
            ("history.txt", "added group later"),
            ("metrics.txt", "holdfast_ready 1"),
        ],
    )?;

    cluster.kill("d1")?;
    top.wait_for("the failure", |screen| screen.contains("NO DATA"))?;
    top.tmux(&["send-keys", "q"])?;
    top.expect_restored()?;
    let stopped = bundle(&lab, &d1, "stopped")?;
    expect_texts(&stopped, &machine)?;
    expect_texts(
        &stopped,
        &[("cluster-saved.toml", "\"later\""), ("README.txt", "status.json: the socket")],
    )?;
    drop((top, cluster));
    lab.down()
}
