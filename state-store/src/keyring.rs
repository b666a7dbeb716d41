//! Keeps the *storage keys*, which encrypt the private keys and other secrets of proxies in the replicated state.
//!
//! Each storage key is a file of its own in the data directory, outside the databases. A copy of a database, a Raft log
//! or a snapshot therefore does not reveal these secrets. Secrets are encrypted with ChaCha20-Poly1305 and a random
//! nonce.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use holdfast_schema::cluster::{Sealed, StorageKeyId};
use parking_lot::{Mutex, RwLock};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::StoreError;
use crate::pki::{files, sha256};

/// The beginning of the name of a key's file. The key's ID follows.
const FILE_PREFIX: &str = "storage-key-";

/// The number of keys that a director keeps although no secret is sealed with them. Such a key belongs to a change that
/// is in progress or has failed.
const MAX_UNUSED_KEYS: usize = 32;

/// The length of a storage key, in bytes.
pub const KEY_LEN: usize = 32;

/// The purpose with which the private keys of certificates are sealed.
pub const PRIVATE_KEY: &str = "private key";

/// A key that seals secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StorageKey(pub(crate) [u8; KEY_LEN]);

impl fmt::Debug for StorageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StorageKey({})", self.id())
    }
}

/// The reason why a sealed secret cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    /// This director does not have the key.
    #[error("this director lacks the storage key {0}")]
    MissingKey(StorageKeyId),
    /// The authentication of the ciphertext has failed.
    #[error("the encrypted secret is damaged")]
    Damaged,
}

impl StorageKey {
    /// Generates a random key.
    pub fn generate() -> StorageKey {
        StorageKey(rand::random())
    }

    /// The key's ID, which is derived from a hash of the key.
    pub fn id(&self) -> StorageKeyId {
        let hash = sha256(&[b"holdfast storage key ID".as_slice(), &self.0].concat());
        StorageKeyId(u64::from_be_bytes(std::array::from_fn(|i| hash[i])))
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.0);
        LessSafeKey::new(key.expect("a storage key has the cipher's key length"))
    }

    /// Encrypts a secret. It can be decrypted only with the same `purpose`.
    pub fn seal(&self, purpose: &str, secret: &str) -> Sealed {
        let nonce = rand::random();
        let mut ciphertext = secret.as_bytes().to_vec();
        let (unique, aad) = (Nonce::assume_unique_for_key(nonce), Aad::from(purpose));
        let sealed = self.cipher().seal_in_place_append_tag(unique, aad, &mut ciphertext);
        sealed.expect("a secret is far shorter than the cipher's limit of 256 GiB");
        Sealed { key: self.id(), nonce, ciphertext }
    }

    fn unseal(&self, purpose: &str, sealed: &Sealed) -> Option<String> {
        let mut buffer = sealed.ciphertext.clone();
        let nonce = Nonce::assume_unique_for_key(sealed.nonce);
        let plain = self.cipher().open_in_place(nonce, Aad::from(purpose), &mut buffer).ok()?;
        String::from_utf8(plain.to_vec()).ok()
    }
}

/// The storage keys that this director has on its disk.
pub struct Keyring {
    data_dir: PathBuf,
    keys: RwLock<BTreeMap<StorageKeyId, StorageKey>>,
    /// Held while files are written, so that readers of `keys` never wait for the disk.
    writing: Mutex<()>,
    changed: watch::Sender<()>,
}

impl Keyring {
    /// Reads the keys in a data directory. A damaged file is skipped, because other directors can supply its key.
    pub fn open(data_dir: &Path) -> Keyring {
        let mut keys = BTreeMap::new();
        for entry in std::fs::read_dir(data_dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_key = entry.file_name().to_string_lossy().starts_with(FILE_PREFIX);
            if !is_key || path.extension().is_some() {
                continue;
            }
            match read_key(&path).filter(|key| file(data_dir, key.id()) == path) {
                Some(key) => {
                    if let Err(error) = write_key(data_dir, &key) {
                        tracing::warn!(%error, "cannot make a storage key's file private");
                    }
                    keys.insert(key.id(), key);
                }
                None => tracing::warn!(path = %path.display(), "cannot read a storage key"),
            }
        }
        Keyring {
            data_dir: data_dir.to_owned(),
            keys: RwLock::new(keys),
            writing: Mutex::new(()),
            changed: watch::Sender::new(()),
        }
    }

    /// Makes the keyring notify `changed` whenever a key is added. Other components may notify the same channel.
    pub(crate) fn reporting_to(self, changed: watch::Sender<()>) -> Keyring {
        Keyring { changed, ..self }
    }

    /// Returns a key, if this director has it.
    pub fn get(&self, id: StorageKeyId) -> Option<StorageKey> {
        self.keys.read().get(&id).cloned()
    }

    /// Returns those of the keys that this director lacks.
    pub fn missing(&self, ids: &[StorageKeyId]) -> Vec<StorageKeyId> {
        let keys = self.keys.read();
        ids.iter().copied().filter(|id| !keys.contains_key(id)).collect()
    }

    /// The IDs of all keys.
    pub fn ids(&self) -> Vec<StorageKeyId> {
        self.keys.read().keys().copied().collect()
    }

    /// Decrypts a secret that [`StorageKey::seal`] has encrypted.
    pub fn unseal(&self, purpose: &str, sealed: &Sealed) -> Result<String, UnsealError> {
        let key = self.get(sealed.key).ok_or(UnsealError::MissingKey(sealed.key))?;
        key.unseal(purpose, sealed).ok_or(UnsealError::Damaged)
    }

    /// Adds a key, which is on the disk when this function returns. `in_use` lists the keys that secrets are sealed
    /// with. If there are too many other keys, the oldest of them is deleted.
    pub fn insert(&self, key: &StorageKey, in_use: &[StorageKeyId]) -> Result<(), StoreError> {
        let _writing = self.writing.lock();
        write_key(&self.data_dir, key)?;
        if self.keys.write().insert(key.id(), key.clone()).is_some() {
            return Ok(());
        }
        self.changed.send_replace(());
        let mut unused = self.ids();
        unused.retain(|id| *id != key.id() && !in_use.contains(id));
        let written = |id: &StorageKeyId| {
            file(&self.data_dir, *id).metadata().and_then(|meta| meta.modified()).ok()
        };
        if unused.len() >= MAX_UNUSED_KEYS
            && let Some(oldest) = unused.into_iter().min_by_key(written)
        {
            self.keys.write().remove(&oldest);
            // A file that remains is read again at the next start, which does no harm.
            let _ = std::fs::remove_file(file(&self.data_dir, oldest));
        }
        Ok(())
    }

    /// Subscribes to a channel that is notified whenever a key is added. It may also be notified for other reasons.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

fn file(data_dir: &Path, id: StorageKeyId) -> PathBuf {
    data_dir.join(format!("{FILE_PREFIX}{id}"))
}

fn read_key(path: &Path) -> Option<StorageKey> {
    std::fs::read(path).ok()?.try_into().ok().map(StorageKey)
}

/// Writes a key's file, unless the file is intact and private.
fn write_key(data_dir: &Path, key: &StorageKey) -> Result<(), StoreError> {
    let path = file(data_dir, key.id());
    let is_private = path.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o077 == 0);
    if is_private && read_key(&path).as_ref() == Some(key) {
        return Ok(());
    }
    files::write(&path, &key.0, true).map_err(|error| StoreError::Storage {
        location: "the storage key".to_owned(),
        cause: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring_with_key() -> (tempfile::TempDir, Keyring, StorageKey) {
        let dir = tempfile::tempdir().unwrap();
        let (keyring, key) = (Keyring::open(dir.path()), StorageKey::generate());
        keyring.insert(&key, &[]).unwrap();
        (dir, keyring, key)
    }

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn secret_opens_only_with_its_key_and_purpose() {
        let (_dir, keyring, key) = keyring_with_key();
        let mut sealed = key.seal("test", "the private key");
        assert!(!sealed.ciphertext.windows(7).any(|w| w == b"private"));
        assert_ne!(sealed.nonce, key.seal("test", "the private key").nonce);
        assert_eq!(keyring.unseal("test", &sealed).unwrap(), "the private key");
        assert_eq!(keyring.unseal("other", &sealed), Err(UnsealError::Damaged));
        sealed.ciphertext[0] ^= 1;
        assert_eq!(keyring.unseal("test", &sealed), Err(UnsealError::Damaged));
        let foreign = StorageKey::generate().seal("test", "x");
        assert_eq!(keyring.unseal("test", &foreign), Err(UnsealError::MissingKey(foreign.key)));
        assert_eq!(format!("{key:?}"), format!("StorageKey({})", key.id()));
    }

    #[test]
    fn key_survives_restart_in_private_file() {
        let (dir, _, key) = keyring_with_key();
        let path = file(dir.path(), key.id());
        assert_eq!(mode(&path), 0o600);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(Keyring::open(dir.path()).get(key.id()), Some(key));
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn damaged_file_is_skipped_and_rewritten() {
        let (dir, running, key) = keyring_with_key();
        for damaged in [&[7; KEY_LEN][..], b"short"] {
            std::fs::write(file(dir.path(), key.id()), damaged).unwrap();
            assert_eq!(Keyring::open(dir.path()).ids(), []);
            running.insert(&key, &[]).unwrap();
            assert_eq!(Keyring::open(dir.path()).missing(&[key.id()]), []);
        }
    }

    #[test]
    fn unused_keys_are_bounded_and_used_key_stays() {
        let (dir, keyring, used) = keyring_with_key();
        let changes = keyring.subscribe();
        for _ in 0..MAX_UNUSED_KEYS + 3 {
            keyring.insert(&StorageKey::generate(), &[used.id()]).unwrap();
        }
        assert!(changes.has_changed().unwrap());
        let reopened = Keyring::open(dir.path());
        assert_eq!(reopened.ids().len(), MAX_UNUSED_KEYS + 1);
        assert!(reopened.get(used.id()).is_some());
    }
}
