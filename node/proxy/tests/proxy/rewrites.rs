//! Tests variables and the rewriting of path prefixes.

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
async fn header_variables_are_replaced() {
    let line = "{client} {client-port} {scheme} {host} {port} {path}{query} {{id}}";
    let keys = format!(
        "set-request-headers = ['X-Real-IP: {line}', 'ID: {{request-id}}']\nset-response-headers = ['ID: {{request-id}}']"
    );
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], &keys));
    let mut client = proxy.connect_from("10.0.0.1").await;
    let response = client.get("/{port}?%0d%0a", &["Host: a.test:81", "ID: forged"]).await;
    assert_eq!(
        response.echoed().field("x-real-ip"),
        Some("10.0.0.1 4000 http a.test 80 /{port}?%0d%0a {id}")
    );
    assert_eq!(response.field("id"), response.echoed().field("id"));
    assert_ne!(response.field("id"), client.get("/", &[]).await.field("id"));
}

#[tokio::test]
async fn every_spelling_is_corrected_in_every_response_header() {
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], RULES));
    let mut wrong = Vec::new();
    for (path, sent, received) in [
        ("/api/a", "/v2/b,c;d?e#f", "/api/b,c;d?e#f"),
        ("/api/a", "/%762/b%20é", "/api/b%20é"),
        ("/api/a", "HTTP://EXAMPLE.com/v2/b", "http://example.com/api/b"),
        ("/api/a", "http://example.com.:80/v2/b", "http://example.com/api/b"),
        ("/api/a", "https://example.com:443/v2", "https://example.com/api"),
        ("/api/a", "//example.com/v2/b", "http://example.com/api/b"),
        ("/api/a", "http://example.com:81/v2/b", "http://example.com:81/v2/b"),
        ("/api/a", "http://example.com:80@b/v2", "http://example.com:80@b/v2"),
        ("/api/a", "../v2/b?c/../d", "/api/b?c/../d"),
        ("/api/a", "b/c", "b/c"),
        ("/wiki", "login", "/wiki/login"),
        ("/wiki", "mailto:a@b", "mailto:a@b"),
        ("/wiki", "http://example.com?a", "http://example.com/wiki?a"),
    ] {
        for (name, form) in [
            ("location", "$"),
            ("content-location", "$"),
            ("refresh", "0; url=$"),
            ("refresh", "1.5,URL = '$'"),
            ("refresh", "3; $"),
            ("link", r#"<$>; title="a\", </v2/b>", <$>; rel=next"#),
        ] {
            let field = format!("Reply-{name}: {}", form.replace('$', sent));
            let response = proxy.get(path, &[&field]).await;
            if response.field(name) != Some(&form.replace('$', received)) {
                wrong.push(format!("{field} became {:?}", response.field(name)));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn cookie_keeps_covering_the_application() {
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], RULES));
    for (path, sent, received) in [
        ("/a", "a=1; Path=/sites/", "a=1; Path=/"),
        ("/api/a", "a=1; PATH = /%762/b", "a=1; PATH =/api/b"),
        ("/api/a", "a=1; Path=/other", "a=1; Path=/other"),
        ("/wiki/a", "__host-a=1; Path=/", "__host-a=1; Path=/"),
    ] {
        let response = proxy.get(path, &[&format!("Reply-Set-Cookie: {sent}")]).await;
        assert_eq!(response.field("set-cookie"), Some(received));
    }
}

#[tokio::test]
async fn webdav_urls_are_rewritten_or_refused() {
    let rules = "set-request-headers = ['Host: inner:81']\nrule = [
        { path-prefix = '/dav/locked', rewrite = '/home/a/locked', allow = ['10.0.0.1'] },
        { path-prefix = '/dav/shared', rewrite = '/shared' },
        { path-prefix = '/dav', rewrite = '/home/a' },
    ]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], rules));
    for (sent, received) in [
        ("/dav/b%20c?d", Some("/home/a/b%20c?d")),
        ("/%64av/", Some("/home/a/")),
        ("/dav/shared/b", Some("/shared/b")),
        ("HTTP://H:80/dav/b", Some("http://inner:81/home/a/b")),
        ("https://user@h/dav/b", Some("http://inner:81/home/a/b")),
        ("//h/dav/b", Some("http://inner:81/home/a/b")),
        ("http://h/home/b", None),
        ("http://inner:81/dav/b", None),
        ("/dav/locked/b", None),
        ("/dav//locked/b", None),
        ("/dav/%2e%2e/b", None),
        ("/dav/b?/../../c", None),
        ("/dav/b#/../../c", None),
        ("/dav%2Fb", None),
        ("dav/b", None),
    ] {
        for (name, form) in
            [("destination", "$"), ("if", r#"<$> (<urn:a> [")<b>\"]) <$> (Not <DAV:no-lock>)"#)]
        {
            let field = format!("{name}: {}", form.replace('$', sent));
            let response =
                proxy.ask(&format!("MOVE /dav/a HTTP/1.1\r\nHost: h\r\n{field}\r\n\r\n")).await;
            match received {
                Some(url) => assert_eq!(response.echoed().all(name), [form.replace('$', url)]),
                None => assert_eq!(response.status(), 403, "{field}"),
            }
        }
    }
    let unrelated = proxy.get("/dav/a", &["Destination: Paris"]).await;
    assert_eq!(unrelated.echoed().field("destination"), Some("Paris"));
}

#[tokio::test]
async fn rule_chooses_the_corrections() {
    let backend = Echo::start("a").await;
    for list in ["", "'redirects'", "'cookies'", "'destination'", "'cookies', 'redirects'"] {
        let rule = format!(
            "rule = [{{ path-prefix = '/a', rewrite = '/', rewrite-corrects = [{list}] }}]"
        );
        let fields = ["Reply-Location: /b", "Reply-Set-Cookie: a=1; Path=/", "Destination: /a/b"];
        let response = Proxy::start(site([backend.spec()], &rule)).get("/a", &fields).await;
        let changed = [
            response.field("location") != Some("/b"),
            response.field("set-cookie") != Some("a=1; Path=/"),
            response.echoed().field("destination") != Some("/a/b"),
        ];
        assert_eq!(
            changed,
            ["redirects", "cookies", "destination"].map(|word| list.contains(word))
        );
    }
}

#[tokio::test]
async fn backend_urls_can_be_corrected_alone() {
    let keys = "set-request-headers = ['Host: inner:81']
        rule = [{ path-prefix = '/a', rewrite = '/', rewrite-corrects = 'backend-urls' }]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    for (sent, received) in [
        ("http://inner:81/b", "http://example.com/a/b"),
        ("http://example.com/b", "http://example.com/b"),
        ("/b", "/b"),
    ] {
        let response = proxy.get("/a", &[&format!("Reply-Location: {sent}")]).await;
        assert_eq!(response.field("location"), Some(received));
    }
}

#[tokio::test]
async fn redirect_to_the_port_of_the_backend_is_corrected() {
    let backend = Scripted::start().await;
    let port = backend.spec().address.port();
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    let own = format!("http://a.test:{port}/docs/");
    let foreign = format!("http://b.test:{port}/docs/");
    for (sent, received) in [(&*own, "http://a.test/docs/"), (&foreign, &foreign)] {
        client.send_get("/docs", &["Host: a.test"]).await;
        let mut server = backend.accept().await;
        server.head().await;
        let fields = format!("Location: {sent}\r\nConnection: close\r\nContent-Length: 0");
        server.send(format!("HTTP/1.1 301 Moved\r\n{fields}\r\n\r\n")).await;
        assert_eq!(client.message().await.field("location"), Some(received));
    }
}

#[tokio::test]
async fn quotes_in_a_target_pass_in_encoded_form() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut client = proxy.connect().await;
    let encoded = "GET /?q=%22a%22%3Cb%3E HTTP/1.1";
    for _ in 0..2 {
        assert_eq!(client.get("/?q=\"a\"<b>", &["X: \"a\""]).await.echoed().line, encoded);
        let post = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nGET /\"a\" ";
        assert_eq!(client.ask(post).await.echoed().text(), "GET /\"a\" ");
    }

    // The `h2` client cannot send such a target, so this test writes the frames itself.
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    client.send(b"\0\0\x11\x01\x05\0\0\0\x01\x82\x86\x04\x0a/?q=\"a\"<b>\x01\x01a").await;
    assert_eq!(backend.accept().await.head().await.line, encoded);
}
