//! Compares a cluster file with the running configuration, which also contains the operators' drains.

use std::collections::HashMap;

use holdfast_admin::redact::{self};
use holdfast_admin::{CompareRequest, Comparison};
use holdfast_schema::config::{ClusterSpec, REDACTED, parse_endpoint};
use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::diff::{self, Change, ChangeKind};
use crate::failure::Failure;

/// Copies the drains in `current` into `file`. Returns the backends and sources that applying `file` would otherwise
/// have undrained.
pub fn keep_drains(current: &ClusterSpec, file: &mut ClusterSpec) -> Vec<String> {
    let (groups, mut kept): (HashMap<_, _>, _) =
        (current.groups.iter().map(|group| (&group.name, group)).collect(), Vec::new());
    for group in &mut file.groups {
        let Some(old) = groups.get(&group.name) else { continue };
        let drained: HashMap<_, _> = old
            .backends
            .iter()
            .filter(|b| b.draining)
            .map(|b| (&b.name, b.drain_deadline_ms))
            .collect();
        for backend in group.backends.iter_mut().filter(|backend| !backend.draining) {
            if let Some(deadline_ms) = drained.get(&backend.name) {
                (backend.draining, backend.drain_deadline_ms) = (true, *deadline_ms);
                kept.push(format!("{}/{}", group.name, backend.name));
            }
        }
        for source in &mut group.discovery {
            let Some(old) = old.discovery.iter().find(|old| old.name == source.name) else {
                continue;
            };
            let declared = source.clone();
            for address in old
                .drained
                .iter()
                .filter_map(|entry| parse_endpoint(entry.split_whitespace().next()?).ok())
            {
                if source.drain_of(address).is_none() {
                    source.drain(address, old.drain_of(address).flatten());
                }
            }
            source.draining |= old.draining;
            kept.extend((*source != declared).then(|| format!("{}/{}", group.name, source.name)));
        }
    }
    kept
}

/// Returns the changes that applying `file` would make. If the secrets in `current` are redacted, asks the director to
/// compare the file's secrets with the stored ones.
pub async fn changes(
    client: &Client,
    current: &ClusterSpec,
    file: ClusterSpec,
) -> Result<Vec<Change>, Failure> {
    if !json!(current).to_string().contains(REDACTED) {
        return Ok(diff::changes(current, &file));
    }
    let request = CompareRequest { spec: file };
    let mut visible = json!(request);
    redact::json(&mut visible);
    let visible: CompareRequest =
        serde_json::from_value(visible).map_err(|e| Failure::error(e.to_string(), ""))?;
    let changes = diff::changes(current, &visible.spec);
    match client.send::<Comparison>(Method::POST, "/v1/config/compare", &request).await {
        // A director of an earlier release cannot compare secrets. Compare the file with the redacted configuration
        // instead, in which case every secret counts as changed.
        Err(failure) if matches!(failure.code(), "not-found" | "unsupported") => {
            Ok(diff::changes(current, &request.spec))
        }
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
