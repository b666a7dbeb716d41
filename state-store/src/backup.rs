//! Writes and reads a cluster's backup file. The file holds the members, configuration and keys, and is encrypted with
//! a passphrase.
//!
//! | bytes | field |
//! |---|---|
//! | 16 | `holdfast-backup\n` |
//! | 2 | version (all numbers little endian) |
//! | 4 | iterations of PBKDF2-HMAC-SHA256 |
//! | 16 | salt |
//! | 12 | nonce |
//! | 8 | length of the next field |
//! | n | the content, encrypted with ChaCha20-Poly1305, which also authenticates the fields above |
//! | 32 | SHA-256 of all fields above, to distinguish a damaged file from a wrong passphrase |
//!
//! In version 1, the content is an encoded [`ControlRecord`]. In version 2, the number of storage keys (4 bytes) and
//! these keys precede the record. In version 3, the keys are followed by the number of revisions in the history
//! (4 bytes), and by each revision's length (4 bytes) and frame. A backup has the oldest version that can represent it.

use std::num::NonZeroU32;

use holdfast_schema::config::limits::BACKUP_BYTES;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;

use crate::codec;
use crate::codec::disk::ControlRecord;
pub use crate::error::BackupError;
use crate::history::History;
use crate::keyring::{KEY_LEN, StorageKey};
use crate::limits::{BACKUP_VERSION, MIN_PASSPHRASE_LEN};
use crate::pki::sha256;

const MAGIC: &[u8; 16] = b"holdfast-backup\n";
/// The number of PBKDF2 iterations. Each guess at the passphrase then takes about a quarter of a second.
const ITERATIONS: u32 = 600_000;
/// The maximum iteration count that a file may specify. The limit prevents a damaged file from keeping a director busy.
const MAX_ITERATIONS: u32 = 10_000_000;
const SALT_LEN: usize = 16;
const HEADER_LEN: usize = MAGIC.len() + 2 + 4 + SALT_LEN + NONCE_LEN + 8;
const CHECKSUM_LEN: usize = 32;

/// The content of a backup file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backup {
    /// The control group's state.
    pub record: ControlRecord,
    /// The keys that the secrets in the record are sealed with.
    pub storage_keys: Vec<StorageKey>,
    /// The configuration's history.
    pub history: History,
}

impl Backup {
    /// Returns the oldest version that can represent this backup, and the content in that version.
    fn encode(&self) -> (u16, Vec<u8>) {
        let record = codec::encode(&self.record);
        if self.storage_keys.is_empty() && self.history.is_empty() {
            return (1, record);
        }
        let mut content = (self.storage_keys.len() as u32).to_le_bytes().to_vec();
        content.extend(self.storage_keys.iter().flat_map(|key| key.0));
        if !self.history.is_empty() {
            let frames = self.history.frames();
            content.extend((frames.len() as u32).to_le_bytes());
            for frame in frames {
                content.extend((frame.len() as u32).to_le_bytes());
                content.extend(frame);
            }
        }
        content.extend(record);
        (if self.history.is_empty() { 2 } else { 3 }, content)
    }

    fn decode(version: u16, mut content: &[u8]) -> Result<Backup, BackupError> {
        let cut = || BackupError::Content("it is incomplete".to_owned());
        let mut storage_keys = Vec::new();
        if version >= 2 {
            let (count, rest) = content.split_first_chunk().ok_or_else(cut)?;
            content = rest;
            for _ in 0..u32::from_le_bytes(*count) {
                let (key, rest) = content.split_first_chunk::<KEY_LEN>().ok_or_else(cut)?;
                storage_keys.push(StorageKey(*key));
                content = rest;
            }
        }
        let mut frames = Vec::new();
        if version >= 3 {
            let (count, rest) = content.split_first_chunk().ok_or_else(cut)?;
            content = rest;
            for _ in 0..u32::from_le_bytes(*count) {
                let (length, rest) = content.split_first_chunk().ok_or_else(cut)?;
                let length = u32::from_le_bytes(*length) as usize;
                let (frame, rest) = rest.split_at_checked(length).ok_or_else(cut)?;
                frames.push(frame);
                content = rest;
            }
        }
        let history = History::from_frames(frames).map_err(BackupError::Content)?;
        let record = codec::decode(content).map_err(|e| BackupError::Content(e.to_string()))?;
        Ok(Backup { record, storage_keys, history })
    }
}

fn key(passphrase: &str, salt: &[u8], iterations: u32) -> Result<LessSafeKey, BackupError> {
    let iterations = NonZeroU32::new(iterations).filter(|n| n.get() <= MAX_ITERATIONS);
    let iterations = iterations.ok_or(BackupError::Damaged)?;
    let mut key = [0; 32];
    let secret = passphrase.as_bytes();
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, secret, &mut key);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).map_err(|_| BackupError::Damaged)?;
    Ok(LessSafeKey::new(key))
}

/// Encrypts a backup into a file. Deriving the key takes noticeable CPU time.
pub fn seal(backup: &Backup, passphrase: &str) -> Result<Vec<u8>, BackupError> {
    if passphrase.len() < MIN_PASSPHRASE_LEN {
        return Err(BackupError::PassphraseTooShort);
    }
    seal_with(backup, passphrase, ITERATIONS)
}

fn seal_with(backup: &Backup, passphrase: &str, iterations: u32) -> Result<Vec<u8>, BackupError> {
    let (salt, nonce): ([u8; SALT_LEN], [u8; NONCE_LEN]) = (rand::random(), rand::random());
    let (version, mut sealed) = backup.encode();
    let length = (sealed.len() + CHACHA20_POLY1305.tag_len()) as u64;
    if length > (BACKUP_BYTES - HEADER_LEN - CHECKSUM_LEN) as u64 {
        return Err(BackupError::TooLarge);
    }
    let mut file = MAGIC.to_vec();
    file.extend(version.to_le_bytes());
    file.extend(iterations.to_le_bytes());
    file.extend(salt);
    file.extend(nonce);
    file.extend(length.to_le_bytes());
    key(passphrase, &salt, iterations)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(&file[..]),
            &mut sealed,
        )
        .map_err(|_| BackupError::TooLarge)?;
    file.extend(sealed);
    file.extend(sha256(&file));
    Ok(file)
}

/// Decrypts a backup file.
pub fn open(file: &[u8], passphrase: &str) -> Result<Backup, BackupError> {
    let prefix_len = file.len().min(MAGIC.len());
    if file[..prefix_len] != MAGIC[..prefix_len] || prefix_len == 0 {
        return Err(BackupError::NotABackup);
    }
    let cut = |want: usize| BackupError::Truncated { have: file.len() as u64, want: want as u64 };
    let (header, rest) = file.split_at_checked(HEADER_LEN).ok_or(cut(HEADER_LEN))?;
    let mut fields = &header[MAGIC.len()..];
    let version = u16::from_le_bytes(take(&mut fields));
    if version > BACKUP_VERSION {
        return Err(BackupError::Newer(version));
    }
    let iterations = u32::from_le_bytes(take(&mut fields));
    let (salt, nonce): ([u8; SALT_LEN], [u8; NONCE_LEN]) = (take(&mut fields), take(&mut fields));
    let length = u64::from_le_bytes(take(&mut fields));
    let want = length.saturating_add((HEADER_LEN + CHECKSUM_LEN) as u64);
    if (file.len() as u64) < want {
        return Err(BackupError::Truncated { have: file.len() as u64, want });
    }
    let (body, checksum) = file.split_at(file.len() - CHECKSUM_LEN);
    if file.len() as u64 > want || sha256(body) != *checksum {
        return Err(BackupError::Damaged);
    }
    let mut sealed = rest[..rest.len() - CHECKSUM_LEN].to_vec();
    let plain = key(passphrase, &salt, iterations)?
        .open_in_place(Nonce::assume_unique_for_key(nonce), Aad::from(header), &mut sealed)
        .map_err(|_| BackupError::Passphrase)?;
    Backup::decode(version, plain)
}

/// Removes and returns the next `N` bytes of a header. The caller has already checked the header's length.
fn take<const N: usize>(from: &mut &[u8]) -> [u8; N] {
    let (first, rest) = from.split_first_chunk().expect("the header has all its fields");
    *from = rest;
    *first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;

    const SECRET: &str = "correct horse";

    fn sealed() -> (Backup, Vec<u8>) {
        let backup = Backup {
            record: Cluster::of(3).record,
            storage_keys: Vec::new(),
            history: History::default(),
        };
        let file = seal_with(&backup, SECRET, 10).unwrap();
        (backup, file)
    }

    #[test]
    fn only_backup_with_storage_keys_has_version_two() {
        let (mut backup, file) = sealed();
        assert_eq!(file[MAGIC.len()], 1);
        assert_eq!(backup.encode().1, codec::encode(&backup.record));
        backup.storage_keys = vec![StorageKey::generate(), StorageKey::generate()];
        let file = seal_with(&backup, SECRET, 10).unwrap();
        assert_eq!(file[MAGIC.len()], 2);
        assert!(!file.windows(KEY_LEN).any(|w| w == backup.storage_keys[0].0));
        assert_eq!(open(&file, SECRET).unwrap(), backup);
        assert!(Backup::decode(2, &backup.encode().1[..40]).is_err());
    }

    #[test]
    fn backup_with_history_has_version_three() {
        let (mut backup, _) = sealed();
        backup.history.begin(&backup.record.cluster);
        let file = seal_with(&backup, SECRET, 10).unwrap();
        assert_eq!(file[MAGIC.len()], 3);
        assert_eq!(open(&file, SECRET).unwrap(), backup);
        assert!(Backup::decode(3, &backup.encode().1[..20]).is_err());
    }

    #[test]
    fn backup_round_trips_and_contains_no_plaintext() {
        let (backup, file) = sealed();
        assert_eq!(open(&file, SECRET).unwrap(), backup);
        let shows = |text: &[u8]| file.windows(text.len()).any(|w| w == text);
        // Search only for long strings, because short ones can occur in random bytes.
        assert!(!shows(b"certificate") && !shows(backup.record.cluster.cluster_id.as_bytes()));
        assert_ne!(
            file,
            seal_with(&backup, SECRET, 10).unwrap(),
            "each backup gets a new salt and nonce"
        );
        assert_eq!(seal(&backup, "short").unwrap_err(), BackupError::PassphraseTooShort);
        assert_eq!(open(&seal(&backup, SECRET).unwrap(), SECRET).unwrap(), backup);
    }

    #[test]
    fn each_kind_of_unreadable_backup_has_distinct_error() {
        let (_, file) = sealed();
        assert_eq!(open(&file, "wrong horse").unwrap_err(), BackupError::Passphrase);
        assert_eq!(open(b"", SECRET).unwrap_err(), BackupError::NotABackup);
        assert_eq!(
            open(b"kind = \"cluster\"\n and more", SECRET).unwrap_err(),
            BackupError::NotABackup
        );
        for cut in 1..file.len() {
            let error = open(&file[..cut], SECRET).unwrap_err();
            assert!(matches!(error, BackupError::Truncated { .. }), "{cut}: {error}");
        }
        let mut newer = file.clone();
        newer[MAGIC.len()] = 9;
        assert_eq!(open(&newer, SECRET).unwrap_err(), BackupError::Newer(9));
        let mut long = file.clone();
        long.push(0);
        assert_eq!(open(&long, SECRET).unwrap_err(), BackupError::Damaged);
    }

    #[test]
    fn corruption_of_any_byte_is_detected() {
        let (_, file) = sealed();
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 0x40;
            let error = open(&damaged, SECRET).unwrap_err();
            assert_ne!(
                error,
                BackupError::Passphrase,
                "byte {at}: damage was blamed on the passphrase"
            );
        }
    }

    #[test]
    fn backup_that_no_restore_accepts_is_not_written() {
        let (mut backup, _) = sealed();
        backup.record.cluster.cluster_id = "0".repeat(BACKUP_BYTES);
        assert_eq!(seal_with(&backup, SECRET, 10).err(), Some(BackupError::TooLarge));
    }
}
