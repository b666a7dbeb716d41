//! Tests settings whose omission could do harm. The importer must either translate each of them, or produce a
//! configuration that refuses the affected traffic.

use holdfast_config::parse_cluster;
use holdfast_schema::config::BackendSpec;

use super::Class::{Approximated, LeftOut, NotNeeded, Placeholder};
use super::{Options, Outcome, attempt, imported};
use crate::report;

/// Imports a TCP proxy with one checked server. `lines` begin in line 3.
fn listen(lines: &str) -> Outcome {
    imported(&format!("listen a\nbind 10.9.0.1:80\n{lines}\nserver s 10.9.1.1:80 check"))
}

/// Imports a virtual server with one real server. `lines` begin in line 3.
fn virtual_server(lines: &str) -> Outcome {
    imported(&format!(
        "virtual_server 10.9.0.1 80 {{\nprotocol TCP\n{lines}\nreal_server 10.9.1.1 80 {{\n}}\n}}"
    ))
}

/// Imports a real server with these lines, which begin in line 4.
fn real_server(lines: &str) -> Outcome {
    virtual_server(&format!("real_server 10.9.1.2 80 {{\n{lines}\n}}"))
}

fn with_vip(text: &str) -> Outcome {
    let options = Options { vips: vec!["10.9.0.1".parse().unwrap()], ..Default::default() };
    attempt(text.as_bytes(), &options, &[]).unwrap()
}

#[track_caller]
fn assert_closed(input: &str, result: &Outcome) {
    let has_note =
        result.notes.iter().any(|note| note.class == LeftOut && note.reason.contains("REVIEW"));
    assert!(
        result.is_closed() && has_note,
        "{input}\n{}{}",
        result.text,
        report(&result.notes, true)
    );
}

#[track_caller]
fn assert_open(input: &str, result: &Outcome) {
    let is_open = !result.text.contains("deny") && !result.text.contains("REVIEW");
    assert!(is_open, "{input}\n{}{}", result.text, report(&result.notes, true));
}

/// Describes each backend of the first group with a letter: `p` (primary), `b` (backup) or `d` (drained). A nonzero
/// priority is shown too.
fn roles(result: &Outcome) -> String {
    let role = |b: &BackendSpec| {
        if b.draining {
            'd'
        } else if b.backup {
            'b'
        } else {
            'p'
        }
    };
    result.spec.groups[0]
        .backends
        .iter()
        .map(|b| format!("{}{}", role(b), b.priority).replace('0', ""))
        .collect()
}

fn fronts(result: &Outcome) -> Vec<String> {
    result.spec.listeners.iter().map(|l| format!("{} {}", l.name, l.front())).collect()
}

#[test]
fn unlisted_haproxy_setting_closes_listener() {
    for lines in [
        "shiny on",
        "option shiny",
        "mode health",
        "use-server s if { src 10.1.0.0/16 }",
        "dispatch 10.9.1.9:80",
        "filter spoe engine waf config waf.conf",
        "monitor-net 10.1.0.0/16",
        "source 0.0.0.0 usesrc clientip",
        "balance hash dst",
        "tcp-response content reject if { res.len gt 9 }",
        "stick-table type integer size 1\nstick on nbsrv",
        "default-server shiny 1",
        "default-server track b/s",
        "default-server agent-check agent-port 9",
        "default-server observe layer4",
        "default-server weight \"${WEIGHT}\"",
        "server t 10.9.1.2:80 send-proxy",
        "server t 10.9.1.2:+1\nserver u 10.9.1.3:80 backup",
        ".if defined(OPEN)\n.else\ntcp-request connection reject\n.endif",
        "server t 10.9.1.2:80\n.if defined(B)\nlisten b\n.endif\nbackend c",
        "server t 10.9.1.2:80\nglobal\nshiny\nbackend c",
    ] {
        assert_closed(lines, &listen(lines));
    }
    for options in ["accept-proxy", "shiny", "ssl crt a.pem verify required", "ssl crt-list a.txt"]
    {
        let tls = if options.contains("ssl") { "ssl" } else { "" };
        assert_closed(
            options,
            &imported(&format!("listen a\nbind 10.9.0.1:80 {options}\nserver s 10.9.1.1:80 {tls}")),
        );
    }
}

#[test]
fn harmless_haproxy_settings_leave_listener_open() {
    for lines in [
        "option tcplog\nlog global\nlog-format %ci\nretry-on conn-failure\nhash-type consistent\nclitcpka-idle 9s",
        "bind 10.9.0.1:81 name b tfo mss 1400 backlog 9 thread all",
        "default-server init-addr none fastinter 1s maxqueue 9 tcp-ut 9s no-sslv3 source 10.9.0.9 id 3",
        "tcp-request content set-var(sess.a) src\ntcp-request content capture src len 9",
        "tcp-request connection reject if { fe_sess_rate gt 100 }",
        ".if defined(A)\noption tcplog\n.else\ntimeout connect 1s\n.endif",
        "balance rdp-cookie\npersist rdp-cookie\nstick on req.payload_lv(43,1)",
    ] {
        assert_open(lines, &listen(lines));
    }
}

#[test]
fn review_comment_restores_translated_lists() {
    let rule = "tcp-request connection reject unless { src 10.1.0.0/16 }";
    let closed = listen(&format!("{rule}\nshiny")).text;
    let opened = closed.replace("deny = [\"0.0.0.0/0\"]\n", "").replace("# allow", "allow");
    assert_eq!(parse_cluster(&opened, "opened").unwrap(), listen(rule).spec, "{closed}");
}

#[test]
fn tcp_listener_denies_clients_of_other_backends() {
    let frontend = |rules: &str| {
        imported(&format!(
            "frontend f\nbind 10.9.0.1:80\n{rules}\nbackend a\nserver s 10.9.1.1:80\nbackend b\nserver s 10.9.1.2:80\n\
             backend none\nbackend web\nmode http\nserver s 10.9.1.3:80"
        ))
    };
    let (office, others) = (r#"allow = ["10.1.0.0/16"]"#, r#"deny = ["10.1.0.0/16"]"#);
    frontend("use_backend none unless { src 10.1.0.0/16 }\ndefault_backend a").has(office).notes(
        3,
        LeftOut,
        "one group",
    );
    frontend("use_backend b if { src 10.1.0.0/16 }\ndefault_backend a").has(others);
    frontend("use_backend b if { src 10.1.0.0/16 }").has(office);
    assert!(frontend("use_backend b if { req.len gt 0 }\ndefault_backend a").is_closed());
    assert!(frontend("use_backend a if { src 10.1.0.0/16 }\ndefault_backend web").is_closed());
    assert_open("nbsrv", &frontend("use_backend b if { nbsrv(a) eq 0 }\ndefault_backend a"));
    assert!(frontend("use_backend b if { nbsrv(b) gt 0 }\ndefault_backend a").is_closed());
    let by_port = frontend("bind 10.9.0.1:81\nuse_backend b if { dst_port 81 }\ndefault_backend a");
    let groups = Vec::from_iter(by_port.spec.listeners.iter().map(|l| (l.port, l.group.as_str())));
    assert_eq!(groups, [(80, "a"), (81, "b")]);
}

#[test]
fn tcp_rules_never_admit_more_clients() {
    for lines in [
        "tcp-request connection accept\ntcp-request session reject",
        "tcp-request connection expect-proxy layer4",
        "tcp-request content lua.authorize",
        "tcp-request connection reject if { src ::/0 }",
        "tcp-request connection reject if FALSE OR TRUE",
        "tcp-request connection reject unless { src_get_gpc0 gt 0 }",
        "stick-table type ip size 1\ntcp-request connection track-sc0 src\ntcp-request connection reject if { sc0_conn_cur gt 0 }",
    ] {
        let result = listen(lines);
        assert!(result.is_closed(), "{lines}\n{}", result.text);
    }
}

#[test]
fn lost_exemption_from_limit_gets_note() {
    listen(
        "stick-table type ip size 9\ntcp-request connection accept if { src 10.1.0.0/16 }\n\
         tcp-request connection reject if { src_conn_cur ge 3 }\ntcp-request connection reject if { src_conn_cur ge 9 }",
    )
    .has("max-connections-per-client = 3")
    .notes(5, LeftOut, "exempts");
}

#[test]
fn specific_address_takes_precedence_over_wildcard() {
    let open = "listen any\nbind :80-82\nserver s 10.9.1.1:80\n";
    let with = |other: &str| fronts(&with_vip(&format!("{open}listen one\n{other}")));
    assert_eq!(
        with("bind 10.9.0.1:80-81\nserver s 10.9.1.2:80"),
        ["any 10.9.0.1:82", "one 10.9.0.1:80-81"]
    );
    for other in [
        "stats enable",
        "tcp-request connection reject",
        "bind 10.9.0.1:80 ssl\nserver s 10.9.1.2:80",
    ] {
        let bind = if other.starts_with("bind") { "" } else { "bind 10.9.0.1:80\n" };
        assert_eq!(with(&format!("{bind}{other}")), ["any 10.9.0.1:81-82"], "{other}");
    }
}

#[test]
fn bind_to_interface_is_not_published_on_vip() {
    with_vip("listen a\nbind :80 interface eth1\nserver s 10.9.1.1:80")
        .has(r#"vip = "203.0.113.1""#)
        .notes(2, Placeholder, "one interface");
}

#[test]
fn ipv6_wildcard_also_serves_ipv4() {
    let with =
        |bind: &str| fronts(&with_vip(&format!("listen a\nbind {bind}\nserver s 10.9.1.1:80")));
    assert_eq!(with(":::80"), ["a 10.9.0.1:80", "a-2 [2001:db8::1]:80"]);
    assert_eq!(with(":::80 v6only"), ["a [2001:db8::1]:80"]);
}

#[test]
fn disabled_defaults_disable_their_proxies() {
    let proxy =
        |name: &str, port| format!("listen {name}\nbind 10.9.0.1:{port}\nserver s 10.9.1.1:80\n");
    let result =
        imported(&format!("defaults\ndisabled\n{}{}enabled", proxy("a", 80), proxy("b", 81)));
    assert_eq!(fronts(&result), ["b 10.9.0.1:81"]);
}

#[test]
fn stick_on_dst_keeps_all_clients_on_one_server() {
    let stick = "stick-table type ip size 1\nstick on dst";
    let result = listen(&format!("{stick}\nserver t 10.9.1.2:80 backup"));
    result.has("single-active = true").notes(4, Approximated, "single-active");
    assert_eq!((&*roles(&result), &*result.spec.groups[0].backends[0].name), ("pp", "s"));
    listen(&format!("mode http\n{stick}")).routes(80, &[("h/", "review")]);
}

#[test]
fn ended_backup_sessions_need_single_primary() {
    let lines = "server t 10.9.1.2:80 on-marked-up shutdown-backup-sessions";
    assert_closed(lines, &listen(lines));
    let result = listen(&format!("{lines}\ndefault-server backup"));
    assert_eq!(roles(result.has("single-active = true")), "pb");
}

#[test]
fn tracking_server_follows_state_and_closure() {
    let with =
        |lines: &str| listen(&format!("server t 10.9.1.2:80 track b:1/s\nbackend b:1\n{lines}"));
    assert_open("", with("").has(r#"health = { track = "b-1/s" }"#));
    assert_eq!(roles(&with("default-server disabled")), "d");
    assert_closed("agent", &with("default-server agent-check"));
}

#[test]
fn ordered_standby_servers_do_not_share_load() {
    let with = |head: &str, options: [&str; 4]| {
        let servers =
            (1..).zip(options).map(|(n, options)| format!("server s{n} 10.9.1.{n}:80 {options}\n"));
        roles(&imported(&format!(
            "listen a\nbind 10.9.0.1:80\n{head}\n{}",
            String::from_iter(servers)
        )))
    };
    assert_eq!(with("", ["", "backup disabled", "backup", "backup"]), "pdbb1");
    assert_eq!(with("option allbackups", ["", "", "backup", "backup"]), "ppbb");
    assert_eq!(with("balance first", ["backup", "", "", ""]), "bpp1p2");
    assert_eq!(with("balance first", ["maxconn 2"; 4]), "pppp");
    assert_eq!(with("balance first", ["maxconn 2", "", "maxconn 2", ""]), "ppp1p1");
    listen("balance first").has(r#"scheduler = "first""#);
    let fail_over = |weights: [u8; 3]| {
        let servers =
            (1..).zip(weights).map(|(n, w)| format!("-a -t 10.9.0.1:80 -r 10.9.1.{n} -w {w}\n"));
        imported(&format!("-A -t 10.9.0.1:80 -s fo\n{}", String::from_iter(servers)))
    };
    assert_eq!(roles(&fail_over([1, 3, 2])), "b1pb");
    assert_closed("equal weights", &fail_over([3, 3, 1]));
}

#[test]
fn weaker_haproxy_check_closes_listener() {
    let (tcp, http) = ("option tcp-check\ntcp-check", "option httpchk GET /\nhttp-check");
    for lines in [
        format!("{tcp} expect rstring role:(?!slave)"),
        format!("{tcp} expect ! binary 00"),
        format!("{tcp} connect\ntcp-check connect port 81"),
        format!("{tcp} send AUTH\\ hunter2\\r\\n\ntcp-check expect string +OK"),
        format!("{http} send hdr Authorization hunter2"),
        format!("{http} send meth POST body role"),
        format!("{http} send meth HEAD\nhttp-check expect string up"),
        "option httpchk GET / HTTP/1.1\\r\\nAuthorization:\\ hunter2".to_owned(),
        "option external-check\nexternal-check command /bin/primary".to_owned(),
        "option spop-check".to_owned(),
        "server t t.test:80 check port 81\nserver u u.test:80 check port 82".to_owned(),
    ] {
        let result = listen(&lines);
        assert_closed(&lines, &result);
        assert!(!(report(&result.notes, true) + &result.text).contains("hunter2"), "{lines}");
    }
}

#[test]
fn haproxy_checks_exclude_the_same_servers() {
    let check = |lines: &str| {
        let result = listen(lines);
        assert_open(lines, &result);
        result.spec.groups[0].health.check.clone()
    };
    let role = "option tcp-check\ntcp-check send PING\\r\\n\ntcp-check expect string +PONG\n\
                tcp-check send info\\ replication\\r\\n\ntcp-check expect string role:master";
    let steps =
        check(role).steps.into_iter().map(|step| step.send.unwrap() + &step.expect.unwrap());
    assert_eq!(Vec::from_iter(steps), ["PING\r\n+PONG", "info replication\r\nrole:master"]);
    let body =
        check("option httpchk\nhttp-check expect ! string down\nhttp-check expect rstring a|b")
            .steps;
    assert_eq!(
        (body[0].reject.as_deref(), body[1].expect_regex.as_deref()),
        (Some("down"), Some("a|b"))
    );
    assert_eq!(check("option redis-check").expect.as_deref(), Some("+PONG"));
    let status =
        |rules: &str| check(&format!("option httpchk\n{rules}")).status.unwrap().to_string();
    assert_eq!(
        status("http-check expect rstatus ^[23]\nhttp-check expect ! status 204"),
        "200-203,205-399"
    );
    assert_eq!(
        status("http-check disable-on-404\nhttp-check expect status 400-499"),
        "400-403,405-499"
    );
}

#[test]
fn unlisted_keepalived_setting_closes_listener() {
    for lines in [
        "shiny on",
        "daddr_group_name absent",
        "src-range 10.1.0.1-9",
        "@one weight 0",
        "include absent",
        "lb_algo dh",
    ] {
        assert_closed(lines, &virtual_server(lines));
    }
    let url = |lines: &str| format!("HTTP_GET {{\nurl {{\n{lines}\n}}\n}}");
    for lines in [
        "weight $UNSET".to_owned(),
        "TCP_CHECK {\n}\n".repeat(9),
        "TCP_CHECK {\n}\nFILE_CHECK {\ntrack_file a\n}".to_owned(),
        "FILE_CHECK {\ntrack_file a\n}".to_owned(),
        "UDP_CHECK {\nrequire_reply\n}".to_owned(),
        url("path /a\n}\nurl {\npath /b"),
        url("regex up|ready"),
        url("regex down\nregex_no_match"),
        url("digest 12"),
    ] {
        assert_closed(&lines, &real_server(&lines));
    }
    let lines =
        "lb_algo rr\nlb_algo wrr\ndelay_loop x\nsyn_proxy\nnat_mask 255.0.0.0\nquorum_up /bin/up";
    assert_open(lines, &virtual_server(lines));
}

#[test]
fn command_line_keeps_its_meaning_or_is_refused() {
    let misc = |line: &str| format!("MISC_CHECK {{\nmisc_path {line}\n}}");
    for line in [
        "\"/bin/probe a | grep up\"",
        "\"/bin/probe a && /bin/probe b\"",
        "\"/bin/probe $HOST\"",
        "\"</dev/tcp/10.9.1.2/80\"",
        "\"/bin/sh -c 'probe'\"",
        "\"/usr/bin/python3 /opt/probe.py\"",
        "/bin/probe a",
    ] {
        let result = real_server(&misc(line));
        assert_closed(line, &result);
        assert!(!result.text.contains("program ="), "{line}");
    }
    let other =
        format!("{}\n}}\nreal_server 10.9.1.3 80 {{\n{}", misc("/a/probe"), misc("/b/probe"));
    assert_closed("equal names", &real_server(&other));
    assert_open("quotes", &real_server(&misc("\"/bin/probe -e 'a|b'\"")));
}

#[test]
fn dpvs_address_groups_become_lists() {
    imported(
        "deny_address_group bad {\n10.1.0.7-8\n}\nallow_address_group good {\n10.1.0.0/16\n}\n\
         virtual_server 10.9.0.1 80 {\ndaddr_group_name bad\nwaddr_group_name good\n}",
    )
    .has(r#"allow = ["10.1.0.0/16"]; deny = ["10.1.0.7/32", "10.1.0.8/32"]"#);
    let text = "deny_address_group bad {\nipset:a\n}\nvirtual_server 10.9.0.1 80 {\ndaddr_group_name bad\n}";
    assert_closed(text, &imported(text));
}

#[test]
fn several_keepalived_checks_become_a_list() {
    let text = "virtual_server 10.9.0.1 514 {\nprotocol UDP\n\
        real_server 10.9.1.1 514 {\nUDP_CHECK {\n}\nPING_CHECK {\nconnect_timeout 9\n}\n}\n\
        real_server 10.9.1.2 514 {\nUDP_CHECK {\n}\nTCP_CHECK {\nconnect_port 22\n}\n}\n}";
    let result = imported(text);
    result.has("health = [").notes(6, Approximated, "longest timeout");
    assert!(result.spec.listeners[0].options.deny.is_empty());
    let group = &result.spec.groups[0];
    let checks = |index: usize| {
        let health = group.health_of(&group.backends[index]);
        let checks = Vec::from_iter(health.checks().map(|check| (check.kind.word(), check.port)));
        (checks, health.timeout_ms)
    };
    assert_eq!(checks(0), (vec![("udp", None), ("icmp", None)], 9_000));
    assert_eq!(checks(1), (vec![("udp", None), ("tcp", Some(22))], 5_000));
}

#[test]
fn keepalived_defaults_apply_with_notes() {
    let protocols = |result: &Outcome| {
        Vec::from_iter(result.spec.listeners.iter().map(|l| l.protocol.to_string()))
    };
    assert_eq!(
        protocols(imported("virtual_server 10.9.0.1 53 {\n}").notes(1, Approximated, "UDP")),
        ["udp"]
    );
    let marked = imported("virtual_server fwmark 1 {\nprotocol TCP\n}");
    assert_eq!(protocols(marked.notes(2, NotNeeded, "ignores")), ["tcp", "udp"]);
    imported("virtual_server 10.9.0.1 0 {\nprotocol TCP\n}").has(r#"persistence = "6m""#).notes(
        1,
        Approximated,
        "persistent",
    );
}

#[test]
fn unlisted_script_command_closes_listeners() {
    let (service, server) = ("ipvsadm -A -t 10.9.0.1:80", "ipvsadm -a -t 10.9.0.1:80 -r 10.9.1.1");
    for lines in [
        format!("{server}\niptables -A INPUT -s 10.1.0.0/16 -j DROP"),
        format!("{server}\niptables -t mangle -A PREROUTING -s 10.1.0.0/16 -j MARK --set-mark 1"),
        format!("{server}\n/opt/firewall.sh"),
        format!("{server} -w $WEIGHT"),
        format!("{server}\nipvsadm -d -t 10.9.0.1:80 -r $DEAD"),
        format!("if ping -c1 10.9.1.1; then\n{server}\nfi"),
        format!("[ -f /run/up ] && {server}"),
        format!("case $1 in\na) {server} ;;\nb) {server}2 ;;\nesac"),
    ] {
        assert_closed(&lines, &imported(&format!("{service}\n{lines}")));
    }
    let script = format!(
        ". /etc/init.d/functions\nstart() {{\n/sbin/ifconfig eth0:0 10.9.0.1 up\necho 1 > /proc/sys/net/ipv4/ip_forward\n\
         iptables -t nat -A POSTROUTING -s 10.9.1.0/24 -j MASQUERADE\n{service} >/dev/null 2>&1\n{server}\n}}\n\
         case \"$1\" in\nstart) start ;;\nstatus)\nif [ -e /run/lvs ]; then echo up; else echo down; fi\n;;\n*) exit 1\nesac"
    );
    assert_open(&script, &imported(&script));
}
