//! Implements `holdfast-backend uninstall`, which reverts all changes to this machine.

use std::io;
use std::path::Path;

use anyhow::Context;

use crate::agent::{detach_from_interfaces, lock, remove_vips, restore_settings};
use crate::machine::Machine;
use crate::maps::{Maps, folder};

/// Removes the BPF programs, their pinned maps and links, and the added addresses, and restores the kernel settings.
/// Afterwards, the peer address of an open connection is a director's LIP instead of the client's address.
pub async fn uninstall(pins: &Path) -> anyhow::Result<()> {
    if folder(pins).exists() {
        let _lock = lock(pins)?;
        // If the maps cannot all be opened, the daemon died while creating them, before it had changed anything else.
        if let Ok(mut maps) = Maps::open(pins) {
            let machine = Machine::open()?;
            detach_from_interfaces(pins, &machine, &mut maps, |_| true).await?;
            remove_vips(&machine, &mut maps, |_| true).await?;
            restore_settings(&mut maps)?;
        }
    }
    remove(pins)
}

/// Removes the pinned maps and links of every version of the map layout. Removing a pinned link detaches the link's
/// program from the cgroup.
pub fn remove(folder: &Path) -> anyhow::Result<()> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| folder.display().to_string())?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove(&entry.path())?;
        } else {
            std::fs::remove_file(entry.path())
                .with_context(|| format!("cannot remove {}", entry.path().display()))?;
        }
    }
    std::fs::remove_dir(folder).with_context(|| format!("cannot remove {}", folder.display()))
}
