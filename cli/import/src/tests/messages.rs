//! Tests the import of rate limits, headers, cookies and redirects. Each must apply to the same requests as before, or
//! the importer must report the difference.

use super::Class::{Approximated, LeftOut};
use super::haproxy_http::frontend;
use super::nginx_http::server;

#[test]
fn rewrite_corrects_only_what_the_original_does() {
    for (directives, expected) in [
        ("", &["backend-urls"][..]),
        ("proxy_redirect off;", &[]),
        ("proxy_redirect http://a/ $scheme://$host/x/;", &["backend-urls"]),
        ("proxy_redirect / /x/; proxy_cookie_path / /x;", &["cookies", "redirects"]),
        ("proxy_redirect / /other/; proxy_cookie_path / /other;", &[]),
    ] {
        let result = server(&format!("location /x/ {{ proxy_pass http://a/; {directives} }}"));
        let mut rules = result.http("h").rules.into_iter();
        let corrects = rules.find_map(|rule| rule.rewrite_corrects);
        assert_eq!(corrects, Some(expected.iter().copied().collect()), "{directives}");
        assert_eq!(result.lines_of(LeftOut).contains(&2), directives.contains("other"));
    }
    frontend("http-request set-path /x%[path]").has("rewrite-corrects = []");
}

#[test]
fn only_rules_of_one_zone_share_an_allowance() {
    let result = server(
        "limit_req_zone $remote_addr zone=a:1m rate=5r/s; limit_req_zone $remote_addr zone=b:1m rate=5r/s; \
         limit_req zone=a; location = /up { return 200; } location = /same { proxy_pass http://10.9.1.2; } \
         location = /own { limit_req zone=b; proxy_pass http://a; }",
    );
    let http = &result.spec.listeners[0].options.http;
    let rates = ["/up", "/same", "/own"].map(|path| {
        let rule = http.rules.iter().find(|rule| rule.path.as_deref() == Some(path));
        rule.unwrap().request.requests_per_second
    });
    assert_eq!((http.request.requests_per_second, rates), (Some(5), [Some(0), None, Some(5)]));
}

#[test]
fn condition_on_a_removed_header_gets_a_review_rule() {
    for (name, setting) in [
        ("x-real-ip", ""),
        ("peer", "http-request set-header Peer %[src]"),
        ("peer", "option forwardfor header Peer"),
    ] {
        frontend(&format!("http-request deny if {{ path /x }} {{ hdr({name}) 1 }}\n{setting}"))
            .routes(80, &[("h/x", "review"), ("h/", "a")])
            .notes(3, LeftOut, name);
    }
    let refusal = "if ($http_x_forwarded_proto = http) { return 403; }";
    server(refusal).routes(80, &[("h/", "review")]);
    server(&format!("set_real_ip_from 10.0.0.5; {refusal}")).routes(80, &[("h/", "a")]).notes(
        1,
        Approximated,
        "trusted proxies",
    );
}

#[test]
fn tested_header_is_set_by_the_rules() {
    let result = frontend("http-request deny if { hdr(role) x }\nhttp-request set-header Role y");
    result.routes(80, &[("h/ role=x", "403"), ("h/", "a")]);
    assert!(result.spec.listeners[0].owned_headers().is_empty());
}

#[test]
fn header_that_servers_lose_gets_a_note() {
    server("proxy_set_header X-Real-IP $http_x_real_ip;").notes(2, LeftOut, "removes the header");
    server("proxy_set_header A 1; proxy_set_header A 2;").notes(2, Approximated, "both");
    server("limit_req_zone $http_x_real_ip zone=z:1m rate=1r/s; limit_req zone=z;").notes(
        1,
        Approximated,
        "each address",
    );
    frontend("http-request set-header Peer %[src] if { path /x }").notes(3, Approximated, "peer");
}

#[test]
fn added_cookie_never_replaces_those_of_servers() {
    for (result, line) in [
        (server("add_header Set-Cookie a=1;"), 2),
        (frontend("http-response add-header Set-Cookie a=1"), 5),
    ] {
        assert!(!result.notes(line, LeftOut, "own cookies").text.contains("Set-Cookie"));
    }
}
