//! Tests of the importer, with files in memory.

mod differences;
mod fuzz;
mod programs;
mod properties;
mod saved_files;

use holdfast_schema::config::{ClusterSpec, parse_cluster};

use super::{Class, Error, Files, Note, Options, import};

const KEEPALIVED: &str = include_str!("samples/keepalived.conf");
const IPVS: &str = include_str!("samples/ipvs.txt");
const HAPROXY: &str = include_str!("samples/haproxy.cfg");
const NGINX: &str = include_str!("samples/nginx.conf");
const SAMPLES: [&str; 4] = [KEEPALIVED, IPVS, HAPROXY, NGINX];

/// Included files, as pairs of name and contents.
struct Memory<'a>(&'a [(&'a str, &'a str)]);

impl Files for Memory<'_> {
    fn find(&self, pattern: &str, _: &str) -> Result<Vec<String>, String> {
        Ok(vec![pattern.to_owned()])
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        let file = self.0.iter().find(|file| file.0 == name).ok_or("no such file")?;
        Ok(file.1.into())
    }
}

struct Outcome {
    text: String,
    spec: ClusterSpec,
    notes: Vec<Note>,
}

impl Outcome {
    /// Asserts that the file has these lines in a row. They are separated by `; ` in `lines`.
    #[track_caller]
    fn has(&self, lines: &str) -> &Outcome {
        let expected = format!("\n{}\n", lines.replace("; ", "\n"));
        assert!(self.text.contains(&expected), "{expected}is not in\n{}", self.text);
        self
    }

    /// Asserts that a line has a note of this class whose setting or reason contains `text`.
    #[track_caller]
    fn notes(&self, line: usize, class: Class, text: &str) -> &Outcome {
        let mentions = |note: &Note| note.setting.contains(text) || note.reason.contains(text);
        let found = self
            .notes
            .iter()
            .any(|note| (note.line, note.class) == (line, class) && mentions(note));
        assert!(
            found,
            "no {class:?} note with {text:?} in line {line}:\n{}",
            super::report(&self.notes)
        );
        self
    }

    fn lines_of(&self, class: Class) -> Vec<usize> {
        self.notes.iter().filter(|note| note.class == class).map(|note| note.line).collect()
    }
}

fn attempt(bytes: &[u8], options: &Options, files: &[(&str, &str)]) -> Result<Outcome, Error> {
    let (result, notes) = import("main", bytes, options, &Memory(files));
    let text = result?.text;
    Ok(Outcome { spec: parse_cluster(&text, "result").unwrap(), text, notes })
}

#[track_caller]
fn imported(text: &str) -> Outcome {
    attempt(text.as_bytes(), &Options::default(), &[]).unwrap()
}

#[track_caller]
fn refusal(text: &str, files: &[(&str, &str)]) -> String {
    attempt(text.as_bytes(), &Options::default(), files)
        .err()
        .expect("the file was imported")
        .message
}
