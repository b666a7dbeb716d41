//! Tests that pauses and busy processors cause no outage.

use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

/// Runs `disturb` while clients use a listener. The router must always have a route, and no connection may fail.
fn serve_during(lab: &Lab, disturb: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let (cluster, front, log) = (Cluster::of(lab), lab.front(9000), lab.write("routes", "")?);
    let _monitor = start_in(lab.router(), &format!("sh -c 'exec ip -4 monitor route >{log}'"))?;
    let withdrawals = || -> Result<usize> {
        Ok(std::fs::read_to_string(&log)?.matches(&format!("Deleted {} ", front.ip())).count())
    };
    lab.add_group("busy", "", &[lab.echo(0, 9000)?, lab.echo(1, 9000)?])?;
    lab.add_listener("busy", front, "")?;
    cluster.wait_until_served()?;
    lab.settle()?;
    let mut exchanges = Vec::new();
    for _ in 0..12 {
        let stream = net::connect_echo(lab.client(), front, TIMEOUT)?;
        exchanges.push(Exchange::start(stream.local_addr()?, move |n| net::echo(&stream, n as u8)));
    }
    let client = lab.client().to_owned();
    exchanges.push(Exchange::start(front, move |_| {
        net::connect_echo(&client, front, TIMEOUT).map(drop)
    }));

    disturb(&cluster)?;
    ensure!(withdrawals()? == 0, "the router lacked a route to the VIP");
    let continued = wait_for_rounds(&exchanges, 3);
    println!("{} new connections", exchanges[12].rounds());
    exchanges.into_iter().try_for_each(Exchange::finish).and(continued)?;
    lab.holdfast("listener remove busy --force done")?;
    until("the monitor reports a withdrawal", TIMEOUT, || Ok(withdrawals()? > 0))
}

/// The guard timeout is set above the stall threshold of 300 ms, so that a pause can count as a stall without exceeding
/// the timeout.
#[test]
fn pauses_never_leave_the_router_without_a_route() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &["--guard-timeout", "700"])?;
    // Run the script with real-time priority, so that a busy machine does not prolong the pauses.
    let pause = |script: String| run_in(lab.client(), &format!("chrt -f 1 sh -ec '{script}'"));
    let daemon = lab.directors[0].daemon;
    let machine = |d: &Director| d.pids.guard.map(|guard| format!("{} {guard}", d.daemon));
    let (d1, d2) =
        machine(&lab.directors[0]).zip(machine(&lab.directors[1])).context("no guard")?;
    let logged = |n: usize, text| wait_for_text(&[text], TIMEOUT, || lab.directors[n].log());
    serve_during(&lab, |cluster| {
        pause(format!("kill -STOP {daemon}; sleep 0.4; kill -CONT {daemon}"))?;
        logged(0, "stalled for less than guard-timeout")?;

        // Resume the directors at different times, so that both must rejoin. A director skips the rejoin if its peer
        // promptly reports an equally long stall.
        pause(format!(
            "kill -STOP {d1} {d2}; sleep 0.8; kill -CONT {d1}; sleep 0.7; kill -CONT {d2}"
        ))?;
        (0..2).try_for_each(|n| logged(n, "last resort until it has rejoined"))?;
        lab.directors.iter().try_for_each(|director| director.wait_until_settled(TIMEOUT))?;

        lab.holdfast("node drain d2")?;
        pause(format!("kill -STOP {daemon}; sleep 1.2; kill -CONT {daemon}"))?;
        ensure!(
            cluster.total("holdfast_guard_releases_total", &[])? == 0.0,
            "a guard has released"
        );
        Ok(())
    })
}

#[test]
#[ignore = "make test-all: keeps all processors busy for ten minutes"]
fn busy_machine_serves_through_configuration_changes() -> Result<()> {
    const CHANGES: u32 = 200;
    const DURATION: Duration = Duration::from_secs(600);
    let lab = Lab::serving(3, 2, 1, &[])?;
    // Reset the daemons' autogroup nice value to 0, so that each busy process gets the same share of the processors as
    // a whole daemon.
    for director in &lab.directors {
        run_in(
            lab.client(),
            &format!("f=/proc/{}/autogroup; [ ! -e $f ] || echo 0 >$f", director.daemon),
        )?;
    }
    serve_during(&lab, |cluster| {
        let spin =
            |_| start_in(lab.client(), "setsid timeout --foreground 900 sha256sum /dev/zero");
        let count = 4 * std::thread::available_parallelism()?.get();
        let (busy, began) = ((0..count).map(spin).collect::<Result<Vec<_>>>()?, Instant::now());
        let changed = (1..=CHANGES).try_for_each(|n| {
            std::thread::sleep((DURATION * n / CHANGES).saturating_sub(began.elapsed()));
            let change = match n % 4 {
                1 => {
                    format!("listener add other --vip {} --port 81 --group busy", lab.spare_vips[1])
                }
                3 => "listener remove other".to_owned(),
                _ => format!("backend set busy b1 --weight {}", 1 + n % 7),
            };
            lab.directors[n as usize % 3].holdfast(&change).map(drop)
        });
        busy.iter().try_for_each(|process| process.signal("TERM"))?;
        println!("{} releases", cluster.total("holdfast_guard_releases_total", &[])?);
        changed
    })
}
