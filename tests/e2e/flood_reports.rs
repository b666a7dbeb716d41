//! Tests that every director reports three things: a SYN flood, the defence against it, and connections that fail while
//! SYN cookies are in use.

use holdfast_tests::prelude::*;

#[test]
fn flood_and_failures_behind_cookies_are_reported() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let (cluster, directors, vip) = (Cluster::of(&lab), &lab.directors, lab.front(7));
    lab.listen("shop", vip, lab.echo(0, 7007)?, "")?;
    let all_show = |text: &str| {
        directors.iter().try_for_each(|each| ensure_contains(each.holdfast("status")?, &[text]))
    };
    let flooded = || cluster.total("holdfast_syn_flood", &["\"shop\""]);
    lab.exchange(vip)?.finish()?;

    let flood_until_shown = |text: &str| {
        let _flood = Background::start(&mut lab.syn_flood(vip, 4_000, 5))?;
        eventually("the flood is reported", TIMEOUT, || all_show(text))
    };
    let defended = "SYN flood on listener shop: directors answer SYNs with cookies";
    flood_until_shown(defended)?;
    ensure!(flooded()? > 0.0, "the gauge shows no flood");
    lab.holdfast("status --check-services")?;
    lab.holdfast("listener set shop --syn-cookies never")?;
    flood_until_shown("no defence is active, because `syn-cookies`")?;

    lab.holdfast("listener set shop --syn-cookies always --max-connections 1")?;
    directors[0].wait_until_settled(TIMEOUT)?;
    let open = lab.exchange(vip)?;
    let explained = directors[1].holdfast(&format!("explain {} {vip}", open.client))?;
    ensure!(explained["connections"][0]["syn_cookie"] == true, "{explained}");
    ensure!(explained["directors"][0]["syns"]["defence"] == "cookies", "{explained}");
    for result in ["sent", "accepted"] {
        let count = || cluster.total("holdfast_syn_cookies_total", &["\"shop\"", result]);
        until(&format!("a cookie counts as {result}"), TIMEOUT, || Ok(count()? > 0.0))?;
    }
    eventually("the refusals are reported", TIMEOUT, || {
        (0..4).for_each(|_| drop(net::connect(lab.client(), vip, TIMEOUT)));
        all_show(r#""failure":"limit""#)
    })?;
    until("the flood is no longer reported", TIMEOUT, || {
        Ok(flooded()? == 0.0 && !lab.holdfast("status")?.to_string().contains(defended))
    })?;
    open.finish()?;
    lab.down()
}
