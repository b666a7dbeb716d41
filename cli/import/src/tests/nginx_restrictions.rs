//! Tests that importing an nginx file preserves all of its restrictions.

use super::Class::{Approximated, LeftOut};
use super::{Options, Outcome, attempt, imported};
use crate::{Files, NO_MATCH, import};

const UPSTREAMS: &str = "upstream a { server 10.9.1.1:80; } upstream b { server 10.9.1.2:80; }";
const TO_A: &str = "proxy_pass http://a;";
const TO_B: &str = "proxy_pass http://b;";

/// Imports a `server` block that passes all requests to the upstream `a`. `directives` is added to the block, on line 2
/// of the file.
fn server(directives: &str) -> Outcome {
    imported(&format!("http {{ {UPSTREAMS} server {{ location / {{ {TO_A} }}\n{directives} }} }}"))
}

/// Imports a `stream` block. `contents` is placed on line 2 of the file.
fn stream(contents: &str) -> Outcome {
    imported(&format!("stream {{ {UPSTREAMS}\n{contents} }}"))
}

#[track_caller]
fn assert_closed(result: &Outcome) {
    assert!(result.notes(2, LeftOut, "closed").is_closed(), "{}", result.text);
}

#[test]
fn unlisted_directive_closes_its_location() {
    for directive in [
        "auth_pam staff;",
        "auth_ldap staff;",
        "access_by_lua 'ngx.exit(403)';",
        "rewrite_by_lua_file check.lua;",
        "modsecurity on;",
        "guard_of_another_module off;",
        "proxy_method GET;",
        "proxy_pass_request_body off;",
        "try_files $uri =404;",
        "set $args '';",
        "include absent.conf;",
        "proxy_set_header Host $tenant;",
        "if ($arg_debug) { proxy_pass http://b; }",
        "if ($arg_debug) { auth_pam staff; }",
        "if ($http_host != h) { return 403; }",
    ] {
        server(&format!("location /x/ {{ {directive} {TO_A} }}"))
            .routes(80, &[("h/x/y", "review"), ("h/y", "a")])
            .notes(2, LeftOut, "review-N");
    }
}

#[test]
fn restriction_is_inherited_until_it_is_off() {
    server(&format!(
        "auth_pam staff; location /x/ {{ auth_pam off; {TO_A} location /x/y/ {{ {TO_B} }} }}"
    ))
    .routes(80, &[("h/", "review"), ("h/x/", "a"), ("h/x/y/", "b")]);
    server(&format!("location /x/ {{ internal; location /x/y/ {{ {TO_B} }} }}"))
        .routes(80, &[("h/x/", "404"), ("h/x/y/", "review")]);
    server("} include absent/*.conf; server { listen 81; return 204;")
        .routes(80, &[("h/", "review")]);
}

#[test]
fn only_unreadable_folder_closes_includer() {
    struct Folder(&'static str);
    impl Files for Folder {
        fn find(&self, _: &str, _: &str) -> Result<Vec<String>, String> {
            Err(self.0.to_owned())
        }

        fn read(&self, _: &str) -> Result<Vec<u8>, String> {
            unreachable!("no file was found")
        }
    }
    let text = b"stream { include more/*.conf; server { listen 1; proxy_pass 10.9.1.1:1; } }";
    for (error, is_closed) in [(NO_MATCH, false), ("permission denied", true)] {
        let result = import("main", text, &Options::default(), &Folder(error)).0.unwrap();
        assert_eq!(result.text.contains("0.0.0.0/0"), is_closed, "{}", result.text);
    }
}

#[test]
fn ordinary_site_stays_open() {
    let site = "include /etc/nginx/mime.types; include proxy_params; sendfile on; expires 1h; charset utf-8; \
        client_max_body_size 8m; error_page 502 /502.html; limit_req zone=one; proxy_cache pages; root /srv; \
        proxy_set_header Host $host:8080; set_real_ip_from 10.0.0.0/8; ssl_stapling on; fastcgi_read_timeout 1m; \
        auth_basic off; try_files $uri =404; set $theme dark; if ($arg_t) { set $theme light; } \
        location ~* \\.css$ { expires 1y; proxy_pass http://a; } location @fallback { proxy_pass http://b; }";
    assert!(!server(site).routes(80, &[("h/x.css", "a")]).text.contains("review"));
}

#[test]
fn unmatchable_location_closes_other_groups() {
    for rival in [
        format!("location ~ (?<!x)php$ {{ {TO_B} }}"),
        format!("location ~* ^/(?!x) {{ {TO_B} }}"),
        format!("location /a%20b {{ {TO_B} }}"),
        format!("location ~ (?<!x)php {{ {TO_A} location ~ (?<!x)old {{ {TO_B} }} }}"),
        format!("location ~ (?<!x)php {{ {TO_A} proxy_set_header X-Role ''; }}"),
        "location ~ (?<!x)css$ { root /srv; }".to_owned(),
    ] {
        server(&format!("{rival} location ^~ /y/ {{ {TO_A} }}"))
            .routes(80, &[("h/z", "review"), ("h/y/z", "a")])
            .notes(2, LeftOut, "review-N");
    }
}

#[test]
fn prefix_may_end_within_segment() {
    server(&format!(
        "location /x {{ {TO_B} }} location /x/ {{ {TO_A} }} location /x-y {{ deny all; }} location /x/y {{ internal; }}"
    ))
    .routes(80, &[("h/x", "b"), ("h/x.php", "b"), ("h/x/z", "a"), ("h/x-yz", "403"), ("h/x/yz", "404"), ("h/", "a")]);
}

#[test]
fn modifiers_need_no_space() {
    server(&format!(
        "location ^~/x/ {{ {TO_B} }} location ~^/y/ {{ {TO_B} }} location =/z {{ {TO_B} }}"
    ))
    .routes(80, &[("h/x/1", "b"), ("h/y/1", "b"), ("h/z", "b"), ("h/w", "a")]);
    server(&format!("location ~*^/x/ {{ {TO_B} }}")).routes(80, &[("h/x/1", "b"), ("h/X/1", "b")]);
}

#[test]
fn path_without_final_slash_is_redirected() {
    server(&format!(
        "location /x/ {{ {TO_A} location /x/y/ {{ {TO_B} }} }} location /z/ {{ fastcgi_pass php; }}"
    ))
    .routes(80, &[("h/x/y", "301 /x/y/{query}"), ("h/z", "301 /z/{query}")]);
}

#[test]
fn unmatchable_server_name_closes_default_server() {
    let second = |pass: &str| {
        server(&format!(
            "server_name one.test; }} server {{ server_name ~^(?!out); location / {{ {pass} }}"
        ))
    };
    second(TO_B).routes(80, &[("in.test/", "review"), ("one.test/", "a")]);
    second(TO_A).routes(80, &[("in.test/", "a")]);
}

#[test]
fn first_server_keeps_duplicate_server_name() {
    server(&format!(
        "server_name one.test; }} server {{ listen 80 default_server; server_name one.test; location / {{ {TO_B} }}"
    ))
    .routes(80, &[("one.test/", "a"), ("h/", "b")]);
}

#[test]
fn status_server_keeps_its_name() {
    server("} server { server_name status.test; location /status { stub_status; }")
        .routes(80, &[("status.test/", "404"), ("h/", "a")]);
}

#[test]
fn rules_on_lost_real_ip_close_location() {
    for trust in [
        "cdn.test;",
        "0.0.0.0/0; real_ip_header X-Forwarded-For;",
        "10.0.0.5; } server { server_name i;",
    ] {
        server(&format!("allow 10.0.0.0/8; deny all; set_real_ip_from {trust}"))
            .routes(80, &[("h/", "review")]);
    }
}

#[test]
fn lua_code_hides_no_location() {
    let code = "if #t > 0 then -- don't }\n s = \"\\\"}\" .. [==[ ]] } ]==] t = {} end --[[ { ]]";
    server(&format!("location /x/ {{ access_by_lua_block {{ {code} }} {TO_A} }} location /y/ {{ deny all; }} odd;"))
        .notes(3, LeftOut, "odd");
    server(&format!(
        "location /x/ {{ log_by_lua_block {{ {code} }} {TO_B} }} location /y/ {{ deny all; }}"
    ))
    .routes(80, &[("h/x/", "b"), ("h/y/", "403"), ("h/", "a")]);
}

#[test]
fn unlisted_parameter_closes_listener() {
    for parameter in ["proxy_protocol", "netns=inside"] {
        assert_closed(&server(&format!("listen 80 {parameter};")));
        assert_closed(&stream(&format!("server {{ listen 1 {parameter}; proxy_pass a; }}")));
    }
    for contents in
        ["server 10.9.1.3:1 service=db;", "server 10.9.1.3:1; balancer_by_lua_file pick.lua;"]
    {
        assert_closed(&stream(&format!(
            "upstream c {{ {contents} }} server {{ listen 1; proxy_pass c; }}"
        )));
    }
}

#[test]
fn untranslated_upstream_selection_closes_stream_listener() {
    let pass = "server { listen 1; proxy_pass $to; }";
    for contents in [
        format!("map $remote_addr $to {{ 192.0.2.7 127.0.0.1:1; default a; }} {pass}"),
        format!("map $server_addr $to {{ include absent; default a; }} {pass}"),
        "map $server_addr $to { default a; } server { listen 1; set $to b; proxy_pass $to; }"
            .to_owned(),
        "js_access main.check; server { listen 1; proxy_pass a; }".to_owned(),
        "server { listen 1; include absent; proxy_pass a; }".to_owned(),
        "server { listen 1; proxy_pass a; } server { listen 1; server_name b.test; proxy_pass b; }"
            .to_owned(),
    ] {
        assert_closed(&stream(&contents));
    }
    assert!(
        !stream(&format!("map $remote_addr $to {{ default a; }} {pass}")).text.contains("deny")
    );
}

#[test]
fn unmatchable_tls_name_closes_default_group() {
    stream(
        "map $ssl_preread_server_name $to { one.test a; ~^in b; default a; } \
            server { listen 1; ssl_preread on; proxy_pass $to; }",
    )
    .routes(1, &[("one.test/", "a"), ("in.test/", "refused")])
    .notes(2, LeftOut, "all other names");
}

#[test]
fn wildcard_does_not_take_over_specific_address() {
    let options =
        Options { vips: vec![[10, 9, 0, 1].into(), [10, 9, 0, 2].into()], ..Default::default() };
    for text in [
        format!(
            "http {{ {UPSTREAMS} server {{ location / {{ {TO_A} }} }} server {{ listen 10.9.0.1; root /srv; }} }}"
        ),
        format!(
            "stream {{ {UPSTREAMS} server {{ listen 80; proxy_pass a; }} server {{ listen 10.9.0.1:80; return no; }} }}"
        ),
    ] {
        let listeners = attempt(text.as_bytes(), &options, &[]).unwrap().spec.listeners;
        assert_eq!(
            Vec::from_iter(listeners.iter().map(|listener| listener.vip)),
            options.vips[1..]
        );
    }
}

#[test]
fn server_names_keep_host_header_for_redirects() {
    let sets_host = |result: &Outcome, host: &str| {
        let http = result.http(host);
        let rule = http.rules.first();
        !http.set_request_headers.is_empty()
            || rule.is_some_and(|rule| !rule.set_request_headers.is_empty())
    };
    let named = server("server_name www.test;");
    assert!(!sets_host(&named, "www.test") && sets_host(&named, "other.test"));
    named.notes(1, Approximated, "proxy_redirect");
    assert!(sets_host(&server("server_name www.test; proxy_redirect off;"), "www.test"));
    server("").notes(1, LeftOut, "proxy_redirect");
    server("server_name www.test; location /x/ { proxy_pass http://other.example; }").notes(
        2,
        LeftOut,
        "proxy_redirect",
    );
}

#[test]
fn unsupported_wildcard_closes_includer() {
    struct Empty;
    impl Files for Empty {
        fn find(&self, _: &str, _: &str) -> Result<Vec<String>, String> {
            Err(NO_MATCH.to_owned())
        }

        fn read(&self, _: &str) -> Result<Vec<u8>, String> {
            unreachable!("no file was found")
        }
    }
    for pattern in ["[0-9]*.conf", "??-*.conf"] {
        let text = format!(
            "stream {{ include {pattern}; server {{ listen 1; proxy_pass 10.9.1.1:1; }} }}"
        );
        let result = import("main", text.as_bytes(), &Options::default(), &Empty).0.unwrap();
        assert!(result.text.contains("0.0.0.0/0"), "{}", result.text);
    }
}
