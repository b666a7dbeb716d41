//! Defines the errors of the QUIC connections between directors, and the codes with which connections are closed.

use std::net::SocketAddr;
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use quinn::{ConnectionError, VarInt};

use crate::pki::PkiError;

/// Why a network operation failed.
#[derive(Debug, Clone, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum NetError {
    /// The socket could not be created.
    #[error("cannot listen for peers on {listen}: {cause}")]
    Bind { listen: SocketAddr, cause: String },
    /// This director's key or certificate cannot be used.
    #[error("the director's certificate cannot be used: {0}")]
    Identity(String),
    /// The given ID belongs to no member of the cluster, or belongs to the local director.
    #[error("director {0} is not a peer")]
    UnknownPeer(DirectorId),
    /// There is no connection.
    #[error("director {peer} is not connected: {cause}")]
    NotConnected {
        peer: DirectorId,
        /// The error of the most recent connection failure.
        cause: String,
    },
    /// The connection broke.
    #[error("the connection to director {peer} was lost: {cause}")]
    Broken { peer: DirectorId, cause: String },
    /// The operation timed out.
    #[error("director {peer} did not finish {operation} within {after:.0?}")]
    Timeout { peer: DirectorId, operation: &'static str, after: Duration },
    /// A size limit was exceeded.
    #[error("{item} of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge { item: &'static str, bytes: usize, limit: usize },
    /// The peer replied with an error.
    #[error("director {peer} refused: {cause}")]
    Refused { peer: DirectorId, cause: String },
    /// The peer violated the protocol.
    #[error("director {peer} violated the protocol: {cause}")]
    Protocol { peer: DirectorId, cause: String },
    /// The data of a snapshot could not be read.
    #[error("the snapshot could not be read: {0}")]
    Source(String),
}

impl From<PkiError> for NetError {
    fn from(error: PkiError) -> NetError {
        NetError::Identity(error.to_string())
    }
}

/// Why a join request could not be delivered to any member.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JoinError {
    /// The request failed at every address. The list holds each address with its error.
    #[error("the join request failed at every cluster member: {}", join_failures(.0))]
    Unreachable(Vec<(SocketAddr, String)>),
    /// The request is too large to be sent.
    #[error("the join request of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The request's size.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
}

fn join_failures(failures: &[(SocketAddr, String)]) -> String {
    let lines: Vec<String> =
        failures.iter().map(|(at, reason)| format!("{at}: {reason}")).collect();
    lines.join("; ")
}

/// Application error codes for closing a connection. A textual reason accompanies the code.
pub(super) mod close {
    use quinn::VarInt;

    /// The director is shutting down.
    pub(in crate::peer) const SHUTDOWN: VarInt = VarInt::from_u32(1);
    /// The peer's address or key changed, or the member list does not include the peer yet.
    pub(in crate::peer) const REMOVED: VarInt = VarInt::from_u32(2);
    /// The peer's certificate is missing, belongs to another director, or has a different key than the member list.
    pub(in crate::peer) const NOT_ALLOWED: VarInt = VarInt::from_u32(3);
    /// The peer violated the protocol.
    pub(in crate::peer) const PROTOCOL: VarInt = VarInt::from_u32(4);
    /// A limit was exceeded, and the peer should retry later.
    pub(in crate::peer) const BUSY: VarInt = VarInt::from_u32(5);
    /// The same peer has a newer connection.
    pub(in crate::peer) const REPLACED: VarInt = VarInt::from_u32(6);
    /// The connection is no longer needed.
    pub(in crate::peer) const DONE: VarInt = VarInt::from_u32(7);
    /// The peer was removed from the cluster and should not reconnect.
    pub(in crate::peer) const GONE: VarInt = VarInt::from_u32(8);
    /// Another machine is connected with the same identity.
    pub(in crate::peer) const DUPLICATE: VarInt = VarInt::from_u32(9);
}

/// Describes why a connection ended.
pub(super) fn describe(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(closed) => {
            let reason = String::from_utf8_lossy(&closed.reason);
            if closed.error_code == close::SHUTDOWN {
                "the peer is shutting down".to_owned()
            } else if reason.is_empty() {
                format!("the peer closed the connection (code {})", closed.error_code)
            } else {
                format!("the peer closed the connection: {reason}")
            }
        }
        ConnectionError::ConnectionClosed(closed) => match alert(closed.error_code) {
            Some(text) => format!("the peer rejected the TLS handshake: {text}"),
            None => format!("the peer aborted the connection: {closed}"),
        },
        ConnectionError::TransportError(inner) if failed_in_tls(error) => {
            let cause = &inner.reason;
            let foreign = cause.contains("UnknownIssuer") || cause.contains("BadSignature");
            let hint = if foreign { " (the certificate is from a different CA)" } else { "" };
            format!("TLS failed: {cause}{hint}")
        }
        ConnectionError::TransportError(error) => error.to_string(),
        ConnectionError::Reset => "the peer has restarted".to_owned(),
        ConnectionError::TimedOut => "the peer does not respond".to_owned(),
        ConnectionError::LocallyClosed => "closed locally".to_owned(),
        other => other.to_string(),
    }
}

/// Describes the TLS alert inside a QUIC transport error code (RFC 9001 section 4.8).
fn alert(code: quinn::TransportErrorCode) -> Option<String> {
    let code = u64::from(code);
    if !(0x100..0x200).contains(&code) {
        return None;
    }
    let text = match code as u8 {
        42 => "bad certificate",
        43 => "unsupported certificate",
        44 => "certificate revoked",
        45 => "certificate expired (or the clocks differ)",
        46 => "certificate unknown",
        48 => "the certificate is from a different CA",
        49 => "this director's key does not match its pinned key",
        51 => "bad signature: the certificate is from a different CA",
        80 => "internal error",
        116 => "certificate required",
        120 => "no application protocol in common",
        other => return Some(format!("alert {other}")),
    };
    Some(text.to_owned())
}

/// Whether the connection ended in the TLS handshake, on either side.
pub(super) fn failed_in_tls(error: &ConnectionError) -> bool {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(closed) => closed.error_code,
        _ => return false,
    };
    (0x100..0x200).contains(&u64::from(code))
}

/// Whether the peer closed the connection because the local director was removed from the cluster.
pub(super) fn reports_removal(error: &ConnectionError) -> bool {
    close_code(error) == Some(close::GONE)
}

/// The application error code with which the peer closed the connection, if the peer closed it.
pub(super) fn close_code(error: &ConnectionError) -> Option<VarInt> {
    match error {
        ConnectionError::ApplicationClosed(closed) => Some(closed.error_code),
        _ => None,
    }
}
