//! Seals the secrets in the log entries and snapshots that a tie-breaker receives. This module does no I/O.
//!
//! A tie-breaker must apply the control log, and must be able to pass it to a director that has missed a part. Directors
//! therefore encrypt only values that the state machine copies without reading: the CA's key, the shared secret, and the
//! free text of the configuration. Applying sealed entries to a sealed state then yields the sealed result.
//!
//! The key derives from the bucket key, which never changes and which every director has from its join. A sealed state
//! has zeros in its place. A member that has the bucket key opens whatever it receives.
//!
//! The state machine must not read free text of the configuration, except for the keys that `sealing/settings.rs`
//! lists.

mod frames;
mod settings;

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    ClusterSecret, ClusterState, ControlCommand, DirectorId, Edit, ExtensionCommand, PROXY_GROUP,
    RevisionCommand, ServiceCommand,
};
use holdfast_schema::format::Format;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// The bucket key of a sealed state.
const NO_KEY: BucketKey = BucketKey([0; 16]);

const DAMAGED: &str = "a sealed secret is damaged";

/// Whether the secrets in this state are sealed.
pub fn is_sealed(cluster: &ClusterState) -> bool {
    cluster.bucket_key == NO_KEY
}

/// Whether a command may contain secrets. A tie-breaker must not receive such a proposal, and could not validate it.
pub fn has_secrets(command: &ControlCommand) -> bool {
    matches!(
        command,
        ControlCommand::Configure { .. }
            | ControlCommand::Revision(RevisionCommand::Create(_) | RevisionCommand::Edit(_))
            | ControlCommand::Service(ServiceCommand::Put(..))
            | ControlCommand::ReplaceAuthority { .. }
            | ControlCommand::Extension(ExtensionCommand::ReplaceSecret(_))
    )
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Seal,
    Open,
}

/// Either seals or opens secrets.
#[derive(Clone, Copy)]
pub struct Sealing {
    key: BucketKey,
    direction: Direction,
}

impl Sealing {
    /// Seals secrets. Returns `None` if they are already sealed, or if a director may be unable to open them.
    pub fn sealer(cluster: &ClusterState) -> Option<Sealing> {
        (cluster.format >= Format::TWELFTH && !is_sealed(cluster))
            .then_some(Sealing { key: cluster.bucket_key, direction: Direction::Seal })
    }

    /// Like [`Sealing::sealer`], but also returns `None` if the recipient is a director.
    pub fn towards(cluster: &ClusterState, recipient: DirectorId) -> Option<Sealing> {
        Sealing::sealer(cluster).filter(|_| !cluster.members.contains_key(&recipient))
    }

    /// Opens secrets. Returns `None` if this state lacks the key.
    pub fn opener(cluster: &ClusterState) -> Option<Sealing> {
        (!is_sealed(cluster))
            .then_some(Sealing { key: cluster.bucket_key, direction: Direction::Open })
    }

    fn seals(&self) -> bool {
        self.direction == Direction::Seal
    }

    fn derive(&self, purpose: &str, input: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.key.0));
        for part in [b"holdfast sealing ", purpose.as_bytes(), b"\0", input] {
            context.update(part);
        }
        context.sign()
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, self.derive("key", &[]).as_ref());
        LessSafeKey::new(key.expect("SHA-256 has the cipher's key length"))
    }

    /// The nonce is a MAC of the secret, so that an unchanged secret adds nothing to the history's differences.
    fn encrypt(&self, mut secret: Vec<u8>) -> String {
        let mac = self.derive("nonce", &secret);
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|i| mac.as_ref()[i]);
        let unique = Nonce::assume_unique_for_key(nonce);
        let sealed = self.cipher().seal_in_place_append_tag(unique, Aad::empty(), &mut secret);
        sealed.expect("a secret is far shorter than the cipher's limit of 256 GiB");
        STANDARD_NO_PAD.encode([&nonce[..], &secret].concat())
    }

    fn decrypt(&self, text: &str) -> Result<Vec<u8>, String> {
        let mut bytes = STANDARD_NO_PAD.decode(text).map_err(|_| DAMAGED)?;
        let (nonce, rest) = bytes.split_first_chunk_mut().ok_or(DAMAGED)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Ok(self.cipher().open_in_place(nonce, Aad::empty(), rest).map_err(|_| DAMAGED)?.to_vec())
    }

    /// An empty key stays empty, because some copies of the state omit the key.
    fn ca_key(&self, key: &mut String) -> Result<(), String> {
        if key.is_empty() {
            return Ok(());
        }
        *key = if self.seals() {
            self.encrypt(std::mem::take(key).into_bytes())
        } else {
            String::from_utf8(self.decrypt(key)?).map_err(|_| DAMAGED)?
        };
        Ok(())
    }

    /// The field has no room for a nonce. The ID of the storage key, which is new with every secret, serves as one.
    fn secret(&self, secret: &mut ClusterSecret) {
        let pad = self.derive("secret", &secret.storage_key.0.to_be_bytes());
        for (byte, pad) in secret.authentication.0.iter_mut().zip(pad.as_ref()) {
            *byte ^= pad;
        }
    }

    /// Converts a cluster state, unless it already has the wanted form.
    pub fn state(&self, cluster: &mut ClusterState) -> Result<(), String> {
        if is_sealed(cluster) == self.seals() {
            return Ok(());
        }
        cluster.bucket_key = if self.seals() { NO_KEY } else { self.key };
        self.ca_key(&mut cluster.ca_key)?;
        if let Some(secret) = &mut cluster.extensions.secret {
            self.secret(secret);
        }
        self.spec(&mut cluster.spec)?;
        for listener in cluster.listeners.values_mut() {
            self.item(&mut listener.spec)?;
            // Lowering removes the HTTP settings, but not their sealed form.
            if listener.spec.group == PROXY_GROUP {
                listener.spec.options.http = Default::default();
            }
        }
        for group in cluster.groups.values_mut() {
            self.item(&mut group.spec)?;
            for backend in group.backends.values_mut() {
                self.item(&mut *backend.spec)?;
            }
        }
        for service in cluster.services.all.values_mut() {
            self.service(&mut Arc::make_mut(service).spec)?;
        }
        Ok(())
    }

    fn command(&self, command: &mut ControlCommand) -> Result<(), String> {
        match command {
            ControlCommand::Configure { spec, .. } => self.spec(spec),
            ControlCommand::Revision(RevisionCommand::Create(new)) => self.spec(&mut new.spec),
            ControlCommand::Revision(RevisionCommand::Edit(new)) => match &mut new.edit {
                Edit::PutListener(listener) => self.item(listener.as_mut()),
                Edit::PutGroup(group) => self.item(group.as_mut()),
                Edit::PutBackend { backend, .. } => self.item(backend.as_mut()),
                Edit::RemoveListener { .. }
                | Edit::RemoveGroup { .. }
                | Edit::RemoveBackend { .. }
                | Edit::AdjustBackends { .. } => Ok(()),
            },
            ControlCommand::Service(ServiceCommand::Put(_, change)) => {
                self.service(&mut change.spec)
            }
            ControlCommand::ReplaceAuthority { key, .. } => self.ca_key(key),
            ControlCommand::Extension(ExtensionCommand::ReplaceSecret(secret)) => {
                self.secret(secret);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
