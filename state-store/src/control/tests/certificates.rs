//! Tests the changes of the stored certificates, and their agreement with the configuration.

use holdfast_schema::cluster::{
    AcmeCertificate, AcmeStep, CertificateChange, CertificateContent, StorageKeyId,
};
use holdfast_schema::config::ListenerProtocol;
use holdfast_schema::format::Format;

use super::*;
use crate::codec::frames::values::certificates::{authority, keyed, order, sealed, settings};
use crate::control::{MAX_CERTIFICATE_BYTES, MAX_CERTIFICATES};

type Outcome = Result<Option<u64>, Refusal>;

fn uploaded(n: u8) -> CertificateContent {
    CertificateContent::Uploaded(keyed(n))
}

fn requested() -> CertificateContent {
    CertificateContent::Acme(Box::new(AcmeCertificate::requested(settings())))
}

fn change(cluster: &mut Cluster, change: CertificateChange) -> Outcome {
    cluster.propose(ControlCommand::Certificates(Box::new(change)))
}

fn add(cluster: &mut Cluster, name: &str, content: CertificateContent) -> Outcome {
    change(cluster, CertificateChange::Add { name: name.into(), content })
}

fn replace(cluster: &mut Cluster, name: &str, content: CertificateContent) -> Outcome {
    change(cluster, CertificateChange::Replace { name: name.into(), content })
}

fn remove(cluster: &mut Cluster, name: &str) -> Outcome {
    change(cluster, CertificateChange::Remove { name: name.into() })
}

fn step(cluster: &mut Cluster, name: &str, step: AcmeStep) -> Outcome {
    let expected = cluster.record.cluster.certificates.items[name].changed;
    change(cluster, CertificateChange::Progress { name: name.into(), expected, step })
}

fn acme<'c>(cluster: &'c Cluster, name: &str) -> &'c AcmeCertificate {
    cluster.record.cluster.certificates.items[name].content.acme().unwrap()
}

/// Configures one `https` listener with this certificate and this CA for clients.
fn serve(cluster: &mut Cluster, certificate: &str, client_ca: Option<&str>) -> Outcome {
    let mut spec = spec();
    spec.listeners.truncate(1);
    let listener = &mut spec.listeners[0];
    listener.protocol = ListenerProtocol::Https;
    listener.options.http.certificates = vec![certificate.to_owned()];
    listener.options.http.client_ca = client_ca.map(str::to_owned);
    let expected = cluster.record.cluster.revision;
    cluster.propose(ControlCommand::Configure { expected, spec: Box::new(spec), force: None })
}

#[test]
fn certificates_change_without_a_new_revision() {
    let mut cluster = Cluster::new();
    assert!(cluster.record.cluster.layout() < Format::FIFTH);
    assert_eq!(add(&mut cluster, "site", uploaded(1)), Ok(Some(1)));
    assert_eq!(add(&mut cluster, "site", uploaded(2)).unwrap_err().code, RefusalCode::Exists);
    assert_eq!(
        replace(&mut cluster, "other", uploaded(2)).unwrap_err().code,
        RefusalCode::NotFound
    );
    assert_eq!(replace(&mut cluster, "site", uploaded(2)), Ok(Some(2)));
    assert_eq!(cluster.record.cluster.certificates.storage_keys(), [StorageKeyId(2)]);
    assert_eq!(remove(&mut cluster, "site"), Ok(Some(3)));
    assert_eq!(remove(&mut cluster, "site").unwrap_err().code, RefusalCode::NotFound);
    assert_eq!(cluster.record.cluster.revision, 1);
    assert_eq!(cluster.record.cluster.layout(), Format::FIFTH);
}

#[test]
fn older_format_refuses_certificates() {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = Format::FOURTH;
    let refusal = add(&mut cluster, "site", uploaded(1)).unwrap_err();
    assert_eq!(refusal.message, "this needs format 5, and the cluster is at format 4");
}

#[test]
fn configuration_needs_certificates_of_the_right_kind() {
    let mut cluster = Cluster::new();
    add(&mut cluster, "site", uploaded(1)).unwrap();
    add(&mut cluster, "staff", authority()).unwrap();
    for (certificate, ca, expected) in [
        ("sitte", None, "(did you mean \"site\"?): run `holdfast certificate add sitte --chain"),
        ("staff", None, "`certificates` needs a server certificate, but staff is a CA"),
        ("site", Some("site"), "`client-ca` needs a CA, but site is a server certificate"),
        ("site", Some("partners"), "run `holdfast certificate add partners --ca FILE`"),
    ] {
        let message = serve(&mut cluster, certificate, ca).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    serve(&mut cluster, "site", Some("staff")).unwrap();
}

#[test]
fn certificate_in_use_keeps_its_name_and_kind() {
    let mut cluster = Cluster::new();
    add(&mut cluster, "site", uploaded(1)).unwrap();
    add(&mut cluster, "staff", authority()).unwrap();
    serve(&mut cluster, "site", Some("staff")).unwrap();
    for name in ["site", "staff"] {
        let message = remove(&mut cluster, name).unwrap_err().message;
        assert!(message.contains("is used by listener "), "{message}");
    }
    let message = replace(&mut cluster, "site", authority()).unwrap_err().message;
    assert!(message.ends_with("but its replacement is a CA"), "{message}");
    serve(&mut cluster, "site", None).unwrap();
    remove(&mut cluster, "staff").unwrap();
}

#[test]
fn old_certificate_stays_until_acme_issues() {
    let mut cluster = Cluster::new();
    add(&mut cluster, "site", uploaded(1)).unwrap();
    replace(&mut cluster, "site", requested()).unwrap();
    step(&mut cluster, "site", AcmeStep::Ordered(order())).unwrap();
    step(&mut cluster, "site", AcmeStep::Failed { error: "no".into(), retry_at_s: 60 }).unwrap();
    let state = acme(&cluster, "site");
    assert_eq!((&state.issued, &state.order), (&Some(keyed(1)), &None));
    assert_eq!((state.failures, state.next_attempt_s), (1, 60));
    step(&mut cluster, "site", AcmeStep::Issued { issued: keyed(2), renew_at_s: 900 }).unwrap();
    let state = acme(&cluster, "site");
    assert_eq!((&state.issued, &state.error), (&Some(keyed(2)), &None));
    assert_eq!((state.failures, state.next_attempt_s), (0, 900));
}

#[test]
fn step_of_a_superseded_attempt_is_refused() {
    let mut cluster = Cluster::new();
    let expected = add(&mut cluster, "site", requested()).unwrap().unwrap();
    replace(&mut cluster, "site", requested()).unwrap();
    let step = AcmeStep::Ordered(order());
    let stale = CertificateChange::Progress { name: "site".into(), expected, step };
    assert_eq!(change(&mut cluster, stale).unwrap_err().code, RefusalCode::RevisionConflict);
}

#[test]
fn account_outlives_its_last_certificate_only_from_format_11() {
    assert_eq!([Format::TENTH, Format::ELEVENTH].map(keeps_unused_account), [false, true]);
}

fn keeps_unused_account(format: Format) -> bool {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = format;
    for name in ["a", "b"] {
        add(&mut cluster, name, requested()).unwrap();
    }
    step(&mut cluster, "a", AcmeStep::Registered(sealed(1))).unwrap();
    remove(&mut cluster, "a").unwrap();
    assert_eq!(cluster.record.cluster.certificates.storage_keys(), [StorageKeyId(1)]);
    remove(&mut cluster, "b").unwrap();
    !cluster.record.cluster.certificates.accounts.is_empty()
}

#[test]
fn proxy_secret_is_not_replaced_by_accident() {
    let mut cluster = Cluster::new();
    let set = |replaces, n| CertificateChange::SetProxySecret { replaces, secret: sealed(n) };
    change(&mut cluster, set(None, 1)).unwrap();
    change(&mut cluster, set(None, 2)).unwrap_err();
    change(&mut cluster, set(Some(StorageKeyId(1)), 2)).unwrap();
    assert_eq!(cluster.record.cluster.certificates.proxy_secret, Some(sealed(2)));
}

#[test]
fn number_and_size_of_certificates_are_bounded() {
    let mut cluster = Cluster::new();
    let large = |bytes| {
        let mut keyed = keyed(1);
        keyed.chain.pem = "x".repeat(bytes);
        CertificateContent::Uploaded(keyed)
    };
    add(&mut cluster, "a", large(MAX_CERTIFICATE_BYTES / 2)).unwrap();
    let refusal = add(&mut cluster, "b", large(MAX_CERTIFICATE_BYTES / 2)).unwrap_err();
    assert_eq!(refusal.message, "the stored certificates would exceed 4 MiB");
    replace(&mut cluster, "a", large(1)).unwrap();
    let items = &mut cluster.record.cluster.certificates.items;
    let item = items["a"].clone();
    items.extend((2..MAX_CERTIFICATES).map(|n| (format!("c{n}"), item.clone())));
    add(&mut cluster, "last", uploaded(1)).unwrap();
    assert!(add(&mut cluster, "b", uploaded(1)).unwrap_err().message.contains("at most 500"));
    replace(&mut cluster, "last", uploaded(2)).unwrap();
}

#[test]
fn dns_settings_need_format_7() {
    use holdfast_schema::format::Format;

    let content = crate::codec::frames::values::certificates::acme_with_dns();
    let add = CertificateChange::Add { name: "site".into(), content };
    let (mut cluster, add) = (Cluster::new(), ControlCommand::Certificates(Box::new(add)));
    cluster.record.cluster.format = Format::SIXTH;
    cluster.expect_refused(RefusalCode::Precondition, add.clone());
    cluster.record.cluster.format = Format::SEVENTH;
    cluster.expect_done(add);
    assert_eq!(cluster.record.cluster.layout(), Format::SEVENTH);
}
