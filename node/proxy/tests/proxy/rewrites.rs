//! Tests rewritten prefixes, and variables.

use crate::support::*;

const RULES: &str = "rule = [
    { path-prefix = '/wiki', rewrite = '/' },
    { path-start = '/api/', rewrite = '/v2/' },
    { path = '/health', rewrite = '/status/' },
    { rewrite = '/sites/{host}' },
]";

#[tokio::test]
async fn prefix_is_replaced_and_the_rest_is_kept() {
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], RULES));
    for (sent, received) in [
        ("/wiki", "/"),
        ("/wiki?x=%2F", "/?x=%2F"),
        ("/wiki/", "/"),
        ("/%77iki/a%2Fb%20c/", "/a%2Fb%20c/"),
        ("/wiki//host/a", "/host/a"),
        ("/api/", "/v2/"),
        ("/api/a..b/{host}", "/v2/a..b/{host}"),
        ("/health?full", "/status/?full"),
        ("/wikis", "/sites/example.com/wikis"),
    ] {
        assert_eq!(proxy.get(sent, &[]).await.echoed().line, format!("GET {received} HTTP/1.1"));
    }
    let request = proxy.http2().await.get("http://a/api/b?c", &[]).await.echoed();
    assert_eq!(request.line, "GET /v2/b?c HTTP/1.1");
    for path in
        ["/../other", "/%2e%2E%2fother", "/..;/other", "/api/../api/x", "/wiki/../x", "/wiki%2Fa"]
    {
        assert_eq!(proxy.get(path, &[]).await.status(), 400, "{path}");
    }
}

#[tokio::test]
async fn locations_and_cookie_paths_get_the_public_prefix() {
    let backend = Echo::start("a").await.spec();
    let own = format!("http://{}/v2/a", backend.address);
    let proxy = Proxy::start(site([backend], RULES));
    for (path, name, sent, received) in [
        ("/wiki/a", "location", "/login?next=/a", "/wiki/login?next=/a"),
        ("/wiki/a", "location", "/", "/wiki/"),
        ("/wiki/a", "location", "/wiki/login", "/wiki/login"),
        ("/wiki/wiki/a", "location", "/wiki/a/", "/wiki/wiki/a/"),
        ("/wiki/a", "location", "?page=2", "?page=2"),
        ("/wiki/a", "location", "https://example.com/b", "https://example.com/wiki/b"),
        ("/wiki/a", "location", "//other.test/b", "//other.test/b"),
        ("/wiki/a", "location", "http://example.com.test/b", "http://example.com.test/b"),
        ("/api/a", "content-location", &own, "http://example.com/api/a"),
        ("/api/a", "location", "/v22/a", "/v22/a"),
        ("/a", "location", "/sites/example.com//other.test", "/other.test"),
        ("/wiki/a", "set-cookie", "path=/; path=/; Secure", "path=/; path=/wiki; Secure"),
        ("/wiki/a", "set-cookie", "__Host-a=1; Path=/", "__Host-a=1; Path=/"),
        ("/api/a", "set-cookie", "a=1;Path=/v2/b", "a=1;Path=/api/b"),
        ("/api/a", "set-cookie", "a=1; Path=/", "a=1; Path=/"),
    ] {
        assert_eq!(
            proxy.get(path, &[&format!("Reply-{name}: {sent}")]).await.field(name),
            Some(received)
        );
    }
}

#[tokio::test]
async fn header_variables_are_replaced_only_on_request() {
    let line = "{client} {client-port} {scheme} {host} {port} {path}{query} {{id}}";
    let keys = format!(
        "set-request-headers = ['X-Real-IP: {line}', 'ID: {{request-id}}']\nset-response-headers = ['ID: {{request-id}}']"
    );
    let mut proxy = Proxy::start(site([Echo::start("a").await.spec()], &keys));
    assert_eq!(proxy.get("/", &[]).await.echoed().field("x-real-ip"), Some(line));
    proxy.change(|config| config.http().header_variables = true);
    let mut client = proxy.connect_from("10.0.0.1").await;
    let response = client.get("/{port}?%0d%0a", &["Host: a.test:81", "ID: forged"]).await;
    assert_eq!(
        response.echoed().field("x-real-ip"),
        Some("10.0.0.1 4000 http a.test 80 /{port}?%0d%0a {id}")
    );
    assert_eq!(response.field("id"), response.echoed().field("id"));
    assert_ne!(response.field("id"), client.get("/", &[]).await.field("id"));
}
