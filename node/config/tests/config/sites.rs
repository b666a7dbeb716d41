//! Tests sites: their lowering, their validation, their edits, and the conversion of the sites of release 0.6.0.

use holdfast_config::parse_cluster;
use holdfast_schema::config::{ClusterSpec, SiteListener, SiteSpec, validate};

const SHOP: &str = "[[site]]\nname = 'shop'\naddress = '203.0.113.1'\nhost = 'Shop.test'
    certificates = 'shop'\nservers = '192.0.2.21:8080'\n";
const BLOG: &str = "[[site]]\nname = 'blog'\naddress = '203.0.113.1'\nhost = 'blog.test'
    certificates = 'blog'\nservers = ['https://192.0.2.22']\ncheck = '/up'\n";
const LISTENER: &str =
    "[[listener]]\nname = 'front'\nvip = '203.0.113.1'\nport = 443\nprotocol = 'https'\n";

/// The result of `site add` in release 0.6.0, for a site with a login and a second site.
const STORED: &str = "
    group = [{ name = 'shop' }, { name = 'blog' }]
    [[listener]]
    name = 'shop'\nvip = '203.0.113.1'\nport = 443\nprotocol = 'https'\ngroup = 'shop'
    certificates = ['shop', 'blog']
    rule = [
        { name = 'shop', host = 'shop.test', group = 'shop', basic-auth = 'staff' },
        { name = 'old', host = 'blog.test', path = '/old', status = 410 },
        { name = 'blog', host = 'blog.test', group = 'blog' },
    ]
    [[listener]]
    name = 'shop-http'\nvip = '203.0.113.1'\nport = 80\nprotocol = 'http'\nredirect = 'https'\n";

fn parse(parts: &[&str]) -> Result<ClusterSpec, String> {
    let file = format!("kind = 'cluster'\nlip-pool = ['192.0.2.0/28']\n{}", parts.concat());
    parse_cluster(&file, "sites.toml").map_err(|errors| errors.to_string())
}

fn lowered(spec: &ClusterSpec, site: &str, port: u16) -> SiteListener {
    let mut all = spec.site_listeners().into_vec().into_iter();
    all.find(|lowered| lowered.site == site && lowered.spec.port == port).unwrap()
}

#[test]
fn short_form_gets_its_group_and_listeners_and_is_written_back() {
    let spec = parse(&[SHOP, BLOG]).unwrap();
    assert_eq!(Vec::from_iter(spec.listeners.iter().map(|l| l.port)), [443, 80]);
    assert!(spec.listeners.iter().all(|listener| listener.group.is_empty()));
    assert_eq!(lowered(&spec, "shop", 443).hosts, ["shop.test"]);
    assert_eq!(lowered(&spec, "blog", 443).spec.group, "blog");
    assert_eq!(lowered(&spec, "blog", 80).spec.options.http.redirect.as_deref(), Some("https"));
    let blog = &spec.groups[1];
    assert!(blog.trusts_system_cas());
    assert_eq!((blog.backends[0].address.port(), blog.health.check.path.as_str()), (443, "/up"));
    assert_eq!(parse_cluster(&spec.to_toml(), "again.toml").unwrap(), spec);
}

#[test]
fn site_inherits_the_keys_that_it_omits() {
    let shared = "gzip = true\nclient-ca = 'all'\nclient-certificate-optional = true
        set-response-headers = ['A: front', 'B: front']\n";
    let own = "client-ca = 'own'\nset-response-headers = ['b: shop']\n";
    let spec = parse(&[LISTENER, shared, SHOP, own, BLOG]).unwrap();
    let shop = lowered(&spec, "shop", 443).spec.options.http;
    assert_eq!(shop.set_response_headers, ["b: shop", "A: front"]);
    assert_eq!((shop.client_ca.as_deref(), shop.client_certificate_optional), (Some("own"), false));
    let blog = lowered(&spec, "blog", 443).spec.options.http;
    assert_eq!((blog.client_ca.as_deref(), blog.client_certificate_optional), (Some("all"), true));
    assert_eq!(blog.certificates, ["blog"]);
}

#[test]
fn mistakes_are_refused_with_their_cause() {
    let tcp = LISTENER.replace("'https'", "'tcp'\ngroup = 'shop'");
    let twin = BLOG.replace("blog.test", "SHOP.test");
    let late =
        "rule = [{ path-prefix = '/', group = 'shop' }, { path-prefix = '/admin', status = 403 }]";
    let beside = "rule = [{ path-prefix = '/admin', status = 403 }]\n";
    let empty = SHOP.replace("servers = '192.0.2.21:8080'", "");
    for (parts, cause) in [
        (&[SHOP, &twin][..], "both have shop.test"),
        (&[&tcp, SHOP], "needs https at 203.0.113.1:443"),
        (&[SHOP, late], "can never apply"),
        (&[LISTENER, beside, SHOP], "does not apply to site \"shop\""),
        (&[SHOP, "trusted-proxies = ['10.0.0.0/8']"], "applies before the site is known"),
        (&[SHOP, "rule = [{ path = '/', group = 'missing' }]"], "site \"shop\""),
        (&[&empty], "has no `servers`"),
    ] {
        let error = parse(parts).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn removal_leaves_nothing_and_changes_no_other_site() {
    for [first, second] in [["shop", "blog"], ["blog", "shop"]] {
        let mut spec = parse(&[SHOP, BLOG]).unwrap();
        let before = [443, 80].map(|port| lowered(&spec, second, port));
        spec.remove_site(first).unwrap();
        assert_eq!([443, 80].map(|port| lowered(&spec, second, port)), before);
        assert_eq!((spec.groups.len(), validate(&spec)), (1, Vec::new()));
        spec.remove_site(second).unwrap();
        assert_eq!(spec, parse(&[]).unwrap());
    }
}

#[test]
fn certificate_moves_a_site_to_https_and_back() {
    let mut spec = parse(&[&SHOP.replace("certificates = 'shop'", "")]).unwrap();
    let plain = spec.clone();
    let mut site = spec.sites[0].clone();
    site.http.certificates = vec!["shop".into()];
    spec.put_site(site).unwrap();
    assert_eq!(validate(&spec), []);
    assert_eq!(lowered(&spec, "shop", 443).spec.group, "shop");
    assert_eq!(lowered(&spec, "shop", 80).spec.group, "");
    spec.put_site(plain.sites[0].clone()).unwrap();
    assert_eq!(spec, plain);
}

#[test]
fn new_servers_keep_the_settings_of_those_that_stay() {
    let mut spec = parse(&[SHOP]).unwrap();
    spec.groups[0].backends[0].weight = 7;
    let servers = vec!["192.0.2.23".into(), "192.0.2.21:8080".into()];
    spec.put_site(SiteSpec { group: None, servers, ..spec.sites[0].clone() }).unwrap();
    let backends = &spec.groups[0].backends;
    assert_eq!((backends[0].address.port(), backends[1].weight), (80, 7));
}

#[test]
fn stored_sites_are_converted_with_their_rules_and_logins() {
    let mut spec = parse(&[STORED]).unwrap();
    assert!(spec.listeners[0].exposes_site(&[]));
    spec.adopt_site("blog");
    assert_eq!(validate(&spec), []);
    assert!(spec.listeners[0].options.http.rules.is_empty());
    assert!(spec.listeners[0].exposes_site(spec.site_listeners().of("shop")));
    let shop = lowered(&spec, "shop", 443).spec.options.http;
    assert_eq!(shop.request.basic_auth.as_deref(), Some("staff"));
    let blog = spec.site("blog").unwrap();
    assert_eq!((blog.http.rules.len(), blog.http.rules[0].status), (1, Some(410)));
    assert_eq!(blog.http.certificates, ["blog"]);
}

#[test]
fn stored_sites_are_removed_in_any_order() {
    for names in [["shop", "blog"], ["blog", "shop"]] {
        let mut spec = parse(&[STORED]).unwrap();
        for name in names {
            spec.remove_site(name).unwrap();
            assert_eq!(validate(&spec), []);
            assert!(spec.groups.iter().all(|group| group.name != name));
        }
        assert_eq!(spec, parse(&[]).unwrap());
    }
}

#[test]
fn restricted_name_is_not_forwarded_by_a_wider_site_on_another_port() {
    let intra = "[[site]]\nname = 'intra'\naddress = '203.0.113.1'\nhost = 'intra.test'\nbasic-auth = 'staff'\n";
    let wide = SHOP.replace("Shop.test", "*.test");
    let same = parse(&[&wide, intra, "servers = '192.0.2.21:8080'"]).unwrap();
    let reserved = lowered(&same, "intra", 443);
    assert_eq!(
        (reserved.hosts, reserved.spec.group),
        (vec!["intra.test".to_owned()], String::new())
    );
    let other = parse(&[&wide, intra, "servers = '192.0.2.21:8081'"]).unwrap();
    assert_eq!(other.site_listeners().iter().filter(|lowered| lowered.site == "intra").count(), 1);
}

#[test]
fn new_servers_do_not_change_another_site() {
    let blog = "[[site]]\nname = 'blog'\naddress = '203.0.113.2'\ngroup = 'shop'";
    let mut spec = parse(&[SHOP, blog]).unwrap();
    let servers = vec!["192.0.2.23".into()];
    assert!(spec.put_site(SiteSpec { group: None, servers, ..spec.sites[0].clone() }).is_err());
}
