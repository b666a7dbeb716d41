//! Reassembles received data in order.

use std::collections::BTreeMap;

/// Puts segments into order. The SYN has position 0 in the stream, so the first data byte has position 1.
#[derive(Clone, Default, Debug)]
pub(super) struct Reassembly {
    next: i64,
    out_of_order: BTreeMap<i64, Vec<u8>>,
    ready: Vec<u8>,
    fin: Option<i64>,
}

impl Reassembly {
    /// Creates the state of a stream whose SYN has just been received.
    pub(super) fn new() -> Reassembly {
        Reassembly { next: 1, ..Reassembly::default() }
    }

    /// The next expected position. A received FIN counts as one position.
    pub(super) fn next(&self) -> i64 {
        self.next
    }

    /// Counts `bytes` as received without delivering them.
    pub(super) fn skip(&mut self, bytes: i64) {
        self.next += bytes;
    }

    /// Whether the FIN and all data before it were received.
    pub(super) fn finished(&self) -> bool {
        self.fin.is_some_and(|fin| self.next > fin)
    }

    /// Stores data that begins at `at`, optionally followed by a FIN. `limit` is the end of the window.
    pub(super) fn insert(&mut self, at: i64, data: &[u8], fin: bool, limit: i64) {
        if self.finished() {
            return;
        }
        let end = at + data.len() as i64;
        if fin && end < limit {
            self.fin = self.fin.or(Some(end));
        }
        // Discard data beyond the window or the FIN. Data that was already received stays unchanged.
        let end = end.min(limit).min(self.fin.unwrap_or(i64::MAX));
        let from = at.max(self.next);
        if from < end {
            let chunk = &data[(from - at) as usize..(end - at) as usize];
            let known = self.out_of_order.get(&from).map_or(0, Vec::len);
            if chunk.len() > known {
                self.out_of_order.insert(from, chunk.to_vec());
            }
        }
        while let Some(entry) = self.out_of_order.first_entry() {
            if *entry.key() > self.next {
                break;
            }
            let (at, chunk) = entry.remove_entry();
            let skip = (self.next - at) as usize;
            if let Some(rest) = chunk.get(skip..) {
                self.ready.extend_from_slice(rest);
                self.next += rest.len() as i64;
            }
        }
        if self.fin == Some(self.next) {
            self.next += 1;
        }
    }

    /// Removes and returns the in-order data that has not been read yet.
    pub(super) fn read(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The stream is delivered exactly once, even if its segments are reordered, overlap or are repeated.
        #[test]
        fn segments_in_any_order_reassemble_correctly(
            len in 1_usize..300,
            segments in proptest::collection::vec((0_usize..300, 1_usize..80), 0..40),
        ) {
            let stream: Vec<u8> = (0..len).map(|i| (i * 7 + i / 256) as u8).collect();
            let mut reassembly = Reassembly::new();
            let mut got = Vec::new();
            let mut send = |from: usize, to: usize| {
                let (from, to) = (from.min(len), to.min(len));
                reassembly.insert(1 + from as i64, &stream[from..to], to == len, 10_000);
                got.extend(reassembly.read());
                reassembly.next()
            };
            for (from, count) in segments {
                send(from, from + count);
            }
            let mut at = 0;
            while at < len {
                send(at, at + 13);
                at += 13;
            }
            prop_assert_eq!(send(len, len), 1 + len as i64 + 1);
            prop_assert_eq!(got, stream);
            prop_assert!(reassembly.finished());
        }
    }

    #[test]
    fn data_beyond_window_or_fin_is_discarded() {
        let mut reassembly = Reassembly::new();
        reassembly.insert(1, &[1; 10], true, 6);
        assert_eq!((reassembly.read().len(), reassembly.finished()), (5, false));
        reassembly.insert(6, &[1; 2], true, 20);
        reassembly.insert(9, &[2; 2], false, 20);
        assert_eq!(reassembly.read().len(), 2);
        assert!(reassembly.finished());
    }
}
