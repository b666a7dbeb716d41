//! Tests sites that share a listener.

use holdfast_config::parse_cluster;
use holdfast_schema::proxy::ProxyConfig;

use crate::support::*;

/// A configuration with a site for each name and its keys. Each site's backend answers with the site's name.
async fn sites(sites: &[(&'static str, &str)]) -> ProxyConfig {
    let mut file = "kind = 'cluster'\nlip-pool = ['192.0.2.0/28']\n".to_owned();
    let mut config = config([]);
    for (name, keys) in sites {
        file += &format!(
            "[[site]]\nname = '{name}'\naddress = '{VIP}'\nservers = '192.0.2.21'\n{keys}\n"
        );
        config.groups.insert(name.to_string(), group([Echo::start(name).await.spec()]));
    }
    let spec = parse_cluster(&file, "sites.toml").unwrap_or_else(|errors| panic!("{errors}"));
    ProxyConfig {
        listeners: spec.listeners.to_vec(),
        sites: spec.site_listeners().into_vec(),
        ..config
    }
}

async fn get(proxy: &Proxy, host: &str, path: &str) -> Message {
    proxy.get(path, &[&format!("Host: {host}")]).await
}

#[tokio::test]
async fn most_specific_name_decides_in_any_order() {
    let mut all = [
        ("rest", ""),
        ("wide", "host = '*.test'"),
        ("narrow", "host = '*.a.test'"),
        ("exact", "host = ['www.a.test', 'a.test']"),
    ];
    for _ in 0..2 {
        let proxy = Proxy::start(sites(&all).await);
        for (host, site) in [
            ("WWW.a.test.:80", "exact"),
            ("a.test", "exact"),
            ("x.y.a.test", "narrow"),
            ("xa.test", "wide"),
            ("test", "rest"),
            ("203.0.113.10", "rest"),
        ] {
            assert_eq!(get(&proxy, host, "/").await.backend(), site, "{host}");
        }
        all.reverse();
    }
}

#[tokio::test]
async fn only_the_own_rules_apply_and_other_names_get_404() {
    let shop = "host = 'shop.test'\nrule = [{ path-prefix = '/admin', status = 403 }]";
    let closed = "host = 'closed.test'\nallow = ['10.0.0.0/8']";
    let all = [("shop", shop), ("blog", "host = 'blog.test'"), ("closed", closed)];
    let proxy = Proxy::start(sites(&all).await);
    let mut client = proxy.connect().await;
    for (host, status) in
        [("shop.test", 403), ("blog.test", 200), ("203.0.113.10", 404), ("closed.test", 403)]
    {
        assert_eq!(
            client.get("/admin", &[&format!("Host: {host}")]).await.status(),
            status,
            "{host}"
        );
    }
    assert_eq!(proxy.ask("GET /admin HTTP/1.0\r\n\r\n").await.status(), 404);
    let absolute = "GET http://shop.test/admin HTTP/1.1\r\nHost: blog.test\r\n\r\n";
    assert_ne!(proxy.ask(absolute).await.status(), 200);
    let mut inside = proxy.connect_from("10.0.0.1").await;
    assert_eq!(inside.get("/", &["Host: closed.test"]).await.backend(), "closed");
    assert_eq!(proxy.metric("requests_total", "blog"), 1);
}

#[tokio::test]
async fn each_site_has_its_own_handshake() {
    let ca = Ca::generate("ca");
    let open = "host = 'open.test'\ncertificates = 'both'\nalpn = 'http/1.1'";
    let staff = "host = 'staff.test'\ncertificates = 'both'\nclient-ca = 'ca'";
    let mut config = sites(&[("open", open), ("staff", staff)]).await;
    config.certificates.insert("both".into(), ca.issue(&["open.test", "staff.test"]));
    config.authorities.insert("ca".into(), ca.pem());
    let proxy = Proxy::start(config);
    assert!(ca.connect(proxy.stream(443).await, "open.test", "h2").await.is_err());

    let stream = ca.connect(proxy.stream(443).await, "open.test", "http/1.1").await.unwrap();
    let mut client = Wire::new(stream);
    assert_eq!(client.get("/", &["Host: open.test"]).await.backend(), "open");
    assert_eq!(client.get("/", &["Host: staff.test"]).await.status(), 421);

    let stream = ca.connect(proxy.stream(443).await, "staff.test", "h2").await.unwrap();
    let mut byte = [0];
    let refusal = tokio::io::AsyncReadExt::read(&mut { stream }, &mut byte).await.unwrap_err();
    assert!(refusal.to_string().contains("CertificateRequired"), "{refusal}");

    let redirect = get(&proxy, "open.test", "/a").await;
    assert_eq!(redirect.field("location"), Some("https://open.test/a"));
    assert_eq!(get(&proxy, "other.test", "/a").await.status(), 404);
}

#[tokio::test]
async fn host_pattern_sees_the_bare_name_with_both_protocols() {
    let rule = r"rule = [{ header = 'Host ~ ^wiki\.[a-z]+$', status = 410 }]";
    let proxy = Proxy::start(sites(&[("all", rule)]).await);
    assert_eq!(get(&proxy, "WIKI.test.:80", "/").await.status(), 410);
    assert_eq!(get(&proxy, "www.test", "/").await.status(), 200);
    assert_eq!(proxy.http2().await.get("http://wiki.test:80/", &[]).await.status(), 410);
}
