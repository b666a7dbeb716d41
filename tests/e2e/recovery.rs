//! Tests recovery from the permanent loss of two of three directors, and then from the loss of all directors. In both
//! cases the cluster must serve again, and must reject lost directors that return with their old disks.

use std::time::Duration;

use holdfast_schema::cluster::MemberState;
use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
const CONNECTIONS: usize = 20;
/// Substrings of the message that a removed director shows when the cluster rejects it.
const NOTICE: [&str; 2] = ["was removed from the cluster", "empty its data directory"];

fn start_with_empty_disk(director: &Director, token: Option<&str>) -> Result<Background> {
    director.wait_for_exit()?;
    std::fs::remove_dir_all(director.file("data"))?;
    director.start(token)
}

fn join_cluster(member: &Director, newcomer: &Director) -> Result<Background> {
    let token = member.token(&format!("node add {}", newcomer.id))?;
    let daemon = start_with_empty_disk(newcomer, Some(&token))?;
    let is_active = || Ok(member.node(&newcomer.id)?.state == MemberState::Active);
    until("the director serves", SETTLE_TIMEOUT, is_active).map(|()| daemon)
}

/// Checks that a lost director that restarts with its old disk is rejected and exits.
fn expect_rejected(director: &Director) -> Result<()> {
    let result = run(&mut director.daemon_command(None), TIMEOUT)?;
    ensure!(result.code != 0, "{} came back: {}", director.id, result.text());
    ensure_contains(result.text(), &NOTICE)
}

/// Like [`expect_rejected`], for the only voter of the old cluster. That director can commit its own start without its
/// peers, so it may learn of its removal only after startup. Its daemon then keeps running, but must not serve.
fn expect_sole_voter_rejected(director: &Director) -> Result<()> {
    let mut daemon = Background::start(&mut director.daemon_command(None))?;
    daemon.wait_for_line(TIMEOUT, |line| ensure_contains(line, &NOTICE).ok())?;
    let exit_code = eventually("the daemon exits or reports its removal", TIMEOUT, || {
        if let Ok(code) = daemon.wait(Duration::ZERO) {
            return Ok(Some(code));
        }
        ensure_contains(director.status()?.not_ready.join("; "), &NOTICE[..1]).map(|()| None)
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
    let lab = Lab::serving(3, 1, 1, &[])?;
    let directors = &lab.directors;
    let [first, second, third] = &directors[..] else { panic!("expected three directors") };
    lab.listen("bytes", lab.front(7070), lab.echo(0, 7070)?, "--replicate-after 0")?;
    Cluster::of(&lab).wait_until_served()?;
    let connect = || net::connect_echo(lab.client(), lab.front(7070), TIMEOUT);
    let open: Vec<_> = (0..CONNECTIONS).map(|_| connect()).collect::<Result<_>>()?;
    let exchange = || open.iter().try_for_each(|stream| net::echo(stream, b'u'));
    Cluster::of(&lab).wait_until_replicated("bytes")?;
    third.attempt("cluster recover --lost d1")?.expect(6, "the control group is working")?;

    let secret = lab.write("secret", "correct horse\n")?;
    let backup = format!("{}/backup --passphrase-file {secret}", lab.dir().display());
    third.holdfast(&format!("cluster backup {backup}"))?;

    lab.settle()?;
    first.kill()?;
    second.kill()?;
    let command = eventually("the majority is lost", TIMEOUT, || {
        let plan = third.holdfast("cluster recover")?;
        ensure!(plan["silent"].as_array().is_some_and(|s| s.len() == 2), "{plan}");
        Ok(plan["command"].as_str().context("the recovery plan has no command")?.to_owned())
    })?;
    ensure!(command == "holdfast cluster recover --lost d1 --lost d2", "{command}");
    third.attempt(&format!("cluster backup {backup}"))?.expect(6, "may have missed changes")?;
    let survivor = lab.dir().join("survivor");
    third.holdfast(&format!("cluster backup {} --passphrase-file {secret}", survivor.display()))?;
    third.holdfast("cluster recover --lost d1 --lost d2 --force 'burnt down'")?;
    exchange().context("a connection did not survive the recovery")?;
    third.wait_until_settled(SETTLE_TIMEOUT)?;
    connect()?;
    third.holdfast("listener set bytes --idle-timeout 10m")?;

    // Restart both lost directors at once. Together they are a majority of the old voters, but must still be rejected.
    concurrently([first, second], expect_rejected)?;
    let mut daemons = vec![join_cluster(third, first)?];
    exchange().context("a connection broke when a director joined")?;

    // Now all directors are lost, and only a backup remains.
    third.holdfast(&format!("cluster backup {backup}"))?;
    daemons.clear();
    third.kill()?;
    // Restore the backup on the first director's machine. The third director's old data still lists that machine's
    // address as a peer.
    daemons.push(start_with_empty_disk(first, None)?);
    let init = format!("cluster init --from {backup}");
    ensure_contains(&first.holdfast(&init)?["removed"], &["d3"])?;
    ensure_refused(first.holdfast(&init), "already belongs to cluster")?;
    eventually("the listener is served again", SETTLE_TIMEOUT, connect)?;
    expect_sole_voter_rejected(third)?;
    daemons.push(join_cluster(first, third)?);
    first.wait_until_settled(SETTLE_TIMEOUT)?;
    drop(daemons);
    lab.down()
}
