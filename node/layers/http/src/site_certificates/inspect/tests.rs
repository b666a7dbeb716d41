//! Tests the validation of uploaded files. The formats of keys and containers are written by `openssl`.

use std::path::Path;
use std::process::Command;

use holdfast_schema::cluster::{Certificate, CertificateContent, Certificates, KeyedChain};
use holdfast_test_support::certificates::{
    CertificateParams, Certified, date_time_ymd, server_params,
};
use proptest::prelude::*;
use rcgen::{BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa};

use super::*;
use crate::site_certificates::now_s;

/// 2030-01-01, when the certificates that rcgen creates here are valid.
const NOW_S: i64 = 1_893_456_000;

fn make(
    name: &str,
    by: Option<&Certified>,
    edit: impl FnOnce(&mut CertificateParams),
) -> Certified {
    let mut params = server_params(&[name]);
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_time_ymd(2029, 1, 1), date_time_ymd(2031, 1, 1));
    edit(&mut params);
    Certified::new(params, by)
}

fn ca(name: &str, by: Option<&Certified>) -> Certified {
    make(name, by, |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))
}

/// A root, an intermediate and a server's certificate.
fn family() -> (Certified, Certified, Certified) {
    let root = ca("root", None);
    let middle = ca("middle", Some(&root));
    let leaf = make("www.test", Some(&middle), |_| {});
    (root, middle, leaf)
}

fn check(chain: &[&Certified], key: &Certified) -> Result<Chain, String> {
    let chain: String = chain.iter().map(|made| made.pem.as_str()).collect();
    let result = server(chain.as_bytes(), Some(key.key.as_bytes()), NOW_S);
    result.map(|(chain, _)| chain).map_err(|problem| problem.message)
}

fn openssl(dir: &Path, arguments: &str) {
    let output = Command::new("openssl").current_dir(dir).args(arguments.split(' ')).output();
    let output = output.expect("openssl is installed");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates a directory with the self-signed certificate `cert` and its key `key`.
fn self_signed(key: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let subject = "-subj /CN=a.test -addext subjectAltName=DNS:a.test,IP:192.0.2.1";
    openssl(dir.path(), &format!("req -x509 -newkey {key} -noenc -keyout key -out cert {subject}"));
    dir
}

fn check_files(dir: &Path, chain: &str, key: &str) -> Result<Chain, String> {
    let read = |name| std::fs::read(dir.join(name)).unwrap();
    let result = server(&read(chain), Some(&read(key)), now_s());
    result.map(|(chain, _)| chain).map_err(|problem| problem.message)
}

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";

#[test]
fn supported_keys_are_accepted_in_each_format() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    for (key, name, traditional) in [
        ("rsa:2048", "RSA 2048", Some("RSA PRIVATE KEY")),
        (P256, "ECDSA P-256", Some("EC PRIVATE KEY")),
        ("ec -pkeyopt ec_paramgen_curve:P-384", "ECDSA P-384", Some("EC PRIVATE KEY")),
        ("ed25519", "Ed25519", None),
    ] {
        let dir = self_signed(key);
        let chain = check_files(dir.path(), "cert", "key").unwrap();
        // openssl reads the clock separately for the two ends of the validity period.
        assert_eq!((chain.key_type.as_str(), chain.lifetime_s / 86_400), (name, 30));
        assert_eq!(chain.names, ["a.test", "192.0.2.1"]);
        if let Some(label) = traditional {
            openssl(dir.path(), "pkey -in key -traditional -text -out old");
            assert!(std::fs::read_to_string(dir.path().join("old")).unwrap().contains(label));
            assert_eq!(check_files(dir.path(), "cert", "old"), Ok(chain));
        }
    }
}

#[test]
fn unsupported_key_is_named() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    for (key, name) in [
        ("rsa:1024", "RSA 1024"),
        ("ec -pkeyopt ec_paramgen_curve:P-521", "ECDSA P-521"),
        ("ed448", "Ed448"),
    ] {
        let error = check_files(self_signed(key).path(), "cert", "key").unwrap_err();
        assert_eq!(error, format!("the certificate's key is unsupported: {name}"));
    }
}

#[test]
fn wrong_kind_of_file_is_named() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let dir = self_signed(P256);
    for command in [
        "pkey -in key -aes256 -passout pass:secret -out locked",
        "pkey -in key -traditional -aes256 -passout pass:secret -out locked-old",
        "x509 -in cert -outform der -out cert.der",
        "pkey -in key -outform der -out key.der",
        "pkcs12 -export -in cert -inkey key -passout pass:secret -out both.p12",
        "req -new -key key -subj /CN=a.test -out request",
        "crl2pkcs7 -nocrl -certfile cert -out cert.p7b",
    ] {
        openssl(dir.path(), command);
    }
    let pem = std::fs::read_to_string(dir.path().join("cert")).unwrap();
    let wide: Vec<u8> =
        format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let key = std::fs::read(dir.path().join("key")).unwrap();
    for (name, bytes) in [
        ("empty", b"\n".to_vec()),
        ("html", b"<html>404</html>".to_vec()),
        ("wide", wide),
        ("cut", pem.as_bytes()[..200].to_vec()),
        ("garbled", pem.replacen("MI", "M?", 1).into_bytes()),
        ("huge", pem.repeat(1_000).into_bytes()),
        ("long", pem.repeat(11).into_bytes()),
        ("keys", key.repeat(2)),
    ] {
        std::fs::write(dir.path().join(name), bytes).unwrap();
    }
    for (chain, key, expected) in [
        ("cert", "locked", "the private key is protected by a passphrase"),
        ("cert", "locked-old", "the private key is protected by a passphrase"),
        ("cert.der", "key", "the chain file is not PEM, because it is not UTF-8 text"),
        ("cert", "key.der", "the key file is not PEM, because it is not UTF-8 text"),
        ("both.p12", "key", "the chain file is not PEM, because it is not UTF-8 text"),
        ("request", "key", "the chain file has no certificate, only CERTIFICATE REQUEST"),
        ("cert.p7b", "key", "the chain file has no certificate, only PKCS7"),
        ("key", "cert", "the chain file has no certificate, only PRIVATE KEY"),
        ("cert", "cert", "the key file has no private key, only CERTIFICATE"),
        ("cert", "keys", "the key file has 2 private keys"),
        ("empty", "key", "the chain file is empty"),
        ("html", "key", "the chain file is not PEM"),
        ("wide", "key", "the chain file is not PEM, because it is not UTF-8 text"),
        ("cut", "key", "the chain file has a block without its END line"),
        ("garbled", "key", "the chain file has a block with a blank line or invalid base64"),
        ("huge", "key", "the chain file is larger than 256 KiB"),
        ("long", "key", "the chain has 11 certificates; the limit is 10"),
    ] {
        assert_eq!(check_files(dir.path(), chain, key).unwrap_err(), expected);
    }
}

#[test]
fn text_around_blocks_is_ignored_and_not_stored() {
    let (_, middle, leaf) = family();
    let clean = check(&[&leaf, &middle], &leaf).unwrap();
    assert_eq!((clean.issuer.as_str(), &clean.pem), ("middle", &(leaf.pem.clone() + &middle.pem)));
    let parameters = pem::encode("EC PARAMETERS", &[6, 8]);
    let (key, first, second) = (&leaf.key, leaf.pem.trim_end(), middle.pem.replace('\n', "\n  "));
    let saved = format!("\u{feff}Bag Attributes\n{parameters}{key}caf\u{e9}\n{first}{second}\nbye");
    let (chain, stored_key) = server(saved.replace('\n', "\r\n").as_bytes(), None, NOW_S).unwrap();
    assert_eq!((chain, &stored_key.0), (clean, key));
}

#[test]
fn foreign_key_and_wrong_order_are_distinguished() {
    let (root, middle, leaf) = family();
    check(&[&leaf, &middle, &root], &leaf).unwrap();
    let namesake = ca("middle", Some(&root));
    for (chain, key, expected) in [
        (&[&leaf, &middle][..], &root, "the key does not match the certificate of www.test"),
        (
            &[&leaf, &root],
            &leaf,
            "broken: certificate 1 (www.test) was not issued by certificate 2 (root)",
        ),
        (&[&leaf, &namesake], &leaf, "broken: certificate 1 (www.test) was not issued by"),
    ] {
        let error = check(chain, key).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn certificate_that_clients_reject_is_refused() {
    type Edit = fn(&mut CertificateParams);
    let cases: [(Edit, &str); 4] = [
        (|p| p.not_after = date_time_ymd(2029, 6, 1), "(a.test) expired at 2029-06-01T00:00:00Z"),
        (|p| p.not_before = date_time_ymd(2030, 1, 2), "is not valid until 2030-01-02T00:00:00Z"),
        (|p| p.subject_alt_names.clear(), "of a.test has no subject alternative names"),
        (|p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], "not for servers"),
    ];
    for (edit, expected) in cases {
        let leaf = make("a.test", None, edit);
        let error = check(&[&leaf], &leaf).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn chain_expires_with_its_earliest_certificate() {
    for (year, expected) in [
        (2029, Err("certificate 2 (middle) expired at 2029-06-01T00:00:00Z".to_owned())),
        (2030, Ok("2030-06-01T00:00:00Z".to_owned())),
    ] {
        let middle = make("middle", None, |p| p.not_after = date_time_ymd(year, 6, 1));
        let leaf = make("a.test", Some(&middle), |_| {});
        assert_eq!(check(&[&leaf, &middle], &leaf).map(|c| timestamp(c.expires_s)), expected);
    }
}

#[test]
fn ca_file_keeps_only_valid_ca_certificates() {
    let (root, middle, leaf) = family();
    let old = make("old", None, |p| p.not_after = date_time_ymd(2029, 6, 1));
    let read = |text: String| authority(text.as_bytes(), "the file", NOW_S);
    let (chain, left_out) = read([&*old.pem, &root.pem, &root.key, &middle.pem].concat()).unwrap();
    assert_eq!((chain.names, left_out), (vec!["root".to_owned(), "middle".to_owned()], 1));
    assert_eq!(chain.pem, root.pem + &middle.pem);
    assert!(read(old.pem).unwrap_err().message.contains("(old) expired"));
    let problem = read(leaf.pem).unwrap_err();
    assert_eq!(problem.message, "certificate 1 (www.test) in the file is not a CA's certificate");
    assert_eq!(problem.hint, "use the certificate of its issuer, middle");
}

#[test]
fn control_characters_in_names_are_not_stored() {
    let leaf = make("a\u{1b}[2J\n.test", None, |_| {});
    let chain = check(&[&leaf], &leaf).unwrap();
    assert_eq!(
        (chain.names[0].as_str(), chain.issuer.as_str()),
        (r"a\u{1b}[2J\n.test", r"a\u{1b}[2J\n.test")
    );
}

#[test]
fn corrupted_certificate_does_not_panic() {
    let (_, middle, leaf) = family();
    let der = leaf.der.to_vec();
    proptest!(|(changes in prop::collection::vec((0..der.len(), any::<u8>()), 1..4))| {
        let mut der = der.clone();
        for (at, byte) in changes { der[at] = byte; }
        let text = pem::encode("CERTIFICATE", &der) + &middle.pem;
        let _ = server(text.as_bytes(), Some(leaf.key.as_bytes()), NOW_S);
        let _ = authority(text.as_bytes(), "", NOW_S);
    });
}

#[test]
fn chain_is_sorted_and_loses_its_duplicates() {
    let (root, middle, leaf) = family();
    let chain = check(&[&root, &leaf, &middle, &leaf, &root], &leaf).unwrap();
    assert_eq!((chain.pem, &*chain.names[0]), (leaf.pem + &middle.pem + &root.pem, "www.test"));
}

fn stored(content: CertificateContent) -> Certificates {
    Certificates {
        items: [("old".to_owned(), Certificate { configured: 1, changed: 1, content })].into(),
        ..Default::default()
    }
}

#[test]
fn renewal_without_its_intermediate_is_completed_or_reported() {
    let (root, middle, leaf) = family();
    let key = holdfast_state_store::keyring::StorageKey::generate().seal("", "");
    let known = stored(CertificateContent::Uploaded(KeyedChain {
        chain: check(&[&leaf, &middle, &root], &leaf).unwrap(),
        key,
    }));
    let (renewed, foreign) = (
        make("www.test", Some(&middle), |_| {}),
        make("www.test", Some(&ca("middle", None)), |_| {}),
    );
    for (leaf, added, gap) in
        [(&renewed, vec!["middle"], None), (&foreign, vec![], Some(issuers::Gap::Possible))]
    {
        let mut chain = check(&[leaf], leaf).unwrap();
        assert_eq!(issuers::complete(&mut chain, &known, NOW_S), added);
        assert_eq!(
            (issuers::gap(&chain, &known), chain.pem.contains(&middle.pem)),
            (gap, gap.is_none())
        );
    }
    let direct = make("www.test", Some(&root), |_| {});
    let roots =
        stored(CertificateContent::Authority(authority(root.pem.as_bytes(), "", NOW_S).unwrap().0));
    assert_eq!(issuers::gap(&check(&[&direct], &direct).unwrap(), &roots), None);
}

#[test]
fn revocation_list_must_be_current_and_signed_by_its_ca() {
    let (root, middle, _) = family();
    let list = |by: &Certified, year| by.revocation_list(1, &[], year);
    let (mut chain, _) =
        authority([&*root.pem, &middle.pem].concat().as_bytes(), "", NOW_S).unwrap();
    for (text, expected) in [
        (list(&root, 2029), "of root expired at 2029-06-01"),
        (list(&ca("root", None), 2030), "no CA in the CA file has signed"),
        (list(&root, 2030).repeat(2), "is given twice"),
        (root.pem.clone(), "has only CERTIFICATE"),
    ] {
        let problem = revocation::add(&mut chain.clone(), text.as_bytes(), NOW_S).unwrap_err();
        assert!(problem.message.contains(expected), "{problem:?}");
    }
    assert_eq!(
        revocation::add(&mut chain, list(&root, 2030).as_bytes(), NOW_S),
        Ok((0, vec!["middle".to_owned()]))
    );
    assert!(revocation::has_lists(&chain) && timestamp(chain.expires_s).starts_with("2030-06-01"));
}

#[test]
fn client_certificate_needs_no_names_but_the_right_usage() {
    for (usage, is_valid) in
        [(ExtendedKeyUsagePurpose::ClientAuth, true), (ExtendedKeyUsagePurpose::ServerAuth, false)]
    {
        let leaf = make("proxy", None, |p| {
            (p.subject_alt_names, p.extended_key_usages) = (Vec::new(), vec![usage])
        });
        assert_eq!(client(leaf.pem.as_bytes(), Some(leaf.key.as_bytes()), NOW_S).is_ok(), is_valid);
    }
}

#[test]
fn revocation_cannot_be_undone_or_bypassed() {
    let root = ca("root", None);
    let middle = make("middle", Some(&root), |p| {
        (p.is_ca, p.serial_number) = (IsCa::Ca(BasicConstraints::Unconstrained), Some(7.into()))
    });
    let with_list = |number: u64, revoked: u64| {
        let (mut chain, _) = authority([&*root.pem, &middle.pem].concat().as_bytes(), "", NOW_S)?;
        let list = root.revocation_list(number, &[revoked], 2030);
        revocation::add(&mut chain, list.as_bytes(), NOW_S).map(|_| chain)
    };
    let [old, new] = [2, 5].map(|number| with_list(number, 1).unwrap());
    assert_eq!([revocation::losses(&old, &new), revocation::losses(&new, &new)], [None, None]);
    assert!(revocation::losses(&new, &old).unwrap().contains("is older"));
    assert!(with_list(6, 7).unwrap_err().message.ends_with("revokes the CA middle"));
}
