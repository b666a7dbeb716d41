//! Identifies the user who sent an admin request, from the credentials that the kernel reports for the socket's peer.

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use holdfast_schema::admin::ErrorCode;
use holdfast_schema::cluster::{Author, check_message};
use nix::unistd::{Uid, User};
use tokio::net::UnixListener;

use super::error::ApiError;
use crate::cluster::Node;
use crate::os::clock::unix_ms;

/// The time limit for looking up a user's name. The user database may be on a server that does not respond.
const LOOKUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The process at the other end of an admin connection.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    uid: Option<u32>,
}

impl Connected<IncomingStream<'_, UnixListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Caller {
        Caller { uid: stream.io().peer_cred().ok().map(|credentials| credentials.uid()) }
    }
}

impl Caller {
    /// Describes the caller for the history. `sudo_user` is the name that the client has reported.
    pub async fn author(self, node: &Node, sudo_user: Option<String>) -> Result<Author, ApiError> {
        if sudo_user.as_deref().is_some_and(|name| check_message(name).is_err()) {
            let message = "`sudo_user` must be one short line without control characters";
            return Err(ApiError::new(ErrorCode::BadRequest, message, "nothing was changed"));
        }
        let (user, director) = (self.name().await, node.spec.id.clone());
        Ok(Author { user, sudo_user, director, time_s: unix_ms() / 1_000 })
    }

    async fn name(self) -> String {
        let Some(uid) = self.uid else { return "unknown".to_owned() };
        let lookup = tokio::task::spawn_blocking(move || User::from_uid(Uid::from_raw(uid)));
        match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(Ok(Some(user)))) => user.name,
            _ => format!("uid {uid}"),
        }
    }
}
