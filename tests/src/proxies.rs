//! Uses the proxies of a lab that was created with the option `--proxies`.

use std::net::IpAddr;
use std::process::Command;

use crate::prelude::*;

pub use holdfast_chaos::HTTP_PORT;

/// The value of [`Metrics::sum`] on each proxy.
pub fn values(lab: &Lab, name: &str, labels: &[&str]) -> Result<Vec<f64>> {
    lab.proxies
        .iter()
        .map(|p| Metrics::fetch(lab.router(), &p.metrics)?.sum(name, labels))
        .collect()
}

/// Builds a command that runs curl on the first client, and trusts the lab's CA.
pub fn curl(lab: &Lab) -> Command {
    let mut curl = command_in(lab.client(), "curl");
    curl.args(["--max-time", "20", "--cacert"]).arg(&lab.certificate().ca);
    curl
}

/// The TOML for an HTTPS listener on port 443 with the lab's certificate, and for its group of the same name.
/// `backends` holds the IPv4 addresses of backends.
pub fn https_listener(name: &str, vip: IpAddr, backends: &[IpAddr]) -> String {
    let backend = |(number, address): (u32, &IpAddr)| {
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
        let mut curl = curl(lab);
        curl.args(["--connect-timeout", "3"]);
        web::get(curl, url, &[])
    })
}
