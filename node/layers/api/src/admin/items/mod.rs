//! Handles the admin API requests that read and change a single listener, group or backend.

pub mod sites;
mod submit;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, JsonRejection};
use axum::extract::{Path, State};
use axum::{Extension, Json};
use holdfast_admin::{
    BackendAdjustment, BackendAdjustments, EditOptions, EditResponse, ErrorCode, ItemDocument,
    ItemList,
};
use holdfast_schema::cluster::{ClusterState, Edit, source_of};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{BackendSpec, GroupSpec, ListenerSpec};
use holdfast_state_store::control::edits::checks::version;
use holdfast_state_store::control::edits::{unknown, unknown_backend};

use super::caller::Caller;
use super::cluster::body;
use super::config::latest;
use super::error::ApiError;
use super::input::OmitsCheck;
use super::omitted_keys::{SubmittedItem, read_bytes};
use crate::features::Api;
use submit::submit;

type Document<T> = Result<Json<ItemDocument<T>>, ApiError>;
type Edited = Result<Json<EditResponse>, ApiError>;
type Body = Result<Bytes, BytesRejection>;

fn document<T>(cluster: &ClusterState, version: String, spec: T) -> Document<T> {
    Ok(Json(ItemDocument { revision: cluster.revision, version, spec, key_level: KEY_LEVEL }))
}

type List<T> = Result<Json<ItemList<T>>, ApiError>;

fn list<T>(documents: impl Iterator<Item = Document<T>>) -> List<T> {
    Ok(Json(ItemList {
        items: documents.map(|item| item.map(|json| json.0)).collect::<Result<_, _>>()?,
    }))
}

/// `GET /v1/listeners`
pub async fn listeners(State(api): State<Api>) -> List<ListenerSpec> {
    let cluster = latest(&api).await?;
    list(
        cluster
            .spec
            .listeners
            .iter()
            .map(|spec| document(&cluster, version(&cluster, spec), spec.clone())),
    )
}

/// `GET /v1/groups`
pub async fn groups(State(api): State<Api>) -> List<GroupSpec> {
    let cluster = latest(&api).await?;
    list(
        cluster
            .spec
            .groups
            .iter()
            .map(|spec| document(&cluster, version(&cluster, spec), spec.clone())),
    )
}

/// `GET /v1/groups/{group}/backends`
pub async fn backends(State(api): State<Api>, Path(name): Path<String>) -> List<BackendSpec> {
    let cluster = latest(&api).await?;
    let backends = cluster.declared_group(&name).ok_or_else(|| unknown("group", &name))?.in_order();
    list(
        backends
            .iter()
            .map(|b| document(&cluster, version(&cluster, &b.spec), BackendSpec::clone(&b.spec))),
    )
}

fn bad_request(message: String, hint: &str) -> ApiError {
    ApiError::new(ErrorCode::BadRequest, message, hint)
}

fn require_name(in_path: &str, in_body: &str) -> Result<(), ApiError> {
    if in_path == in_body {
        return Ok(());
    }
    let (in_path, in_body) = (in_path.escape_debug(), in_body.escape_debug());
    let message = format!("the path names \"{in_path}\", but `spec.name` is \"{in_body}\"");
    Err(bad_request(message, "to rename an item, add it under the new name and remove the old one"))
}

/// Reads the optional body of a removal.
fn options(request: Body) -> Result<EditOptions, ApiError> {
    let bytes = read_bytes(request)?;
    if bytes.is_empty() { Ok(EditOptions::default()) } else { body(Json::from_bytes(&bytes)) }
}

async fn remove(api: &Api, caller: &Caller, request: Body, edit: Edit) -> Edited {
    submit(api, caller, &options(request)?, |_| Ok(edit.clone())).await
}

/// `GET /v1/listeners/NAME`
pub async fn listener(State(api): State<Api>, Path(name): Path<String>) -> Document<ListenerSpec> {
    let cluster = latest(&api).await?;
    let spec = cluster.declared_listener(&name).ok_or_else(|| unknown("listener", &name))?;
    document(&cluster, version(&cluster, spec), spec.clone())
}

/// `PUT /v1/listeners/NAME`
pub async fn put_listener(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Body,
) -> Edited {
    let item = SubmittedItem::<ListenerSpec>::read(request)?;
    require_name(&name, &item.change.spec.name)?;
    let edit = |cluster: &ClusterState| Ok(Edit::PutListener(Box::new(item.complete(cluster)?)));
    submit(&api, &caller, &item.change.options, edit).await
}

/// `DELETE /v1/listeners/NAME`
pub async fn remove_listener(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Body,
) -> Edited {
    remove(&api, &caller, request, Edit::RemoveListener { name }).await
}

/// `GET /v1/groups/GROUP`
pub async fn group(State(api): State<Api>, Path(name): Path<String>) -> Document<GroupSpec> {
    let cluster = latest(&api).await?;
    let spec = &cluster.declared_group(&name).ok_or_else(|| unknown("group", &name))?.spec;
    document(&cluster, version(&cluster, spec), spec.clone())
}

/// `PUT /v1/groups/GROUP`
pub async fn put_group(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    Extension(OmitsCheck(omits_check)): Extension<OmitsCheck>,
    request: Body,
) -> Edited {
    let item = SubmittedItem::<GroupSpec>::read(request)?;
    require_name(&name, &item.change.spec.name)?;
    let edit = |cluster: &ClusterState| {
        let mut group = item.complete(cluster);
        if omits_check {
            group.health.check = group.default_check(&cluster.spec.listeners_of(&name));
        }
        Ok(Edit::PutGroup(Box::new(group)))
    };
    submit(&api, &caller, &item.change.options, edit).await
}

/// `DELETE /v1/groups/GROUP`
pub async fn remove_group(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Body,
) -> Edited {
    remove(&api, &caller, request, Edit::RemoveGroup { name }).await
}

/// `GET /v1/groups/GROUP/backends/NAME`. The backend may be a discovered one.
pub async fn backend(
    State(api): State<Api>,
    Path((group, name)): Path<(String, String)>,
) -> Document<BackendSpec> {
    let cluster = latest(&api).await?;
    let found = cluster.backend_named(&group, &name);
    let spec = &found.ok_or_else(|| unknown_backend(&group, &name))?.spec;
    document(&cluster, version(&cluster, spec), BackendSpec::clone(spec))
}

/// `PUT /v1/groups/GROUP/backends/NAME`
pub async fn put_backend(
    State(api): State<Api>,
    caller: Caller,
    Path((group, name)): Path<(String, String)>,
    request: Body,
) -> Edited {
    let item = SubmittedItem::<BackendSpec>::read(request)?;
    require_name(&name, &item.change.spec.name)?;
    let edit = |cluster: &ClusterState| {
        let backend = Box::new(item.complete(cluster, &group));
        Ok(Edit::PutBackend { group: group.clone(), backend })
    };
    submit(&api, &caller, &item.change.options, edit).await
}

/// `DELETE /v1/groups/GROUP/backends/NAME`
pub async fn remove_backend(
    State(api): State<Api>,
    caller: Caller,
    Path((group, name)): Path<(String, String)>,
    request: Body,
) -> Edited {
    remove(&api, &caller, request, Edit::RemoveBackend { group, name }).await
}

/// `PATCH /v1/groups/GROUP/backends`
pub async fn adjust_backends(
    State(api): State<Api>,
    caller: Caller,
    Path(group): Path<String>,
    request: Result<Json<BackendAdjustments>, JsonRejection>,
) -> Edited {
    let BackendAdjustments { backends, options } = body(request)?;
    let edit = |cluster: &ClusterState| {
        for (name, change) in &backends {
            check_adjustment(cluster, &group, name, change)?;
        }
        Ok(Edit::AdjustBackends { group: group.clone(), backends: backends.clone() })
    };
    submit(&api, &caller, &options, edit).await
}

/// Refuses an adjustment that would have no effect, although the resulting configuration is valid.
fn check_adjustment(
    cluster: &ClusterState,
    group: &str,
    name: &str,
    change: &BackendAdjustment,
) -> Result<(), ApiError> {
    let id = || format!("{group}/{name}").escape_debug().to_string();
    if change.drain_deadline_ms.is_some() && change.draining != Some(true) {
        let message = format!("`drain_deadline_ms` of backend {} has no effect", id());
        return Err(bad_request(message, "omit it, or set `draining` to true"));
    }
    let sources = cluster.declared_group(group).map_or(&[][..], |group| &group.spec.discovery);
    let Some(source) = source_of(name).and_then(|of| sources.iter().find(|s| s.name == of)) else {
        return Ok(());
    };
    let (message, flag) = match change.draining {
        // An undrain is allowed for an unknown backend, so that an address that the source no longer lists can still be
        // removed from `drained`.
        None | Some(true) if cluster.backend_named(group, name).is_none() => {
            return Err(unknown_backend(group, name).into());
        }
        _ if change.weight.is_some() => {
            (format!("backend {} has the weight of its source", id()), "--weight WEIGHT")
        }
        Some(false) if source.draining => {
            (format!("the whole source of backend {} is draining", id()), "--unset drain")
        }
        _ => return Ok(()),
    };
    let hint = format!("run `holdfast discovery set {group} {} {flag}`", source.name);
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{Backend, Group};
    use holdfast_schema::config::DiscoverySpec;

    use super::*;

    #[test]
    fn adjustment_without_effect_is_refused() {
        let (mut cluster, known) = (holdfast_node_fixture::cluster(), "app@10.0.0.1:80");
        let source = DiscoverySpec { name: "app".into(), draining: true, ..Default::default() };
        let spec = GroupSpec { discovery: vec![source], ..GroupSpec::new("g") };
        let backend = Backend { id: Default::default(), spec: Default::default() };
        let backends = [(known.to_owned(), backend)].into();
        cluster.groups.insert("g".into(), Group { id: Default::default(), spec, backends });
        for (name, weight, draining, drain_deadline_ms, expected) in [
            (known, None, Some(true), Some(1_000), None),
            ("b1", Some(1), None, Some(1_000), Some(ErrorCode::BadRequest)),
            (known, Some(1), None, None, Some(ErrorCode::Precondition)),
            (known, None, Some(false), None, Some(ErrorCode::Precondition)),
            ("app@10.0.0.2:80", None, Some(true), None, Some(ErrorCode::NotFound)),
        ] {
            let change = BackendAdjustment { weight, draining, drain_deadline_ms };
            let refused = check_adjustment(&cluster, "g", name, &change).err();
            assert_eq!(refused.map(|error| error.0.code), expected, "{name} {change:?}");
        }
    }
}
