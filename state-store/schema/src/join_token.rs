//! Encodes and parses join tokens, which an operator copies to a new machine. Each token is issued for a *slot*: the
//! cluster's record that a director with a given name may join.
//!
//! A token is `hfj1-` followed by the base64url encoding (RFC 4648 section 5, no padding) of:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format version, currently 1 |
//! | 16 | cluster id |
//! | 32 | fingerprint of the public key of the cluster's CA |
//! | 32 | secret |
//! | 1 + n | length of the slot's name, then the name |
//! | 1 | number of member addresses, at most four |
//! | 7 or 19 each | the member addresses: address family (4 or 6), IP address and port |
//! | 4 | checksum: the first bytes of the SHA-256 of the preceding fields |
//!
//! The secret proves that the token's holder may join. The fingerprint lets the holder verify that it has reached the
//! right cluster. The cluster stores only the secret's hash.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use sha2::{Digest, Sha256};

/// The text with which every token begins.
pub const PREFIX: &str = "hfj1-";
const VERSION: u8 = 1;
/// The length of the checksum at the end of a token.
pub const CHECKSUM_BYTES: usize = 4;

/// The maximum number of addresses in a token.
pub const MAX_ADDRESSES: usize = 4;

/// The maximum length of a slot's name, in bytes.
pub const MAX_NAME: usize = 63;

/// The name of the slot whose token lets a director choose its own name. No director can have this name.
pub const ANY_NAME: &str = "_any";

/// The maximum length of a token's text.
pub const MAX_TEXT_BYTES: usize = 400;

/// The fields of a join token. The type has no `Debug`, so that the secret never appears in a log.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenFields {
    /// The ID of the cluster to join.
    pub cluster: [u8; 16],
    /// The fingerprint of the key of the cluster's CA.
    pub authority: [u8; 32],
    /// The secret that proves that the token's holder may join.
    pub secret: [u8; 32],
    /// The new director's name.
    pub name: String,
    /// One to four addresses at which members can be reached.
    pub addresses: Vec<SocketAddr>,
}

/// The reason why a join token could not be parsed or created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not start with the token prefix.
    #[error(
        "this is not a join token: it does not begin with `{PREFIX}`; `holdfast node add` prints one"
    )]
    Prefix,
    /// The token was made by another version of Holdfast.
    #[error(
        "this join token has version {0}, but this Holdfast supports {VERSION}; install the cluster's version"
    )]
    Version(u8),
    /// The end of the token is missing.
    #[error("the join token is truncated; copy all of it")]
    Truncated,
    /// The token was altered.
    #[error("the join token was damaged ({0}); copy it again")]
    Damaged(&'static str),
    /// A token cannot be created, because the given name or addresses are invalid.
    #[error(
        "a join token needs a name of 1 to {MAX_NAME} bytes and 1 to {MAX_ADDRESSES} addresses: {0}"
    )]
    Contents(String),
}

impl TokenFields {
    /// Encodes the token in its text form.
    pub fn encode(&self) -> String {
        let mut bytes = Vec::with_capacity(256);
        bytes.put_u8(VERSION);
        bytes.put_slice(&self.cluster);
        bytes.put_slice(&self.authority);
        bytes.put_slice(&self.secret);
        let name = &self.name.as_bytes()[..self.name.len().min(MAX_NAME)];
        bytes.put_u8(name.len() as u8);
        bytes.put_slice(name);
        let addresses = &self.addresses[..self.addresses.len().min(MAX_ADDRESSES)];
        bytes.put_u8(addresses.len() as u8);
        for address in addresses {
            match address.ip() {
                IpAddr::V4(ip) => {
                    bytes.put_u8(4);
                    bytes.put_slice(&ip.octets());
                }
                IpAddr::V6(ip) => {
                    bytes.put_u8(6);
                    bytes.put_slice(&ip.octets());
                }
            }
            bytes.put_u16(address.port());
        }
        let checksum = sha256(&bytes);
        bytes.put_slice(&checksum[..CHECKSUM_BYTES]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

fn octets<const N: usize>(from: &mut &[u8]) -> Result<[u8; N], TokenError> {
    let mut out = [0; N];
    from.try_copy_to_slice(&mut out).map_err(|_| TokenError::Truncated)?;
    Ok(out)
}

fn byte(from: &mut &[u8]) -> Result<u8, TokenError> {
    octets::<1>(from).map(|[b]| b)
}

fn has_valid_checksum(bytes: &[u8]) -> bool {
    let covered = bytes.len().saturating_sub(CHECKSUM_BYTES);
    bytes[covered..] == sha256(&bytes[..covered])[..bytes.len() - covered]
}

impl FromStr for TokenFields {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<TokenFields, TokenError> {
        let text = text.trim();
        let encoded = text.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?;
        if text.len() > MAX_TEXT_BYTES {
            return Err(TokenError::Damaged("it is too long"));
        }
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|e| match e {
            base64::DecodeError::InvalidByte(..) => {
                TokenError::Damaged("it contains an invalid character")
            }
            // An invalid length or last character means that the end of the text is missing.
            _ => TokenError::Truncated,
        })?;
        let mut rest = bytes.as_slice();
        match byte(&mut rest)? {
            VERSION => {}
            // Tokens of every version end with a checksum. A valid checksum therefore shows that this is a token of
            // another version rather than garbage.
            other if has_valid_checksum(&bytes) => return Err(TokenError::Version(other)),
            _ => return Err(TokenError::Damaged("its checksum is wrong")),
        }
        let cluster = octets(&mut rest)?;
        let authority = octets(&mut rest)?;
        let secret = octets(&mut rest)?;
        let length = usize::from(byte(&mut rest)?);
        let name = rest.get(..length).ok_or(TokenError::Truncated)?.to_vec();
        rest = &rest[length..];
        let count = byte(&mut rest)?;
        let mut addresses = Vec::new();
        for _ in 0..count {
            let ip = match byte(&mut rest)? {
                4 => IpAddr::from(octets::<4>(&mut rest)?),
                6 => IpAddr::from(octets::<16>(&mut rest)?),
                _ => return Err(TokenError::Damaged("an address has an unknown family")),
            };
            addresses.push(SocketAddr::new(ip, u16::from_be_bytes(octets(&mut rest)?)));
        }
        let covered = bytes.len() - rest.len();
        let checksum: [u8; CHECKSUM_BYTES] = octets(&mut rest)?;
        if !rest.is_empty() {
            return Err(TokenError::Damaged("it has trailing data"));
        }
        if checksum != sha256(&bytes[..covered])[..CHECKSUM_BYTES] {
            return Err(TokenError::Damaged("its checksum is wrong"));
        }
        let name =
            String::from_utf8(name).map_err(|_| TokenError::Damaged("the name is not UTF-8"))?;
        if name.is_empty() || name.len() > MAX_NAME {
            return Err(TokenError::Damaged("the name has an invalid length"));
        }
        if addresses.is_empty() || addresses.len() > MAX_ADDRESSES {
            return Err(TokenError::Damaged("it has an invalid number of addresses"));
        }
        Ok(TokenFields { cluster, authority, secret, name, addresses })
    }
}
