//! Tests how listeners and rules select an action.

use holdfast_schema::config::{ListenerProtocol, ListenerSpec, NumberSet, RuleSpec};

use crate::support::*;

/// Makes a rule answer with `text`.
fn reply(rule: &mut RuleSpec, text: &str) {
    (rule.status, rule.body) = (Some(200), Some(text.into()));
}

#[tokio::test]
async fn path_start_matches_within_segment() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.rule(|rule| (rule.path_start, rule.status) = (Some("/admin".into()), Some(403)));
    let proxy = Proxy::start(config);
    for (path, status) in [("/admin", 403), ("/%61dmin.php", 403), ("//admins", 400), ("/adm", 200)]
    {
        assert_eq!(proxy.get(path, &[]).await.status(), status, "{path}");
    }
}

#[tokio::test]
async fn first_rule_that_matches_host_and_path_decides() {
    let mut config = config([]);
    for (name, host, path, prefix) in [
        ("exact", Some("a.example.com"), Some("/x"), None),
        ("wildcard", Some("*.example.com"), None, None),
        ("api", None, None, Some("/api/")),
        ("accent", None, Some("/é"), None),
        ("rest", None, None, Some("/")),
    ] {
        config.rule(|rule| {
            rule.hosts = host.into_iter().map(String::from).collect();
            (rule.path, rule.path_prefix) = (path.map(String::from), prefix.map(String::from));
            reply(rule, name);
        });
    }
    let proxy = Proxy::start(config);
    for (host, path, expected) in [
        ("a.example.com", "/x?q", "exact"),
        ("A.Example.COM.:8080", "/x", "exact"),
        ("a.example.com", "/x/", "wildcard"),
        ("a.b.example.com", "/api", "wildcard"),
        ("example.com", "/api", "api"),
        ("badexample.com", "/api/v1", "api"),
        ("example.com", "/apiary", "rest"),
        ("example.com", "/API", "rest"),
        ("example.com", "/%C3%a9", "accent"),
    ] {
        assert_eq!(
            proxy.get(path, &[&format!("Host: {host}")]).await.text(),
            expected,
            "{host}{path}"
        );
    }
    eventually(|| proxy.metric("requests_total", "3") == 2).await;
}

#[tokio::test]
async fn unusual_paths_neither_evade_rules_nor_change() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.rule(|rule| (rule.path_prefix, rule.status) = (Some("/admin".into()), Some(403)));
    let proxy = Proxy::start(config);
    for path in ["/admin", "/%61dmin/x", "/admin//x", "/admin/a%2Fb", "/admin/x/../y"] {
        assert_eq!(proxy.get(path, &[]).await.status(), 403, "{path}");
    }
    for path in [
        "//admin",
        "/./admin",
        "/x/../admin",
        "/x/%2e%2E/admin",
        "/x%2F..%2Fadmin",
        "/admin%2Fx",
        "/admin/../x",
        "/admin;x",
        "/x/..;/admin",
        "/x\\..\\admin",
        "/x%5c..%5cadmin",
        "//x/admin",
        "/\\x/admin",
        "/a%5cb\\..\\admin",
        &format!("/a/%2f;%2e./{}", "a/".repeat(2000)),
    ] {
        assert_eq!(proxy.get(path, &[]).await.status(), 400, "{path}");
    }
    for path in
        ["/a//b", "/a/b/../c", "/group%2Fproject", "/%7Euser/%zz;v=1?a=../admin", "/%252Fadmin"]
    {
        assert_eq!(proxy.get(path, &[]).await.echoed().line, format!("GET {path} HTTP/1.1"));
    }
}

#[tokio::test]
async fn https_redirect_uses_the_port_of_the_vip() {
    let mut config = config([]);
    config.http().redirect = Some("https".into());
    let mut proxy = Proxy::start(config);
    let response = proxy.get("/a%20b?c", &["Host: example.com:80"]).await;
    assert_eq!(
        (response.status(), response.field("location")),
        (301, Some("https://example.com/a%20b?c"))
    );
    proxy.change(|config| {
        let mut secure = ListenerSpec::new("secure", VIP, 8443, ListenerProtocol::Https, "app");
        secure.options.http.certificates = vec!["site".into()];
        config.certificates.insert("site".into(), Ca::generate("ca").issue(&["example.com"]));
        config.listeners.push(secure);
    });
    let response =
        proxy.ask("POST /x HTTP/1.1\r\nHost: example.com\r\nContent-Length: 1\r\n\r\nx").await;
    assert_eq!(
        (response.status(), response.field("location")),
        (308, Some("https://example.com:8443/x"))
    );
}

#[tokio::test]
async fn redirect_template_treats_client_text_as_text() {
    let mut config = config([]);
    config
        .rule(|rule| (rule.hosts, rule.redirect) = (vec!["local".into()], Some("{path}/".into())));
    config.rule(|rule| {
        (rule.redirect, rule.status) =
            (Some("https://www.{host}/v2{path}{query}".into()), Some(302))
    });
    let proxy = Proxy::start(config);
    let response = proxy.get("/{host}?{path}", &[]).await;
    assert_eq!(
        (response.status(), response.field("location")),
        (302, Some("https://www.example.com/v2/{host}?{path}"))
    );
    assert_eq!(
        proxy.get("//other.test", &["Host: local"]).await.field("location"),
        Some("/other.test/")
    );
}

#[tokio::test]
async fn fixed_response_has_no_body_for_head() {
    let mut config = config([]);
    config.rule(|rule| {
        (rule.status, rule.body) = (Some(418), Some("{}".into()));
        rule.content_type = Some("application/json".into());
    });
    let proxy = Proxy::start(config);
    let response = proxy.get("/", &[]).await;
    assert_eq!(
        (response.status(), response.field("content-type"), response.text()),
        (418, Some("application/json"), "{}")
    );
    let response =
        Http2::finish(proxy.http2().await.open("HEAD", "http://a/", &[], true).await.0).await;
    assert_eq!((response.field("content-length"), response.text()), (Some("2"), ""));
}

#[tokio::test]
async fn missing_group_gives_404_and_empty_group_503() {
    let mut config = config([]);
    config.web().group = String::new();
    config.rule(|rule| (rule.path, rule.group) = (Some("/app".into()), Some("app".into())));
    let proxy = Proxy::start(config);
    assert_eq!(proxy.get("/", &[]).await.status(), 404);
    assert_eq!(proxy.get("/app", &[]).await.status(), 503);
    assert_eq!(proxy.refusals("no_backend"), 1);
}

#[tokio::test]
async fn pending_challenge_precedes_every_rule() {
    let mut config = config([]);
    config.rule(|rule| rule.redirect = Some("https".into()));
    config.challenges.insert("token".into(), "token.thumbprint".into());
    let proxy = Proxy::start(config);
    assert_eq!(
        proxy.get("/.well-known/acme-challenge/token", &[]).await.text(),
        "token.thumbprint"
    );
    assert_eq!(proxy.get("/.well-known/acme-challenge/other", &[]).await.status(), 301);
}

#[tokio::test]
async fn single_port_precedes_a_range_of_ports() {
    let mut config = config([]);
    config.web().options.ports = NumberSet::new([80..=90]);
    config.rule(|rule| reply(rule, "range"));
    config.listeners.insert(0, ListenerSpec::new("single", VIP, 85, ListenerProtocol::Http, "app"));
    config.rule(|rule| reply(rule, "single"));
    config.listeners.reverse();
    let proxy = Proxy::start(config);
    for (port, expected) in [(84, "range"), (85, "single"), (90, "range")] {
        assert_eq!(Wire::new(proxy.stream(port).await).get("/", &[]).await.text(), expected);
    }
}

#[tokio::test]
async fn backend_without_a_port_uses_that_of_listener_or_client() {
    let mut backend = Echo::start("a").await.spec();
    let port = backend.address.port();
    backend.address.set_port(0);
    let mut config = config([backend]);
    config.web().options.backend_port = Some(port);
    let mut proxy = Proxy::start(config);
    assert_eq!(proxy.get("/", &[]).await.backend(), "a");
    proxy.change(|config| (config.web().port, config.web().options.backend_port) = (port, None));
    assert_eq!(Wire::new(proxy.stream(port).await).get("/", &[]).await.backend(), "a");
}

#[tokio::test]
async fn change_applies_to_the_next_request_of_open_connections() {
    let (a, b) = (Echo::start("a").await, Echo::start("b").await);
    let mut proxy = Proxy::start(config([a.spec()]));
    let (mut http1, http2) = (proxy.connect().await, proxy.http2().await);
    for (backend, name) in [(&a, "a"), (&b, "b")] {
        proxy.change(|config| config.app().backends = vec![backend.spec()]);
        assert_eq!(http1.get("/", &[]).await.backend(), name);
        assert_eq!(http2.get("http://a/", &[]).await.backend(), name);
    }
    proxy.change(|config| config.listeners.clear());
    let response = http1.get("/", &[]).await;
    assert_eq!((response.status(), response.field("connection")), (421, Some("close")));
}

#[tokio::test]
async fn broken_listener_keeps_its_rules_and_follows_its_group() {
    let (a, b) = (Echo::start("a").await, Echo::start("b").await);
    let mut config = config([a.spec()]);
    config.http().set_response_headers = vec!["Version: old".into()];
    let proxy = Proxy::start(config.clone());
    config.http().set_response_headers = vec!["Version: new\r\nInjected: 1".into()];
    config.app().backends = vec![b.spec()];
    for _ in 0..2 {
        let problems = proxy.server.apply(config.clone());
        assert!(matches!(&problems[..], [problem] if problem.contains("`web`")), "{problems:?}");
        let response = proxy.get("/", &[]).await;
        assert_eq!((response.field("version"), response.backend().as_str()), (Some("old"), "b"));
    }
}

#[tokio::test]
async fn unusual_path_passes_if_all_its_rules_forward_alike() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.groups.insert("other".into(), group([Echo::start("b").await.spec()]));
    let prefix = |text: &str| Some(text.to_owned());
    config.rule(|rule| {
        (rule.path_prefix, rule.set_response_headers) =
            (prefix("/static"), vec!["Cache-Control: public".into()])
    });
    config.rule(|rule| (rule.path_prefix, rule.group) = (prefix("/shop"), Some("app".into())));
    config.rule(|rule| (rule.path_prefix, rule.group) = (prefix("/api"), Some("other".into())));
    config.rule(|rule| {
        (rule.path_prefix, rule.remove_request_headers) = (prefix("/public"), vec!["X-User".into()])
    });
    let proxy = Proxy::start(config);
    for path in [
        "/shop;jsessionid=AB12",
        "//shop/cart",
        "//static/a.css",
        "//bucket/static",
        "/static/../account",
    ] {
        let response = proxy.get(path, &[]).await;
        assert_eq!(response.echoed().line, format!("GET {path} HTTP/1.1"));
        assert_eq!(response.field("cache-control"), None, "{path}");
    }
    for path in ["//api/a", "/shop/../api", "//public/a"] {
        assert_eq!(proxy.get(path, &[]).await.status(), 400, "{path}");
    }
}
