//! What the service manager keeps for the next process.
//!
//! systemd holds on to descriptors that a service hands over (`FileDescriptorStoreMax=`), through a crash and through
//! a restart, and gives them to the next process; when the service is stopped for good it closes them. So sessions that
//! only this director knows outlive its daemon. Of a director that is [alone](crate::announce::alone) so do the routes
//! and the XDP program.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use holdfast_director::session::{Former, SessionTable, Unusable};
use parking_lot::Mutex;
use sd_notify::NotifyState::{Custom, FdName, FdStore, FdStoreRemove};

use crate::clock::mono_ms;
use crate::os;

/// What is kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Item {
    /// The memory of the session table.
    Sessions,
    /// The device with the announced routes.
    Routes,
    /// The XDP program's attachment by the driver.
    Program,
}

impl Item {
    const ALL: [Item; 3] = [Item::Sessions, Item::Routes, Item::Program];

    /// What it is called at the service manager.
    fn name(self) -> &'static str {
        match self {
            Item::Sessions => "sessions",
            Item::Routes => "routes",
            Item::Program => "program",
        }
    }
}

/// What this process was given, and where it hands over what the next one gets.
#[derive(Default)]
pub struct Kept {
    given: Mutex<BTreeMap<Item, OwnedFd>>,
    managed: bool,
}

impl Kept {
    /// Takes what the service manager has for this process. To be called first of all, and once: other descriptors
    /// may get the numbers of those that were not there.
    pub fn receive() -> Kept {
        let managed = std::env::var_os("NOTIFY_SOCKET").is_some();
        let given = match sd_notify::listen_fds_with_names() {
            Ok(given) => given,
            Err(error) => {
                tracing::warn!(%error, "what the service manager has kept is not to be understood");
                return Kept { managed, ..Kept::default() };
            }
        };
        let adopted = given.filter_map(|(fd, name)| Some((os::adopt_fd(fd).ok()?, name)));
        // All are taken, so that those of other names are closed.
        let all: Vec<_> = adopted.collect();
        let known = |name: &str| Item::ALL.into_iter().find(|item| item.name() == name);
        let given = all.into_iter().filter_map(|(fd, name)| Some((known(&name)?, fd)));
        Kept { given: Mutex::new(given.collect()), managed }
    }

    /// Whether there is a service manager.
    pub fn managed(&self) -> bool {
        self.managed
    }

    /// Takes what a former process left. The service manager keeps it no longer: if it makes this process fall, the
    /// next one must not find it.
    pub fn take(&self, item: Item) -> Option<OwnedFd> {
        self.forget(item);
        self.given.lock().remove(&item)
    }

    /// Has the service manager keep a descriptor from now on.
    pub fn keep(&self, item: Item, fd: impl AsFd) {
        // It cannot be polled, and there is nothing to be told of it.
        let message = [FdStore, FdName(item.name()), Custom("FDPOLL=0")];
        if let Err(error) = sd_notify::notify_with_fds(&message, &[fd.as_fd()]) {
            tracing::warn!(%error, "{} will not outlive this process", item.name());
        }
    }

    /// Has the service manager keep it no longer.
    pub fn forget(&self, item: Item) {
        let _ = sd_notify::notify(&[FdStoreRemove, FdName(item.name())]);
    }

    /// Takes over what the former process knew, and has the table's own memory kept from now on. `restarted`: this
    /// director has run before.
    pub fn pass_on(&self, table: &SessionTable, restarted: bool) {
        let former = self.take(Item::Sessions).map(Former::open);
        let taken = former.map(|former| table.take_over(&former?, mono_ms()));
        match taken {
            None if restarted => tracing::info!(
                "a plain restart: the former daemon handed nothing over, so only replicated \
                 sessions go on. That is so after a stop or a reboot, without systemd, and in an \
                 upgrade from a release without a fast lane: drain such directors before you \
                 restart them"
            ),
            None => {}
            Some(Ok(0)) => tracing::info!("the former process knew no session that others do not"),
            Some(Ok(sessions)) => {
                tracing::info!(sessions, "took over what only the former process knew");
            }
            Some(Err(why @ Unusable::Falls)) => {
                tracing::error!(%why, "begins without the former process's sessions");
            }
            Some(Err(why)) => {
                tracing::warn!(%why, "the former process's memory is of no use");
            }
        }
        self.keep(Item::Sessions, table.memory());
    }
}
