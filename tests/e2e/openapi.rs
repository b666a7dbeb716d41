//! Checks the admin API against its OpenAPI description, with schemathesis.
//!
//! schemathesis and the directors run in the lab's namespaces, which have no route to other networks. Generated
//! addresses and URLs therefore reach nothing else.
//!
//! `make test-openapi` installs schemathesis from PyPI. Routes that would destroy the lab receive only requests that
//! must be refused.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::proxies::HTTP_PORT;

const ECHO_PORT: u16 = 9000;
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// Returns a configuration that makes the API's responses include as many optional fields as possible.
fn configuration(vip: IpAddr, backend: IpAddr) -> String {
    format!(
        r#"
[[listener]]
name = "stream"
vip = "{vip}"
ports = [{ECHO_PORT}, "9100-9110"]
group = "stream"
persistence = "5m"
replicate-after = "never"
deny = ["192.0.2.0/24"]
max-connections = 1000

[[listener]]
name = "site"
vip = "{vip}"
port = 443
protocol = "https"
certificates = ["lab"]
rule = [{{ path = "/old", redirect = "/" }}, {{ split = [{{ group = "site" }}] }}]

[[group]]
name = "stream"
health = {{ type = "tcp", rise = 1, steps = [{{ send = "a", expect = "a" }}] }}
backend = [{{ name = "b1", address = "{backend}", health = {{ interval = "1s", port = {ECHO_PORT} }} }}]

[[group]]
name = "site"
health = {{ type = "http", rise = 1, status = ["200-299", 404] }}
backend = [{{ name = "b1", address = "{backend}:{HTTP_PORT}" }}]
discovery = [{{ name = "listed", type = "file", file = "missing.txt" }}]
"#
    )
}

#[test]
#[ignore = "needs schemathesis; run `make test-openapi`"]
fn responses_conform_to_openapi_description() -> Result<()> {
    let tools = std::env::var_os("HOLDFAST_SCHEMATHESIS").map(PathBuf::from);
    let tools =
        tools.context("set HOLDFAST_SCHEMATHESIS to the output of tests/openapi/install.sh")?;
    let lab = Lab::up_with(2, 1, 1, &["--proxies"])?;
    let address = SocketAddr::new(lab.directors[0].addr, holdfast_chaos::ADMIN_PORT);
    let cluster = Cluster::of(&lab);
    let (client, vip) = (lab.client(), lab.spare_vips[0]);
    let backend = lab.backends[0].addr;
    lab.echo(0, ECHO_PORT)?;
    cluster.extend_configuration(&configuration(vip, backend))?;
    cluster.wait_until_served()?;
    proxies::wait_until_served(&lab, &format!("https://{vip}/"))?;
    let _session = net::connect(client, lab.front(ECHO_PORT), TIMEOUT)?;

    let token = &lab.directors[0].token("token add fuzzer --role admin")?;
    let mut show = command_in(client, binary("holdfast"));
    show.args(["context", "show", "--ca"]).env("HOLDFAST_TOKEN", token);
    let ca = lab.dir().join("admin-ca.pem");
    std::fs::write(&ca, stdout_of(&mut show)?)?;

    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("openapi");
    let mut check = command_in(client, tools.join("bin/python"));
    // Clear the environment, because it may configure an HTTP proxy.
    check.env_clear().env("PATH", std::env::var("PATH")?).env("PYTHONDONTWRITEBYTECODE", "1");
    check.env("HOLDFAST_TOKEN", token).env("REQUESTS_CA_BUNDLE", &ca).current_dir(lab.dir());
    check.arg(sources.join("check.py")).arg(format!("https://{address}")).arg(lab.file());
    let output = run(&mut check, RUN_TIMEOUT)?;
    println!("{}", output.stdout);
    ensure!(output.code == 0, "the check failed: {}", output.stderr);
    cluster.live()[0].wait_until_settled(TIMEOUT)?;
    lab.down()
}
