//! Tests the messages for invalid configuration files. All errors of a file must be reported together, each with its
//! location, its cause and a hint. The main tests compare the complete text.
//!
//! A node file configures one machine, and a cluster file configures the services of the whole cluster.

use holdfast_config::{
    DEFAULT_ADMIN_SOCKET, FileKind, check_cluster, kind_of, parse_cluster, parse_node, reference,
};
use holdfast_schema::config::{HealthSpec, SessionCopies, limits};

fn cluster_errors(text: &str) -> String {
    parse_cluster(text, "c.toml").expect_err("the file must be rejected").to_string()
}

fn node_errors(text: &str) -> String {
    parse_node(text, "n.toml").expect_err("the file must be rejected").to_string()
}

const GROUP: &str =
    "[[group]]\nname = \"web\"\n[[group.backend]]\nname = \"b1\"\naddress = \"10.0.0.1:80\"\n";

/// Builds a cluster file whose only listener contains `line`.
fn listener_with(line: &str) -> String {
    format!(
        "kind = \"cluster\"\nlip-pool = [\"198.51.100.0/28\"]\n[[listener]]\nname = \"web\"\n\
         vip = \"203.0.113.10\"\nport = 80\ngroup = \"web\"\n{line}\n{GROUP}"
    )
}

#[test]
fn common_mistakes_get_specific_hints() {
    let ports = |value: &str| listener_with("").replace("port = 80", &format!("ports = {value}"));
    for (text, expected) in [
        (listener_with("deny = \"@blocked.txt\""), "cannot include another file"),
        (listener_with("deny = [\"@blocked.txt\"]"), "cannot include another file"),
        (listener_with("persistence_timeout = 300"), "hint: set `persistence` to the duration"),
        (ports("[8000-8099]"), "hint: write \"8000-8099\""),
        (ports("[80, 443-445]"), "hint: write \"443-445\""),
        (ports("10000-20000"), "hint: write \"10000-20000\""),
        (ports("[]"), "\"web\" is empty"),
    ] {
        let errors = cluster_errors(&text);
        assert!(errors.contains(expected) && errors.matches("c.toml:").count() == 1, "{errors}");
    }
}

#[test]
fn invalid_session_copies_get_the_allowed_values() {
    let file = |value: &str| format!("kind = \"cluster\"\nsession-copies = {value}\n");
    for value in ["3", "\"3\""] {
        let spec = parse_cluster(&file(value), "c.toml").unwrap();
        assert_eq!(spec.session_copies, SessionCopies::Three);
    }
    for (value, cause) in
        [("3.0", "a fraction"), ("true", "true or false"), ("4", "4"), ("\"4\"", "\"4\"")]
    {
        let errors = parse_cluster(&file(value), "c.toml").unwrap_err().0;
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].message, format!("`session-copies` cannot be {cause}"));
        assert_eq!(errors[0].hint, "it can be 3, 5, \"all\"");
    }
}

#[test]
fn mapped_prefixes_become_ipv4() {
    let text = listener_with("deny = [\"::ffff:192.0.2.7\", \"::ffff:10.0.0.0/104\", \"::/0\"]");
    let deny = &parse_cluster(&text, "c.toml").unwrap().listeners[0].options.deny;
    assert_eq!(format!("{:?}", &deny[..]), "[192.0.2.7/32, 10.0.0.0/8, ::/0]");
}

#[test]
fn all_errors_are_reported_with_line_and_hint() {
    let text = r#"kind = "cluster"
lip-pool = ["198.51.100.1/28", "198.51.100.0/30"]
lips_per_director = 2
[[listener]]
name = "web"
vip = "203.0.113.10/32"
port = 70000
protocol = "tpc"
group = "web"
mode = "nat"
replicate-after = 3
idle-timeout = "soon"
proxy-protocol = true
[[group]]
name = "web"
kind = "vertual"
health = { type = "tcp", path = "/" }
[[group.backend]]
name = "b 1"
weight = "5"
"#;
    let expected = r#"c.toml:2:13: `lip-pool` contains an invalid prefix: `198.51.100.1/28` has host bits set; did you mean `198.51.100.0/28`?
   2 | lip-pool = ["198.51.100.1/28", "198.51.100.0/30"]
     |             ^^^^^^^^^^^^^^^^^
  hint: for example "198.51.100.0/28"
c.toml:3:1: unknown key `lips_per_director`
   3 | lips_per_director = 2
     | ^^^^^^^^^^^^^^^^^
  hint: did you mean `lips-per-director`?
c.toml:6:7: `vip` in [[listener]] "web" is "203.0.113.10/32", which is not an IP address
   6 | vip = "203.0.113.10/32"
     |       ^^^^^^^^^^^^^^^^^
  hint: one address, without a prefix length: "203.0.113.10"
c.toml:7:8: `port` in [[listener]] "web" is 70000; it must be a whole number from 1 to 65535
   7 | port = 70000
     |        ^^^^^
c.toml:8:12: `protocol` in [[listener]] "web" cannot be "tpc"
   8 | protocol = "tpc"
     |            ^^^^^
  hint: did you mean "tcp"?
c.toml:10:8: `mode` in [[listener]] "web" cannot be "nat"
  10 | mode = "nat"
     |        ^^^^^
  hint: did you mean "dnat"?
c.toml:11:19: `replicate-after` in [[listener]] "web" is 3 without a unit
  11 | replicate-after = 3
     |                   ^
  hint: "3s" or "3ms"?
c.toml:12:16: `idle-timeout` in [[listener]] "web" is "soon": a duration is a whole number and a unit (ms, s, m, h, d), such as `500ms`, `3s` or `1m30s`
  12 | idle-timeout = "soon"
     |                ^^^^^^
c.toml:13:1: `proxy-protocol` in [[listener]] "web" is not a key
  13 | proxy-protocol = true
     | ^^^^^^^^^^^^^^
  hint: set `client-address` on the listener
c.toml:16:8: `kind` in [[group]] "web" cannot be "vertual"
  16 | kind = "vertual"
     |        ^^^^^^^^^
  hint: did you mean "virtual"?
c.toml:17:33: `path` in health = { ... } in [[group]] "web" has no effect with type = "tcp"
  17 | health = { type = "tcp", path = "/" }
     |                                 ^^^
  hint: omit it; it applies to type `http`, `https`
c.toml:18:1: `address` is missing in [[group.backend]] "b 1" in [[group]] "web"
  18 | [[group.backend]]
     | ^^^^^^^^^^^^^^^^^
  hint: The backend's address and port.
c.toml:19:8: `name` in [[group.backend]] "b 1" in [[group]] "web" is "b 1"; a name has 1 to 63 letters, digits, `.`, `_` or `-` and begins with a letter or digit
  19 | name = "b 1"
     |        ^^^^^
  hint: for example `web-1`
c.toml:20:10: `weight` in [[group.backend]] "b 1" in [[group]] "web" must be a whole number from 0 to 1000, not a string
  20 | weight = "5"
     |          ^^^
  hint: write it without quotes"#;
    assert_eq!(cluster_errors(text), expected);
}

#[test]
fn validation_and_parse_errors_are_reported_together() {
    let text = r#"kind = "cluster"
lip-pool = ["198.51.100.0/28", "198.51.100.8/29"]
[[listener]]
name = "a"
vip = "198.51.100.3"
port = 80
group = "wbe"
[[listener]]
name = "a"
vip = "198.51.100.3"
port = 80
group = "web"
[[listener]]
name = "six"
vip = "2001:db8::1"
port = 0
group = "web"
[[group]]
name = "web"
[[group.backend]]
name = "b"
address = "198.51.100.3:80"
[[group.backend]]
name = "b"
address = "198.51.100.3:80"
"#;
    let found = parse_cluster(text, "c.toml").unwrap_err().0;
    let lines: Vec<(usize, &str)> = found.iter().map(|e| (e.line, e.message.as_str())).collect();
    assert_eq!(
        lines,
        [
            (2, "`lip-pool` holds 198.51.100.8/29 and 198.51.100.0/28, which overlap"),
            (5, "VIP 198.51.100.3 of listener \"a\" lies in the LIP pool (198.51.100.0/28)"),
            (7, "listener \"a\" sends to group \"wbe\", which does not exist"),
            (9, "two listeners are called \"a\""),
            (10, "VIP 198.51.100.3 of listener \"a\" lies in the LIP pool (198.51.100.0/28)"),
            (11, "listeners \"a\" and \"a\" are both tcp 198.51.100.3:80"),
            (16, "`port` in [[listener]] \"six\" is 0; it must be a whole number from 1 to 65535"),
            (22, "backend \"web/b\" is 198.51.100.3:80, but 198.51.100.3 is a VIP"),
            (24, "two backends are called \"web/b\""),
            (25, "backends \"web/b\" and \"web/b\" are both 198.51.100.3:80"),
            (25, "backend \"web/b\" is 198.51.100.3:80, but 198.51.100.3 is a VIP"),
        ]
    );
    assert_eq!(found[2].hint, "did you mean \"web\"?");
}

/// If a backend is incompatible with its listener's forwarding mode, the error points to the backend and has a hint.
#[test]
fn incompatible_mode_settings_are_refused() {
    let six = |line: &str| listener_with(line).replace("203.0.113.10", "2001:db8::10");
    assert_eq!(parse_cluster(&six(""), "c.toml").map(|_| ()), Ok(()), "full NAT allows any family");
    assert!(parse_cluster(&six("mode = \"dsr-tunnel\""), "c.toml").is_ok());
    let pool = six("").replace("198.51.100.0/28", "2001:db8:9::/124");
    for (text, expected) in [
        (
            six("mode = \"dnat\""),
            "this mode keeps the client's address, which is of the other family",
        ),
        (six("mode = \"dsr-l2\""), "which is of the other family"),
        (
            listener_with("mode = \"dsr-l2\"").replace("port = 80", "port = 81"),
            "does not change the port 81",
        ),
        (
            listener_with("mode = \"dsr-tunnel\"").replace("port = 80", "port = 81"),
            "does not change the port 81",
        ),
        (listener_with("mode = \"dnat\"\nclient-address = \"toa\""), "but not mode \"full-nat\""),
        (listener_with("tunnel = \"gre\""), "has no effect with mode = \"full-nat\""),
        (listener_with("protocol = \"udp\"\nmss = 1400"), "has no effect with protocol = \"udp\""),
        (pool, "but `lip-pool` has no IPv4 prefix"),
    ] {
        let errors = cluster_errors(&text);
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn recognised_but_unsupported_names_are_rejected() {
    for (line, name, reason) in [
        ("toa = true", "toa", "is not a key"),
        ("proxy-protocol = \"v2\"", "proxy-protocol", "is not a key"),
    ] {
        let errors = parse_cluster(&listener_with(line), "c.toml").unwrap_err();
        assert_eq!(errors.0.len(), 1, "{errors}");
        assert!(errors.0[0].message.contains(reason), "{errors}");
        assert!(errors.0[0].message.contains(name), "{errors}");
        assert_eq!(errors.0[0].line, 8);
    }
}

#[test]
fn syntax_errors_are_reported_by_line() {
    let text = "kind = \"cluster\"\n[[listener]]\nname = \nvip = 1.2.3.4\nport = 80\ncolour = 1\n";
    let errors = parse_cluster(text, "c.toml").unwrap_err();
    let lines: Vec<usize> = errors.0.iter().map(|e| e.line).collect();
    assert!(lines.contains(&3), "{errors}");
    assert!(lines.contains(&4), "{errors}");
    assert!(lines.contains(&6), "unknown keys are still reported: {errors}");
    assert!(errors.0.iter().filter(|e| e.line < 5).all(|e| e.message.starts_with("TOML: ")));
    assert!(!errors.to_string().contains("missing"), "{errors}");
    for text in ["kind = \"cluster\"\n[[listener", "\u{0}", "= 1", "kind", "a = \"\"\"", "[a]\n[a]"]
    {
        assert!(parse_cluster(text, "c.toml").is_err());
        assert!(parse_node(text, "c.toml").is_err());
    }
}

#[test]
fn single_mistake_yields_no_follow_up_errors() {
    // The syntax error hides the group's definition, which must not cause a second error about a missing group.
    let cut = listener_with("").replace("[[group]]\nname = \"web\"", "[[group]]\nname = \"we");
    let errors = parse_cluster(&cut, "c.toml").unwrap_err();
    assert!(errors.0.iter().all(|e| e.message.starts_with("TOML: ")), "{errors}");
    let text = listener_with("").replace("[\"198.51.100.0/28\"]", "\"198.51.100.0/28\"");
    let errors = parse_cluster(&text, "c.toml").unwrap_err();
    assert_eq!(errors.0.len(), 1, "{errors}");
    assert!(errors.0[0].hint.contains("in brackets"), "{errors}");
}

#[test]
fn lookalike_characters_are_reported() {
    for (wrong, name) in [
        ("port =\u{a0}80", "U+00A0 is not ASCII"),
        ("group = \u{201c}web\u{201d}", "U+201C is not ASCII"),
        ("idle\u{2011}timeout = \"1m\"", "U+2011 is not ASCII"),
    ] {
        let text = format!("kind = \"cluster\"\n[[listener]]\n{wrong}\n");
        let errors = parse_cluster(&text, "c.toml").unwrap_err();
        assert_eq!(errors.0.len(), 1, "{errors}");
        assert!(errors.0[0].line == 3 && errors.0[0].message.contains(name), "{errors}");
    }
}

#[test]
fn revision_is_returned_separately_from_configuration() {
    let spec = parse_cluster(reference::EXAMPLE_CLUSTER, "").unwrap();
    let checked = check_cluster(&spec.to_toml_at(14), "").unwrap();
    assert_eq!((checked.spec, checked.revision), (spec.clone(), Some(14)));
    assert_eq!(check_cluster(&spec.to_toml(), "").unwrap().revision, None);
    assert!(cluster_errors("kind = \"cluster\"\nrevision = 0\n").contains("from 1 to 4294967295"));
}

#[test]
fn file_of_other_balancer_gets_one_error() {
    let errors = cluster_errors(
        "vrrp_instance web {\n interface eth0\n authentication {\n auth_pass secret\n }\n}\n",
    );
    assert!(errors.starts_with("c.toml:1:1: this is not a TOML file"), "{errors}");
    assert!(errors.contains("`holdfast import FILE`") && !errors.contains("secret"), "{errors}");
}

#[test]
fn node_and_cluster_files_are_distinguished() {
    assert_eq!(kind_of(reference::EXAMPLE_NODE), Some(FileKind::Node));
    assert_eq!(kind_of(reference::EXAMPLE_CLUSTER), Some(FileKind::Cluster));
    assert_eq!(kind_of("kind = \"cluster\"\nbroken ="), Some(FileKind::Cluster));
    assert_eq!(kind_of("kind = 3"), None);
    assert_eq!(kind_of(""), None);
    assert_eq!(
        node_errors(reference::EXAMPLE_CLUSTER),
        "n.toml:1:8: this is a cluster file, but a node file is expected\n   1 | kind = \"cluster\"\n     \
         |        ^^^^^^^^^\n  hint: `holdfast apply -f FILE` reads it"
    );
    let errors = cluster_errors("");
    assert!(errors.starts_with("c.toml:1:1: `kind` is missing"), "{errors}");
    assert!(errors.contains("hint: the first line must give the kind of file"), "{errors}");
}

#[test]
fn second_copy_accepts_only_its_keywords() {
    let parse = |line: &str| {
        let kind = "kind = \"node\"\n";
        let text = reference::EXAMPLE_NODE.replace(kind, &format!("{kind}{line}\n"));
        parse_node(&text, "n.toml").ok().map(|node| node.second_copy.word())
    };
    assert_eq!(parse(""), Some("auto"));
    for word in ["other-domain", "nearest", "no-wait"] {
        assert_eq!(parse(&format!("second-copy = \"{word}\"")), Some(word));
    }
    assert_eq!(parse("second-copy = \"far\""), None);
}

#[test]
fn node_file_gets_defaults_and_range_checks() {
    let node = parse_node(reference::EXAMPLE_NODE, "n.toml").unwrap();
    assert_eq!(node.data_dir.to_str(), Some("/var/lib/holdfast"));
    assert_eq!(node.admin_socket.to_str(), Some(DEFAULT_ADMIN_SOCKET));
    assert_eq!((node.workers, node.max_sessions), (1, 1_000_000));
    assert_eq!(node.max_young_sessions, 250_000);
    assert_eq!((node.asks_per_second, node.asks_per_second_and_prefix), (20_000, 5_000));
    assert_eq!((node.guard_timeout_ms, node.udp_ask_ms), (200, 10_000));
    let announce = node.announce.unwrap();
    assert_eq!((announce.device.as_str(), announce.table), ("hf0", 4242));
    assert_eq!(announce.blackhole_table, 4243);

    let text = r#"kind = "node"
id = "-d"
peer-address = "0.0.0.0:7411"
interface = "a-name-that-is-too-long"
admin-socket = "run/x"
metrics-address = "192.0.2.1"
workers = 0
xdp-mode = "native "
guard-timeout = "1h"
max_sessions = 5
[announce]
table = 254
blackhole-table = 254
device = "hf 0"
"#;
    let errors = parse_node(text, "n.toml").unwrap_err();
    let found: Vec<(usize, String)> =
        errors.0.iter().map(|e| (e.line, format!("{} ({})", e.message, e.hint))).collect();
    let expected = [
        (
            2,
            "`id` is \"-d\"; a name has 1 to 63 letters, digits, `.`, `_` or `-` and begins with a letter or digit (for example `web-1`)",
        ),
        (
            3,
            "`peer-address` is 0.0.0.0:7411, which no other director can send to (use an address of this machine that the other directors can reach)",
        ),
        (
            4,
            "`interface` is \"a-name-that-is-too-long\", which is not the name of an interface (1 to 15 bytes, as `ip link` shows it)",
        ),
        (5, "`admin-socket` is \"run/x\", which is not an absolute path (it must begin with `/`)"),
        (
            6,
            "`metrics-address` is \"192.0.2.1\", which is not ADDRESS:PORT (add the port: \"192.0.2.1:8080\")",
        ),
        (7, "`workers` is 0; it must be a whole number from 1 to 64 ()"),
        (8, "`xdp-mode` cannot be \"native \" (did you mean \"native\"?)"),
        (9, "`guard-timeout` is 1h; it must be from 10ms to 5s ()"),
        (10, "unknown key `max_sessions` (did you mean `max-sessions`?)"),
        (
            12,
            "`table` in [announce] is 254, one of the kernel's own tables (choose an unused table, such as 4242)",
        ),
        (
            13,
            "`blackhole-table` in [announce] is 254, one of the kernel's own tables (choose an unused table, such as 4242)",
        ),
        (
            13,
            "`blackhole-table` in [announce] is the same as `table` (BIRD would announce the blackholes; give them another table)",
        ),
        (
            14,
            "`device` in [announce] is \"hf 0\", which is not the name of an interface (1 to 15 bytes, as `ip link` shows it)",
        ),
    ];
    let expected: Vec<(usize, String)> = expected.map(|(l, t)| (l, t.to_owned())).into();
    assert_eq!(found, expected);
    let missing = node_errors("kind = \"node\"\n");
    for key in ["id", "peer-address", "interface"] {
        assert!(missing.contains(&format!("`{key}` is missing")), "{missing}");
    }
}

#[test]
fn options_for_wrong_protocol_are_refused() {
    assert!(
        cluster_errors(&listener_with("new-udp = \"ask\""))
            .contains("has no effect with protocol = \"tcp\"")
    );
    let udp = listener_with("protocol = \"udp\"\nunknown-session = \"reset\"");
    assert!(cluster_errors(&udp).contains("cannot be \"reset\" with protocol = \"udp\""));
    let udp = listener_with("protocol = \"udp\"\nunknown-session = \"drop\"\nnew-udp = \"ask\"");
    assert!(parse_cluster(&udp, "c.toml").is_ok());
}

#[test]
fn invalid_health_checks_are_refused() {
    let with = |listener: &str, health: &str| {
        listener_with(listener).replace("[[group]]\n", &format!("[[group]]\nhealth = {health}\n"))
    };
    let errors = cluster_errors(&with("protocol = \"udp\"", "{ type = \"http\" }"));
    assert!(
        errors.contains("serves UDP only, but is checked by HTTP on the same port"),
        "{errors}"
    );
    assert!(
        parse_cluster(&with("protocol = \"udp\"", "{ type = \"http\", port = 8080 }"), "").is_ok()
    );
    let slow =
        parse_cluster(&with("", "{ type = \"tcp\", interval = \"1s\", timeout = \"2s\" }"), "")
            .unwrap();
    assert_eq!(slow.required_format(), holdfast_schema::format::Format::ELEVENTH);
    let errors =
        cluster_errors(&with("", "{ type = \"http\", path = \"/a b\", host = \"x\\ny\" }"));
    assert_eq!(errors.matches("c.toml:10:").count(), 2, "{errors}");
    let short = parse_cluster(&with("", "{ type = \"tcp\", interval = \"200ms\" }"), "").unwrap();
    assert_eq!(short.groups[0].health.timeout_ms, 200, "the default timeout fits the interval");
    let default = parse_cluster(&with("", "{ type = \"tcp\" }"), "").unwrap();
    assert_eq!(default.groups[0].health, HealthSpec::default());
}

#[test]
fn file_with_warnings_is_accepted() {
    let text = listener_with("protocol = \"udp\"")
        .replace("name = \"b1\"", "name = \"b1\"\nweight = 0")
        .replace("[[group.backend]]", "health = { type = \"tcp\" }\n[[group.backend]]")
        + "[[group]]\nname = \"spare\"\n";
    let warnings = check_cluster(&text, "c.toml").unwrap().warnings;
    let found: Vec<(usize, &str)> = warnings.iter().map(|w| (w.line, w.message.as_str())).collect();
    assert_eq!(
        found,
        [
            (10, "every backend of group \"web\" has weight 0 or is draining"),
            (
                11,
                "group \"web\" serves UDP only, but is checked by TCP connections to the same port"
            ),
            (17, "group \"spare\" has no backends"),
            (17, "no listener uses group \"spare\""),
        ]
    );
}

#[test]
fn oversized_configurations_are_refused() {
    let mut text = String::from("kind = \"cluster\"\nlip-pool = [\"10.0.0.0/8\"]\n");
    for i in 0..=limits::LISTENERS {
        let port = i + 1;
        text += &format!(
            "[[listener]]\nname = \"l{i}\"\nvip = \"203.0.113.10\"\nport = {port}\ngroup = \"web\"\n"
        );
    }
    let errors = cluster_errors(&(text + GROUP));
    assert!(errors.contains("1001 listeners; a cluster has 1000 at most"), "{errors}");
    assert!(errors.contains("`lip-pool` has 16777216 addresses; 65536 at most"), "{errors}");
    let tables = format!("kind = \"cluster\"\nlistener = [{}]", "{},".repeat(100_001));
    assert!(cluster_errors(&tables).contains("`listener` has 100001 tables"));
}

#[test]
fn truncated_file_is_reported_as_too_large() {
    // Cut the file one byte after the limit, as a caller does. Here the cut falls in the middle of a character.
    let start = "\u{e9}".repeat(limits::FILE_BYTES).as_bytes()[..=limits::FILE_BYTES].to_vec();
    let errors = cluster_errors(&holdfast_config::decode(start).unwrap());
    assert!(
        errors.contains("is too large; a configuration may have at most 26214400 bytes"),
        "{errors}"
    );
}

#[test]
fn size_of_errors_is_bounded() {
    let keys: String = (0..100_100).map(|i| format!("key{i} = 1\n")).collect();
    let text =
        format!("kind = \"cluster\"\n[[listener]]\nname = \"{}\"\n{keys}", "x".repeat(2_000));
    let errors = parse_cluster(&text, "c.toml").unwrap_err().0;
    assert_eq!(errors[0].message, "the check stopped after 100000 errors");
    assert_eq!(errors.len(), 100_001);
    assert!(errors.iter().all(|error| error.message.len() < 200));
    assert_eq!(errors.iter().filter(|error| !error.hint.is_empty()).count(), 1_000);
}

#[test]
fn file_with_maximum_backends_round_trips() {
    let mut text = listener_with("");
    for i in 2..=limits::BACKENDS {
        let (a, b) = (i / 250, 1 + i % 250);
        text += &format!("[[group.backend]]\nname = \"b{i}\"\naddress = \"10.1.{a}.{b}:80\"\n");
    }
    let spec = parse_cluster(&text, "c.toml").unwrap();
    assert_eq!(spec.groups[0].backends.len(), limits::BACKENDS);
    assert_eq!(parse_cluster(&spec.to_toml(), "again").unwrap(), spec);
}

#[test]
fn mistyped_file_kind_causes_no_other_errors() {
    for line in
        ["kind = \"NODE\"", "kind\u{a0}= \"node\"", "kind =\u{a0}\"node\"", "kind = node", ""]
    {
        let text = reference::EXAMPLE_NODE.replacen("kind = \"node\"", line, 1);
        assert_eq!(kind_of(&text), Some(FileKind::Node), "{line}");
        let errors = parse_node(&text, "n.toml").unwrap_err();
        assert_eq!(errors.0.len(), 1, "{line}: {errors}");
        let text = reference::EXAMPLE_CLUSTER.replacen("kind = \"cluster\"", line, 1);
        assert_eq!(kind_of(&text), Some(FileKind::Cluster), "{line}");
        let errors = node_errors(&text);
        assert!(!errors.contains("unknown key"), "{line}: {errors}");
    }
}

/// Returns this thread's processor time in clock ticks. Unlike elapsed time, processor time does not depend on the
/// machine's load.
fn thread_ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

#[test]
fn parse_time_stays_linear_with_many_errors() {
    const COUNT: usize = 30_000;
    let many = |each: &dyn Fn(usize) -> String| (0..COUNT).map(each).collect::<String>();
    let check = |body: String| {
        let text = format!("kind = \"cluster\"\nlip-pool = [\"198.51.100.0/28\"]\n{body}");
        let before = thread_ticks();
        let errors = parse_cluster(&text, "c.toml").unwrap_err().0.len();
        (errors, thread_ticks() - before)
    };
    let pair = |i: usize, group: &str, weight: &str| {
        format!(
            "[[listener]]\nname = \"l{i}\"\nvip = \"203.0.113.10\"\nport = {}\ngroup = \"{group}\"\n\
             [[group]]\nname = \"g{i}\"\n[[group.backend]]\nname = \"b\"\naddress = \"10.0.0.1:80\"\n{weight}\n",
            i + 1
        )
    };
    // As a baseline, measure a file with a tenth of the entries. Its only error is that it has too many entries.
    let tenth = (0..COUNT / 10).map(|i| pair(i, &format!("g{i}"), "")).collect();
    let allowed = 40 * (check(tenth).1 + 2);
    for (case, body) in [
        ("unknown groups", many(&|i| pair(i, &format!("h{i}"), ""))),
        ("no-break spaces", many(&|i| pair(i, "g0", "weight\u{a0}= 1\ndrain =\u{a0}true"))),
        ("syntax and values", many(&|i| pair(i, "g0", "weight = x\ndrain = 7"))),
        ("one long line", format!("group = [{}]", many(&|_| "{ name = 7, colour = 1 }, ".into()))),
    ] {
        let (errors, ticks) = check(body);
        assert!(errors >= COUNT, "{case}: {errors} errors");
        assert!(ticks <= allowed, "{case}: {ticks} ticks, {allowed} are allowed");
    }
}

#[test]
fn extra_interfaces_are_distinct_and_limited() {
    let parse = |keys: &str| {
        let text =
            format!("kind='node'\nid='d1'\npeer-address='192.0.2.1:7400'\ninterface='v0'\n{keys}");
        parse_node(&text, "node.toml")
    };
    let extra = |count| {
        format!("extra-interfaces={:?}", Vec::from_iter((1..=count).map(|n| format!("v{n}"))))
    };
    assert_eq!(parse(&extra(63)).unwrap().interfaces().count(), 64);
    assert_eq!(parse("xdp-mode='skb'").unwrap(), parse("xdp-mode='tc'").unwrap());
    for (keys, message) in [
        (&extra(64)[..], "the maximum is 64"),
        (&(extra(8) + "\nxdp-mode='native'"), "the maximum is 8"),
        ("extra-interfaces=['v0']", "repeats the data interface v0"),
        ("extra-interfaces=['a b']", "not the name of an interface"),
        ("extra-interfaces=['hf-local']", "creates for its own use"),
        ("second-interface='hf-xsk-01ab'", "creates for its own use"),
        ("extra-interfaces='v1'", "must be a list"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}
