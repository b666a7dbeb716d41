//! Generates docs/cli.md from the command-line definition, and checks that the committed file is up to date.

use std::fmt::Write;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use crate::args::Arguments;
use crate::failure::EXIT_CODES;

const PAGE_HEADER: &str = "\
# The command `holdfast`

<!-- Generated from the command line's definition. Do not edit; regenerate it with
     HOLDFAST_WRITE_DOCS=1 cargo test -p holdfast-cli reference -->

`holdfast` connects to a director's admin API over its unix socket. You can use any director of the cluster.
Results go to standard output, notes and errors to standard error. With `--output json` results are
the API's JSON, and an error is one JSON object with `code`, `message` and `hint`. If a configuration
is refused, the object also has `errors` or `changes`. Durations have units: `500ms`, `3s`, `15m`, `1h`.
";

fn markdown() -> String {
    let mut root = Arguments::command();
    root.build();
    let mut out = String::from(PAGE_HEADER);
    out.push_str("\n## Exit codes\n\n| code | meaning |\n|---|---|\n");
    for (code, meaning) in EXIT_CODES {
        let _ = writeln!(out, "| {code} | {meaning} |");
    }
    out.push_str("\n## Options of every command\n\n");
    arguments(&mut out, root.get_arguments().filter(|arg| arg.is_global_set()));
    for command in root.get_subcommands().filter(|command| command.get_name() != "help") {
        describe(&mut out, command, "holdfast");
    }
    out
}

fn describe(out: &mut String, command: &Command, parent: &str) {
    let path = format!("{parent} {}", command.get_name());
    let mut subcommands = command.get_subcommands().filter(|c| c.get_name() != "help").peekable();
    if subcommands.peek().is_some() {
        subcommands.for_each(|sub| describe(out, sub, &path));
        return;
    }
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
    let about = about.unwrap_or_default();
    let (first, rest) = about.split_once("\n\n").unwrap_or((&about, ""));
    let about = format!("{}.\n\n{rest}", first.trim_end_matches('.'));
    let command_args = || {
        command.get_arguments().filter(|a| !a.is_global_set() && !a.is_hide_set() && !is_help(a))
    };
    let usage: Vec<String> = command_args().map(usage_form).collect();
    let _ = write!(out, "\n## `{path}`\n\n{}\n\n", about.trim_end());
    let _ = write!(out, "```\n{path} {}", usage.join(" "));
    *out = out.trim_end().to_owned();
    out.push_str("\n```\n");
    if command_args().next().is_some() {
        out.push('\n');
        arguments(out, command_args());
    }
}

fn is_help(arg: &Arg) -> bool {
    matches!(arg.get_id().as_str(), "help" | "version")
}

/// Formats an argument for the usage line.
fn usage_form(arg: &Arg) -> String {
    let flag = flag(arg);
    if arg.is_required_set() { flag } else { format!("[{flag}]") }
}

fn flag(arg: &Arg) -> String {
    let names = arg.get_value_names().unwrap_or_default();
    let value = names.first().map(|name| name.to_string()).unwrap_or_default();
    let takes_value = arg.get_action().takes_values();
    let many = if arg.is_positional() && matches!(arg.get_action(), clap::ArgAction::Append) {
        "..."
    } else {
        ""
    };
    match (arg.get_long(), takes_value) {
        (None, _) => format!("{value}{many}"),
        (Some(long), false) => format!("--{long}"),
        (Some(long), true) => format!("--{long} {value}"),
    }
}

fn arguments<'a>(out: &mut String, all: impl Iterator<Item = &'a Arg>) {
    out.push_str("| argument | meaning | default |\n|---|---|---|\n");
    for arg in all {
        let short = arg.get_short().map(|c| format!("`-{c}`, ")).unwrap_or_default();
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let words: Vec<String> = if arg.get_action().takes_values() {
            arg.get_possible_values().iter().map(|v| format!("`{}`", v.get_name())).collect()
        } else {
            Vec::new()
        };
        let words =
            if words.is_empty() { String::new() } else { format!(": {}", words.join(", ")) };
        let defaults: Vec<String> =
            arg.get_default_values().iter().map(|v| format!("`{}`", v.to_string_lossy())).collect();
        let default =
            if arg.get_action().takes_values() { defaults.join(" ") } else { String::new() };
        // Escape `|`, because it ends a Markdown table cell even inside backticks.
        let name = flag(arg).replace('|', "\\|");
        let _ = writeln!(out, "| {short}`{name}` | {help}{words} | {default} |");
    }
}

#[test]
fn cli_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/cli.md");
    let expected = markdown();
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(&path, &expected).expect("cannot write docs/cli.md");
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == expected,
        "docs/cli.md does not match the command-line definition; regenerate it with \
         HOLDFAST_WRITE_DOCS=1 cargo test -p holdfast-cli reference"
    );
}

#[test]
fn clap_definition_is_valid() {
    Arguments::command().debug_assert();
}
