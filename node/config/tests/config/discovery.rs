//! Tests the validation of discovery sources.

use holdfast_config::parse_cluster;

/// A cluster file in which the source's keys begin on line 13.
fn file(listener: &str, group: &str, source: &str) -> String {
    format!(
        "kind = \"cluster\"\nlip-pool = [\"198.51.100.0/28\"]\n[[listener]]\nname = \"web\"\n\
         vip = \"203.0.113.1\"\nport = 80\n{listener}\n[[group]]\nname = \"default\"\n{group}\n\
         [[group.discovery]]\nname = \"app\"\n{}\n",
        source.replace("; ", "\n").replace('\'', "\"")
    )
}

#[test]
fn sources_of_every_type_round_trip() {
    for source in [
        "host = 'app'; port = 80; family = 'ipv6'; resolvers = ['10.0.0.53', '[2001:db8::53]:5353']; drain = true",
        "type = 'srv'; host = '_http._tcp.example.com.'; interval = '30s'",
        "type = 'file'; file = 'web/servers.txt'",
        "type = 'etcd'; prefix = '/web/'; endpoints = ['http://etcd-1', 'http://[2001:db8::5]:2379/']",
        "type = 'etcd'; prefix = 'w'; endpoints = ['https://e']; ca-file = 'a'; certificate-file = 'b'; key-file = 'c'",
    ] {
        let spec = parse_cluster(&file("", "", source), "c.toml").unwrap();
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml").unwrap(), spec);
    }
}

#[test]
fn wrong_source_gets_line_cause_and_remedy() {
    let etcd = "type = 'etcd'; prefix = 'w'; endpoints = ";
    let plain = |source: &str| file("", "", source);
    for (text, line, cause) in [
        (plain(""), 11, "has no `host`"),
        (plain("host = 'app:80'"), 13, "not a DNS name"),
        (plain("host = 'a..b'"), 13, "not a DNS name"),
        (plain("host = '10.0.0.1'"), 13, "is an address"),
        (plain("host = 'a'; resolvers = ['ns1']"), 14, "not an address"),
        (plain("host = 'a'; file = 'x'"), 14, "has no effect"),
        (plain("host = 'a'; [[group.discovery]]; name = 'app'; host = 'b'"), 15, "declared twice"),
        (plain("type = 'file'; file = '/etc/hosts'"), 14, "not a name within"),
        (plain("type = 'file'; file = 'a/../../b'"), 14, "not a name within"),
        (plain("type = 'etcd'; endpoints = ['http://e']"), 13, "has no `prefix`"),
        (plain(&format!("{etcd}['e:2379']")), 15, "not the URL"),
        (plain(&format!("{etcd}['http://u:p@e/v3']")), 15, "not the URL"),
        (plain(&format!("{etcd}['https://e']")), 15, "no `ca-file`"),
        (plain(&format!("{etcd}['http://e']; ca-file = 'a'")), 16, "without TLS"),
        (plain(&format!("{etcd}['https://e']; ca-file = '../a'")), 16, "not a name within"),
        (
            plain(&format!("{etcd}['https://e']; ca-file = 'a'; certificate-file = 'b'")),
            17,
            "no `key-file`",
        ),
        (file("mode = \"dsr-l2\"", "", "host = 'a'; port = 81"), 14, "does not change the port 80"),
        (file("", "kind = \"virtual\"", "host = 'a'"), 12, "has no `port`"),
        (file("", "kind = \"primary-backup\"", "host = 'a'"), 12, "primary-backup"),
    ] {
        let errors = parse_cluster(&text, "c.toml").expect_err(&text).0;
        let [error] = &errors[..] else { panic!("{errors:?}") };
        assert!(
            error.line == line && error.message.contains(cause) && !error.hint.is_empty(),
            "{text}{error:?}"
        );
    }
}
