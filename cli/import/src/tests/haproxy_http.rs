//! Tests the translation of haproxy's HTTP mode, and of its routing by the TLS server name.

use holdfast_schema::config::shadowed_rules;
use proptest::prelude::*;
use proptest::sample::select;

use super::Class::{Approximated, Certificate, LeftOut};
use super::{HAPROXY_HTTP, Outcome, imported};

/// Imports a frontend whose rules begin in line 5, with the backends `a`, `b` and `locked`.
pub fn frontend(rules: &str) -> Outcome {
    let backend = |name: &str, n| format!("backend {name}\nserver s 10.9.1.{n}:80\n");
    imported(&format!(
        "defaults\nmode http\nfrontend f\nbind 10.9.0.1:80\n{rules}\ndefault_backend a\n{}{}{}\
         http-request deny unless {{ src 10.1.0.0/16 }}\n",
        backend("a", 1),
        backend("b", 2),
        backend("locked", 3)
    ))
}

#[test]
fn http_frontend_keeps_its_meaning() {
    let result = imported(HAPROXY_HTTP);
    result
        .routes(80, &[("a/ping", "200"), ("a/api/v1/x", "301 https"), ("old.test/", "301 https")])
        .routes(443, &[("a/", "pages"), ("a/api/v2", "api"), ("a/api/docs", "pages"), ("a/api/v1", "api")])
        .routes(443, &[("x.media.test/api", "media"), ("x.media.test/api/v1/x", "410"), ("media.test/", "pages")])
        .routes(443, &[("older.test/api", "302 https://shop.test{path}{query}"), ("old.test/ping", "200")])
        .has(r#"protocol = "https"; idle-timeout = "90s"; scheduler = "least-connections""#)
        .has(r#"deny = ["10.66.0.0/16"]"#)
        .has(r#"certificates = ["shop"]; cookie = "insert"; cookie-name = "route"; cookie-lifetime = "2h"; gzip = true"#)
        .has(r#"set-request-headers = ["X-Forwarded-Port: 443"]; remove-response-headers = ["Server"]"#)
        .has(r#"header-timeout = "4s"; connect-timeout = "2s"; response-timeout = "40s"; access-log = "journal""#)
        .has(r#"group = "api"; set-request-headers = ["Host: api.internal"]; path-start = "/api""#)
        .has(r#"group = "media"; set-response-headers = ["Cache-Control: public, max-age=60"]"#)
        .has(r#"backend-protocol = "http2"; backend-tls = true; backend-ca = "inner"; backend-server-name = "api.internal""#)
        .notes(14, Certificate, "add shop --chain /etc/tls/shop.pem --key /etc/tls/shop.pem`")
        .notes(39, Certificate, "add inner --ca /etc/tls/inner.crt`");
    assert_eq!(result.lines_of(LeftOut), [0; 0], "{:#?}", result.notes);
    assert!(result.spec.sites.iter().all(|site| shadowed_rules(&site.http.rules).is_empty()));
}

#[test]
fn inexpressible_restriction_gets_review_rule() {
    for (rules, closed, open) in [
        ("http-request deny if { hdr(host) h } { src bad.test }", "h/", Some("i/")),
        (
            "http-request auth if { path_beg /x/ } !{ http_auth_group(users) a }",
            "h/x/",
            Some("h/x"),
        ),
        ("use_backend b if { hdr(host) h:8080 }", "h/", Some("i/")),
        ("http-request set-path /public if { hdr(host) h }", "h/", Some("i/")),
        ("http-request shiny if { hdr(host) h }", "h/", Some("i/")),
        ("http-request set-src hdr(x-forwarded-for)", "h/", None),
        ("http-request set-header Host %[path,field(2,/)]", "h/", None),
        ("http-request deny if { pathq -m str /x?a }", "h/x", None),
    ] {
        let result = frontend(rules);
        result.routes(80, &[(closed, "review")]).notes(5, LeftOut, "review-N");
        result.routes(80, Vec::from_iter(open.map(|request| (request, "a"))).as_slice());
    }
    let result = frontend("use_backend locked if { hdr(host) h }");
    result.routes(80, &[("h/", "403"), ("h/ 10.1.0.1", "locked"), ("i/", "a")]);
    assert!(result.spec.listeners[0].options.allow.is_empty());
}

#[test]
fn rule_after_changed_host_gets_review_rule() {
    frontend("http-request set-header Host h if { path /x }\nhttp-request deny if { hdr(host) h }")
        .routes(80, &[("i/x", "review"), ("i/y", "a"), ("h/y", "403")]);
}

#[test]
fn lost_setting_of_backend_closes_only_its_rules() {
    let rules =
        "use_backend c if { hdr(host) h }\ndefault_backend a\nbackend c\nserver s 10.9.1.4:80";
    frontend(&format!("{rules}\nuse-server s if {{ path /x }}\nfrontend g"))
        .routes(80, &[("h/", "review"), ("i/", "a")])
        .has(r#"host = ["h"]; group = "c""#);
    frontend(&format!("{rules}\nhttp-reuse never\nfrontend g")).has("backend-keep-alive = 0");
}

#[test]
fn statistics_page_is_not_forwarded() {
    frontend("stats uri /stats").routes(80, &[("h/stats", "404"), ("h/", "a")]);
}

#[test]
fn own_uri_with_query_closes_its_path() {
    for (rules, path) in [
        ("stats uri /s?stats", "h/s"),
        ("monitor-uri /m?up", "h/m"),
        ("stats enable", "h/haproxy"),
        ("stats admin if TRUE\nstats auth a:b", "h/haproxy"),
    ] {
        frontend(rules)
            .routes(80, &[(path, "review"), (&format!("{path}/x"), "a"), ("h/", "a")])
            .notes(5, LeftOut, "review-N");
    }
    frontend("stats enable\nstats uri /s").routes(80, &[("h/haproxy", "a")]);
}

#[test]
fn lost_monitor_condition_is_reported() {
    frontend("monitor-uri /m\nmonitor fail if { nbsrv(a) lt 1 }").notes(
        6,
        LeftOut,
        "always answered with 200",
    );
}

#[test]
fn copied_credential_gets_note() {
    frontend("http-request set-header Authorization eDp5").notes(5, Approximated, "credential");
}

#[test]
fn tls_listener_closes_for_untestable_choice() {
    let with = |rules: &str| {
        imported(&format!(
            "frontend f\nbind 10.9.0.1:443\n{rules}\nbackend a\nserver s 10.9.1.1:443\nbackend b\nserver s 10.9.1.2:443"
        ))
    };
    let wait =
        "tcp-request inspect-delay 5s\ntcp-request content accept if { req_ssl_hello_type 1 }\n";
    let by_name = "use_backend b if { req_ssl_sni b.test }";
    assert!(!with(&format!("{wait}{by_name}\ndefault_backend a")).is_closed());
    assert!(with(&format!("{by_name}\ndefault_backend a")).is_closed());
    let by_client = with(&format!("{wait}{by_name} {{ src 10.1.0.0/16 }}\ndefault_backend a"));
    assert!(!by_client.routes(443, &[("b.test/ 10.1.0.1", "b"), ("b.test/", "a")]).is_closed());
    assert!(with(&format!("{wait}{by_name} {{ src_port 9 }}\ndefault_backend a")).is_closed());
    assert!(with(&format!("{wait}use_backend a unless {{ req_ssl_sni b.test }}")).is_closed());
}

#[test]
fn allow_rule_exempts_only_its_own_requests() {
    frontend("http-request allow if { path /open }\nhttp-request deny")
        .routes(80, &[("h/open", "a"), ("h/", "403")]);
    frontend("http-request allow if { src 10.1.0.0/16 }\nhttp-request deny if { path /x }")
        .routes(80, &[("h/x", "403"), ("h/x 10.1.0.1", "a")]);
}

#[test]
fn untracked_rate_is_left_out_without_closing() {
    frontend("http-request deny deny_status 429 if { sc_http_req_rate(0) gt 9 }")
        .routes(80, &[("h/", "a")])
        .notes(5, LeftOut, "deny_status");
}

#[test]
fn computed_request_header_cannot_be_forged() {
    frontend("http-request set-header X-Client %[src,crc32]\nhttp-request set-header X-Staff 1 if { src_port 9 }")
        .has(r#"remove-request-headers = ["X-Client", "X-Staff"]"#)
        .notes(5, LeftOut, "forge");
}

#[test]
fn rules_of_defaults_section_apply() {
    let text = "defaults base\nmode http\nhttp-request deny if { path /x }\nlisten l\nbind 10.9.0.1:80\nserver s 10.9.1.1:80";
    imported(text).routes(80, &[("h/x", "403"), ("h/", "l")]);
}

#[test]
fn client_certificates_stay_required() {
    let bind = |options: &str| {
        frontend(&format!("bind 10.9.0.1:443 ssl crt /a.pem verify required {options}"))
    };
    bind("ca-file /staff.pem").has(r#"client-ca = "staff""#).routes(443, &[("h/", "a")]);
    bind("ca-file /staff.pem crl-file /revoked.pem")
        .notes(5, super::Class::Certificate, "--crl /revoked.pem")
        .routes(443, &[("h/", "a")]);
    bind("").routes(443, &[("h/", "review")]).routes(80, &[("h/", "a")]);
}

#[test]
fn server_name_rules_become_tls_listener() {
    let text = "frontend f\nbind 10.9.0.1:443\ntcp-request inspect-delay 5s\n\
                tcp-request content accept if { req_ssl_hello_type 1 }\n\
                use_backend a if { req_ssl_sni -i a.test }\nuse_backend b if { req.ssl_sni -m end .test }\n\
                backend a\nserver s 10.9.1.1:443 send-proxy-v2\nbackend b\nserver s 10.9.1.2:443 send-proxy-v2";
    let result = imported(text);
    result
        .has(r#"protocol = "tls"; client-address = "proxy-v2""#)
        .routes(443, &[("a.test/", "a"), ("c.test/", "b"), ("other/", "")]);
    assert_eq!(result.lines_of(LeftOut), [0; 0]);
    assert!(result.spec.listeners[0].options.deny.is_empty());
}

/// A haproxy test: its sample, its pattern, and whether it is negated.
type Term = (&'static str, &'static str, bool);

fn term() -> impl Strategy<Value = Term> {
    let tests = vec![
        ("hdr(host)", "a.x"),
        ("hdr(host)", "b.a.x"),
        ("hdr_end(host)", ".x"),
        ("hdr_end(host)", ".a.x"),
        ("path", "/a"),
        ("path", "/a/b"),
        ("path_beg", "/a"),
        ("path_beg", "/a/"),
        ("path_beg", "/a/b"),
        ("path_beg", "/c/"),
    ];
    (select(tests), any::<bool>())
        .prop_map(|((sample, pattern), negated)| (sample, pattern, negated))
}

fn holds(terms: &[Term], host: &str, path: &str) -> bool {
    terms.iter().all(|(sample, pattern, negated)| match *sample {
        "hdr(host)" => host == *pattern,
        "hdr_end(host)" => host.ends_with(pattern),
        "path" => path == *pattern,
        _ => path.starts_with(pattern),
    } != *negated)
}

proptest! {
    /// Compares the imported rules with a direct interpretation of random haproxy rules.
    #[test]
    fn rules_agree_with_haproxy(
        rules in prop::collection::vec((select(&["403", "a", "b"][..]), prop::collection::vec(term(), 1..3)), 0..5),
    ) {
        let line = |(action, terms): &(&str, Vec<Term>)| {
            let tests = terms.iter().map(|(s, p, negated)| format!(" {}{{ {s} {p} }}", if *negated { "!" } else { "" }));
            let action = if *action == "403" { "http-request deny".to_owned() } else { format!("use_backend {action}") };
            format!("{action} if{}\n", tests.collect::<String>())
        };
        let result = frontend(&rules.iter().map(line).collect::<String>());
        for host in ["x", "a.x", "b.x", "b.a.x", "c.a.x"] {
            for path in ["/", "/a", "/a/", "/a/b", "/a/b/c", "/a/c", "/c", "/c/d", "/ab", "/a/bc"] {
                let matching = || rules.iter().filter(|(_, terms)| holds(terms, host, path)).map(|rule| rule.0);
                let expected = matching().find(|action| *action == "403").or(matching().next()).unwrap_or("a");
                let found = result.route(80, &format!("{host}{path}"));
                prop_assert!(found == expected, "{}{}: {} instead of {}\n{}", host, path, found, expected, result.text);
            }
        }
    }
}
