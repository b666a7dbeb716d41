//! Applies a rule's restrictions to a request: address lists, the certificate, the rate, the body's size and the password.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::{AUTHORIZATION, RETRY_AFTER, WWW_AUTHENTICATE};
use tokio::time::timeout;

use super::{CleanRequest, Exchange, Failure};
use crate::limits::{CREDENTIAL_BYTES, PASSWORD_QUEUE_TIME};
use crate::routing::{BasicAuth, Restrictions};

pub(super) fn check_limits(
    restrictions: &Restrictions,
    request: &CleanRequest,
    exchange: &Exchange,
) -> Result<(), Failure> {
    let (client, shared) = (exchange.origin.client.ip(), &exchange.client.worker.shared);
    if !restrictions.admits(client) {
        return Err(Failure::Denied);
    }
    if restrictions.needs_certificate && exchange.origin.certificate.is_none() {
        return Err(Failure::NoClientCertificate);
    }
    if let Some(rate) = &restrictions.rate
        && let Err(wait) = shared.rates.admit(
            rate.key(client, &request.head().headers),
            rate.interval,
            rate.burst,
            shared.started.elapsed(),
        )
    {
        let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
        exchange.add_response_field(RETRY_AFTER, seconds.into());
        return Err(Failure::RateLimited);
    }
    restrictions.max_body.map_or(Ok(()), |bytes| exchange.source.borrow_mut().limit_to(bytes))
}

pub(super) async fn check_password(
    auth: &BasicAuth,
    request: &CleanRequest,
    exchange: &Exchange,
) -> Result<(), Failure> {
    let unavailable = |cause: &str| {
        exchange.explain(cause);
        Failure::AuthUnavailable
    };
    let refused = || {
        exchange.add_response_field(WWW_AUTHENTICATE, auth.challenge.clone());
        Failure::Unauthenticated
    };
    let passwords =
        auth.file.passwords().ok_or_else(|| unavailable("the password file cannot be read"))?;
    let (name, password) = credentials(&request.head().headers).ok_or_else(refused)?;
    if !passwords.is_remembered(&name, &password) {
        let turn = exchange.client.worker.shared.password_checks.clone().acquire_owned();
        let permit = timeout(PASSWORD_QUEUE_TIME, turn).await;
        let permit = permit.map_err(|_| unavailable("too many passwords are being checked"))?;
        let user = name.clone();
        let check = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            // Check the remembered password again. A browser sends many requests at once, so another request may have
            // verified the password while this one was waiting.
            passwords.is_remembered(&user, &password) || passwords.verify(&user, &password)
        });
        if !check.await.unwrap_or(false) {
            exchange.explain("the user or the password is wrong");
            return Err(refused());
        }
    }
    exchange.touch();
    exchange.origin.user.get_or_init(|| name);
    Ok(())
}

/// The user and the password (RFC 7617). Returns `None` if there are several `Authorization` fields, because the
/// backend could read a field that the proxy has not verified.
fn credentials(headers: &HeaderMap) -> Option<(Box<str>, Vec<u8>)> {
    let mut fields = headers.get_all(AUTHORIZATION).iter();
    let field =
        fields.next().filter(|field| field.len() <= CREDENTIAL_BYTES && fields.next().is_none())?;
    let (scheme, token) = field.to_str().ok()?.split_once(' ')?;
    let pair =
        STANDARD.decode(token.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((std::str::from_utf8(&pair[..colon]).ok()?.into(), pair[colon + 1..].to_vec()))
}
