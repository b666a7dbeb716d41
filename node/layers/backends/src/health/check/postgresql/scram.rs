//! Computes the client's messages of SCRAM-SHA-256 (RFC 5802 and RFC 7677). The server's signature is not verified,
//! because a check does not authenticate its backend.

use std::num::NonZeroU32;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::{digest, hmac, pbkdf2};

use crate::health::check::xor;
use crate::health::failure::Failure;

/// The maximum number of iterations that a server may request. PostgreSQL's default is 4,096.
const MAX_ITERATIONS: u32 = 1_000_000;

pub(super) struct Scram {
    /// The first message without its header. PostgreSQL takes the user's name from the startup message.
    first_bare: String,
}

impl Scram {
    pub(super) fn new() -> Scram {
        Scram { first_bare: format!("n=,r={}", BASE64.encode(rand::random::<[u8; 18]>())) }
    }

    /// The body of the message SASLInitialResponse.
    pub(super) fn first_message(&self) -> Vec<u8> {
        let first = format!("n,,{}", self.first_bare);
        [&b"SCRAM-SHA-256\0"[..], &(first.len() as u32).to_be_bytes(), first.as_bytes()].concat()
    }

    /// The reply to the server's challenge.
    pub(super) async fn final_message(
        &self,
        challenge: &[u8],
        password: &str,
    ) -> Result<Vec<u8>, Failure> {
        let challenge = String::from_utf8_lossy(challenge).into_owned();
        let (first_bare, password) = (self.first_bare.clone(), password.to_owned());
        // Deriving the key takes milliseconds, so it must not run on an async task.
        let task = tokio::task::spawn_blocking(move || respond(&first_bare, &challenge, &password));
        let message = task.await.map_err(|error| Failure::Local(format!("SCRAM: {error}")))?;
        message.map(String::into_bytes).ok_or_else(|| {
            Failure::backend("the SCRAM challenge is invalid, or has too many iterations")
        })
    }
}

fn respond(first_bare: &str, challenge: &str, password: &str) -> Option<String> {
    let attribute = |name| challenge.split(',').find_map(|pair| pair.strip_prefix(name));
    let (nonce, salt) = (attribute("r=")?, BASE64.decode(attribute("s=")?).ok()?);
    let iterations = attribute("i=")?.parse().ok().filter(|count| *count <= MAX_ITERATIONS)?;
    let (iterations, mut salted) = (NonZeroU32::new(iterations)?, [0; digest::SHA256_OUTPUT_LEN]);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password.as_bytes(), &mut salted);
    let sign = |key: &[u8], text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
    };
    let client_key = sign(&salted, "Client Key");
    let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());
    // `biws` is the header `n,,` in base64.
    let unproven = format!("c=biws,r={nonce}");
    let signature = sign(stored_key.as_ref(), &format!("{first_bare},{challenge},{unproven}"));
    Some(format!("{unproven},p={}", BASE64.encode(xor(client_key, signature))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_or_costly_challenge_is_refused() {
        assert!(respond("n=,r=a", "r=ab,s=AAAA,i=1", "x").is_some());
        for challenge in ["", "r=ab,s=AAAA,i=0", "r=ab,s=AAAA,i=1000001", "r=ab,s=!,i=1"] {
            assert_eq!(respond("n=,r=a", challenge, "x"), None);
        }
    }
}
