//! Tests that a forwarded client address is accepted only from trusted proxies.

use std::collections::BTreeSet;

use crate::support::*;

async fn behind_cdn(keys: &str) -> Proxy {
    let backends = [Echo::start("a").await.spec(), Echo::start("b").await.spec()];
    Proxy::start(site(backends, &format!("trusted-proxies = ['198.51.100.0/24']\n{keys}")))
}

#[tokio::test]
async fn client_is_the_last_untrusted_address() {
    let proxy = behind_cdn("").await;
    let mut cdn = proxy.connect().await;
    for (list, client) in [
        ("10.6.6.6, 10.0.0.1, 198.51.100.9", "10.0.0.1"),
        ("10.6.6.6\r\nX-Forwarded-For: 10.0.0.2:4711", "10.0.0.2"),
        ("é\",[2001:db8::1]:80", "2001:db8::1"),
        ("::ffff:10.0.0.3", "10.0.0.3"),
        ("10.6.6.6, unknown", "198.51.100.7"),
    ] {
        let request = cdn
            .get("/", &[&format!("X-Forwarded-For: {list}"), "X-Forwarded-Proto: https"])
            .await
            .echoed();
        assert_eq!(
            (request.field("x-forwarded-for"), request.field("x-forwarded-proto")),
            (Some(client), Some("https"))
        );
    }
}

#[tokio::test]
async fn other_peers_and_other_headers_cannot_name_the_client() {
    for (name, value) in [
        ("X-Forwarded-For", "10.0.0.1"),
        ("CF-Connecting-IP", "10.0.0.1"),
        ("Forwarded", "for=10.6.6.6, by=a;For=\"10.0.0.1:1\""),
    ] {
        let proxy = behind_cdn(&format!("trusted-header = '{name}'")).await;
        let fields =
            ["X-Forwarded-For: 10.6.6.6", "X-Forwarded-Proto: https", &format!("{name}: {value}")];
        assert_eq!(
            proxy.get("/", &fields).await.echoed().field("x-forwarded-for"),
            Some("10.0.0.1")
        );
        let direct = proxy.connect_from("192.0.2.99").await.get("/", &fields).await;
        assert_eq!(direct.echoed().field("x-forwarded-proto"), Some("http"));
        assert!(!direct.text().contains("10."), "{}", direct.text());
    }
}

#[tokio::test]
async fn lists_limits_and_hashes_use_the_real_client() {
    let proxy = behind_cdn("allow = ['10.0.0.0/8']\nrequests-per-minute = 1\nrequest-burst = 2\nscheduler = 'source-hash'").await;
    let mut backends = BTreeSet::new();
    for number in 0..40 {
        let field = format!("X-Forwarded-For: 10.0.0.{number}");
        let backend = proxy.get("/", &[&field]).await.backend();
        assert_eq!(proxy.get("/", &[&field]).await.backend(), backend);
        assert_eq!(proxy.get("/", &[&field]).await.status(), 429);
        backends.insert(backend);
    }
    assert_eq!(backends.len(), 2);
    assert_eq!(proxy.get("/", &["X-Forwarded-For: 11.0.0.1"]).await.status(), 403);
}

#[tokio::test]
async fn proxy_header_is_required_from_trusted_peers_and_refused_from_others() {
    let proxy = behind_cdn("trusted-header = 'PROXY'").await;
    let binary =
        proxy_header("[2001:db8::1]:1".parse().unwrap(), "[2001:db8::2]:2".parse().unwrap());
    for (header, client) in [
        (&b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n"[..], "10.0.0.1"),
        (&binary, "2001:db8::1"),
        (b"PROXY UNKNOWN\r\n", "198.51.100.7"),
    ] {
        let mut cdn = proxy.connect().await;
        for byte in header {
            cdn.send([*byte]).await;
        }
        assert_eq!(
            cdn.get("/", &["X-Forwarded-For: 10.6.6.6"]).await.echoed().field("x-forwarded-for"),
            Some(client)
        );
        let mut direct = proxy.connect_from("192.0.2.99").await;
        direct.send(header).await;
        assert_eq!(direct.get("/", &[]).await.status(), 400);
    }
    let mut cdn = proxy.connect().await;
    cdn.send_get("/", &[]).await;
    assert_eq!((cdn.rest().await.as_str(), proxy.refusals("proxy_header")), ("", 1));
}

#[tokio::test]
async fn quoted_text_in_forwarded_is_opaque() {
    let proxy = behind_cdn("trusted-header = 'Forwarded'").await;
    for value in [
        r#"for=10.0.0.1;host="a,for=10.6.6.6";proto=http"#,
        r#"host="a;for=10.6.6.6;proto=https";for=10.0.0.1"#,
        r#"for=10.0.0.1;host="a\",for=10.6.6.6;b=\"""#,
        r#"for=10.0.0.1;host="a,for=10.6.6.6;\\""#,
        r#"for=10.6.6.6;host="open, for="10.0.0.1:80""#,
        r#"for=10.0.0.1;host="é", for=198.51.100.9;by="a,b""#,
    ] {
        let request = proxy.get("/", &[&format!("Forwarded: {value}")]).await.echoed();
        let seen =
            ["x-forwarded-for", "x-forwarded-proto"].map(|name| request.field(name).unwrap());
        assert_eq!(seen, ["10.0.0.1", "http"], "{value}");
    }
}

#[tokio::test]
async fn conditions_see_only_the_items_of_trusted_proxies() {
    let keys = "set-request-headers = ['X-Forwarded-Proto: https']\nrule = [
        { header = 'X-Forwarded-For ~ 10.6', status = 201 },
        { header = 'X-Forwarded-Proto: https', status = 202 },
        { header = 'X-Forwarded-Port: 1', status = 203 },
    ]";
    let proxy = behind_cdn(keys).await;
    for (fields, status) in [
        ("X-Forwarded-For: 10.0.0.1, 10.6.6.6, 198.51.100.9", 201),
        ("X-Forwarded-For: 10.6.6.6, 10.0.0.1", 200),
        ("X-Forwarded-Proto: https", 202),
        ("X-Forwarded-Proto: https\r\nX-Forwarded-Proto: http", 200),
        ("X-Forwarded-Port: 1", 203),
    ] {
        assert_eq!(proxy.get("/", &[fields]).await.status(), status, "{fields}");
        assert_eq!(proxy.connect_from("192.0.2.99").await.get("/", &[fields]).await.status(), 200);
    }
    assert_eq!(
        proxy.get("/", &["X-Forwarded-Port: 2"]).await.echoed().field("x-forwarded-port"),
        None
    );
}
