//! Tests the translation of conditions, rewrites, variables, limits and authentication.

use super::Class::{File, LeftOut};
use super::haproxy_http::frontend;
use super::nginx_http::server;
use super::{Outcome, imported};

const PASS: &str = "proxy_pass http://a;";

#[test]
fn haproxy_conditions_become_rules() {
    for (condition, refused, admitted) in [
        ("{ path_beg /x/ } !{ src 10.1.0.0/16 }", "h/x/y", "h/x/y 10.1.0.1"),
        ("{ src 10.1.0.0/16 } { src 10.1.2.0/24 10.2.0.0/16 }", "h/ 10.1.2.1", "h/ 10.2.0.1"),
        ("!METH_GET", "h/ PUT", "h/ HEAD"),
        ("{ method PUT POST } !{ method POST GET }", "h/ PUT", "h/ POST"),
        ("{ path -i /x }", "h/X", "h/xy"),
        ("{ path_end .a .b } !{ path /x.b }", "h/y.b", "h/x.b"),
        ("{ path_reg ^/x/.*\\.bak }", "h/x/a.bak", "h/a.bak"),
        ("{ hdr(role) a.b }", "h/ role=x,a.b", "h/ role=axb"),
        ("!{ req.cook(id) -m found }", "h/", "h/ id=1"),
        ("!{ url_param(key) 7 }", "h/ key=77", "h/ key=7"),
    ] {
        let result = frontend(&format!("http-request deny if {condition}"));
        result.routes(80, &[(refused, "403"), (admitted, "a")]);
        assert!(!result.lines_of(LeftOut).contains(&5), "{condition}");
    }
}

#[test]
fn haproxy_conditions_without_an_exact_translation_admit_nothing() {
    frontend("http-request deny unless { path_beg /x/ -i }").routes(80, &[("h/X/a", "review")]);
    frontend("http-request deny unless { hdr_reg(k) a.*b }").routes(80, &[("h/ k=a,b", "review")]);
}

#[test]
fn nginx_header_with_underscores_is_tested_if_nginx_keeps_it() {
    server("underscores_in_headers on; if ($http_api_key = x) { return 403; }")
        .routes(80, &[("h/ api_key=x", "403"), ("h/ api-key=x", "403")]);
}

#[test]
fn nginx_rewrite_to_two_slashes_gets_a_note() {
    server("location /x { proxy_pass http://a/; }").notes(
        2,
        super::Class::Approximated,
        "one slash",
    );
}

#[test]
fn nginx_conditions_become_rules() {
    for (condition, refused, admitted) in [
        ("$request_method !~ ^(GET|HEAD)$ ", "h/ PUT", "h/ HEAD"),
        (" $http_user_agent ~* 'a b|bot'", "h/ user-agent=Bot", "h/"),
        ("$http_key = ''", "h/", "h/ key=0"),
        ("$http_key ~ ^a?$", "h/", "h/ key=b"),
        ("$http_key", "h/ key=00", "h/ key=0"),
        ("$arg_key != 7", "h/", "h/ key=7"),
        ("$remote_addr = 10.1.0.1", "h/ 10.1.0.1", "h/"),
        ("$uri ~ \\.php$", "h/a.php\n", "h/a.phps"),
    ] {
        server(&format!("if ({condition}) {{ return 403; }}"))
            .routes(80, &[(refused, "403"), (admitted, "a")]);
    }
    server("if ($arg_debug) { return 403; }").routes(80, &[("h/ DEBUG=1", "review")]);
    server(&format!("location /x/ {{ limit_except GET {{ deny all; }} {PASS} }}"))
        .routes(80, &[("h/x/ PUT", "403"), ("h/x/ HEAD", "a"), ("h/ PUT", "a")]);
}

#[test]
fn pattern_with_another_meaning_is_not_copied() {
    for pattern in ["a++a", r"\<a", "[a&&b]", "[a[b]]", "(?x)a", r"\v", "(?!a)"] {
        server(&format!("location ~ {pattern} {{ deny all; }}")).routes(80, &[("h/", "review")]);
    }
}

#[test]
fn too_many_conditions_close_remaining_requests() {
    let rule = |n| format!("http-request deny if {{ hdr(a{n}) 1 }} {{ hdr(b{n}) 1 }}\n");
    frontend(&String::from_iter((0..40).map(rule)))
        .routes(80, &[("h/ a0=1 b0=1", "403"), ("h/ a39=1 b39=1", "review")])
        .notes(3, LeftOut, "too many");
    frontend("http-request deny if { path_end .a } { path_sub b }")
        .routes(80, &[("h/b.a", "review"), ("h/b", "a")]);
}

#[test]
fn test_of_changed_request_gets_review_rule() {
    for (first, second) in [
        ("allow if { src_port 9 }", "set-path /x%[path]"),
        ("del-header Role", "deny unless { hdr(role) staff }"),
        ("set-path /x%[path]", "deny if { path /x/y }"),
        ("set-path /x%[path]", "set-path /z%[path]"),
        ("set-path /x%[path]", "set-header X-Path %[path]"),
        ("auth unless { http_auth(a) }", "auth unless { http_auth(b) }"),
    ] {
        frontend(&format!("http-request {first}\nhttp-request {second}"))
            .routes(80, &[("h/y role=staff", "review")]);
    }
}

#[test]
fn rewrite_follows_prefix_of_each_rule() {
    for action in ["replace-path ^/x/(.*) /v2/\\1", "set-path %[path,regsub(^/x/,/v2/)]"] {
        frontend(&format!(
            "http-request set-header A 1 if {{ path_beg /x/y/ }}\nhttp-request {action}"
        ))
        .routes(
            80,
            &[("h/x/1", "a /v2"), ("h/x/y/1", "a /v2/y"), ("h/x/y", "a /v2/y"), ("h/x", "a")],
        );
    }
    server("location /x { proxy_pass http://a/v2/; } location /y/ { proxy_pass http://a/v2; }")
        .routes(80, &[("h/x/1", "a /v2/"), ("h/xy", "review"), ("h/y/1", "review")])
        .has(r#"path = "/x"; group = "a""#);
    server(&format!("location /x/ {{ rewrite /x/y/(.*) /$1 break; {PASS} }}"))
        .routes(80, &[("h/x/y/1", "a /"), ("h/x/1", "a"), ("h/x/x/y/1", "review")]);
}

#[test]
fn braces_in_headers_stay_text() {
    server(r#"proxy_set_header Host $host; proxy_set_header A "{host} {x} {} ${remote_addr}"; proxy_set_header B "{$host}"; proxy_set_header C $hostname;"#)
        .has(r#"set-request-headers = ["A: {{host}} {{x}} {} {client}"]; remove-request-headers = ["B", "C"]"#);
    frontend("option forwardfor header X-Client\nhttp-request del-header X-Client")
        .has(r#"set-request-headers = ["X-Client: {client}"]"#);
}

#[test]
fn nginx_limits_apply_to_their_location() {
    server(&format!(
        "limit_req_zone $http_x_key zone=z:1m rate=30r/m; error_page 502 503 /50x.html; location = /50x.html {{ root /srv; }} \
         location /x/ {{ limit_req zone=z burst=4; client_max_body_size 0; proxy_read_timeout 1h; \
         proxy_next_upstream error http_503; allow 10.1.0.0/16; deny all; {PASS} }}"
    ))
    .has(r#"max-body = "1m"; error-page = ["502-503: 50x.html"]"#)
    .has(r#"idle-timeout = "1h"; response-timeout = "1h"; allow = ["10.1.0.0/16"]; max-body = "unlimited""#)
    .has(r#"requests-per-minute = 30; request-burst = 5; rate-header = "x-key"; retry-status = 503"#)
    .notes(2, File, "copy /srv/50x.html to /etc/holdfast-proxy/50x.html");
}

#[test]
fn haproxy_limits_and_pages_become_keys() {
    imported(
        "listen a\nmode http\nbind 10.9.0.1:80\nstick-table type ip size 9 store http_req_rate(10s)\n\
         http-request track-sc0 src\nhttp-request deny if { sc_http_req_rate(0) gt 20 }\n\
         http-request deny if { req.body_size ge 100 }\nerrorfile 503 /srv/sorry.http\nretry-on 502 conn-failure\n\
         cookie id insert attr SameSite=Lax\nserver s 10.9.1.1:80",
    )
    .has(r#"cookie-same-site = "lax"; max-body = "99B"; requests-per-second = 2; request-burst = 20"#)
    .has(r#"error-page = ["503: sorry.html"]; retry-status = 502"#);
}

#[test]
fn password_also_protects_later_responses() {
    frontend("http-request auth if { path_beg /x/ } !{ http_auth(staff) }\nhttp-request return if { path /x/y }")
        .routes(80, &[("h/x/1", "a staff"), ("h/x/y", "200 staff"), ("h/", "a")])
        .notes(5, File, "USER:HASH");
}

#[test]
fn only_explicit_allow_replaces_password() {
    let with = |rules: &str| {
        server(&format!("auth_basic Staff; auth_basic_user_file /etc/.users; {rules}"))
    };
    with("satisfy any;").routes(80, &[("h/", "a users")]);
    with("satisfy any; allow 10.1.0.0/16;").routes(80, &[("h/", "a users"), ("h/ 10.1.0.1", "a")]);
    with("allow 10.1.0.0/16; deny all;").routes(80, &[("h/ 10.1.0.1", "a users")]);
}

#[test]
fn different_subrequest_is_not_translated() {
    let with = |directives: &str| {
        server(&format!(
            "auth_request /who; error_page 401 =302 https://login.test/?to=$request_uri; \
             location = /who {{ internal; proxy_pass http://10.9.1.2:9/check; {directives} }}"
        ))
    };
    let host = "proxy_set_header Host $host;";
    with(host)
        .routes(80, &[("h/", "a"), ("h/who", "404")])
        .has(r#"forward-auth = "10.9.1.2-9"; forward-auth-path = "/check""#)
        .has(r#"forward-auth-login = "https://login.test/?to={path}{query}""#);
    with("").routes(80, &[("h/", "review")]);
    for further in ["proxy_set_header X-Group admin;", "proxy_method POST;", "return 403;"] {
        with(&format!("{host} {further}")).routes(80, &[("h/", "review")]);
    }
}

#[test]
fn lists_behind_proxies_cover_both_families() {
    let trust = "set_real_ip_from 10.0.0.5;";
    server(&format!("{trust} deny 10.1.0.0/16; deny fd00::/8;"))
        .has(r#"deny = ["10.1.0.0/16", "fd00::/8"]"#)
        .has(r#"trusted-proxies = ["10.0.0.5/32"]; trusted-header = "X-Real-IP""#);
    server(&format!("{trust} listen 80 odd;")).has(r#"deny = ["0.0.0.0/0", "::/0"]"#);
}

#[test]
fn tcp_service_with_certificate_terminates_tls() {
    let haproxy = |options: &str| {
        imported(&format!(
            "listen a\nbind 10.9.0.1:2 ssl crt /a.pem verify required ca-file /staff.pem alpn mqtt {options}\n\
             bind 10.9.0.1:1\noption redispatch\nserver s 10.9.1.1:1\nserver t 10.9.1.2:1"
        ))
    };
    let nginx = imported(
        "stream { ssl_certificate a.pem; ssl_certificate_key a.key; server { listen 1; listen 2 ssl; ssl_alpn mqtt; \
         ssl_verify_client on; ssl_client_certificate staff.pem; proxy_pass 10.9.1.1:1; } }",
    );
    let protocols = |result: &Outcome| {
        Vec::from_iter(result.spec.listeners.iter().map(|l| format!("{} {}", l.port, l.protocol)))
    };
    for result in [haproxy(""), nginx] {
        result.has(r#"certificates = ["a"]; client-ca = "staff"; alpn = ["mqtt"]"#);
        assert_eq!(protocols(&result), ["2 tls", "1 tcp"]);
        assert_eq!(result.lines_of(LeftOut), [0; 0]);
    }
    haproxy("crl-file /revoked.pem").notes(2, super::Class::Certificate, "--crl /revoked.pem");
}
