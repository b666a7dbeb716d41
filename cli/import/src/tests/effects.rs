//! Tests that an import reproduces or reports the source program's defaults.

use holdfast_schema::config::{NumberSet, RequestBody, TlsVersion};
use holdfast_schema::flow::Protocol;

use super::Class::{Approximated, Certificate, LeftOut};
use super::{Options, attempt, imported, refusal};
use crate::report;

const PASS: &str = "proxy_pass http://10.9.1.1;";
const TLS: &str = "listen 443 ssl; ssl_certificate /a.pem; ssl_certificate_key /a.key;";
const HTTP: &str = "listen a\nmode http\n";

#[test]
fn nginx_buffers_requests_unless_it_is_told_not_to() {
    let result = imported(&format!(
        "server {{ listen 80; location / {{ {PASS} }}\nlocation /up/ {{ proxy_request_buffering off; {PASS} }} }}"
    ));
    let http = result.http("h");
    assert_eq!(http.request.request_body, Some(RequestBody::Buffered));
    let rule = http.rules.iter().find(|rule| rule.path_prefix.as_deref() == Some("/up")).unwrap();
    assert_eq!(rule.request.request_body, Some(RequestBody::Streamed));
    assert!(http.keep_header_case && http.strict_header_names);
    result.notes(2, Approximated, "chunked uploads").notes(
        1,
        Approximated,
        "default: proxy_buffering on",
    );
}

#[test]
fn underscores_pass_only_if_every_server_allows_them() {
    let server = |name, setting| {
        format!("server {{ listen 80; server_name {name}; {setting} location / {{ {PASS} }} }}\n")
    };
    let allowing = server("a.test", "underscores_in_headers on;");
    let alone = imported(&allowing);
    assert!(!alone.spec.listeners[0].options.http.strict_header_names);
    assert!(!alone.notes.iter().any(|note| note.setting.contains("underscores")));
    imported(&(allowing + &server("b.test", ""))).has("strict-header-names = true").notes(
        1,
        LeftOut,
        "underscores",
    );
}

#[test]
fn strictest_of_several_rates_applies() {
    let zones = "limit_req_zone $remote_addr zone=a:1m rate=2r/s; limit_req_zone $remote_addr zone=b:1m rate=5r/m;";
    imported(&format!("server {{ listen 80; location / {{\nlimit_req zone=a burst=3;\nlimit_req zone=b burst=99; {PASS} }} }} {zones}"))
        .has("requests-per-minute = 5")
        .has("request-burst = 4")
        .notes(2, LeftOut, "strictest");
}

#[test]
fn limits_of_servers_get_a_queue() {
    let queue = |text: &str| {
        imported(text)
            .spec
            .groups
            .iter()
            .map(|g| (g.queue_timeout_ms, g.max_queued))
            .next()
            .unwrap()
    };
    let nginx = |upstream| {
        format!(
            "upstream u {{ {upstream} }} server {{ listen 80; location / {{ proxy_pass http://u; }} }}"
        )
    };
    assert_eq!(queue(&nginx("server 10.9.1.1;")), (None, None));
    assert_eq!(queue(&nginx("server 10.9.1.1 max_conns=2;")), (Some(60_000), None));
    assert_eq!(
        queue(&nginx("server 10.9.1.1 max_conns=2; queue 9 timeout=3s;")),
        (Some(3_000), Some(9))
    );
    let haproxy = |lines| format!("{HTTP}bind :80\ntimeout connect 4s\n{lines}");
    assert_eq!(queue(&haproxy("server s 10.9.1.1:80 maxconn 2")).0, Some(4_000));
    assert_eq!(
        queue(&haproxy("timeout queue 30s\nserver s 10.9.1.1:80 maxconn 2")).0,
        Some(30_000)
    );
    assert_eq!(queue(&haproxy("retries 0\nserver s 10.9.1.1:80")).0, Some(0));
}

#[test]
fn check_keeps_a_timeout_above_its_interval() {
    for (timeout, millis) in [("10s", 10_000), ("1s", 1_000)] {
        let servers = "server s 10.9.1.1:80 check inter 500\nserver t 10.9.1.2:80 check inter 400";
        let result = imported(&format!(
            "{HTTP}bind :80\noption httpchk\ntimeout check {timeout}\n{servers}"
        ));
        let group = &result.spec.groups[0];
        assert!(
            group.backends.iter().all(|b| group.health_of(b).timeout_ms == millis),
            "{}",
            result.text
        );
    }
}

#[test]
fn haproxy_options_for_bodies_and_header_case_are_kept() {
    imported(&format!("{HTTP}bind :80\noption http-buffer-request\noption h1-case-adjust-bogus-server\nserver s 10.9.1.1:80"))
        .has(r#"request-body = "buffered""#)
        .has("keep-header-case = true");
}

#[test]
fn haproxy_keeps_its_mutual_tls() {
    let result = imported(&format!(
        "global\nssl-default-bind-options ssl-min-ver TLSv1.3\n{HTTP}\
         bind :443 ssl crt /a.pem ca-file /ca.pem verify optional crl-file /ca.crl\n\
         server s 10.9.1.1:443 ssl crt /me.pem ssl-max-ver TLSv1.2"
    ));
    result.notes(5, Certificate, "--ca /ca.pem --crl /ca.crl").notes(
        6,
        Certificate,
        "--key /me.pem --client",
    );
    let (http, group) = (&result.spec.listeners[0].options.http, &result.spec.groups[0]);
    assert!(http.client_certificate_optional && http.rules.is_empty());
    assert_eq!(
        (http.tls_version, group.backend_tls_version),
        (Some(TlsVersion::V13), Some(TlsVersion::V12))
    );
    assert_eq!(group.backend_certificate.as_deref(), Some("me"));
    assert!(group.backend_ca.is_some(), "haproxy verifies servers by default");
}

#[test]
fn nginx_requires_certificates_only_where_it_did() {
    let ca = "ssl_client_certificate /ca.pem; ssl_crl /ca.crl;";
    let result = imported(&format!(
        "server {{ {TLS} server_name open.test; ssl_protocols TLSv1.3; location / {{ {PASS} }} }}\n\
         server {{ {TLS} server_name closed.test; {ca} ssl_verify_client on; location / {{ {PASS} }} }}\n\
         server {{ {TLS} server_name mixed.test; {ca} ssl_verify_client optional; location / {{ {PASS} }}\n\
         location /in/ {{ if ($ssl_client_verify != SUCCESS) {{ return 403; }} {PASS} }} }}"
    ));
    result.has(r#"tls-version = "1.3""#).has("client-certificate-optional = true").notes(
        2,
        Certificate,
        "--crl /ca.crl",
    );
    let required = |host| {
        let rules = result.http(host).rules.into_iter().filter(|rule| rule.require_certificate);
        Vec::from_iter(rules.map(|rule| rule.path_prefix.unwrap_or_default()))
    };
    let expected = [vec![""], vec!["/in"], vec![]];
    assert_eq!(["closed.test", "mixed.test", "h"].map(required), expected, "{}", result.text);
}

#[test]
fn servers_with_different_client_cas_are_closed() {
    let server = |name| {
        format!(
            "server {{ {TLS} server_name {name}; ssl_client_certificate /{name}.pem; ssl_verify_client on; location / {{ {PASS} }} }}"
        )
    };
    imported(&(server("a.test") + &server("b.test")))
        .routes(443, &[("a.test/", "review"), ("b.test/", "review")]);
}

#[test]
fn nginx_presents_its_certificate_to_servers() {
    let settings = "proxy_ssl_certificate /me.pem; proxy_ssl_certificate_key /me.key; proxy_ssl_protocols TLSv1.2;";
    imported(&format!(
        "server {{ listen 80; location / {{ {settings} proxy_pass https://10.9.1.1; }} }}"
    ))
    .has(r#"backend-certificate = "me"; backend-tls-version = "1.2""#);
}

#[test]
fn certbot_paths_get_both_ways_to_renew() {
    let live = "/etc/letsencrypt/live/a.test-0001";
    let files =
        format!("ssl_certificate {live}/fullchain.pem; ssl_certificate_key {live}/privkey.pem;");
    imported(&format!("server {{ listen 443 ssl; server_name a.test www.a.test _; {files} location / {{ {PASS} }} }}"))
        .notes(1, LeftOut, "--acme a.test,www.a.test --agree-terms")
        .notes(1, LeftOut, "--deploy-hook 'holdfast certificate replace a.test-0001 --chain /etc");
    imported(&format!("{HTTP}bind :443 ssl crt {live}/both.pem\nserver s 10.9.1.1:80")).notes(
        3,
        LeftOut,
        "--acme a.test ",
    );
}

#[test]
fn report_begins_with_the_worst_and_counts_the_harmless() {
    let result = imported(&format!(
        "sendfile on;\nserver {{ listen 80;\nadd_header A b;\nexpires 1h;\nlocation /a/ {{ root /a; }}\nlocation / {{ {PASS} }} }}"
    ));
    let text = report(&result.notes, false);
    let position = |part| text.find(part).unwrap_or_else(|| panic!("{part} is not in {text}"));
    assert!(
        ["main:5: left out", "main:4: left out", "main:3: approximated", "PLACEHOLDER:"]
            .map(position)
            .is_sorted()
    );
    assert!(
        text.contains("#keeping-nginx-as-a-backend")
            && text.contains("not needed 1 (`--all-notes`"),
        "{text}"
    );
    assert!(!text.contains("sendfile") && report(&result.notes, true).contains("sendfile"));
}

#[test]
fn floating_address_becomes_listeners_for_the_machines() {
    let file = |lines| {
        format!(
            "vrrp_instance web {{\ntrack_script {{\nchk\n}}\nvirtual_ipaddress {{\n10.9.0.1\n}}\n{lines}\n}}"
        )
    };
    let ports = vec![(Protocol::Tcp, NumberSet::new([80..=80, 443..=443]).unwrap())];
    let mut options = Options { ports, ..Default::default() };
    let roles = |text: String, options: &Options| {
        let result = attempt(text.as_bytes(), options, &[]).unwrap();
        result.notes(2, Approximated, "check of port 80").notes(1, LeftOut, "rules on addresses");
        let group = &result.spec.groups[0];
        assert_eq!(
            (result.spec.listeners[0].ports().to_string(), group.health.check.port),
            ("80,443".into(), Some(80))
        );
        (
            Vec::from_iter(group.backends.iter().map(|b| (b.address.ip().to_string(), b.backup))),
            group.single_active,
        )
    };
    let unicast = "state BACKUP\nunicast_src_ip 10.9.0.12\nunicast_peer {\n10.9.0.11\n}";
    assert_eq!(
        roles(file(unicast), &options),
        (vec![("10.9.0.11".into(), false), ("10.9.0.12".into(), true)], false)
    );
    assert!(attempt(file("").as_bytes(), &options, &[]).err().unwrap().hint.contains("--machine"));
    options.machines = vec![[10, 9, 0, 21].into(), [10, 9, 0, 22].into()];
    assert_eq!(
        roles(file("nopreempt"), &options),
        (vec![("10.9.0.21".into(), false), ("10.9.0.22".into(), false)], true)
    );
    assert!(refusal(&file(""), &[]).contains("no keepalived service"));
    assert!(
        attempt(format!("{HTTP}bind :80").as_bytes(), &options, &[])
            .err()
            .unwrap()
            .hint
            .contains("only to keepalived")
    );
}

#[test]
fn nginx_switches_ignore_case() {
    imported(&format!(
        "server {{ {TLS} ssl_protocols tlsv1.3; ssl_verify_client On; ssl_client_certificate /clients.pem;
        location / {{ proxy_pass https://10.9.1.1; proxy_ssl_verify ON; proxy_ssl_trusted_certificate /servers.pem; }} }}"
    ))
    .has("client-ca = \"clients\"")
    .has("backend-ca = \"servers\"")
    .has(r#"tls-version = "1.3""#);
}

#[test]
fn misspelled_verification_admits_no_stranger() {
    let ca = "ssl_verify_client optinal; ssl_client_certificate /ca.pem;";
    imported(&format!("server {{ {TLS} {ca} location / {{ {PASS} }} }}"))
        .routes(443, &[("a/", "review")]);
    assert!(
        imported(&format!("stream {{ server {{ {TLS} {ca} proxy_pass 10.9.1.1:1; }} }}"))
            .is_closed()
    );
    let haproxy = imported(&format!(
        "{HTTP}bind :443 ssl crt /a.pem ca-file /ca.pem verify requierd\nserver a 10.9.1.1:80"
    ));
    let http = &haproxy.spec.listeners[0].options.http;
    assert!(http.client_ca.is_some() && !http.client_certificate_optional);
}

#[test]
fn servers_receive_the_same_names() {
    imported("server { listen 8004; location / { proxy_set_header Host $host; proxy_pass https://10.9.1.1; } }")
        .has(r#"set-request-headers = ["Host: {host}"]"#)
        .has("backend-sni = \"none\"");
}

#[test]
fn haproxy_timeouts_are_kept_or_reported() {
    imported(
        "listen a\nbind :1\noption ssl-hello-chk\ntimeout check 10s\nserver a 10.9.1.1:1 check",
    )
    .has(r#"health = { type = "tcp", tls = true, timeout = "10s" }"#);
    imported(&format!("{HTTP}timeout client 30s\ntimeout server 15min\nbind :443 ssl crt /a.pem no-tls-tickets\nserver a 10.9.1.1:80"))
        .has("idle-timeout = \"15m\"")
        .notes(1, Approximated, "default: retry-on")
        .notes(3, Approximated, "stalled client")
        .notes(5, Approximated, "session tickets")
        .notes(5, Approximated, "HTTP/2");
}

#[test]
fn unverified_checks_and_kept_ports_are_reported() {
    imported(&format!(
        "{HTTP}bind :80\nserver a 10.9.1.1:443 check ssl verify required ca-file /ca.pem"
    ))
    .notes(1, Approximated, "health checks verify");
    imported(&format!(
        "server {{ listen 80; location / {{\nproxy_set_header Host $host; {PASS} }} }}"
    ))
    .notes(2, Approximated, "including a port");
}
