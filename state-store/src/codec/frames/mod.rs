//! Compares frames of every kind, in every layout, with the fixtures in `tests/frames`. A frame is an encoded message
//! or record, and its layout is the format version that introduced its encoding.
//!
//! The fixtures in `tests/frames/1` were written by release 9c75bef and never change. `HOLDFAST_WRITE_FRAMES=1`
//! regenerates the fixtures of a format that no release writes yet.

mod fixtures;
pub(crate) mod history;
pub(crate) mod values;

use std::fmt::Debug;
use std::path::PathBuf;

use holdfast_schema::format::Format;

use super::{Framed, decode, encode, layout};
use fixtures::Fixtures;
use values::Samples;

/// The newest format that a release writes.
const RELEASED: Format = Format::ELEVENTH;

/// Whether this run overwrites the fixtures of a format.
fn regenerates(format: u16) -> bool {
    format > RELEASED.0 && std::env::var_os("HOLDFAST_WRITE_FRAMES").is_some()
}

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

#[test]
fn frames_match_fixtures_of_every_format() {
    let (mut stored, mut problems) = (Fixtures::new(), Vec::new());
    for format in 1..=Format::NEWEST.0 {
        let (mut frames, mut current) = (Vec::new(), Fixtures::new());
        for kind in Samples(format).kinds() {
            for frame in Samples(format).frames(kind) {
                // If a frame's header names an older layout, the frame must match the fixture that the older release wrote.
                let claimed = layout(&frame.bytes).unwrap_or_default().min(format);
                let name = format!("{claimed}/{kind:?}/{}", frame.name);
                if claimed == format {
                    current.insert(name.clone(), frame.bytes.clone());
                }
                frames.push((name, frame));
            }
        }
        let folder = PathBuf::from(format!("{}/tests/frames/{format}", env!("CARGO_MANIFEST_DIR")));
        let file = folder.join("frames.txt");
        if regenerates(format) {
            std::fs::create_dir_all(folder).unwrap();
            std::fs::write(&file, fixtures::format(&current, &stored)).unwrap();
        }
        fixtures::parse(&std::fs::read_to_string(file).unwrap_or_default(), &mut stored);
        for (name, frame) in frames {
            let problem = match stored.get(&name) {
                Some(bytes) if *bytes == frame.bytes => (frame.verify)(bytes),
                _ if !current.contains_key(&name) => {
                    Some(format!("contains data of format {format}; see `Framed::layout`"))
                }
                Some(_) => Some("is encoded differently from its fixture".to_owned()),
                None => Some("has no fixture".to_owned()),
            };
            problems.extend(problem.map(|problem| format!("{name}: {problem}")));
        }
        let own = stored.keys().filter(|name| name.starts_with(&format!("{format}/")));
        let obsolete = own.filter(|name| !current.contains_key(*name));
        problems.extend(obsolete.map(|name| format!("{name} is no longer written")));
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
