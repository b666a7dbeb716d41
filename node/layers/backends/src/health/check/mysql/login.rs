//! Logs in to a MySQL or MariaDB server.

use ring::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};

use super::packet::{EOF, ERROR, OK, receive, refusal, send};
use crate::health::check::{Connection, UNVERIFIED, contains, xor};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// The first byte of a greeting of protocol version 10.
const GREETING: u8 = 10;

/// The capabilities LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH.
const CAPABILITIES: u32 = 0x1 | 0x200 | 0x8000 | 0x8_0000;

/// The capability SSL.
const TLS: u32 = 0x800;

/// The collation `utf8_general_ci`.
const COLLATION: u8 = 33;

const MAX_PACKET_BYTES: u32 = 1 << 16;
const NONCE_LEN: usize = 20;
const ED25519_SIGNATURE_LEN: usize = 64;

/// The maximum number of packets that the director receives during a login.
const MAX_LOGIN_PACKETS: usize = 5;

/// The names of authentication methods.
const NATIVE: &[u8] = b"mysql_native_password";
const CACHING_SHA2: &[u8] = b"caching_sha2_password";
const ED25519: &[u8] = b"client_ed25519";

/// The authentication methods that send the password unhashed.
const CLEARTEXT: [&[u8]; 3] = [b"sha256_password", b"mysql_clear_password", b"dialog"];

/// The first packet that a MySQL server sends.
pub(super) struct Greeting {
    pub(super) is_mariadb: bool,
    pub(super) offers_tls: bool,
    pub(super) connection_id: Option<u64>,
    nonce: Vec<u8>,
    /// The authentication method to try first when logging in with a password.
    method: &'static [u8],
}

impl Greeting {
    /// Parses a payload. Missing fields are empty, because a login without a password needs none of them.
    pub(super) fn parse(payload: &[u8]) -> Option<Greeting> {
        let (version, fields) = split_at_nul(payload.strip_prefix(&[GREETING])?);
        let field = |start, length| fields.get(start..start + length).unwrap_or_default();
        let capabilities = field(13, 2).try_into().map_or(0, u16::from_le_bytes);
        Some(Greeting {
            is_mariadb: contains(version, b"MariaDB"),
            offers_tls: u32::from(capabilities) & TLS != 0,
            connection_id: field(0, 4).try_into().ok().map(|id| u32::from_le_bytes(id).into()),
            nonce: [field(4, 8), field(31, NONCE_LEN - 8)].concat(),
            method: if contains(fields, CACHING_SHA2) { CACHING_SHA2 } else { NATIVE },
        })
    }
}

/// The server's last reply in a login.
pub(super) struct Reply {
    /// The payload of an OK packet or an error packet.
    pub(super) payload: Vec<u8>,
    /// The reason why the password could not be used.
    pub(super) obstacle: Option<&'static str>,
    /// Whether the server counts this login as using a password. An `ed25519` login always counts.
    pub(super) has_password: bool,
}

pub(super) struct Login<'l> {
    pub(super) user: &'l str,
    pub(super) password: Option<&'l str>,
    pub(super) tls: bool,
    /// Whether the server may receive the password itself.
    pub(super) reveals_password: bool,
}

impl Login<'_> {
    pub(super) async fn run(
        &self,
        connection: &mut Connection,
        target: &Target,
        greeting: &Greeting,
    ) -> Result<Reply, Failure> {
        let capabilities = if self.tls { CAPABILITIES | TLS } else { CAPABILITIES };
        let mut request = [capabilities.to_le_bytes(), MAX_PACKET_BYTES.to_le_bytes()].concat();
        request.push(COLLATION);
        request.extend([0; 23]);
        if self.tls {
            send(connection, 1, &request).await?;
            // Record a failed TLS handshake, so that logins pause if it recurs. The server counts each such failure
            // towards `max_connect_errors`.
            let handshake = connection.start_tls(target).await;
            if let Err(Failure::Backend(reason)) = &handshake {
                connection.progress().failed_handshake = Some(reason.clone());
            }
            handshake?;
        }
        let method = if self.password.is_some() { greeting.method } else { NATIVE };
        let proof = self.proof(method, &greeting.nonce).unwrap_or_default();
        request
            .extend([self.user.as_bytes(), &[0, proof.len() as u8], &proof, method, &[0]].concat());
        connection.hides_replies = self.password.is_some();
        connection.progress().in_login = true;
        // Ignore a failure to send. A server that has refused a PROXY header resets the connection, but its error
        // packet can still be read below.
        let _ = send(connection, 1 + u8::from(self.tls), &request).await;
        let (mut obstacle, mut has_password) = (None, self.password.is_some());
        for _ in 0..MAX_LOGIN_PACKETS {
            let (sequence, payload) = receive(connection).await?;
            let (method, proof) = match payload.as_slice() {
                [OK, ..] | [ERROR, _, _, ..] => {
                    return Ok(Reply { payload, obstacle, has_password });
                }
                // The server requests a different authentication method.
                [EOF, request @ ..] => {
                    let (method, nonce) = split_at_nul(request);
                    (method, self.proof(method, nonce.get(..NONCE_LEN).unwrap_or(nonce)))
                }
                // The server has found the password in the cache of `caching_sha2_password`.
                [1, 3] => continue,
                // The server requests the password in cleartext.
                [1, ..] => (CACHING_SHA2, self.cleartext()),
                _ => return Err(refusal(connection, &payload)),
            };
            obstacle = proof.as_ref().err().copied();
            // For ed25519, replace a missing signature with zeros, because MariaDB counts a signature of the wrong
            // length as an incomplete handshake. The server then regards the login as having a password.
            has_password |= method == ED25519;
            let length = if method == ED25519 { ED25519_SIGNATURE_LEN } else { 0 };
            let proof = proof.ok().filter(|proof| !proof.is_empty());
            send(connection, sequence, &proof.unwrap_or_else(|| vec![0; length])).await?;
        }
        Err(Failure::backend("the MySQL login did not end"))
    }

    /// The data that proves knowledge of the password. It is empty without a password.
    fn proof(&self, method: &[u8], nonce: &[u8]) -> Result<Vec<u8>, &'static str> {
        let Some(password) = self.password else { return Ok(Vec::new()) };
        let hash = |algorithm: &'static Algorithm, parts: &[&[u8]]| {
            digest(algorithm, &parts.concat()).as_ref().to_vec()
        };
        let algorithm = match method {
            NATIVE => &SHA1_FOR_LEGACY_USE_ONLY,
            CACHING_SHA2 => &SHA256,
            _ if CLEARTEXT.contains(&method) => return self.cleartext(),
            _ => return Err("the check does not support the account's authentication method"),
        };
        let once = hash(algorithm, &[password.as_bytes()]);
        let twice = hash(algorithm, &[&once]);
        let salted: [&[u8]; 2] = if method == NATIVE { [nonce, &twice] } else { [&twice, nonce] };
        Ok(xor(once, hash(algorithm, &salted)))
    }

    fn cleartext(&self) -> Result<Vec<u8>, &'static str> {
        match self.password {
            None => Ok(Vec::new()),
            Some(password) if self.reveals_password => Ok([password.as_bytes(), &[0]].concat()),
            Some(_) if self.tls => Err(UNVERIFIED),
            Some(_) => Err("the account's authentication method needs TLS, which the server lacks"),
        }
    }
}

/// Splits bytes into a string and the bytes after its terminator.
fn split_at_nul(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}
