//! Implements `holdfast backend`, which lists, adds, changes, drains and removes backends.

use std::net::SocketAddr;

use clap::{Args, Subcommand};
use holdfast_admin::{BackendAdjustment, BackendStatusList, Status};
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, Setting, parse_endpoint};
use serde_json::{Value, json};

use super::discovery::SourceId;
use super::editing::{Editor, Note};
use super::progress::Progress;
use super::repeatable::must_add;
use super::{Context, backend_drain, discovery, group, node, status, team, unknown_name};
use crate::client::Response;
use crate::failure::Failure;
use crate::flags::{self, Flags, Unset};
use crate::operations::edit::{BackendId, Committed, Item};
use crate::operations::{readiness, servers};
use crate::values;

/// Backends.
#[derive(Subcommand, Debug)]
pub enum BackendCommand {
    /// List the backends and their health
    List {
        /// List only the backends of this group
        #[arg(value_parser = values::running_name)]
        group: Option<String>,
    },
    /// Add a backend to a group
    Add {
        #[command(flatten)]
        id: BackendId,
        /// The backend's address, with or without a port; a host name becomes a source of the type dns
        #[arg(value_parser = target)]
        address: Target,
        #[command(flatten)]
        flags: Flags<flags::Backend>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Overrides of the group's health check")]
        health: Flags<flags::Health>,
    },
    /// Change a backend; settings that you omit keep their values
    Set {
        #[command(flatten)]
        id: BackendId,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        flags: Flags<flags::Backend>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Overrides of the group's health check")]
        health: Flags<flags::Health>,
    },
    /// Stop sending new sessions to a backend; existing sessions continue
    Drain {
        #[command(flatten)]
        id: DrainedBackend,
        /// After this time, reset the backend's TCP connections and move its UDP flows
        #[arg(long, value_name = "DURATION", value_parser = values::drain_deadline)]
        deadline: Option<u32>,
        /// Show progress, and exit when the backend has no open session; interrupting does not stop the drain
        #[arg(long)]
        wait: bool,
        /// How long to wait; the drain continues after a timeout
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = values::time, requires = "wait")]
        timeout: u32,
        #[command(flatten)]
        note: Note,
    },
    /// Resume sending new sessions to a drained backend, once it has passed new health checks
    Undrain {
        #[command(flatten)]
        id: DrainedBackend,
        #[arg(long = "wait", hide = true)]
        _wait: bool,
        /// How long to wait for a successful health check; the backend stays drained after a timeout
        #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = values::time)]
        timeout: u32,
        #[command(flatten)]
        note: Note,
    },
    /// Remove a backend; refused while it has sessions, unless forced
    Remove {
        #[command(flatten)]
        id: BackendId,
        #[command(flatten)]
        note: Note,
    },
}

#[derive(Clone, Debug)]
pub enum Target {
    Address(SocketAddr),
    /// A host name, with or without a port.
    Host(String),
}

fn target(text: &str) -> Result<Target, String> {
    let host = || servers::is_host(text).then(|| Target::Host(text.to_owned()));
    values::endpoint(text).map(Target::Address).or_else(|hint| host().ok_or(hint))
}

#[derive(Args, Debug)]
pub struct DrainedBackend {
    /// The backend's group
    #[arg(value_parser = values::backend_group)]
    pub group: String,
    /// The backend's name; SOURCE@ADDRESS for a discovered backend
    #[arg(value_parser = values::any_backend)]
    pub name: String,
}

impl From<DrainedBackend> for BackendId {
    fn from(DrainedBackend { group, name }: DrainedBackend) -> BackendId {
        BackendId { group, name }
    }
}

pub async fn run(context: &Context, command: BackendCommand) -> Result<(), Failure> {
    let editor = |options| Editor::new(context, options);
    match command {
        BackendCommand::List { group } => list(context, group.as_deref()).await,
        BackendCommand::Add { id, address: Target::Host(host), flags, health, note } => {
            if !flags.fields.is_empty() || !health.fields.is_empty() {
                let hint =
                    format!("use `holdfast discovery add {} {} --type dns`", id.group, id.name);
                return Err(Failure::usage("a host name takes no options here", hint));
            }
            let row = format!("name,address\n{},{host}", id.name);
            editor(note.options())
                .edit(Item::Group(&id.group), &format!("discovery source {id} added"), |spec| {
                    let group = group::find(spec, &id.group)?;
                    let mut extended = group.clone();
                    extended.discovery.retain(|source| source.name != id.name);
                    servers::add(&mut extended, &row, None)
                        .map_err(|cause| Failure::usage(cause, ""))?;
                    match extended.discovery.last() {
                        Some(source) if group.discovery.iter().any(|old| old.name == id.name) => {
                            discovery::add(group, source)?;
                        }
                        _ => *group = extended,
                    }
                    Ok(())
                })
                .await
        }
        BackendCommand::Add { id, address: Target::Address(address), flags, health, note } => {
            let mut backend = BackendSpec::new(&id.name, address);
            flags.apply(&mut backend)?;
            backend.health = health.fields.clone();
            let message = format!("backend {id} added");
            editor(note.options())
                .edit(item(&id, &health), &message, |spec| {
                    let group = group::find(spec, &id.group)?;
                    add(group, &id, &backend)?;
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
                (editor(note.options()), flags.fields.len() + health.fields.len());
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
        BackendCommand::Undrain { id, timeout, note, .. } => {
            let id = BackendId::from(id);
            let options = note.options();
            if options.force.is_none() {
                let mut progress = Progress::new(context.output);
                readiness::wait(&context.client, &id, timeout, |state| {
                    progress.show(&format!("{id}: waiting: {state}"), state.to_owned())
                })
                .await?;
            }
            let message = format!("backend {id} is no longer draining");
            let adjustment = BackendAdjustment { draining: Some(false), ..Default::default() };
            let editor = editor(options);
            let undrained = editor.adjust(&id, adjustment, |spec| undrain(spec, &id)).await?;
            undrained.print(context.output, &message)
        }
        BackendCommand::Remove { id, note } => {
            let message = format!("backend {id} removed");
            editor(note.options())
                .remove(Item::Backend { id: &id, needs_group: false }, &message, |spec| {
                    require_no_source(group::find(spec, &id.group)?, &id)?;
                    find(spec, &id)?;
                    group::find(spec, &id.group)?.backends.retain(|b| b.name != id.name);
                    Ok(())
                })
                .await
        }
    }
}

/// Adds a backend, unless the group has it.
fn add(group: &mut GroupSpec, id: &BackendId, backend: &BackendSpec) -> Result<(), Failure> {
    // A drain is not a setting.
    let mut wanted =
        GroupSpec { backends: vec![backend.clone()].into(), ..GroupSpec::new(&id.group) };
    group.keep_drains(&mut wanted, &Default::default());
    let existing = group.backends.iter().find(|old| old.name == id.name);
    let command = format!("backend set {} {}", id.group, id.name);
    if must_add(existing, &wanted.backends[0], &format!("backend \"{id}\""), &command)? {
        group.backends.push(backend.clone());
    }
    Ok(())
}

/// Fails if `id` names only a discovery source. `backend add` creates a source for a host name, so a removal must not
/// report that name as absent.
fn require_no_source(group: &GroupSpec, id: &BackendId) -> Result<(), Failure> {
    let is_source = group.discovery.iter().any(|source| source.name == id.name);
    if !is_source || group.backends.iter().any(|backend| backend.name == id.name) {
        return Ok(());
    }
    let hint = format!("run `holdfast discovery remove {} {}`", id.group, id.name);
    Err(Failure::error(format!("\"{id}\" is a discovery source"), hint))
}

/// The item to fetch for a change of a backend. It includes the group if the command overrides the health check,
/// because overrides are validated against the group's check.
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

/// Fails if `id` names a discovered backend that does not exist. The check is needed because the configuration accepts
/// any address for a discovered backend.
async fn require_if_discovered(context: &Context, id: &BackendId) -> Result<(), Failure> {
    if origin(id).is_none() {
        return Ok(());
    }
    let status = context.client.get::<Status>("/v1/status").await?.value;
    let backends = status.cluster.ok_or_else(|| node::no_cluster(&status.director))?.backends;
    let all: Vec<String> = backends.iter().map(|b| format!("{}/{}", b.group, b.name)).collect();
    if all.contains(&id.to_string()) {
        Ok(())
    } else {
        Err(unknown_name("backend", &id.to_string(), all.iter().map(String::as_str)))
    }
}

/// Drains a backend. If no deadline is given, a drain that is already running keeps its deadline.
pub(super) async fn start_drain(
    context: &Context,
    id: &BackendId,
    drain_deadline_ms: Option<u32>,
    note: Note,
) -> Result<Committed, Failure> {
    let adjustment = BackendAdjustment { weight: None, draining: Some(true), drain_deadline_ms };
    let editor = Editor::new(context, note.options());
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

async fn of_cluster(context: &Context) -> Result<Response<BackendStatusList>, Failure> {
    let Response { mut json, value } = context.client.get::<Status>("/v1/status").await?;
    let cluster = value.cluster.ok_or_else(|| node::no_cluster(&value.director))?;
    Ok(Response {
        json: json["cluster"].take(),
        value: BackendStatusList { backends: cluster.backends },
    })
}

async fn list(context: &Context, group: Option<&str>) -> Result<(), Failure> {
    let Response { json, value } = match team::owner(context).await? {
        Some(owner) => context.client.get(&format!("/v1/owners/{owner}/backends")).await?,
        None => of_cluster(context).await?,
    };
    let is_selected = |name: &str| group.is_none_or(|group| group == name);
    let raw = json["backends"].as_array().cloned().unwrap_or_default();
    let in_selected_group = |b: &Value| b["group"].as_str().is_some_and(is_selected);
    let json = json!({ "backends": raw.into_iter().filter(in_selected_group).collect::<Vec<_>>() });
    context
        .output
        .result(&json, || status::backends(value.backends.iter().filter(|b| is_selected(&b.group))))
}
