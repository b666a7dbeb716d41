//! Implements `holdfast listener`, which lists, adds, changes and removes listeners.

use clap::Subcommand;
use holdfast_schema::config::{ClusterSpec, ListenerSpec, ReplicateAfter, format_millis};
use holdfast_schema::flow::Protocol;
use serde_json::json;

use super::editing::{Editor, Note};
use super::{Context, unknown_name};
use crate::failure::Failure;
use crate::flags::{self, ChangedListener, Flags, Unset};
use crate::operations::edit::{self, Item};
use crate::table::Table;
use crate::values;

/// Listeners.
#[derive(Subcommand, Debug)]
pub enum ListenerCommand {
    /// List the listeners
    List,
    /// Add a listener
    Add {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::NewListener>,
        #[command(flatten)]
        note: Note,
    },
    /// Change a listener; settings that you omit keep their values
    Set {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::ChangedListener>,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        note: Note,
    },
    /// Remove a listener; refused while it has sessions, unless forced
    Remove {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        note: Note,
    },
}

pub async fn run(context: &Context, command: ListenerCommand) -> Result<(), Failure> {
    let editor = |options| Editor::new(context, options);
    match command {
        ListenerCommand::List => list(context).await,
        ListenerCommand::Add { name, flags, note } => {
            let mut listener = ListenerSpec { name: name.clone(), ..Default::default() };
            flags.apply(&mut listener)?;
            editor(note.options())
                .edit(Item::Listener(&name), &format!("listener {name} added"), |spec| {
                    if spec.listeners.iter().any(|l| l.name == name) {
                        let hint = format!("change it with `holdfast listener set {name}`");
                        return Err(already_exists(&format!("listener \"{name}\""), hint));
                    }
                    spec.listeners.push(listener.clone());
                    Ok(())
                })
                .await
        }
        ListenerCommand::Set { name, flags, unset, note } => {
            unset.validate::<ChangedListener, ChangedListener>()?;
            let message = format!("listener {name} changed");
            editor(note.options())
                .edit(Item::Listener(&name), &message, |spec| {
                    let listener = find(spec, &name)?;
                    // Apply the options twice. `--unset` restores a key's default, which may depend on a key that the
                    // flags then change. The second pass computes that default from the new value.
                    (0..2).try_for_each(|_| {
                        unset.apply::<ChangedListener>(listener);
                        flags.apply(listener)
                    })
                })
                .await
        }
        ListenerCommand::Remove { name, note } => {
            let message = format!("listener {name} removed");
            editor(note.options())
                .edit(Item::Listener(&name), &message, |spec| {
                    find(spec, &name)?;
                    spec.listeners.retain(|l| l.name != name);
                    Ok(())
                })
                .await
        }
    }
}

/// The error for a name that is already in use.
pub fn already_exists(item: &str, hint: impl Into<String>) -> Failure {
    Failure::error(format!("{item} already exists"), hint)
}

fn find<'s>(spec: &'s mut ClusterSpec, name: &str) -> Result<&'s mut ListenerSpec, Failure> {
    match spec.listeners.iter().position(|l| l.name == name) {
        Some(index) => Ok(&mut spec.listeners[index]),
        None => Err(unknown_name("listener", name, spec.listeners.iter().map(|l| l.name.as_str()))),
    }
}

/// Describes where a listener sends its traffic, such as `web + 2 rules`.
fn targets(listener: &ListenerSpec) -> String {
    let http = &listener.options.http;
    let unmatched = match http.redirect {
        Some(_) => Some("(redirect)"),
        None => listener.default_group(),
    };
    let rules = match http.rules.len() {
        0 => None,
        1 => Some("1 rule".to_owned()),
        count => Some(format!("{count} rules")),
    };
    unmatched.map(str::to_owned).into_iter().chain(rules).collect::<Vec<_>>().join(" + ")
}

async fn list(context: &Context) -> Result<(), Failure> {
    let mut response = edit::current(&context.client).await?;
    super::owner::add_services(context, &mut response.value.spec).await?;
    let raw = &response.json;
    let json = json!({ "revision": raw["revision"], "listeners": raw["spec"]["listeners"] });
    context.output.result(&json, || {
        let mut table = Table::new(&[
            "LISTENER",
            "PROTOCOL",
            "VIP",
            "GROUP",
            "MODE",
            "REPLICATE AFTER",
            "IDLE TIMEOUT",
            "UNKNOWN",
            "SCHEDULER",
            "PERSISTENCE",
        ]);
        for l in &response.value.spec.listeners {
            let unknown = match l.transport() {
                Protocol::Tcp => l.unknown_session.word().to_owned(),
                Protocol::Udp => l.new_udp.word().to_owned(),
            };
            table.row([
                l.name.clone(),
                l.protocol.to_string(),
                l.front(),
                targets(l),
                if l.protocol.is_proxied() { "proxy" } else { l.mode.word() }.to_owned(),
                match l.replicate_after {
                    ReplicateAfter::Millis(millis) => format_millis(millis),
                    ReplicateAfter::Never => "never".to_owned(),
                },
                format_millis(l.idle_timeout_ms),
                unknown,
                l.options.scheduler.word().to_owned(),
                match l.options.http.cookie {
                    Some(_) => format!("cookie {}", l.options.http.cookie_name()),
                    None => l.options.persistence_ms.map_or("-".to_owned(), format_millis),
                },
            ]);
        }
        table.print()
    })
}
