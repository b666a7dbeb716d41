//! Upgrades clusters whose format is older than that of the previous release. A director of this release forwards
//! nothing until such a cluster has switched.

use std::net::TcpStream;
use std::path::Path;

use holdfast_admin::Announcement;
use holdfast_schema::format::Format;
use holdfast_tests::prelude::*;

const PORT: u16 = 9000;

const ALL: [&str; 3] = ["d1", "d2", "d3"];

/// Creates a cluster of the release before the previous one, with a listener on [`PORT`].
fn older_lab() -> Result<Lab> {
    let lab = Lab::of_release(3, &older_release()?)?;
    lab.listen("kept", lab.front(PORT), lab.echo(0, PORT)?, "")?;
    Ok(lab)
}

/// Stops these directors, and returns them ready to start `program`.
fn stop_all(cluster: &mut Cluster, names: &[&str], program: &Path) -> Result<Vec<Director>> {
    let mut stopped = Vec::new();
    for name in names {
        let mut director = cluster.remove(name)?;
        director.program = program.to_owned();
        stopped.push(director);
    }
    for director in &stopped {
        signal(director.daemon, "TERM")?;
    }
    for director in &stopped {
        director.wait_for_exit()?;
    }
    Ok(stopped)
}

/// Brings an older cluster into the first week of the previous release, in which it keeps its format.
fn begin_first_week(lab: &Lab) -> Result<Cluster<'_>> {
    let mut cluster = Cluster::of(lab);
    let stopped = stop_all(&mut cluster, &ALL, &Path::new(&previous_release()?).join("holdfastd"))?;
    cluster.restart_all(stopped)?;
    cluster.wait_until_served()?;
    assert_eq!(format(&cluster.live()[0])?, Format::TENTH);
    Ok(cluster)
}

fn format(director: &Director) -> Result<Format> {
    Ok(director.cluster()?.format.context("the status has no format")?.in_use)
}

/// Opens so many connections that every director is almost certain to forward some of them.
fn connect(lab: &Lab) -> Result<Vec<TcpStream>> {
    (0..30).map(|_| net::connect_echo(lab.client(), lab.front(PORT), TIMEOUT)).collect()
}

fn echo(streams: &[TcpStream]) -> Result<()> {
    for stream in streams {
        net::echo(stream, b'!')?;
    }
    Ok(())
}

/// Waits until a director names `cause` as a reason why it is not ready, and checks that it attracts no traffic.
fn wait_until_blocked(director: &Director, cause: &str) -> Result<()> {
    wait_for_text(&["too old to serve", cause], TIMEOUT, || {
        Ok(director.status()?.not_ready.join("\n"))
    })?;
    assert_eq!(director.attempt("status --check")?.code, 5);
    assert_ne!(director.node(&director.id)?.announcement, Some(Announcement::Announced));
    assert_eq!(format(director)?, Format::TENTH);
    Ok(())
}

/// The first upgraded director switches the cluster to the previous release's format, so a downgrade remains possible.
#[test]
#[ignore = "make test-all: builds the release before the previous one"]
fn first_week_of_previous_release_loses_no_connection() -> Result<()> {
    let lab = older_lab()?;
    let mut cluster = begin_first_week(&lab)?;
    let mut held = connect(&lab)?;
    let current = binary("holdfastd");
    let previous = Path::new(&previous_release()?).join("holdfastd");
    for (name, program) in [("d1", &current), ("d2", &current), ("d3", &current), ("d1", &previous)]
    {
        let stopped = stop_all(&mut cluster, &[name], program)?;
        cluster.restart_all(stopped)?;
        cluster.wait_until_served()?;
        assert_eq!(format(&lab.directors[0])?, Format::ELEVENTH);
        echo(&held).with_context(|| format!("{name} runs {}", program.display()))?;
        held.extend(connect(&lab)?);
    }
    drop(cluster);
    lab.down()
}

#[test]
#[ignore = "make test-all: builds the release before the previous one"]
fn hold_keeps_the_upgraded_director_unready() -> Result<()> {
    let lab = older_lab()?;
    let mut cluster = begin_first_week(&lab)?;
    let held = connect(&lab)?;
    lab.directors[1].holdfast("cluster hold-format")?;

    let upgraded = stop_all(&mut cluster, &["d1"], &binary("holdfastd"))?.remove(0);
    let daemon = upgraded.start(None)?;
    wait_until_blocked(&upgraded, "d2 has a hold")?;
    cluster.wait_until_routed(lab.front(PORT).ip())?;
    echo(&held)?;

    lab.directors[1].holdfast("cluster release-format")?;
    upgraded.wait_until_announced()?;
    assert_eq!(format(&upgraded)?, Format::ELEVENTH);
    echo(&held)?;
    drop((daemon, cluster));
    lab.down()
}

#[test]
#[ignore = "make test-all: builds the release before the previous one"]
fn older_release_upgrades_with_a_stop() -> Result<()> {
    let lab = older_lab()?;
    let mut cluster = Cluster::of(&lab);
    let before = cluster.holdfast("config show")?;
    let stopped = stop_all(&mut cluster, &ALL, &binary("holdfastd"))?;
    cluster.restart_all(stopped)?;
    cluster.wait_until_served()?;
    assert!(format(&lab.directors[0])? >= Format::ELEVENTH);
    let names = |document: &Value| {
        let listeners = document["spec"]["listeners"].as_array().into_iter().flatten();
        listeners.map(|listener| listener["name"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(&cluster.holdfast("config show")?), names(&before));
    echo(&connect(&lab)?)?;
    drop(cluster);
    lab.down()
}

/// Nobody knows which formats the dead member reads, so the switch waits for its removal.
#[test]
#[ignore = "make test-all: builds the release before the previous one"]
fn older_release_upgrades_after_the_removal_of_a_dead_member() -> Result<()> {
    let lab = older_lab()?;
    let mut cluster = Cluster::of(&lab);
    cluster.kill("d3")?;
    let upgraded = stop_all(&mut cluster, &ALL[..2], &binary("holdfastd"))?;
    let daemons = [upgraded[0].start(None)?, upgraded[1].start(None)?];
    wait_until_blocked(&upgraded[0], "d3 does not respond")?;

    eventually("d3 is removed", TIMEOUT, || upgraded[0].holdfast("node remove d3 --force dead"))?;
    for director in &upgraded {
        director.wait_until_announced()?;
    }
    assert!(format(&upgraded[0])? >= Format::ELEVENTH);
    eventually("the listener serves", TIMEOUT, || echo(&connect(&lab)?))?;
    drop((daemons, cluster));
    lab.down()
}
