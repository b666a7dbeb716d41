//! Defines the notes that list every difference between the imported file and the cluster file.

use std::collections::{HashMap, HashSet};

use super::model::{FORGEABLE_REASON, SERVER_NAME_REASON};

/// The kinds of note.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// The cluster file has an example address that the operator must replace.
    Placeholder,
    /// The cluster file names a certificate that the operator must store.
    Certificate,
    /// The cluster file names a file that the operator must put on the proxies.
    File,
    /// The cluster file lacks the setting's behaviour.
    LeftOut,
    /// The cluster file has a similar behaviour.
    Approximated,
    /// The setting belongs to the network set-up, which is outside the cluster file.
    Network,
    /// The setting concerns the source program's process, logging or monitoring, or has no effect in that program.
    NotNeeded,
}

impl Class {
    const ALL: [Class; 7] = [
        Class::Placeholder,
        Class::Certificate,
        Class::File,
        Class::LeftOut,
        Class::Approximated,
        Class::Network,
        Class::NotNeeded,
    ];

    /// The name in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Class::Placeholder => "placeholder",
            Class::Certificate => "certificate",
            Class::File => "file",
            Class::LeftOut => "left-out",
            Class::Approximated => "approximated",
            Class::Network => "network",
            Class::NotNeeded => "not-needed",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Class::Placeholder => "PLACEHOLDER",
            Class::Certificate => "certificate",
            Class::File => "file",
            Class::LeftOut => "left out",
            Class::Approximated => "approximated",
            Class::Network => "network set-up",
            Class::NotNeeded => "not needed",
        }
    }
}

/// One difference. Its texts contain no control characters.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs)]
pub struct Note {
    pub file: String,
    pub line: usize,
    pub class: Class,
    /// The setting, as the file spells it.
    pub setting: String,
    /// The reason, or Holdfast's equivalent.
    pub reason: String,
    /// Whether listeners or rules refuse clients because the setting was left out.
    pub closes: bool,
}

impl Note {
    /// The note's position in a report: the differences, worst first, and then the tasks of the operator.
    fn rank(&self) -> (u8, Class) {
        let rank = match self.class {
            _ if self.closes => 0,
            // These differences can fail every request or every login.
            _ if [FORGEABLE_REASON, SERVER_NAME_REASON].contains(&self.reason.as_str()) => 1,
            Class::LeftOut | Class::Approximated => 2,
            _ => 3,
        };
        (rank, self.class)
    }
}

/// Formats the notes, followed by their counts. A note that applies in several places has one line. Harmless notes are
/// only counted, unless `lists_all`.
pub fn report(notes: &[Note], lists_all: bool) -> String {
    let mut distinct: Vec<(&Note, HashSet<_>)> = Vec::new();
    let mut positions = HashMap::new();
    for note in notes {
        let key = (note.class, &note.setting, &note.reason);
        let position = *positions.entry(key).or_insert(distinct.len());
        if position == distinct.len() {
            distinct.push((note, HashSet::new()));
        }
        distinct[position].1.insert((&note.file, note.line));
    }
    distinct.sort_by_key(|(note, _)| note.rank());
    let mut out = String::new();
    for (Note { file, line, class, setting, reason, .. }, places) in &distinct {
        if lists_all || *class != Class::NotNeeded {
            let others = if places.len() > 1 {
                format!(" ({} places)", places.len())
            } else {
                String::new()
            };
            out += &format!("{file}:{line}: {}: `{setting}`{others}: {reason}\n", class.label());
        }
    }
    let count = |class| distinct.iter().filter(|(note, _)| note.class == class).count();
    let counts =
        Class::ALL.map(|class| format!("{} {}", class.label().to_lowercase(), count(class)));
    out += &format!("notes: {}", counts.join(", "));
    if !lists_all && count(Class::NotNeeded) > 0 {
        out += " (`--all-notes` lists those)";
    }
    if count(Class::Placeholder) > 0 {
        out += "\nReplace the addresses that are marked PLACEHOLDER before you apply the file.";
    }
    out
}
