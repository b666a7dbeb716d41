//! Tests an owner's service with real traffic while the configuration changes.

use std::net::SocketAddr;

use holdfast_tests::console::Console;
use holdfast_tests::manual::{Page, repository};
use holdfast_tests::prelude::*;

const SERVICE: &str = "/v1/owners/shop/services/web";

fn wait_for_status(cluster: &Cluster, text: &str, is_present: bool) -> Result<()> {
    eventually(&format!("the presence of `{text}` is {is_present}"), TIMEOUT, || {
        let status = cluster.holdfast("status")?.to_string();
        ensure!(status.contains(text) == is_present, "{status}");
        Ok(())
    })
}

#[test]
fn service_outlives_configuration_changes_and_drains() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &["--console"])?;
    let (mut cluster, vip, client) = (Cluster::of(&lab), lab.spare_vips[0], lab.client());
    let (d1, first, second) = (&lab.directors[0], lab.echo(0, 8090)?, lab.echo(1, 8090)?);
    let revision = cluster.holdfast(&format!(
        "owner add shop --vip-pool {vip}/32 --backend-subnets 0.0.0.0/0,::/0 --drain-deadline 1h"
    ))?;
    let revision = revision["revision"].as_u64().context("no revision was printed")?;
    let token = &d1.token("token add shop --role owner --owner shop --expires 2d")?;
    wait_for_status(&cluster, "the last token of owner shop expires", true)?;

    let page = Page::read(&repository().join("docs/reference/kubernetes-reference.md"))?;
    let example = page
        .blocks
        .iter()
        .find(|b| b.text.starts_with('{'))
        .context("the manual has no service")?;
    let put = |path: &str, backend: SocketAddr| {
        let body = example.text.replace("10.20.0.1:8080", &backend.to_string());
        d1.request(&format!("PUT {path}"), Some(token), body.parse()?)
    };
    let created = put(SERVICE, first)?;
    ensure!(created["vips"] == json!([vip]), "{created}");
    ensure!(put(SERVICE, first)? == created, "a repeated request creates no generation");
    ensure!(put("/v1/owners/bank/services/web", first)?["code"] == "not-allowed");
    cluster.wait_until_served()?;
    let exchange = Exchange::tcp(client, format!("{vip}:80").parse()?)?;
    wait_for_rounds([&exchange], 2)?;
    cluster.wait_for_value("holdfast_owner_listeners", &["shop"], 1.0)?;
    let explanation = cluster.holdfast(&format!("explain {} {vip}:80", exchange.client))?;
    ensure!(explanation.to_string().contains("shop:web:http"), "{explanation}");
    ensure_contains(d1.text("listener list")?, &["shop:web:http"])?;
    if holdfast_test_support::installed(&["chromium"]) {
        let mut console = Console::open(&lab)?;
        for link in ["nav a[href='/listeners']", "#list a[href^='/listeners/shop']"] {
            console.with(link, "element.click()")?;
        }
        console.wait_for("h1", "shop:web:http")?;
        console.wait_for("main", "owner shop")?;
    }

    // Imitate clients of earlier releases, which omit `owners` when they send the configuration back.
    for (expected, key_level) in [(revision, None), (revision + 1, Some(5))] {
        let mut spec = d1.request("GET /v1/config", None, Value::Null)?["spec"].take();
        ensure!(spec.as_object_mut().and_then(|spec| spec.remove("owners")).is_some());
        let change = json!({ "expected_revision": expected, "spec": spec, "key_level": key_level });
        let changed = d1.request("PUT /v1/config", None, change)?;
        ensure!(changed["revision"] == expected + 1, "{changed}");
    }
    let rollback = format!("config rollback {} --yes", revision - 1);
    ensure_refused(cluster.holdfast(&rollback), "service shop/web has no [[owner]]")?;
    cluster.holdfast(&format!("{rollback} --force test"))?;
    wait_for_status(&cluster, "service shop/web has no [[owner]]", true)?;
    wait_for_rounds([&exchange], 2)?;
    cluster.holdfast(&format!("config rollback {revision} --yes"))?;

    let backends = d1.request("GET /v1/owners/shop/backends", Some(token), Value::Null)?;
    ensure!(backends["backends"][0]["group"] == "shop:web:servers", "{backends}");
    ensure!(backends["backends"][1].is_null(), "the lab's own backends are listed: {backends}");
    let foreign = d1.request("GET /v1/owners/bank/backends", Some(token), Value::Null)?;
    ensure!(foreign["code"] == "not-allowed", "{foreign}");

    put(SERVICE, second)?;
    cluster.kill(&cluster.leader()?)?;
    eventually("the service is deleted", TIMEOUT, || cluster.holdfast("service remove shop/web"))?;
    wait_for_status(&cluster, &format!("departed@{second}"), false)?;
    wait_for_rounds([&exchange], 2)?;
    exchange.finish()?;
    wait_for_status(&cluster, "shop:web", false)?;
    cluster.holdfast("owner add bank --vip-pool 192.0.2.0/28 --backend-subnets 10.0.0.0/8")?;
    cluster.holdfast("owner remove shop")?;
    let owners = cluster.live()[0].request("GET /v1/owners", Some(token), Value::Null)?;
    ensure!(owners == json!({ "owners": [] }), "{owners}");
    lab.down()
}
