//! Encodes and parses the one-time tokens with which proxies enrol.

use std::str::FromStr;

use super::{DirectorContact, Secret};
use crate::envelope;

const PREFIX: &str = "hfp1-";
/// The prefix of the tokens with which directors join.
const JOIN_PREFIX: &str = "hfj1-";

/// A one-time permission to enrol a proxy. Its text form is a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProxyToken {
    /// The proxy's name.
    pub name: String,
    /// Random text, of which the cluster stores only the SHA-256.
    pub secret: Secret,
    /// Some of the directors. Any of them can enrol the proxy.
    pub directors: Vec<DirectorContact>,
}

/// The reason why a text is not a proxy token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProxyTokenError {
    /// The text does not have the token's prefix.
    #[error(
        "this is not a proxy token: it does not begin with `{PREFIX}`; `holdfast proxy add NAME` prints one"
    )]
    Prefix,
    /// The text is a director's join token.
    #[error("this token is for a director; `holdfast proxy add NAME` prints one for a proxy")]
    JoinToken,
    /// The text was cut or altered.
    #[error("the proxy token is incomplete or damaged; copy all of it again")]
    Damaged,
}

impl ProxyToken {
    /// Encodes the token in its text form.
    pub fn encode(&self) -> String {
        envelope::seal(PREFIX, (&self.name, &self.secret.0, &self.directors))
    }
}

impl FromStr for ProxyToken {
    type Err = ProxyTokenError;

    /// Ignores a byte order mark, and the white space that terminals and editors insert.
    fn from_str(text: &str) -> Result<ProxyToken, ProxyTokenError> {
        let text = envelope::clean(text);
        if text.starts_with(JOIN_PREFIX) {
            return Err(ProxyTokenError::JoinToken);
        }
        let encoded = text.strip_prefix(PREFIX).ok_or(ProxyTokenError::Prefix)?;
        let (name, secret, directors) = envelope::open(encoded).ok_or(ProxyTokenError::Damaged)?;
        Ok(ProxyToken { name, secret: Secret(secret), directors })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> ProxyToken {
        let contact = |address: &str| DirectorContact {
            address: address.parse().unwrap(),
            key_fingerprint: [7; 32],
        };
        let directors = vec![contact("192.0.2.1:7400"), contact("[2001:db8::1]:7400")];
        ProxyToken { name: "p1".to_owned(), secret: Secret("abc".to_owned()), directors }
    }

    #[test]
    fn token_survives_line_breaks_and_byte_order_mark() {
        let text = token().encode();
        let wrapped = format!("\u{feff}{}\r\n{}\r\n", &text[..40], &text[40..]);
        assert_eq!(wrapped.parse(), Ok(token()));
    }

    #[test]
    fn other_texts_give_specific_errors() {
        let text = token().encode();
        for end in PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<ProxyToken>(), Err(ProxyTokenError::Damaged));
        }
        assert_eq!("hfj1-AQ".parse::<ProxyToken>(), Err(ProxyTokenError::JoinToken));
        assert_eq!("".parse::<ProxyToken>(), Err(ProxyTokenError::Prefix));
    }
}
