//! Builds the `make` command that repeats a run. The command can be pasted into a checkout of the commit that was
//! built.

use std::fmt::Write as _;

/// The options that are left out of the make variable `ARGS`. These are output paths, and options that the Makefile
/// either sets itself or has a separate variable for. Each of these options takes a value.
const NOT_REPEATED: [&str; 8] =
    ["--bin-dir", "--commit", "--report", "--html", "--keep-logs", "--seed", "--seeds", "--faults"];

/// A Makefile target, and the additional arguments for the program that the target runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReproCommand {
    target: &'static str,
    extra_args: String,
}

impl ReproCommand {
    /// Builds the command from a run's arguments, which start with the program name and the subcommand.
    pub fn from_args(
        target: &'static str,
        arguments: impl Iterator<Item = String>,
    ) -> ReproCommand {
        let mut extra_args = Vec::new();
        let mut arguments = arguments.skip(2);
        while let Some(argument) = arguments.next() {
            let (name, value) = argument.split_once('=').unzip();
            match NOT_REPEATED.contains(&name.unwrap_or(&argument)) {
                false => extra_args.push(argument),
                true if value.is_some() => {}
                true => drop(arguments.next()),
            }
        }
        ReproCommand { target, extra_args: shell_join(&extra_args) }
    }

    /// Returns the `make` command with these variables set. Variables with an empty value are left out.
    pub fn command(&self, variables: &[(&str, String)]) -> String {
        let mut text = format!("make {}", self.target);
        for (name, value) in variables.iter().filter(|(_, value)| !value.is_empty()) {
            write!(text, " {name}={}", quoted(value)).ok();
        }
        if !self.extra_args.is_empty() {
            // `make` treats a dollar sign as the start of a variable.
            write!(text, " ARGS={}", quoted(&self.extra_args.replace('$', "$$"))).ok();
        }
        text
    }
}

/// Describes the checkout in which the command has to be run.
pub fn describe_checkout(commit: &str) -> String {
    match commit.strip_suffix("-dirty") {
        Some(commit) => {
            format!("in a checkout of commit {commit} with the same uncommitted changes")
        }
        None if ["", "unknown"].contains(&commit) => {
            "in a checkout of the same commit (which was not recorded)".into()
        }
        None => format!("in a checkout of commit {commit}"),
    }
}

/// Joins arguments into a shell command line, quoting them where necessary.
fn shell_join(args: &[String]) -> String {
    args.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ")
}

/// Quotes `word` for a shell, if necessary.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,+@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repro(arguments: &str) -> ReproCommand {
        let program = ["/somewhere/holdfast-chaos", "demo"].map(str::to_owned);
        ReproCommand::from_args(
            "demo",
            program.into_iter().chain(arguments.split(' ').map(str::to_owned)),
        )
    }

    #[test]
    fn options_set_by_make_are_omitted() {
        let text = repro("--bin-dir /x/release --seed 7 --commit=abc --report r.json")
            .command(&[("SEED", "7".into()), ("FAULTS", String::new())]);
        assert_eq!(text, "make demo SEED=7");
    }

    #[test]
    fn other_options_are_passed_in_args_variable() {
        let command_for = |text| repro(text).command(&[("SEED", "7".into())]);
        assert_eq!(command_for("--no-inject --seed=7"), "make demo SEED=7 ARGS=--no-inject");
        let two = command_for("--seed 7 --steps kill-daemon,add-node --young 420");
        assert_eq!(two, "make demo SEED=7 ARGS='--steps kill-daemon,add-node --young 420'");
    }

    #[test]
    fn quoting_survives_shell_and_make() {
        let line = ["--seed", "7", "it's here", "$x", ""].map(str::to_owned);
        assert_eq!(shell_join(&line), r"--seed 7 'it'\''s here' '$x' ''");
        let odd = ReproCommand { target: "demo", extra_args: shell_join(&line[3..4]) };
        assert_eq!(odd.command(&[]), r"make demo ARGS=''\''$$x'\'''");
    }

    #[test]
    fn checkout_description_mentions_uncommitted_changes() {
        assert_eq!(describe_checkout("0123456789ab"), "in a checkout of commit 0123456789ab");
        let dirty = describe_checkout("0123456789ab-dirty");
        assert!(dirty.ends_with("commit 0123456789ab with the same uncommitted changes"));
        assert!(describe_checkout("unknown").contains("not recorded"));
    }
}
