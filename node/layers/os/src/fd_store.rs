//! Stores file descriptors with the service manager, so that the next daemon process inherits them.
//!
//! systemd keeps the descriptors that a service hands over (`FileDescriptorStoreMax=`) across crashes and restarts, and
//! closes them when the service is stopped. The stored descriptors let unreplicated sessions outlive the daemon. If the
//! director is the only member of its cluster, its routes and XDP program outlive the
//! daemon too.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use holdfast_director::session::{PreviousSlab, RecoveryError, SessionTable};
use parking_lot::Mutex;
use sd_notify::NotifyState::{Custom, FdName, FdStore, FdStoreRemove};

use crate::clock::mono_ms;
use crate::sys;

holdfast_schema::labels! {
    /// The kinds of descriptor that the service manager can store.
    pub enum StoredFd {
        Sessions "sessions" "The memory of the session table.";
        Routes "routes" "The TUN device that carries the announced routes.";
        Program "program" "The descriptor that keeps the BPF programs attached.";
    }
}

/// The descriptors that this process inherited, and the interface for storing descriptors for the next process.
#[derive(Default)]
pub struct FdStorage {
    inherited: Mutex<BTreeMap<StoredFd, OwnedFd>>,
    has_manager: bool,
}

impl FdStorage {
    /// Receives the descriptors from the service manager. Call this once, before opening any file. The service manager
    /// may list a descriptor number that is not actually open, and a file opened earlier could have taken that number.
    pub fn receive() -> FdStorage {
        let has_manager = std::env::var_os("NOTIFY_SOCKET").is_some();
        let inherited = match sd_notify::listen_fds_with_names() {
            Ok(inherited) => inherited,
            Err(error) => {
                tracing::warn!(%error, "cannot read the descriptors passed by the service manager");
                return FdStorage { has_manager, ..FdStorage::default() };
            }
        };
        let adopted = inherited.filter_map(|(fd, name)| Some((sys::adopt_fd(fd).ok()?, name)));
        // Take ownership of all descriptors, so that those with unknown names are dropped and closed.
        let all: Vec<_> = adopted.collect();
        let known = |name: &str| StoredFd::ALL.iter().copied().find(|item| item.label() == name);
        let inherited = all.into_iter().filter_map(|(fd, name)| Some((known(&name)?, fd)));
        FdStorage { inherited: Mutex::new(inherited.collect()), has_manager }
    }

    /// Whether there is a service manager.
    pub fn has_manager(&self) -> bool {
        self.has_manager
    }

    /// Takes a descriptor left by the previous process and removes it from the service manager's store. The removal
    /// ensures that the next process does not inherit a descriptor that made this process crash.
    pub fn take(&self, item: StoredFd) -> Option<OwnedFd> {
        self.remove(item);
        self.inherited.lock().remove(&item)
    }

    /// Stores a descriptor with the service manager.
    pub fn store(&self, item: StoredFd, fd: impl AsFd) {
        // `FDPOLL=0` tells systemd not to poll the descriptor, which cannot be polled and has no events of interest.
        let message = [FdStore, FdName(item.label()), Custom("FDPOLL=0")];
        if let Err(error) = sd_notify::notify_with_fds(&message, &[fd.as_fd()]) {
            tracing::warn!(%error, "{} will not outlive this process", item.label());
        }
    }

    /// Removes a descriptor from the service manager's store.
    pub fn remove(&self, item: StoredFd) {
        let _ = sd_notify::notify(&[FdStoreRemove, FdName(item.label())]);
    }

    /// Imports the previous process's sessions into `table`, and stores the table's memory with the service manager.
    /// `restarted` is true if this director has run before. Returns the previous process's session memory if the import
    /// succeeded.
    pub fn hand_over_sessions(
        &self,
        table: &SessionTable,
        restarted: bool,
    ) -> Option<PreviousSlab> {
        let previous = self.take(StoredFd::Sessions).map(PreviousSlab::open);
        let mut usable = None;
        let taken = previous.map(|previous| {
            let previous = previous?;
            table.restart().recover_from(&previous, mono_ms()).inspect(|_| usable = Some(previous))
        });
        match taken {
            None if restarted => tracing::info!(
                "this is a plain restart: the previous daemon handed over no sessions, so only replicated sessions \
                 continue. This happens after a stop or a reboot, without systemd, and in an upgrade from a \
                 release without a fast lane: drain such directors before you restart them"
            ),
            None => {}
            Some(Ok(0)) => tracing::info!("the previous process had no unreplicated sessions"),
            Some(Ok(sessions)) => {
                tracing::info!(
                    sessions,
                    "took over the unreplicated sessions of the previous process"
                );
            }
            Some(Err(reason @ RecoveryError::CrashLoop)) => {
                tracing::error!(%reason, "starting without the sessions of the previous process");
            }
            Some(Err(reason)) => {
                tracing::warn!(%reason, "cannot use the session memory of the previous process");
            }
        }
        self.store(StoredFd::Sessions, table.restart().memory());
        usable
    }
}
