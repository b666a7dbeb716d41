//! Implements `holdfast backend`, which lists, adds, changes, drains and removes backends.

use holdfast_schema::admin::Status;
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, Value as KeyValue};
use serde_json::{Value, json};

use super::listener::already_exists;
use super::{Context, backend_drain, group, node, status, unknown_name};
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
        BackendCommand::Drain { id, wait: true, timeout, note } => {
            backend_drain::run(context, &id, timeout, note).await
        }
        BackendCommand::Drain { id, note, .. } => {
            let message = format!(
                "backend {id} gets no new sessions; `holdfast session count --backend {id}` counts those left"
            );
            change(context, &id, note, &message, |b| b.draining = true).await
        }
        BackendCommand::Undrain { id, note } => {
            let message = format!("backend {id} gets new sessions again");
            change(context, &id, note, &message, |b| b.draining = false).await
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

pub(super) fn find<'s>(
    spec: &'s mut ClusterSpec,
    id: &BackendId,
) -> Result<&'s mut BackendSpec, Failure> {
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

async fn change(
    context: &Context,
    id: &BackendId,
    note: Note,
    message: &str,
    change: impl Fn(&mut BackendSpec),
) -> Result<(), Failure> {
    edit::edit(&context.client, context.output, edit::Options::new(note), message, |spec| {
        change(find(spec, id)?);
        Ok(())
    })
    .await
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
