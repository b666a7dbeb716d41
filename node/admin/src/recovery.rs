//! Defines the admin API's types for recovery from lost directors, for backups and for restores.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Request to re-create the control group without the lost directors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecoverRequest {
    /// Names of the lost directors.
    #[cfg_attr(test, schemars(length(min = 1)))]
    pub lost: Vec<String>,
    /// The operator's reason for the recovery, which is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// A report that lists the directors that respond, and states whether the control group needs recovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecoveryPlan {
    /// The directors that are known to be running. Each of them either responded, or sends heartbeats to a director
    /// that responded.
    pub answering: Vec<String>,
    /// The directors that neither respond nor send heartbeats to a responding director.
    pub silent: Vec<String>,
    /// The director with the most up-to-date log; `None` if there is nothing to recover.
    pub run_on: Option<String>,
    /// The command to run on the director `run_on` if the directors in `silent` are permanently lost.
    pub command: Option<String>,
    /// The state of the control group, in one sentence.
    pub message: String,
}

/// A string that is hidden from debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// The contents of a file, encoded as base64 in JSON.
#[derive(Clone, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl std::fmt::Debug for Blob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        STANDARD.encode(&self.0).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_str(Base64)
    }
}

/// Decodes a string without copying it first, because a backup is large.
struct Base64;

impl serde::de::Visitor<'_> for Base64 {
    type Value = Blob;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Blob, E> {
        STANDARD.decode(text).map(Blob).map_err(E::custom)
    }
}

/// Request to create an encrypted backup of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupRequest {
    /// The passphrase that protects the backup. It has at least 8 bytes.
    pub passphrase: Secret,
}

/// The response to a backup request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupResponse {
    /// The cluster's id.
    pub cluster_id: String,
    /// The configuration revision in the backup.
    pub revision: u64,
    /// Names of the directors in the backup.
    pub directors: Vec<String>,
    /// The contents of the backup file.
    pub file: Blob,
}

/// Request to restore a cluster from a backup on this director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RestoreRequest {
    /// The contents of the backup file.
    pub file: Blob,
    /// The passphrase of the backup.
    pub passphrase: Secret,
}

/// Response after a cluster was restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RestoreResponse {
    /// The cluster's id.
    pub cluster_id: String,
    /// The configuration revision of the restored cluster.
    pub revision: u64,
    /// The first director of the restored cluster.
    pub director: String,
    /// The directors that were members when the backup was made. None of them is a member any more.
    pub removed: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_hides_secrets_and_file_contents() {
        let request =
            RestoreRequest { file: Blob(vec![1, 2, 255]), passphrase: Secret("hidden".into()) };
        let json = serde_json::to_string(&request).unwrap();
        assert_eq!(json, r#"{"file":"AQL/","passphrase":"hidden"}"#);
        assert_eq!(serde_json::from_str::<RestoreRequest>(&json).unwrap(), request);
        let shown = format!("{request:?}");
        assert_eq!(shown, "RestoreRequest { file: 3 bytes, passphrase: Secret }");
    }
}
