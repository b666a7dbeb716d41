//! Helps tests to apply a long pseudo-random sequence of Raft entries (a *history*), and to compare the result with the
//! checksums in `tests/frames/FORMAT`.
//!
//! Directors that run different software releases apply the same Raft entries and must reach the same state. The
//! checksums of the first format were produced by release 9c75bef.

use std::fmt::Write as _;
use std::path::PathBuf;

use crate::pki::sha256;

/// A random number generator that yields the same sequence in every run and every release (splitmix64).
pub(crate) struct SplitMix64(pub u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// True with a probability of one in `times`.
    pub fn once_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// A random element of `list`.
    pub fn pick<T: Clone>(&mut self, list: &[T]) -> T {
        list[self.below(list.len() as u64) as usize].clone()
    }
}

/// A running checksum over a sequence of events.
#[derive(Default)]
pub(crate) struct Checksum([u8; 32]);

impl Checksum {
    /// Adds the next event.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0 = sha256(&[&self.0[..], bytes].concat());
    }
}

/// Compares a history's checksum with the stored checksum. If `HOLDFAST_WRITE_FRAMES` is set and the format is
/// unreleased, the stored checksum is overwritten first.
pub(crate) fn compare(format: u16, name: &str, sum: &Checksum) {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/frames");
    let file = folder.join(format!("{format}/{name}.sum"));
    let mut text = String::new();
    sum.0
        .iter()
        .for_each(|byte| write!(text, "{byte:02x}").expect("writing to a String cannot fail"));
    if super::regenerates(format) {
        std::fs::create_dir_all(folder.join(format.to_string()))
            .expect("cannot create the fixture directory");
        std::fs::write(&file, format!("{text}\n")).expect("cannot write the checksum file");
    }
    let stored = std::fs::read_to_string(&file).unwrap_or_default();
    assert_eq!(
        text,
        stored.trim(),
        "{name}, format {format}: the same entries produce a different state than in earlier releases. Their effect \
         may change only with a new format. If no release writes the newest format yet, HOLDFAST_WRITE_FRAMES=1 \
         updates its checksum"
    );
}
