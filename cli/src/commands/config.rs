//! Implements `holdfast config`, which checks configuration files, and shows or compares the cluster's configuration.

use std::path::PathBuf;

use clap::Subcommand;
use holdfast_admin::Identity;
use holdfast_config::{ConfigError, ConfigErrors, FileKind, kind_of, parse_node};
use holdfast_schema::config::REDACTED;
use serde_json::{Value, json};

use super::{Context, history};
use crate::failure::Failure;
use crate::operations::edit;

/// Configuration.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Check node and cluster files offline, and report all errors
    Check {
        /// The files to check
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Show the cluster's configuration as a file for `holdfast apply`
    Show {
        /// Show this revision from the history instead of the current one
        #[arg(long, value_name = "REVISION")]
        revision: Option<u64>,
    },
    /// Show what `holdfast apply` would change, or what has changed since a revision
    ///
    /// Only compares. `holdfast apply --dry-run` also checks whether the cluster would accept the change.
    Diff(history::DiffArgs),
    /// List the last 100 revisions with time, user, director and message
    History {
        /// List only this many of the newest revisions
        #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
        limit: Option<u16>,
    },
    /// Restore the configuration of an earlier revision, as a new revision
    ///
    /// Shows the changes first, and asks for confirmation if run at a terminal. The cluster validates the rollback like
    /// any other change.
    Rollback(history::RollbackArgs),
    /// Keep the change that `holdfast apply --confirm-within` has made
    Confirm {
        /// Fail unless this is the revision that awaits confirmation
        revision: Option<u64>,
    },
}

pub async fn run(context: &Context, command: ConfigCommand) -> Result<(), Failure> {
    let prints_settings = matches!(command, ConfigCommand::Show { .. } | ConfigCommand::Diff(_));
    let mut expects_secrets = false;
    if prints_settings && context.client.socket().is_none() {
        let role = context.client.get_parsed::<Identity>("/v1/identity").await?.role;
        expects_secrets = role.reads_secrets();
        if !expects_secrets && !context.output.is_json() {
            context
                .output
                .note(&format!("note: the role {role} receives {REDACTED} in place of secrets"));
        }
    }
    match command {
        ConfigCommand::Check { files } => check(context, &files),
        ConfigCommand::Show { revision: Some(revision) } => history::show(context, revision).await,
        ConfigCommand::Show { revision: None } => {
            let response = edit::current(&context.client).await?;
            if expects_secrets && response.json.to_string().contains(REDACTED) {
                return Err(Failure::unhealthy(
                    "the configuration lacks its secrets, because no director has contact with a leader",
                    "run `holdfast config show` on a director",
                ));
            }
            let document = &response.value;
            context.output.result(&response.json, || document.spec.to_toml_at(document.revision))
        }
        ConfigCommand::Diff(args) => history::compare(context, args).await,
        ConfigCommand::History { limit } => history::list(context, limit).await,
        ConfigCommand::Rollback(args) => history::roll_back(context, args).await,
        ConfigCommand::Confirm { revision } => history::confirm(context, revision).await,
    }
}

fn check(context: &Context, files: &[PathBuf]) -> Result<(), Failure> {
    let (mut reports, mut lines) = (Vec::new(), Vec::new());
    let (mut invalid, mut unreadable) = (Vec::new(), Vec::new());
    for path in files {
        let name = path.display().to_string();
        let text = match crate::files::read(path) {
            Ok(text) => text,
            Err(failure) => {
                unreadable.push(failure);
                continue;
            }
        };
        match check_file(&text, &name) {
            Ok(FileReport { kind, summary, warnings }) => {
                lines.extend(warnings.iter().map(|w| format!("note: {w}")));
                lines.push(format!("{name}: {summary}"));
                reports.push(json!({ "file": name, "kind": kind, "warnings": warnings }));
            }
            Err(errors) => invalid.extend(errors.0),
        }
    }
    if !invalid.is_empty() || !unreadable.is_empty() {
        return Err(Failure::files(unreadable, &ConfigErrors(invalid)));
    }
    let json = json!({ "files": Value::from(reports) });
    context.output.result(&json, || lines.join("\n"))
}

struct FileReport {
    kind: &'static str,
    summary: String,
    warnings: Vec<ConfigError>,
}

fn check_file(text: &str, name: &str) -> Result<FileReport, ConfigErrors> {
    match kind_of(text) {
        Some(FileKind::Node) => {
            let node = parse_node(text, name)?;
            let summary = format!("the node file of director {}, no errors", node.id);
            Ok(FileReport { kind: "node", summary, warnings: Vec::new() })
        }
        // A file whose `kind` is unknown is checked as a cluster file. That check then reports the missing `kind`.
        Some(FileKind::Cluster) | None => {
            let checked = crate::diff::check_printable(text, name)?;
            let spec = checked.spec;
            let backends: usize = spec.groups.iter().map(|g| g.backends.len()).sum();
            let summary = format!(
                "a cluster file with {}, {} and {}, no errors",
                count(spec.listeners.len(), "listener"),
                count(spec.groups.len(), "group"),
                count(backends, "backend"),
            );
            Ok(FileReport { kind: "cluster", summary, warnings: checked.warnings })
        }
    }
}

fn count(n: usize, noun: &str) -> String {
    format!("{n} {noun}{}", if n == 1 { "" } else { "s" })
}
