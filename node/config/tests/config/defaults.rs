//! Compares the defaults of files with those of the constructors.

use holdfast_config::parse_cluster;
use holdfast_schema::config::{BackendSpec, CheckType, ClusterSpec, GroupSpec, ListenerSpec};
use holdfast_schema::flow::Protocol;

#[test]
fn constructors_use_same_defaults_as_file_parser() {
    let text = r#"
        kind = "cluster"
        lip-pool = ["198.51.100.0/28"]
        [[listener]]
        name = "t"
        vip = "203.0.113.1"
        port = 80
        group = "g"
        [[listener]]
        name = "u"
        vip = "203.0.113.1"
        port = 53
        protocol = "udp"
        group = "g"
        [[group]]
        name = "g"
        [[group.backend]]
        name = "b"
        address = "10.0.0.1:80"
    "#;
    let vip = "203.0.113.1".parse().unwrap();
    let mut group = GroupSpec::new("g");
    group.backends.push(BackendSpec::new("b", "10.0.0.1:80".parse().unwrap()));
    let expected = ClusterSpec {
        lip_pool: vec!["198.51.100.0/28".parse().unwrap()],
        listeners: vec![
            ListenerSpec::new("t", vip, 80, Protocol::Tcp, "g"),
            ListenerSpec::new("u", vip, 53, Protocol::Udp, "g"),
        ]
        .into(),
        groups: vec![group],
        ..ClusterSpec::default()
    };
    assert_eq!(parse_cluster(text, "c.toml"), Ok(expected));
}

/// A file with one listener for each item of `listeners`, and their group with the keys `group`.
fn file(listeners: &[&str], group: &str) -> ClusterSpec {
    let mut text = "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n".to_owned();
    for (index, keys) in listeners.iter().enumerate() {
        text += &format!("[[listener]]\nname = 'l{index}'\nvip = '203.0.113.1'\n{keys}\n");
    }
    text += &format!("[[group]]\nname = 'default'\n{group}");
    parse_cluster(&text, "c.toml").unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn omitted_check_follows_listeners() {
    let udp = "port = 53\nprotocol = 'udp'";
    let at = |port| format!("backend = [{{ name = 'b', address = '10.0.0.1:{port}' }}]");
    for (listeners, group, kind) in [
        (&[udp][..], String::new(), CheckType::Udp),
        (&[udp], "health = { type = 'tcp' }".to_owned(), CheckType::Tcp),
        (&[udp, "port = 53"], String::new(), CheckType::Tcp),
        (&["port = 3306"], String::new(), CheckType::Mysql),
        (&["port = 3307"], at(3306), CheckType::Mysql),
        (&["port = 3306"], at(5432), CheckType::Tcp),
        (&[], at(3306), CheckType::Tcp),
    ] {
        let spec = file(listeners, &group);
        assert_eq!(spec.groups[0].health.check.kind, kind, "{listeners:?} {group}");
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml"), Ok(spec));
    }
    let needs_reply = |listener| file(&[listener], "").groups[0].health.check.expect_hex.is_some();
    assert!(needs_reply(udp) && !needs_reply("port = 514\nprotocol = 'udp'"));
    let secure = file(&["port = 80\nprotocol = 'http'"], "backend-tls = true");
    assert!(secure.groups[0].health.check.tls);
}

#[test]
fn only_explicit_zero_disables_retries() {
    for (keys, retries, needs_level_9) in
        [("", 2, false), ("retries = 1", 1, false), ("retries = 0", 0, true)]
    {
        let spec = file(&[&format!("port = 80\n{keys}")], "");
        assert_eq!(spec.listeners[0].options.retries(), retries);
        assert_eq!(!spec.keys_above(8).is_empty(), needs_level_9, "{keys}");
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml"), Ok(spec));
    }
}

#[test]
fn access_log_of_directors_needs_level_9() {
    for (protocol, needs_level_9) in [("tcp", true), ("udp", true), ("http", false)] {
        let spec =
            file(&[&format!("port = 80\nprotocol = '{protocol}'\naccess-log = 'files'")], "");
        let keys = Vec::from_iter(spec.keys_above(8).into_iter().map(|used| used.key));
        assert_eq!(keys.contains(&"access-log".to_owned()), needs_level_9, "{protocol}");
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml"), Ok(spec));
    }
}

#[test]
fn discovered_address_expires_by_default() {
    let spec = file(&["port = 80"], "discovery = [{ name = 'app', host = 'app.example.com' }]");
    assert_eq!(spec.groups[0].discovery[0].remove_after_ms(), 30_000);
}
