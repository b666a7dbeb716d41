//! Tests that the expiry of certificates does not disrupt a cluster. The test advances the directors' clocks by months,
//! in some cases while directors are switched off. It then replaces the cluster's certificate authority (CA) while
//! clients send traffic.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Background, Director, Lab, binary, eventually, run};

const SECONDS_PER_DAY: i64 = 86_400;
const TIMEOUT: Duration = Duration::from_secs(90);

/// A lab whose directors have adjustable clocks, and the daemons that this test has started.
struct ClockLab {
    daemons: BTreeMap<String, Background>,
    directors: Vec<Director>,
    lab: Lab,
}

impl ClockLab {
    fn up() -> Result<ClockLab> {
        let lab = Lab::up_with(3, 1, 1, &["--clocks"])?;
        Ok(ClockLab { daemons: BTreeMap::new(), directors: lab.directors()?, lab })
    }

    fn director_dir(&self, director: usize) -> Result<PathBuf> {
        let socket = Path::new(&self.directors[director].admin_socket);
        Ok(socket.parent().context("the socket path has no parent")?.to_owned())
    }

    /// Sets the clocks of all directors ahead of real time by the given number of days.
    fn shift_days(&self, days: i64) -> Result<()> {
        for director in 0..self.directors.len() {
            // Overwrite the file's contents instead of replacing the file, because running daemons are reading it.
            let file = fs::OpenOptions::new()
                .write(true)
                .open(self.director_dir(director)?.join("clock"))?;
            file.write_all_at(&(days * SECONDS_PER_DAY).to_ne_bytes(), 0)?;
        }
        Ok(())
    }

    fn stop(&mut self, director: usize) -> Result<()> {
        let (id, pid) = (&self.directors[director].id, self.directors[director].daemon);
        if let Some(mut daemon) = self.daemons.remove(id) {
            daemon.signal("TERM")?;
            return daemon.wait(TIMEOUT).map(|_| ());
        }
        run(Command::new("kill").arg(pid.to_string()), TIMEOUT)?.ok()?;
        eventually("the daemon has ended", TIMEOUT, || {
            let proc_stat = fs::read_to_string(format!("/proc/{pid}/stat"));
            ensure!(
                proc_stat.map_or(true, |stat| stat.contains(") Z ")),
                "the daemon is still running"
            );
            Ok(())
        })
    }

    fn start(&mut self, director: usize, token: Option<&str>) -> Result<()> {
        let dir = self.director_dir(director)?;
        let library = dir.with_file_name("clock_shift.so");
        ensure!(library.exists(), "{} is missing", library.display());
        let id = self.directors[director].id.clone();
        let mut command = self.lab.command_in(&self.directors[director].netns, binary("holdfastd"));
        command.arg("--config").arg(dir.join("node.toml"));
        command.env("LD_PRELOAD", library).env("HOLDFAST_LAB_CLOCK", dir.join("clock"));
        command.envs(token.map(|token| ("HOLDFAST_JOIN_TOKEN", token)));
        self.daemons.insert(id, Background::start(&mut command)?);
        Ok(())
    }

    /// Waits until the first director reports exactly the directors in `names` as up and ready. By the first director's
    /// clock, their certificates must be valid for another two months.
    fn wait_until_serving(&self, names: &[&str]) -> Result<()> {
        eventually("the directors serve with valid certificates", TIMEOUT, || {
            let status = self.lab.query(&self.directors[0], &["status"])?;
            let cluster = &status["cluster"];
            let nodes = cluster["nodes"].as_array().context("the status has no nodes")?;
            let ready = nodes.iter().filter(|n| n["up"] == true && n["ready"] == true);
            let ready: Vec<&str> = ready.filter_map(|n| n["name"].as_str()).collect();
            ensure!(ready == names, "ready directors are {ready:?}: {}", cluster["unsettled"]);
            let certificates =
                cluster["certificates"].as_array().context("the status has no certificates")?;
            for name in names {
                let certificate = certificates.iter().find(|c| c["director"] == *name);
                let left = certificate
                    .and_then(|c| c["ends_in_s"].as_i64())
                    .context("no expiry is reported")?;
                ensure!(
                    left > 59 * SECONDS_PER_DAY,
                    "{name} has {} days left",
                    left / SECONDS_PER_DAY
                );
            }
            ensure!(cluster["groups"][0]["leader"].is_string(), "the control group has no leader");
            Ok(())
        })
    }

    fn token(&self, name: &str) -> Result<String> {
        let added = self.lab.query(&self.directors[0], &["node", "add", name])?;
        Ok(added["token"].as_str().context("the response has no token")?.to_owned())
    }

    /// Removes the third director, and lets its machine join again as a new director.
    fn replace_third(&mut self) -> Result<()> {
        let force = ["node", "remove", "d3", "--force", "its disk was stolen"];
        self.stop(2)?;
        self.lab.holdfast(&self.directors[0], &force)?.ok()?;
        fs::remove_dir_all(self.director_dir(2)?.join("data"))?;
        let token = self.token("d3")?;
        self.start(2, Some(&token))
    }
}

#[test]
fn cluster_survives_certificate_expiry_and_ca_rotation() -> Result<()> {
    let mut cluster = ClockLab::up()?;
    cluster.stop(2)?;
    for day in [60, 91, 400] {
        cluster.shift_days(day)?;
        cluster
            .wait_until_serving(&["d1", "d2"])
            .with_context(|| format!("the directors do not serve on day {day}"))?;
        // Restart one director to force new TLS handshakes. Existing connections between directors would continue even
        // with expired certificates.
        cluster.stop(1)?;
        cluster.start(1, None)?;
        cluster
            .wait_until_serving(&["d1", "d2"])
            .with_context(|| format!("the directors do not serve after a restart on day {day}"))?;
    }
    cluster.start(2, None)?;
    cluster.wait_until_serving(&["d1", "d2", "d3"]).context("d3 did not rejoin after 400 days")?;

    // Imitate a power cut that stops all directors for another 400 days.
    (0..3).try_for_each(|director| cluster.stop(director))?;
    cluster.shift_days(800)?;
    (0..3).try_for_each(|director| cluster.start(director, None))?;
    cluster
        .wait_until_serving(&["d1", "d2", "d3"])
        .context("the cluster did not restart after 400 days")?;
    cluster.replace_third()?;
    cluster
        .wait_until_serving(&["d1", "d2", "d3"])
        .context("a new director could not join on day 800")?;

    // Replace the CA repeatedly under traffic. Unused join tokens refer to the previous CA and become invalid.
    let mut workload = Command::new(binary("holdfast-chaos"));
    workload.args(["workload", "--seconds", "6", "--lab"]).arg(cluster.lab.file());
    let mut workload = Background::start(&mut workload)?;
    let exit_code = loop {
        cluster.token("d4")?;
        let response = cluster.lab.query(&cluster.directors[0], &["cluster", "rotate-ca"])?;
        let message = response["message"].as_str().context("the response has no message")?;
        ensure!(message.contains("now invalid") && message.ends_with("d4"), "{message}");
        if let Ok(code) = workload.wait(Duration::from_secs(1)) {
            break code;
        }
    };
    ensure!(
        exit_code == 0,
        "connections were lost: {:?}",
        workload.wait_for_line(TIMEOUT, |line| Some(line.to_owned()))
    );
    cluster.replace_third()?;
    cluster
        .wait_until_serving(&["d1", "d2", "d3"])
        .context("a new director could not join under the new CA")?;
    cluster.daemons.clear();
    cluster.lab.down()
}
