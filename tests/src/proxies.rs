//! Uses the proxies of a lab that was created with the option `--proxies`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cluster::{Metrics, TIMEOUT};
use crate::lab::Lab;
use crate::run::eventually;
use crate::web;

/// The port on which the lab's backends serve HTTP and WebSocket.
pub const HTTP_PORT: u16 = 8081;

/// A proxy of the lab.
#[derive(Debug, Clone)]
pub struct Proxy {
    /// The name of both the proxy and the director on its machine.
    pub name: String,
    /// The machine's network namespace.
    pub netns: String,
    /// The URL of the proxy's metrics.
    pub metrics: String,
    /// The proxy's state directory.
    pub state_dir: PathBuf,
}

impl Proxy {
    /// The PID of the process that accepts the proxy's connections.
    pub fn pid(&self) -> Result<u32> {
        Ok(std::fs::read_to_string(self.state_dir.join("pid"))?.trim().parse()?)
    }

    /// Fetches the proxy's metrics.
    pub fn metrics(&self, lab: &Lab) -> Result<Metrics> {
        Metrics::fetch(lab, &self.metrics)
    }
}

/// Reads the proxies from the lab's description.
pub fn of(lab: &Lab) -> Result<Vec<Proxy>> {
    let count = lab.json()?["proxies"].as_array().context("the lab has no proxies")?.len();
    let proxy = |index| {
        let text = |key| lab.text(&format!("/proxies/{index}/{key}"));
        Ok(Proxy {
            name: text("name")?,
            netns: text("netns")?,
            metrics: text("metrics")?,
            state_dir: text("state_dir")?.into(),
        })
    };
    (0..count).map(proxy).collect()
}

/// Builds a command that runs curl on the first client, and trusts the lab's CA.
pub fn curl(lab: &Lab) -> Result<Command> {
    let mut curl = lab.command_in(&lab.text("/clients/0/netns")?, "curl");
    curl.args(["--max-time", "20", "--cacert", &lab.text("/certificate/ca")?]);
    Ok(curl)
}

/// The TOML for an HTTPS listener on port 443 with the lab's certificate, and for its group of the same name.
/// `backends` holds the IPv4 addresses of backends.
pub fn https_listener(name: &str, vip: &str, backends: &[&str]) -> String {
    let backend = |(number, address): (u32, &&str)| {
        format!("[[group.backend]]\nname = \"b{number}\"\naddress = \"{address}:{HTTP_PORT}\"\n")
    };
    let backends: String = (1..).zip(backends).map(backend).collect();
    format!(
        "\n[[listener]]\nname = \"{name}\"\nvip = \"{vip}\"\nport = 443\nprotocol = \"https\"\n\
         certificates = [\"lab\"]\ngroup = \"{name}\"\n\n[[group]]\nname = \"{name}\"\n{backends}"
    )
}

/// Waits until a request for `url` succeeds, and returns the response's body.
pub fn wait_until_served(lab: &Lab, url: &str) -> Result<String> {
    eventually(&format!("{url} is served"), TIMEOUT, || {
        let mut curl = curl(lab)?;
        curl.args(["--connect-timeout", "3"]);
        web::get(curl, url, &[])
    })
}
