//! Sends requests with curl, h2load and etcdctl. etcd and etcdctl serve as a gRPC server and client.

use std::process::Command;

use holdfast_tests::http::field;
use holdfast_tests::prelude::*;
use holdfast_tests::proxies::{curl, https_listener, wait_until_served};

/// The port of a listener that passes plain HTTP to the backends.
pub const PLAIN_PORT: u16 = 8000;
const ETCD_PORT: u16 = 2379;

/// The hosts of the HTTPS listeners for IPv4 and IPv6, as they are written in URLs.
fn hosts(lab: &Lab) -> [String; 2] {
    [lab.spare_vips[0].to_string(), format!("[{}]", lab.spare_vips6[0])]
}

pub fn configuration(lab: &Lab) -> String {
    let (vip, vip6) = (lab.spare_vips[0], lab.spare_vips6[0]);
    let (b1, b2) = (lab.backends[0].addr, lab.backends[1].addr);
    let site = https_listener("site", vip, &[b1, b2]);
    format!(
        r#"{site}
[[listener]]
name = "site6"
vip = "{vip6}"
port = 443
protocol = "https"
certificates = ["lab"]
group = "site"

[[listener]]
name = "to-https"
vip = "{vip}"
port = 80
protocol = "http"
redirect = "https"

[[listener]]
name = "plain"
vip = "{vip}"
port = {PLAIN_PORT}
protocol = "http"
group = "site"

[[listener]]
name = "etcd"
vip = "{vip}"
port = {ETCD_PORT}
protocol = "https"
certificates = ["lab"]
group = "etcd"

[[group]]
name = "etcd"
backend-protocol = "http2"
backend = [{{ name = "b1", address = "{b1}:{ETCD_PORT}" }}]
"#
    )
}

pub fn start_etcd(lab: &Lab) -> Result<Background> {
    let url = format!("http://{}:{ETCD_PORT}", lab.backends[0].addr);
    let mut etcd = command_in(lab.backend(), "etcd");
    etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--data-dir"]);
    Background::start(etcd.arg(lab.dir().join("etcd")))
}

pub fn ensure_proxies_are_unprivileged(lab: &Lab) -> Result<()> {
    for proxy in &lab.proxies {
        let status = std::fs::read_to_string(format!("/proc/{}/status", proxy.pid()?))?;
        let users = status.lines().find(|line| line.starts_with("Uid:")).context("no Uid")?;
        ensure!(users.split('\t').all(|id| id != "0"), "{status}");
        ensure!(status.contains("CapEff:\t0000000000000000"), "{status}");
    }
    Ok(())
}

pub fn curl_is_named_in_forwarded_headers(lab: &Lab) -> Result<()> {
    for host in hosts(lab) {
        let url = format!("https://{host}/");
        wait_until_served(lab, &url)?;
        for (option, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
            let mut curl = curl(lab);
            curl.args(["-sSf", option, &url]);
            curl.args(["-w", "local: %{local_ip}\nversion: %{http_version}\n"]);
            curl.args(["-H", "X-Forwarded-For: 192.0.2.1", "-H", "X-Forwarded-Proto: http"]);
            let page = stdout_of(&mut curl)?;
            ensure!(field(&page, "version")? == version, "{page}");
            ensure!(field(&page, "x-forwarded-for")? == field(&page, "local")?, "{page}");
            ensure!(field(&page, "x-forwarded-proto")? == "https", "{page}");
            ensure!(field(&page, "x-forwarded-host")? == host, "{page}");
            ensure!(!page.contains("192.0.2.1"), "{page}");
        }
    }
    Ok(())
}

/// curl follows the redirect to HTTPS and repeats its POST there. With HTTP/1.1, it sends `Expect: 100-continue`.
pub fn curl_uploads_and_downloads(lab: &Lab) -> Result<()> {
    let [host, _] = hosts(lab);
    let (file, sent) =
        (lab.dir().join("upload"), Vec::from_iter((0..300_000).map(|n| n.to_string())));
    std::fs::write(&file, sent.join("\n"))?;
    for option in ["--http1.1", "--http2"] {
        let mut curl = curl(lab);
        curl.args(["-sSfL", option, &format!("http://{host}/echo")]);
        let echo = stdout_of(curl.arg("--data-binary").arg(format!("@{}", file.display())))?;
        ensure!(echo.lines().eq(&sent), "{option}: the echo of {} bytes differs", echo.len());
    }
    Ok(())
}

pub fn h2load_has_no_failed_request(lab: &Lab) -> Result<()> {
    let [host, host6] = hosts(lab);
    for (host, option, protocol) in [(host, "-m10", "h2"), (host6, "--h1", "http/1.1")] {
        let mut h2load = command_in(lab.client(), "h2load");
        // h2load would send an IPv6 address as the host without brackets, which is invalid.
        h2load.args(["-H", ":authority: lab.test"]);
        h2load.args(["-n3000", "-c30", option, &format!("https://{host}/")]);
        let output = run(&mut h2load, 2 * TIMEOUT)?.ok()?;
        ensure!(field(&output, "Application protocol")? == protocol, "{output}");
        ensure!(field(&output, "requests")?.contains(" 3000 succeeded, 0 failed"), "{output}");
        ensure!(field(&output, "status codes")?.starts_with("3000 2xx"), "{output}");
    }
    let requests = proxies::values(lab, "holdfast_proxy_requests_total", &[])?;
    ensure!(requests.iter().all(|count| *count >= 100.0), "the proxies served {requests:?}");
    Ok(())
}

/// Covers unary calls, an error status in trailers, and a bidirectional stream.
pub fn etcdctl_calls_etcd_over_grpc(lab: &Lab) -> Result<()> {
    let etcdctl = |args: &[&str]| -> Result<Command> {
        let mut command = command_in(lab.client(), "etcdctl");
        command.arg(format!("--endpoints=https://{}:{ETCD_PORT}", lab.spare_vips[0]));
        command.arg("--cacert").arg(&lab.certificate().ca).args(args);
        Ok(command)
    };
    let call = |args: &[&str]| run(&mut etcdctl(args)?, TIMEOUT);
    eventually("etcd accepts a key", TIMEOUT, || call(&["put", "key", "first"])?.ok())?;
    assert_eq!(call(&["get", "key"])?.ok()?, "key\nfirst\n");
    let refused = call(&["get", "key", "--rev", "1000000"])?;
    ensure!(refused.stderr.contains("required revision is a future revision"), "{refused:?}");

    let mut watch = Background::start(&mut etcdctl(&["watch", "key", "--rev", "1"])?)?;
    watch.wait_for_line(TIMEOUT, |line| (line == "first").then_some(()))?;
    call(&["put", "key", "second"])?.ok()?;
    watch.wait_for_line(TIMEOUT, |line| (line == "second").then_some(()))
}
