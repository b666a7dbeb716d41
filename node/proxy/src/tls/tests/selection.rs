//! Tests that a client receives a certificate that it accepts, whenever the listener has such a certificate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_test_support::certificates::date_time_ymd;
use rcgen::{BasicConstraints, DnType, IsCa};
use rustls::crypto::ring::kx_group;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SignatureAlgorithm};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::tls::selection::Selection;

/// The clock that the TLS client and server share.
#[derive(Debug, Default)]
struct Clock(AtomicU64);

impl Clock {
    fn set_year(&self, year: i32) {
        self.0.store(date_time_ymd(year, 6, 1).unix_timestamp() as u64, Ordering::Relaxed);
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0.load(Ordering::Relaxed))))
    }
}

/// The start and end years of the certificates' validity. `EARLY` covers 2035, and `LATE` covers 2045.
const EARLY: (i32, i32) = (2030, 2040);
const LATE: (i32, i32) = (2040, 2050);

fn dated(names: &str, (from, until): (i32, i32)) -> CertificateParams {
    let mut params = server_params(&Vec::from_iter(names.split(' ')));
    params.not_before = date_time_ymd(from, 1, 1);
    params.not_after = date_time_ymd(until, 1, 1);
    params
}

struct Fixture {
    ca: Ca,
    clock: Arc<Clock>,
    ecdsa: KeyPair,
    rsa: KeyPair,
}

impl Fixture {
    fn new() -> Fixture {
        let ca = Ca::new("ca");
        let rsa = KeyPair::from_pem(&ca.issue_rsa(&[]).key.0).unwrap();
        let fixture =
            Fixture { ca, clock: Arc::default(), ecdsa: KeyPair::generate().unwrap(), rsa };
        fixture.clock.set_year(2035);
        fixture
    }

    fn source(&self, names: &str, key: &KeyPair, years: (i32, i32)) -> ProxyCertificate {
        let key = KeyPair::from_pem(&key.serialize_pem()).unwrap();
        stored(Certified::with_key(dated(names, years), key, Some(&self.ca.0)))
    }

    fn issue(&self, names: &str, key: &KeyPair, years: (i32, i32)) -> Arc<Certificate> {
        Arc::new(Certificate::parse(&self.source(names, key, years)).unwrap())
    }

    fn server(&self, certificates: &[Arc<Certificate>]) -> Arc<ServerConfig> {
        let selection = Arc::new(Selection::new(certificates, self.clock.clone()));
        let builder = ServerConfig::builder_with_provider(PROVIDER.clone());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        Arc::new(builder.with_no_client_auth().with_cert_resolver(selection))
    }

    /// Returns four clients. The first uses TLS 1.3. The next two use TLS 1.2 with only RSA suites and only ECDSA
    /// suites, but also list the suites of TLS 1.3. The fourth offers none of the certificates' curves.
    fn clients(&self) -> [Arc<ClientConfig>; 4] {
        let all = || (**PROVIDER).clone();
        let only = |algorithm| {
            let mut provider = all();
            provider.cipher_suites.retain(|suite| suite.usable_for_signature_algorithm(algorithm));
            provider
        };
        [
            (&TLS13, all()),
            (&TLS12, only(SignatureAlgorithm::RSA)),
            (&TLS12, only(SignatureAlgorithm::ECDSA)),
            (&TLS12, CryptoProvider { kx_groups: vec![kx_group::X25519], ..all() }),
        ]
        .map(|(version, provider)| {
            let mut client =
                ClientConfig::builder_with_details(provider.into(), self.clock.clone())
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_root_certificates(Authority::parse(&self.ca.pem()).unwrap().roots)
                    .with_no_client_auth();
            client.resumption = rustls::client::Resumption::disabled();
            Arc::new(client)
        })
    }
}

/// Returns the certificate that the client has received, if the client accepts it.
async fn accepted(
    server: &Arc<ServerConfig>,
    client: &Arc<ClientConfig>,
    name: &'static str,
) -> Option<Vec<u8>> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let connect =
        TlsConnector::from(client.clone()).connect(ServerName::try_from(name).unwrap(), near);
    let stream = complete(connect, TlsAcceptor::from(server.clone()).accept(far)).await.ok()?;
    Some(stream.get_ref().1.peer_certificates()?[0].to_vec())
}

fn der(certificate: &Certificate) -> Option<Vec<u8>> {
    Some(certificate.key.cert[0].to_vec())
}

#[tokio::test]
async fn acceptable_certificate_is_presented_in_any_order() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let mut pool = Vec::new();
    for names in ["a.b.test", "*.b.test"] {
        for key in [&fixture.ecdsa, &fixture.rsa] {
            pool.extend([EARLY, LATE].map(|years| fixture.issue(names, key, years)));
        }
    }
    pool.push(fixture.issue("other.test", &fixture.ecdsa, (2030, 2050)));
    // Each certificate alone, all ordered pairs, and all rotations of the whole pool.
    let count = pool.len();
    let mut lists: Vec<Vec<usize>> = (0..count).map(|index| vec![index]).collect();
    for first in 0..count {
        lists.extend((0..count).filter(|other| *other != first).map(|other| vec![first, other]));
        lists.push((0..count).map(|offset| (first + offset) % count).collect());
    }
    let server = |list: &Vec<usize>| {
        fixture.server(&list.iter().map(|index| pool[*index].clone()).collect::<Vec<_>>())
    };
    let (servers, clients) = (lists.iter().map(server).collect::<Vec<_>>(), fixture.clients());
    // Reuse the servers for both years, to check that a running server selects certificates by the current time.
    for year in [2035, 2045] {
        fixture.clock.set_year(year);
        for (number, client) in clients[..3].iter().enumerate() {
            let mut results = Vec::new();
            for (list, server) in lists.iter().zip(&servers) {
                results.push(accepted(server, client, "a.b.test").await.is_some());
                let exists = list.iter().any(|index| results[*index]);
                assert_eq!(results.last(), Some(&exists), "{list:?}, client {number}, in {year}");
            }
            let alone = results[..count].iter().filter(|accepted| **accepted).count();
            assert_eq!(alone, [4, 2, 2][number], "client {number}, in {year}");
        }
    }
}

#[tokio::test]
async fn client_without_the_curve_receives_rsa() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let pair = [&fixture.ecdsa, &fixture.rsa].map(|key| fixture.issue("a.test", key, EARLY));
    let (server, [modern, .., without_curve]) = (fixture.server(&pair), fixture.clients());
    assert_eq!(accepted(&server, &modern, "a.test").await, der(&pair[0]));
    assert_eq!(accepted(&server, &without_curve, "a.test").await, der(&pair[1]));
}

#[tokio::test]
async fn client_without_server_name_receives_a_substitute() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let certificates = [
        fixture.issue("192.0.2.1", &fixture.ecdsa, EARLY),
        fixture.issue("other.test", &fixture.ecdsa, LATE),
        fixture.issue("192.0.2.1", &fixture.rsa, EARLY),
        fixture.issue("192.0.2.1 a.test", &fixture.ecdsa, (2030, 2050)),
    ];
    let (server, [modern, rsa_only, ..]) = (fixture.server(&certificates), fixture.clients());
    assert_eq!(accepted(&server, &modern, "192.0.2.1").await, der(&certificates[0]));
    assert_eq!(accepted(&server, &rsa_only, "192.0.2.1").await, der(&certificates[2]));
    fixture.clock.set_year(2045);
    assert_eq!(accepted(&server, &modern, "192.0.2.1").await, der(&certificates[3]));
}

#[tokio::test]
async fn chain_with_expired_intermediate_is_avoided() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let mut params = dated("issuer", EARLY);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "issuer");
    let issuer = Certified::new(params, Some(&fixture.ca.0));
    let mut source = stored(Certified::new(dated("a.test", (2030, 2050)), Some(&issuer)));
    source.chain += &issuer.pem;
    let certificates = [
        Arc::new(Certificate::parse(&source).unwrap()),
        fixture.issue("a.test", &fixture.rsa, (2030, 2050)),
    ];
    let (server, [client, ..]) = (fixture.server(&certificates), fixture.clients());
    assert_eq!(accepted(&server, &client, "a.test").await, der(&certificates[0]));
    fixture.clock.set_year(2045);
    assert_eq!(accepted(&server, &client, "a.test").await, der(&certificates[1]));
}

#[tokio::test]
async fn replaced_certificate_serves_until_its_successor_is_valid() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let mut configs = TlsConfigs::default();
    let versions = [(2000, 3000), (2900, 3000), (2800, 3000)].map(|years| {
        configs.update(&config(&[("a", &fixture.source("a.test", &fixture.ecdsa, years))]));
        configs.certificates.get("a").unwrap()
    });
    let (server, [client, ..]) = (fixture.server(&versions[2..]), fixture.clients());
    assert_eq!(accepted(&server, &client, "a.test").await, der(&versions[0]));
    fixture.clock.set_year(2800);
    assert_eq!(accepted(&server, &client, "a.test").await, der(&versions[2]));
}

#[test]
fn wildcard_in_place_of_expired_certificate_is_not_misdirected() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let fixture = Fixture::new();
    let certificates = [("x.b.test alias.test", EARLY), ("*.b.test", (2030, 2050))]
        .map(|(names, years)| fixture.issue(names, &fixture.ecdsa, years));
    let selection = Selection::new(&certificates, fixture.clock.clone());
    let misdirected =
        || ["y.b.test", "alias.test"].map(|h| selection.needs_other_certificate("x.b.test", h));
    assert_eq!(misdirected(), [true, false]);
    fixture.clock.set_year(2045);
    assert_eq!(misdirected(), [false, true]);
}
