//! Tests of settings whose loss would change a service without a clear note.

use super::Class::{LeftOut, Network, NotNeeded};
use super::{Options, attempt, imported, refusal};

const LISTEN: &str = "listen a\nbind 10.9.0.1:80\n";

#[test]
fn unreadable_address_list_is_refused() {
    let rules = "acl w src -f absent\ntcp-request connection reject unless w\nserver s 10.9.1.1:80";
    let message = refusal(&format!("{LISTEN}{rules}"), &[]);
    assert!(
        message.starts_with("main:3: an access rule needs the address list `absent`"),
        "{message}"
    );
}

#[test]
fn tls_to_servers_affects_only_its_own_nginx_server() {
    let result = imported(
        "stream { upstream a { server 10.9.1.1:1; }\n\
         server { listen 1; proxy_pass a; }\nserver { listen 2; proxy_pass a; proxy_ssl on; } }",
    );
    result.has("port = 1").notes(3, LeftOut, "has no listener");
    assert_eq!(result.spec.listeners.len(), 1);
}

#[test]
fn host_name_in_address_list_never_admits_more_clients() {
    let haproxy =
        |rule: &str| format!("{LISTEN}tcp-request connection {rule}\nserver s 10.9.1.1:80");
    let nginx = |rules: &str| {
        format!("stream {{ server {{ listen 1;\nproxy_pass 10.9.1.1:1;\n{rules} }} }}")
    };
    let (office, none) = (r#"allow = ["10.1.0.0/16"]"#, r#"deny = ["0.0.0.0/0"]"#);
    for (text, list) in [
        (haproxy("reject unless { src 10.1.0.0/16 vpn.test }"), office),
        (haproxy("reject if !{ src vpn.test ::ffff:10.1.0.0/112 }"), office),
        (haproxy("reject if { src 10.1.0.0/16 bad.test }"), none),
        (nginx("allow 10.1.0.0/16; allow vpn.test; deny all;"), office),
        (nginx("allow vpn.test;"), none),
        (nginx("deny bad.test;"), none),
    ] {
        imported(&text).has(list).notes(3, LeftOut, "not an address");
    }
}

#[test]
fn lost_condition_of_tcp_service_denies_all() {
    for text in [
        "listen a\nbind 10.9.0.1:80\ntcp-request content reject if { req.len gt 9 }\nserver s 10.9.1.1:80",
        "stream { map $remote_addr $u { 10.1.0.1 10.9.1.1:1; }\nserver { listen 1;\nproxy_pass $u; } }",
    ] {
        imported(text).has(r#"deny = ["0.0.0.0/0"]"#).notes(3, LeftOut, "denies every client");
    }
}

#[test]
fn expected_string_alone_accepts_every_status() {
    let status = |rule: &str| {
        let check = format!("option httpchk\n{rule}http-check expect string OK\n");
        let result = imported(&format!("{LISTEN}{check}server s 10.9.1.1:80 check"));
        result.spec.groups[0].health.check.status.as_ref().map(ToString::to_string)
    };
    assert_eq!(status("").as_deref(), Some("100-599"));
    assert_eq!(status("http-check expect status 204\n").as_deref(), Some("204"));
    assert_eq!(status("http-check expect ! rstatus ^5\n").as_deref(), Some("100-499"));
}

#[test]
fn stop_branch_removes_no_service() {
    let start = "ipvsadm -A -t 10.9.0.1:80 -p\nipvsadm -a -t 10.9.0.1:80 -r 10.9.1.1\n";
    imported(&format!("case $1 in\nstart)\n{start};;\nstop) ipvsadm -C ;;\nesac"))
        .has(r#"persistence = "6m""#)
        .notes(6, NotNeeded, "was skipped");
    imported(&format!("{start}ipvsadm -C\n{start}")).notes(3, LeftOut, "removes the services");
}

#[test]
fn direct_return_without_lips_reports_skipped_check() {
    let text = "virtual_server 10.9.0.1 80 {\nprotocol TCP\nlb_kind DR\nreal_server 10.9.1.1 80 {\nTCP_CHECK {\n}\n}\n}";
    imported(text).notes(1, Network, "second check");
    let options = Options { lip_pool: vec!["10.8.0.0/28".parse().unwrap()], ..Default::default() };
    let notes = attempt(text.as_bytes(), &options, &[]).unwrap().notes;
    assert!(!notes.iter().any(|note| note.reason.contains("second check")));
}

#[test]
fn note_names_check_that_host_name_loses() {
    let with =
        |first| imported(&format!("{LISTEN}server a {first}\nserver b b.test:80 check port 9200"));
    with("10.9.1.1:80 check").notes(4, LeftOut, "loses its own `port`");
    with("a.test:80").notes(4, LeftOut, "is not checked");
    assert_eq!(with("10.9.1.1:80").spec.groups[0].health.check.port, Some(9200));
}

#[test]
fn port_offset_is_reported_as_unsupported() {
    imported(&format!("{LISTEN}server a 10.9.1.1:80\nserver b 10.9.1.2:+10")).notes(
        4,
        LeftOut,
        "port offsets are not supported",
    );
}

#[test]
fn include_loop_is_named() {
    let message =
        refusal("stream { include a; }", &[("a", "server { include b; }"), ("b", "include a;")]);
    assert_eq!(message, "b:1: the includes form a loop, because a includes itself");
}

#[test]
fn long_chain_of_includes_is_refused() {
    let chain: Vec<_> = (0..20).map(|n| (n.to_string(), format!("include {}", n + 1))).collect();
    let files: Vec<_> = chain.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    assert!(refusal("include 0", &files).contains("includes are nested more than 16 deep"));
}
