//! Implements `holdfast group`, which lists, adds, changes and removes groups of backends.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use holdfast_schema::config::{ClusterSpec, GroupSpec, Settings};
use serde_json::json;

use super::editing::{Editor, Note};
use super::repeatable::must_add;
use super::{Context, unknown_name};
use crate::diff::health as health_text;
use crate::failure::Failure;
use crate::flags::{self, Flags, Unset};
use crate::operations::edit::{self, Item};
use crate::table::Table;
use crate::values;

/// Server groups.
#[derive(Subcommand, Debug)]
pub enum GroupCommand {
    /// List the groups
    List,
    /// Add an empty group; add backends to it with `holdfast backend add`
    Add {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::Group>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Health check")]
        health: Flags<flags::Health>,
    },
    /// Change a group or its health check; settings that you omit keep their values
    Set {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        flags: Flags<flags::Group>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Health check")]
        health: Flags<flags::Health>,
    },
    /// Remove a group and its backends; refused while they have sessions, unless forced
    Remove {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        note: Note,
    },
}

pub async fn run(context: &Context, command: GroupCommand) -> Result<(), Failure> {
    let editor = |options| Editor::new(context, options);
    match command {
        GroupCommand::List => list(context).await,
        GroupCommand::Add { name, flags, health, note } => {
            let mut group = GroupSpec::new(&name);
            set(&mut group, &flags, &health)?;
            editor(note.options())
                .edit(Item::Group(&name), &format!("group {name} added"), |spec| {
                    // Other commands add the backends and the sources, so they do not count as settings.
                    let existing =
                        spec.groups.iter().find(|g| g.name == name).map(|old| GroupSpec {
                            backends: Default::default(),
                            discovery: Default::default(),
                            ..old.clone()
                        });
                    let item = format!("group \"{name}\"");
                    if must_add(existing.as_ref(), &group, &item, &format!("group set {name}"))? {
                        spec.groups.push(group.clone());
                    }
                    Ok(())
                })
                .await
        }
        GroupCommand::Set { name, unset, flags, health, note } => {
            unset.validate::<flags::Group, flags::Health>()?;
            editor(note.options())
                .edit(Item::Group(&name), &format!("group {name} changed"), |spec| {
                    let group = find(spec, &name)?;
                    unset.apply::<flags::Group>(group);
                    unset.apply::<flags::Health>(&mut group.health);
                    set(group, &flags, &health)
                })
                .await
        }
        GroupCommand::Remove { name, note } => {
            let message = format!("group {name} removed");
            editor(note.options())
                .remove(Item::Group(&name), &message, |spec| {
                    find(spec, &name)?;
                    edit::require_unused(spec, &name)?;
                    spec.groups.retain(|g| g.name != name);
                    Ok(())
                })
                .await
        }
    }
}

/// Finds the group with this name.
pub fn find<'s>(spec: &'s mut ClusterSpec, name: &str) -> Result<&'s mut GroupSpec, Failure> {
    match spec.groups.iter().position(|g| g.name == name) {
        Some(index) => Ok(&mut spec.groups[index]),
        None => Err(unknown_name("group", name, spec.groups.iter().map(|g| g.name.as_str()))),
    }
}

fn set(
    group: &mut GroupSpec,
    flags: &Flags<flags::Group>,
    health: &Flags<flags::Health>,
) -> Result<(), Failure> {
    flags.apply(group)?;
    health.apply(&mut group.health)?;
    // After a change of the check's type, the settings of the previous type no longer apply.
    group.health.reset_ineffective(&|_| false);
    Ok(())
}

async fn list(context: &Context) -> Result<(), Failure> {
    let mut response = edit::current(&context.client).await?;
    super::owner::add_services(context, &mut response.value.spec).await?;
    let raw = &response.json;
    let json = json!({ "revision": raw["revision"], "groups": raw["spec"]["groups"] });
    context.output.result(&json, || {
        let spec = &response.value.spec;
        let mut table = Table::new(&["GROUP", ">BACKENDS", "HEALTH CHECK", "LISTENERS"]);
        let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (group, listener) in spec.group_uses() {
            users.entry(group).or_default().insert(&listener.name);
        }
        for group in &spec.groups {
            let users = Vec::from_iter(users.remove(group.name.as_str()).unwrap_or_default());
            table.row([
                group.name.clone(),
                group.backends.len().to_string()
                    + if group.discovery.is_empty() { "" } else { " + discovered" },
                health_text(&group.health),
                users.join(" "),
            ]);
        }
        table.print()
    })
}
