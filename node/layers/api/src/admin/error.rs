//! Defines the admin API's error type and converts the store's errors to it.

use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_admin::{ErrorBody, ErrorCode};
use holdfast_schema::cluster::{ControlOutcome, Refusal, RefusalCode};
use holdfast_state_store::StoreError;
use holdfast_state_store::backup::BackupError;

/// An error as it is returned to the client.
#[derive(Debug)]
pub struct ApiError(pub ErrorBody);

impl ApiError {
    /// Creates an error. `message` states what failed and why, and `hint` gives a remedy.
    pub fn new(code: ErrorCode, message: impl Into<String>, hint: impl Into<String>) -> ApiError {
        ApiError(ErrorBody { code, message: message.into(), hint: hint.into() })
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.http_status());
        let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let challenge =
            (status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        // Attach the error as an extension too, so that the audit log can read it.
        (status, challenge, Extension(self.0.clone()), Json(self.0)).into_response()
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> ApiError {
        let code = match refusal.code {
            RefusalCode::NotFound => ErrorCode::NotFound,
            RefusalCode::RevisionConflict => ErrorCode::RevisionConflict,
            RefusalCode::Exists | RefusalCode::Precondition => ErrorCode::Precondition,
            RefusalCode::Invalid => ErrorCode::Invalid,
            RefusalCode::NotAllowed => ErrorCode::NotAllowed,
            RefusalCode::Unsupported => ErrorCode::Unsupported,
        };
        ApiError::new(code, refusal.message, refusal.hint)
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> ApiError {
        let (code, hint) = match &error {
            StoreError::Refused(refusal) => return refusal.clone().into(),
            StoreError::NotMember | StoreError::Evicted(_) => (ErrorCode::Unavailable, ""),
            StoreError::AlreadyMember { .. } | StoreError::Locked(_) => {
                (ErrorCode::Precondition, "")
            }
            StoreError::Backup(BackupError::Passphrase) => (ErrorCode::NotAllowed, ""),
            StoreError::Backup(_) => (ErrorCode::Invalid, ""),
            StoreError::Join(_) => (ErrorCode::NotAllowed, ""),
            StoreError::Deadline { .. } => (
                ErrorCode::Unavailable,
                "a majority of the voters must be up; if they never come back: `holdfast cluster recover`, or \
                 `holdfast cluster take-over` in a cluster of two",
            ),
            StoreError::Peer { .. } | StoreError::Closed => (ErrorCode::Unavailable, ""),
            StoreError::Network { .. }
            | StoreError::Storage { .. }
            | StoreError::Damaged { .. }
            | StoreError::Lost { .. }
            | StoreError::Identity { .. } => (ErrorCode::Internal, ""),
        };
        ApiError::new(code, error.to_string(), hint)
    }
}

/// Converts a command's outcome into the resulting revision, or into an error if it was refused.
pub fn into_revision(outcome: ControlOutcome) -> Result<u64, ApiError> {
    match outcome {
        ControlOutcome::Done { revision, .. } => Ok(revision),
        ControlOutcome::Refused(refusal) => Err(refusal.into()),
    }
}
