//! Encrypts and authenticates datagrams with ChaCha20-Poly1305, and rejects replays. This module does no I/O.
//!
//! A sealed datagram consists of [`PREFIX`], its [`Reader`], the key's ID, a counter, the encrypted frame and a tag. The
//! counter is the nonce. Each direction has its own key.

use std::sync::atomic::{AtomicU64, Ordering};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::Reader;
use crate::codec::datagram::MAX_FRAME_BYTES;

/// It looks like a QUIC long header with a version that QUIC does not use.
pub(super) const PREFIX: &[u8; 5] = b"\xc0HFs1";

const ID_BYTES: usize = 8;
const ID_OFFSET: usize = PREFIX.len() + 1;
const COUNTER_OFFSET: usize = ID_OFFSET + ID_BYTES;
const HEADER_BYTES: usize = COUNTER_OFFSET + 8;
const TAG_BYTES: usize = 16;

/// The size of the largest sealed datagram.
pub(super) const MAX_BYTES: usize = HEADER_BYTES + MAX_FRAME_BYTES + TAG_BYTES;

/// The size of one direction's secret: the key's ID, and then the key.
pub(super) const SECRET_BYTES: usize = ID_BYTES + 32;

/// A datagram may be rejected once this many later ones have overtaken it. Its reader may be slower than the others.
const WINDOW: usize = 4_096;

#[derive(Debug)]
struct Key {
    id: [u8; ID_BYTES],
    cipher: LessSafeKey,
}

impl Key {
    fn new(secret: &[u8; SECRET_BYTES]) -> Option<Key> {
        let (id, key) = secret.split_first_chunk::<ID_BYTES>()?;
        Some(Key {
            id: *id,
            cipher: LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).ok()?),
        })
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..8].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// One end's keys. No method allocates or waits.
#[derive(Debug)]
pub(super) struct Keys {
    outgoing: Key,
    incoming: Key,
    next_counter: AtomicU64,
    /// For each remainder of a division by `WINDOW`, the highest counter that was accepted.
    accepted: [AtomicU64; WINDOW],
}

impl Keys {
    /// A secret may be passed as `outgoing` only once, because the nonces would repeat.
    pub(super) fn new(
        outgoing: &[u8; SECRET_BYTES],
        incoming: &[u8; SECRET_BYTES],
    ) -> Option<Keys> {
        Some(Keys {
            outgoing: Key::new(outgoing)?,
            incoming: Key::new(incoming)?,
            next_counter: AtomicU64::new(1),
            accepted: [const { AtomicU64::new(0) }; WINDOW],
        })
    }

    /// Returns the sealed datagram, unless the frame is too long.
    pub(super) fn seal<'b>(
        &self,
        reader: Reader,
        frame: &[u8],
        buffer: &'b mut [u8; MAX_BYTES],
    ) -> Option<&'b [u8]> {
        let datagram = buffer.get_mut(..HEADER_BYTES + frame.len() + TAG_BYTES)?;
        let (header, rest) = datagram.split_at_mut(HEADER_BYTES);
        let (content, trailer) = rest.split_at_mut(frame.len());
        let (key, counter) = (&self.outgoing, self.next_counter.fetch_add(1, Ordering::Relaxed));
        header[..PREFIX.len()].copy_from_slice(PREFIX);
        header[PREFIX.len()] = reader.byte();
        header[ID_OFFSET..COUNTER_OFFSET].copy_from_slice(&key.id);
        header[COUNTER_OFFSET..].copy_from_slice(&counter.to_be_bytes());
        content.copy_from_slice(frame);
        let tag = key
            .cipher
            .seal_in_place_separate_tag(nonce(counter), Aad::from(header), content)
            .ok()?;
        trailer.copy_from_slice(tag.as_ref());
        Some(&*datagram)
    }

    /// Whether a datagram has the incoming key's ID and is not too long. This does not authenticate it.
    pub(super) fn matches(&self, datagram: &[u8]) -> bool {
        datagram.get(ID_OFFSET..COUNTER_OFFSET) == Some(&self.incoming.id[..])
            && datagram.len() <= MAX_BYTES
    }

    /// Returns the frame, unless the datagram is forged or replayed.
    pub(super) fn open<'d>(&self, datagram: &'d mut [u8]) -> Option<&'d [u8]> {
        let (header, rest) = datagram.split_at_mut_checked(HEADER_BYTES)?;
        let counter = u64::from_be_bytes(*header.last_chunk::<8>()?);
        let frame =
            self.incoming.cipher.open_in_place(nonce(counter), Aad::from(header), rest).ok()?;
        let highest =
            self.accepted[counter as usize % WINDOW].fetch_max(counter, Ordering::Relaxed);
        (highest < counter).then_some(&*frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends() -> [Keys; 2] {
        [(1, 2), (2, 1)].map(|(a, b)| Keys::new(&[a; SECRET_BYTES], &[b; SECRET_BYTES]).unwrap())
    }

    fn sealed(keys: &Keys) -> Vec<u8> {
        keys.seal(Reader::Transport, b"frame", &mut [0; MAX_BYTES]).unwrap().to_vec()
    }

    fn opens(keys: &Keys, datagram: &[u8]) -> bool {
        let mut copy = datagram.to_vec();
        keys.open(&mut copy).inspect(|frame| assert_eq!(*frame, b"frame")).is_some()
    }

    #[test]
    fn damaged_or_reflected_datagram_is_rejected() {
        let [sender, receiver] = ends();
        let datagram = sealed(&sender);
        assert!(!datagram.windows(5).any(|bytes| bytes == b"frame"));
        for at in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[at] ^= 1;
            assert!(!opens(&receiver, &changed) && !opens(&receiver, &datagram[..at]));
        }
        assert!(!opens(&sender, &datagram));
        assert!(opens(&receiver, &datagram), "damaged counters must not move the window");
    }

    #[test]
    fn reordered_datagrams_are_accepted_once() {
        let [sender, receiver] = ends();
        let all = Vec::from_iter((0..3 * WINDOW).map(|_| sealed(&sender)));
        for window in all.chunks(WINDOW) {
            assert!(window.iter().rev().all(|datagram| opens(&receiver, datagram)));
        }
        assert!(!all.iter().any(|datagram| opens(&receiver, datagram)));
    }
}
