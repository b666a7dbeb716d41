//! Encrypts session tickets under keys that every proxy of a cluster can derive.
//!
//! A ticket consists of the hour of issue, a random salt, and the encrypted session. Its key is derived from the
//! cluster's secret, the listener, the listener's CA, the hour and the salt. Each key thus encrypts one ticket, and
//! proxies need not coordinate nonces. The listener and the CA are included because a resumed session skips the check of
//! the client's certificate.
//!
//! A session can therefore be resumed only on the same listener with the same `client-ca`. With `client-ca`, sessions
//! also end at 00:00 UTC, so that each client's certificate is verified daily.

use std::time::{SystemTime, UNIX_EPOCH};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use rustls::server::ProducesTickets;

/// The number of hours after the hour of issue in which a ticket is accepted.
const LIFETIME_HOURS: u32 = 6;

const HOUR_BYTES: usize = 4;
const HEADER_BYTES: usize = HOUR_BYTES + 16;

#[derive(Debug)]
pub(super) struct Tickets {
    key: hmac::Key,
    verifies_clients: bool,
}

impl Tickets {
    pub fn new(secret: &str, listener: &str, authority: Option<[u8; 32]>) -> Tickets {
        // Replace an empty secret with a random one, because anyone could derive the keys from it.
        let random: [u8; 32] = rand::random();
        let secret = if secret.is_empty() { &random } else { secret.as_bytes() };
        let mut context = hmac::Context::with_key(&hmac::Key::new(HMAC_SHA256, secret));
        context.update(b"holdfast TLS tickets 1\0");
        context.update(&authority.unwrap_or_default());
        context.update(listener.as_bytes());
        let key = hmac::Key::new(HMAC_SHA256, context.sign().as_ref());
        Tickets { key, verifies_clients: authority.is_some() }
    }

    fn cipher(&self, header: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key =
            UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&self.key, header).as_ref()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }

    fn seal(&self, session: &[u8], hour: u32) -> Option<Vec<u8>> {
        let salt: [u8; HEADER_BYTES - HOUR_BYTES] = rand::random();
        let mut ticket = [&hour.to_be_bytes()[..], &salt, session].concat();
        let (header, body) = ticket.split_at_mut(HEADER_BYTES);
        let (key, nonce) = self.cipher(header)?;
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), body).ok()?;
        ticket.extend_from_slice(tag.as_ref());
        Some(ticket)
    }

    fn open(&self, ticket: &[u8], hour: u32) -> Option<Vec<u8>> {
        let (header, body) = ticket.split_at_checked(HEADER_BYTES)?;
        let issued = u32::from_be_bytes(*header.first_chunk()?);
        // The clock of the issuing proxy may be ahead.
        if !(hour.saturating_sub(LIFETIME_HOURS)..=hour + 1).contains(&issued) {
            return None;
        }
        // With client certificates, require a full handshake each day. A resumed session receives new tickets, so a
        // client could otherwise keep resuming after its certificate has expired.
        if self.verifies_clients && issued / 24 != hour / 24 {
            return None;
        }
        let (key, nonce) = self.cipher(header)?;
        let mut session = body.to_vec();
        let length = key.open_in_place(nonce, Aad::empty(), &mut session).ok()?.len();
        session.truncate(length);
        Some(session)
    }
}

fn current_hour() -> u32 {
    (SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 3600) as u32
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        LIFETIME_HOURS * 3600
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.seal(plain, current_hour())
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.open(cipher, current_hour())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hours in which a ticket from hour 45 is accepted. Hour 48 begins a day.
    fn accepted_hours(authority: Option<[u8; 32]>) -> Vec<u32> {
        let ticket = Tickets::new("s", "web", authority).seal(b"session", 45).unwrap();
        let other = Tickets::new("s", "web", authority);
        (0..100).filter(|hour| other.open(&ticket, *hour).as_deref() == Some(b"session")).collect()
    }

    #[test]
    fn ticket_expires_after_six_hours() {
        assert_eq!(accepted_hours(None), (44..=51).collect::<Vec<_>>());
    }

    #[test]
    fn ticket_of_verified_client_expires_at_midnight() {
        assert_eq!(accepted_hours(Some([1; 32])), [44, 45, 46, 47]);
    }

    #[test]
    fn altered_or_truncated_ticket_is_rejected() {
        let tickets = Tickets::new("s", "web", None);
        let ticket = tickets.seal(b"session", 45).unwrap();
        assert_ne!(ticket[HEADER_BYTES..], tickets.seal(b"session", 45).unwrap()[HEADER_BYTES..]);
        for index in 0..ticket.len() {
            let mut altered = ticket.clone();
            altered[index] ^= 1;
            assert_eq!(tickets.open(&altered, 45), None);
            assert_eq!(tickets.open(&ticket[..index], 45), None);
        }
    }

    #[test]
    fn empty_secret_gives_no_shared_key() {
        let ticket = Tickets::new("", "web", None).seal(b"session", 45).unwrap();
        assert_eq!(Tickets::new("", "web", None).open(&ticket, 45), None);
    }
}
