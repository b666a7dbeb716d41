//! Tests the keys of `http`, `https` and `tls` listeners in files, in JSON and in the binary encoding.

use holdfast_config::{ConfigError, check_cluster, parse_cluster, parse_rule};
use holdfast_schema::config::{
    ClientAddress, ClusterSpec, ListenerSpec, RuleSpec, SplitSpec, limits, shadowed_rules, validate,
};
use holdfast_schema::session::ForwardingMode;

const GROUPS: &str =
    "[[group]]\nname = 'web'\n[[group.backend]]\nname = 'b'\naddress = '10.0.0.1:80'\n";

/// A file with every HTTP key.
const EVERY_KEY: &str = r#"kind = "cluster"
lip-pool = ["198.51.100.0/28"]
[[listener]]
name = "plain"
vip = "203.0.113.10"
port = 80
protocol = "http"
redirect = "https"
[[listener]]
name = "site"
vip = "203.0.113.10"
port = 443
protocol = "https"
group = "web"
certificates = "site"
client-ca = "staff"
cookie = "insert"
cookie-name = "route"
cookie-lifetime = "1h"
gzip = true
set-request-headers = ["X-Site: a \"b\", c"]
remove-request-headers = ["Proxy"]
set-response-headers = ["Strict-Transport-Security: max-age=600", "Vary: A", "Vary: B"]
remove-response-headers = ["Server"]
header-timeout = "3s"
connect-timeout = "1s"
response-timeout = "1m"
access-log = "files"
access-log-format = "combined"
access-log-days = 3
mss = 1400
reset-dead-after = "5s"
allow = ["10.0.0.0/8"]
max-connections = 10
scheduler = "round-robin"
backend-port = 8080
no-backend = "reject"
[[listener.rule]]
name = "api"
host = "API.example.com"
path-prefix = "/v1"
split = [{ group = "web", weight = 90 }, { group = "grpc" }]
set-request-headers = ["Host: internal"]
remove-request-headers = ["Cookie"]
set-response-headers = ["Cache-Control: no-store"]
remove-response-headers = ["ETag"]
[[listener.rule]]
host = ["*.example.org", "[2001:db8::1]"]
redirect = "https://example.com{path}{query}"
status = 302
[[listener.rule]]
path = "/robots.txt"
status = 200
body = "User-agent: *\n"
content-type = "text/plain"
[[listener.rule]]
[[listener]]
name = "passthrough"
vip = "2001:db8::10"
port = 443
protocol = "tls"
client-address = "proxy-v2"
[[listener.rule]]
host = "mail.example.com"
group = "web"
[[group]]
name = "web"
[[group.backend]]
name = "b"
address = "10.0.0.1:80"
[[group]]
name = "grpc"
backend-protocol = "http2"
backend-tls = true
backend-ca = "internal"
backend-server-name = "grpc.internal"
[[group.backend]]
name = "b"
address = "2001:db8:1::1"
"#;

/// A cluster file whose listener has `keys` from line 8 on.
fn file(protocol: &str, keys: &str) -> String {
    format!(
        "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n[[listener]]\nname = 'l'\n\
         vip = '203.0.113.10'\nport = 443\nprotocol = '{protocol}'\n{keys}\n{GROUPS}"
    )
}

fn every_key() -> ClusterSpec {
    parse_cluster(EVERY_KEY, "c.toml").unwrap_or_else(|errors| panic!("{errors}"))
}

/// Asserts that a file has one error, with this cause and a remedy, in the line that begins with `line`.
fn assert_error(text: &str, line: &str, cause: &str) {
    let errors: Vec<ConfigError> = check_cluster(text, "c.toml").expect_err(text).0;
    let [error] = &errors[..] else { panic!("{text}\n{errors:#?}") };
    assert!(error.message.contains(cause) && !error.hint.is_empty(), "{cause}: {error}");
    assert!(error.source.starts_with(line), "{line}: {error}");
}

#[test]
fn every_key_survives_file_json_and_encoding() {
    let checked = check_cluster(EVERY_KEY, "c.toml").unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(checked.warnings, []);
    let spec = checked.spec;
    let rule = &spec.listeners[1].options.http.rules[0];
    assert_eq!(rule.hosts, ["api.example.com"]);
    assert_eq!(rule.split.iter().map(|share| share.weight).collect::<Vec<_>>(), [90, 100]);
    assert_eq!(parse_rule(&rule.to_inline()).as_ref(), Ok(rule));
    assert_eq!(spec.listeners[0].idle_timeout_ms, 300_000);
    assert_eq!(parse_cluster(&spec.to_toml(), "c.toml").as_ref(), Ok(&spec), "{}", spec.to_toml());
    let json = serde_json::to_string(&spec).unwrap();
    assert_eq!(serde_json::from_str::<ClusterSpec>(&json).unwrap(), spec);
    let config = bincode::config::standard();
    let bytes = bincode::encode_to_vec(&spec, config).unwrap();
    assert_eq!(bincode::decode_from_slice::<ClusterSpec, _>(&bytes, config).unwrap().0, spec);
    let newer: Vec<String> = spec.keys_above(4).into_iter().map(|used| used.key).collect();
    assert!(["protocol", "rule", "backend-tls"].iter().all(|key| newer.contains(&key.to_string())));
}

#[test]
fn groups_include_those_of_rules() {
    let spec = every_key();
    let groups: Vec<Vec<&str>> = spec.listeners.iter().map(ListenerSpec::groups).collect();
    assert_eq!(groups, [vec![], vec!["web", "grpc"], vec!["web"]]);
    assert_eq!(spec.listeners[2].default_group(), None);
}

#[test]
fn group_is_optional_only_with_redirect_or_rules() {
    assert_error(&file("http", ""), "[[listener]]", "group \"default\", which does not exist");
    for name in ["default", "wbe"] {
        let text = file("http", &format!("group = '{name}'\nredirect = 'https'"));
        assert_error(&text, "group", "does not exist");
    }
    let text = file("http", "[[listener.rule]]\npath = '/'");
    assert_error(&text, "[[listener.rule]]", "rule 1 of listener \"l\" has no action");
}

#[test]
fn invalid_listener_keys_get_line_cause_and_remedy() {
    for (protocol, keys, cause) in [
        ("http", "mode = 'dnat'", "cannot be \"dnat\""),
        ("http", "persistence = '5m'", "no effect with protocol"),
        ("tls", "persistence-table = 't'", "no effect with protocol"),
        ("http", "reset-dead-after = 'never'", "cannot be \"never\""),
        ("http", "set-request-headers = { a = 'b' }", "must be a list of strings"),
        ("http", "retries = 1", "no effect with protocol"),
        ("http", "new-udp = 'ask'", "no effect with protocol"),
        ("http", "client-address = 'proxy-v2'", "no effect with protocol"),
        ("tls", "client-address = 'toa'", "cannot be \"toa\""),
        ("tls", "gzip = true", "no effect with protocol"),
        ("tcp", "redirect = 'https'", "no effect with protocol"),
        ("tcp", "[[listener.rule]]", "has rules, which have no effect"),
        ("http", "certificates = 'a'", "no effect with protocol"),
        ("https", "certificates = '/etc/a.pem'", "not the name of a certificate"),
        ("https", "certificates = ['a', 'a']", "listed twice"),
        ("https", "redirect = 'https'\ncertificates = 'a'", "to themselves"),
        ("http", "cookie = 'application'", "no `cookie-name`"),
        ("http", "cookie-name = 'a=b'\ncookie = 'insert'", "not a cookie name"),
        ("http", "set-request-headers = ['X-A']", "is not \"Name: value\""),
        ("http", "set-request-headers = ['X A: b']", "invalid header name"),
        ("http", "set-request-headers = ['Host: a/b']", "does not name a host"),
        ("http", r#"set-response-headers = ["A: b\r\nC: d"]"#, "control character"),
        ("http", "set-response-headers = ['content-LENGTH: 1']", "framing or hop-by-hop"),
        ("http", "set-response-headers = ['A: 1', 'A: 1']", "listed twice"),
        ("http", "set-request-headers = ['A: 1']\nremove-request-headers = ['a']", "also removed"),
        ("http", "remove-request-headers = ['Transfer-Encoding']", "framing or hop-by-hop"),
        ("http", "remove-request-headers = ['Host']", "every request needs"),
        ("http", "remove-response-headers = ['Server: x']", "not a header name"),
    ] {
        let line = keys.lines().next().unwrap();
        assert_error(&file(protocol, &format!("group = 'web'\n{keys}")), line, cause);
    }
    assert_error(&file("https", "group = 'web'"), "protocol", "no `certificates`");
}

#[test]
fn invalid_rule_keys_get_line_cause_and_remedy() {
    for (keys, cause) in [
        ("host = 'a.example:80'", "has a port"),
        ("host = 'www.*.example'", "not a supported wildcard"),
        ("host = '*'", "not a host name"),
        ("host = 'a.example.'", "not a host name"),
        ("host = 'bücher.example'", "not ASCII"),
        ("host = []", "is empty"),
        ("path = 'api'", "does not begin with `/`"),
        ("path = '/a?b'", "query"),
        ("path = '/a b'", "contains a space"),
        ("path = '/a%2'", "hexadecimal"),
        ("path-prefix = '/api/*'", "wildcard"),
        ("path-prefix = '/a/../b'", "segment"),
        ("path = '/a'\npath-prefix = '/b'", "cannot be combined"),
        ("path-start = '/a'\npath-prefix = '/b'", "cannot be combined"),
        ("path-start = '/a*'", "wildcard"),
        ("redirect = 'example.com'", "not a URL"),
        ("redirect = 'https://{path}'", "has no host"),
        ("redirect = 'https://$host/'", "unknown placeholder"),
        ("redirect = 'https://a{uri}'", "unknown variable"),
        ("redirect = '/{path}'", "begins with `//`"),
        (r#"redirect = "/a\nSet-Cookie: b""#, "control character"),
        ("redirect = '/a'\ngroup = 'web'", "cannot be combined"),
        ("status = 200\nredirect = '/a'", "not the status of a redirect"),
        ("status = 301", "no target"),
        ("status = 403\nsplit = [{ group = 'web' }]", "cannot be combined"),
        ("body = 'a'\nstatus = 204", "cannot be sent"),
        ("content-type = 'json'\nbody = 'a'\nstatus = 200", "not a media type"),
        ("set-request-headers = ['A: b']\nstatus = 200", "cannot be combined"),
        ("group = 'wbe'", "rule 2 of listener \"l\" sends to group \"wbe\""),
        ("split = [{ group = 'other' }]", "does not exist"),
        ("split = [{ group = 'web' }]\ngroup = 'web'", "cannot be combined"),
        ("split = [{ group = 'web', weight = 0 }]", "only weights of 0"),
        ("split = [{ group = 'web' }, { group = 'web' }]", "twice"),
        ("split = [{ weight = 1 }]", "`group` is missing"),
        ("split = []", "is empty"),
        ("name = 'first'", "two rules"),
        ("paht = '/'", "unknown key"),
    ] {
        let rules = format!("[[listener.rule]]\nname = 'first'\n[[listener.rule]]\n{keys}");
        let line = keys.lines().next().unwrap();
        assert_error(&file("http", &format!("group = 'web'\n{rules}")), line, cause);
    }
    let text = file("tls", "[[listener.rule]]\ngroup = 'web'\npath = '/a'");
    assert_error(&text, "path", "does not see requests");
}

#[test]
fn backend_verification_needs_backend_tls() {
    let with = |keys: &str| {
        let header = "[[group]]\n";
        file("http", "group = 'web'").replace(header, &format!("{header}{keys}\n"))
    };
    assert_error(&with("backend-ca = 'ca'"), "backend-ca", "without `backend-tls`");
    let text = with("backend-tls = true\nbackend-server-name = 'a b'");
    assert_error(&text, "backend-server-name", "not a host name");
    assert_error(&with("backend-sni = 'host'"), "backend-sni", "without `backend-tls`");
    let text = with("backend-tls = true\nbackend-server-name = 'a'\nbackend-sni = 'host'");
    assert_error(&text, "backend-sni", "no effect with `backend-server-name`");
}

#[test]
fn host_is_the_server_name_unless_an_address_is_verified() {
    for (keys, expected) in [
        ("", true),
        ("backend-sni = 'none'", false),
        ("backend-server-name = 'a'", false),
        ("backend-ca = 'ca'", false),
        ("backend-ca = 'ca'\nbackend-sni = 'host'", true),
    ] {
        let group = format!("[[group]]\nbackend-tls = true\n{keys}\n");
        let text = file("http", "group = 'web'").replace("[[group]]\n", &group);
        let spec = parse_cluster(&text, "cluster.toml").unwrap();
        assert_eq!(spec.groups[0].sends_host_as_server_name(), expected, "{keys}");
    }
}

#[test]
fn directors_keep_sessions_for_the_longest_timeout_of_a_rule() {
    for key in ["idle-timeout", "response-timeout"] {
        let text = file("http", &format!("group = 'web'\n[[listener.rule]]\n{key} = '2h'"));
        let spec = parse_cluster(&text, "cluster.toml").unwrap();
        assert!(spec.listeners[0].lowered().idle_timeout_ms > 7_200_000, "{key}");
    }
}

#[test]
fn proxied_listener_needs_pool_and_free_port() {
    let text = file("http", "group = 'web'");
    assert_error(&text.replace("'198.51.100.0/28'", ""), "lip-pool", "to reach the proxies");
    let other = |protocol: &str, ports: &str| {
        format!(
            "[[listener]]\nname = 'o'\nvip = '203.0.113.10'\ngroup = 'web'\n{ports}\nprotocol = '{protocol}'\n"
        )
    };
    assert_error(&(text.clone() + &other("tcp", "port = 443")), "port", "are both");
    let ranges =
        text.replace("port = 443", "ports = [80, 443]") + &other("tls", "ports = '400-500'");
    assert_error(&ranges, "ports", "both have tcp port 443");
    parse_cluster(&(text + &other("udp", "port = 443")), "c.toml").unwrap();
}

/// The admin API validates a configuration that no file parser has seen.
#[test]
fn admin_api_cannot_bypass_rules() {
    fn rule(listener: &mut ListenerSpec) -> &mut RuleSpec {
        &mut listener.options.http.rules[0]
    }
    type Change = fn(&mut ListenerSpec);
    let changes: [(Change, &str); 10] = [
        (|l| l.mode = ForwardingMode::Dnat, "cannot be \"dnat\""),
        (|l| l.options.client_address = ClientAddress::Toa, "`client-address`"),
        (|l| l.options.client_address = ClientAddress::ProxyV1, "`client-address`"),
        (|l| l.options.http.set_request_headers = vec!["A: \n".into()], "control character"),
        (|l| (l.group, l.options.http.rules) = Default::default(), "has no `group`"),
        (
            |l| l.options.http.rules = vec![RuleSpec::default(); limits::RULES + 1].into(),
            "1001 rules",
        ),
        (
            |l| l.options.http.rules = vec![RuleSpec::default(); limits::ALL_RULES].into(),
            "in total",
        ),
        (|l| rule(l).hosts = vec!["A.example".into()], "capital letters"),
        (|l| rule(l).group = Some("web".into()), "both `group` and `split`"),
        (|l| rule(l).split[0] = SplitSpec { weight: 1001, ..rule(l).split[0].clone() }, "1001"),
    ];
    for (change, cause) in changes {
        let mut spec = every_key();
        change(&mut spec.listeners[1]);
        let errors = validate(&spec);
        assert!(errors.len() == 1 && errors[0].message.contains(cause), "{cause}: {errors:?}");
    }
}

#[test]
fn only_fully_covered_rules_are_shadowed() {
    for (earlier, later, expected) in [
        (&[""][..], "host = 'a.x', path = '/a'", true),
        (&["path-prefix = '/'"], "", true),
        (&["path-prefix = '/a/'"], "path = '/a'", true),
        (&["path-prefix = '/a'"], "path-prefix = '/a/b'", true),
        (&["path-prefix = '/a'"], "path-prefix = '/ab'", false),
        (&["path = '/a'"], "path-prefix = '/a'", false),
        (&["path = '/a'"], "path = '/a'", true),
        (&["path-start = '/a'"], "path-prefix = '/a'", true),
        (&["path-start = '/a'"], "path = '/b'", false),
        (&["path-prefix = '/a'"], "path-start = '/a'", false),
        (&["path-prefix = '/a'"], "path-start = '/a/b'", true),
        (&["host = '*.x'"], "host = ['a.b.x', '*.c.x', '*.x']", true),
        (&["host = '*.x'"], "host = 'x'", false),
        (&["host = 'a.x'"], "host = '*.a.x'", false),
        (&["host = 'a.x'"], "host = ['a.x', 'b.x']", false),
        (&["host = 'a.x'", "host = 'b.x'"], "host = ['a.x', 'b.x']", true),
        (&["host = 'a.x'"], "path = '/a'", false),
    ] {
        let rules = earlier.iter().chain([&later]).map(|text| parse_rule(text).unwrap());
        let found = shadowed_rules(&rules.collect::<Vec<_>>());
        assert_eq!(!found.is_empty(), expected, "{earlier:?}, {later}");
    }
}

#[test]
fn doubtful_settings_get_warnings() {
    let rules = "group = 'web'\n[[listener.rule]]\nname = 'all'\n[[listener.rule]]\npath = '/a'";
    let portless = file("https", "group = 'web'\ncertificates = 'a'").replace(":80", "");
    let unused =
        file("tls", "group = 'web'").replace("[[group]]\n", "[[group]]\nbackend-tls = true\n");
    for (text, line, cause) in [
        (file("http", rules), 11, "rule 2 of listener \"l\" never matches, because rule all"),
        (file("http", "group = 'web'\nset-request-headers = ['A: $remote_addr']"), 9, "literally"),
        (
            file("http", "[[listener.rule]]\ngroup = 'web'\nset-response-headers = ['A: %[src]']"),
            10,
            "literally",
        ),
        (portless, 7, "plain HTTP to port 443"),
        (unused, 10, "`backend-tls` of group \"web\" has no effect"),
    ] {
        let warnings = check_cluster(&text, "c.toml").unwrap().warnings;
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.line == line && warning.message.contains(cause), "{warning}");
    }
}

#[test]
fn invalid_restrictions_get_line_cause_and_remedy() {
    let shared = [
        ("max-body = '1.5 MB'", "is not a size"),
        ("max-body = '0'", "is not a size"),
        ("request-burst = 5", "without a rate"),
        ("rate-header = 'a b'\nrequests-per-second = 1", "invalid header name"),
        ("basic-auth = '../shadow'", "a name has"),
        ("basic-auth-realm = 'a\"'\nbasic-auth = 'a'", "quotation mark"),
        ("forward-auth = 'absent'", "does not exist"),
        ("forward-auth-path = 'http://a/'\nforward-auth = 'web'", "is not a path"),
        ("forward-auth-headers = 'Content-Length'\nforward-auth = 'web'", "framing"),
        ("error-page = '503: /etc/a.html'", "STATUSES: FILE"),
        ("retry-status = 200", "400"),
        ("redirect = '/{user}'", "always empty"),
        ("set-request-headers = ['A: {clinet}']", "unknown variable {clinet}"),
        ("set-request-headers = ['A: {certificate-subject}']", "always empty"),
    ];
    let of_rules = [
        ("client = []", "is empty"),
        ("method = []", "is empty"),
        ("path-regex = ''", "is empty"),
        ("method = 'get'", "is not a method"),
        ("header = 'A=1'", "is not a condition"),
        ("query = 'a!=1'", "is not a condition"),
        ("cookie = 'a ~ ('", "regular expression"),
        ("path-regex = '^/(?!a)'", "look-around"),
        ("path-regex = '(a{1000}){1000}'", "too large"),
        ("rewrite = ''", "does not begin"),
        ("rewrite-corrects = []", "without `rewrite`"),
        ("rewrite-corrects = 'none'\nrewrite = '/'", "is not a correction"),
        ("rewrite = '/$1'", "not a path prefix"),
        ("rewrite = '/'\npath-start = '/a'", "part of a segment"),
        ("deny = ['10.0.0.1']\nallow = ['10.0.0.1']", "also in `allow`"),
        ("public = true", "no effect"),
    ];
    for (table, cases) in
        [("", &shared[..]), ("[[listener.rule]]", &shared), ("[[listener.rule]]", &of_rules)]
    {
        for (keys, cause) in cases {
            let text =
                file("http", &format!("group = 'web'\nheader-variables = true\n{table}\n{keys}"));
            assert_error(&text, keys.lines().next().unwrap(), cause);
        }
    }
    for (protocol, key, cause) in [
        ("tcp", "basic-auth = 'a'", "no effect with protocol"),
        ("tls", "max-body = '1M'", "no effect with protocol"),
        ("tls", "trusted-proxies = ['10.0.0.1']", "needs the PROXY protocol"),
        ("tls", "client-ca = 'a'", "without `certificates`"),
        ("http", "trusted-header = 'A'", "without `trusted-proxies`"),
        ("http", "trusted-header = 'proxy-v2'\ntrusted-proxies = ['::1']", "is not a header"),
        ("http", "forward-auth-login = '/a'\nforward-auth = 'web'", "needs a login itself"),
        ("http", "cookie-same-site = 'lax'", "without `cookie`"),
    ] {
        assert_error(
            &file(protocol, &format!("group = 'web'\n{key}")),
            key.lines().next().unwrap(),
            cause,
        );
    }
}

#[test]
fn new_uses_of_older_keys_need_the_new_level() {
    for (protocol, keys, is_new) in [
        ("http", "set-request-headers = ['A: {{id}} {host}']\nredirect = '/a{path}'", false),
        ("http", "rule = [{ redirect = '{scheme}://a' }]", true),
        ("http", "rule = [{ retry-status = [502, 504], max-body = '1M', client = ['::1'] }]", true),
        ("tls", "certificates = 'a'", true),
    ] {
        let spec =
            parse_cluster(&file(protocol, &format!("group = 'web'\n{keys}")), "c.toml").unwrap();
        assert_eq!(!spec.keys_above(5).is_empty(), is_new, "{keys}");
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml").unwrap(), spec);
        assert_eq!(serde_json::from_value::<ClusterSpec>(serde_json::json!(spec)).unwrap(), spec);
    }
}

#[test]
fn empty_corrections_differ_from_the_default() {
    for (key, expected) in [
        ("", [true, true]),
        ("rewrite-corrects = []", [false, false]),
        ("rewrite-corrects = 'cookies'", [false, true]),
    ] {
        let keys = format!("group = 'web'\n[[listener.rule]]\nrewrite = '/a'\n{key}");
        let spec = parse_cluster(&file("http", &keys), "c.toml").unwrap();
        let rule = &spec.listeners[0].options.http.rules[0];
        assert_eq!(["redirects", "cookies"].map(|word| rule.corrects(word)), expected);
        assert_eq!(spec.keys_above(6).is_empty(), key.is_empty());
        assert_eq!(parse_cluster(&spec.to_toml(), "c.toml").unwrap(), spec);
        assert_eq!(serde_json::from_value::<ClusterSpec>(serde_json::json!(spec)).unwrap(), spec);
        let config = bincode::config::standard();
        let bytes = bincode::encode_to_vec(&spec, config).unwrap();
        assert_eq!(bincode::decode_from_slice::<ClusterSpec, _>(&bytes, config).unwrap().0, spec);
    }
}

#[test]
fn reading_an_owned_header_gets_a_warning() {
    for (keys, rule, count) in [
        ("forward-auth = 'web'\nforward-auth-headers = 'A-B'", "header = 'a_b ~ c'", 1),
        ("set-request-headers = ['A: b']", "header = '!A'", 1),
        ("requests-per-second = 1\nrate-header = 'X-Real-IP'", "", 1),
        ("", "requests-per-second = 1\nrate-header = 'A'\nset-request-headers = ['A: b']", 1),
        ("", "header = '!X-Forwarded-Proto: https'", 1),
        ("trusted-proxies = ['::1']", "header = '!X-Forwarded-Proto: https'", 0),
        ("set-request-headers = ['Origin: b']", "header = 'Origin: a'", 0),
        ("remove-request-headers = ['A']", "header = 'A'", 0),
        ("", "header = '!A'\nset-request-headers = ['A: b']", 0),
    ] {
        let text = file("http", &format!("group = 'web'\n{keys}\n[[listener.rule]]\n{rule}"));
        let warnings = check_cluster(&text, "c.toml").unwrap().warnings;
        assert_eq!(warnings.len(), count, "{text}");
        assert!(warnings.iter().all(|warning| warning.message.contains("never finds")));
    }
}

#[test]
fn rule_that_demands_a_value_owns_its_headers() {
    for (condition, is_owned) in [
        ("header = 'Key: secret'", true),
        ("cookie = 'key=secret'", true),
        ("query = 'key=secret'", true),
        ("header = '!Key: secret'", false),
        ("header = 'Key ~ .'", false),
        ("header = 'Role: old'", false),
    ] {
        let rule = format!("[[listener.rule]]\n{condition}\nset-request-headers = ['Role: a']");
        let spec =
            parse_cluster(&file("http", &format!("group = 'web'\n{rule}")), "c.toml").unwrap();
        assert_eq!(spec.listeners[0].owned_headers().contains("role"), is_owned, "{condition}");
    }
}
