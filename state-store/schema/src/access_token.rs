//! Encodes and parses the tokens with which clients use the admin API.

use std::net::SocketAddr;
use std::str::FromStr;

use bincode::{Decode, Encode};
use sha2::{Digest, Sha256};

use crate::config::check_name;
use crate::envelope;

/// The text with which every token begins.
pub const PREFIX: &str = "hfa1-";

/// The maximum number of addresses in a token.
pub const MAX_ADDRESSES: usize = 8;

/// The request header in which a relay, such as the console, reports its own client's address for the audit log.
pub const CLIENT_ADDRESS_HEADER: &str = "holdfast-client-address";

/// The response header with which a director reports that it has lost contact with the cluster. That director has
/// changed nothing, so the client may repeat the request at another director.
pub const STALE_HEADER: &str = "holdfast-stale";

/// A token. The type has no `Debug`, so that the secret never appears in a log.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct AccessToken {
    /// The token's name.
    pub name: String,
    /// Random bytes, of which the cluster stores only the SHA-256.
    pub secret: [u8; 32],
    /// The [`fingerprint`] of the cluster's CA certificate, by which the client recognises the directors.
    pub authority: [u8; 32],
    /// The directors' addresses, each as `HOST:PORT`.
    pub addresses: Vec<String>,
}

/// The reason why a text is not a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AccessTokenError {
    /// The text does not have the token's prefix.
    #[error("this is not a token for the admin API: it does not begin with `{PREFIX}`")]
    Prefix,
    /// The text was cut or altered.
    #[error("the token is incomplete or damaged")]
    Damaged,
}

/// The SHA-256 of a certificate in DER form.
pub fn fingerprint(certificate: &[u8]) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

/// Checks that a director's address has the form `HOST:PORT`.
pub fn check_address(address: &str) -> Result<(), String> {
    let is_host = |host: &str| {
        (1..=253).contains(&host.len())
            && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
    };
    let is_valid = match (address.parse::<SocketAddr>(), address.rsplit_once(':')) {
        (Ok(address), _) => address.port() != 0 && !address.ip().is_unspecified(),
        (_, Some((host, port))) => is_host(host) && port.parse::<std::num::NonZeroU16>().is_ok(),
        _ => false,
    };
    let form = "HOST:PORT, such as lb1.example.com:7402 or [2001:db8::1]:7402";
    is_valid.then_some(()).ok_or_else(|| format!("an address must have the form {form}"))
}

impl AccessToken {
    /// Encodes the token in its text form.
    pub fn encode(&self) -> String {
        envelope::seal(PREFIX, self)
    }

    /// The hash that the cluster stores.
    pub fn secret_hash(&self) -> [u8; 32] {
        Sha256::digest(self.secret).into()
    }
}

impl FromStr for AccessToken {
    type Err = AccessTokenError;

    /// Ignores a byte order mark, and the white space that terminals and editors insert.
    fn from_str(text: &str) -> Result<AccessToken, AccessTokenError> {
        let text = envelope::clean(text);
        let encoded = text.strip_prefix(PREFIX).ok_or(AccessTokenError::Prefix)?;
        // Validate the name and the addresses, because they are printed in logs and messages.
        let is_printable = |token: &AccessToken| {
            check_name(&token.name).is_ok()
                && token.addresses.len() <= MAX_ADDRESSES
                && token.addresses.iter().all(|address| check_address(address).is_ok())
        };
        envelope::open(encoded).filter(is_printable).ok_or(AccessTokenError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> AccessToken {
        let addresses = vec!["192.0.2.1:7402".to_owned(), "lb2.example.com:7402".to_owned()];
        AccessToken { name: "ci".to_owned(), secret: [1; 32], authority: [2; 32], addresses }
    }

    #[test]
    fn token_survives_line_breaks_and_byte_order_mark() {
        let text = token().encode();
        let wrapped = format!("\u{feff}{}\r\n{}\r\n", &text[..40], &text[40..]);
        assert!(wrapped.parse() == Ok(token()));
    }

    #[test]
    fn cut_or_unprintable_tokens_are_damaged() {
        let error = |text: &str| text.parse::<AccessToken>().err();
        let text = token().encode();
        for end in PREFIX.len()..text.len() {
            assert_eq!(error(&text[..end]), Some(AccessTokenError::Damaged));
        }
        let name = AccessToken { name: "a\nb".to_owned(), ..token() };
        let address = AccessToken { addresses: vec!["\x1b[2J:1".to_owned()], ..token() };
        for forged in [name, address] {
            assert_eq!(error(&forged.encode()), Some(AccessTokenError::Damaged));
        }
        assert_eq!(error("hfj1-AQ"), Some(AccessTokenError::Prefix));
    }

    #[test]
    fn address_needs_host_and_port() {
        for good in ["lb1:1", "192.0.2.1:7402", "[2001:db8::1]:7402"] {
            assert_eq!(check_address(good), Ok(()));
        }
        for bad in ["lb1", "lb1:0", ":1", "0.0.0.0:1", "2001:db8::1", "https://lb1:7402"] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }
}
