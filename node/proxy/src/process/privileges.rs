//! Drops root privileges before the program reads a file or opens a socket.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::prctl;
use nix::unistd::{Uid, User, setgid, setgroups, setuid};

/// The account to which the process switches if root started it.
pub struct Account(User);

impl Account {
    /// Looks up the user `name`. Returns `None` if the process is already unprivileged.
    pub fn required(name: &str) -> Result<Option<Account>> {
        if !Uid::effective().is_root() {
            return Ok(None);
        }
        let user = User::from_name(name).with_context(|| format!("cannot look up `{name}`"))?;
        let user = user.with_context(|| {
            format!(
                "holdfast-proxy does not run as root, and the user `{name}` does not exist; run \
                 `systemd-sysusers` after the installation, or name another user with --user"
            )
        })?;
        ensure!(
            !user.uid.is_root(),
            "holdfast-proxy does not run as root; name an unprivileged user with --user"
        );
        Ok(Some(Account(user)))
    }

    /// Creates a directory for this account. An existing directory changes its owner only if it is empty, so that a
    /// mistaken path such as `/var/lib` does no harm.
    pub fn provide(&self, directory: &Path, mode: u32) -> Result<()> {
        let provide = || {
            DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
            if fs::read_dir(directory)?.next().is_none() {
                fs::set_permissions(directory, Permissions::from_mode(mode))?;
                chown(directory, Some(self.0.uid.as_raw()), Some(self.0.gid.as_raw()))?;
            }
            std::io::Result::Ok(())
        };
        provide().with_context(|| format!("cannot create {}", directory.display()))
    }

    /// Switches to this account permanently. The caller must not have started a thread.
    pub fn assume(self) -> Result<()> {
        let User { name, uid, gid, .. } = self.0;
        prctl::set_no_new_privs()
            .and_then(|()| setgroups(&[gid]))
            .and_then(|()| setgid(gid))
            .and_then(|()| setuid(uid))
            .with_context(|| format!("cannot switch to the user `{name}`"))
    }
}
