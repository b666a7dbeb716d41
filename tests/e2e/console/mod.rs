//! Operates a lab's cluster through the web console in Chromium, while a client's connections continue.

mod site_forms;
mod sites;

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use holdfast_test_support::certificates::Certified;
use holdfast_tests::console::Console;
use holdfast_tests::prelude::*;

const MARKUP: &str = "<img src=x id=injected>";

/// Adds the group `app` of echo servers, and the group `rude`, whose backend answers its check with markup.
fn add_groups(lab: &Lab) -> Result<()> {
    lab.add_group("app", "", &[lab.echo(0, 9000)?, lab.echo(1, 9000)?])?;
    let rude = lab.server(0, 9001);
    net::serve(lab.backend(), rude, |mut stream| stream.write_all(MARKUP.as_bytes()))?;
    lab.add_group("rude", &format!("--expect ready {FAST_CHECKS}"), &[rude])
}

fn weights(cluster: &Cluster<'_>) -> Result<Vec<u16>> {
    Ok(cluster.status()?.backends.iter().filter(|b| b.group == "app").map(|b| b.weight).collect())
}

fn create_listener(console: &mut Console, vip: IpAddr) -> Result<()> {
    console.follow("/listeners", "Listeners")?;
    console.follow("/edit/listener", "New listener")?;
    for (key, text) in
        [("name", MARKUP), ("vip", &vip.to_string()), ("port", "9000"), ("group", "app")]
    {
        console.fill(&format!("key.{key}"), text)?;
    }
    console.press_enter()?;
    console.with("[name='key.name'][aria-invalid]:focus + .form-error", "true")?;
    console.fill("key.name", "app")?;
    console.press_enter()?;
    console.apply(&[
        "add",
        "No session ends",
        &format!("holdfast listener add app --vip {vip} --port 9000 --group app"),
    ])?;
    console.wait_for("#heading", "served")
}

fn change_weights(console: &mut Console) -> Result<()> {
    console.follow("/groups/app", "app")?;
    console.fill("weight.b1", "30")?;
    // Search for `b2`, which hides the row that was just edited. The weight entered in that row must not be lost.
    console.fill("q", "b2")?;
    console.wait_for(".pager", "1 backend")?;
    console.fill("weight.b2", "70")?;
    console.wait_for(".unsaved", "2 changed weights")?;
    console.press_enter()?;
    console.wait_for("dialog[open]", "Change weights")?;
    console.fill("message", MARKUP)?;
    console.apply(&[
        "weight: 100 -> 30",
        "weight: 100 -> 70",
        "holdfast backend set app b2 --weight 70",
    ])
}

fn upload_certificate(lab: &Lab, console: &mut Console) -> Result<()> {
    let made = Certified::self_signed("shop.example");
    console.follow("/certificates", "Certificates")?;
    console.follow("/edit/certificate", "New certificate")?;
    for (field, pem) in [("chain", made.pem), ("key", made.key)] {
        std::fs::write(lab.dir().join(field), pem)?;
        console.choose_file(field, &lab.dir().join(field))?;
    }
    console.fill("name", "shop")?;
    console.press_enter()?;
    console.apply(&["shop.example", "holdfast certificate add shop"])?;
    console.wait_for("#certificate-shop", "shop.example")
}

fn ensure_markup_is_text(console: &mut Console) -> Result<()> {
    for (path, heading) in [("/backends", "Backends"), ("/history", "History"), ("/", "Overview")] {
        console.follow(path, heading)?;
        console.wait_for("main", MARKUP)?;
        ensure!(
            console.browser.evaluate("document.getElementById('injected') === null")? == true,
            "{path}"
        );
    }
    Ok(())
}

#[test]
fn operator_changes_cluster_while_connections_continue() -> Result<()> {
    if !holdfast_test_support::installed(&["chromium"]) {
        return Ok(());
    }
    let lab = Lab::serving(3, 2, 1, &["--console"])?;
    let mut cluster = Cluster::of(&lab);
    add_groups(&lab)?;
    let mut console = Console::open(&lab)?;

    let (vip, client) = (lab.spare_vips[0], lab.client());
    create_listener(&mut console, vip)?;
    cluster.wait_until_applied(&["rude/b1"])?;
    cluster.wait_until_routed(vip)?;
    let front = SocketAddr::new(vip, 9000);
    let exchanges: Vec<Exchange> =
        (0..3).map(|_| Exchange::tcp(client, front)).collect::<Result<_>>()?;

    // Open the dialog that reviews a removal, then close it without applying the removal.
    console.click("#heading [data-review]")?;
    console.wait_for("dialog[open] #ended", "This ends 3 live sessions")?;
    console.click("dialog[open] [data-close]")?;

    let before = cluster.status()?.revision;
    change_weights(&mut console)?;
    until("the weights are changed", TIMEOUT, || Ok(weights(&cluster)? == [30, 70]))?;
    upload_certificate(&lab, &mut console)?;
    console.follow("/sessions", "Sessions")?;
    console.fill("client", &exchanges[0].client.to_string())?;
    console.press_enter()?;
    console.wait_for(".pager", "1 session")?;
    console.click("tbody a.button")?;
    console.wait_for("#result", "app/b")?;
    ensure_markup_is_text(&mut console)?;

    // The director that the console uses is killed, so that the console must also fail over.
    let used = console.with("#status span:not(.wide) > b", "element.textContent")?;
    let mut names = ["d1", "d2", "d3"];
    names.sort_by_key(|name| used != *name);
    let [victim, drained, _] = names;
    lab.settle()?;
    cluster.live()[0].wait_until_settled(TIMEOUT)?;
    console.click(&format!("#director-{drained} [data-review]"))?;
    console.apply(&[&format!("holdfast node drain {drained}")])?;
    console.wait_for(&format!("#director-{drained} .badge"), "drained")?;

    cluster.wait_until_replicated("app")?;
    cluster.kill(victim)?;
    let (killed, card) = (Instant::now(), format!("#director-{victim}"));
    console.wait_for(&format!("{card} .badge"), "down")?;
    let noticed = killed.elapsed();
    console.wait_for(&format!("{card} .account"), victim)?;
    println!(
        "the death was visible after {noticed:?}, and the failover after {:?}",
        killed.elapsed()
    );
    ensure!(noticed < Duration::from_secs(2), "the death was visible after {noticed:?}");

    console.follow("/history", "History")?;
    console.click(&format!("#revision-{before} [data-review]"))?;
    console.apply(&["weight: 30 -> 100", &format!("holdfast config rollback {before}")])?;
    console.wait_for("tbody tr", &format!("rollback to {before}"))?;
    until("the weights are restored", TIMEOUT, || Ok(weights(&cluster)? == [100, 100]))?;
    wait_for_rounds(&exchanges, 1)?;
    exchanges.into_iter().try_for_each(Exchange::finish)?;

    stdout_of(&mut lab.chaos(&format!("lab start {victim}")))?;
    console.follow("/directors", "Directors")?;
    console.wait_for(&format!("{card} .badge"), "active")?;
    console.ensure_no_faults()?;
    drop(console);
    lab.down()
}
