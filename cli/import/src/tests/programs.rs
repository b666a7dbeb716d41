//! Tests that each program's settings keep their meaning.

use holdfast_schema::config::CheckType;

use super::Class::{Approximated, LeftOut, Network, NotNeeded, Placeholder};
use super::{HAPROXY, IPVS, KEEPALIVED, NGINX, Options, attempt, imported, refusal};
use crate::Mark;

#[test]
fn keepalived_services_keep_their_meaning() {
    let result = imported(KEEPALIVED);
    result
        .has(r#"name = "shop"; vip = "10.9.0.1"; group = "shop"; mode = "dsr-l2"; ports = [80, 443]"#)
        .has(r#"scheduler = "round-robin"; persistence = "6m"; persistence-prefix = 24; no-backend = "reject""#)
        .has("min-healthy = 2")
        .has(r#"address = "10.9.1.1"; max-connections = 500"#)
        .has(r#"address = "10.9.1.9"; backup = true; health = { type = "none" }"#)
        .has(r#"mode = "dnat"; idle-timeout = "5m"; scheduler = "source-hash""#)
        .notes(4, NotNeeded, "router_id")
        .notes(6, Network, "VRRP");
    assert_eq!(result.lines_of(LeftOut), [0; 0]);
    let shop = &result.spec.groups[0];
    let (first, second) = (shop.health_of(&shop.backends[0]), shop.health_of(&shop.backends[1]));
    assert_eq!(
        (first.interval_ms, first.timeout_ms, first.rise, first.fall),
        (10_000, 5_000, 1, 3)
    );
    assert_eq!((first.check.kind, first.check.port), (CheckType::Https, Some(443)));
    assert_eq!(
        (first.check.path.as_str(), first.check.host.as_deref()),
        ("/ready", Some("shop.test"))
    );
    assert_eq!(first.check.status.unwrap().to_string(), "200,204-206");
    assert!(first.check.digest.is_some());
    assert_eq!((second.check.kind, second.check.port, second.fall), (CheckType::Tcp, Some(80), 2));
    let dns = &result.spec.groups[1].health;
    assert_eq!((dns.check.kind, dns.interval_ms, dns.fall), (CheckType::Udp, 60_000, 4));
    assert_eq!(
        dns.check.send_hex.as_deref(),
        Some("484601000001000000000000016104746573740000010001")
    );
}

#[test]
fn backend_without_digest_inherits_none() {
    let server =
        |n, url| format!("real_server 10.9.1.{n} 80 {{\nHTTP_GET {{\nurl {{\n{url}\n}}\n}}\n}}\n");
    let digest = format!("digest {}", "a".repeat(32));
    let result = imported(&format!(
        "virtual_server 10.9.0.1 80 {{\n{}{}}}",
        server(1, &*digest),
        server(2, "path /b")
    ));
    let group = &result.spec.groups[0];
    let digests: Vec<_> =
        group.backends.iter().map(|b| group.health_of(b).check.digest.is_some()).collect();
    assert_eq!(digests, [true, false]);
}

#[test]
fn misc_check_becomes_program_with_arguments() {
    let text = "virtual_server 10.9.0.1 80 {\nreal_server 10.9.1.1 80 {\nMISC_CHECK {\n\
                misc_path \"/opt/probe.sh -q 'a b'\"\nmisc_dynamic\n}\n}\n}";
    let result = imported(text);
    result.notes(4, Approximated, "check-programs").notes(5, LeftOut, "weights");
    let check = &result.spec.groups[0].health.check;
    assert_eq!(
        (check.program.as_deref(), &check.arguments),
        (Some("probe.sh"), &vec!["-q".into(), "a b".into()])
    );
}

#[test]
fn ipvs_rules_keep_their_meaning() {
    let result = imported(IPVS);
    result
        .has(r#"port = 443; group = "tcp-10.9.0.1-443"; mode = "dnat"; persistence = "2m"; persistence-prefix = 16"#)
        .has(r#"address = "10.9.1.1:8443"; weight = 1000; max-connections = 70"#)
        .has(r#"address = "10.9.1.2:8443"; weight = 500"#)
        .has(r#"mode = "dsr-tunnel"; idle-timeout = "5m"; tunnel = "gre"; scheduler = "round-robin""#)
        .has(r#"address = "[fd00:1::2]:53"; weight = 0"#)
        .has(r#"ports = "all"; scheduler = "least-connections"; persistence = "6m"; persistence-table = "fwmark-7""#)
        .has(r#"health = { type = "none" }"#)
        .notes(7, Placeholder, "--fwmark");
    assert_eq!((result.spec.listeners.len(), result.spec.lip_pool.len()), (4, 2));
    assert_eq!(result.lines_of(LeftOut), [0; 0]);
}

#[test]
fn ipvsadm_script_applies_commands_in_order() {
    let script = "#!/bin/sh\nVIP=10.9.0.1\nipvsadm -A -t 10.9.0.9:1\nipvsadm -C\n\
                  sudo /sbin/ipvsadm --add-service --tcp-service $VIP:80 \\\n --scheduler=wrr\n\
                  ipvsadm -a -t $VIP:80 -r 10.9.1.1 -m; ipvsadm -a -t $VIP:80 -r web.test -m -w2\n\
                  ipvsadm -a -t $VIP:80 -r 10.9.1.3 -m\nipvsadm -d -t $VIP:80 -r 10.9.1.3\n\
                  ipvsadm -e -t $VIP:80 -r 10.9.1.1 -m -w 7 --shiny\nipvsadm -a -t $VIP:81 -r 10.9.1.1";
    let result = imported(script);
    result
        .has(r#"address = "10.9.1.1:80"; weight = 7"#)
        .has(r#"weight = 2; host = "web.test"; port = 80"#);
    result.notes(10, LeftOut, "--shiny").notes(11, LeftOut, "has not been added");
    assert_eq!((result.spec.listeners.len(), result.spec.groups[0].backends.len()), (1, 1));
}

#[test]
fn rr_ignores_weights_except_zero() {
    let servers =
        [(1, 9), (2, 3), (3, 0)].map(|(n, w)| format!("-a -t 10.9.0.1:80 -r 10.9.1.{n} -w {w}\n"));
    let result = imported(&format!("-A -t 10.9.0.1:80 -s rr\n{}", servers.concat()));
    let weights: Vec<_> =
        result.spec.groups[0].backends.iter().map(|backend| backend.weight).collect();
    assert_eq!(weights, [100, 100, 0]);
    result.notes(1, NotNeeded, "ignores weights");
}

#[test]
fn haproxy_proxies_keep_their_meaning() {
    let result = imported(HAPROXY);
    result
        .has(r#"idle-timeout = "1h"; client-address = "proxy-v2"; reset-dead-after = 0; ports = [5432, "6000-6010"]"#)
        .has(r#"scheduler = "least-connections"; persistence = "20m"; persistence-prefix = 24"#)
        .has(r#"allow = ["10.20.0.0/16"]; deny = ["10.20.7.0/24"]; max-connections = 900"#)
        .has("max-connections-per-client = 8; max-new-connections-per-client = 5; retries = 2")
        .has(r#"slow-start = "30s""#)
        .has(r#"health = { type = "tcp", send-hex = "0000001400030000757365720070726f62650000", expect-hex = "52000000", interval = "4s", timeout = "4s", fall = 2 }"#)
        .has(r#"address = "10.9.1.1:5432"; weight = 30; max-connections = 200"#)
        .has(r#"health = { port = 5433, proxy-header = "none" }"#)
        .has(r#"weight = 10; host = "db.far.test"; port = 5432; backup = true"#)
        .has(r#"address = "10.9.1.4"; drain = true; health = { type = "none" }"#)
        .notes(36, NotNeeded, "always set")
        .notes(34, Placeholder, "--vip")
        .notes(39, Placeholder, "--loopback")
        .notes(42, LeftOut, "monitoring");
    assert_eq!(result.lines_of(LeftOut), [42]);
    let check = &result.spec.groups[1].health.check;
    assert_eq!((check.method.as_deref(), check.host.as_deref()), (Some("HEAD"), Some("site.test")));
    assert_eq!(check.status.as_ref().unwrap().to_string(), "200-399");
}

#[test]
fn tcp_check_dialogue_becomes_steps() {
    let text = "listen a\nbind 10.9.0.1:1\noption tcp-check\ntcp-check connect port 7\ntcp-check send A\\n\n\
                tcp-check send B\\n\ntcp-check expect rstring b\ntcp-check send QUIT\\n\n\
                tcp-check expect string bye\nserver s 10.9.1.1:1 check";
    let result = imported(text);
    let check = &result.spec.groups[0].health.check;
    let steps =
        check.steps.iter().map(|step| (step.send.as_deref().unwrap(), step.expect.as_deref()));
    assert_eq!(Vec::from_iter(steps), [("A\n", None), ("B\n", Some("b")), ("QUIT\n", Some("bye"))]);
    assert_eq!((check.port, result.lines_of(LeftOut)), (Some(7), vec![]));
}

#[test]
fn tls_without_certificate_gets_no_listener() {
    let result =
        imported("listen a\nbind 10.9.0.1:80\nbind 10.9.0.1:443 ssl\nserver s 10.9.1.1:80");
    result.has("port = 80").notes(3, LeftOut, "has no listener");
}

#[test]
fn untranslated_access_rule_denies_all_unless_it_counts() {
    let text = "listen a\nbind 10.9.0.1:80\nacl x src 10.1.0.0/16\nacl y dst 10.9.0.1\nacl z src -f list\n\
                tcp-request content reject if x y\ntcp-request content reject if z\nserver s 10.9.1.1:80";
    let result =
        attempt(text.as_bytes(), &Options::default(), &[("list", "# bad\n10.3.0.1\n")]).unwrap();
    result.has(r#"deny = ["0.0.0.0/0"]"#).notes(6, LeftOut, "denies every client");
    let text = text.replace("if x y", "if x { sc0_conn_cnt gt 9 }");
    let result =
        attempt(text.as_bytes(), &Options::default(), &[("list", "# bad\n10.3.0.1\n")]).unwrap();
    result.has(r#"deny = ["10.3.0.1/32"]"#).notes(6, LeftOut, "reject");
}

#[test]
fn nginx_streams_keep_their_meaning() {
    let result = imported(NGINX);
    result
        .has(r#"idle-timeout = "10m"; client-address = "proxy-v1"; ports = [25, 587]; scheduler = "source-hash""#)
        .has(r#"allow = ["10.20.0.0/16"]; deny = ["10.20.7.7/32"]; max-connections-per-client = 5; retries = 2"#)
        .has(r#"address = "10.9.1.1:25"; weight = 4; max-connections = 50"#)
        .has(r#"weight = 1; drain = true; health = { type = "none" }"#)
        .has(r#"host = "relay.test"; port = 2525; backup = true"#)
        .has(r#"health = { type = "udp", rise = 1, fall = 1 }"#)
        .notes(8, Approximated, "passive checks");
    let time = &result.spec.listeners[1];
    assert_eq!(
        (time.idle_timeout_ms, time.options.allow.len(), time.options.deny.len()),
        (90_000, 0, 0)
    );
    assert_eq!(result.lines_of(LeftOut), [0; 0]);
}

#[test]
fn nginx_http_server_becomes_http_listener() {
    let text = "http {\nupstream app { server 10.9.1.1; }\nserver {\nlocation / { proxy_pass http://app; }\n\
                location /files { root /srv; }\n}\n}";
    imported(text)
        .has(r#"address = "10.9.1.1:80""#)
        .routes(80, &[("a/", "app"), ("a/files/x", "404")])
        .notes(5, LeftOut, "/files");
}

#[test]
fn options_replace_every_placeholder() {
    let options = Options {
        lip_pool: vec!["10.8.0.0/28".parse().unwrap(), "fd00:8::/120".parse().unwrap()],
        vips: vec!["10.9.0.80".parse().unwrap()],
        loopback: "10.9.1.80".parse().ok(),
        marks: vec![Mark {
            mark: 7,
            vip: "10.9.0.7".parse().unwrap(),
            ports: holdfast_schema::config::NumberSet::single(21),
        }],
        ..Default::default()
    };
    let [haproxy, ipvs] = [HAPROXY, IPVS].map(|text| {
        assert!(imported(text).text.contains("# PLACEHOLDER"));
        let result = attempt(text.as_bytes(), &options, &[]).unwrap();
        assert!(!result.text.contains("PLACEHOLDER") && result.lines_of(Placeholder).is_empty());
        result
    });
    haproxy.has(r#"vip = "10.9.0.80""#).has(r#"address = "10.9.1.80:8080""#);
    ipvs.has(r#"vip = "10.9.0.7"; port = 21"#);
}

#[test]
fn loopback_service_is_not_published_on_vip() {
    let options = Options { vips: vec!["10.9.0.80".parse().unwrap()], ..Default::default() };
    let result =
        attempt(b"listen a\nbind 127.0.0.1:1\nserver s 203.0.113.1:1", &options, &[]).unwrap();
    result.has(r#"vip = "203.0.113.2""#).notes(2, Placeholder, "loopback");
}

#[test]
fn file_without_services_is_refused() {
    assert!(refusal("vrrp_instance a {\n}", &[]).contains("no keepalived service"));
    assert!(refusal("kind = \"cluster\"", &[]).contains("not recognised"));
}

#[test]
fn short_udp_flows_become_udp_replies() {
    let nginx = |inherited: &str, own: &str| {
        let listen = "listen 192.0.2.1:53 udp; listen 192.0.2.1:53;";
        format!(
            "stream {{\n{inherited}\nserver {{\n{listen}\nproxy_pass 10.0.0.1:53;\n{own}\n}}\n}}"
        )
    };
    let ipvs = "-A -u 192.0.2.1:53 -s rr -o\n-a -u 192.0.2.1:53 -r 10.0.0.1:53 -g";
    let keepalived =
        "virtual_server 192.0.2.1 53 {\nprotocol UDP\nops\nreal_server 10.0.0.1 53 {\n}\n}";
    for (text, expected) in [
        (&*nginx("proxy_responses 1;", ""), &[None, Some(1)][..]),
        (&nginx("proxy_responses 1;", "proxy_responses 0;"), &[None, Some(0)]),
        (&nginx("proxy_responses 1;", "proxy_responses 1000;"), &[None, None]),
        (ipvs, &[Some(0)]),
        (keepalived, &[Some(0)]),
    ] {
        let outcome = imported(text);
        let mut found =
            Vec::from_iter(outcome.spec.listeners.iter().map(|l| l.options.udp_replies));
        found.sort();
        assert_eq!(found, expected, "{}", outcome.text);
        assert!(outcome.notes.iter().all(|note| note.class != LeftOut), "{}", outcome.text);
    }
    imported(&nginx("", "proxy_responses 1000;")).notes(6, Approximated, "`idle-timeout`");
}
