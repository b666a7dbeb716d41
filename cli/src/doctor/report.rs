//! Defines the findings of `holdfast doctor` and formats them.
//!
//! A check is `skipped` if it could not be made, for example because a director is still joining or draining. Warnings
//! and skipped checks leave the exit code at 0. The findings of `holdfast status` keep their severities and remedies.
//! `-o json` gives the counts `problems` and `warnings`, and `findings` with `check`, `severity`, `message` and
//! `remedy`.

use std::fmt::Write;

use holdfast_common::text::printable;
use serde::Serialize;

/// The subject of a finding. Reports list the checks in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
    Kernel,
    Interface,
    Driver,
    Queues,
    Offloads,
    Mtu,
    Routes,
    ReversePath,
    Firewall,
    Ports,
    Clocks,
    Bgp,
    Lan,
    Daemon,
    Cluster,
    Services,
}

/// The importance of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The director cannot serve, or will lose traffic.
    Problem,
    /// The director serves, but more slowly or with a risk.
    Warning,
    /// The check could not be made.
    Skipped,
    Ok,
}

/// The result of a check. A check can have several findings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    pub check: Check,
    pub severity: Severity,
    pub message: String,
    /// The action that removes a problem or warning.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

/// The findings about a machine and its cluster. They contain no secrets.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    pub findings: Vec<Finding>,
}

impl Report {
    pub fn add(&mut self, check: Check, severity: Severity, message: &str, remedy: &str) {
        let (message, remedy) = (printable(message), printable(remedy));
        let finding = Finding { check, severity, message, remedy };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    pub fn problem(&mut self, check: Check, message: impl AsRef<str>, remedy: impl AsRef<str>) {
        self.add(check, Severity::Problem, message.as_ref(), remedy.as_ref());
    }

    pub fn warning(&mut self, check: Check, message: impl AsRef<str>, remedy: impl AsRef<str>) {
        self.add(check, Severity::Warning, message.as_ref(), remedy.as_ref());
    }

    pub fn skipped(&mut self, check: Check, reason: impl AsRef<str>) {
        self.add(check, Severity::Skipped, reason.as_ref(), "");
    }

    /// Records what a check examined. The entry is dropped if the check also has a problem or warning.
    pub fn ok(&mut self, check: Check, message: impl AsRef<str>) {
        self.add(check, Severity::Ok, message.as_ref(), "");
    }

    /// Sorts the findings, and drops the `ok` entries of the checks that found a fault.
    pub fn finish(mut self) -> Report {
        let faulty: Vec<Check> = self.faults().map(|finding| finding.check).collect();
        self.findings.retain(|f| f.severity != Severity::Ok || !faulty.contains(&f.check));
        self.findings.sort_by_key(|finding| (finding.check, finding.severity));
        self
    }

    /// The problems and warnings.
    pub fn faults(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity <= Severity::Warning)
    }

    /// The number of findings of one severity.
    pub fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    /// Formats the findings for people.
    pub fn text(&self) -> String {
        let mut out = String::new();
        for Finding { check, severity, message, remedy } in &self.findings {
            let check = crate::diff::variant_name(check);
            let severity = match severity {
                Severity::Problem => "PROBLEM".to_owned(),
                other => crate::diff::variant_name(other),
            };
            // Writing to a String cannot fail.
            let _ = writeln!(out, "{severity:<8} {check:<13} {message}");
            if !remedy.is_empty() {
                let _ = writeln!(out, "{:<8} {:<13} {remedy}", "", "  remedy:");
            }
        }
        out
    }
}
