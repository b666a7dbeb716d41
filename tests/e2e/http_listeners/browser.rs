//! Publishes the HTTPS site of docs/tutorials/lab-tutorial.md, and uses it with Chromium while daemons are killed.

use std::collections::BTreeSet;

use holdfast_tests::browser::Browser;
use holdfast_tests::http::field;
use holdfast_tests::manual::{Page, repository};
use holdfast_tests::prelude::*;
use holdfast_tests::proxies::{curl, wait_until_served};

/// Opens a WebSocket. The page never opens another one, so `echo` fails once this socket has been closed.
const OPEN_WEBSOCKET: &str = r"new Promise((opened, failed) => {
    const socket = new WebSocket(`wss://${location.host}/ws`);
    window.echo = text => new Promise((answered, closed) => {
        if (socket.readyState != WebSocket.OPEN) return closed('the WebSocket is closed');
        socket.onmessage = message => answered(message.data);
        socket.onclose = event => closed(`the WebSocket was closed with code ${event.code}`);
        socket.send(text);
    });
    socket.onopen = () => opened(true);
    socket.onerror = () => failed('the WebSocket could not be opened');
})";

/// The cluster file that the lab tutorial writes.
fn documented_file() -> Result<String> {
    let page = Page::read(&repository().join("docs/tutorials/lab-tutorial.md"))?;
    let mut files = page.blocks.iter().filter_map(|block| block.text.split_once("<<'EOF'\n"));
    let (_, rest) = files.next().context("the lab tutorial writes no file")?;
    Ok(rest.split_once("EOF\n").context("the file has no end")?.0.to_owned())
}

/// The backends that answer twelve requests of the page. `credentials` determines whether cookies are sent.
fn backends(browser: &mut Browser, credentials: &str) -> Result<BTreeSet<String>> {
    let script = format!(
        "fetch('/', {{ credentials: '{credentials}' }}).then(answer => answer.headers.get('x-backend'))"
    );
    let backend = |_| Ok(browser.evaluate(&script)?.as_str().context("no backend")?.to_owned());
    (0..12).map(backend).collect()
}

fn ensure_echo(browser: &mut Browser, text: &str) -> Result<()> {
    let echo = browser.evaluate(&format!("echo('{text}')"))?;
    ensure!(echo == text, "{echo}");
    Ok(())
}

#[test]
fn browser_keeps_backend_and_websocket_while_daemons_are_killed() -> Result<()> {
    if !holdfast_test_support::installed(&["chromium"]) {
        return Ok(());
    }
    let lab = Lab::serving(3, 3, 1, &["--proxies"])?;
    let mut cluster = Cluster::of(&lab);
    let (text, file) = (documented_file()?, lab.dir().join("site.toml"));
    ensure!(text.lines().count() <= 20, "the file has more than 20 lines:\n{text}");
    std::fs::write(&file, text)?;
    cluster.holdfast(&format!("apply {}", file.display()))?;
    let vip = lab.spare_vips[0];
    let url = format!("https://{vip}/");
    cluster.wait_until_served()?;
    wait_until_served(&lab, &url)?;

    let mut browser = Browser::start(&lab)?;
    let backend = BTreeSet::from([field(&browser.load(&url)?, "backend")?.to_owned()]);
    let protocol =
        browser.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")?;
    assert_eq!(protocol, "h2");
    assert_eq!(backends(&mut browser, "same-origin")?, backend);
    assert_eq!(
        backends(&mut browser, "omit")?.len(),
        2,
        "requests without a cookie use both backends"
    );

    lab.settle()?;
    let before = net::connections(lab.client(), lab.front(443))?;
    browser.evaluate(OPEN_WEBSOCKET)?;
    ensure_echo(&mut browser, "before the crash")?;
    let after = net::connections(lab.client(), lab.front(443))?;
    let websocket = after.into_iter().find(|client| !before.contains(client));
    let owner = lab.replicated_owner(websocket.context("the WebSocket has no connection")?)?;
    cluster.wait_until_replicated("site")?;
    cluster.kill(&owner.id)?;
    ensure_echo(&mut browser, "after the crash")?;
    cluster.wait_until_routed(vip)?;
    ensure_echo(&mut browser, "through another director")?;
    assert_eq!(backends(&mut browser, "same-origin")?, backend);

    let second = cluster.live()[1].id.clone();
    cluster.kill(&second)?;
    until("the cluster has no leader", TIMEOUT, || Ok(cluster.status()?.leader.is_none()))?;
    ensure_echo(&mut browser, "without a quorum")?;
    assert_eq!(backends(&mut browser, "same-origin")?, backend);
    // New connections reach every proxy, including those whose own director is dead, and each accepts the cookie.
    let cookie = format!("Cookie: {}", {
        let head = stdout_of(curl(&lab).args(["-sSfI", &url]))?;
        field(&head, "set-cookie")?.split(';').next().unwrap_or_default().to_owned()
    });
    let (mut proxies, mut chosen) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..60 {
        let mut curl = curl(&lab);
        curl.args(["--include", "-H", &cookie]);
        let response = web::get(curl, &url, &[])?;
        proxies.insert(field(&response, "x-peer")?.to_owned());
        chosen.insert(field(&response, "x-backend")?.to_owned());
    }
    assert_eq!((proxies.len(), chosen.len()), (3, 1), "{proxies:?} {chosen:?}");
    drop(browser);
    lab.down()
}
