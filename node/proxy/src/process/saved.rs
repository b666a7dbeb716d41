//! Saves the last state that the proxy has received, so that it can serve after a restart without the cluster.
//!
//! The file is a line that names the format, a random nonce, and the state as JSON under ChaCha20-Poly1305. The key is
//! derived from the proxy's private key, so a file from before a new enrolment cannot be read.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use holdfast_proxy::metrics::Metrics;
use holdfast_schema::proxy::{DirectorContact, Position, ProxyConfig};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::files;
use super::identity::Identity;

const FILE: &str = "state.bin";
const FORMAT: &[u8] = b"holdfast-proxy state 1\n";

/// The time between attempts after a write has failed.
const RETRY: Duration = Duration::from_secs(2);

/// The proxy's latest view of the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct State {
    /// The latest position at which the proxy is known to be enrolled.
    pub enrolled_at: Position,
    /// The directors at that position.
    pub directors: Vec<DirectorContact>,
    /// The configuration in force, and its position.
    pub config: Option<(Position, ProxyConfig)>,
}

/// The encrypted state file of one proxy identity.
pub struct StateFile {
    path: PathBuf,
    key: LessSafeKey,
}

impl StateFile {
    pub fn new(state_dir: &Path, identity: &Identity) -> StateFile {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, FORMAT).extract(identity.key.0.as_bytes());
        let key =
            secret.expand(&[], &CHACHA20_POLY1305).expect("the key is shorter than HKDF's limit");
        StateFile { path: state_dir.join(FILE), key: LessSafeKey::new(key.into()) }
    }

    pub fn encrypt(&self, state: &State) -> Result<Vec<u8>> {
        let mut content = serde_json::to_vec(state)?;
        let nonce: [u8; NONCE_LEN] = rand::random();
        let unique = Nonce::assume_unique_for_key(nonce);
        self.key
            .seal_in_place_append_tag(unique, Aad::from(FORMAT), &mut content)
            .map_err(|_| anyhow!("the state is too large"))?;
        Ok([FORMAT, &nonce, &content].concat())
    }

    pub fn decrypt(&self, content: &[u8]) -> Result<State> {
        let parts = content.strip_prefix(FORMAT).and_then(<[u8]>::split_first_chunk::<NONCE_LEN>);
        let (nonce, encrypted) = parts.context("its format is unknown")?;
        let mut buffer = encrypted.to_vec();
        let plain = self
            .key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(FORMAT), &mut buffer)
            .map_err(|_| anyhow!("it is damaged, or belongs to an earlier enrolment"))?;
        Ok(serde_json::from_slice(plain)?)
    }

    /// Returns `None` if no state has been saved.
    pub fn read(&self) -> Result<Option<State>> {
        let state = files::read(&self.path)?.map(|content| self.decrypt(&content));
        state.transpose().with_context(|| format!("cannot use {}", self.path.display()))
    }

    fn write(&self, state: &State) -> Result<()> {
        files::replace(&self.path, &self.encrypt(state)?)
    }

    pub fn remove(state_dir: &Path) -> Result<()> {
        files::remove(&state_dir.join(FILE))
    }
}

/// Writes the latest state in the background, so that a slow disk does not delay a change.
pub struct Saver {
    latest: watch::Sender<State>,
    task: JoinHandle<()>,
}

impl Saver {
    /// Starts by writing `state`.
    pub fn start(file: Arc<StateFile>, state: State, metrics: Arc<Metrics>) -> Saver {
        let (latest, mut changes) = watch::channel(state);
        let task = tokio::spawn(async move {
            let mut failing = false;
            loop {
                let (file, state) = (file.clone(), changes.borrow_and_update().clone());
                let written = tokio::task::spawn_blocking(move || file.write(&state)).await;
                let written = written.unwrap_or_else(|panic| Err(panic.into()));
                if let Err(error) = &written {
                    metrics.save_failed();
                    if !failing {
                        tracing::error!(
                            "a restart would not find the current configuration: {error:#}"
                        );
                    }
                }
                failing = written.is_err();
                tokio::select! {
                    changed = changes.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(RETRY), if failing => {}
                }
            }
        });
        Saver { latest, task }
    }

    pub fn save(&self, state: State) {
        self.latest.send_replace(state);
    }

    /// Waits a limited time until the latest state is written.
    pub async fn finish(self) {
        drop(self.latest);
        if tokio::time::timeout(Duration::from_secs(5), self.task).await.is_err() {
            tracing::warn!("the disk is too slow; the last configuration may not be saved");
        }
    }
}
