//! Decides which certificate is ordered next, and when a certificate is renewed or a failed order is repeated.

use holdfast_schema::cluster::{Certificates, StorageKeyId};

/// The delay after the first failure, in seconds. It triples with each further failure, so that an hour has at most five
/// attempts. Public CAs block an account that fails more often.
const FIRST_RETRY_S: i64 = 60;

/// The longest delay after a failure, in seconds.
const MAX_RETRY_S: i64 = 4 * 3_600;

/// The shortest time between the issuance of a certificate and its renewal, in seconds.
const MIN_RENEWAL_S: i64 = 10;

/// The time of the next attempt after this number of consecutive failures.
pub fn retry_at(now_s: i64, failures: u32) -> i64 {
    let factor = 3_i64.saturating_pow(failures.saturating_sub(1));
    now_s + FIRST_RETRY_S.saturating_mul(factor).min(MAX_RETRY_S)
}

/// The time at which a certificate that has just been issued is renewed: after two thirds of its remaining lifetime.
pub fn renew_at(now_s: i64, expires_s: i64) -> i64 {
    now_s + ((expires_s - now_s) / 3 * 2).max(MIN_RENEWAL_S)
}

/// The name of the certificate to work on now. Of those that are due, one with an order comes first, and then
/// the one that has been due longest. A certificate whose storage key is `lost` is due at once, unless its last
/// attempt has failed.
pub fn due<'c>(stored: &'c Certificates, lost: &[StorageKeyId], now_s: i64) -> Option<&'c str> {
    let due = stored.items.iter().filter_map(|(name, item)| {
        let acme = item.content.acme()?;
        let unreadable = acme.issued.as_ref().is_some_and(|keyed| lost.contains(&keyed.key.key));
        let is_due = acme.next_attempt_s <= now_s || (unreadable && acme.failures == 0);
        is_due.then_some((acme.order.is_none(), acme.next_attempt_s, name))
    });
    due.min().map(|(_, _, name)| name.as_str())
}
