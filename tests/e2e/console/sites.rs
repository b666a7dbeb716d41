//! Adds, changes and removes sites in the browser, beginning with an empty cluster. The steps share one lab.

use std::collections::BTreeSet;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::console::Console;
use holdfast_tests::prelude::*;

use super::site_forms::{Authority, Scene, pem, system_name_server};

/// Starts servers that respond with their machine's name. Their health check requires the host `www.corp.test`.
fn start_servers(lab: &Lab) -> Result<Vec<Background>> {
    let mut servers = Vec::new();
    for machine in &lab.backends {
        let directives = format!(
            "location /broken {{ return 500; }} location / {{ return 200 {}; }} \
             location /health {{ if ($host != www.corp.test) {{ return 400; }} return 200; }}",
            machine.name
        );
        servers.push(web::nginx(lab, &machine.netns, lab.dir(), "8090", &directives)?);
    }
    Ok(servers)
}

/// The response of the server with this index.
fn from(lab: &Lab, index: usize) -> String {
    format!("{}:200", lab.backends[index].name)
}

fn one_form_serves_https(scene: &mut Scene<'_>, pool: &str) -> Result<()> {
    let lab = scene.lab;
    let console = &mut scene.console;
    let vip = lab.spare_vips[0];
    let files = lab.certificate();
    let pfx = lab.dir().join("site.pfx");
    let mut openssl = std::process::Command::new("openssl");
    openssl.args(words("pkcs12 -export -passout pass:secret -out")).arg(&pfx);
    stdout_of(openssl.arg("-in").arg(&files.chain).arg("-inkey").arg(&files.key))?;

    console.follow("/edit/site", "New site")?;
    console.choose_file("chain", &pfx)?;
    let [one, two, three] = [0, 1, 2].map(|index| lab.backends[index].addr);
    let pasted = format!("web1\t{one}\t8090\nhttp://{two}:8090/, {three}:8090");
    for (field, text) in
        [("servers", &*pasted), ("name", "shop"), ("pool", pool), ("address", &vip.to_string())]
    {
        console.fill(field, text)?;
    }
    console.press_enter()?;
    console.wait_for(".form-error", "passphrase")?;
    console.fill("passphrase", "secret")?;
    console.press_enter()?;
    console.wait_for("dialog[open]", "Add site shop")?;
    let scrolled = console
        .with("dialog .body", "[element.scrollTop, element.scrollHeight > element.clientHeight]")?;
    ensure!(scrolled == json!([0, true]), "a long review must open at its top: {scrolled}");
    console.apply(&["3 passed, 0 failed", "listener shop-http"])?;

    let mut names = BTreeSet::new();
    until("all servers respond", TIMEOUT, || {
        names.insert(proxies::wait_until_served(lab, &format!("https://{vip}/"))?);
        Ok(names.len() == 3)
    })
}

fn site_page_shows_failing_servers(scene: &mut Scene<'_>) -> Result<()> {
    let url = format!("http://{}/broken?[1-30]", scene.lab.spare_vips[0]);
    eventually("the errors are reported", TIMEOUT, || {
        stdout_of(proxies::curl(scene.lab).args(["-L", &url]))?;
        ensure_contains(
            scene.cluster.live()[0].text("status")?,
            &["problem: site shop is ", "server_error"],
        )?;
        ensure_contains(
            scene.console.with("#problem", "element.innerText")?,
            &["Site shop is ", "server_error"],
        )?;
        ensure_contains(
            scene.console.with("[id='backend-shop/web1'] .badge", "element.innerText")?,
            &["failing"],
        )
    })?;
    scene.console.wait_for("#certificate-shop", "valid")?;
    scene.console.wait_for("#graphs", "Response time")?;
    scene.console.with("#graphs .bad polyline", "true")?;
    scene.console.follow("/backends", "Backends")?;
    let tables = scene.console.with("main", "element.querySelectorAll('table').length")?;
    ensure!(tables == 1, "{tables} tables of backends");
    scene.console.follow("/events", "Events")?;
    scene.console.wait_for("main", "Site shop is d")
}

fn reviews_show_refusals(scene: &mut Scene<'_>) -> Result<()> {
    scene.console.follow("/directors", "Directors")?;
    scene.press("#director-d1", "Drain")?;
    scene.cancel(&[
        "is the last serving director",
        "is the last serving proxy",
        "Reason for forcing",
    ])?;

    scene.open("Sites", "shop")?;
    scene.press("#certificate-shop", "Replace")?;
    let other_key = Certified::self_signed("other.test").key;
    let wrong = pem("wrong.test")?;
    scene.submit(&[
        ("chain", wrong.split("-----BEGIN PRIVATE").next().unwrap_or_default()),
        ("key", &other_key),
    ])?;
    scene.expect_error("key", "does not match")?;
    scene.submit(&[("chain", &wrong), ("key", "")])?;
    scene.cancel(&["would lose the certificate for", "Reason for forcing"])?;
    scene.abandon()
}

fn client_certificate_is_replaced(scene: &mut Scene<'_>) -> Result<()> {
    let file = scene.lab.write("client.pem", pem("old.test")?)?;
    scene.cluster.holdfast(&format!("certificate add proxy --client --chain {file}"))?;
    scene.press("#certificate-proxy", "Replace")?;
    scene.submit(&[("chain", &pem("new.test")?)])?;
    scene.console.apply(&["for clients", "--client"])
}

fn pasted_list_keeps_its_address(scene: &mut Scene<'_>) -> Result<()> {
    let vip = scene.lab.spare_vips[1];
    let list =
        |heading| format!("Name,{heading},Port,Rack\nweb1,{},8090,r1", scene.lab.backends[0].addr);
    let [unknown, known] = ["eth0", "Private IP"].map(list);
    scene.new_site(
        "eu",
        vip,
        &[("protocol", "http"), ("hosts", "*.eu.corp.test"), ("servers", &unknown)],
    )?;
    scene.expect_error("servers", "holds the address")?;
    scene.submit(&[("servers", &known)])?;
    scene.console.wait_for("dialog[open]", "columns of the list are ignored: Rack")?;
    // An unrelated change does not refuse the reviewed one.
    scene.cluster.holdfast("backend set shop web1 --weight 50")?;
    scene.console.apply(&["eu/web1", "1 passed"])?;
    scene.expect_response(vip, "http://a.eu.corp.test/", &from(scene.lab, 0))?;
    ensure!(scene.cluster.status()?.backends.iter().any(|backend| backend.weight == 50));
    Ok(())
}

fn wider_site_leaves_narrower_hosts(scene: &mut Scene<'_>) -> Result<()> {
    let vip = scene.lab.spare_vips[1];
    let server = format!("http://{}", scene.lab.backends[1].addr);
    let fields =
        [("protocol", "http"), ("servers", &server), ("port", "8090"), ("check", "/health")];
    scene.new_site("corp", vip, &[&fields[..], &[("hosts", "*.eu.corp.test")]].concat())?;
    scene.expect_error("hosts", "both have *.eu.corp.test")?;
    scene.submit(&[("hosts", "*.corp.test www.corp.test old.test")])?;
    // The server passes its check only if the check sends the site's name.
    scene.console.apply(&["1 passed, 0 failed"])?;
    scene.expect_response(vip, "http://a.corp.test/", &from(scene.lab, 1))?;
    scene.expect_response(vip, "http://a.eu.corp.test/", &from(scene.lab, 0))?;

    scene.press("#heading", "Edit")?;
    scene.submit(&[("key.host", "*.corp.test\nwww.corp.test")])?;
    scene.console.apply(&["Requests for old.test at", "holdfast site set corp --hosts"])?;
    scene.expect_response(vip, "http://old.test/", ":404")
}

fn rules_apply_to_their_site(scene: &mut Scene<'_>) -> Result<()> {
    let vip = scene.lab.spare_vips[1];
    let admin = "http://www.corp.test/admin";
    scene.press("#rules", "Add rule")?;
    scene.submit(&[("key.path-prefix", "/admin"), ("key.status", "403")])?;
    scene.console.apply(&["site rule"])?;
    scene.expect_response(vip, admin, ":403")?;
    scene.expect_response(vip, "http://a.eu.corp.test/admin", &from(scene.lab, 0))?;

    scene.press("#rules", "Add rule")?;
    scene.submit(&[("position", "1"), ("key.path-prefix", "/"), ("key.group", "eu")])?;
    scene.expect_error("position", "can never apply")?;
    scene.submit(&[("position", "2"), ("key.path-prefix", "/eu")])?;
    scene.console.apply(&["site rule"])?;
    scene.press("#rules tbody tr:nth-child(2)", "Move up")?;
    scene.console.apply(&["Change the rules of site corp"])?;
    scene.console.wait_for("#rules tbody tr", "/eu")?;
    scene.press("#rules tbody tr:nth-child(2)", "Edit")?;
    scene.submit(&[("key.status", "410")])?;
    scene.console.apply(&["410"])?;
    scene.expect_response(vip, admin, ":410")?;
    scene.press("#rules tbody tr:nth-child(2)", "Remove")?;
    scene.console.apply(&["site rule"])?;
    scene.expect_response(vip, admin, &from(scene.lab, 1))
}

fn sites_move_to_https(scene: &mut Scene<'_>) -> Result<()> {
    let vip = scene.lab.spare_vips[1];
    scene.press("#heading", "Move to HTTPS")?;
    scene.submit(&[("chain", &pem("*.corp.test")?)])?;
    scene.console.apply(&["certificate corp"])?;
    scene.expect_response(vip, "https://www.corp.test/", &from(scene.lab, 1))?;
    scene.expect_response(vip, "http://www.corp.test/", ":301")?;

    scene.open("Sites", "eu")?;
    scene.press("#heading", "Move to HTTPS")?;
    scene.submit(&[("type", "stored.shop")])?;
    scene.console.apply(&["no certificate for *.eu.corp.test"])?;
    scene.expect_response(vip, "https://a.eu.corp.test/", &from(scene.lab, 0))
}

fn removal_takes_only_its_site(scene: &mut Scene<'_>) -> Result<()> {
    let vip = scene.lab.spare_vips[1];
    scene.open("Listeners", "corp")?;
    scene.press("#heading", "Remove")?;
    scene.cancel(&[
        "Nothing was changed",
        "site eu (*.eu.corp.test)",
        "site corp (*.corp.test, www.corp.test)",
    ])?;

    scene.open("Sites", "corp")?;
    scene.press("#heading", "Remove")?;
    scene.console.apply(&["Requests for *.corp.test, www.corp.test at", "certificate corp"])?;
    for url in ["https://www.corp.test/", "http://www.corp.test/"] {
        scene.expect_response(vip, url, ":404")?;
    }
    scene.expect_response(vip, "https://a.eu.corp.test/", &from(scene.lab, 0))?;

    // No redirect, group or certificate is left that would refuse the same site.
    let server = scene.lab.server(2, 8090).to_string();
    let fields =
        [("hosts", "www.corp.test"), ("servers", &server), ("chain", &pem("www.corp.test")?)];
    scene.new_site("corp", vip, &fields)?;
    scene.console.apply(&["1 passed"])?;
    scene.expect_response(vip, "https://www.corp.test/", &from(scene.lab, 2))
}

fn review_warns_about_closed_listener(scene: &mut Scene<'_>) -> Result<()> {
    scene.open("Listeners", "corp")?;
    scene.press("#heading", "Edit")?;
    scene.submit(&[("key.allow", "192.0.2.0/24")])?;
    scene.console.apply(&["\"eu\" is not public"])?;
    let server = scene.lab.server(0, 8090).to_string();
    let fields = [("hosts", "public.test"), ("servers", &server), ("chain", &pem("public.test")?)];
    scene.new_site("public", scene.lab.spare_vips[1], &fields)?;
    scene.cancel(&["\"public\" is not public"])?;
    scene.abandon()
}

fn acme_site_reaches_named_server(scene: &mut Scene<'_>) -> Result<()> {
    let lab = scene.lab;
    let vip = lab.spare_vips[2];
    let _names =
        system_name_server(lab, &format!("--host-record=app.test,{}", lab.backends[2].addr))?;
    let authority = Authority::start(lab, "site.test", vip)?;
    let fields = [
        ("hosts", "site.test"),
        ("servers", "app.test:8090"),
        ("type", "acme"),
        ("terms", "agreed"),
        ("contact", "nobody"),
        ("directory", &authority.directory),
        ("directory-ca", &authority.certificate),
    ];
    scene.new_site("app", vip, &fields)?;
    scene.expect_error("contact", "not an email address")?;
    scene.submit(&[("contact", "ops@site.test")])?;
    scene.console.apply(&["site.test will be ordered", "app.test"])?;
    eventually("the site presents the issued certificate", TIMEOUT, || {
        let mut curl = command_in(lab.client(), "curl");
        curl.args(["--connect-timeout", "2", "--connect-to", &format!("::{vip}:"), "--cacert"])
            .arg(&authority.root);
        ensure_contains(web::get(curl, "https://site.test/", &[])?, &[&lab.backends[2].name])
    })?;
    scene.console.wait_for("#discovery", "app.test")?;
    scene.console.follow("/sites", "Sites")?;
    scene.console.wait_for("#site-app", "1 of 1 serving")
}

#[test]
fn forms_add_change_and_remove_sites() -> Result<()> {
    if !holdfast_test_support::installed(&["chromium"]) {
        return Ok(());
    }
    let lab = Lab::serving(1, 3, 1, &["--console", "--proxies"])?;
    let cluster = Cluster::of(&lab);
    let config = cluster.holdfast("config show")?;
    let pool = config["spec"]["lip_pool"][0].as_str().context("the lab has no pool")?;
    let empty = lab.write("empty.toml", "kind = 'cluster'")?;
    cluster.holdfast(&format!("apply {empty} --force test"))?;
    cluster.holdfast(&format!("certificate remove {}", lab.certificate().name))?;
    let servers = start_servers(&lab)?;
    let mut scene = Scene { lab: &lab, cluster, console: Console::open(&lab)? };

    one_form_serves_https(&mut scene, pool)?;
    site_page_shows_failing_servers(&mut scene).context("the site's page")?;
    reviews_show_refusals(&mut scene).context("refusals")?;
    client_certificate_is_replaced(&mut scene).context("the client certificate")?;
    pasted_list_keeps_its_address(&mut scene).context("the pasted list")?;
    wider_site_leaves_narrower_hosts(&mut scene).context("the wider site")?;
    rules_apply_to_their_site(&mut scene).context("rules")?;
    sites_move_to_https(&mut scene).context("the move to HTTPS")?;
    removal_takes_only_its_site(&mut scene).context("the removal")?;
    review_warns_about_closed_listener(&mut scene).context("the closed listener")?;
    acme_site_reaches_named_server(&mut scene).context("ACME")?;
    scene.console.ensure_no_faults()?;
    drop((scene, servers));
    lab.down()
}
