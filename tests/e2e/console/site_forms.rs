//! Operates the console's forms for sites, and requests the sites as a client.

use std::net::IpAddr;
use std::path::PathBuf;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::console::Console;
use holdfast_tests::prelude::*;

/// A lab with one director and its proxy, and a browser.
pub struct Scene<'l> {
    pub lab: &'l Lab,
    pub cluster: Cluster<'l>,
    pub console: Console,
}

impl Scene<'_> {
    /// Clicks the link or button with this label within an element.
    pub fn press(&mut self, within: &str, label: &str) -> Result<()> {
        self.console.wait_for(within, label)?;
        let controls = "[...element.querySelectorAll('a, button')]";
        let click =
            format!("{controls}.find(control => control.innerText == {}).click()", json!(label));
        self.console.with(within, &click).map(drop)
    }

    /// Opens the page of an item in a section, such as `Sites`.
    pub fn open(&mut self, section: &str, name: &str) -> Result<()> {
        let path = format!("/{}", section.to_lowercase());
        self.console.follow(&path, section)?;
        self.console.follow(&format!("{path}/{name}"), name)
    }

    /// Enters values into the fields of a form, and requests its review.
    pub fn submit(&mut self, fields: &[(&str, &str)]) -> Result<()> {
        for (name, value) in fields {
            let input = "element.dispatchEvent(new Event('input', { bubbles: true }))";
            let script = format!("element.value = {}, {input}", json!(value));
            self.console.with(&format!("#editor [name='{name}']"), &script)?;
        }
        self.console.click("#editor > footer .primary")
    }

    /// Submits the form for a new site.
    pub fn new_site(&mut self, name: &str, vip: IpAddr, fields: &[(&str, &str)]) -> Result<()> {
        self.console.follow("/sites", "Sites")?;
        self.console.follow("/edit/site", "New site")?;
        self.submit(&[&[("name", name), ("address", &vip.to_string())], fields].concat())
    }

    /// Waits until an error appears under a field.
    pub fn expect_error(&mut self, field: &str, text: &str) -> Result<()> {
        self.console.wait_for(&format!("[name='{field}'] + .form-error"), text)
    }

    /// Waits until the dialog contains these texts, and closes it.
    pub fn cancel(&mut self, texts: &[&str]) -> Result<()> {
        for text in texts {
            self.console.wait_for("dialog[open]", text)?;
        }
        self.console.click("dialog[open] [data-close]")
    }

    /// Leaves a form without applying it.
    pub fn abandon(&mut self) -> Result<()> {
        self.press("#editor > footer", "Cancel")?;
        self.console.with("body:not(:has(#editor))", "true").map(drop)
    }

    /// Waits until the response to a request contains a text. The response has the form `BODY:STATUS`.
    pub fn expect_response(&self, vip: IpAddr, url: &str, text: &str) -> Result<()> {
        eventually(&format!("{url} responds with {text}"), TIMEOUT, || {
            let mut curl = proxies::curl(self.lab);
            curl.args(words("-sS --insecure --connect-timeout 2 --connect-to"))
                .arg(format!("::{vip}:"));
            ensure_contains(stdout_of(curl.args(["-w", ":%{http_code}", url]))?, &[text])
        })
    }
}

/// Returns a self-signed certificate, followed by its key.
pub fn pem(host: &str) -> Result<String> {
    Ok(Certified::self_signed(host).pem_with_key())
}

/// Starts a name server that the director finds at the address of the machine's own name server.
pub fn system_name_server(lab: &Lab, records: &str) -> Result<Background> {
    let settings = std::fs::read_to_string("/etc/resolv.conf")?;
    let first = settings.lines().find_map(|line| line.strip_prefix("nameserver"));
    let address: IpAddr = first.unwrap_or("127.0.0.1").trim().parse()?;
    let netns = &lab.directors[0].netns;
    run_in(netns, &format!("ip address replace {address} dev lo"))?;
    net::dnsmasq(netns, address, records)
}

/// Pebble, an ACME server for tests, which runs on the lab's client.
pub struct Authority {
    pub directory: String,
    /// The certificate of Pebble's own server.
    pub certificate: String,
    /// The file with the root of the issued certificates.
    pub root: PathBuf,
    _processes: [Background; 2],
}

impl Authority {
    /// Starts a CA for which `host` resolves to `vip`.
    pub fn start(lab: &Lab, host: &str, vip: IpAddr) -> Result<Authority> {
        let address = lab.client_address(0)?;
        let names = net::dnsmasq(
            lab.client(),
            [127, 0, 0, 1].into(),
            &format!("--host-record={host},{vip}"),
        )?;
        let made = Certified::self_signed(&address.to_string());
        let chain = lab.write("pebble.crt", &made.pem)?;
        let settings = json!({ "pebble": {
            "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
            "certificate": chain, "privateKey": lab.write("pebble.key", made.key)?,
            "httpPort": 80, "tlsPort": 443,
        }});
        let mut pebble = command_in(lab.client(), "pebble");
        pebble
            .args(words("-dnsserver 127.0.0.1:53 -config"))
            .arg(lab.write("pebble.json", settings.to_string())?);
        let pebble = Background::start(
            pebble.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0"),
        )?;
        let root = eventually("Pebble responds", TIMEOUT, || {
            let mut curl = command_in(lab.client(), "curl");
            curl.args(["--cacert", &chain]);
            web::get(curl, &format!("https://{address}:15000/roots/0"), &[])
        })?;
        Ok(Authority {
            directory: format!("https://{address}:14000/dir"),
            certificate: made.pem,
            root: lab.write("root.pem", root)?.into(),
            _processes: [names, pebble],
        })
    }
}
