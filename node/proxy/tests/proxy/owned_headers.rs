//! Tests that the proxy ignores a client's value for an *owned* header, that is, a header that the proxy controls.

use std::sync::Arc;

use holdfast_schema::proxy::ProxyBackend;
use parking_lot::Mutex;
use rand::prelude::*;

use crate::support::*;

/// The requests that the servers have received. Each request is stored as a sorted list of its lines.
type Received = Arc<Mutex<Vec<Vec<String>>>>;

/// Starts a server that approves and records every request.
async fn recorder(received: Received) -> ProxyBackend {
    let backend = Scripted::start().await;
    let spec = backend.spec();
    tokio::spawn(async move {
        loop {
            let (mut server, received) = (backend.accept().await, received.clone());
            tokio::spawn(async move {
                while server.has_more().await {
                    let request = server.message().await;
                    let fields = request.fields.iter().chain(&request.trailers);
                    let mut lines: Vec<_> =
                        fields.map(|(name, value)| format!("{name}: {value}")).collect();
                    lines.push(request.line);
                    lines.sort();
                    received.lock().push(lines);
                    server.respond(&["X-Role: approved"], "").await;
                }
            });
        }
    });
    spec
}

/// The settings that make the proxy own a header. Each entry holds the header's name, the listener's keys, and the keys
/// of one rule.
const OWNERS: [(&str, &str, &str); 9] = [
    ("x-role", "", "forward-auth = 'other', forward-auth-headers = 'X-Role'"),
    ("x-tier", "set-request-headers = ['X-Tier: public']", ""),
    ("x-peer", "", "set-request-headers = ['X_Peer: {client}']"),
    ("x-staff", "", "allow = ['10.0.0.0/8'], set-request-headers = ['X-Staff: yes']"),
    ("cdn-client", "trusted-proxies = ['192.0.2.1']\ntrusted-header = 'CDN-Client'", ""),
    ("x-forwarded-for", "", ""),
    ("x-forwarded-proto", "", ""),
    ("x-real-ip", "", ""),
    ("forwarded", "", ""),
];

fn spelling(name: &str, random: &mut SmallRng) -> String {
    name.replace('-', ["-", "-", "-", "_", ".", "~"].choose(random).unwrap())
}

/// Returns a random listener configuration, and the names of the headers that the proxy controls under it.
fn generate(random: &mut SmallRng) -> (String, Vec<&'static str>) {
    let count = random.random_range(1..=3);
    let owners: Vec<_> = OWNERS.sample(random, count).collect();
    let mut keys = Vec::new();
    keys.extend(random.random_bool(0.5).then_some("forward-auth = 'other'"));
    let mut rules = Vec::new();
    for (name, of_listener, of_rule) in &owners {
        keys.push(of_listener);
        rules.extend((!of_rule.is_empty()).then(|| of_rule.to_string()));
        for _ in 0..random.random_range(0..5) {
            let name = spelling(name, random).replace('~', "-");
            rules.push(match random.random_range(0..5) {
                0 => format!("header = '{name}', status = 403"),
                1 => format!("header = '!{name}', redirect = '/{{scheme}}/{{client}}'"),
                2 => format!("header = '{name} ~ 10', rewrite = '/inner'"),
                3 => format!("requests-per-minute = 1, rate-header = '{name}'"),
                _ => "forward-auth = 'other'".to_owned(),
            });
        }
    }
    rules.shuffle(random);
    // Validation refuses a login that is hidden by a rule with nothing but a path.
    let rules: Vec<_> = (rules.iter())
        .map(|rule| {
            format!(
                "{{ path-prefix = '/{}', method = ['GET', 'POST'], {rule} }}",
                random.random_range(0..3)
            )
        })
        .collect();
    let keys = format!("{}\nrule = [{}]", keys.join("\n"), rules.join(",\n"));
    (keys, owners.iter().map(|(name, ..)| *name).collect())
}

/// Sends a request with the headers `fields`. An HTTP/1.1 request also sends them as trailers, and has `announced` as
/// its `Trailer` header.
async fn send(
    proxy: &Proxy,
    path: &str,
    is_http2: bool,
    announced: &str,
    fields: &[(&str, &str)],
) -> Message {
    if is_http2 {
        return proxy.http2().await.get(&format!("http://a{path}"), fields).await;
    }
    let lines: String = fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head = format!("POST {path} HTTP/1.1\r\nHost: a\r\nTrailer: {announced}\r\n{lines}");
    proxy.ask(&format!("{head}Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n{lines}\r\n")).await
}

#[tokio::test]
async fn forged_values_change_no_response_and_reach_no_server() {
    let mut proxies = [(); 2].map(|()| Proxy::start(config([])));
    let (mut differences, mut statuses) = (Vec::new(), Vec::new());
    for seed in 0..100 {
        let (random, received) = (&mut SmallRng::seed_from_u64(seed), Received::default());
        let (keys, owned) = generate(random);
        let mut config = site([recorder(received.clone()).await], &keys);
        config.groups.insert("other".into(), group([recorder(received.clone()).await]));
        // Rename the listener for each seed, so that its rate limits start from zero.
        config.web().name = format!("web{seed}");
        for proxy in proxies.iter_mut() {
            proxy.change(|old| *old = config.clone());
        }
        for number in 0..10 {
            let (path, is_http2) =
                (format!("/{}", random.random_range(0..4)), random.random_bool(0.3));
            let name = spelling(owned.choose(random).unwrap(), random);
            let value =
                if name.ends_with("proto") { "https".into() } else { format!("10.0.0.{number}") };
            let mut forged = vec![(&*name, &*value); random.random_range(1..=2)];
            forged.extend((!is_http2 && random.random_bool(0.2)).then_some(("connection", &*name)));
            let mut results = Vec::new();
            for (proxy, fields) in proxies.iter().zip([&[][..], &forged[..]]) {
                let response = send(proxy, &path, is_http2, &name, fields).await;
                let location = response.field("location").map(str::to_owned);
                statuses.push(response.status());
                results.push((response.status(), location, std::mem::take(&mut *received.lock())));
            }
            if results[0] != results[1] {
                differences.push(format!("seed {seed}, {name}, {path}: {results:?}"));
                break;
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!([200, 308, 403, 429].iter().all(|status| statuses.contains(status)));
}

#[tokio::test]
async fn authentication_server_receives_set_headers_and_client_credentials() {
    let keys = "forward-auth = 'other'\nremove-request-headers = ['Key']
        set-request-headers = ['Authorization: inner', 'Host: inner', 'X-Forwarded-Host: inner', 'A: listener']
        rule = [{ set-request-headers = ['B: rule'] }]";
    let (auth, mut config) = (Scripted::start().await, site([Echo::start("a").await.spec()], keys));
    config.groups.insert("other".into(), group([auth.spec()]));
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    let names = ["authorization", "Host", "x-forwarded-host", "key", "a", "b", "x.original.url"];
    client
        .send_get("/", &names.map(|name| format!("{name}: own")).each_ref().map(String::as_str))
        .await;
    let values = |request: Message| names.map(|name| request.all(&name.to_lowercase()).concat());
    let mut server = auth.accept().await;
    assert_eq!(values(server.head().await), ["own", "own", "own", "own", "listener", "rule", ""]);
    server.respond(&[], "").await;
    assert_eq!(
        values(client.message().await.echoed())[..6],
        ["inner", "inner", "inner", "", "listener", "rule"]
    );
}

#[tokio::test]
async fn rules_read_headers_that_only_the_backend_loses() {
    let keys = "remove-request-headers = ['Key']\nset-request-headers = ['Origin: inner']\nrule = [
        { header = 'Key: secret', status = 201 },
        { header = 'Origin: outer', status = 202 },
        { header = ['Upgrade: websocket', 'Connection: upgrade'], status = 203 },
        { header = '!Version', set-request-headers = ['Version: 1'] },
    ]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    for (fields, status) in [
        ("Key: secret", 201),
        ("Origin: outer", 202),
        ("Upgrade: websocket\r\nConnection: upgrade", 203),
    ] {
        assert_eq!(proxy.get("/", &[fields]).await.status(), status);
    }
    for (fields, version) in
        [("A: 2", "1"), ("Version: 2", "2"), ("Version: 2\r\nConnection: version", "1")]
    {
        assert_eq!(
            proxy.get("/", &[fields]).await.echoed().field("version"),
            Some(version),
            "{fields}"
        );
    }
}

#[tokio::test]
async fn header_that_a_rule_sets_gives_no_new_allowance() {
    let keys = "requests-per-minute = 1\nrate-header = 'Key'\nrule = [{ set-request-headers = ['Key: a'] }]";
    let proxy = Proxy::start(site([Echo::start("a").await.spec()], keys));
    assert_eq!(proxy.get("/", &["Key: 1"]).await.status(), 200);
    assert_eq!(proxy.get("/", &["Key: 2"]).await.status(), 429);
}
