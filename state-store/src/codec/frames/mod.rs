//! Compares frames of every kind, in every layout, with the fixtures in `tests/frames`. A frame is an encoded message
//! or record, and its layout is the format version that introduced its encoding.
//!
//! The fixtures in `tests/frames/1` were written by release 9c75bef and never change. `HOLDFAST_WRITE_FRAMES=1`
//! regenerates the fixtures of the newest format. Regenerate them only if no published release writes that format yet.

pub(crate) mod history;
pub(crate) mod values;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;

use holdfast_schema::format::Format;

use super::{Framed, Kind, decode, encode, layout};
use values::Samples;

trait Value: Framed + PartialEq + Debug + 'static {}
impl<T: Framed + PartialEq + Debug + 'static> Value for T {}

/// Decodes bytes and compares the result with the expected value. Returns a description of the difference, if any.
type Verifier = dyn Fn(&[u8]) -> Option<String>;

/// The frame of one value.
pub(crate) struct Frame {
    name: &'static str,
    bytes: Vec<u8>,
    verify: Box<Verifier>,
}

impl Frame {
    fn new<T: Value>(name: &'static str, value: T) -> Frame {
        let bytes = encode(&value);
        let verify = move |stored: &[u8]| match decode::<T>(stored) {
            Ok(read) if read == value => None,
            Ok(read) => Some(format!("decodes to {read:?}, expected {value:?}")),
            Err(error) => Some(error.to_string()),
        };
        Frame { name, bytes, verify: Box::new(verify) }
    }
}

/// The frames of one kind by name, as stored in one fixture file.
type Fixtures = BTreeMap<String, Vec<u8>>;

fn file(format: u16, kind: Kind) -> PathBuf {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/frames");
    folder.join(format!("{format}/{kind:?}.hex"))
}

fn read(format: u16, kind: Kind) -> Fixtures {
    let mut stored = Fixtures::new();
    let mut name = String::new();
    for line in std::fs::read_to_string(file(format, kind)).unwrap_or_default().lines() {
        match line.strip_suffix(':') {
            Some(label) => name = label.to_owned(),
            None => {
                let byte = |at| {
                    u8::from_str_radix(&line[at..at + 2], 16)
                        .expect("a fixture line contains only hex digits")
                };
                let bytes = (0..line.len()).step_by(2).map(byte);
                stored.entry(name.clone()).or_default().extend(bytes);
            }
        }
    }
    stored
}

fn write(format: u16, kind: Kind, frames: &Fixtures) {
    let (file, mut text) = (file(format, kind), String::new());
    for (name, bytes) in frames {
        text += &format!("{name}:\n");
        for line in bytes.chunks(48) {
            text.extend(line.iter().map(|byte| format!("{byte:02x}")));
            text.push('\n');
        }
    }
    match text.is_empty() {
        true => drop(std::fs::remove_file(file)),
        false => {
            std::fs::create_dir_all(file.parent().expect("the path has a parent"))
                .expect("cannot create the fixture directory");
            std::fs::write(file, text).expect("cannot write the fixture file");
        }
    }
}

#[test]
fn frames_match_fixtures_of_every_format() {
    let mut problems = Vec::new();
    for format in 1..=Format::NEWEST.0 {
        for kind in Samples(format).kinds() {
            let frames = Samples(format).frames(kind);
            let (older, current): (Vec<_>, Vec<_>) =
                frames.iter().partition(|frame| layout(&frame.bytes) < Some(format));
            if format == Format::NEWEST.0 && std::env::var_os("HOLDFAST_WRITE_FRAMES").is_some() {
                let current =
                    current.iter().map(|frame| (frame.name.to_owned(), frame.bytes.clone()));
                write(format, kind, &current.collect());
            }
            let mut stored = read(format, kind);
            for frame in current {
                let problem = match stored.remove(frame.name) {
                    None => Some("has no fixture in this format".to_owned()),
                    Some(bytes) if bytes != frame.bytes => {
                        Some("is encoded differently from its fixture".to_owned())
                    }
                    Some(bytes) => (frame.verify)(&bytes),
                };
                problems.extend(
                    problem.map(|p| format!("format {format}, {kind:?} {}: {p}", frame.name)),
                );
            }
            // If a frame's header names an older layout, the frame must match the fixture that the older release wrote.
            for frame in older {
                let claimed = layout(&frame.bytes).unwrap_or_default();
                if read(claimed, kind).get(frame.name) != Some(&frame.bytes) {
                    problems.push(format!(
                        "{kind:?} {} contains data of format {format}, but `Framed::layout` returns {claimed}",
                        frame.name
                    ));
                }
            }
            let obsolete = stored
                .keys()
                .map(|name| format!("format {format}, {kind:?} {name} is no longer written"));
            problems.extend(obsolete);
        }
    }
    assert!(
        problems.is_empty(),
        "{}\nA released format must never change: use a newer layout for new data (src/codec/mod.rs). If no release \
         writes the newest format yet, HOLDFAST_WRITE_FRAMES=1 regenerates its fixtures.",
        problems.join("\n")
    );
}

/// Decoding a corrupted or forged frame may return an error or any value, but must not panic.
#[test]
fn corrupted_frames_do_not_panic() {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::{Config, TestRunner};

    let newest = Samples(Format::NEWEST.0);
    let frames: Vec<Frame> =
        newest.kinds().into_iter().flat_map(|kind| newest.frames(kind)).collect();
    let changes = proptest::collection::vec((any::<Index>(), any::<u8>()), 1..6);
    let damage = (any::<Index>(), changes, proptest::option::weighted(0.3, any::<Index>()));
    let mut runner = TestRunner::new(Config::with_cases(5_000));
    let outcome = runner.run(&damage, |(frame_index, changes, cut)| {
        let frame = frame_index.get(&frames);
        let mut bytes = frame.bytes.clone();
        for (at, value) in changes {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
            // Adjust the length in the header, so that the truncation is only detected inside the body.
            if let Some(length) = bytes.len().checked_sub(8) {
                bytes[4..8].copy_from_slice(&(length as u32).to_le_bytes());
            }
        }
        let _ = (frame.verify)(&bytes);
        Ok(())
    });
    outcome.unwrap();
}
