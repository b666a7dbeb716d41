//! Tests basic authentication and forward authentication.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_schema::proxy::ProxyBackend;

use crate::support::*;

/// The password `pä:ss word 0123456789`, hashed by libxcrypt and OpenSSL.
const HASHES: [&str; 6] = [
    "$2y$05$abcdefghijklmnopqrstuuMjoNMg.Uju5FtrpATznXSQhUW3u0rGi",
    "$5$saltsalt$2zRb.h6ZpnMEYF0qdBgv.Y3X.H5vuFDLqWsYnXvy07D",
    "$6$rounds=1000$Zx.9/abcdefghijk$fIzzXTVmIiu2kkhTELpfFVOuPuirLzvg6Y8VO1xHVYmMvlbaNGZqvhCUabg4P5r5/EneUb6FSVVfe0NKtmmvz/",
    "$1$abc$UgQeALMNDHNZEj8qiUPHS1",
    "$apr1$02fYUI09$WNLOjEXhv1PaUKUtUVWSM1",
    "{SHA}LORaS/Bojnv0bl9fR/vvqovB6bM=",
];

async fn log_in(proxy: &Proxy, credentials: &str) -> Message {
    proxy.get("/", &[&format!("Authorization: basic {}", STANDARD.encode(credentials))]).await
}

#[tokio::test]
async fn every_hash_accepts_only_its_user_and_password() {
    let keys =
        "basic-auth = 'staff'\nheader-variables = true\nset-request-headers = ['User: {user}']";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    let lines: Vec<_> =
        HASHES.iter().enumerate().map(|(n, hash)| format!("u{n}:{hash}:comment \r\n")).collect();
    assert_eq!(proxy.write("staff", format!("\u{feff}{}\r\n# end", lines.concat())), [""; 0]);
    for user in (0..HASHES.len()).flat_map(|n| [format!("u{n}"), format!("u{n}")]) {
        let response = log_in(&proxy, &format!("{user}:pä:ss word 0123456789")).await;
        assert_eq!(response.echoed().field("user"), Some(&*user));
        assert_eq!(log_in(&proxy, &format!("{user}:")).await.status(), 401);
    }
    let refusal = log_in(&proxy, "unknown:pä:ss word 0123456789").await;
    assert_eq!(
        refusal.field("www-authenticate"),
        Some("Basic realm=\"Restricted\", charset=\"UTF-8\"")
    );
}

#[tokio::test]
async fn headers_keep_text_that_is_not_ascii() {
    let keys = "basic-auth = 'staff'\nbasic-auth-realm = 'Büro'
        set-request-headers = ['User: {user}', 'City: Köln']";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    proxy.write("staff", format!("jörg:{}", HASHES[0]));
    let request = log_in(&proxy, "jörg:pä:ss word 0123456789").await.echoed();
    assert_eq!((request.field("user"), request.field("city")), (Some("jörg"), Some("Köln")));
    let refusal = proxy.get("/", &[]).await;
    assert!(refusal.field("www-authenticate").unwrap().contains("Büro"));
}

#[tokio::test]
async fn missing_file_and_removed_user_fail_closed() {
    let keys = "basic-auth = 'staff'\nrule = [{ path-prefix = '/open', public = true }, { path = '/a', status = 200 }]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    let status = async || log_in(&proxy, "u:pä:ss word 0123456789").await.status();
    assert_eq!(status().await, 503);
    proxy.write("staff", [b"# caf\xe9\nu:", HASHES[0].as_bytes()].concat());
    assert_eq!(status().await, 200);
    for (path, status) in [("/open", 200), ("/open/../b", 400), ("/a", 401)] {
        assert_eq!(proxy.get(path, &[]).await.status(), status);
    }
    let problems = proxy.write("staff", "\nu:hunter2");
    assert!(problems[0].contains("staff: line 2 is ignored") && !problems[0].contains("hunter"));
    assert_eq!(status().await, 401);
}

async fn guarded(server: ProxyBackend, keys: &str) -> (Proxy, Echo) {
    let backend = Echo::start("a").await;
    let common = "forward-auth = 'other'\nforward-auth-path = '/check'\nforward-auth-headers = ['Remote-User', 'Remote-Groups']";
    let mut config = site([backend.spec()], &format!("{common}\n{keys}"));
    config.groups.insert("other".into(), group([server]));
    (Proxy::start(config), backend)
}

#[tokio::test]
async fn approval_passes_the_body_the_identity_and_the_cookies() {
    let auth = Scripted::start().await;
    let (proxy, _) =
        guarded(auth.spec(), "rule = [{ path = '/open', public = true }, { rewrite = '/v2' }]")
            .await;
    let forged = "Remote_User: forged\r\nRemote-Groups: forged\r\nX-Forwarded-Uri: /forged\r\nConnection: remote-user";
    let mut client = proxy.connect().await;
    client.send(format!("POST /a?b HTTP/1.1\r\nHost: h\r\nCookie: s=1\r\n{forged}\r\nContent-Length: 2\r\n\r\nhi")).await;
    let mut server = auth.accept().await;
    let check = server.head().await;
    assert_eq!((check.line.as_str(), check.field("content-length")), ("GET /check HTTP/1.1", None));
    let described = ["cookie", "x-forwarded-method", "x-forwarded-uri", "x-original-url"]
        .map(|name| check.field(name).unwrap());
    assert_eq!(described, ["s=1", "POST", "/a?b", "http://h/a?b"]);
    server.respond(&["Remote-User: alice", "Set-Cookie: s0=2", "Set-Cookie: s1=3"], "OK").await;
    let response = client.message().await;
    assert_eq!(response.all("set-cookie"), ["s0=2", "s1=3"]);
    assert_eq!(
        (response.echoed().field("remote-user"), response.echoed().text()),
        (Some("alice"), "hi")
    );
    for request in [check, response.echoed(), proxy.get("/open", &[forged]).await.echoed()] {
        assert!(!format!("{request:?}").contains("forged"), "{request:?}");
    }
    client.send_get("/", &["Connection: upgrade", "Upgrade: websocket"]).await;
    assert_eq!(server.head().await.field("upgrade"), None);
}

#[tokio::test]
async fn request_without_approval_reaches_no_backend() {
    let auth = Scripted::start().await;
    let (proxy, backend) = guarded(
        auth.spec(),
        "forward-auth-login = '/start?rd={url}'\nrule = [{ path = '/start', public = true }]",
    )
    .await;
    for (answer, status, location) in [
        ("303 See Other\r\nLocation: /portal", 303, Some("/portal")),
        ("401 Unauthorized", 302, Some("/start?rd=http%3A%2F%2Fexample.com%2F%3Fa%26b")),
        ("403 Forbidden", 403, None),
        ("500 Error", 503, None),
        ("garbage", 503, None),
    ] {
        let mut client = proxy.connect().await;
        client.send_get("/?a&b", &[]).await;
        let mut server = auth.accept().await;
        server.head().await;
        server.send(format!("HTTP/1.0 {answer}\r\nContent-Length: 2\r\n\r\nno")).await;
        let response = client.message().await;
        assert_eq!((response.status(), response.field("location")), (status, location));
    }
    assert_eq!(proxy.get("/open/%2e./a", &[]).await.status(), 400);
    assert_eq!(backend.connections(), 0);
    let absent = Unreachable::reserve();
    assert_eq!(guarded(absent.spec(), "").await.0.get("/", &[]).await.status(), 503);
}

#[tokio::test]
async fn hanging_server_is_counted_as_failed_and_another_is_tried() {
    let (hanging, working) = (Scripted::start().await, Echo::start("auth").await);
    let (mut proxy, _) = guarded(hanging.spec(), "scheduler = 'first'").await;
    proxy.change(|config| config.groups.get_mut("other").unwrap().backends.push(working.spec()));
    assert_eq!(proxy.get("/", &[]).await.backend(), "a");
    assert_eq!((working.requests(), proxy.metric("backend_failures_total", "timeout")), (1, 1));
}

#[tokio::test]
async fn path_with_host_or_dot_segment_is_not_submitted() {
    let auth = Echo::start("auth").await;
    let (proxy, _) = guarded(auth.spec(), "").await;
    for path in
        ["//admin/", "/\\admin/", "/%2Fadmin/", "/./admin", "/a/%2e", "/a\\admin", "/;a/admin"]
    {
        assert_eq!(proxy.get(path, &[]).await.status(), 400, "{path}");
    }
    assert_eq!(auth.requests(), 0);
    for path in ["/", "/.well-known/a", "/group%2Fproject", "/fetch/http://a/", "/;jsessionid=1"] {
        assert_eq!(proxy.get(path, &[]).await.status(), 200, "{path}");
    }
}

#[tokio::test]
async fn rule_edits_apply_after_the_approval() {
    let rules = "set-request-headers = ['Remote-User: nobody']
        rule = [{ path = '/vendor', remove-request-headers = ['Remote-User'] }, { path = '/fixed', set-request-headers = ['Remote-User: fixed'] }]";
    let (proxy, _) = guarded(Echo::start("auth").await.spec(), rules).await;
    for (path, expected) in [("/", Some("alice")), ("/vendor", None), ("/fixed", Some("fixed"))] {
        assert_eq!(
            proxy.get(path, &["Reply-Remote-User: alice"]).await.echoed().field("remote-user"),
            expected
        );
    }
}

#[tokio::test]
async fn salt_may_have_any_printable_character() {
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], "basic-auth = 'staff'"));
    for hash in [
        "$5$my_salt$J4BVsppQT20n0CKeNO9ReMqPX.VLaYV35pcP5SHolz7",
        "$6$a-b+c$ELRCoZYeNI/SKni4jVUi/12vcDYFl8j8dnkEqWHMVbJCCzs/Dp33jIFDgkELf2NHYL8G0k0bVYq.Sw26nR9Xy0",
    ] {
        proxy.write("staff", format!("u:{hash}"));
        assert_eq!(
            [log_in(&proxy, "u:example").await.status(), log_in(&proxy, "u:other").await.status()],
            [200, 401]
        );
    }
}
