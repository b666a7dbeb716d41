//! Compares a cluster file with the running configuration, which also contains the operators' drains.

use holdfast_admin::redact::{self};
use holdfast_admin::{CompareRequest, Comparison, ConfigDocument};
use holdfast_schema::cluster::name_list;
use holdfast_schema::config::{ClusterSpec, DrainNames, REDACTED};
use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::diff::{self, Change, ChangeKind};
use crate::failure::Failure;

/// Copies the drains that commands began into `file`, as the director does. Returns those that `file` lacked.
pub fn keep_drains(current: &ConfigDocument, file: &mut ClusterSpec) -> DrainNames {
    current.spec.keep_drains(file, &current.declared_drains)
}

/// The note about the drains that a change keeps.
pub fn kept_note(kept: &DrainNames) -> Option<String> {
    let names = name_list(kept.iter().map(String::as_str));
    let note = format!("note: the drain of {names} is kept; `holdfast backend undrain` ends it");
    (!kept.is_empty()).then_some(note)
}

/// Returns the changes that applying `file` would make. If the secrets in `current` are redacted, asks the director to
/// compare the file's secrets with the stored ones.
pub async fn changes(
    client: &Client,
    current: &ClusterSpec,
    file: ClusterSpec,
) -> Result<Vec<Change>, Failure> {
    if !json!(current).to_string().contains(REDACTED) {
        return Ok(diff::printable(current, &file));
    }
    let request = CompareRequest { spec: file };
    let mut visible = json!(request);
    redact::json(&mut visible);
    let visible: CompareRequest =
        serde_json::from_value(visible).map_err(|e| Failure::error(e.to_string(), ""))?;
    let changes = diff::printable(current, &visible.spec);
    match client.send::<Comparison>(Method::POST, "/v1/config/compare", &request).await {
        Ok(response) if changes.is_empty() && !response.value.equal => {
            let details = vec!["a value that your role cannot read differs".to_owned()];
            Ok(vec![Change {
                change: ChangeKind::Changed,
                what: "secret",
                name: String::new(),
                details,
            }])
        }
        response => response.map(|_| changes),
    }
}
