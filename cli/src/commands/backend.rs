//! Implements `holdfast backend`, which lists, adds, changes, drains and removes backends.

use std::net::SocketAddr;

use holdfast_schema::admin::Status;
use holdfast_schema::config::{
    BackendSpec, ClusterSpec, GroupSpec, Value as KeyValue, parse_endpoint,
};
use serde_json::{Value, json};

use super::discovery::SourceId;
use super::listener::already_exists;
use super::{Context, backend_drain, discovery, group, node, status, unknown_name};
use crate::args::{BackendCommand, BackendId, Note};
use crate::edit;
use crate::failure::Failure;
use crate::flags::{self, Flags};

pub async fn run(context: &Context, command: BackendCommand) -> Result<(), Failure> {
    match command {
        BackendCommand::List { group } => list(context, group.as_deref()).await,
        BackendCommand::Add { id, address, flags, health, note } => {
            let mut backend = BackendSpec::new(&id.name, address);
            flags.apply(&mut backend)?;
            backend.health = health.fields.clone();
            let message = format!("backend {id} added");
            edit::edit(
                &context.client,
                context.output,
                edit::Options::new(note),
                &message,
                |spec| {
                    let group = group::find(spec, &id.group)?;
                    if group.backends.iter().any(|b| b.name == id.name) {
                        let hint = format!(
                            "change it with `holdfast backend set {} {}`",
                            id.group, id.name
                        );
                        return Err(already_exists(&format!("backend \"{id}\""), hint));
                    }
                    group.backends.push(backend.clone());
                    check_overrides(group, &id, &health)
                },
            )
            .await
        }
        BackendCommand::Set { id, unset, flags, health, note } => {
            unset.validate::<flags::Backend, flags::Health>()?;
            let message =
                match (flags.fields.get("weight"), flags.fields.len() + health.fields.len()) {
                    (_, 0) if unset.is_empty() => {
                        return Err(Failure::usage(
                            "no setting was given",
                            "for example, add --weight 50",
                        ));
                    }
                    (Some(KeyValue::Number(weight)), 1) => {
                        format!("backend {id} has weight {weight}")
                    }
                    _ => format!("backend {id} changed"),
                };
            edit::edit(
                &context.client,
                context.output,
                edit::Options::new(note),
                &message,
                |spec| {
                    let backend = find(spec, &id)?;
                    unset.apply::<flags::Backend>(backend);
                    flags.apply(backend)?;
                    for key in unset.keys::<flags::Health>() {
                        backend.health.remove(key.name);
                    }
                    backend.health.extend(health.fields.clone());
                    check_overrides(group::find(spec, &id.group)?, &id, &health)
                },
            )
            .await
        }
        BackendCommand::Drain { id, deadline, wait, timeout, note } => {
            let id = BackendId::from(id);
            require_if_discovered(context, &id).await?;
            if wait {
                return backend_drain::run(context, &id, deadline, timeout, note).await;
            }
            let ending =
                deadline.as_ref().map_or("", |_| ", and loses its sessions at the deadline");
            let message = format!(
                "backend {id} gets no new sessions{ending}; `holdfast session count --backend {id}` counts those left"
            );
            change(context, note, &message, |spec| drain(spec, &id, deadline)).await
        }
        BackendCommand::Undrain { id, note } => {
            let id = BackendId::from(id);
            let message = format!("backend {id} is no longer draining");
            change(context, note, &message, |spec| undrain(spec, &id)).await
        }
        BackendCommand::Remove { id, force, note } => {
            let message = format!("backend {id} removed");
            edit::edit(
                &context.client,
                context.output,
                edit::Options::forcible(note, force),
                &message,
                |spec| {
                    find(spec, &id)?;
                    group::find(spec, &id.group)?.backends.retain(|b| b.name != id.name);
                    Ok(())
                },
            )
            .await
        }
    }
}

/// Fails if one of the given overrides of a backend's health check has no effect.
fn check_overrides(
    group: &GroupSpec,
    id: &BackendId,
    given: &Flags<flags::Health>,
) -> Result<(), Failure> {
    let backend = group.backends.iter().find(|backend| backend.name == id.name);
    backend.map_or(Ok(()), |backend| given.check(&group.health_of(backend)))
}

impl std::fmt::Display for BackendId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.group, self.name)
    }
}

fn find<'s>(spec: &'s mut ClusterSpec, id: &BackendId) -> Result<&'s mut BackendSpec, Failure> {
    let group = group::find(spec, &id.group)?;
    match group.backends.iter().position(|b| b.name == id.name) {
        Some(index) => Ok(&mut group.backends[index]),
        None => {
            let full_name = |b: &BackendSpec| format!("{}/{}", id.group, b.name);
            let all: Vec<String> = group.backends.iter().map(full_name).collect();
            Err(unknown_name("backend", &id.to_string(), all.iter().map(String::as_str)))
        }
    }
}

/// The source and the address of a discovered backend.
fn origin(id: &BackendId) -> Option<(SourceId, SocketAddr)> {
    let (source, address) = id.name.split_once('@')?;
    Some((
        SourceId { group: id.group.clone(), name: source.to_owned() },
        parse_endpoint(address).ok()?,
    ))
}

/// Fails for a discovered backend that does not exist. The configuration would accept any address.
async fn require_if_discovered(context: &Context, id: &BackendId) -> Result<(), Failure> {
    if origin(id).is_none() {
        return Ok(());
    }
    let status = context.client.get::<Status>("/v1/status").await?.value;
    let backends = status.cluster.ok_or_else(|| node::no_cluster(&status.director))?.backends;
    let all: Vec<String> = backends.iter().map(|b| format!("{}/{}", b.group, b.name)).collect();
    match all.contains(&id.to_string()) {
        true => Ok(()),
        false => Err(unknown_name("backend", &id.to_string(), all.iter().map(String::as_str))),
    }
}

/// Drains a backend. Without a new deadline, that of a running drain remains.
pub(super) fn drain(
    spec: &mut ClusterSpec,
    id: &BackendId,
    deadline_ms: Option<u32>,
) -> Result<(), Failure> {
    if let Some((source, address)) = origin(id) {
        let source = discovery::find(spec, &source)?;
        source.drain(address, deadline_ms.or(source.drain_of(address).flatten()));
    } else {
        let backend = find(spec, id)?;
        (backend.draining, backend.drain_deadline_ms) =
            (true, deadline_ms.or(backend.drain_deadline_ms));
    }
    Ok(())
}

fn undrain(spec: &mut ClusterSpec, id: &BackendId) -> Result<(), Failure> {
    if let Some((source, address)) = origin(id) {
        let source = discovery::find(spec, &source)?;
        if source.draining {
            return Err(Failure::precondition(
                format!("the whole source of backend {id} is draining"),
                format!("run `holdfast discovery set {} {} --unset drain`", id.group, source.name),
            ));
        }
        source.undrain(address);
    } else {
        let backend = find(spec, id)?;
        (backend.draining, backend.drain_deadline_ms) = (false, None);
    }
    Ok(())
}

async fn change(
    context: &Context,
    note: Note,
    message: &str,
    change: impl Fn(&mut ClusterSpec) -> Result<(), Failure>,
) -> Result<(), Failure> {
    edit::edit(&context.client, context.output, edit::Options::new(note), message, change).await
}

async fn list(context: &Context, group: Option<&str>) -> Result<(), Failure> {
    let response = context.client.get::<Status>("/v1/status").await?;
    let Some(cluster) = response.value.cluster else {
        return Err(node::no_cluster(&response.value.director));
    };
    let is_selected = |name: &str| group.is_none_or(|group| group == name);
    let raw = response.json["cluster"]["backends"].as_array().cloned().unwrap_or_default();
    let in_selected_group = |b: &Value| b["group"].as_str().is_some_and(is_selected);
    let json = json!({ "backends": raw.into_iter().filter(in_selected_group).collect::<Vec<_>>() });
    context.output.result(&json, || {
        status::backends(cluster.backends.iter().filter(|b| is_selected(&b.group)))
    })
}
