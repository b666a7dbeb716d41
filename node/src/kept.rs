//! File descriptors that the service manager keeps for the next process.
//!
//! systemd stores the descriptors that a service hands over (`FileDescriptorStoreMax=`) across crashes and restarts,
//! and passes them to the next process. It closes them when the service is stopped. This lets unreplicated sessions
//! outlive the daemon. If the director is [alone](crate::announce::alone), its routes and XDP program outlive the
//! daemon too.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use holdfast_director::session::{Former, SessionTable, Unusable};
use parking_lot::Mutex;
use sd_notify::NotifyState::{Custom, FdName, FdStore, FdStoreRemove};

use crate::clock::mono_ms;
use crate::os;

/// A descriptor that can be kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Item {
    /// The memory of the session table.
    Sessions,
    /// The device with the announced routes.
    Routes,
    /// The link that attaches the XDP program in native mode.
    Program,
}

impl Item {
    const ALL: [Item; 3] = [Item::Sessions, Item::Routes, Item::Program];

    /// The descriptor's name in the service manager's store.
    fn name(self) -> &'static str {
        match self {
            Item::Sessions => "sessions",
            Item::Routes => "routes",
            Item::Program => "program",
        }
    }
}

/// The descriptors that this process inherited, and the interface for storing descriptors for the next process.
#[derive(Default)]
pub struct Kept {
    given: Mutex<BTreeMap<Item, OwnedFd>>,
    managed: bool,
}

impl Kept {
    /// Receives the descriptors from the service manager. Call this once, before opening anything else: a new
    /// descriptor could otherwise get the number of one that was announced but is not open.
    pub fn receive() -> Kept {
        let managed = std::env::var_os("NOTIFY_SOCKET").is_some();
        let given = match sd_notify::listen_fds_with_names() {
            Ok(given) => given,
            Err(error) => {
                tracing::warn!(%error, "cannot read the descriptors passed by the service manager");
                return Kept { managed, ..Kept::default() };
            }
        };
        let adopted = given.filter_map(|(fd, name)| Some((os::adopt_fd(fd).ok()?, name)));
        // Adopt all descriptors, so that those with unknown names are closed.
        let all: Vec<_> = adopted.collect();
        let known = |name: &str| Item::ALL.into_iter().find(|item| item.name() == name);
        let given = all.into_iter().filter_map(|(fd, name)| Some((known(&name)?, fd)));
        Kept { given: Mutex::new(given.collect()), managed }
    }

    /// Whether there is a service manager.
    pub fn managed(&self) -> bool {
        self.managed
    }

    /// Takes a descriptor left by the previous process and removes it from the service manager's store. If it makes
    /// this process crash, the next process must not inherit it.
    pub fn take(&self, item: Item) -> Option<OwnedFd> {
        self.forget(item);
        self.given.lock().remove(&item)
    }

    /// Stores a descriptor with the service manager.
    pub fn keep(&self, item: Item, fd: impl AsFd) {
        // Turn polling off: the descriptor cannot be polled and has no events of interest.
        let message = [FdStore, FdName(item.name()), Custom("FDPOLL=0")];
        if let Err(error) = sd_notify::notify_with_fds(&message, &[fd.as_fd()]) {
            tracing::warn!(%error, "{} will not outlive this process", item.name());
        }
    }

    /// Removes a descriptor from the service manager's store.
    pub fn forget(&self, item: Item) {
        let _ = sd_notify::notify(&[FdStoreRemove, FdName(item.name())]);
    }

    /// Imports the previous process's sessions into `table`, and stores the table's memory with the service manager.
    /// `restarted` is true if this director has run before.
    pub fn pass_on(&self, table: &SessionTable, restarted: bool) {
        let former = self.take(Item::Sessions).map(Former::open);
        let taken = former.map(|former| table.take_over(&former?, mono_ms()));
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
            Some(Err(why @ Unusable::Falls)) => {
                tracing::error!(%why, "starting without the sessions of the previous process");
            }
            Some(Err(why)) => {
                tracing::warn!(%why, "cannot use the session memory of the previous process");
            }
        }
        self.keep(Item::Sessions, table.memory());
    }
}
