//! Tests address lists, rate limits, body limits and error pages.

use crate::support::*;

#[tokio::test]
async fn longest_prefix_decides_and_no_spelling_evades_the_list() {
    let keys = "rule = [{ path-prefix = '/admin', allow = ['10.0.0.0/8', '10.9.9.9'], deny = ['10.9.0.0/16'] }]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    for (client, path, status) in [
        ("10.1.1.1", "/admin", 200),
        ("10.9.1.1", "/admin", 403),
        ("10.9.9.9", "/admin", 200),
        ("11.1.1.1", "/%61dmin", 403),
        ("11.1.1.1", "/a/../admin", 400),
        ("11.1.1.1", "/", 200),
    ] {
        assert_eq!(
            proxy.connect_from(client).await.get(path, &[]).await.status(),
            status,
            "{client} {path}"
        );
    }
    assert_eq!(proxy.refusals("denied"), 2);
}

#[tokio::test]
async fn rate_is_shared_by_rules_and_proxies_and_survives_changes() {
    let keys = "requests-per-minute = 1\nrule = [{ path = '/a' }, { path = '/free', requests-per-second = 0 },
        { path = '/api', requests-per-minute = 1, rate-header = 'Key' }]";
    let config = site([Echo::start("a").await.spec()], keys);
    let (mut proxy, other) = (Proxy::start(config.clone()), Proxy::start(config));
    assert_eq!(proxy.get("/", &[]).await.status(), 200);
    other.server.handle().charge(&soon(proxy.server.handle().charges()).await);
    let refusal = other.get("/", &[]).await;
    assert!((1..=60).contains(&refusal.field("retry-after").unwrap().parse::<u8>().unwrap()));
    proxy.change(|config| config.http().gzip = true);
    for (path, field, status) in [
        ("/a", "Key: 1", 429),
        ("/free", "Key: 1", 200),
        ("/api", "Key: 1", 200),
        ("/api", "Key: 1", 429),
        ("/api", "Key: 2", 200),
        ("/api", "Other: 1", 200),
        ("/api", "Key: 3\r\nKey: 1", 429),
    ] {
        assert_eq!(proxy.get(path, &[field]).await.status(), status, "{path} {field}");
    }
}

#[tokio::test]
async fn announced_length_is_refused_before_the_body() {
    let backend = Echo::start("a").await;
    let proxy = Proxy::start(site(
        [backend.spec()],
        "max-body = '4B'\nrule = [{ path = '/big', max-body = 'unlimited' }]",
    ));
    let post = async |path, rest| {
        proxy.ask(&format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {rest}")).await
    };
    let refusal = post("/", "5\r\nExpect: 100-continue\r\n\r\n").await;
    assert_eq!(
        (refusal.status(), refusal.field("connection"), backend.connections()),
        (413, Some("close"), 0)
    );
    assert_eq!(post("/", "4\r\n\r\n1234").await.echoed().text(), "1234");
    assert_eq!(post("/big", "5\r\n\r\n12345").await.echoed().text(), "12345");
}

#[tokio::test]
async fn streamed_body_is_cut_off_and_never_looks_complete() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(site([backend.spec()], &format!("max-body = '4B'\n{STREAMED}")));
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n1234\r\n")
        .await;
    let mut server = backend.accept().await;
    server.head().await;
    assert_eq!(server.chunk().await, b"1234");
    assert_eq!(client.ask("1\r\n5\r\n0\r\n\r\n").await.status(), 413);
    assert_eq!(server.rest().await, "");

    let (response, mut body) = proxy.http2().await.open("POST", "http://a/", &[], false).await;
    body.send_data("12345".into(), true).unwrap();
    assert_eq!(Http2::finish(response).await.status(), 413);
    assert_eq!(
        (proxy.refusals("body_too_large"), proxy.metric("backend_failures_total", "app")),
        (2, 0)
    );
}

#[tokio::test]
async fn error_pages_follow_their_files() {
    let keys = "error-page = '403, 502-504: sorry.html'
        rule = [{ path = '/closed', status = 403 }, { path = '/api', error-page = '503: api.json' }]";
    let proxy = Proxy::start(site([], keys));
    assert!(
        proxy.write("api.json", "{}")[0].contains("sorry.html, so errors have their usual text")
    );
    assert_eq!(proxy.get("/", &[]).await.text(), "No backend is available.\n");
    assert_eq!(proxy.write("sorry.html", "<p>"), [""; 0]);
    for (path, status, kind, text) in
        [("/", 503, "html", "<p>"), ("/closed", 403, "html", "<p>"), ("/api", 503, "json", "{}")]
    {
        let response = proxy.get(path, &[]).await;
        assert_eq!((response.status(), response.text()), (status, text));
        assert!(response.field("content-type").unwrap().contains(kind));
    }
}
