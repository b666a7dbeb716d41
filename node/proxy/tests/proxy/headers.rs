//! Tests the PROXY header, and the fields that the proxy sets, removes and joins.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::*;

#[tokio::test]
async fn client_cannot_forge_address_scheme_or_host() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let forged = [
        "X-Forwarded-For: forged",
        "x-forwarded-for: forged",
        "X_Forwarded_For: forged",
        "X-Forwarded-Proto: forged",
        "X-Forwarded-Host: forged",
        "X-Forwarded-Port: forged",
        "Forwarded: for=forged",
        "X-Real-IP: forged",
        "Proxy: forged",
        "Connection: X-Forwarded-For, X-Forwarded-Proto, X-Forwarded-Host, Host",
    ];
    let response = proxy.get("/", &forged).await;
    assert!(!response.text().contains("forged"), "{}", response.text());
    let seen = response.echoed();
    assert_eq!(seen.field("x-forwarded-for"), Some("198.51.100.7"));
    assert_eq!(seen.field("x-forwarded-proto"), Some("http"));
    assert_eq!(seen.field("x-forwarded-host"), Some("example.com"));
    assert_eq!(seen.field("host"), Some("example.com"));
}

#[tokio::test]
async fn hop_by_hop_headers_are_removed() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let fields = [
        "Connection: upgrade, private",
        "Private: 1",
        "Upgrade: h2c",
        "HTTP2-Settings: AA",
        "Keep-Alive: 1",
        "Public: 1",
        "Reply-Connection: secret",
        "Reply-Secret: 1",
    ];
    let response = proxy.get("/", &fields).await;
    assert_eq!((response.field("connection"), response.field("secret")), (None, None));
    let seen = response.echoed();
    for name in ["connection", "private", "upgrade", "http2-settings", "keep-alive"] {
        assert_eq!(seen.field(name), None);
    }
    assert_eq!(seen.field("public"), Some("1"));
}

#[tokio::test]
async fn rule_header_edits_apply_after_listener_edits() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.http().set_request_headers = vec!["A: listener".into(), "B: listener".into()];
    config.http().remove_request_headers = vec!["C".into()];
    config.http().set_response_headers =
        vec!["Link: 1".into(), "Link: 2".into(), "D: listener".into()];
    config.rule(|rule| {
        rule.path = Some("/rule".into());
        rule.set_request_headers = vec!["B: rule".into(), "Host: inner".into()];
        rule.remove_response_headers = vec!["D".into()];
    });
    config.rule(|rule| (rule.path, rule.status) = (Some("/fixed".into()), Some(204)));
    let proxy = Proxy::start(config);
    let response =
        proxy.get("/rule", &["A: client", "C: client", "Connection: A", "Reply-Link: 0"]).await;
    assert_eq!((response.all("link"), response.field("d")), (vec!["1", "2"], None));
    let seen = response.echoed();
    assert_eq!(
        ["a", "b", "c"].map(|name| seen.field(name)),
        [Some("listener"), Some("rule"), None]
    );
    assert_eq!(
        (seen.field("host"), seen.field("x-forwarded-host")),
        (Some("inner"), Some("example.com"))
    );
    assert_eq!(proxy.get("/", &[]).await.field("d"), Some("listener"));
    assert_eq!(proxy.get("/fixed", &[]).await.field("d"), Some("listener"));
}

#[tokio::test]
async fn edits_cover_other_spellings_and_trailers() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.http().remove_request_headers = vec!["X-User".into()];
    config.http().set_request_headers = vec!["X-Tier: public".into()];
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nX_User: forged\r\nX.Tier: forged\r\nTrailer: x-user, sum\r\n").await;
    client
        .send("Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\nX-User: forged\r\nsum: 1\r\n\r\n")
        .await;
    let seen = backend.accept().await.message().await;
    assert!(!format!("{seen:?}").contains("forged"), "{seen:?}");
    assert_eq!((seen.field("x-tier"), seen.trailers.len()), (Some("public"), 1));
}

#[tokio::test]
async fn split_http2_cookies_are_joined() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let response =
        proxy.http2().await.get("http://a/", &[("cookie", "a=1"), ("cookie", "b=2")]).await;
    assert_eq!(response.echoed().all("cookie"), ["a=1; b=2"]);
}

#[tokio::test]
async fn connection_from_outside_the_lips_is_closed() {
    let mut proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    proxy.change(|config| config.lips = vec!["127.0.0.2/32".parse().unwrap()]);
    let mut stream = TcpStream::connect(proxy.address).await.unwrap();
    let header = proxy_header((CLIENT, 1).into(), (VIP, 80).into());
    let _ = stream.write_all(&[&header[..], b"GET / HTTP/1.0\r\n\r\n"].concat()).await;
    assert_eq!(Wire::new(stream).rest().await, "");
    assert_eq!(proxy.refusals("not_from_lip"), 1);
}

#[tokio::test]
async fn connection_without_a_usable_proxy_header_is_closed() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut local = proxy_header((CLIENT, 1).into(), (VIP, 80).into());
    local[12] = 0x20;
    let unknown = proxy_header((CLIENT, 1).into(), (VIP, 81).into());
    for header in [&b""[..], b"PROXY TCP4 198.51.100.7 203.0.113.10 1 80\r\n", &local, &unknown] {
        let mut client = Wire::new(TcpStream::connect(proxy.address).await.unwrap());
        client.send([header, b"GET / HTTP/1.0\r\n\r\n"].concat()).await;
        assert_eq!(client.rest().await, "");
    }
    assert_eq!((proxy.refusals("proxy_header"), proxy.refusals("unknown_listener")), (3, 1));
}

#[tokio::test]
async fn ipv6_proxy_header_may_arrive_in_fragments() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.web().vip = "2001:db8::10".parse().unwrap();
    let proxy = Proxy::start(config);
    let stream = TcpStream::connect(proxy.address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut client = Wire::new(stream);
    eventually(|| proxy.server.load().connections == 1).await;
    for byte in
        proxy_header("[2001:db8::7]:1".parse().unwrap(), "[2001:db8::10]:80".parse().unwrap())
    {
        client.send([byte]).await;
    }
    assert_eq!(client.get("/", &[]).await.echoed().field("x-forwarded-for"), Some("2001:db8::7"));
}

#[tokio::test]
async fn header_names_keep_their_case_on_request() {
    for (keys, to_backend, to_client) in [
        ("keep-header-case = true", ["SOAPAction: a", "X-Forwarded-For: "], "X-aPI-key: b"),
        ("", ["soapaction: a", "x-forwarded-for: "], "x-api-key: b"),
    ] {
        let backend = Scripted::start().await;
        let proxy = Proxy::start(site([backend.spec()], keys));
        let mut client = proxy.connect().await;
        client.send_get("/", &["SOAPAction: a", "Connection: close"]).await;
        let mut server = backend.accept().await;
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.extend(server.bytes(1).await);
        }
        let request = String::from_utf8(request).unwrap();
        assert!(to_backend.iter().all(|field| request.contains(field)), "{request}");
        server.respond(&["X-aPI-key: b"], "").await;
        assert!(client.rest().await.contains(to_client), "{keys}");
    }
}

#[tokio::test]
async fn strict_header_names_drop_other_spellings() {
    for (keys, passed) in [("strict-header-names = true", None), ("", Some("1"))] {
        let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
        let request = proxy.get("/", &["X_Role: 1", "X.Role: 1", "X-Role2: 1"]).await.echoed();
        assert_eq!(
            ["x_role", "x.role", "x-role2"].map(|name| request.field(name)),
            [passed, passed, Some("1")]
        );
    }
}

#[tokio::test]
async fn host_variable_is_in_lower_case() {
    let proxy =
        Proxy::start(site([Echo::start("a").await.spec()], "rule = [{ rewrite = '/{host}' }]"));
    assert_eq!(
        proxy.get("/a", &["Host: Shop.Test"]).await.echoed().line,
        "GET /shop.test/a HTTP/1.1"
    );
}
