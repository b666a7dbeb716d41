//! Tests the configuration's history, rollbacks, and changes that need confirmation.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::prelude::*;

/// The time for the confirmations that the test lets expire.
const SHORT: &str = "8s";

/// Runs `holdfast` as if through `sudo`, with text output. `line` is split at spaces.
fn holdfast(director: &Director, line: &str) -> Result<CommandOutput> {
    run(director.command(line).env("SUDO_USER", "ada"), TIMEOUT)
}

fn expect(director: &Director, line: &str, code: i32, text: &str) -> Result<()> {
    holdfast(director, line)?.expect(code, text)
}

fn newest(director: &Director) -> Result<Value> {
    Ok(director.holdfast("config history")?["revisions"][0].clone())
}

fn revision(director: &Director) -> Result<u64> {
    newest(director)?["revision"].as_u64().context("the history is empty")
}

/// Applies an edited configuration that needs confirmation, and returns the revision before it.
fn try_change(
    lab: &Lab,
    director: &Director,
    within: &str,
    edit: impl Fn(String) -> String,
) -> Result<u64> {
    let (before, file) = (revision(director)?, lab.dir().join("tried.toml"));
    std::fs::write(&file, edit(holdfast(director, "config show")?.ok()?))?;
    let line = format!("apply {} --confirm-within {within}", file.display());
    expect(director, &line, 0, "unless you run `holdfast config confirm`")?;
    Ok(before)
}

fn add_group(name: &str) -> impl Fn(String) -> String {
    move |text| format!("{text}[[group]]\nname = \"{name}\"\n")
}

fn wait_for_rollback(director: &Director, to: u64) -> Result<Value> {
    let rollback = eventually("the change is rolled back", TIMEOUT, || {
        let newest = newest(director)?;
        ensure!(newest["cause"] == json!({ "kind": "automatic-rollback", "to": to }), "{newest}");
        Ok(newest)
    })?;
    expect(director, &format!("config diff {to}"), 0, "no difference")?;
    Ok(rollback)
}

fn expect_same_history(directors: &[Director]) -> Result<()> {
    eventually("all directors have the same history", TIMEOUT, || {
        let histories = directors.iter().map(|d| d.holdfast("config history"));
        let histories = histories.collect::<Result<Vec<_>>>()?;
        ensure!(histories.iter().all(|history| *history == histories[0]), "{histories:?}");
        Ok(())
    })
}

/// Adds the group `two` with the program `cli`, and checks the new entry of the history.
pub fn record_change(director: &Director, cli: &Path) -> Result<()> {
    stdout_of(Command::new(cli).args(["--socket", &director.admin_socket, "group", "add", "two"]))?;
    let entry = newest(director)?;
    ensure!(entry["message"] == "added group two" && entry["author"]["user"] == "root", "{entry}");
    Ok(())
}

fn changes_are_recorded_and_restored(directors: &[Director]) -> Result<()> {
    let (d2, start) = (&directors[1], revision(&directors[1])?);
    holdfast(d2, "group add one -m ticket-12")?.ok()?;
    let entry = newest(d2)?;
    let Value::Object(author) = &entry["author"] else { anyhow::bail!("{entry}") };
    ensure!(author["user"] == "root" && author["sudo_user"] == "ada", "{entry}");
    ensure!(author["director"] == "d2" && entry["message"] == "ticket-12", "{entry}");

    record_change(d2, &binary("holdfast"))?;

    expect(d2, &format!("config diff {start}"), 0, "2 to add, 0 to change, 0 to remove")?;
    expect(d2, &format!("config diff {} {start}", start + 1), 0, "- group one")?;
    let shown = holdfast(d2, &format!("config show --revision {}", start + 1))?.ok()?;
    ensure!(shown.contains("\"one\"") && !shown.contains("\"two\""), "{shown}");
    expect(d2, "config rollback 999", 1, "there is no revision 999")?;
    expect(d2, "config rollback --dry-run", 0, "nothing was changed")?;
    expect(
        d2,
        "config rollback",
        0,
        &format!("to revision {} (revision {})", start + 1, start + 3),
    )?;
    expect(d2, &format!("config rollback {start}"), 0, "- group one")?;
    expect(d2, &format!("config diff {start}"), 0, "no difference")?;
    expect_same_history(directors)
}

fn confirmation_keeps_the_change(lab: &Lab, cluster: &Cluster<'_>) -> Result<()> {
    let (d1, d3) = (&cluster.live()[0], &cluster.live()[2]);
    expect(d1, "config confirm", 6, "no change awaits confirmation")?;
    try_change(lab, d1, "1h", add_group("kept"))?;
    cluster.wait_for_value("holdfast_config_pending", &[], 1.0)?;
    expect(d3, "status", 0, "awaits `holdfast config confirm`; rollback to")?;
    expect(d3, "group add meanwhile", 6, "awaits confirmation")?;
    expect(d3, "config confirm", 0, "is confirmed")?;
    cluster.wait_for_value("holdfast_config_pending", &[], 0.0)?;
    expect(d1, "config history -n 1", 0, "confirmed by ada as root added group kept")
}

/// Makes a rollback impossible by replacing the CA that it needs with a server certificate, and then possible again.
fn impossible_rollback_is_reported(lab: &Lab, cluster: &Cluster<'_>) -> Result<()> {
    let (d1, dir) = (&cluster.live()[0], lab.dir().display());
    let server = Certified::self_signed("a.example");
    std::fs::write(lab.dir().join("a.crt"), server.pem)?;
    std::fs::write(lab.dir().join("a.key"), server.key)?;
    holdfast(d1, &format!("cluster backend-certificate b --folder {dir}"))?.ok()?;
    holdfast(d1, &format!("certificate add trusted --ca {dir}/ca.crt"))?.ok()?;
    holdfast(d1, "group set kept --backend-tls true --backend-ca trusted")?.ok()?;
    let to = try_change(lab, d1, SHORT, |text| text.replace("backend-ca = \"trusted\"", ""))?;
    holdfast(d1, &format!("certificate replace trusted --chain {dir}/a.crt --key {dir}/a.key"))?
        .ok()?;
    expect(d1, "config rollback", 1, &format!("revision {to} can no longer be restored: "))?;
    cluster.wait_for_value("holdfast_config_rollback_overdue", &[], 1.0)?;
    expect(d1, "status", 0, "`backend-ca` needs a CA")?;
    expect(d1, "certificate remove trusted", 6, "its rollback needs certificate trusted")?;
    holdfast(d1, &format!("certificate replace trusted --ca {dir}/ca.crt"))?.ok()?;
    wait_for_rollback(d1, to)?;
    cluster.wait_for_value("holdfast_config_rollback_overdue", &[], 0.0)
}

/// The leader takes a change that adds a listener, and dies while a session uses that listener.
fn rollback_survives_the_leader(lab: &Lab, cluster: &mut Cluster<'_>) -> Result<()> {
    lab.add_group("mirror", "--health none", &[lab.echo(0, 7070)?])?;
    // The VIP is announced beforehand, so that the client can connect at once.
    lab.add_listener("mirror", lab.front(7071), "")?;
    cluster.wait_until_served()?;
    lab.settle()?;
    let (name, vip) = (cluster.leader()?, lab.spare_vips[0]);
    let leader = lab.director(&name)?;
    let listener = format!(
        "[[listener]]\nname = \"tried\"\nvip = \"{vip}\"\nport = 7070\ngroup = \"mirror\"\nreplicate-after = 0\n"
    );
    let to = try_change(lab, leader, SHORT, |text| text + &listener)?;
    let _session = eventually("the client connects", TIMEOUT, || {
        net::connect_echo(lab.client(), lab.front(7070), Duration::from_millis(300))
    })?;
    expect(leader, "config rollback --dry-run", 6, "live sessions")?;
    cluster.kill(&name)?;
    let survivor = &cluster.live()[0];
    let rollback = wait_for_rollback(survivor, to)?;
    ensure!(rollback["author"]["director"] != *name, "{rollback}");
    expect(survivor, "config confirm", 6, "was not confirmed within 8s, and was rolled back")
}

/// All directors die. The first to return lacks a majority, and the second completes it.
fn rollback_survives_all_directors(lab: &Lab, cluster: &mut Cluster<'_>) -> Result<()> {
    let directors = cluster.live().to_vec();
    let to = try_change(lab, &directors[0], SHORT, add_group("forgotten"))?;
    // A director's disk shows that an entry is committed only after a later entry, such as the countdown's next one.
    eventually("the countdown has advanced", TIMEOUT, || {
        let left = directors[0].cluster()?.pending.map(|pending| pending.remaining_ms);
        ensure!(left.is_some_and(|left_ms| left_ms < 5_500), "{left:?}");
        Ok(())
    })?;
    for director in &directors {
        cluster.kill(&director.id)?;
    }
    let _first = directors[0].start(None)?;
    eventually("the rollback is overdue", TIMEOUT, || {
        expect(&directors[0], "status", 0, "overdue: it needs a majority")
    })?;
    let _second = directors[1].start(None)?;
    wait_for_rollback(&directors[0], to)?;
    ensure!(directors[0].cluster()?.pending.is_none());
    expect_same_history(&directors)?;
    expect(&directors[1], "config history", 0, "ticket-12")
}

#[test]
fn changes_are_recorded_and_unconfirmed_ones_rolled_back() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    changes_are_recorded_and_restored(cluster.live()).context("history")?;
    confirmation_keeps_the_change(&lab, &cluster).context("confirmation")?;
    impossible_rollback_is_reported(&lab, &cluster).context("impossible rollback")?;
    rollback_survives_the_leader(&lab, &mut cluster).context("loss of the leader")?;
    rollback_survives_all_directors(&lab, &mut cluster).context("restart of all directors")?;
    drop(cluster);
    lab.down()
}
