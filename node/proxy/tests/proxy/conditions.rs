//! Tests rules that match on something other than the host or a literal path.

use crate::support::*;

fn answering(condition: &str) -> Proxy {
    Proxy::start(site([], &format!("rule = [{{ {condition}, status = 204 }}, {{ status = 404 }}]")))
}

#[tokio::test]
async fn conditions_on_headers_and_cookies_select_requests() {
    for (condition, matching, other) in [
        ("header = 'X-A'", "x-a:", "X-B: 1"),
        ("header = 'X-A: b~c'", "X-A: 1\r\nX-A: b~c", "X-A: B~C"),
        ("header = ['X-A', '!X-B: 1']", "X-A: 1\r\nX-B: 2", "X-A: 1\r\nX-B: 1"),
        ("header = 'User-Agent ~ (?i:bot)/'", "User-Agent: a Bot/1", "User-Agent: bots"),
        (
            "cookie = 'beta=1'",
            "Cookie: a=b\r\nCookie: c=d; beta=\"1\"",
            "Cookie: nobeta=1; beta=10",
        ),
    ] {
        let proxy = answering(condition);
        assert_eq!(proxy.get("/", &[matching]).await.status(), 204, "{condition}");
        assert_eq!(proxy.get("/", &[other]).await.status(), 404, "{condition}");
    }
}

#[tokio::test]
async fn queries_and_paths_are_decoded_before_matching() {
    for (condition, matching, other) in [
        ("query = 'q=a b'", "/?x&%71=a+%62", "/?q=a%2Bb"),
        ("query = 'debug'", "/?debug", "/?a=debug"),
        (r"path-regex = '\.php$'", "/a%2Ephp?x", "/a?b.php"),
        ("path-regex = '^/admin/.*$'", "/admin/a%0Ab%FF", "/a/admin/"),
        ("path-regex = 'x', path-prefix = '/a'", "/a/x", "/b/x"),
    ] {
        let proxy = answering(condition);
        assert_eq!(proxy.get(matching, &[]).await.status(), 204, "{condition}");
        assert_eq!(proxy.get(other, &[]).await.status(), 404, "{condition}");
    }
    assert_eq!(answering("path-regex = '^/admin'").get("/a/../admin", &[]).await.status(), 400);
}

#[tokio::test]
async fn method_and_client_must_both_match() {
    let proxy = answering("method = ['PUT', 'DELETE'], client = ['10.0.0.0/8']");
    for (client, method, status) in [
        ("10.1.1.1", "PUT", 204),
        ("10.1.1.1", "delete", 204),
        ("10.1.1.1", "GET", 404),
        ("11.1.1.1", "PUT", 404),
    ] {
        let request = format!("{method} / HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(proxy.connect_from(client).await.ask(&request).await.status(), status);
    }
}

#[tokio::test]
async fn implied_final_slash_evades_no_rule() {
    for condition in ["path = '/a.sql'", r"path-regex = '\.sql$'"] {
        let proxy = answering(condition);
        for path in ["/a.sql%2F", "/a.sql/.", "/a.sql/x/..", "/a.sql/%2e", "/a.sql\\", "/a.sql/.;x"]
        {
            assert_eq!(proxy.get(path, &[]).await.status(), 400, "{condition}: {path}");
        }
    }
    assert_eq!(answering("path-start = '/a/'").get("/a/;jsessionid=1", &[]).await.status(), 204);
}
