//! Implements `holdfast config`, which checks configuration files, and shows or compares the cluster's configuration.

use std::io::Read;
use std::path::{Path, PathBuf};

use holdfast_schema::admin::Identity;
use holdfast_schema::config::{
    ConfigError, ConfigErrors, FileKind, TextError, check_cluster, decode, kind_of, limits,
    parse_node,
};
use holdfast_schema::redact::REDACTED;
use serde_json::{Value, json};

use super::{Context, history};
use crate::args::ConfigCommand;
use crate::edit;
use crate::failure::Failure;

/// The maximum size of a configuration file. Callers read one byte more than this to detect a file that is too large.
pub const MAX_FILE_BYTES: u64 = limits::FILE_BYTES as u64;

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

/// Reads a configuration file as text.
pub fn read(path: &Path) -> Result<String, Failure> {
    let shown = path.display();
    let read_error = |e: std::io::Error| Failure::error(format!("cannot read {shown}: {e}"), "");
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(read_error)?;
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(read_error)?;
    text(bytes, &shown.to_string())
}

/// Decodes `bytes` as text. `name` identifies their source in error messages.
pub fn text(bytes: Vec<u8>, name: &str) -> Result<String, Failure> {
    decode(bytes).map_err(|e| Failure::error(e.in_file(name), TextError::HINT))
}

fn check(context: &Context, files: &[PathBuf]) -> Result<(), Failure> {
    let (mut reports, mut lines) = (Vec::new(), Vec::new());
    let (mut invalid, mut unreadable) = (Vec::new(), Vec::new());
    for path in files {
        let name = path.display().to_string();
        let text = match read(path) {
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
            let checked = check_cluster(text, name)?;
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
