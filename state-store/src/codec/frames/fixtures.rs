//! Reads and writes the files `tests/frames/FORMAT/frames.txt`.
//!
//! A frame begins with the line `FORMAT/KIND/NAME:`. Each further line holds bytes in hex, or repeats bytes of an
//! earlier frame as `START..END of FORMAT/KIND/NAME`. These references keep the files small, because many frames
//! contain the cluster state, which changes little between formats.

use std::collections::{BTreeMap, HashMap};

/// Frames by their full names.
pub type Fixtures = BTreeMap<String, Vec<u8>>;

const LINE_BYTES: usize = 48;
const MIN_REPEATED_BYTES: usize = 2 * LINE_BYTES;

/// Parses a fixture file and adds its frames to `stored`, which holds the frames of earlier formats.
pub fn parse(text: &str, stored: &mut Fixtures) {
    let mut name = "";
    for line in text.lines() {
        let bytes = if let Some(label) = line.strip_suffix(':') {
            name = label;
            Vec::new()
        } else if let Some((range, source)) = line.split_once(" of ") {
            let (start, end) = range.split_once("..").expect(line);
            stored[source][start.parse().expect(line)..end.parse().expect(line)].to_vec()
        } else {
            let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect(line);
            (0..line.len()).step_by(2).map(byte).collect()
        };
        stored.entry(name.to_owned()).or_default().extend(bytes);
    }
}

/// Renders `frames` as the text of a fixture file.
pub fn format(frames: &Fixtures, earlier: &Fixtures) -> String {
    let (mut text, mut sources) = (String::new(), Sources::default());
    for (name, bytes) in earlier.iter() {
        sources.add(name, bytes);
    }
    for (name, bytes) in frames {
        text += &format!("{name}:\n");
        let mut rest = &bytes[..];
        while let Some(line) = rest.chunks(LINE_BYTES).next() {
            if let Some((length, source, start)) = sources.longest_match(rest) {
                text += &format!("{start}..{} of {source}", start + length);
                rest = &rest[length..];
            } else {
                text.extend(line.iter().map(|byte| format!("{byte:02x}")));
                rest = &rest[line.len()..];
            }
            text.push('\n');
        }
        sources.add(name, bytes);
    }
    text
}

/// A frame's name, an offset, and the bytes from that offset on.
type Suffix<'a> = (&'a str, usize, &'a [u8]);

/// An index of the suffixes of earlier frames. The key is a suffix's first `MIN_REPEATED_BYTES` bytes.
#[derive(Default)]
struct Sources<'a>(HashMap<&'a [u8], Vec<Suffix<'a>>>);

impl<'a> Sources<'a> {
    fn add(&mut self, name: &'a str, bytes: &'a [u8]) {
        for (at, window) in bytes.windows(MIN_REPEATED_BYTES).enumerate() {
            self.0.entry(window).or_default().push((name, at, &bytes[at..]));
        }
    }

    /// Finds the longest prefix of `bytes` that occurs in an earlier frame. Returns its length, the frame and the
    /// offset.
    fn longest_match(&self, bytes: &[u8]) -> Option<(usize, &str, usize)> {
        let shared = |other: &[u8]| other.iter().zip(bytes).take_while(|(a, b)| a == b).count();
        let suffixes = self.0.get(bytes.get(..MIN_REPEATED_BYTES)?)?;
        suffixes.iter().map(|&(name, at, suffix)| (shared(suffix), name, at)).max()
    }
}

#[test]
fn repeated_bytes_are_stored_once() {
    let mut stored = Fixtures::from([("old".to_owned(), Vec::from_iter(0..200))]);
    let new = Fixtures::from([("new".to_owned(), Vec::from_iter(50..202))]);
    let text = format(&new, &stored);
    assert_eq!(text, "new:\n50..200 of old\nc8c9\n");
    parse(&text, &mut stored);
    assert_eq!(stored["new"], new["new"]);
}
