//! Tests a rolling upgrade from the previous release to the current release, and the downgrade back. The
//! command `holdfast-chaos demo` performs both steps under client traffic and reports any lost connections.
//!
//! Every test that needs an older release belongs here, unless it is ignored. `make test` skips this module, and
//! `make test-upgrade` runs it.

mod older_format;

use std::path::Path;

use holdfast_chaos::scenario::report::Verdict;
use holdfast_tests::prelude::*;

use crate::history::record_change;
use crate::scenario::expect;
use crate::syn_cookies::switching::RATE;
use crate::syn_cookies::testbed::{IPV4, Testbed, accept};
use crate::syn_cookies::transfer::exchange_blocks;

const PORT: u16 = 9000;

/// The steps cover both mixes of releases: old proxies with new directors, and new proxies with old directors.
#[test]
fn previous_release_with_all_modes_loses_no_connection() -> Result<()> {
    let options = ["--modes", "--proxies", "--families", "both"];
    check_steps("upgrade,upgrade-proxies,downgrade", &options)
}

#[test]
fn previous_release_on_a_lan_loses_no_connection() -> Result<()> {
    check_steps("upgrade,downgrade", &["--lan"])
}

#[test]
fn mixed_cluster_survives_a_crash_of_either_release() -> Result<()> {
    let command = "demo --steps upgrade-one,kill-daemon,kill-daemon --modes --seed 2";
    let report = expect(Verdict::Pass, command, &["--older-bin-dir", &previous_release()?])?;
    let hits_upgraded = report.steps.iter().map(|step| step.director == report.steps[0].director);
    assert!(hits_upgraded.eq([true, true, false]));
    let ages = report.steps.iter().flat_map(|step| &step.ages);
    assert_eq!(ages.map(|age| age.lost + age.wrong_backend).sum::<u64>(), 0);
    Ok(())
}

fn check_steps(steps: &str, options: &[&str]) -> Result<()> {
    let previous = previous_release()?;
    let arguments = [&["--steps", steps, "--older-bin-dir", &previous], options].concat();
    let report = expect(Verdict::Pass, "demo --young 280 --seed 31", &arguments)?;
    assert!(report.steps.iter().map(|step| step.name.name()).eq(steps.split(',')));
    for step in report.steps.iter().filter(|step| step.name.changes_release()) {
        assert!(step.eligible_taken_over >= 40, "{step:#?}");
        assert!(step.ages.iter().all(|age| age.lost + age.wrong_backend == 0), "{step:#?}");
    }
    Ok(())
}

#[test]
fn cookies_work_beside_the_previous_release() -> Result<()> {
    let lab = Lab::up_with(2, 1, 1, &["--older-bin-dir", &previous_release()?])?;
    let mut bed = Testbed::new(&lab);
    let service = bed.add(IPV4, "")?;
    let listener = bed.listen(&service)?;
    let director = bed.cluster.stop("d2")?;
    bed.cluster.restart(director)?;
    bed.cluster.wait_until_routed(service.vip.ip())?;
    let flood = Background::start(&mut lab.syn_flood(service.vip, RATE, 60))?;
    eventually("both directors issue cookies", TIMEOUT, || {
        let sent = bed.cookies(&service.name, "sent")?;
        ensure!(!sent.contains(&0.0), "{sent:?}");
        Ok(())
    })?;
    exchange_blocks(&bed.connect(&service)?, &accept(&listener)?)?;
    bed.wait_for_accepted(&service.name, 1)?;
    drop((flood, bed));
    lab.down()
}

#[test]
fn format_waits_for_a_command_that_no_hold_forbids() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &["--older-bin-dir", &previous_release()?])?;
    let mut cluster = Cluster::of(&lab);
    for name in ["d1", "d2"] {
        let stopped = cluster.stop(name)?;
        cluster.restart(stopped)?;
        if name == "d1" {
            ensure_refused(lab.directors[0].holdfast("cluster switch-format"), "d2 ")?;
        }
    }
    wait_for_text(&["upgrading to 12 in 168 hours"], TIMEOUT, || lab.directors[0].text("status"))?;
    let oldest = || Ok(std::fs::read_to_string(lab.directors[0].file("data/oldest-release"))?);
    wait_for_text(&["0.6.0"], TIMEOUT, oldest)?;
    lab.directors[0].holdfast("cluster hold-format")?;
    ensure_refused(lab.directors[0].holdfast("cluster switch-format"), "d1 has a hold")?;
    lab.directors[0].holdfast("cluster release-format")?;
    wait_for_text(&["0.7.0"], TIMEOUT, oldest)?;
    drop(cluster);
    lab.down()
}

/// Services that leave every setting at its default, on the ports 9001 to 9004.
fn default_services(lab: &Lab) -> Result<String> {
    let first = lab.echo(0, PORT)?;
    let second = lab.echo(1, PORT)?;
    let vip = lab.front(PORT).ip();
    for director in &lab.directors {
        std::fs::create_dir_all(director.file("discovery"))?;
        std::fs::write(director.file("discovery/list"), format!("{first}\n"))?;
    }
    let b1 = format!(r#"{{ name = "b1", address = "{first}" }}"#);
    let b2 = format!(r#"name = "b2", address = "{second}""#);
    Ok(format!(
        r#"kind = "cluster"
        lip-pool = ["198.51.100.0/26"]
        listener = [
            {{ name = "web", vip = "{vip}", port = 9001, group = "web" }},
            {{ name = "app", vip = "{vip}", port = 9002, group = "app" }},
            {{ name = "db", vip = "{vip}", port = 9003, group = "db" }},
            {{ name = "udp", vip = "{vip}", port = 9004, group = "udp", protocol = "udp" }},
        ]
        group = [
            {{ name = "web", backend = [{b1}, {{ {b2} }}] }},
            {{ name = "app", discovery = [{{ name = "list", type = "file", file = "list" }}] }},
            {{ name = "db", single-active = true, backend = [{b1}, {{ {b2}, backup = true }}] }},
            {{ name = "udp", backend = [{b1}] }},
        ]"#
    ))
}

/// The previous release's CLI writes the configuration, so it has that release's defaults.
#[test]
fn default_services_survive_upgrade_downgrade_and_switch() -> Result<()> {
    let previous = previous_release()?;
    let lab = Lab::serving(3, 2, 1, &["--older-bin-dir", &previous])?;
    let previous = Path::new(&previous);
    let mut cluster = Cluster::of(&lab);
    let file = lab.write("defaults.toml", default_services(&lab)?)?;
    for line in [&format!("apply {file}"), "backend drain web b2"] {
        let mut command = command_in(&lab.directors[0].netns, previous.join("holdfast"));
        stdout_of(command.args(["--socket", &lab.directors[0].admin_socket]).args(words(line)))?;
    }
    let is_ready = |cluster: &Cluster| {
        eventually("`status --check` passes", 2 * TIMEOUT, || {
            cluster.live().iter().try_for_each(|director| director.text("status --check").map(drop))
        })
    };
    is_ready(&cluster)?;
    cluster.wait_until_served()?;

    let connect = |port| net::connect_echo(lab.client(), lab.front(port), TIMEOUT);
    let held = [connect(9001)?, connect(9002)?, connect(9003)?];
    let check = |cluster: &Cluster| {
        is_ready(cluster)?;
        for stream in &held {
            net::echo(stream, b'!')?;
            connect(stream.peer_addr()?.port())?;
        }
        let flow = net::udp(lab.client(), lab.front(9004), TIMEOUT)?;
        flow.send(b"?")?;
        net::receive(&flow, &mut [0])?;
        let backends = cluster.status()?.backends;
        ensure!(backends.iter().all(|backend| backend.healthy == Some(true)), "{backends:?}");
        let drained = backends.iter().filter(|backend| backend.draining);
        ensure!(drained.map(|b| (&*b.group, &*b.name)).eq([("web", "b2")]), "{backends:?}");
        Ok(())
    };
    for program in [binary("holdfastd"), previous.join("holdfastd"), binary("holdfastd")] {
        for name in ["d1", "d2", "d3"] {
            let mut stopped = cluster.stop(name)?;
            stopped.program.clone_from(&program);
            cluster.restart(stopped)?;
            check(&cluster).with_context(|| format!("{name} runs {}", program.display()))?;
        }
    }
    cluster.switch_format()?;
    check(&cluster).context("the format has switched")?;

    let mut stopped = cluster.stop("d1")?;
    stopped.program = previous.join("holdfastd");
    let refusal = run(&mut stopped.daemon_command(None), TIMEOUT)?;
    ensure_contains(refusal.text(), &["the data has format 12"])?;
    drop(cluster);
    lab.down()
}

/// The previous release's CLI changes the configuration through a director that has joined the cluster.
#[test]
fn change_by_previous_release_is_recorded() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    record_change(&lab.directors[1], &Path::new(&previous_release()?).join("holdfast"))?;
    lab.down()
}
