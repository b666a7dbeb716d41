//! Checks the admin API against its OpenAPI description, with schemathesis.
//!
//! schemathesis and the directors run in the lab's namespaces, which have no route to other networks. Generated
//! addresses and URLs therefore reach nothing else.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::exchange::Echo;
use holdfast_tests::proxies::{self, HTTP_PORT};
use holdfast_tests::{Lab, binary, in_netns, run};

const ECHO_PORT: u16 = 9000;
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// Services that fill as many optional fields of the responses as possible.
fn configuration(vip: &str, backend: &str) -> String {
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
    let address = lab.admin_addresses()?[0];
    let cluster = Cluster::of(&lab)?;
    let (client, vip) = (lab.text("/clients/0/netns")?, lab.text("/spare_vips/0")?);
    let backend = lab.text("/backends/0/addr")?;
    Echo::start(&lab.text("/backends/0/netns")?, SocketAddr::new(backend.parse()?, ECHO_PORT))?;
    cluster.extend_configuration(&configuration(&vip, &backend))?;
    cluster.wait_until_applied(&[])?;
    cluster.wait_until_routed(&vip)?;
    proxies::wait_until_served(&lab, &format!("https://{vip}/"))?;
    let front = SocketAddr::new(vip.parse()?, ECHO_PORT);
    let _session = in_netns(&client, || Ok(TcpStream::connect_timeout(&front, TIMEOUT)?))?;

    let added = cluster.holdfast("token add fuzzer --role admin")?;
    let token = added["token"].as_str().context("the response has no token")?;
    let mut show = lab.command_in(&client, binary("holdfast"));
    show.args(["context", "show", "--ca"]).env("HOLDFAST_TOKEN", token);
    let ca = lab.dir().join("admin-ca.pem");
    std::fs::write(&ca, run(&mut show, TIMEOUT)?.ok()?)?;

    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("openapi");
    let mut check = lab.command_in(&client, tools.join("bin/python"));
    // The environment may name an HTTP proxy.
    check.env_clear().env("PATH", std::env::var("PATH")?).env("PYTHONDONTWRITEBYTECODE", "1");
    check.env("HOLDFAST_TOKEN", token).env("REQUESTS_CA_BUNDLE", &ca).current_dir(lab.dir());
    check.arg(sources.join("check.py")).arg(format!("https://{address}")).arg(lab.file());
    let output = run(&mut check, RUN_TIMEOUT)?;
    println!("{}", output.stdout);
    ensure!(output.code == 0, "the check failed: {}", output.stderr);
    lab.wait_until_settled(&cluster.live()[0], TIMEOUT)?;
    lab.down()
}
