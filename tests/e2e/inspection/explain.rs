//! Compares explanations with the backends that really answer.

use std::net::IpAddr;

use holdfast_tests::numbered::Target::Tcp;
use holdfast_tests::prelude::*;

use super::{DENIED, ECHO, HASHED, LIMITED, ROTATING, STICKY, Setup, UNSERVED};

fn explain(setup: &Setup<'_>, client: impl std::fmt::Display, port: u16) -> Result<Value> {
    setup.cluster.holdfast(&format!("explain {client} {}", setup.service(port)))
}

fn text(setup: &Setup<'_>, client: IpAddr, port: u16) -> Result<String> {
    setup.holdfast(&format!("explain {client} {}", setup.service(port)))?.ok()
}

pub fn choices_match_backends(setup: &Setup<'_>) -> Result<()> {
    let connect = |client, port| {
        setup
            .clients
            .backend_of(client, Tcp(setup.service(port)))
            .map(|number| format!("pair/b{number}"))
    };
    let client = setup.clients.new_address();
    ensure_contains(
        text(setup, client, HASHED)?,
        &["No director has a session", "without the client's port"],
    )?;
    let mut backend = String::new();
    for _ in 0..6 {
        backend = connect(client, HASHED)?;
        let last = &explain(setup, client, HASHED)?["connections"][0];
        ensure!(last["backend"] == backend && last["choice"]["method"] == "flow-hash", "{last:#}");
        let by_port = explain(setup, last["client"].as_str().context("no client")?, HASHED)?;
        for director in [0, 1] {
            ensure!(
                by_port["directors"][director]["prediction"]["backend"] == backend,
                "{by_port:#}"
            );
        }
    }

    let rotated = connect(client, ROTATING)?;
    let parts = [
        &*format!("went to {rotated}"),
        "round-robin rotation",
        "cannot be predicted",
        "d2 would choose",
    ];
    ensure_contains(text(setup, client, ROTATING)?, &parts)?;

    let bound = connect(client, STICKY)?;
    eventually("both directors have the persistence entry", TIMEOUT, || {
        let would_go = format!("would go to {bound}, because the client's persistence entry");
        ensure_contains(text(setup, client, STICKY)?, &[&would_go, &format!("is bound to {bound}")])
    })?;
    connect(client, STICKY)?;
    let sticky = explain(setup, client, STICKY)?;
    let methods = [1, 0].map(|index| &sticky["connections"][index]["choice"]["method"]);
    ensure!(methods == ["new-persistence", "persistence"], "{sticky:#}");

    eventually("the closed connection's session is gone", TIMEOUT, || {
        let last = &explain(setup, client, HASHED)?["connections"][0];
        ensure!(last["state"] == "ended", "{last:#}");
        Ok(())
    })?;
    let parts = [
        &*format!("went to {backend}"),
        "has ended",
        "hash of the client's address and port",
        "no: it is a backup",
        "gateway",
    ];
    ensure_contains(text(setup, client, HASHED)?, &parts)
}

pub fn refusals_have_reasons(setup: &Setup<'_>) -> Result<()> {
    let (client, limited) = (setup.clients.new_address(), Tcp(setup.service(LIMITED)));
    let _open = setup.clients.open(client, limited)?;
    eventually("both directors count the connection", TIMEOUT, || {
        ensure_contains(
            text(setup, client, LIMITED)?,
            &["would be dropped (client_connection_limit)", "1 of 1, reached"],
        )
    })?;
    let denied: IpAddr = DENIED.replace("0/24", "7").parse()?;
    let _refused = setup.clients.begin(&[client, denied], limited)?;
    eventually("the refused SYN is recorded", TIMEOUT, || {
        ensure_contains(text(setup, client, LIMITED)?, &["client_connection_limit client"])
    })?;
    let shown = text(setup, denied, LIMITED)?;
    ensure_contains(
        &shown,
        &["lists deny this client", &format!("denied by {DENIED}"), "XDP program drops"],
    )?;
    ensure!(!shown.contains("dropped: 0."), "{shown}");

    setup.send_unserved(client)?;
    eventually("the datagram is recorded", TIMEOUT, || {
        let shown = setup
            .holdfast(&format!("explain {client} {} --protocol udp", setup.service(UNSERVED)))?;
        ensure_contains(
            shown.ok()?,
            &["No listener serves udp port 9009", "hashed (tcp", "no_listener client 1"],
        )
    })?;
    let ambiguous = setup.holdfast(&format!("explain {client}"))?;
    ensure!(ambiguous.code == 2, "{ambiguous:?}");
    ensure_contains(&ambiguous.stderr, &["give VIP:PORT"])
}

pub fn proxies_and_datagrams_are_shown(setup: &Setup<'_>) -> Result<()> {
    proxies::wait_until_served(setup.lab, &format!("https://{}/", setup.vip))?;
    let parts = ["went to proxy d", "rules (groups: site)", "https, served by proxies"];
    ensure_contains(text(setup, "10.72.1.2".parse()?, 443)?, &parts)?;

    let flow = Exchange::udp(setup.lab.client(), (setup.vip6, ECHO).into())?;
    let words = format!("explain {} {}", flow.client, setup.vip6);
    eventually("both directors have the session", TIMEOUT, || {
        let explanation = setup.cluster.holdfast(&words)?;
        let states =
            [0, 1].map(|director| &explanation["directors"][director]["sessions"][0]["state"]);
        ensure!(
            explanation["flow"]["protocol"] == "udp" && states == ["established"; 2],
            "{explanation:#}"
        );
        Ok(())
    })?;
    ensure_contains(
        setup.holdfast(&words)?.ok()?,
        &["went to mirror/b1", "d1 established", "d2 established"],
    )?;
    flow.finish()
}
