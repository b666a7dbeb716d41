//! Tests that imports write sites, translate host patterns, and report each site and each note once.

use super::Class::LeftOut;
use super::haproxy_http::frontend;
use super::{Options, attempt, imported};
use crate::report;

fn server(names: &str, upstream: &str, more: &str) -> String {
    format!(
        "server {{ server_name {names}; {more} location / {{ proxy_pass http://{upstream}; }} }}\n"
    )
}

fn tls(name: &str) -> String {
    format!(
        "listen 443 ssl; listen [::]:443 ssl; ssl_certificate /{name}.pem; ssl_certificate_key /{name}.key;"
    )
}

#[test]
fn nginx_servers_become_sites_with_their_own_certificates_and_client_ca() {
    let staff = tls("b") + "ssl_verify_client on; ssl_client_certificate /staff.pem;";
    let servers = [
        server("_", "x", &tls("x")),
        server("a.test", "a", &tls("a")),
        server("b.test", "b", &staff),
    ];
    let result = imported(&servers.concat());
    let a = result.spec.site("a.test").expect(&result.text);
    assert_eq!((a.addresses.len(), &a.http.certificates[..]), (2, &["a".to_owned()][..]));
    let asks = |host| result.listener(443, host).options.http.client_ca.is_some();
    assert_eq!(["a.test", "b.test", "c.test"].map(asks), [false, true, false]);
    assert_eq!(result.listener(443, "b.test").options.http.alpn, ["http/1.1"]);
    result.routes(443, &[("a.test/", "a"), ("b.test/", "b"), ("c.test/", "x")]);
}

#[test]
fn nginx_patterns_keep_their_precedence() {
    let names = ["_", r"~^www\d*\.", "www.*", "www.a.*", "*.b.test", "www.a.test"];
    let servers =
        names.iter().zip("uvwxyz".chars()).map(|(name, to)| server(name, &to.to_string(), ""));
    imported(&String::from_iter(servers)).routes(
        80,
        &[
            ("c.test/", "u"),
            ("www1.c/", "v"),
            ("www.c/", "w"),
            ("www.a.c/", "x"),
            ("www.b.test/", "y"),
            ("www.a.test/", "z"),
        ],
    );
}

#[test]
fn haproxy_host_patterns_become_conditions() {
    for test in
        ["hdr_beg(host) -i Wiki.", "hdr_sub(host) iki.a", r"hdr(host) -m reg ^w.*\.test(:80)?$"]
    {
        frontend(&format!("http-request deny if {{ {test} }}\nhttp-request return if {{ hdr(host) wiki.a.test b.test }}"))
            .routes(80, &[("wiki.a.test/", "403"), ("wiki.ab.test/", "403"), ("b.test/", "200"), ("c.test/", "a")]);
    }
    frontend("http-request deny if { hdr_sub(host) :8080 }").routes(80, &[("h/", "review")]);
}

#[test]
fn rules_for_all_hosts_are_written_once() {
    let lines = |count, line: fn(usize) -> String| String::from_iter((0..count).map(line));
    let result = imported(&format!(
        "defaults\nmode http\nfrontend www\nbind 203.0.113.1:80\n\
         http-request deny if {{ hdr(host) s1.test }} {{ path_beg /old7 }}\n{}{}{}",
        lines(100, |n| format!("http-request redirect location /new{n} if {{ path /old{n} }}\n")),
        lines(10, |n| format!("use_backend b{n} if {{ hdr(host) s{n}.test }}\n")),
        lines(10, |n| format!("backend b{n}\nserver s 10.0.0.{}:80\n", n + 1)),
    ));
    assert!(result.text.matches(".rule]]").count() <= 220, "{}", result.text);
    result.routes(
        80,
        &[
            ("s1.test/old7", "403"),
            ("s1.test/old8", "302 /new8"),
            ("s2.test/old7", "302 /new7"),
            ("s2.test/", "b2"),
        ],
    );
}

#[test]
fn each_site_has_a_verdict() {
    let servers = [
        "server { return 404; }".to_owned(),
        server("a.test", "a", ""),
        server("b.test", "b", "if ($unknown) { return 403; }"),
        server(
            "c.test",
            "c",
            "location /x/ { if ($unknown) { return 403; } proxy_pass http://c; }",
        ),
        "server { server_name d.test; return 301 http://a.test/; }".to_owned(),
    ];
    let options = Options { vips: vec![[203, 0, 113, 1].into()], ..Default::default() };
    let result = attempt(servers.concat().as_bytes(), &options, &[]).unwrap();
    assert_eq!(
        Vec::from_iter(
            result.sites.iter().map(|line| line.replace(" at http://203.0.113.1:80", ""))
        ),
        [
            "a.test: serves",
            "b.test: CLOSED by its REVIEW rules",
            "c.test: serves, but its REVIEW rules refuse some requests",
            "d.test: redirects",
            "all other names: has no servers, and only sends fixed responses",
        ]
    );
}

#[test]
fn repeated_note_has_one_line() {
    let servers = (0..20).map(|n| server(&format!("s{n}.test"), "a", "include shared; gzip on;"));
    let files = [("shared", "sub_filter a b;")];
    let result =
        attempt(String::from_iter(servers).as_bytes(), &Options::default(), &files).unwrap();
    let text = report(&result.notes, true);
    assert_eq!(
        (text.matches("`sub_filter").count(), text.matches("`gzip on` (20 places)").count()),
        (1, 1),
        "{text}"
    );
}

#[test]
fn backend_for_acme_challenges_gets_a_note() {
    imported(
        "defaults\nmode http\nfrontend f\nbind :80\nuse_backend certbot if { path_beg /.well-known/acme-challenge/ }\n\
         backend certbot\nserver a 192.0.2.11:8888",
    )
    .notes(3, LeftOut, "renewals");
}

#[test]
fn request_line_substitution_becomes_a_rewrite() {
    frontend(r"reqrep ^([^\ :]*)\ /cam/(.*) \1\ /\2")
        .routes(80, &[("h/cam/1", "a /"), ("h/x", "a")]);
}
