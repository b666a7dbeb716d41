//! Tests what proxies receive, what operators see, and when certificates are ordered.

use holdfast_schema::cluster::{
    AcmeCertificate, AcmeOrder, AcmeSettings, Certificate, CertificateContent, Chain, DnsSettings,
    KeyedChain,
};
use holdfast_schema::proxy::ProxyConfig;
use holdfast_state_store::keyring::{Keyring, StorageKey};

use super::acme::{request, schedule};
use super::report::Circumstances;
use super::*;

pub(super) const DAY_S: i64 = 86_400;

/// A certificate that is valid from time 0 for this number of days.
pub(super) fn keyed(key: &StorageKey, days: i64) -> KeyedChain {
    let chain = Chain {
        pem: "chain".into(),
        names: vec!["a.test".into()],
        issuer: "CA".into(),
        key_type: "Ed25519".into(),
        fingerprint: "00".into(),
        expires_s: days * DAY_S,
        lifetime_s: days * DAY_S,
    };
    KeyedChain { chain, key: key.seal(PRIVATE_KEY, "private") }
}

fn settings(host: &str) -> AcmeSettings {
    let directory = "https://ca.test/dir".to_owned();
    AcmeSettings {
        hosts: vec![host.into()],
        directory,
        directory_ca: None,
        contact: None,
        dns: None,
        binding: None,
        profile: None,
    }
}

pub(super) fn acme(edit: impl FnOnce(&mut AcmeCertificate)) -> CertificateContent {
    let mut acme = AcmeCertificate::requested(settings("a.test"));
    edit(&mut acme);
    CertificateContent::Acme(Box::new(acme))
}

fn order(key: &StorageKey) -> Option<AcmeOrder> {
    let challenges = [("token".into(), "token.print".into())].into();
    Some(AcmeOrder { url: "url".into(), key: key.seal(PRIVATE_KEY, "next"), challenges })
}

pub(super) fn cluster<const N: usize>(contents: [(&str, CertificateContent); N]) -> ClusterState {
    let mut cluster = holdfast_node_fixture::cluster();
    let item = |content| Certificate { configured: 1, changed: 1, content };
    cluster.certificates.items = contents.map(|(name, c)| (name.to_owned(), item(c))).into();
    cluster
}

#[test]
fn proxies_receive_only_complete_and_used_material() {
    let (dir, key) = (tempfile::tempdir().unwrap(), StorageKey::generate());
    let keyring = Keyring::open(dir.path());
    let mut cluster = cluster([
        ("site", CertificateContent::Uploaded(keyed(&key, 90))),
        ("unused", CertificateContent::Uploaded(keyed(&StorageKey::generate(), 90))),
        ("staff", CertificateContent::Authority(keyed(&key, 90).chain)),
        ("pending", acme(|acme| acme.order = order(&key))),
    ]);
    let mut listener = cluster.listeners.values().next().unwrap().spec.clone();
    listener.options.http.certificates = vec!["site".into(), "pending".into()];
    listener.options.http.client_ca = Some("staff".into());
    cluster.spec.listeners = vec![listener].into();
    let filled = |cluster: &ClusterState| {
        let mut config = ProxyConfig::default();
        crate::proxies::secrets::fill(&keyring, &cluster.spec, &cluster.certificates, &mut config)
            .map(|()| config)
    };
    assert_eq!(filled(&cluster).unwrap_err(), "the proxies' secret does not exist yet");
    cluster.certificates.proxy_secret = Some(key.seal(PROXY_SECRET, "shared"));
    assert!(filled(&cluster).unwrap_err().contains("lacks the storage key"));
    keyring.insert(&key, &[]).unwrap();
    let config = filled(&cluster).unwrap();
    assert_eq!(config.certificates.keys().collect::<Vec<_>>(), ["site"]);
    assert_eq!((&*config.certificates["site"].key.0, &*config.secret.0), ("private", "shared"));
    assert_eq!(
        (&*config.authorities["staff"], &*config.challenges["token"]),
        ("chain", "token.print")
    );
    cluster.spec.listeners[0].options.http.certificates.push("unused".into());
    let config = filled(&cluster).unwrap();
    assert_eq!(config.certificates["unused"].key.0, "", "a lost key must not block the challenges");
    assert_eq!(config.challenges.len(), 1);
}

#[test]
fn saved_cluster_file_has_no_certificates() {
    let content = CertificateContent::Uploaded(keyed(&StorageKey::generate(), 90));
    let json = serde_json::to_string(&cluster([("site", content)])).unwrap();
    assert!(!json.contains("a.test") && !json.contains("ciphertext"), "{json}");
}

/// The state and the problems of a certificate on this day.
fn described(
    content: CertificateContent,
    day: i64,
    obstacle: Option<&'static str>,
) -> (String, String) {
    let at = Circumstances { now_s: day * DAY_S, missing_keys: Vec::new(), obstacle };
    let row = report::list(&cluster([("site", content)]), &at).remove(0);
    (row.state, row.problems.join("; "))
}

#[test]
fn expiry_warning_depends_on_the_lifetime() {
    let key = StorageKey::generate();
    for (days, day, expected) in [
        (365, 343, "valid"),
        (365, 345, "expiring"),
        (8, 5, "valid"),
        (8, 7, "expiring"),
        (8, 8, "expired"),
    ] {
        let (state, problems) =
            described(CertificateContent::Uploaded(keyed(&key, days)), day, None);
        assert_eq!(state, expected, "day {day} of {days}");
        assert_eq!(problems.contains("`holdfast certificate replace site`"), state != "valid");
    }
}

#[test]
fn acme_state_and_failure_are_reported() {
    let key = StorageKey::generate();
    let issued = |acme: &mut AcmeCertificate| {
        (acme.issued, acme.next_attempt_s) = (Some(keyed(&key, 90)), 60 * DAY_S);
    };
    assert_eq!(described(acme(|_| {}), 1, None), ("pending".into(), String::new()));
    let remedy = "; remedy: remove that cause; the order is repeated automatically";
    let unordered = format!("certificate site cannot be ordered: x{remedy}");
    assert_eq!(described(acme(|_| {}), 1, Some("x")).1, unordered);
    assert_eq!(described(acme(issued), 59, Some("x")), ("valid".into(), String::new()));
    assert_eq!(described(acme(issued), 60, None), ("renewing".into(), String::new()));
    let failed = acme(|acme| {
        issued(acme);
        (acme.failures, acme.error) = (2, Some("refused".into()));
    });
    let expected = "attempt 2 to obtain certificate site failed, and the next is at 1970-03-02T00:00:00Z: refused";
    assert_eq!(described(failed, 59, None), ("failing".into(), format!("{expected}{remedy}")));
}

#[test]
fn retries_back_off_up_to_four_hours() {
    let delays = [1, 2, 3, 4, 5, 6, u32::MAX].map(|failures| schedule::retry_at(0, failures) / 60);
    assert_eq!(delays, [1, 3, 9, 27, 81, 240, 240]);
    assert_eq!(schedule::renew_at(DAY_S, 91 * DAY_S), 61 * DAY_S);
    assert_eq!(
        schedule::renew_at(100, 101),
        110,
        "a short lifetime must not cause a loop of orders"
    );
}

#[test]
fn renewal_follows_the_window_but_precedes_the_warning() {
    let chain = keyed(&StorageKey::generate(), 90).chain;
    let day = |from: i64, until: i64| {
        let window = from * DAY_S..until * DAY_S;
        schedule::advised(60 * DAY_S, &window, &chain, 3 * DAY_S as u32) / DAY_S
    };
    assert_eq!([day(59, 61), day(1, 3), day(62, 66), day(80, 99)], [60, 2, 65, 69]);
    let delays =
        [None, Some(0), Some(600), Some(i64::MAX)].map(|s| schedule::query_delay(s, false));
    assert_eq!(delays, [21_600, 60, 600, 86_400]);
    assert_eq!(schedule::query_delay(Some(0), true), 21_600);
}

#[test]
fn order_in_progress_precedes_due_attempts() {
    let key = StorageKey::generate();
    let at =
        |time_s| acme(|acme| (acme.issued, acme.next_attempt_s) = (Some(keyed(&key, 9)), time_s));
    let waiting = cluster([("a", at(20)), ("b", at(10))]).certificates;
    assert_eq!(schedule::due(&waiting, &[], 9, true), None);
    assert_eq!(schedule::due(&waiting, &[], 30, true), Some("b"));
    assert_eq!(schedule::due(&waiting, &[key.id()], 9, true), Some("b"), "its key is lost");
    let ordered = acme(|acme| (acme.order, acme.next_attempt_s) = (order(&key), 50));
    let busy = cluster([("a", at(10)), ("b", ordered)]).certificates;
    assert_eq!(schedule::due(&busy, &[], 50, true), Some("b"));
    assert_eq!(schedule::due(&busy, &[], 49, true), Some("a"), "a kept order waits for its retry");
}

#[test]
fn acme_request_is_normalized_or_refused() {
    let hosts = vec!["WWW.a.test.".into(), " www.a.test".into(), "a.test".into()];
    let given = AcmeSettings { hosts, contact: Some("mailto:ops@a.test".into()), ..settings("") };
    let valid = request::validate(given, true).unwrap();
    assert_eq!(valid.hosts, ["www.a.test", "a.test"]);
    assert_eq!(valid.contact.as_deref(), Some("ops@a.test"));
    let plain = || settings("a.test");
    for (given, expected) in [
        (settings("*.a.test"), "is a wildcard"),
        (settings("192.0.2.1"), "is an IP address"),
        (settings("b\u{fc}cher.test"), "is not ASCII"),
        (settings("https://a.test"), "is not a host name"),
        (settings(""), "is not a host name"),
        (AcmeSettings { hosts: Vec::new(), ..plain() }, "1 to 100 host names"),
        (AcmeSettings { directory: "http://ca.test/".into(), ..plain() }, "not an https URL"),
        (AcmeSettings { contact: Some("a@a.test,b@a.test".into()), ..plain() }, "not an email"),
    ] {
        let message = request::validate(given, true).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    assert!(request::validate(plain(), false).unwrap_err().hint.contains("--agree-terms"));
}

fn dns_settings(host: &str, key: &StorageKey) -> AcmeSettings {
    let (server, key) = ("192.0.2.1:53".parse().ok(), Some(key.seal(acme::dns::TSIG_KEY, "file")));
    AcmeSettings {
        dns: Some(DnsSettings { server, key, program: None, wait_ms: None }),
        ..settings(host)
    }
}

#[test]
fn dns_order_needs_its_key_but_no_listener() {
    let key = StorageKey::generate();
    let valid = request::validate(dns_settings("*.A.test.", &key), true).unwrap();
    assert_eq!(valid.hosts, ["*.a.test"]);
    for host in ["*", "*.*.a.test", "w*.a.test", "*.192.0.2.1"] {
        assert!(request::validate(dns_settings(host, &key), true).is_err(), "{host}");
    }
    let stored =
        cluster([("a", acme(|_| ())), ("b", acme(|acme| acme.settings = valid))]).certificates;
    assert_eq!(schedule::due(&stored, &[], 0, false), Some("b"));
    assert_eq!(stored.storage_keys(), [key.id()]);
}

#[test]
fn name_that_a_wildcard_covers_is_not_ordered() {
    let hosts = ["www.a.test", "*.a.test", "a.test", "x.y.a.test"].map(String::from);
    let dns = Some(DnsSettings { server: None, key: None, program: None, wait_ms: None });
    let given = AcmeSettings { hosts: hosts.to_vec(), dns, ..settings("") };
    assert_eq!(super::acme::request::validate(given, true).unwrap().hosts, hosts[1..]);
}
