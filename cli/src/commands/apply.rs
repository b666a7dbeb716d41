//! Implements `holdfast apply`, which replaces the cluster's configuration with the contents of a configuration file.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_admin::{ConfigDocument, Status};
use holdfast_config::CheckedCluster;
use holdfast_schema::config::{ClusterSpec, format_millis};
use serde_json::json;

use super::editing::{Note, show_forecast};
use super::{Context, team};
use crate::diff::{self, Change};
use crate::failure::Failure;
use crate::operations::coverage;
use crate::operations::drift;
use crate::operations::edit;
use crate::values;

/// The maximum number of warnings about the file that are shown. More would make the list of changes hard to find.
const MAX_NOTES: usize = 10;

#[derive(Args, Debug)]
pub struct ApplyArgs {
    #[command(flatten)]
    pub file: ClusterFile,
    /// Show the changes and whether the cluster would accept them, without applying them
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the file even if the configuration has changed since the file's `revision`
    #[arg(long)]
    pub overwrite: bool,
    #[arg(long = "keep-drains", hide = true)]
    _keep_drains: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Roll the change back unless `holdfast config confirm` is run within this time (5s to 1d)
    #[arg(long, value_name = "DURATION", value_parser = values::confirm_within)]
    pub confirm_within: Option<u32>,
    /// With an owner's token, the service that the file describes [default: main]
    #[arg(long, value_name = "NAME", value_parser = values::name)]
    pub service: Option<String>,
    #[command(flatten)]
    pub note: Note,
}

impl ApplyArgs {
    /// Whether the user must confirm a change.
    pub fn asks(&self) -> bool {
        !self.yes && std::io::stdin().is_terminal() && self.file.path() != Path::new("-")
    }
}

/// The contents of a file.
pub struct Source {
    pub text: String,
    /// The file's name in error messages.
    pub name: String,
}

/// The path of a cluster file, given as a positional argument or with `--file`.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct ClusterFile {
    /// The cluster file; `-` is standard input
    #[arg(value_name = "FILE")]
    path: Option<PathBuf>,
    /// The cluster file; an alternative to the positional argument
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    file: Option<PathBuf>,
}

impl ClusterFile {
    /// The path, in whichever form it was given.
    pub fn path(&self) -> PathBuf {
        self.path.clone().or(self.file.clone()).unwrap_or_default()
    }
}

pub async fn run(context: &Context, args: ApplyArgs) -> Result<(), Failure> {
    let Context { output, client } = context;
    let path = args.file.path();
    let source = read(&path)?;
    if let Some(service) = team::service(context, args.service.clone()).await? {
        return team::apply(context, &service, &source, args).await;
    }
    let mut checked = check(&source)?;
    let document = edit::current(client).await?.value;
    let kept = drift::keep_drains(&document, &mut checked.spec);
    let changes = diff::printable(&document.spec, &checked.spec);
    let uncovered = coverage::notes(client, &document.spec, &checked.spec, true).await;
    let mut report = json!({
        "revision": document.revision,
        "dry_run": args.dry_run,
        "changes": changes,
        "warnings": checked.warnings,
    });
    if !uncovered.is_empty() {
        report["certificate_notes"] = json!(uncovered);
    }
    if let Some(note) = drift::kept_note(&kept) {
        report["kept_drains"] = json!(kept);
        if !output.is_json() {
            output.note(&note);
        }
    }
    let stale = !args.overwrite
        && checked.revision.is_some_and(|file_revision| file_revision != document.revision);
    let skip_write = changes.is_empty() || args.dry_run || stale;
    let needs_confirmation = !skip_write && args.asks();
    if !output.is_json() {
        for warning in checked.warnings.iter().take(MAX_NOTES) {
            output.note(&format!("note: {warning}"));
        }
        if let more @ 1.. = checked.warnings.len().saturating_sub(MAX_NOTES) {
            output.note(&format!("note: {more} more notes: `holdfast config check` shows all"));
        }
        output.notes(&uncovered);
        show(context, &changes)?;
    } else if needs_confirmation {
        // Standard output is reserved for JSON, but the user must see the changes before confirming them. Print them to
        // standard error.
        output.note(&diff::print(&changes));
    }
    let no_change_message = || format!("nothing to change (revision {})", document.revision);
    if changes.is_empty() {
        super::history::require_confirmed(context).await?;
        return output.change(false, report, no_change_message);
    }
    if stale {
        return Err(outdated(&checked, &document, &changes));
    }
    let mut options = args.note.options();
    options.confirm_within_ms = args.confirm_within;
    let preview = if args.dry_run || needs_confirmation {
        let spec = checked.spec.clone();
        Some(edit::validate_on_cluster(client, &document, spec, options.clone()).await?)
    } else {
        None
    };
    show_forecast(
        *output,
        preview.as_ref().and_then(|response| response.forecast.as_ref()),
        &mut report,
    );
    if args.dry_run {
        report["judged"] = true.into();
        return output.change(false, report, || {
            let revision = document.revision;
            format!("the cluster would accept this; nothing was changed (revision {revision})")
        });
    }
    if needs_confirmation {
        confirm()?;
    }
    let has_new_addresses = adds_addresses(&document.spec, &checked.spec);
    let response = edit::put(client, &document, checked.spec, options).await;
    let response = response.map_err(|failure| match failure.code() {
        "revision-conflict" => failure.with_hint(
            "the configuration changed after the difference was shown; apply the file again",
        ),
        _ => failure,
    })?;
    let limits =
        edit::notes_of(&response).into_iter().filter(|note| note.contains("max-connections"));
    output.notes(&Vec::from_iter(limits));
    let revision = response.value.revision;
    report["revision"] = revision.into();
    report["done"] = response.json;
    output.change(true, report, || match args.confirm_within.map(format_millis) {
        None => format!("applied (revision {revision})"),
        Some(within) => format!(
            "applied (revision {revision}); it is rolled back unless you run `holdfast config confirm` within {within}"
        ),
    })?;
    if let Some(file_revision) = checked.revision.filter(|_| !output.is_json()) {
        output.note(&format!(
            "note: the file still has `revision = {file_revision}`; change it to {revision} before you apply the file again"
        ));
    }
    if has_new_addresses && !output.is_json() && is_lan(context).await {
        output.note(
            "note: the directors probe new addresses before they use them; `holdfast status` reports a conflict if \
             another host answers for one",
        );
    }
    Ok(())
}

/// Whether the change adds a VIP, or may bring new LIPs into use.
fn adds_addresses(old: &ClusterSpec, new: &ClusterSpec) -> bool {
    let vips: BTreeSet<_> = old.listeners.iter().map(|listener| listener.vip).collect();
    new.listeners.iter().any(|listener| !vips.contains(&listener.vip))
        || new.lip_pool.iter().any(|prefix| !old.lip_pool.contains(prefix))
        || new.lips_per_director > old.lips_per_director
}

/// Whether the director is in LAN mode. A failed request is ignored, because the change has already been applied.
async fn is_lan(context: &Context) -> bool {
    let status = context.client.get_parsed::<Status>("/v1/status").await;
    status.is_ok_and(|status| status.lan.is_some())
}

/// Implements `holdfast config diff`, which compares a file with the current configuration without applying the file.
/// Returns whether they differ.
pub async fn compare(
    context: &Context,
    path: &Path,
    service: Option<String>,
) -> Result<bool, Failure> {
    let source = read(path)?;
    if let Some(service) = team::service(context, service).await? {
        return team::compare(context, &service, &source).await;
    }
    let mut spec = check(&source)?.spec;
    let document = edit::current(&context.client).await?.value;
    drift::keep_drains(&document, &mut spec);
    let changes = drift::changes(&context.client, &document.spec, spec).await?;
    let report = json!({ "revision": document.revision, "changes": changes });
    context.output.result(&report, || {
        if changes.is_empty() {
            format!("no difference (revision {})", document.revision)
        } else {
            diff::print(&changes)
        }
    })?;
    Ok(!changes.is_empty())
}

fn check(source: &Source) -> Result<CheckedCluster, Failure> {
    diff::check_printable(&source.text, &source.name).map_err(|e| Failure::config(&e))
}

fn show(context: &Context, changes: &[Change]) -> Result<(), Failure> {
    if changes.is_empty() {
        return Ok(());
    }
    context.output.text(&diff::print(changes))
}

/// Builds the error for a file whose `revision` differs from the configuration's current revision. Applying such a file
/// would undo the changes made since the file's revision.
fn outdated(checked: &CheckedCluster, document: &ConfigDocument, changes: &[Change]) -> Failure {
    let (file_revision, current_revision) =
        (checked.revision.unwrap_or_default(), document.revision);
    let message = if file_revision < current_revision {
        format!(
            "the file was made from revision {file_revision}, and the configuration is at revision {current_revision}: applying it would \
         undo the later changes"
        )
    } else {
        format!(
            "the file was made from revision {file_revision}, and the configuration is only at revision {current_revision}: is it the \
         file of another cluster?"
        )
    };
    Failure::outdated(
        message,
        format!(
            "redo your change on the current output of `holdfast config show`, or, if the difference is intended, set \
             `revision = {current_revision}` in the file or use --overwrite"
        ),
        serde_json::to_value(changes).unwrap_or_default(),
    )
}

fn read(path: &Path) -> Result<Source, Failure> {
    if path != Path::new("-") {
        return crate::files::read(path)
            .map(|text| Source { text, name: path.display().to_string() });
    }
    let mut bytes = Vec::new();
    let limit = crate::files::MAX_FILE_BYTES;
    std::io::stdin()
        .take(limit + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| Failure::error(format!("standard input: {e}"), ""))?;
    let text = crate::files::text(bytes, "standard input")?;
    Ok(Source { text, name: "standard input".to_owned() })
}

/// Asks the user at the terminal whether to apply the changes that were shown.
pub fn confirm() -> Result<(), Failure> {
    let _ = write!(std::io::stderr().lock(), "Apply this? [y/N] ");
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    match (read, line.trim().to_ascii_lowercase().as_str()) {
        (Ok(_), "y" | "yes") => Ok(()),
        _ => Err(Failure::cancelled("cancelled, nothing was changed")),
    }
}
