//! Describes the client that sent an admin request, and checks its right to use a route.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use axum::extract::FromRequestParts;
use axum::extract::connect_info::Connected;
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use holdfast_admin::{ErrorCode, Identity, Role, Route};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{Author, check_message};
use nix::unistd::{Uid, User};
use tokio::net::UnixListener;

use super::error::ApiError;

/// The time limit for looking up a user's name. The user database may be on a server that does not respond.
const LOOKUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The other end of an admin connection.
#[derive(Clone, Debug)]
pub enum Origin {
    /// This daemon, which follows the lists of peers.
    Roster,
    /// A process on this machine.
    Socket {
        /// The process's user, as the kernel reports it.
        uid: Option<u32>,
    },
    /// A client that connected to `admin-address` over TLS.
    Tls {
        /// The client's address.
        address: SocketAddr,
        /// Set when the client has presented a valid token.
        authenticated: Arc<AtomicBool>,
    },
}

impl Connected<IncomingStream<'_, UnixListener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Origin {
        Origin::Socket { uid: stream.io().peer_cred().ok().map(|credentials| credentials.uid()) }
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Roster => f.write_str("the lists of peers"),
            Origin::Socket { uid: Some(uid) } => write!(f, "uid:{uid}"),
            Origin::Socket { uid: None } => f.write_str("socket"),
            Origin::Tls { address, .. } => address.fmt(f),
        }
    }
}

/// An authenticated client.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's connection.
    pub origin: Origin,
    /// The client's rights.
    pub identity: Identity,
    /// Whether the request must change nothing.
    pub dry_run: bool,
    /// Receives the revision that the request creates, for the audit log.
    pub created_revision: Arc<OnceLock<u64>>,
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Caller, ApiError> {
        let missing =
            || ApiError::new(ErrorCode::Internal, "the request was not authenticated", "");
        parts.extensions.get().cloned().ok_or_else(missing)
    }
}

impl Caller {
    /// Describes the caller for the history. `sudo_user` is the name that the client has reported.
    pub async fn author(&self, node: &Node, sudo_user: Option<String>) -> Result<Author, ApiError> {
        if sudo_user.as_deref().is_some_and(|name| check_message(name).is_err()) {
            let message = "`sudo_user` must be one short line without control characters";
            return Err(ApiError::new(ErrorCode::BadRequest, message, "nothing was changed"));
        }
        // Ignore `sudo_user` if the caller uses a token, so that a token's holder cannot attribute a change to a user.
        let sudo_user = sudo_user.filter(|_| self.identity.token.is_none());
        let (user, director) = (self.name().await, node.spec.id.clone());
        Ok(Author { user, sudo_user, director, time_s: unix_ms() / 1_000 })
    }

    async fn name(&self) -> String {
        let uid = match (&self.identity.token, &self.origin) {
            (Some(token), _) => return format!("token {token}"),
            (None, Origin::Socket { uid: Some(uid) }) => *uid,
            (None, Origin::Roster) => return self.origin.to_string(),
            (None, _) => return "unknown".to_owned(),
        };
        let lookup = tokio::task::spawn_blocking(move || User::from_uid(Uid::from_raw(uid)));
        match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(Ok(Some(user)))) => user.name,
            _ => format!("uid {uid}"),
        }
    }

    /// Fails unless the caller has at least this role. `operation` is the subject of the error message.
    pub fn require(&self, role: Role, operation: &str) -> Result<(), ApiError> {
        if self.identity.role >= role {
            return Ok(());
        }
        let (token, has) = (self.identity.token.as_deref().unwrap_or_default(), self.identity.role);
        Err(ApiError::new(
            ErrorCode::NotAllowed,
            format!("{operation} needs the role {role}, and token {token} has the role {has}"),
            format!(
                "an admin can create such a token with `holdfast token add NAME --role {role}`"
            ),
        ))
    }

    /// Fails unless the caller may use `route` and may act on the owner or group named in the path's `parameters`.
    pub fn permit<'p>(
        &self,
        route: Route,
        mut parameters: impl Iterator<Item = (&'p str, &'p str)>,
    ) -> Result<(), ApiError> {
        if !self.identity.may(route) {
            self.require(route.role(), &format!("{} {}", route.method(), route.path()))?;
        }
        parameters.try_for_each(|parameter| match parameter {
            ("owner", owner) => self.permit_owner(owner),
            ("group", group) if route.role() > Role::Viewer => self.permit_deployment(group),
            _ => Ok(()),
        })
    }

    /// Fails if the caller's token belongs to another owner.
    pub fn permit_owner(&self, owner: &str) -> Result<(), ApiError> {
        let Identity { role, token, owner: own, .. } = &self.identity;
        if *role != Role::Owner || own.as_deref() == Some(owner) {
            return Ok(());
        }
        let [token, own] = [token, own].map(|name| name.as_deref().unwrap_or_default());
        let message = format!("token {token} belongs to owner {own}, and not to {owner:?}");
        Err(ApiError::new(ErrorCode::NotAllowed, message, "use that owner's token"))
    }

    /// Fails unless the caller may drain the backends of a group and change their weights.
    fn permit_deployment(&self, group: &str) -> Result<(), ApiError> {
        if self.identity.may_deploy(group) {
            return Ok(());
        }
        let token = self.identity.token.as_deref().unwrap_or_default();
        let groups: Vec<&str> = self.identity.groups.iter().map(String::as_str).collect();
        Err(ApiError::new(
            ErrorCode::NotAllowed,
            format!("token {token} may not change the backends of group {}", group.escape_debug()),
            format!("the token is limited to these groups: {}", groups.join(", ")),
        ))
    }
}
