//! Attaches the XDP program to an interface, in native or SKB mode.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use holdfast_schema::config::XdpMode;

use super::{Steering, error_chain};
use crate::xdp::sys::link::{XdpFlags, link_interface, replace_program, xdp_link};
use crate::xdp::{Interface, NativeSupport, XdpError};

/// How long to wait for another program to be detached.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// How the program is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttachedMode {
    /// Native mode: the driver runs the program.
    Native,
    /// SKB mode: the kernel runs the program after the driver, which is slower.
    Skb {
        /// The reason why native mode is not used.
        reason: String,
    },
}

impl Steering {
    /// Attaches the program to an interface. With two interfaces, attach to the first interface before the second.
    /// `Auto` mode tries native mode and falls back to SKB mode. `previous_link` is the native-mode BPF link that an
    /// exited process left behind. That link is switched to this program atomically.
    pub fn attach(
        &mut self,
        interface: &Interface,
        mode: XdpMode,
        previous_link: Option<OwnedFd>,
    ) -> Result<AttachedMode, XdpError> {
        let crashes = interface.crashes_on_xdp_tx();
        let attached = self.attach_in_mode(interface, mode, previous_link)?;
        // It is not too late to close the fast lane: it has forwarded nothing yet, because the workers start later.
        if crashes && attached == AttachedMode::Native {
            self.fast_lane.close(
                "virtio_net would crash the kernel, because it uses more queues than there are processors",
            );
        }
        Ok(attached)
    }

    fn attach_in_mode(
        &mut self,
        interface: &Interface,
        mode: XdpMode,
        previous_link: Option<OwnedFd>,
    ) -> Result<AttachedMode, XdpError> {
        self.fast_lane.set_mac_address(self.restore.len(), interface.mac_address()?);
        // Record the changes to the interface before anything can fail, so that dropping `self` reverts them.
        let disabled = interface.disable_offloads();
        self.restore.push(disabled);
        let objection = match mode {
            XdpMode::Skb => Some("the node file selects SKB mode"),
            _ => NativeSupport::of(interface).objection(mode == XdpMode::Native),
        };
        match previous_link {
            Some(link) if objection.is_none() => {
                if self.take_over(interface, link)? {
                    return Ok(AttachedMode::Native);
                }
            }
            // The old native-mode link would prevent attaching in SKB mode.
            other => drop(other),
        }
        let reason = match objection.map(str::to_owned) {
            Some(reason) if mode == XdpMode::Native => {
                let (interface, mode) = (interface.name().to_owned(), "native");
                return Err(XdpError::Attach { interface, mode, reason });
            }
            Some(reason) => reason,
            None => match self.attach_as(interface, XdpFlags::Driver) {
                Ok(()) => return Ok(AttachedMode::Native),
                Err(XdpError::Attach { reason, .. }) if mode == XdpMode::Auto => reason,
                Err(e) => return Err(e),
            },
        };
        self.attach_as(interface, XdpFlags::Skb)?;
        if let Some(disabled) = self.restore.last_mut() {
            interface.disable_gro(disabled);
        }
        tracing::warn!(
            interface = interface.name(),
            "XDP is attached in SKB mode, which is slower than native: {reason}"
        );
        Ok(AttachedMode::Skb { reason })
    }

    /// Switches `link` to this program if the link belongs to `interface`. Returns whether the link was switched.
    fn take_over(&mut self, interface: &Interface, link: OwnedFd) -> Result<bool, XdpError> {
        let program = self.program()?.fd();
        let program = program.map_err(|e| XdpError::Load { reason: error_chain(&e) })?.as_fd();
        let same_interface =
            link_interface(link.as_fd()).is_ok_and(|index| index == interface.index());
        let done = same_interface && replace_program(link.as_fd(), program).is_ok();
        self.links.extend(Some(link).filter(|_| done));
        Ok(done)
    }

    fn attach_as(&mut self, interface: &Interface, flags: XdpFlags) -> Result<(), XdpError> {
        let mode = if flags == XdpFlags::Skb { "SKB" } else { "native" };
        let failed =
            |reason| XdpError::Attach { interface: interface.name().to_owned(), mode, reason };
        let program = self.program()?.fd().map_err(|e| failed(error_chain(&e)))?;
        let started = Instant::now();
        let link = loop {
            match xdp_link(program.as_fd(), interface.index(), flags) {
                Ok(link) => break link,
                // EEXIST means that another program is attached in the other mode. EBUSY means that another program is
                // attached in the requested mode.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::EEXIST)) => {
                    // The guard of a dead daemon keeps that daemon's program attached for a moment.
                    if started.elapsed() > DETACH_TIMEOUT {
                        return Err(XdpError::Occupied { interface: interface.name().to_owned() });
                    }
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(e) => return Err(failed(explain(&e))),
            }
        };
        self.links.push(link);
        Ok(())
    }

    /// Attaches the program for the local link to that link's interface. Call this after [`Steering::attach`].
    pub(crate) fn attach_local(&mut self, interface: &Interface) -> Result<(), XdpError> {
        let failed = |reason| XdpError::Attach {
            interface: interface.name().to_owned(),
            mode: "SKB",
            reason,
        };
        let program = self.program_named("steer_local")?;
        program.load().map_err(|e| failed(error_chain(&e)))?;
        let program = program.fd().map_err(|e| failed(error_chain(&e)))?;
        let link = xdp_link(program.as_fd(), interface.index(), XdpFlags::Skb)
            .map_err(|e| failed(explain(&e)))?;
        self.links.push(link);
        Ok(())
    }

    /// Duplicates the descriptor of the link that keeps the program attached to the first interface.
    pub fn link(&self) -> Option<OwnedFd> {
        self.links.first()?.try_clone().ok()
    }
}

/// Describes an attach error. For some errno values the likely cause is more useful than the standard text.
fn explain(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) => {
            "the driver has no native XDP, at least with this MTU and these offloads (see `dmesg`)"
                .to_owned()
        }
        Some(libc::ERANGE) => {
            "the MTU of the interface (or of its veth peer) is too large for native XDP".to_owned()
        }
        Some(libc::EINVAL) => {
            "the kernel or the driver rejected it (see `dmesg`; Linux 5.9 or later is required)"
                .to_owned()
        }
        Some(libc::EPERM) => "not permitted; CAP_NET_ADMIN and CAP_BPF are needed".to_owned(),
        _ => error.to_string(),
    }
}
