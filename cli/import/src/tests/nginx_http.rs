//! Tests the translation of nginx's `http` blocks, and of its routing by the TLS server name.

use super::Class::{Certificate, LeftOut};
use super::{NGINX_HTTP, Outcome, imported};

/// Imports a server whose further directives are in line 2.
pub fn server(directives: &str) -> Outcome {
    imported(&format!(
        "http {{ upstream a {{ server 10.9.1.1; }} server {{ location / {{ proxy_pass http://a; }}\n{directives} }} }}"
    ))
}

#[test]
fn http_servers_keep_their_meaning() {
    let result = imported(NGINX_HTTP);
    result
        .routes(80, &[("a/", "301 https")])
        .routes(443, &[("a/", "pages"), ("a/api/x", "api-2"), ("a/apiary", "api-2"), ("a/api/docs/x", "pages"), ("a/private/x", "403")])
        .routes(443, &[("a/app", "301 /app/{query}"), ("a/app/old/x", "410"), ("a/app/old/kept/x", "api-2")])
        .routes(443, &[("media.test/ping", "api"), ("x.media.test/", "api"), ("www.media.test/ping", "200")])
        .routes(443, &[("old.media.test/x", "308 https://media.test{path}")])
        .has(r#"idle-timeout = "2m"; scheduler = "least-connections""#)
        .has(r#"certificates = ["shop", "media"]; gzip = true; response-timeout = "2m"; access-log = "files"; access-log-format = "combined""#)
        .has(r#"status = 200; body = "up\n"; content-type = "text/html""#)
        .has(r#"remove-response-headers = ["Server"]"#)
        .has(r#"set-request-headers = ["Host: api"]"#)
        .notes(21, Certificate, "--chain /etc/tls/shop/fullchain.pem --key '/etc/tls/shop/the key.pem'`");
    assert_eq!(result.lines_of(LeftOut), [0; 0], "{:#?}", result.notes);
    let uses_tls = |request| {
        let name = result.route(443, request);
        result.spec.groups.iter().find(|group| group.name == name).unwrap().backend_tls
    };
    assert!(uses_tls("media.test/") && !uses_tls("shop.test/api"));
}

#[test]
fn inexpressible_restriction_gets_review_rule() {
    let pass = "proxy_pass http://a;";
    for (directives, closed, open) in [
        (format!("location /x/ {{ auth_basic staff; {pass} }}"), "h/x/", Some("h/y")),
        (
            format!("auth_request /who; location /x/ {{ auth_request off; {pass} }}"),
            "h/y",
            Some("h/x/"),
        ),
        (
            format!("location /x/ {{ limit_except GET {{ deny 10.1.0.1; }} {pass} }}"),
            "h/x/",
            Some("h/y"),
        ),
        ("location /x/ { proxy_pass http://a/$arg_a/; }".to_owned(), "h/x/", Some("h/y")),
        (
            "} server { server_name ~^(?!out); location / { return 403; }".to_owned(),
            "in.test/",
            None,
        ),
    ] {
        let result = server(&directives);
        result.routes(80, &[(closed, "review")]).notes(2, LeftOut, "review-N");
        result.routes(80, Vec::from_iter(open.map(|request| (request, "a"))).as_slice());
    }
}

#[test]
fn rewritten_path_closes_only_its_location() {
    server("location /x { proxy_pass http://a/; } location /y { rewrite ^ /z break; proxy_pass http://a; }")
        .routes(80, &[("h/x1", "review"), ("h/y/1", "review"), ("h/", "a")]);
}

#[test]
fn shared_access_rules_become_lists() {
    server("allow 10.1.0.0/16; deny all; location /x/ { deny all; }")
        .has(r#"allow = ["10.1.0.0/16"]"#)
        .routes(80, &[("h/", "a"), ("h/x/", "403")]);
}

#[test]
fn client_certificates_stay_required() {
    let tls = "listen 443 ssl; ssl_certificate a.crt; ssl_certificate_key a.key;";
    let verify = "server_name in.test; ssl_verify_client on; ssl_client_certificate staff.crt;";
    server(&format!("{tls} {verify}")).has(r#"client-ca = "staff""#).routes(443, &[("h/", "a")]);
    server(&format!("{tls} }} server {{ {tls} {verify} location / {{ proxy_pass http://a; }}"))
        .has("client-certificate-optional = true")
        .has(r#"group = "a"; require-certificate = true"#)
        .routes(443, &[("in.test/", "a"), ("h/", "a")]);
}

#[test]
fn redirecting_rewrite_becomes_rule() {
    server("rewrite ^/(.*)$ https://new.test/$1 permanent;")
        .routes(80, &[("h/x", "301 https://new.test{path}{query}")]);
    server("rewrite ^/old$ /new? redirect;").routes(80, &[("h/old", "302 /new"), ("h/older", "a")]);
}

#[test]
fn server_name_map_becomes_tls_listener() {
    let text = "stream { map $ssl_preread_server_name $u { hostnames; .a.test a; x.a.test b; y.a.test \"\"; default b; }\n\
                upstream a { server 10.9.1.1:443; } upstream b { server 10.9.1.2:443; }\n\
                server { listen 443; ssl_preread on; proxy_pass $u; proxy_protocol on; } }";
    let result = imported(text);
    result
        .has(r#"protocol = "tls"; group = "b"; idle-timeout = "10m"; client-address = "proxy-v1""#)
        .routes(
            443,
            &[
                ("a.test/", "a"),
                ("z.a.test/", "a"),
                ("x.a.test/", "b"),
                ("y.a.test/", "refused"),
                ("c/", "b"),
            ],
        );
    assert_eq!(result.notes(1, LeftOut, "without TLS").lines_of(LeftOut), [1]);
}
