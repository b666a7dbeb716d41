//! Tests that the common idioms of nginx sites give a usable listener.

use super::Class::{Approximated, LeftOut};
use super::{Outcome, imported};

const TO_A: &str = "proxy_pass http://a;";
const TO_B: &str = "proxy_pass http://b;";

/// Imports a server whose directives are in line 2.
fn site(directives: &str) -> Outcome {
    imported(&format!(
        "http {{ upstream a {{ server 10.9.1.1; }} upstream b {{ server 10.9.1.2; }} server {{\n{directives} }} }}"
    ))
}

#[test]
fn named_fallback_is_forwarded_after_review() {
    for files in ["try_files $uri @app;", "location / { try_files $uri @app; }"] {
        let mut result = site(&format!(
            "location @app {{ {TO_A} proxy_set_header X-Role web; deny 10.1.0.1; }} {files} location /b/ {{ {TO_B} }}"
        ));
        result.routes(80, &[("h/x", "review"), ("h/b/x", "b")]).notes(2, LeftOut, "existing files");
        let closes = |setting| {
            result.notes.iter().any(|n| n.setting == setting && n.reason.contains("review-N"))
        };
        assert!(closes("deny 10.1.0.1") && result.text.contains("X-Role: web"));
        result.spec.sites[0].http.rules.retain(|rule| rule.name.is_none());
        result.routes(80, &[("h/x", "a")]);
    }
    site(&format!("location / {{ {TO_A} }} location @unused {{ {TO_B} }}")).notes(
        2,
        LeftOut,
        "internal redirects",
    );
}

#[test]
fn alternatives_of_literal_paths_become_rules() {
    let with =
        |pattern: &str| site(&format!("location / {{ {TO_A} }} location ~ {pattern} {{ {TO_B} }}"));
    for pattern in ["^/(x|y)(/|$)", "^/(?:x|y)(/.*)?$", "^/x/|^/x$|^(/y/|/y$)"] {
        with(pattern).routes(80, &[("h/x", "b"), ("h/y/1", "b"), ("h/xy", "a"), ("h/", "a")]);
    }
    with("^/(x|y(1|2))").routes(80, &[("h/xz", "b"), ("h/y2z", "b"), ("h/y3", "a")]);
    let many = format!("^/{}", "(x|y)".repeat(20));
    for (pattern, path) in [
        ("^/(x|y)+/", "h/xy/"),
        ("^/(x|y)*w", "h/w"),
        ("^/x|y", "h/zy"),
        ("^/[(]x|y[)]", "h/zy)"),
        ("^/\\(x|y\\)", "h/zy)"),
        (&many, &format!("h/{}", "xy".repeat(10))),
    ] {
        with(pattern).routes(80, &[("h/z", "a"), (path, "b")]);
    }
    for pattern in ["^/(?!x|y)", "^/(x|y"] {
        with(pattern).routes(80, &[("h/z", "review")]);
    }
}

#[test]
fn constant_variables_name_the_upstream() {
    let with = |directives: &str| {
        site(&format!("set $to a; location / {{ {TO_A} }} location /x/ {{ {directives} }}"))
    };
    for (directives, expected) in [
        ("proxy_pass http://$to;", "a"),
        ("set $TO b; set $how http; proxy_pass $how://${to}$request_uri;", "b"),
        ("set $url http://b; proxy_pass $url;", "b"),
        ("set $to b; location /x/y { proxy_pass http://$to; }", "a"),
        ("proxy_pass http://$to/x/;", "review"),
        ("if ($arg_b) { set $to b; } proxy_pass http://$to;", "404"),
        ("break; set $to b; proxy_pass http://$to;", "404"),
        ("set $to $arg_to; proxy_pass http://$to;", "404"),
        ("set_by_lua $to 'return 1'; proxy_pass http://$to;", "404"),
    ] {
        with(directives).routes(80, &[("h/x/y", expected)]);
    }
}

#[test]
fn repeated_client_headers_are_kept() {
    site(&format!(
        "location / {{ {TO_A} proxy_set_header Authorization $http_authorization; \
         proxy_set_header If-Range $http_if_range; proxy_set_header X-User $http_x_name; }}"
    ))
    .has(r#"remove-request-headers = ["X-User"]"#);
}

#[test]
fn copied_credential_gets_note() {
    site(&format!("location / {{ {TO_A} proxy_set_header Authorization 'Basic eDp5'; }}")).notes(
        2,
        Approximated,
        "credential",
    );
}

#[test]
fn many_sites_with_own_paths_are_imported() {
    let one = |n| {
        format!(
            "}} server {{ server_name s{n}.test www.s{n}.test; location / {{ {TO_B} }} location /p{n}/ {{ deny all; }}\n"
        )
    };
    let others: String = (0..200).map(one).collect();
    site(&format!("location / {{ {TO_A} }} location /d/ {{ deny all; }} {others}"))
        .routes(80, &[("www.s7.test/p7/x", "403"), ("s7.test/p8/x", "b"), ("s7.test/d/x", "b")])
        .routes(80, &[("h/p7/x", "a"), ("h/d/x", "403")]);
}
