//! Implements `holdfast backend`, which lists, adds, changes, drains and removes backends.

use std::net::SocketAddr;

use holdfast_schema::admin::{BackendAdjustment, Status};
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, Setting, parse_endpoint};
use serde_json::{Value, json};

use super::discovery::SourceId;
use super::listener::already_exists;
use super::{Context, backend_drain, discovery, group, node, status, unknown_name};
use crate::args::{BackendCommand, BackendId, Note};
use crate::edit::{Committed, Editor, Item, Options};
use crate::failure::Failure;
use crate::flags::{self, Flags};

pub async fn run(context: &Context, command: BackendCommand) -> Result<(), Failure> {
    let editor = |options| Editor::new(&context.client, context.output, options);
    match command {
        BackendCommand::List { group } => list(context, group.as_deref()).await,
        BackendCommand::Add { id, address, flags, health, note } => {
            let mut backend = BackendSpec::new(&id.name, address);
            flags.apply(&mut backend)?;
            backend.health = health.fields.clone();
            let message = format!("backend {id} added");
            editor(Options::new(note))
                .edit(item(&id, &health), &message, |spec| {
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
                })
                .await
        }
        BackendCommand::Set { id, unset, flags, health, note } => {
            unset.validate::<flags::Backend, flags::Health>()?;
            let change = |spec: &mut ClusterSpec| {
                let backend = find(spec, &id)?;
                unset.apply::<flags::Backend>(backend);
                flags.apply(backend)?;
                for key in unset.keys::<flags::Health>() {
                    backend.health.remove(key.name);
                }
                backend.health.extend(health.fields.clone());
                check_overrides(group::find(spec, &id.group)?, &id, &health)
            };
            let (editor, given) =
                (editor(Options::new(note)), flags.fields.len() + health.fields.len());
            let weight =
                flags.fields.get("weight").filter(|_| given == 1).and_then(u16::from_value);
            let message = match weight {
                Some(weight) => format!("backend {id} has weight {weight}"),
                None => format!("backend {id} changed"),
            };
            if !unset.is_empty() || given > 0 && weight.is_none() {
                return editor.edit(item(&id, &health), &message, change).await;
            }
            if given == 0 {
                return Err(Failure::usage("no setting was given", "for example, add --weight 50"));
            }
            let adjustment = BackendAdjustment { weight, ..Default::default() };
            editor.adjust(&id, adjustment, change).await?.print(context.output, &message)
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
            start_drain(context, &id, deadline, note).await?.print(context.output, &message)
        }
        BackendCommand::Undrain { id, note } => {
            let id = BackendId::from(id);
            let message = format!("backend {id} is no longer draining");
            let adjustment = BackendAdjustment { draining: Some(false), ..Default::default() };
            let editor = editor(Options::new(note));
            let undrained = editor.adjust(&id, adjustment, |spec| undrain(spec, &id)).await?;
            undrained.print(context.output, &message)
        }
        BackendCommand::Remove { id, force, note } => {
            let message = format!("backend {id} removed");
            editor(Options::forcible(note, force))
                .edit(Item::Backend { id: &id, needs_group: false }, &message, |spec| {
                    find(spec, &id)?;
                    group::find(spec, &id.group)?.backends.retain(|b| b.name != id.name);
                    Ok(())
                })
                .await
        }
    }
}

/// The item for a change of a backend. Overrides of the health check are checked against the group's check.
fn item<'a>(id: &'a BackendId, health: &Flags<flags::Health>) -> Item<'a> {
    Item::Backend { id, needs_group: !health.fields.is_empty() }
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
pub(super) async fn start_drain(
    context: &Context,
    id: &BackendId,
    drain_deadline_ms: Option<u32>,
    note: Note,
) -> Result<Committed, Failure> {
    let adjustment = BackendAdjustment { weight: None, draining: Some(true), drain_deadline_ms };
    let editor = Editor::new(&context.client, context.output, Options::new(note));
    editor.adjust(id, adjustment, |spec| drain(spec, id, drain_deadline_ms)).await
}

fn drain(spec: &mut ClusterSpec, id: &BackendId, deadline_ms: Option<u32>) -> Result<(), Failure> {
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
