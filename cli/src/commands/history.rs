//! Implements the commands of `holdfast config` that use the configuration's history.

use std::io::IsTerminal;
use std::path::PathBuf;

use clap::Args;
use holdfast_admin::{
    ChangeResponse, ConfigDocument, ConfirmRequest, EditResponse, RevisionList, RollbackRequest,
};
use holdfast_common::text::printable;
use holdfast_schema::cluster::Cause;
use hyper::Method;
use serde_json::json;

use super::editing::{Note, show_forecast};
use super::{Context, apply, team};
use crate::client::Response;
use crate::describe::history::{message_text, notes_text, time_text, user_text};
use crate::describe::progress::pending_text;
use crate::diff;
use crate::failure::Failure;
use crate::operations::coverage;
use crate::operations::drift;
use crate::operations::edit;
use crate::table::Table;
use crate::values;

#[derive(Args, Debug)]
pub struct DiffArgs {
    /// A cluster file (`-` is standard input), or the revision to compare from
    #[arg(value_name = "FILE|REVISION", required_unless_present = "file")]
    path: Option<PathBuf>,
    /// The revision to compare with [default: the current revision]
    #[arg(value_name = "REVISION")]
    to: Option<u64>,
    /// The cluster file; an alternative to the positional argument
    #[arg(short = 'f', long = "file", value_name = "FILE", conflicts_with = "path")]
    file: Option<PathBuf>,
    /// Exit with 8 if there is a difference
    #[arg(long)]
    exit_code: bool,
    /// With an owner's token, the service that the file describes [default: main]
    #[arg(long, value_name = "NAME", value_parser = values::name)]
    service: Option<String>,
    #[arg(long = "keep-drains", hide = true)]
    _keep_drains: bool,
}

#[derive(Args, Debug)]
pub struct RollbackArgs {
    /// The revision to restore [default: the one before the current revision]
    revision: Option<u64>,
    /// Show the changes and whether the cluster would accept them, without applying them
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    note: Note,
}

async fn fetch(context: &Context, revision: u64) -> Result<Response<ConfigDocument>, Failure> {
    context.client.get(&format!("/v1/config/history/{revision}")).await
}

/// Implements `holdfast config show --revision`. The file has no `revision` key, so that it can be applied as it is.
pub async fn show(context: &Context, revision: u64) -> Result<(), Failure> {
    let Response { json, value } = fetch(context, revision).await?;
    context.output.result(&json, || format!("# revision {revision}\n{}", value.spec.to_toml()))
}

/// Implements `holdfast config diff`.
pub async fn compare(context: &Context, args: DiffArgs) -> Result<(), Failure> {
    match (args.exit_code, print_difference(context, args).await?) {
        (true, true) => Err(Failure::difference()),
        _ => Ok(()),
    }
}

/// Returns whether there is a difference.
async fn print_difference(context: &Context, args: DiffArgs) -> Result<bool, Failure> {
    let number = args.path.as_ref().and_then(|path| path.to_str()?.parse::<u64>().ok());
    let path = args.path.or(args.file).unwrap_or_default();
    let from = match (number, args.to) {
        // An existing file whose name is a number is still read as a file.
        (Some(from), to) if to.is_some() || !path.is_file() => from,
        (_, None) => return apply::compare(context, &path, args.service).await,
        (_, Some(_)) => {
            return Err(Failure::usage(
                "a file can be compared only with the current revision",
                "give a file, or one or two revisions",
            ));
        }
    };
    let old = fetch(context, from).await?.value;
    let new = match args.to {
        Some(to) => fetch(context, to).await?.value,
        None => edit::current(&context.client).await?.value,
    };
    let changes = diff::printable(&old.spec, &new.spec);
    let report = json!({ "from": from, "revision": new.revision, "changes": changes });
    context.output.result(&report, || {
        if changes.is_empty() {
            format!("no difference between revisions {from} and {}", new.revision)
        } else {
            diff::print(&changes)
        }
    })?;
    Ok(!changes.is_empty())
}

/// Implements `holdfast config history`.
pub async fn list(context: &Context, limit: Option<u16>) -> Result<(), Failure> {
    if let Some(owner) = team::owner(context).await? {
        return team::history(context, &owner).await;
    }
    let Response { mut json, mut value } =
        context.client.get::<RevisionList>("/v1/config/history").await?;
    let limit = limit.map_or(usize::MAX, usize::from);
    value.revisions.truncate(limit);
    if let Some(revisions) = json["revisions"].as_array_mut() {
        revisions.truncate(limit);
    }
    context.output.result(&json, || text(&value))
}

/// Formats the history as a table.
pub fn text(list: &RevisionList) -> String {
    let mut table =
        Table::new(&[">REVISION", "TIME (UTC)", "USER", "DIRECTOR", "NOTES", "MESSAGE"]);
    for info in &list.revisions {
        let author = info.author.as_ref();
        let cells = [
            info.revision.to_string(),
            author.and_then(|author| time_text(author.time_s)).unwrap_or_default(),
            author.map(user_text).unwrap_or_default(),
            author.map(|author| author.director.clone()).unwrap_or_default(),
            notes_text(info),
            message_text(info),
        ];
        table.row(cells.map(|cell| printable(&cell)));
    }
    match &list.pending {
        Some(pending) => format!("{}\n{}\n", table.print(), pending_text(pending)),
        None => table.print(),
    }
}

/// Fails if the current revision awaits confirmation. A file that equals such a revision is not yet in effect for good.
pub async fn require_confirmed(context: &Context) -> Result<(), Failure> {
    let list: RevisionList = context.client.get_parsed("/v1/config/history").await?;
    match &list.pending {
        None => Ok(()),
        Some(pending) => Err(Failure::precondition(
            format!("nothing to change, but {}", pending_text(pending)),
            "run `holdfast config confirm` to keep this configuration",
        )),
    }
}

/// The revision that a rollback restores by default. After an automatic rollback there is no default, because the
/// previous revision is the change that was not confirmed.
async fn previous_revision(context: &Context, current: &ConfigDocument) -> Result<u64, Failure> {
    let previous = current.revision.saturating_sub(1).max(1);
    let list: RevisionList = context.client.get_parsed("/v1/config/history").await?;
    match list.revisions.iter().find(|info| info.revision == current.revision).map(|i| &i.cause) {
        Some(Cause::AutomaticRollback { .. }) => Err(Failure::precondition(
            format!("revision {previous} was not confirmed, and has already been rolled back"),
            format!("`holdfast config rollback {previous}` restores it"),
        )),
        _ => Ok(previous),
    }
}

/// Implements `holdfast config rollback`.
pub async fn roll_back(context: &Context, args: RollbackArgs) -> Result<(), Failure> {
    let Context { output, client } = context;
    let current = edit::current(client).await?.value;
    let to = match args.revision {
        Some(revision) => revision,
        None => previous_revision(context, &current).await?,
    };
    let mut restored = fetch(context, to).await?.value.spec;
    let kept = drift::keep_drains(&current, &mut restored);
    if let Some(note) = drift::kept_note(&kept).filter(|_| !output.is_json()) {
        output.note(&note);
    }
    let changes = diff::printable(&current.spec, &restored);
    let mut report = json!({
        "revision": current.revision,
        "restores": to,
        "dry_run": args.dry_run,
        "changes": changes,
    });
    if changes.is_empty() {
        return output.change(false, report, || {
            format!("nothing to change: the configuration equals revision {to}")
        });
    }
    output.notes(&coverage::notes(client, &current.spec, &restored, false).await);
    let asks = !args.dry_run && !args.yes && std::io::stdin().is_terminal();
    match output.is_json() {
        false => output.text(&diff::print(&changes))?,
        true if asks => output.note(&diff::print(&changes)),
        true => {}
    }
    let options = args.note.options();
    let send = async |dry_run| {
        let request = RollbackRequest {
            revision: to,
            expected_revision: current.revision,
            dry_run,
            force: options.force.clone(),
            note: options.note(),
        };
        client.send::<EditResponse>(Method::POST, "/v1/config/rollback", &request).await
    };
    if asks {
        show_forecast(*output, send(true).await?.value.forecast.as_ref(), &mut report);
        apply::confirm()?;
    }
    let response = send(args.dry_run).await;
    let response = response.map_err(|failure| match failure.code() {
        "revision-conflict" => failure.with_hint(
            "the configuration changed after the difference was shown; see `holdfast config history`",
        ),
        _ => failure,
    })?;
    if args.dry_run {
        show_forecast(*output, response.value.forecast.as_ref(), &mut report);
        return output.change(false, report, || {
            format!(
                "the cluster would accept this; nothing was changed (revision {})",
                current.revision
            )
        });
    }
    report["revision"] = response.value.revision.into();
    output.change(true, report, || response.value.message)
}

/// Implements `holdfast config confirm`.
pub async fn confirm(context: &Context, revision: Option<u64>) -> Result<(), Failure> {
    let request = ConfirmRequest { revision, sudo_user: edit::sudo_user() };
    let Response { json, value } =
        context.client.send::<ChangeResponse>(Method::POST, "/v1/config/confirm", &request).await?;
    context.output.change(true, json, || value.message)
}
