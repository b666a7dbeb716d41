//! Tests that the expiry of certificates does not disrupt a cluster. The test advances the directors' clocks by months,
//! in some cases while directors are switched off. It then replaces the cluster's certificate authority (CA) while
//! clients send traffic.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use holdfast_tests::prelude::*;

const SECONDS_PER_DAY: i64 = 86_400;
const TIMEOUT: Duration = Duration::from_secs(90);

/// A lab whose directors have adjustable clocks, and the daemons that this test has started.
struct ClockLab {
    daemons: BTreeMap<usize, Background>,
    lab: Lab,
}

impl ClockLab {
    /// Sets the clocks of all directors ahead of real time by the given number of days.
    fn shift_days(&self, days: i64) -> Result<()> {
        for director in &self.lab.directors {
            // Overwrite the file's contents instead of replacing the file, because running daemons are reading it.
            let file = fs::OpenOptions::new().write(true).open(director.file("clock"))?;
            file.write_all_at(&(days * SECONDS_PER_DAY).to_ne_bytes(), 0)?;
        }
        Ok(())
    }

    fn stop(&mut self, index: usize) -> Result<()> {
        self.daemons
            .remove(&index)
            .map_or_else(|| self.lab.directors[index].stop(), Background::stop)
    }

    fn start(&mut self, index: usize, token: Option<&str>) -> Result<()> {
        let director = &self.lab.directors[index];
        let mut command = director.daemon_command(token);
        command.env("LD_PRELOAD", director.file("../clock_shift.so").canonicalize()?);
        command.env("HOLDFAST_LAB_CLOCK", director.file("clock"));
        self.daemons.insert(index, Background::start(&mut command)?);
        Ok(())
    }

    /// Waits until the first director reports exactly the directors in `names` as up and ready. By the first director's
    /// clock, their certificates must be valid for another two months.
    fn wait_until_serving(&self, names: &[&str]) -> Result<()> {
        eventually("the directors serve with valid certificates", TIMEOUT, || {
            let cluster = self.lab.directors[0].cluster()?;
            let ready = cluster.nodes.iter().filter(|node| node.up && node.ready == Some(true));
            let ready = Vec::from_iter(ready.map(|node| &node.name));
            ensure!(ready == names, "ready directors are {ready:?}: {:?}", cluster.unsettled);
            for name in names {
                let own = cluster.certificates.iter().find(|c| c.director.as_deref() == Some(name));
                let left = own.context("no expiry is reported")?.ends_in_s;
                ensure!(left > 59 * SECONDS_PER_DAY, "{name} has {left} s left");
                // Also ask the director itself, because the first director's report may still describe the daemon that
                // ran before the restart.
                ensure!(
                    self.lab.director(name)?.cluster()?.leader.is_some(),
                    "{name} has no leader"
                );
            }
            Ok(())
        })
    }

    /// Removes the third director, and lets its machine join again as a new director.
    fn replace_third(&mut self) -> Result<()> {
        self.stop(2)?;
        self.lab.holdfast("node remove d3 --force 'its disk was stolen'")?;
        fs::remove_dir_all(self.lab.directors[2].file("data"))?;
        let token = self.lab.directors[0].token("node add d3")?;
        self.start(2, Some(&token))
    }
}

#[test]
fn cluster_survives_certificate_expiry_and_ca_rotation() -> Result<()> {
    let mut cluster =
        ClockLab { daemons: BTreeMap::new(), lab: Lab::serving(3, 1, 1, &["--clocks"])? };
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
    let mut workload = Background::start(&mut cluster.lab.chaos("workload --seconds 6"))?;
    let exit_code = loop {
        cluster.lab.directors[0].token("node add d4")?;
        let response = cluster.lab.holdfast("cluster rotate-ca --force test")?;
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
