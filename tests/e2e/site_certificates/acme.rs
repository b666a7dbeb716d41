//! Tests ACME against Pebble, a CA for tests, which runs on the lab's client and validates through the VIP.

use std::net::IpAddr;
use std::path::PathBuf;

use holdfast_tests::prelude::*;

use super::{Files, add_listeners, fetch, key_file, listed, wait_until_presented};

/// The lifetime of Pebble's certificates. They are renewed after two thirds of it.
const LIFETIME_S: u32 = 45;

/// The key of the external account `kid-1`.
const EAB_KEY: &str = "aG9sZGZhc3QtdGVzdC1rZXktb2YtMzItYnl0ZXMtLS0";

/// The address of the lab's first client.
pub(super) const CLIENT: &str = "10.72.1.2";

/// Pebble and the name server that it uses.
pub(super) struct Pebble {
    /// The options with which `certificate add` uses this CA.
    pub options: String,
    /// The file with the root of the issued certificates.
    pub root: PathBuf,
    /// The certificate of Pebble's own server.
    pub own: Files,
    log: PathBuf,
    _processes: [Background; 2],
}

impl Pebble {
    /// Starts a CA for which `site.test` and its subdomains resolve to `vip`.
    pub fn start(lab: &Lab, vip: IpAddr, lifetime_s: u32) -> Result<Pebble> {
        let record = format!("--host-record=site.test,www.site.test,{vip}");
        let dnsmasq = net::dnsmasq(lab.client(), [127, 0, 0, 1].into(), &record)?;
        Pebble::with_name_server(lab, dnsmasq, lifetime_s, false)
    }

    /// Starts a CA that uses the name server on the client's loopback interface.
    pub fn with_name_server(
        lab: &Lab,
        server: Background,
        lifetime_s: u32,
        needs_binding: bool,
    ) -> Result<Pebble> {
        let (netns, address) = (lab.client(), CLIENT);
        let own = Files::create(lab, "pebble", address)?;
        let [config, log, root] =
            ["pebble.json", "pebble.log", "root.pem"].map(|n| lab.dir().join(n));
        let settings = json!({ "pebble": {
            "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
            "certificate": own.chain, "privateKey": own.key, "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": lifetime_s,
            "externalAccountBindingRequired": needs_binding,
            "externalAccountMACKeys": { "kid-1": EAB_KEY },
        }});
        std::fs::write(&config, settings.to_string())?;
        let mut pebble = command_in(netns, "sh");
        pebble.args(["-c", "exec pebble -dnsserver 127.0.0.1:53 -config \"$0\" >\"$1\" 2>&1"]);
        pebble.args([&config, &log]).env("PEBBLE_VA_NOSLEEP", "1");
        // By default, Pebble rejects some nonces and skips some validations at random.
        pebble.env("PEBBLE_WFE_NONCEREJECT", "0").env("PEBBLE_AUTHZREUSE", "0");
        let pebble = Background::start(&mut pebble)?;
        let pem = eventually("Pebble responds", TIMEOUT, || {
            let mut curl = command_in(netns, "curl");
            curl.arg("--cacert").arg(&own.chain);
            web::get(curl, &format!("https://{address}:15000/roots/0"), &[])
        })?;
        std::fs::write(&root, pem)?;
        let mut options = format!(
            "--directory https://{address}:14000/dir --directory-ca {}",
            own.chain.display()
        );
        if needs_binding {
            options += &format!(
                " --eab-id kid-1 --eab-key {}",
                lab.write("eab.key", format!("{EAB_KEY}\r\n"))?
            );
        }
        Ok(Pebble { options, root, own, log, _processes: [server, pebble] })
    }

    /// The number of lines in the log that contain this text.
    pub fn count(&self, text: &str) -> Result<usize> {
        Ok(std::fs::read_to_string(&self.log)?.matches(text).count())
    }
}

pub(super) fn wait_for(
    cluster: &Cluster<'_>,
    name: &str,
    pointer: &str,
    expected: Value,
) -> Result<Value> {
    eventually(&format!("{pointer} of {name} is {expected}"), TIMEOUT, || {
        let entry = listed(cluster, name)?;
        ensure!(entry.pointer(pointer) == Some(&expected), "{entry}");
        Ok(entry)
    })
}

#[test]
fn certificate_is_issued_across_a_change_of_leader_and_renewed() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies"])?;
    let mut cluster = Cluster::of(&lab);
    let pebble = Pebble::start(&lab, lab.spare_vips[0], LIFETIME_S)?;
    let add = |name, hosts| {
        format!("certificate add {name} --acme {hosts} {} --agree-terms", pebble.options)
    };
    let site = add("site", "www.site.test,site.test") + " --contact ops@site.test";
    ensure_refused(cluster.holdfast(&site.replace(" --agree-terms", "")), "terms of service")?;
    cluster.holdfast(&site)?;
    let waiting = listed(&cluster, "site")?;
    ensure!(waiting["problems"].to_string().contains("needs an `http` listener"), "{waiting}");

    // One proxy receives no configuration. It is healthy, so the CA's request could reach it.
    lab.settle()?;
    let filter = |rule: &str| net::filter(&lab.proxies[2].netns, "input", rule);
    filter(&format!("tcp sport {} drop", holdfast_chaos::PEER_PORT))?;
    let vip = add_listeners(&lab, &cluster)?;
    eventually("the listener without a certificate fails the check", TIMEOUT, || {
        ensure_refused(cluster.holdfast("status --check-services"), "is not issued yet")
    })?;
    wait_for(&cluster, "site", "/acme/order_in_progress", true.into())?;
    let leader = cluster.leader()?;
    let mut stopped = vec![cluster.kill(&leader)?];
    until("the new leader reads the order", TIMEOUT, || Ok(pebble.count("POST /my-order/")? > 0))?;
    ensure!(pebble.count("POST /chalZ/")? == 0, "validation was requested too early");
    cluster.wait_until_routed(vip)?;
    filter("")?;
    let issued = wait_for(&cluster, "site", "/state", "valid".into())?;
    ensure!(issued["names"].as_array().map(Vec::len) == Some(2), "{issued}");
    let counts =
        ["POST /sign-me-up", "POST /order-plz", "POST /chalZ/"].map(|text| pebble.count(text).ok());
    ensure!(counts == [Some(1), Some(1), Some(2)], "accounts, orders, challenges: {counts:?}");
    let serial = wait_until_presented(&lab, vip, &pebble.root)?;

    // A failing order is reported, and does not delay the renewal.
    cluster.holdfast(&add("typo", "absent.test"))?;
    let failed = wait_for(&cluster, "typo", "/state", "failing".into())?;
    ensure!(failed["acme"]["next_attempt_in_s"].as_u64() > Some(0), "{failed}");
    ensure_contains(cluster.live()[0].warnings()?, &["the CA could not validate absent.test: "])?;
    cluster.wait_for_value("holdfast_site_certificate_renewal_failures", &["\"typo\""], 1.0)?;
    let untrusted = pebble.options.split(" --directory-ca").next().context("no directory")?;
    cluster.holdfast(&format!(
        "certificate replace typo --acme site.test --agree-terms {untrusted}"
    ))?;
    eventually("the order fails for another reason", TIMEOUT, || {
        let error = &wait_for(&cluster, "typo", "/state", "failing".into())?["acme"]["error"];
        ensure!(*error != failed["acme"]["error"], "{error}");
        ensure_contains(error, &["certificate"])
    })?;
    cluster.holdfast("certificate remove typo")?;

    until("the renewed certificate is presented", TIMEOUT, || {
        Ok(fetch(&lab, vip, &pebble.root)? != serial)
    })?;
    ensure!(listed(&cluster, "site")?["acme"]["failures"] == 0);
    ensure!(pebble.count("POST /sign-me-up")? == 2, "the renewal must use the stored account");

    // Every director loses the storage key, and with it the account and the certificate's key.
    for director in cluster.live().to_vec() {
        stopped.push(cluster.kill(&director.id)?);
    }
    let mut daemons = Vec::new();
    for director in &stopped {
        std::fs::remove_file(key_file(director)?)?;
    }
    for director in &stopped {
        daemons.push(director.start(None)?);
    }
    eventually("the certificate is obtained again", 2 * TIMEOUT, || {
        ensure!(pebble.count("POST /sign-me-up")? == 3);
        let list = stopped[0].holdfast("certificate list")?;
        let site = &list["certificates"][1];
        ensure!(site["name"] == "site" && site["state"] == "valid", "{list}");
        ensure!(site["problems"] == json!([]), "{site}");
        Ok(())
    })?;
    wait_until_presented(&lab, vip, &pebble.root)?;
    drop((daemons, pebble, cluster));
    lab.down()
}
