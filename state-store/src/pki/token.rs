//! Creates join tokens, which an operator copies to a new machine. [`holdfast_schema::join_token`] defines their text
//! form.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

pub use holdfast_schema::join_token::TokenError;
use holdfast_schema::join_token::{MAX_ADDRESSES, MAX_NAME, TokenFields};

use super::{ClusterId, Fingerprint, sha256};

/// A one-time permission to join a cluster. Its text form is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The ID of the cluster to join.
    pub cluster: ClusterId,
    /// The fingerprint of the key of the cluster's CA.
    pub authority: Fingerprint,
    /// The secret that proves that the token's holder may join.
    pub secret: [u8; 32],
    /// The slot's name, which is also the new director's name. It is 1 to 63 bytes long.
    pub name: String,
    /// One to four addresses at which members can be reached.
    pub addresses: Vec<SocketAddr>,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secret, so that it never appears in a log.
        f.debug_struct("JoinToken")
            .field("cluster", &self.cluster)
            .field("name", &self.name)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl JoinToken {
    /// Creates a token with a new secret for the slot `name`. Only the first four addresses are used.
    pub fn new(
        cluster: ClusterId,
        authority: Fingerprint,
        name: &str,
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<JoinToken, TokenError> {
        let token = JoinToken {
            cluster,
            authority,
            secret: rand::random(),
            name: name.to_owned(),
            addresses: addresses.into_iter().take(MAX_ADDRESSES).collect(),
        };
        if name.is_empty() || name.len() > MAX_NAME {
            return Err(TokenError::Contents(format!("the name has {} bytes", name.len())));
        }
        if token.addresses.is_empty() {
            return Err(TokenError::Contents("there is no address".to_owned()));
        }
        Ok(token)
    }

    /// The SHA-256 hash of the secret. The cluster stores this hash instead of the secret.
    pub fn secret_hash(&self) -> [u8; 32] {
        sha256(&self.secret)
    }

    /// Encodes the token in its text form.
    pub fn encode(&self) -> String {
        let JoinToken { cluster, authority, secret, name, addresses } = self.clone();
        TokenFields { cluster: cluster.0, authority, secret, name, addresses }.encode()
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<JoinToken, TokenError> {
        let TokenFields { cluster, authority, secret, name, addresses } = text.parse()?;
        Ok(JoinToken { cluster: ClusterId(cluster), authority, secret, name, addresses })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use holdfast_schema::join_token::{CHECKSUM_BYTES, MAX_TEXT_BYTES, PREFIX};
    use proptest::prelude::*;

    use super::*;

    fn example() -> JoinToken {
        JoinToken {
            cluster: ClusterId([1; 16]),
            authority: [2; 32],
            secret: [3; 32],
            name: "d4".to_owned(),
            addresses: vec![
                "192.0.2.1:7400".parse().unwrap(),
                "[2001:db8::1]:7400".parse().unwrap(),
            ],
        }
    }

    #[test]
    fn every_truncation_is_detected() {
        let text = example().encode();
        assert!(text.len() <= MAX_TEXT_BYTES);
        for end in PREFIX.len()..text.len() {
            let error = text[..end].parse::<JoinToken>().unwrap_err();
            assert!(
                matches!(
                    error,
                    TokenError::Truncated | TokenError::Damaged("its checksum is wrong")
                ),
                "{end}: {error}"
            );
        }
    }

    #[test]
    fn invalid_tokens_give_specific_errors() {
        let text = example().encode();
        let parse = |t: &str| t.parse::<JoinToken>().unwrap_err();
        assert_eq!(parse("hello"), TokenError::Prefix);
        assert_eq!(parse(""), TokenError::Prefix);
        assert_eq!(parse(&format!("{text}AAAA")), TokenError::Damaged("it has trailing data"));
        assert!(matches!(parse(&text.replacen("hfj1-AQ", "hfj1-A*", 1)), TokenError::Damaged(_)));
        let mut later = URL_SAFE_NO_PAD.decode(&text[PREFIX.len()..]).unwrap();
        later.truncate(later.len() - CHECKSUM_BYTES);
        later[0] = 2;
        later.extend_from_slice(&sha256(&later)[..CHECKSUM_BYTES]);
        let later = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(later));
        assert_eq!(parse(&later), TokenError::Version(2));
        assert!(matches!(parse("hfj1-nonsense"), TokenError::Damaged(_)));
        assert_eq!(format!("  {text}\n").parse::<JoinToken>(), Ok(example()));
        let longest = JoinToken::new(
            ClusterId([0; 16]),
            [0; 32],
            &"x".repeat(MAX_NAME),
            [SocketAddr::from(([0u16; 8], 1)); 9],
        );
        assert!(longest.unwrap().encode().len() <= MAX_TEXT_BYTES);
        assert!(JoinToken::new(ClusterId([0; 16]), [0; 32], "", []).is_err());
        assert!(!format!("{:?}", example()).contains("secret"));
    }

    proptest! {
        #[test]
        fn token_round_trips(
            cluster: [u8; 16],
            authority: [u8; 32],
            secret: [u8; 32],
            name in "[a-z0-9äé-]{1,30}",
            addresses in proptest::collection::vec(any::<SocketAddr>(), 1..=4),
        ) {
            // A token does not store the flow label or scope of an IPv6 socket address, so remove them.
            let addresses: Vec<SocketAddr> =
                addresses.iter().map(|a| SocketAddr::new(a.ip(), a.port())).collect();
            let cluster = ClusterId(cluster);
            let token = JoinToken { cluster, authority, secret, name, addresses };
            prop_assert_eq!(token.encode().parse::<JoinToken>(), Ok(token));
        }

        #[test]
        fn token_with_one_changed_character_is_rejected(at in 5usize..180, with in "[A-Za-z0-9_-]") {
            let text = example().encode();
            prop_assume!(at < text.len() && text[at..=at] != with);
            let changed = format!("{}{with}{}", &text[..at], &text[at + 1..]);
            prop_assert!(changed.parse::<JoinToken>().is_err());
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in ".{0,200}", tail in "[A-Za-z0-9_-]{0,300}") {
            let _ = text.parse::<JoinToken>();
            let _ = format!("{PREFIX}{tail}").parse::<JoinToken>();
        }
    }
}
