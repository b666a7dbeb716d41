//! Implements `holdfast listener`, which lists, adds, changes and removes listeners.

use clap::Subcommand;
use holdfast_admin::Status;
use holdfast_schema::cluster::name_list;
use holdfast_schema::config::{
    ClusterSpec, Keys, ListenerSpec, ReplicateAfter, RuleSpec, format_millis,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use serde_json::json;

use super::editing::{Editor, Note};
use super::node::no_cluster;
use super::repeatable::must_add;
use super::{Context, unknown_name};
use crate::failure::Failure;
use crate::flags::{self, ChangedListener, Flags, Unset};
use crate::operations::edit::{self, Item};
use crate::operations::site::offer_pool;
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
        /// Unused addresses from which the directors reach the backends, at least one for each director; only for the first listener
        #[arg(long, value_name = "PREFIXES", value_delimiter = ',')]
        lip_pool: Vec<Prefix>,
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
        ListenerCommand::Add { name, flags, lip_pool, note } => {
            let mut listener = ListenerSpec { name: name.clone(), ..Default::default() };
            flags.apply(&mut listener)?;
            let add = |spec: &mut ClusterSpec| {
                let existing = spec.listeners.iter().find(|l| l.name == name);
                let item = format!("listener \"{name}\"");
                if must_add(existing, &listener, &item, &format!("listener set {name}"))? {
                    spec.listeners.push(listener.clone());
                }
                Ok(())
            };
            let message = format!("listener {name} added");
            if lip_pool.is_empty() {
                return editor(note.options()).edit(Item::Listener(&name), &message, add).await;
            }
            let status: Status = context.client.get_parsed("/v1/status").await?;
            let directors = status.cluster.ok_or_else(|| no_cluster(&status.director))?.nodes.len();
            let change = |spec: &mut ClusterSpec| {
                offer_pool(spec, &lip_pool, directors).and_then(|()| add(spec))
            };
            editor(note.options()).edit_whole(change).await?.print(context.output, &message)
        }
        ListenerCommand::Set { name, flags, unset, note } => {
            unset.validate::<ChangedListener, ChangedListener>()?;
            let message = format!("listener {name} changed");
            let options = note.options();
            let guards_rules = flags.fields.contains_key("rule") && options.force.is_none();
            editor(options)
                .edit(Item::Listener(&name), &message, |spec| {
                    let listener = find(spec, &name)?;
                    let rules = listener.options.http.rules.clone();
                    // Apply the options twice. `--unset` restores a key's default, which may depend on a key that the
                    // flags then change. The second pass computes that default from the new value.
                    (0..2).try_for_each(|_| {
                        unset.apply::<ChangedListener>(listener);
                        flags.apply(listener)
                    })?;
                    if guards_rules {
                        require_rules_kept(
                            &rules,
                            &listener.options.http.rules,
                            &format!("listener {name}"),
                        )?;
                    }
                    Ok(())
                })
                .await
        }
        ListenerCommand::Remove { name, note } => {
            let message = format!("listener {name} removed");
            editor(note.options())
                .remove(Item::Listener(&name), &message, |spec| {
                    find(spec, &name)?;
                    spec.listeners.retain(|l| l.name != name);
                    Ok(())
                })
                .await
        }
    }
}

/// Fails if one of the `old` rules has no successor in `new`, which is a rule with its name or its conditions.
/// `--rule` is easily mistaken for adding a rule, and a lost rule may have protected a path or served another site.
pub fn require_rules_kept(old: &[RuleSpec], new: &[RuleSpec], item: &str) -> Result<(), Failure> {
    const CONDITIONS: [&str; 10] = [
        "host",
        "path",
        "path-prefix",
        "path-start",
        "path-regex",
        "method",
        "header",
        "cookie",
        "query",
        "client",
    ];
    let has_successor = |old: &RuleSpec| {
        new.iter().any(|new| {
            old.name.is_some() && old.name == new.name
                || CONDITIONS.iter().all(|key| old.same(new, key))
        })
    };
    let lost = old.iter().enumerate().filter(|(_, rule)| !has_successor(rule));
    let lost = Vec::from_iter(lost.map(|(index, rule)| rule.label(index)));
    if lost.is_empty() {
        return Ok(());
    }
    let lost = name_list(lost.iter().map(String::as_str));
    Err(Failure::precondition(
        format!("--rule replaces all rules, so {item} would lose rule {lost}"),
        "nothing was changed; also pass the rules to keep, use `holdfast apply`, or repeat with --force REASON",
    ))
}

fn find<'s>(spec: &'s mut ClusterSpec, name: &str) -> Result<&'s mut ListenerSpec, Failure> {
    match spec.listeners.iter().position(|l| l.name == name) {
        Some(index) => Ok(&mut spec.listeners[index]),
        None => Err(unknown_name("listener", name, spec.listeners.iter().map(|l| l.name.as_str()))),
    }
}

/// Describes where a listener sends its traffic, such as `web + 2 rules`.
fn targets(listener: &ListenerSpec, sites: usize) -> String {
    let http = &listener.options.http;
    let unmatched = match http.redirect {
        Some(_) => Some("(redirect)"),
        None => listener.default_group(),
    };
    let counts = [(http.rules.len(), "rule"), (sites, "site")].into_iter().filter(|(n, _)| *n > 0);
    let counts = counts.map(|(n, noun)| format!("{n} {noun}{}", if n == 1 { "" } else { "s" }));
    unmatched.map(str::to_owned).into_iter().chain(counts).collect::<Vec<_>>().join(" + ")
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
        let sites = response.value.spec.site_listeners();
        for l in &response.value.spec.listeners {
            let unknown = match l.transport() {
                Protocol::Tcp => l.unknown_session.word().to_owned(),
                Protocol::Udp => l.new_udp.word().to_owned(),
            };
            table.row([
                l.name.clone(),
                l.protocol.to_string(),
                l.front(),
                targets(l, sites.of(&l.name).len()),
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
