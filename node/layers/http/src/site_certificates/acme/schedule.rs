//! Decides which certificate is ordered next, and when a certificate is renewed or a failed order is repeated.
//!
//! The leader queries a certificate's renewal window at least daily. After a failure, it honours a CA's `Retry-After`
//! of up to a week.

use std::ops::Range;

use holdfast_schema::cluster::{Certificates, Chain, StorageKeyId};

use crate::site_certificates::report::expiring_after_s;

/// The delay after the first failure, in seconds. It triples with each further failure, so that an hour has at most five
/// attempts. Public CAs block an account that fails more often.
const FIRST_RETRY_S: i64 = 60;

/// The longest delay after a failure, in seconds.
const MAX_RETRY_S: i64 = 4 * 3_600;

/// The shortest time between the issuance of a certificate and its renewal, in seconds.
const MIN_RENEWAL_S: i64 = 10;

/// The delay between two queries for renewal information if the CA sends no `Retry-After`, in seconds.
const QUERY_S: i64 = 6 * 3_600;

/// The delay after a failed query for renewal information, in seconds.
pub const FAILED_QUERY_S: i64 = 3_600;

/// The time of the next attempt after this number of consecutive failures.
pub fn retry_at(now_s: i64, failures: u32) -> i64 {
    let factor = 3_i64.saturating_pow(failures.saturating_sub(1));
    now_s + FIRST_RETRY_S.saturating_mul(factor).min(MAX_RETRY_S)
}

/// The time at which a certificate that has just been issued is renewed: after two thirds of its remaining lifetime.
pub fn renew_at(now_s: i64, expires_s: i64) -> i64 {
    now_s + ((expires_s - now_s) / 3 * 2).max(MIN_RENEWAL_S)
}

/// Adjusts the renewal time `planned_s` to the CA's window. A time outside the window is replaced with a random time
/// inside it, chosen by `draw`. The renewal is never postponed beyond `expiring_after_s`.
pub fn advised(planned_s: i64, window: &Range<i64>, chain: &Chain, draw: u32) -> i64 {
    if window.contains(&planned_s) {
        return planned_s;
    }
    let point_s = window.start + i64::from(draw) % (window.end - window.start).max(1);
    point_s.min(expiring_after_s(chain).max(planned_s))
}

/// The delay until the next query for renewal information, in seconds. If the renewal window `has_begun`, the query
/// triggers an order. The minimum delay is then longer, so that a faulty CA cannot cause a rapid loop of orders.
pub fn query_delay(retry_after_s: Option<i64>, has_begun: bool) -> i64 {
    retry_after_s.unwrap_or(QUERY_S).clamp(if has_begun { QUERY_S } else { 60 }, 86_400)
}

/// The name of the certificate to work on now. Among the due certificates, those with an order in progress come first,
/// and then the certificate that has been due longest. A certificate whose storage key is in `lost` is due at once,
/// unless its last attempt failed. Certificates that use HTTP-01 are skipped unless `serves_http` is true.
pub fn due<'c>(
    stored: &'c Certificates,
    lost: &[StorageKeyId],
    now_s: i64,
    serves_http: bool,
) -> Option<&'c str> {
    let due = stored.items.iter().filter_map(|(name, item)| {
        let acme = item.content.acme().filter(|acme| serves_http || acme.settings.dns.is_some())?;
        let unreadable = acme.issued.as_ref().is_some_and(|keyed| lost.contains(&keyed.key.key));
        let is_due = acme.next_attempt_s <= now_s || (unreadable && acme.failures == 0);
        is_due.then_some((acme.order.is_none(), acme.next_attempt_s, name))
    });
    due.min().map(|(_, _, name)| name.as_str())
}
