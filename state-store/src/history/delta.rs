//! Encodes a byte string as its difference from another byte string, the *base*.
//!
//! The result is replicated state, so the algorithm must give the same result in every release. A compression library
//! does not guarantee that, and its window is too small for a large configuration.

use std::collections::HashMap;

use crate::codec::MAX_BODY_BYTES;
use crate::codec::disk::Fragment;

/// The size of the blocks of the base that are searched for in the target.
const BLOCK: usize = 32;

/// The encoded size of a fragment without its literal bytes.
const FRAGMENT_OVERHEAD: usize = 16;

/// Returns fragments that need no base.
pub fn whole(bytes: Vec<u8>) -> Vec<Fragment> {
    vec![Fragment { literal: bytes, from: 0, length: 0 }]
}

/// The number of bytes that the fragments occupy in a record.
pub fn size(fragments: &[Fragment]) -> usize {
    fragments.iter().map(|fragment| FRAGMENT_OVERHEAD + fragment.literal.len()).sum()
}

fn equal_run<'b>(a: impl Iterator<Item = &'b u8>, b: impl Iterator<Item = &'b u8>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the fragments from which [`apply`] rebuilds `target`. The time is linear in the size of the inputs.
pub fn encode(base: &[u8], target: &[u8]) -> Vec<Fragment> {
    let fragment = |literal: &[u8], from: usize, length: usize| Fragment {
        literal: literal.to_vec(),
        from: from as u32,
        length: length as u32,
    };
    // Most changes are small and in one place, so only the part between the common ends is indexed.
    let prefix = equal_run(base.iter(), target.iter());
    let suffix = equal_run(base[prefix..].iter().rev(), target[prefix..].iter().rev());
    let (base, target) = (&base[..base.len() - suffix], &target[..target.len() - suffix]);
    let mut blocks = HashMap::new();
    for (number, block) in base[prefix..].as_chunks::<BLOCK>().0.iter().enumerate() {
        blocks.entry(block.as_slice()).or_insert(prefix + number * BLOCK);
    }
    let mut fragments = vec![fragment(&[], 0, prefix)];
    let (mut done, mut at) = (prefix, prefix);
    while let Some(window) = target.get(at..at + BLOCK) {
        let Some(&from) = blocks.get(window) else {
            at += 1;
            continue;
        };
        let before = equal_run(base[..from].iter().rev(), target[done..at].iter().rev());
        let after = equal_run(base[from..].iter(), target[at..].iter());
        fragments.push(fragment(&target[done..at - before], from - before, before + after));
        at += after;
        done = at;
    }
    fragments.push(fragment(&target[done..], base.len(), suffix));
    fragments
}

/// Rebuilds a byte string. Returns `None` if the fragments do not belong to this base.
pub fn apply(base: &[u8], fragments: &[Fragment]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(base.len());
    for Fragment { literal, from, length } in fragments {
        bytes.extend_from_slice(literal);
        bytes.extend_from_slice(base.get(*from as usize..)?.get(..*length as usize)?);
        if bytes.len() > MAX_BODY_BYTES {
            return None;
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    proptest! {
        #[test]
        fn edited_bytes_round_trip_with_bounded_size(
            base in vec(0u8..3, 0..2_000),
            edits in vec((any::<Index>(), 0usize..80, vec(0u8..3, 0..40)), 0..6),
        ) {
            let mut target = base.clone();
            for (at, removed, inserted) in edits {
                let at = at.index(target.len() + 1);
                target.splice(at..(at + removed).min(target.len()), inserted);
            }
            let fragments = encode(&base, &target);
            prop_assert!(size(&fragments) <= target.len() + 2 * FRAGMENT_OVERHEAD);
            prop_assert_eq!(apply(&base, &fragments), Some(target));
        }
    }

    #[test]
    fn distant_edits_need_few_bytes() {
        let base: Vec<u8> = (0..50_000u32).flat_map(u32::to_le_bytes).collect();
        let mut target = base.clone();
        target.insert(10, 0xff);
        target.drain(90_000..90_100);
        target[199_000] = 0xfe;
        assert!(size(&encode(&base, &target)) < 100);
    }

    #[test]
    fn fragment_beyond_the_base_is_rejected() {
        assert_eq!(apply(&[1, 2], &[Fragment { literal: vec![], from: 1, length: 2 }]), None);
    }
}
