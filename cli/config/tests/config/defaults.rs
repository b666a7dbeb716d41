//! Compares the defaults of files with those of the constructors.

use holdfast_config::parse_cluster;
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, ListenerSpec};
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
