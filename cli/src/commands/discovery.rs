//! Implements `holdfast discovery`, which lists, adds, changes and removes the sources from which groups discover
//! backends.

use clap::{Args, Subcommand};
use holdfast_admin::{SourceList, SourceStatus};
use holdfast_schema::config::{ClusterSpec, DiscoverySpec, GroupSpec, Settings};
use serde_json::{Value, json};

use super::editing::{Editor, Note};
use super::repeatable::must_add;
use super::{Context, group, unknown_name};
use crate::failure::Failure;
use crate::flags::{self, Flags, Unset};
use crate::operations::edit::{self, Item};
use crate::table::Table;
use crate::values;

/// Commands for discovery sources.
#[derive(Subcommand, Debug)]
pub enum DiscoveryCommand {
    /// List the sources, each with its state and its last error
    List {
        /// List only the sources of this group
        #[arg(value_parser = values::name)]
        group: Option<String>,
    },
    /// Add a source of backends to a group
    Add {
        #[command(flatten)]
        id: SourceId,
        #[command(flatten)]
        flags: Flags<flags::NewSource>,
        #[command(flatten)]
        note: Note,
    },
    /// Change a source; settings that you omit keep their values
    Set {
        #[command(flatten)]
        id: SourceId,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        flags: Flags<flags::ChangedSource>,
        #[command(flatten)]
        note: Note,
    },
    /// Remove a source and its backends; refused while they have sessions, unless forced
    Remove {
        #[command(flatten)]
        id: SourceId,
        #[command(flatten)]
        note: Note,
    },
}

#[derive(Args, Debug)]
pub struct SourceId {
    /// The source's group
    #[arg(value_parser = values::name)]
    pub(super) group: String,
    /// The source's name
    #[arg(value_parser = values::name)]
    pub(super) name: String,
}

impl std::fmt::Display for SourceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.group, self.name)
    }
}

pub async fn run(context: &Context, command: DiscoveryCommand) -> Result<(), Failure> {
    let editor = |options| Editor::new(context, options);
    match command {
        DiscoveryCommand::List { group } => list(context, group.as_deref()).await,
        DiscoveryCommand::Add { id, flags, note } => {
            let mut source = DiscoverySpec { name: id.name.clone(), ..Default::default() };
            flags.apply(&mut source)?;
            editor(note.options())
                .edit(Item::Group(&id.group), &format!("discovery source {id} added"), |spec| {
                    add(group::find(spec, &id.group)?, &source)
                })
                .await
        }
        DiscoveryCommand::Set { id, unset, flags, note } => {
            unset.validate::<flags::ChangedSource, flags::ChangedSource>()?;
            if flags.fields.is_empty() && unset.is_empty() {
                return Err(Failure::usage("no setting was given", "for example, add --weight 50"));
            }
            editor(note.options())
                .edit(Item::Group(&id.group), &format!("discovery source {id} changed"), |spec| {
                    let source = find(spec, &id)?;
                    unset.apply::<flags::ChangedSource>(source);
                    flags.apply(source)?;
                    // After a change of the type, the settings of the previous type no longer apply.
                    source.reset_ineffective(&|_| false);
                    Ok(())
                })
                .await
        }
        DiscoveryCommand::Remove { id, note } => {
            let message = format!("discovery source {id} removed");
            editor(note.options())
                .remove(Item::Group(&id.group), &message, |spec| {
                    find(spec, &id)?;
                    group::find(spec, &id.group)?.discovery.retain(|source| source.name != id.name);
                    Ok(())
                })
                .await
        }
    }
}

/// Adds a source, unless the group has it.
pub(super) fn add(group: &mut GroupSpec, source: &DiscoverySpec) -> Result<(), Failure> {
    // A drain is not a setting.
    let mut wanted = GroupSpec { discovery: vec![source.clone()], ..GroupSpec::new(&group.name) };
    group.keep_drains(&mut wanted, &Default::default());
    let existing = group.discovery.iter().find(|old| old.name == source.name);
    let item = format!("discovery source \"{}/{}\"", group.name, source.name);
    let command = format!("discovery set {} {}", group.name, source.name);
    if must_add(existing, &wanted.discovery[0], &item, &command)? {
        group.discovery.push(source.clone());
    }
    Ok(())
}

pub(super) fn find<'s>(
    spec: &'s mut ClusterSpec,
    id: &SourceId,
) -> Result<&'s mut DiscoverySpec, Failure> {
    let sources = &mut group::find(spec, &id.group)?.discovery;
    match sources.iter().position(|source| source.name == id.name) {
        Some(index) => Ok(&mut sources[index]),
        None => Err(unknown_name(
            "discovery source",
            &id.name,
            sources.iter().map(|source| source.name.as_str()),
        )),
    }
}

async fn list(context: &Context, group: Option<&str>) -> Result<(), Failure> {
    if let Some(group) = group {
        group::find(&mut edit::current(&context.client).await?.value.spec, group)?;
    }
    let response = context.client.get::<SourceList>("/v1/discovery").await?;
    let is_selected = |name: &str| group.is_none_or(|group| group == name);
    let raw = response.json["sources"].as_array().into_iter().flatten();
    let selected: Vec<&Value> =
        raw.filter(|source| source["group"].as_str().is_some_and(is_selected)).collect();
    context.output.result(&json!({ "sources": selected }), || {
        text(response.value.sources.iter().filter(|source| is_selected(&source.group)))
    })
}

/// Formats a table of the sources, followed by their errors and left-out results.
fn text<'s>(sources: impl Iterator<Item = &'s SourceStatus>) -> String {
    let mut table =
        Table::new(&["SOURCE", "TYPE", "TARGET", "STATE", ">BACKENDS", ">VANISHED", ">LEFT OUT"]);
    let mut notes = String::new();
    for source in sources {
        let name = format!("{}/{}", source.group, source.name);
        notes.extend(source.error.iter().map(|error| format!("\n{name}: {error}")));
        notes.extend(
            source.left_out_reasons.iter().map(|reason| format!("\n{name}: left out: {reason}")),
        );
        let unexplained = (source.left_out as usize).saturating_sub(source.left_out_reasons.len());
        notes.extend((unexplained > 0).then(|| format!("\n{name}: left out: {unexplained} more")));
        table.row([
            name,
            source.kind.word().to_owned(),
            source.target.escape_debug().to_string(),
            source.state.clone(),
            source.backends.to_string(),
            source.vanished.to_string(),
            source.left_out.to_string(),
        ]);
    }
    table.print() + &notes
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::DiscoveryType;

    use super::*;

    #[test]
    fn list_shows_errors_below_the_table() {
        let source = SourceStatus {
            group: "web".into(),
            name: "app".into(),
            kind: DiscoveryType::Etcd,
            target: "/a\n".into(),
            state: "failing".into(),
            backends: 2,
            vanished: 1,
            left_out: 7,
            left_out_reasons: vec!["127.0.0.1 is not usable".into()],
            error: Some("timeout".into()),
        };
        let expected = "SOURCE   TYPE  TARGET  STATE    BACKENDS  VANISHED  LEFT OUT\n\
                        web/app  etcd  /a\\n    failing         2         1         7\n\n\
                        web/app: timeout\nweb/app: left out: 127.0.0.1 is not usable\n\
                        web/app: left out: 6 more";
        assert_eq!(text([&source].into_iter()), expected);
    }
}
