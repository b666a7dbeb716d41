//! Handles the admin API requests that read and change a site. A site spans several items, so each change replaces the
//! whole configuration.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Path, State};
use holdfast_admin::{ConfigChange, EditOptions, EditResponse, ErrorCode};
use holdfast_schema::cluster::{Cause, ClusterState};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, SiteSpec, warnings};
use holdfast_state_store::control::edits::checks::{Scope, version};
use holdfast_state_store::control::edits::unknown;
use holdfast_state_store::control::revisions::require_none_pending;

use super::submit::{MAX_PAUSE_MS, compare_versions};
use super::{Body, Document, Edited, List, document, options, require_name};
use crate::admin::caller::Caller;
use crate::admin::cluster::COMMAND_TIMEOUT;
use crate::admin::config::{self, latest};
use crate::admin::error::ApiError;
use crate::admin::omitted_keys::{SubmittedItem, unmap_site_prefixes};
use crate::features::Api;

fn find(cluster: &ClusterState, name: &str) -> Option<SiteSpec> {
    let mut spec = cluster.spec.clone();
    spec.adopt_site(name);
    spec.site(name).cloned()
}

/// `GET /v1/sites`
pub async fn list(State(api): State<Api>) -> List<SiteSpec> {
    let cluster = latest(&api).await?;
    let mut spec = cluster.spec.clone();
    spec.adopt_sites();
    super::list(
        spec.sites.iter().map(|site| document(&cluster, version(&cluster, site), site.clone())),
    )
}

/// `GET /v1/sites/NAME`
pub async fn read(State(api): State<Api>, Path(name): Path<String>) -> Document<SiteSpec> {
    let cluster = latest(&api).await?;
    let site = find(&cluster, &name).ok_or_else(|| unknown("site", &name))?;
    document(&cluster, version(&cluster, &site), site)
}

/// `PUT /v1/sites/NAME`
pub async fn put(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Body,
) -> Edited {
    let mut change = SubmittedItem::<SiteSpec>::read(request)?.change;
    require_name(&name, &change.spec.name)?;
    unmap_site_prefixes(&mut change.spec);
    let edit = |spec: &mut ClusterSpec| {
        spec.put_site(change.spec.clone()).map_err(|error| {
            ApiError::new(ErrorCode::Invalid, format!("`servers` {}", error.message), error.hint)
        })
    };
    submit(&api, &caller, &name, &change.options, edit).await
}

/// `DELETE /v1/sites/NAME`
pub async fn remove(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Body,
) -> Edited {
    let edit = |spec: &mut ClusterSpec| match spec.remove_site(&name) {
        Some(_) => Ok(()),
        None => Err(unknown("site", &name).into()),
    };
    submit(&api, &caller, &name, &options(request)?, edit).await
}

/// Applies `edit` to the current configuration. After a concurrent change, it is applied again.
async fn submit(
    api: &Api,
    caller: &Caller,
    name: &str,
    options: &EditOptions,
    edit: impl Fn(&mut ClusterSpec) -> Result<(), ApiError>,
) -> Edited {
    let started = Instant::now();
    loop {
        let cluster = latest(api).await?;
        require_none_pending(&cluster)?;
        if let Some(expected) = &options.expected_version {
            let found = find(&cluster, name).map(|site| version(&cluster, &site));
            compare_versions("site", name, found, expected)?;
        }
        let mut scope =
            Scope { old: std::borrow::Cow::Borrowed(&cluster.spec), new: cluster.spec.clone() };
        edit(&mut scope.new)?;
        if scope.new == cluster.spec {
            let done = config::response(caller, cluster.revision, None);
            return Ok(Json(EditResponse {
                unchanged: true,
                message: "nothing to change".to_owned(),
                ..done
            }));
        }
        let introduced = scope.introduced(warnings);
        let assumed = config::assume_format_for(api, caller, cluster.clone(), &scope.new);
        let change = ConfigChange {
            expected_revision: cluster.revision,
            spec: scope.new,
            key_level: Some(KEY_LEVEL),
            force: options.force.clone(),
            note: Some(options.note.clone()),
            confirm_within_ms: None,
        };
        match config::replace(api, caller, &assumed, change, Cause::Change).await {
            Ok(mut done) => {
                done.notes.extend(
                    introduced.iter().map(|note| format!("{} ({})", note.message, note.hint)),
                );
                return Ok(Json(done));
            }
            Err(error)
                if error.0.code == ErrorCode::RevisionConflict
                    && started.elapsed() < COMMAND_TIMEOUT =>
            {
                tokio::time::sleep(Duration::from_millis(rand::random::<u64>() % MAX_PAUSE_MS))
                    .await;
            }
            Err(error) => return Err(error),
        }
    }
}
