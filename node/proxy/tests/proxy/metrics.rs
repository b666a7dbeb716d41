//! Tests the metrics that traffic leaves.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::*;

#[tokio::test]
async fn requests_are_counted_by_rule_and_backend() {
    let (echo, dead) = (Echo::start("echo").await, Unreachable::reserve());
    let mut config = config([echo.spec()]);
    config.revision = 7;
    config.groups.insert("dead".into(), group([dead.spec()]));
    config.rule(|rule| (rule.path, rule.group) = (Some("/dead".into()), Some("dead".into())));
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    for path in ["/", "/", "/dead"] {
        client.get(path, &[]).await;
    }
    eventually(|| proxy.metric("request_seconds_count", "web") == 3).await;
    let text = proxy.server.metrics().render();
    for sample in [
        "config_revision 7",
        r#"open_connections{listener="web"} 1"#,
        r#"requests_total{listener="web",rule="-",class="2xx"} 2"#,
        r#"requests_total{listener="web",rule="1",class="5xx"} 1"#,
        r#"backend_responses_total{group="app",backend="echo",class="2xx"} 2"#,
        r#"backend_connections_total{group="app",backend="echo"} 1"#,
        r#"backend_failures_total{group="dead",backend="unreachable",reason="connect"} 1"#,
    ] {
        assert!(text.contains(&format!("\nholdfast_proxy_{sample}\n")), "{sample} in\n{text}");
    }
    drop(client);
    eventually(|| proxy.metric("open_connections", "web") == 0).await;

    if !holdfast_test_support::installed(&["promtool"]) {
        return;
    }
    let mut promtool = Command::new("promtool");
    let promtool = promtool.args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut promtool = promtool.spawn().expect("promtool is installed (deploy/packages.sh)");
    promtool.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn client_text_creates_no_series() {
    let echo = Echo::start("echo").await;
    let proxy = Proxy::start(config([echo.spec()]));
    let series = || proxy.server.metrics().render().lines().count();
    proxy.get("/", &[]).await;
    eventually(|| proxy.metric("requests_total", "web") == 1).await;
    let before = series();
    proxy.ask("ODD /odd HTTP/1.1\r\nHost: odd.example\r\n\r\n").await;
    proxy.ask("odd\r\n\r\n").await;
    eventually(|| proxy.metric("requests_total", "web") == 3).await;
    assert_eq!(series(), before);
}

#[tokio::test]
async fn counts_survive_updates_until_their_item_is_removed() {
    let echo = Echo::start("echo").await;
    let mut proxy = Proxy::start(config([echo.spec()]));
    proxy.get("/", &[]).await;
    eventually(|| proxy.metric("open_connections", "web") == 0).await;
    proxy.change(|config| config.http().gzip = true);
    assert_eq!(proxy.metric("requests_total", "web"), 1);
    assert_eq!(proxy.metric("backend_responses_total", "echo"), 1);

    proxy.change(|config| {
        config.listeners.clear();
        config.groups.clear();
    });
    for name in ["\"web\"", "\"echo\""] {
        eventually(|| !proxy.server.metrics().render().contains(name)).await;
    }
}
