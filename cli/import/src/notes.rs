//! Defines the notes that list every difference between the imported file and the cluster file.

/// The kinds of note, from the most to the least important.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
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
}

/// Formats the notes, one on each line, followed by their counts.
pub fn report(notes: &[Note]) -> String {
    let count = |class| notes.iter().filter(|note| note.class == class).count();
    let line = |Note { file, line, class, setting, reason }: &Note| {
        format!("{file}:{line}: {}: `{setting}`: {reason}\n", class.label())
    };
    let mut out: String = notes.iter().map(line).collect();
    let counts =
        Class::ALL.map(|class| format!("{} {}", class.label().to_lowercase(), count(class)));
    out += &format!("notes: {}", counts.join(", "));
    if count(Class::Placeholder) > 0 {
        out += "\nReplace the addresses that are marked PLACEHOLDER before you apply the file.";
    }
    out
}
