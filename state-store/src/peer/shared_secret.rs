//! Carries one request and its reply over TCP, between machines that know the same secret.
//!
//! Both sides send a random number, and derive the connection's key from both numbers and the secret (HKDF-SHA256). Each
//! then sends one JSON message, sealed with ChaCha20-Poly1305. The server's address is authenticated too, so that an
//! attacker cannot pass off one machine's reply as another's.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The minimum length of a secret. Anyone who records a connection can test guesses without limit.
const MIN_CHARACTERS: usize = 32;
const MIN_DISTINCT_CHARACTERS: usize = 8;
/// The number of words from which a secret is a phrase.
const MIN_WORDS: usize = 3;

const MAX_MESSAGE_BYTES: u64 = 64 << 10;

/// The secret of a list of peers.
#[derive(Clone)]
pub struct SharedSecret(String);

impl SharedSecret {
    /// Reads a secret. White space around it is ignored.
    pub fn parse(text: &str) -> Result<SharedSecret, String> {
        let text = text.trim();
        let bytes = text.as_bytes();
        let repeats = (1..=bytes.len() / 2).any(|period| bytes.starts_with(&bytes[period..]));
        if bytes.len() < MIN_CHARACTERS
            || BTreeSet::from_iter(bytes).len() < MIN_DISTINCT_CHARACTERS
            || repeats
            || text.contains(char::is_whitespace)
        {
            return Err(format!(
                "the secret is weak: it needs at least {MIN_CHARACTERS} random characters without spaces, as `openssl rand -hex 32` prints"
            ));
        }
        Ok(SharedSecret(text.to_owned()))
    }

    /// Whether the secret consists of words and numbers with punctuation between them, which random characters do not.
    pub(crate) fn is_phrase(&self) -> bool {
        let is_word = |part: &str| {
            part.bytes().all(|byte| byte.is_ascii_digit())
                || part.bytes().all(|byte| byte.is_ascii_uppercase())
                || part.bytes().skip(1).all(|byte| byte.is_ascii_lowercase())
        };
        let parts = self.0.split(['-', '_', '.']);
        parts.clone().count() >= MIN_WORDS && parts.clone().all(is_word)
    }
}

/// One end of a connection. It sends and receives one message, because each direction has only one nonce.
pub(crate) struct Sealed {
    stream: TcpStream,
    key: LessSafeKey,
    is_server: bool,
}

fn wrong_secret() -> io::Error {
    io::Error::other("the secrets differ, or the other machine's list of peers lacks this one")
}

impl Sealed {
    /// Agrees on the key. `server` is the peer address of the machine that has accepted the connection.
    pub(crate) async fn open(
        mut stream: TcpStream,
        secret: &SharedSecret,
        server: SocketAddr,
        is_server: bool,
    ) -> io::Result<Sealed> {
        let mut numbers = [rand::random::<[u8; 32]>(); 2];
        stream.write_all(&numbers[0]).await?;
        stream
            .read_exact(&mut numbers[usize::from(is_server)])
            .await
            .map_err(|_| wrong_secret())?;
        let context = format!("holdfast peers 1 {server}");
        let (key, info) = (
            Salt::new(HKDF_SHA256, numbers.as_flattened()).extract(secret.0.as_bytes()),
            [context.as_bytes()],
        );
        let key = key.expand(&info, &CHACHA20_POLY1305).map_err(|_| wrong_secret())?;
        Ok(Sealed { stream, key: LessSafeKey::new(UnboundKey::from(key)), is_server })
    }

    fn nonce(from_server: bool) -> Nonce {
        Nonce::assume_unique_for_key([from_server.into(); 12])
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(message)?;
        let sealed = self.key.seal_in_place_append_tag(
            Sealed::nonce(self.is_server),
            Aad::empty(),
            &mut bytes,
        );
        sealed.map_err(|_| wrong_secret())?;
        self.stream.write_all(&bytes).await?;
        self.stream.shutdown().await
    }

    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut bytes = Vec::new();
        (&mut self.stream).take(MAX_MESSAGE_BYTES).read_to_end(&mut bytes).await?;
        let opened =
            self.key.open_in_place(Sealed::nonce(!self.is_server), Aad::empty(), &mut bytes);
        Ok(serde_json::from_slice(opened.map_err(|_| wrong_secret())?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "6d1f0c9be27a48d3a5c4f7091e3b82d6";

    #[test]
    fn phrases_are_told_from_random_characters() {
        for (text, is_phrase) in [
            ("holdfast-production-cluster-secret", true),
            ("Holdfast_PRODUCTION_cluster.2027_a", true),
            (SECRET, false),
            ("3f2a9c1e-7b4d-4e8a-9d21-c6f05a8be713", false),
            ("kQ9-zX2_vLm0Tq7-aBn4Rr8sWc1_yHd6Ue3", false),
            ("qzjxkvwpbmfgdhtnrlscyuioaeqkzxvj", false),
        ] {
            assert_eq!(SharedSecret::parse(text).unwrap().is_phrase(), is_phrase, "{text}");
        }
    }

    #[test]
    fn weak_secrets_are_refused() {
        for weak in [
            "",
            &SECRET[1..],
            "$(openssl rand -hex 32) changeme please",
            &"password".repeat(5),
            &"change-me-now-1234".repeat(2),
            &("a".repeat(40) + "b"),
        ] {
            assert!(SharedSecret::parse(weak).is_err(), "{weak}");
        }
        assert_eq!(SharedSecret::parse(&format!(" {SECRET}\r\n")).unwrap().0, SECRET);
    }

    #[tokio::test]
    async fn message_needs_the_same_secret_and_server() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, own) = (listener.local_addr().unwrap(), SharedSecret(SECRET.to_owned()));
        let other = SocketAddr::new(address.ip(), 1);
        for (secret, server, arrives) in
            [(SECRET, address, true), ("other", address, false), (SECRET, other, false)]
        {
            let send = async {
                let stream = TcpStream::connect(address).await?;
                Sealed::open(stream, &SharedSecret(secret.to_owned()), server, false)
                    .await?
                    .send(&7)
                    .await
            };
            let receive = async {
                Sealed::open(listener.accept().await?.0, &own, address, true)
                    .await?
                    .receive::<u8>()
                    .await
            };
            let (sent, received) = tokio::join!(send, receive);
            assert_eq!((sent.is_ok(), received.ok()), (true, arrives.then_some(7)));
        }
    }
}
