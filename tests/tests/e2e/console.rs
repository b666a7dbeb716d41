//! Operates a lab's cluster through the web console in Chromium, while a client's connections continue.

use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, FAST_CHECKS, TIMEOUT};
use holdfast_tests::console::{Console, lab_command};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::{Lab, eventually, in_netns};
use serde_json::{Value, json};

const MARKUP: &str = "<img src=x id=injected>";

/// Adds the group `app` of echo servers, and the group `rude`, whose backend answers its check with markup.
fn add_groups(lab: &Lab, cluster: &Cluster<'_>) -> Result<Vec<Echo>> {
    cluster.holdfast("group add app")?;
    let mut servers = Vec::new();
    for index in 0..2 {
        let address = SocketAddr::new(lab.text(&format!("/backends/{index}/addr"))?.parse()?, 9000);
        servers.push(Echo::start(&lab.text(&format!("/backends/{index}/netns"))?, address)?);
        cluster.holdfast(&format!("backend add app b{} {address}", index + 1))?;
    }
    let address = format!("{}:9001", lab.text("/backends/0/addr")?);
    let rude = in_netns(&lab.text("/backends/0/netns")?, || Ok(TcpListener::bind(&address)?))?;
    std::thread::spawn(move || {
        rude.incoming().flatten().for_each(|mut stream| drop(stream.write_all(MARKUP.as_bytes())))
    });
    cluster.holdfast(&format!("group add rude --expect ready {FAST_CHECKS}"))?;
    cluster.holdfast(&format!("backend add rude b1 {address}"))?;
    Ok(servers)
}

fn weights(cluster: &Cluster<'_>) -> Result<Value> {
    let list = cluster.holdfast("backend list app")?;
    Ok(list["backends"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|backend| backend["weight"].clone())
        .collect())
}

fn create_listener(console: &mut Console, vip: &str) -> Result<()> {
    console.follow("/listeners", "Listeners")?;
    console.follow("/edit/listener", "New listener")?;
    for (key, text) in [("name", MARKUP), ("vip", vip), ("port", "9000"), ("group", "app")] {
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
    console.wait_for("#heading", "serving")
}

fn change_weights(console: &mut Console) -> Result<()> {
    console.follow("/groups/app", "app")?;
    console.fill("weight.b1", "30")?;
    // The first weight must survive a search that hides its row.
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
    let made = rcgen::generate_simple_self_signed(["shop.example".to_owned()])?;
    console.follow("/certificates", "Certificates")?;
    console.follow("/edit/certificate", "Upload certificate")?;
    for (field, pem) in [("chain", made.cert.pem()), ("key", made.signing_key.serialize_pem())] {
        std::fs::write(lab.dir().join(field), pem)?;
        console.choose_file(field, &lab.dir().join(field))?;
    }
    console.fill("name", "shop")?;
    console.press_enter()?;
    console.apply(&["names: shop.example", "holdfast certificate add shop"])?;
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
    let lab = Lab::up_with(3, 2, 1, &["--console"])?;
    let mut cluster = Cluster::of(&lab)?;
    let _servers = add_groups(&lab, &cluster)?;
    let mut console = Console::open(&lab)?;

    let (vip, client) = (lab.text("/spare_vips/0")?, lab.text("/clients/0/netns")?);
    create_listener(&mut console, &vip)?;
    cluster.wait_until_applied(&["rude/b1"])?;
    cluster.wait_until_routed(&vip)?;
    let front = SocketAddr::new(vip.parse()?, 9000);
    let exchanges: Vec<Exchange> =
        (0..3).map(|_| Exchange::tcp(&client, front)).collect::<Result<_>>()?;

    // A removal is only reviewed.
    console.click("#heading [data-review]")?;
    console.wait_for("dialog[open] #ended", "This ends 3 live sessions")?;
    console.click("dialog[open] [data-close]")?;

    let before = cluster.holdfast("status")?["cluster"]["revision"].clone();
    change_weights(&mut console)?;
    ensure!(weights(&cluster)? == json!([30, 70]), "{}", weights(&cluster)?);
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
    let [victim, drained, survivor] = names;
    lab.wait_until_settled(&cluster.live()[0], TIMEOUT)?;
    console.click(&format!("#director-{drained} [data-review]"))?;
    console.apply(&[&format!("holdfast node drain {drained}")])?;
    console.wait_for(&format!("#director-{drained} .badge"), "drained")?;

    cluster.wait_until_replicated("app")?;
    cluster.kill(victim)?;
    let (killed, card) = (Instant::now(), format!("#director-{victim}"));
    console.wait_for(&format!("{card} .badge"), "down")?;
    let noticed = killed.elapsed();
    console.wait_for(&card, &format!("{survivor} +"))?;
    println!(
        "the death was visible after {noticed:?}, and the takeover after {:?}",
        killed.elapsed()
    );
    ensure!(noticed < Duration::from_secs(2), "the death was visible after {noticed:?}");

    console.follow("/history", "History")?;
    console.click(&format!("#revision-{before} [data-review]"))?;
    console.apply(&["weight: 30 -> 100", &format!("holdfast config rollback {before}")])?;
    console.wait_for("tbody tr", &format!("rollback to {before}"))?;
    eventually("the weights are restored", TIMEOUT, || {
        (weights(&cluster)? == json!([100, 100])).then_some(()).context("the weights differ")
    })?;

    for exchange in exchanges {
        let rounds = exchange.rounds();
        eventually("the connection continues", TIMEOUT, || {
            (exchange.rounds() > rounds).then_some(()).context("it is silent")
        })?;
        exchange.finish()?;
    }
    lab_command(&lab, &["start", victim])?;
    console.follow("/directors", "Directors")?;
    console.wait_for(&format!("{card} .badge"), "active")?;
    console.ensure_no_faults()?;
    drop(console);
    lab.down()
}
