//! Tests the TXT records of ACME against a primary and a secondary BIND.

use std::collections::BTreeMap;

use holdfast_node_http::site_certificates::acme::dns::{
    Method, Publisher, Server as NameServer, Zones, key_file,
};

use super::*;

const SECONDARY: &str = "192.0.2.2";

/// The beginning of every zone.
const APEX: &str =
    "$TTL 60\n@ SOA ns.site.test. root.site.test. 1 3600 3600 86400 60\n@ NS ns.site.test.\n";

/// The zone's records. The IPv6 address in them is unreachable, because the test's network namespace has no route to
/// it.
const RECORDS: &str = r#"
ns A 192.0.2.1
ns AAAA 2001:db8::1
ns2 A 192.0.2.2
_acme-challenge TXT "foreign"
*.apps CNAME cdn.invalid.
shop CNAME cdn.invalid.
_acme-challenge.alias CNAME hop
hop CNAME target.other.test.
_acme-challenge.child NS ns
_acme-challenge.loop CNAME _acme-challenge.loop
_acme-challenge.odd CNAME a\;b
"#;

fn start(site: &Site, address: &str, zones: &str) -> Server {
    let options = format!(
        "options {{ listen-on {{ {address}; }}; listen-on-v6 {{ none; }}; recursion no; notify no; pid-file none; \
         dnssec-validation no; session-keyfile none; allow-transfer {{ any; }}; }}; include \"key\"; \
         controls {{ inet {address} allow {{ any; }} keys {{ Acme; }}; }};"
    );
    site.write(address, &(options + zones));
    // AppArmor forbids the installed program to read this folder.
    site.run("test -e named || cp $(command -v named) .");
    site.start(&format!("./named -g -n 1 -c {address}"))
}

fn start_primary(site: &Site) -> Server {
    site.run("tsig-keygen -a hmac-sha512 Acme >key");
    let zones = [
        ("site.test", RECORDS),
        ("other.test", ""),
        ("_acme-challenge.child.site.test", ""),
        ("slow.test", "@ NS ns2.site.test.\n"),
        ("locked.test", ""),
    ];
    let statements = zones.map(|(zone, records)| {
        site.write(zone, &format!("{APEX}{records}"));
        let rule = if zone == "locked.test" { "deny" } else { "grant" };
        format!("zone {zone} {{ type primary; file \"{zone}\"; update-policy {{ {rule} Acme zonesub TXT; }}; }};")
    });
    let server = start(site, ADDRESS, &statements.concat());
    site.run("grep -q ' running$' log");
    server
}

fn publisher(key: &str) -> Publisher {
    let address = SocketAddr::new(ADDRESS.parse().unwrap(), 53);
    let server = NameServer { address, signer: Some(key_file::parse(key).unwrap()) };
    Publisher { zones: Zones(vec![server.clone()]), method: Method::Update(server), wait: None }
}

/// The challenges for a domain and its wildcard.
fn challenges(domain: &str) -> BTreeMap<String, String> {
    ["one", "two"].map(|value| (value.to_owned(), domain.to_owned())).into()
}

#[test]
fn txt_values_are_added_and_removed_individually() {
    with_site("none", 53, &["named", "dig"], async |site| {
        let _primary = start_primary(site);
        let publisher = publisher(&site.run("cat key"));
        for (domain, name, foreign) in [
            ("site.test", "_acme-challenge.site.test", "foreign"),
            ("a.b.site.test", "_acme-challenge.a.b.site.test", ""),
            ("apps.site.test", "_acme-challenge.apps.site.test", ""),
            ("a.apps.site.test", "_acme-challenge.a.apps.site.test", ""),
            ("shop.site.test", "_acme-challenge.shop.site.test", ""),
            ("child.site.test", "_acme-challenge.child.site.test", ""),
            ("alias.site.test", "target.other.test", ""),
        ] {
            let values = || {
                site.run(&format!("dig +short @{ADDRESS} {name} TXT | grep '\"' | sort | xargs"))
            };
            publisher.publish(&challenges(domain)).await.unwrap();
            // Publish the same records again, as a new leader would.
            for record in publisher.publish(&challenges(domain)).await.unwrap() {
                publisher.zones.confirm(&record).await.unwrap();
            }
            assert_eq!(values(), format!("{foreign} one two").trim(), "{domain}");
            publisher.withdraw(&challenges(domain)).await;
            assert_eq!(values(), foreign, "{domain}");
        }
    });
}

#[test]
fn failed_dns_update_reports_its_cause() {
    with_site("none", 53, &["named", "dig"], async |site| {
        let _primary = start_primary(site);
        for (key, domain, expected) in [
            ("tsig-keygen -a hmac-sha512 Acme", "site.test", "another secret"),
            ("sed s/sha512/sha256/ key", "site.test", "no key of this name and algorithm"),
            ("tsig-keygen other", "site.test", "no key of this name"),
            ("cat key", "locked.test", "allow the key to update"),
            ("cat key", "absent.test", "cannot look up _acme-challenge.absent.test"),
            ("cat key", "loop.site.test", "form a loop"),
            ("cat key", "odd.site.test", "is not a host name"),
        ] {
            let error = publisher(&site.run(key)).publish(&challenges(domain)).await.unwrap_err();
            assert_reason(&format!("{error:#}"), expected);
        }
    });
}

#[test]
fn txt_record_is_unconfirmed_until_secondary_has_it() {
    with_site("none", 53, &["named", "dig"], async |site| {
        site.run(&format!("ip address add {SECONDARY}/32 dev lo"));
        let _primary = start_primary(site);
        let zone = format!("zone slow.test {{ type secondary; primaries {{ {ADDRESS}; }}; }};");
        let _secondary = start(site, SECONDARY, &zone);
        site.run(&format!("dig +short +tcp @{SECONDARY} slow.test NS | grep -q ns2"));
        let publisher = publisher(&site.run("cat key"));
        let records = publisher.publish(&challenges("slow.test")).await.unwrap();
        let error = publisher.zones.confirm(&records[0]).await.unwrap_err();
        assert_reason(&error.to_string(), "ns2.site.test. lacks the TXT record");
        site.run(&format!("rndc -k key -s {SECONDARY} retransfer slow.test"));
        publisher.wait_until_served(&records).await.unwrap();
    });
}
