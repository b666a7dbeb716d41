//! Keeps secrets out of the differences and the quoted lines that commands print to a pipe or a file, such as the log of a pipeline.

use std::io::IsTerminal;

use holdfast_admin::redact;
use holdfast_config::{CheckedCluster, ConfigError, ConfigErrors, check_cluster};
use holdfast_schema::config::ClusterSpec;
use serde_json::json;

use super::{Change, changes};

/// Like [`changes`], but redacts the secrets unless standard output is a terminal.
pub fn printable(old: &ClusterSpec, new: &ClusterSpec) -> Vec<Change> {
    if std::io::stdout().is_terminal() { changes(old, new) } else { redacted(old, new) }
}

/// Checks a cluster file. Unless the output is a terminal, errors and warnings quote no line that may hold a secret.
pub fn check_printable(text: &str, name: &str) -> Result<CheckedCluster, ConfigErrors> {
    with_printable_lines(check_cluster(text, name))
}

/// Like [`check_printable`], for the file of an owner's service.
pub fn read_service_printable(text: &str, name: &str) -> Result<CheckedCluster, ConfigErrors> {
    with_printable_lines(holdfast_config::read_service(text, name))
}

fn with_printable_lines(
    mut result: Result<CheckedCluster, ConfigErrors>,
) -> Result<CheckedCluster, ConfigErrors> {
    if !(std::io::stdout().is_terminal() && std::io::stderr().is_terminal()) {
        match &mut result {
            Ok(checked) => omit_sensitive_lines(&mut checked.warnings),
            Err(errors) => omit_sensitive_lines(&mut errors.0),
        }
    }
    result
}

fn omit_sensitive_lines(errors: &mut [ConfigError]) {
    for error in errors.iter_mut().filter(|error| redact::is_sensitive_line(&error.source)) {
        error.source.clear();
    }
}

fn redacted(old: &ClusterSpec, new: &ClusterSpec) -> Vec<Change> {
    let mut both = json!([old, new]);
    redact::numbered(&mut both);
    let [old, new]: [ClusterSpec; 2] =
        serde_json::from_value(both).expect("only free text was replaced");
    changes(&old, &new)
}

#[cfg(test)]
mod tests {
    use holdfast_config::{parse_cluster, reference::EXAMPLE_CLUSTER};
    use holdfast_schema::config::{Keys, Value};

    use super::*;
    use crate::diff::print;

    #[test]
    fn only_harmless_lines_are_quoted() {
        for (line, is_quoted) in [
            ("health = { type = 'http', path = '/up', typo = 1 }", true),
            ("health = { type = 'http', path = '/?key=hunter2', typo = 1 }", false),
            ("health = { type = 'tcp', send='hunter2', typo = 1 }", false),
        ] {
            let text = format!("[[group]]\nname = 'g'\n{line}\n");
            let Err(mut errors) = check_cluster(&text, "c.toml") else { panic!("{line}") };
            omit_sensitive_lines(&mut errors.0);
            assert_eq!(errors.to_string().contains(line), is_quoted, "{errors}");
        }
    }

    #[test]
    fn changed_secret_is_listed_without_its_value() {
        let with = |secret: &str| {
            let mut spec = parse_cluster(EXAMPLE_CLUSTER, "example").unwrap();
            assert!(spec.listeners[0].set("quic-key", Some(&Value::text(secret))));
            spec.groups[0].health.check.path = format!("/?key={secret}");
            spec
        };
        assert_eq!(redacted(&with("hunter2"), &with("hunter2")), []);
        for old in [with("hunter1"), ClusterSpec::default()] {
            let found = redacted(&old, &with("hunter2"));
            assert_eq!(found.len(), changes(&old, &with("hunter2")).len());
            let text = print(&found);
            assert!(text.contains("quic-key") && !text.contains("hunter"), "{text}");
        }
    }
}
