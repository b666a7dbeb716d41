//! Scans an `https` listener with testssl.sh.
//!
//! The test fails on any finding of medium severity or worse. Run it with `tests/cargo.sh test -p holdfast-proxy --test
//! proxy -- --ignored --nocapture testssl`.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use holdfast_schema::config::ListenerProtocol;
use holdfast_schema::proxy::{ProxyCertificate, Secret};
use holdfast_test_support::certificates::Certified;
use rcgen::{
    BasicConstraints, CertificateParams, CrlDistributionPoint, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose,
};
use serde_json::Value;
use time::OffsetDateTime;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::support::*;

const HOST: &str = "www.example.test";

/// Keeps `openssl s_client` connected until it has saved a session. testssl.sh disconnects right after the handshake,
/// so its resumption check would otherwise race with the ticket, which TLS 1.3 sends after the handshake.
const OPENSSL: &str = r#"#!/bin/bash
[[ $* =~ -sess_out\ ([^ ]+) ]] || exec openssl "$@"
until [ -s "${BASH_REMATCH[1]}" ] || ((SECONDS > 30)); do sleep 0.1; done | openssl "$@"
"#;

fn params(name: &str, days: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - time::Duration::DAY;
    params.not_after = params.not_before + time::Duration::days(days);
    params.use_authority_key_identifier_extension = true;
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name, 1000);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Issues a certificate as a public CA would, because testssl.sh also rates the certificate.
async fn issue(issuer: &Certified, algorithm: &str) -> ProxyCertificate {
    let output = Command::new("openssl").arg("genpkey").args(algorithm.split(' ')).output().await;
    let key = String::from_utf8(output.unwrap().stdout).unwrap();
    let mut params = params(HOST, 90);
    params.subject_alt_names = vec![rcgen::SanType::DnsName(HOST.try_into().unwrap())];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.crl_distribution_points =
        vec![CrlDistributionPoint { uris: vec!["http://ca.example.test/crl".into()] }];
    let leaf = Certified::with_key(params, KeyPair::from_pem(&key).unwrap(), Some(issuer));
    ProxyCertificate { chain: leaf.pem + &issuer.pem, key: Secret(key) }
}

#[tokio::test]
#[ignore = "takes about three minutes"]
async fn testssl_finds_nothing_of_medium_severity() {
    let root = Certified::new(ca_params("Test root"), None);
    let intermediate = Certified::new(ca_params("Test intermediate"), Some(&root));
    let echo = Echo::start("a").await;
    let mut config = config([echo.spec()]);
    config.web().protocol = ListenerProtocol::Https;
    for (name, algorithm) in
        [("rsa", "-algorithm RSA"), ("ecdsa", "-algorithm EC -pkeyopt ec_paramgen_curve:P-256")]
    {
        config.certificates.insert(name.into(), issue(&intermediate, algorithm).await);
        config.http().certificates.push(name.into());
    }
    // The proxy adds no such header by itself, and testssl.sh rates a site without any as medium.
    config.http().set_response_headers = vec![
        "Strict-Transport-Security: max-age=31536000".into(),
        "X-Content-Type-Options: nosniff".into(),
    ];
    let proxy = Proxy::start(config);

    // The relay adds the PROXY header, as a director does.
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = format!("{HOST}:{}", relay.local_addr().unwrap().port());
    let serve = async {
        loop {
            let (mut client, _) = relay.accept().await.unwrap();
            client.set_nodelay(true).unwrap();
            let mut server = proxy.stream(80).await;
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    };

    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("root.pem"), &root.pem).unwrap();
    let openssl = directory.path().join("openssl");
    std::fs::write(&openssl, OPENSSL).unwrap();
    std::fs::set_permissions(&openssl, PermissionsExt::from_mode(0o755)).unwrap();
    let mut testssl = Command::new("testssl");
    testssl
        .env("OPENSSL", openssl)
        .args([
            "--ip",
            "127.0.0.1",
            "--nodns",
            "none",
            "--warnings",
            "batch",
            "--color",
            "0",
            "--quiet",
        ])
        .args(["--add-ca", "root.pem", "--jsonfile", "findings.json", &target])
        .current_dir(&directory)
        .kill_on_drop(true);
    let output = tokio::select! {
        output = tokio::time::timeout(Duration::from_secs(1200), testssl.output()) => output.unwrap(),
        never = serve => never,
    };
    let output = output.expect("testssl is installed (deploy/packages.sh)");
    println!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    assert!(output.status.success());

    let findings = std::fs::read(directory.path().join("findings.json")).unwrap();
    let findings: Vec<Value> = serde_json::from_slice(&findings).unwrap();
    for id in ["TLS1_2", "TLS1_3", "heartbleed", "cert_chain_of_trust <cert#2>"] {
        assert!(findings.iter().any(|f| f["id"] == id && f["severity"] == "OK"), "{id} is not OK");
    }
    let resumption = findings.iter().find(|f| f["id"] == "sessionresumption_ticket").unwrap();
    assert_eq!(resumption["finding"], "supported");
    for finding in findings.iter().filter(|f| f["severity"] != "OK" && f["severity"] != "INFO") {
        println!("{} {}: {}", finding["severity"], finding["id"], finding["finding"]);
    }
    let is_serious =
        |f: &&Value| ["MEDIUM", "HIGH", "CRITICAL", "FATAL"].iter().any(|s| f["severity"] == *s);
    assert_eq!(findings.iter().find(is_serious), None);
}
