//! Asks a CA when its certificates should be renewed (ACME Renewal Information, RFC 9773). A CA requests an immediate
//! renewal of a certificate that it has revoked, or is about to revoke.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, ensure};
use holdfast_common::text::abridged;
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{AcmeCertificate, AcmeStep, Certificates, Chain};
use instant_acme::CertificateIdentifier;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::extensions::ParsedExtension;

use super::client::CaClient;
use super::order::Attempt;
use super::{MAX_ERROR_CHARS, schedule};
use crate::site_certificates::now_s;
use crate::site_certificates::report::timestamp;

/// A CA's response about one certificate.
struct Advice {
    /// The period in which the certificate should be renewed, in seconds since the Unix epoch.
    window: Range<i64>,
    /// The URL of a page that explains the window.
    explanation: Option<String>,
    /// The delay that the CA requests before the next query, in seconds.
    retry_after_s: Option<i64>,
}

/// The time of the next query about each certificate, by name. A new leader queries all certificates again.
#[derive(Default)]
pub struct Queries(BTreeMap<String, Query>);

struct Query {
    /// The `Certificates::version` at which an operator added or last replaced the certificate.
    configured: u64,
    next_s: i64,
}

impl Queries {
    /// Returns the certificate for which to request the CA's renewal advice now. Only certificates that are waiting for
    /// their regular renewal qualify. The others are skipped, because they might come from a different CA, or the
    /// advice might postpone the retry of a failed order.
    fn due<'c>(&self, stored: &'c Certificates, now_s: i64) -> Option<&'c str> {
        let due = stored.items.iter().filter_map(|(name, item)| {
            let acme = item.content.acme()?;
            let waits = acme.failures == 0 && acme.order.is_none() && acme.next_attempt_s > now_s;
            let query = self.0.get(name).filter(|query| query.configured == item.configured);
            let next_s = query.map_or(0, |query| query.next_s);
            (waits && next_s <= now_s).then_some((next_s, name.as_str()))
        });
        due.min().map(|(_, name)| name)
    }

    /// Requests the CA's advice for the certificate whose query is most overdue, and reschedules that certificate's
    /// renewal.
    pub async fn advance(&mut self, node: &Node, stored: &Certificates) {
        self.0.retain(|name, _| stored.items.contains_key(name));
        let Some(name) = self.due(stored, now_s()) else { return };
        let item = &stored.items[name];
        let Some(state) = item.content.acme() else { return };
        let attempt = Attempt::new(node, name, state, item.changed);
        let delay_s = follow(attempt).await.unwrap_or_else(|error| {
            let error = abridged(&format!("{error:#}"), MAX_ERROR_CHARS);
            tracing::warn!(certificate = name, error, "cannot apply the CA's renewal information");
            schedule::FAILED_QUERY_S
        });
        let query = Query { configured: item.configured, next_s: now_s() + delay_s };
        self.0.insert(name.to_owned(), query);
    }
}

/// Moves a renewal into the CA's window. Returns the delay until the next query, in seconds.
async fn follow(mut attempt: Attempt<'_>) -> anyhow::Result<i64> {
    let state = attempt.state;
    let issued = state.issued.as_ref().context("the certificate is not issued")?;
    let Some(advice) = fetch(state, &issued.chain).await? else {
        return Ok(schedule::query_delay(None, false));
    };
    let (planned_s, draw) = (state.next_attempt_s, rand::random());
    let renew_at_s = schedule::advised(planned_s, &advice.window, &issued.chain, draw);
    if renew_at_s != planned_s {
        // To reschedule the renewal, record the same certificate again. This changes nothing but the renewal time.
        attempt.record(AcmeStep::Issued { issued: issued.clone(), renew_at_s }).await?;
        let (certificate, at, explanation) =
            (attempt.name, timestamp(renew_at_s), advice.explanation);
        tracing::info!(certificate, at, explanation, "the CA has rescheduled the renewal");
    }
    Ok(schedule::query_delay(advice.retry_after_s, advice.window.start <= now_s()))
}

/// Returns `None` if the CA offers no renewal information.
async fn fetch(state: &AcmeCertificate, chain: &Chain) -> anyhow::Result<Option<Advice>> {
    let client = CaClient::of(&state.settings).await?;
    let (directory, _) = client.get(&state.settings.directory).await?;
    let (Some(base), Some(id)) = (directory["renewalInfo"].as_str(), identifier(chain)) else {
        return Ok(None);
    };
    let (body, retry_after_s) = client.get(&format!("{}/{id}", base.trim_end_matches('/'))).await?;
    let explanation = body["explanationURL"].as_str().map(|url| abridged(url, MAX_ERROR_CHARS));
    Ok(Some(Advice { window: window(&body)?, explanation, retry_after_s }))
}

fn window(body: &Value) -> anyhow::Result<Range<i64>> {
    let [start, end] = ["start", "end"].map(|key| {
        let text = body["suggestedWindow"][key].as_str().unwrap_or_default();
        OffsetDateTime::parse(text, &Rfc3339).context("the renewal window is malformed")
    });
    let (start, end) = (start?, end?);
    ensure!(start < end, "the renewal window ends before it begins");
    Ok(start.unix_timestamp()..end.unix_timestamp())
}

/// Returns the ID by which the CA knows the chain's first certificate, or `None` if that certificate has no authority
/// key identifier.
pub fn identifier(chain: &Chain) -> Option<CertificateIdentifier<'static>> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(chain.pem.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let authority = certificate.iter_extensions().find_map(|e| match e.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(CertificateIdentifier::new(authority.0.into(), certificate.raw_serial().into()))
}

#[cfg(test)]
mod tests {
    use holdfast_state_store::keyring::StorageKey;
    use holdfast_test_support::certificates::{CertificateParams, Certified};
    use rcgen::KeyIdMethod;
    use serde_json::json;

    use super::*;
    use crate::site_certificates::tests::{acme, cluster, keyed};

    #[test]
    fn identifier_keeps_the_serial_numbers_leading_zero() {
        let mut params = CertificateParams::default();
        params.serial_number = Some(vec![0xff, 0xfe].into());
        params.key_identifier_method = KeyIdMethod::PreSpecified(vec![0xfb, 0xff]);
        params.use_authority_key_identifier_extension = true;
        let pem = Certified::new(params, None).pem;
        let chain = Chain { pem, ..keyed(&StorageKey::generate(), 1).chain };
        assert_eq!(identifier(&chain).unwrap().to_string(), "-_8.AP_-");
    }

    #[test]
    fn malformed_or_empty_window_is_refused() {
        let of = |start, end| window(&json!({ "suggestedWindow": { "start": start, "end": end } }));
        let (early, late) = ("1970-01-01T00:01:00.5Z", "1970-01-01T02:00:00+01:00");
        assert_eq!(of(early, late).unwrap(), 60..3_600);
        assert!(of(late, early).is_err() && of(early, early).is_err() && of("now", late).is_err());
        assert!(window(&json!([])).is_err());
    }

    #[test]
    fn only_certificates_that_wait_for_renewal_are_queried() {
        let failing = acme(|acme| (acme.next_attempt_s, acme.failures) = (100, 1));
        let waiting = acme(|acme| acme.next_attempt_s = 100);
        let stored = cluster([("a", acme(|_| {})), ("b", failing), ("c", waiting)]).certificates;
        let asked = |configured| Queries([("c".into(), Query { configured, next_s: 50 })].into());
        assert_eq!(Queries::default().due(&stored, 10), Some("c"));
        assert_eq!(
            [49, 50, 100].map(|now_s| asked(1).due(&stored, now_s)),
            [None, Some("c"), None]
        );
        assert_eq!(asked(0).due(&stored, 10), Some("c"), "an operator has replaced it");
    }
}
