//! Finds the backend whose server ID is encoded in a QUIC connection ID (draft-ietf-quic-load-balancers-21).
//!
//! The connection ID begins with a byte whose upper three bits are the configuration's ID. The server ID and a nonce
//! follow, either plain or encrypted together.
//!
//! A listener has one QUIC-LB configuration, and a flow's first datagram selects the backend for the whole flow. The
//! named backend is not used if it is past its drain deadline, or if it is unhealthy while another backend is
//! available. In these cases, or if the connection ID names no backend, the flow is scheduled with `maglev`.

use std::collections::BTreeMap;

use aes::Aes128;
use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use holdfast_schema::cluster::{BackendId, Group};
use holdfast_schema::config::limits::QUIC_PLAINTEXT_BYTES;
use holdfast_schema::config::{ListenerOptions, Scheduler};

/// The bit of a packet's first byte that marks a long header (RFC 8999 section 5.1).
const LONG_HEADER: u8 = 0x80;

/// A listener's QUIC-LB configuration.
#[derive(Debug)]
pub(crate) struct QuicLb {
    config_id: u8,
    id_len: usize,
    /// The cipher, and the combined length of the server ID and the nonce.
    encryption: Option<(Aes128, usize)>,
    backends: BTreeMap<Vec<u8>, BackendId>,
}

impl QuicLb {
    /// Returns `None` if the listener has another scheduler, or no backend has a server ID.
    pub(super) fn new(options: &ListenerOptions, group: &Group) -> Option<QuicLb> {
        if options.scheduler != Scheduler::QuicLb {
            return None;
        }
        let ids = group.backends.values().filter_map(|b| Some((b.spec.server_id_bytes()?, b.id)));
        let backends: BTreeMap<_, _> = ids.collect();
        let id_len = backends.keys().next()?.len();
        let encryption = options
            .quic_key_bytes()
            .zip(options.quic_nonce_length)
            .map(|(key, nonce_len)| (Aes128::new(&key.into()), id_len + usize::from(nonce_len)));
        Some(QuicLb { config_id: options.quic_config_id, id_len, encryption, backends })
    }

    /// Returns the backend whose server ID is encoded in the destination connection ID of the datagram's first packet.
    pub(crate) fn backend_of(&self, datagram: &[u8]) -> Option<BackendId> {
        let connection_id = match datagram {
            [first, rest @ ..] if first & LONG_HEADER == 0 => rest,
            [_, _, _, _, _, len, rest @ ..] => rest.get(..usize::from(*len))?,
            _ => return None,
        };
        let (_, body) =
            connection_id.split_first().filter(|(first, _)| *first >> 5 == self.config_id)?;
        let look_up = |plaintext: &[u8]| self.backends.get(plaintext.get(..self.id_len)?).copied();
        let Some((cipher, len)) = &self.encryption else { return look_up(body) };
        let ciphertext = body.get(..*len)?;
        match <[u8; 16]>::try_from(ciphertext) {
            Ok(block) => {
                let mut block = aes::Block::from(block);
                cipher.decrypt_block(&mut block);
                look_up(block.as_slice())
            }
            Err(_) => look_up(&decrypt_four_passes(cipher, ciphertext)?),
        }
    }
}

/// Reverses the draft's Feistel network. If the length is odd, each half has four bits of the middle byte.
fn decrypt_four_passes(cipher: &Aes128, ciphertext: &[u8]) -> Option<[u8; QUIC_PLAINTEXT_BYTES]> {
    let (len, mut text) = (ciphertext.len(), [0; QUIC_PLAINTEXT_BYTES]);
    text.get_mut(..len)?.copy_from_slice(ciphertext);
    // Yields `(index, mask)` for each byte in the left or right half of `text`. The mask selects that half's bits.
    let half = |is_left: bool| {
        let (range, middle) =
            if is_left { (0..len.div_ceil(2), 0xf0) } else { (len / 2..len, 0x0f) };
        range.map(move |at| (at, if 2 * at + 1 == len { middle } else { 0xff_u8 }))
    };
    for pass in (1..=4_u8).rev() {
        let reads_left = pass % 2 == 1;
        let mut input = [0_u8; 16];
        (input[14], input[15]) = (len as u8, pass);
        for (byte, (at, bits)) in input.iter_mut().zip(half(reads_left)) {
            *byte = text.get(at)? & bits;
        }
        let mut block = aes::Block::from(input);
        cipher.encrypt_block(&mut block);
        for (byte, (at, bits)) in block.iter().zip(half(!reads_left)) {
            *text.get_mut(at)? ^= byte & bits;
        }
    }
    Some(text)
}
