//! Tests the errors and warnings about health checks.

use holdfast_config::{ConfigError, check_cluster, parse_cluster, parse_node};
use holdfast_schema::config::{ClusterSpec, Settings, Value, validate};

/// A cluster file with the group's `health` on line 9, and the backend's `address` on line 12.
fn file(ports: &str, health: &str, backend: &str) -> String {
    format!(
        "kind = \"cluster\"\nlip-pool = [\"198.51.100.0/28\"]\n\
         [[listener]]\nname = \"web\"\nvip = \"203.0.113.10\"\n{ports}\n\
         [[group]]\nname = \"default\"\nhealth = {{ {health} }}\n\
         [[group.backend]]\nname = \"b1\"\naddress = \"10.0.0.1\"\n{backend}\n"
    )
}

fn only_error(text: &str) -> ConfigError {
    let mut errors = check_cluster(text, "c.toml").expect_err(text).0;
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors.remove(0)
}

#[test]
fn invalid_values_get_line_cause_and_remedy() {
    for (health, cause) in [
        (r#"type = "tcp", send-hex = "0g""#, "contains 'g', which is not a hexadecimal digit"),
        (r#"type = "udp", expect-hex = "abc""#, "has an odd number of digits"),
        (r#"type = "udp", send-hex = " ""#, "is empty"),
        (r#"type = "redis", server-name = "db""#, "`ca`"),
        (r#"type = "redis", ca = "a", server-name = "db:6379""#, "is not a host name"),
        (r#"type = "tcp", expect = """#, "is empty"),
        (r#"type = "http", digest = "abcd""#, "has 4 digits; an MD5 digest has 32"),
        (r#"type = "http", digest = "z1234567890123456789012345678901""#, "contains 'z'"),
        (r#"type = "http", method = "GET /\r\n""#, r#""GET /\r\n", which is not an HTTP method"#),
        (r#"type = "http", method = "CONNECT""#, "is not an HTTP method for a path"),
        (r#"type = "https", method = "HEAD", expect = "ok""#, "has no body"),
        (r#"type = "https", host = "a\nb""#, "`host`"),
        (r#"type = "grpc", host = "a/b""#, "is not a host name"),
        (r#"type = "grpc", service = "a\u001b""#, "contains a control character"),
        (r#"type = "mysql", user = "a\u0000b""#, "contains a control character"),
        (r#"type = "postgresql", database = "a\u0000b""#, "contains a control character"),
        (r#"type = "redis", password-file = "../node.toml""#, "a name has"),
        (r#"type = "redis", password-file = "/etc/shadow""#, "a name has"),
        (r#"type = "redis", user = "probe""#, "without `password-file`"),
        (r#"type = "smtp", tls = true, starttls = true"#, "cannot be combined with `tls`"),
        ("type = 'http', expect-regex = 'a(?!b)'", "look-around"),
        (r"type = 'udp', reject-regex = '(a)\1'", "backreferences"),
        ("type = 'tcp', expect-regex = '(a{999}){999}'", "too large"),
        ("type = 'tcp', reject = ''", "is empty"),
        ("type = 'http', method = 'HEAD', reject = 'a'", "has no body"),
        ("type = 'tcp', steps = [{ expect-regex = '+OK' }]", "invalid regular expression"),
        ("type = 'tcp', steps = [{ send = 'a', send-hex = '00' }]", "cannot be combined"),
        ("type = 'tcp', steps = [{ send = 'a', expcet = 'b' }]", "unknown key `expcet`"),
        ("type = 'tcp', steps = [{ send = 'a' }, {}]", "no valid keys in step 2"),
        ("type = 'tcp', steps = ['PING']", "must be a list of tables"),
        ("type = 'http', steps = [{ send = 'a' }]", "cannot send data"),
        ("track = 'default/b2'", "is not a declared backend"),
        ("track = 'b1'", "is not a declared backend"),
        ("track = 'default/b1'", "cycle: default/b1 -> default/b1"),
        (r#"type = "program""#, "is missing"),
        (r#"type = "program", program = "../sh""#, "a name has"),
        (r#"type = "program", program = "a", arguments = ["\u0000"]"#, "contains a NUL"),
        (r#"type = "icmp", address = "224.0.0.1""#, "is not a unicast address"),
    ] {
        let overrides = format!("health = {{ {health} }}");
        for (text, line) in [
            (file("port = 80", health, ""), 9),
            (file("port = 80", "type = \"tcp\"", &overrides), 13),
        ] {
            let error = only_error(&text);
            assert!(error.message.contains(cause), "{health}: {error}");
            assert!(error.line == line && !error.hint.is_empty(), "{health}: {error}");
        }
    }
}

#[test]
fn group_error_is_not_repeated_for_overrides() {
    let text = file("port = 80", r#"type = "tcp", send-hex = "0""#, "health = { rise = 5 }");
    assert_eq!(only_error(&text).line, 9);
}

#[test]
fn hexadecimal_values_are_decoded() {
    let text = file("port = 80", r#"type = "tcp", send-hex = "0D 0a ff", expect = "é""#, "");
    let check = &check_cluster(&text, "c.toml").unwrap().spec.groups[0].health.check;
    assert_eq!(check.own_step().bytes_to_send().unwrap(), b"\r\n\xff");
    assert_eq!(check.expected_bytes().unwrap(), "é".as_bytes());
}

#[test]
fn doubtful_check_target_gets_warning() {
    let tcp = "type = \"tcp\"";
    let range = "ports = \"8000-8100\"";
    for (ports, health, backend, expected) in [
        ("port = 80", tcp, "", None),
        ("ports = [80, 443]", tcp, "", None),
        (range, tcp, "", Some("is checked at port 8000, the lowest of a range")),
        (range, "type = \"tcp\", port = 8050", "", None),
        (range, tcp, "health = { port = 8050 }", None),
        (range, "type = \"icmp\"", "", None),
        ("ports = \"all\"\nbackend-port = 80", tcp, "", None),
        ("port = 80\ngroup = \"other\"", tcp, "[[group]]\nname = \"other\"", Some("no listener")),
        ("port = 80", "type = \"tcp\", address = \"203.0.113.10\"", "", Some("which is a VIP")),
        ("port = 80", "type = \"tcp\", port = 3306", "", Some("MySQL counts as failed")),
        ("port = 3306", tcp, "", Some("MySQL counts as failed")),
        ("port = 3306", "type = \"mysql\"", "", None),
    ] {
        let warnings = check_cluster(&file(ports, health, backend), "c.toml").unwrap().warnings;
        let found = warnings.iter().find(|warning| warning.message.contains("default/b1"));
        assert_eq!(found.is_some(), expected.is_some(), "{ports}, {health}: {warnings:?}");
        if let Some((found, expected)) = found.zip(expected) {
            assert!(found.message.contains(expected) && found.source.contains("10.0.0.1"));
        }
    }
}

#[test]
fn overrides_need_the_level_of_their_keys() {
    for (overrides, level) in [("rise = 5", 4), ("password-file = 'a'", 6), ("writable = false", 6)]
    {
        let text = file("port = 80", "type = 'redis'", &format!("health = {{ {overrides} }}"));
        let spec = check_cluster(&text, "c.toml").unwrap().spec;
        assert_eq!(spec.groups[0].backends[0].key_level(), level, "{overrides}");
    }
}

#[test]
fn check_user_is_never_root() {
    let node =
        "kind = \"node\"\nid = \"d1\"\npeer-address = \"10.0.0.1:7000\"\ninterface = \"eth0\"\n";
    let spec = parse_node(node, "n.toml").unwrap();
    assert_eq!((spec.check_programs, spec.check_user.as_str()), (None, "nobody"));
    let errors = parse_node(&format!("{node}check-user = \"root\"\n"), "n.toml").unwrap_err();
    assert!(errors.to_string().starts_with("n.toml:5:14: `check-user`"), "{errors}");
}

#[test]
fn notify_url_needs_a_valid_port() {
    let node =
        "kind = \"node\"\nid = \"d1\"\npeer-address = \"10.0.0.1:7000\"\ninterface = \"eth0\"\n";
    for (host, is_valid) in [("[::1]", true), ("[::1]:80", true), ("a:99999", false), ("a:", false)]
    {
        let file = format!("{node}notify-url = \"http://{host}/a:b\"\n");
        assert_eq!(parse_node(&file, "n.toml").is_ok(), is_valid, "{host}");
    }
}

#[test]
fn steps_and_tracking_survive_file_api_and_encoding() {
    let text = file("port = 80", "track = 'db/b'", "")
        + r#"[[group]]
        name = 'db'
        health = { type = 'tcp', fall = 9, steps = [{ send = "a\r\n", expect-regex = '\d' }] }
        backend = [{ name = 'a', address = '10.0.0.1:1', health = { steps = [{ reject = 'x' }] } },
                   { name = 'b', address = '10.0.0.1:2', health = { track = 'db/a' } }]"#;
    let checked = check_cluster(&text, "c.toml").unwrap();
    assert!(checked.warnings.is_empty(), "{:?}", checked.warnings);
    let mut spec = checked.spec;
    assert_eq!(parse_cluster(&spec.to_toml(), "written.toml").unwrap(), spec);
    let json = serde_json::to_string(&spec).unwrap();
    assert_eq!(serde_json::from_str::<ClusterSpec>(&json).unwrap(), spec);
    let config = bincode::config::standard();
    let bytes = bincode::encode_to_vec(&spec, config).unwrap();
    assert_eq!(bincode::decode_from_slice::<ClusterSpec, _>(&bytes, config).unwrap().0, spec);
    assert!(spec.groups.iter().all(|group| group.health.key_level() == 6));
    let combined = only_error(&text.replace("'db/a'", "'db/a', rise = 1"));
    assert!(combined.message.contains("has no effect with `track`"), "{combined:?}");

    // `validate` must find these errors too, because requests to the admin API bypass the file's parser.
    spec.groups[1].health.check.steps[0].expect_regex = Some("(".into());
    spec.groups[1].backends[0].health.insert("steps".into(), Value::List(vec![Value::Number(1)]));
    spec.groups[0].health.fall = 9;
    let errors = format!("{:?}", validate(&spec));
    assert!(errors.contains("has no effect with `track`"), "{errors}");
    assert!(
        errors.contains("`expect-regex` of step 1") && errors.contains("no valid keys"),
        "{errors}"
    );
}

#[test]
fn chain_of_tracking_has_a_limit() {
    let chain = |last: usize| {
        let link = |n| {
            format!(
                "[[group.backend]]\nname = 'b{n}'\naddress = '10.0.0.{n}'\nhealth.track = 'default/b{}'\n",
                n - 1
            )
        };
        file("port = 80", "type = 'tcp'", &(2..=last).map(link).collect::<String>())
    };
    parse_cluster(&chain(9), "c.toml").unwrap();
    assert!(only_error(&chain(10)).message.contains("more than 8 backends"));
}

#[test]
fn password_without_ca_causes_a_warning() {
    for (health, backend, warns) in [
        ("", "", false),
        (", password-file = 'a'", "", false),
        (", password-file = 'a', unverified-password = true", "", true),
        (", password-file = 'a', ca = 'db'", "", false),
        (", password-file = 'a'", "health.ca = 'db'", false),
        ("", "health = { password-file = 'a', unverified-password = true }", true),
        ("", "health = { type = 'redis', password-file = 'a' }", true),
    ] {
        let text = file("port = 3306", &format!("type = 'mysql'{health}"), backend);
        let result = format!("{:?}", check_cluster(&text, "c.toml").unwrap());
        assert_eq!(result.contains("without verifying"), warns, "{text}");
    }
}

/// Like [`file`], with a list of checks.
fn file_with_list(checks: &str, backend: &str) -> String {
    file("port = 80", "", backend).replace("health = {  }", &format!("health = [{checks}]"))
}

#[test]
fn list_of_checks_survives_writing_and_needs_level_9() {
    let checks =
        "{ type = 'udp', rise = 5 }, { type = 'tcp' }, { type = 'https', path = '/up', ca = 'a' }";
    for (backend, expected) in [
        ("", "udp tcp https"),
        ("health = { type = 'icmp' }", "icmp tcp https"),
        ("health = { type = 'none' }", "none"),
        ("health = [{ port = 9 }]", "udp"),
        ("health = [{}, { type = 'smtp', ca = 'b' }]", "udp smtp"),
    ] {
        let spec = parse_cluster(&file_with_list(checks, backend), "c.toml").expect(backend);
        let health = spec.groups[0].health_of(&spec.groups[0].backends[0]);
        let kinds = Vec::from_iter(health.checks().map(|check| check.kind.word()));
        assert_eq!((kinds.join(" ").as_str(), health.rise), (expected, 5));
        assert!(!spec.to_toml().contains("also"));
        assert_eq!(parse_cluster(&spec.to_toml(), "").as_ref(), Ok(&spec));
        assert_eq!(spec.keys_above(8)[0].key, "also");
        let uses = holdfast_schema::cluster::certificate_uses(&spec);
        assert_eq!(uses.len(), if backend.contains("ca =") { 2 } else { 1 });
    }
}

#[test]
fn invalid_list_of_checks_is_refused() {
    for (further, cause) in [
        ("{ type = 'tcp', interval = '1s' }", "`interval`"),
        ("{ type = 'none' }", "cannot be \"none\""),
        ("{ port = 80 }", "`type` is missing"),
        ("{ type = 'tcp', track = 'default/b1' }", "cannot be used in a list"),
        ("{ type = 'redis', writable = true }", "only in the first check"),
        ("{ type = 'tcp', path = '/a' }", "has no effect"),
        ("{ type = 'http', path = '/a b' }", "`path` of check 2"),
        ("{ type = 'tcp', expect-regex = '+' }", "`expect-regex` of check 2"),
        ("{ type = 'program' }", "`program` of check 2"),
        (&"{ type = 'tcp' }, ".repeat(8), "the limit is 8"),
        ("7", "must be a list of tables"),
    ] {
        let checks = format!("{{ type = 'tcp' }}, {further}");
        let error = only_error(&file_with_list(&checks, ""));
        assert!(error.message.contains(cause) && error.line == 9, "{further}: {error:?}");
        let error = only_error(&file("port = 80", "type = 'tcp'", &format!("health = [{checks}]")));
        assert!(error.message.contains(cause) && error.line == 13, "{further}: {error:?}");
    }
    assert!(only_error(&file_with_list("", "")).message.contains("is empty"));
    let error = only_error(&file_with_list("{ type = 'none' }, { type = 'tcp' }", ""));
    assert!(error.message.contains("has no effect"), "{error:?}");
}
