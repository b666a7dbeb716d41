//! Keeps a spare copy of the director's identity in a file beside the databases, so that the identity survives damage
//! to the database that holds the original.

use std::path::Path;

use super::storage_error;
use crate::codec;
use crate::codec::disk::Identity;
use crate::error::StoreError;
use crate::pki::{files, sha256};

/// The name of the file, which holds a SHA-256 checksum followed by the encoded identity.
const FILE: &str = "identity";

/// Writes the copy atomically. Only the file's owner can read it.
pub fn write(data_dir: &Path, identity: &Identity) -> Result<(), StoreError> {
    let frame = codec::encode(identity);
    let path = data_dir.join(FILE);
    let contents = [&sha256(&frame)[..], &frame].concat();
    files::write(&path, &contents, true).map_err(|e| storage_error(data_dir.display(), e))
}

/// Reads the copy. Returns `None` if it is missing or damaged.
pub fn read(data_dir: &Path) -> Option<Identity> {
    let contents = std::fs::read(data_dir.join(FILE)).ok()?;
    let (sum, frame) = contents.split_first_chunk::<32>()?;
    (*sum == sha256(frame)).then(|| codec::decode(frame).ok())?
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::storage::{Database, identity};

    #[test]
    fn identity_write_updates_spare_copy() {
        let folder = tempfile::tempdir().unwrap();
        let db = Database::open(&folder.path().join("control")).unwrap().with_spare(folder.path());
        assert_eq!(read(folder.path()), None);
        for incarnation in [1, 2] {
            let known = Identity { incarnation, key_pem: "secret".into(), ..Identity::default() };
            identity::write(&db, &known).unwrap();
            assert_eq!(read(folder.path()), Some(known));
        }
        let path = folder.path().join(FILE);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let mut contents = std::fs::read(&path).unwrap();
        contents[50] ^= 1;
        std::fs::write(&path, contents).unwrap();
        assert_eq!(read(folder.path()), None, "a damaged copy must be ignored");
    }
}
