//! Reads and changes those properties and settings of a network interface that matter to XDP.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use holdfast_schema::config::limits::SINGLE_BUFFER_MTU;

use super::error::XdpError;
use super::ethtool::{Queues, Request, control_socket};
use super::offloads::Offload;
use super::statistics::UnsentFrames;

/// The length in bytes of the Ethernet header plus a VLAN tag, which a card may not have stripped.
const LINK_HEADER_LEN: u32 = 18;

/// The headroom that the kernel reserves before every received packet (XDP_PACKET_HEADROOM).
pub(crate) const KERNEL_HEADROOM: u32 = 256;

/// The largest supported MTU. Most switches do not support a larger MTU either.
const MAX_MTU: u32 = 9216;

/// A network interface, in the network namespace in which it was looked up.
#[derive(Clone, Debug)]
pub struct Interface {
    name: String,
    index: u32,
    control: Arc<OwnedFd>,
}

impl Interface {
    /// Looks up an interface. Fails if it cannot be a data interface.
    pub fn open(name: &str) -> Result<Interface, XdpError> {
        let control = control_socket().map_err(|source| XdpError::Query {
            interface: name.to_owned(),
            operation: "opening a socket for requests",
            source,
        })?;
        let interface = Interface::named(name, control)?;
        let flags = interface.query("reading its flags", Request::flags)?;
        let is_bridged = std::fs::exists(format!("/sys/class/net/{name}/brport")).unwrap_or(false);
        if flags & libc::IFF_SLAVE != 0 || is_bridged {
            return Err(XdpError::BondMember { interface: name.to_owned() });
        }
        if !interface.query("reading its type", Request::is_ethernet)? {
            return Err(XdpError::NotEthernet { interface: name.to_owned() });
        }
        Ok(interface)
    }

    fn named(name: &str, control: Arc<OwnedFd>) -> Result<Interface, XdpError> {
        let index = Request::new(&control, name).and_then(|mut r| r.index());
        let index = index.map_err(|source| match source.raw_os_error() {
            Some(libc::ENODEV) => XdpError::NoInterface { interface: name.to_owned() },
            _ => XdpError::Query { interface: name.to_owned(), operation: "looking it up", source },
        })?;
        Ok(Interface { name: name.to_owned(), index, control })
    }

    /// Whether the interface is up.
    pub(crate) fn is_up(&self) -> bool {
        self.query("reading its flags", Request::flags).is_ok_and(|flags| flags & libc::IFF_UP != 0)
    }

    /// The lower interfaces on which this interface's packets arrive: the members of a bond, the parent of a VLAN, or
    /// the virtual function of a Hyper-V interface.
    pub(super) fn lower_interfaces(&self) -> Vec<Interface> {
        let Ok(entries) = std::fs::read_dir(format!("/sys/class/net/{}", self.name)) else {
            return Vec::new();
        };
        let names = entries.flatten().filter_map(|entry| {
            entry.file_name().to_str()?.strip_prefix("lower_").map(str::to_owned)
        });
        names.filter_map(|name| Interface::named(&name, self.control.clone()).ok()).collect()
    }

    /// The interface's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The interface's index.
    pub fn index(&self) -> u32 {
        self.index
    }

    fn query<T>(
        &self,
        operation: &'static str,
        call: impl FnOnce(&mut Request) -> io::Result<T>,
    ) -> Result<T, XdpError> {
        Request::new(&self.control, &self.name)
            .and_then(|mut request| call(&mut request))
            .map_err(|source| XdpError::Query { interface: self.name.clone(), operation, source })
    }

    /// The number of queues in use, or `None` if the driver does not report it.
    pub fn queues(&self) -> Option<Queues> {
        let listed = self.listed_queues("rx-").zip(self.listed_queues("tx-"));
        let reported = self.query("counting its queues", Request::queues).ok();
        match (reported.filter(|queues| queues.receive > 0), listed) {
            // The count that virtio_net reports includes the transmit queues that it enabled for an XDP program.
            // Sockets cannot send on those queues, so the count in sysfs is the limit.
            (Some(Queues { receive, send }), Some((_, listed))) => {
                Some(Queues { receive, send: send.min(listed) })
            }
            (None, Some((receive, send))) => Some(Queues { receive, send }),
            (reported, None) => reported,
        }
    }

    /// The name of the device's driver. Virtual interfaces have none.
    pub(super) fn driver(&self) -> Option<String> {
        let path =
            std::fs::read_link(format!("/sys/class/net/{}/device/driver", self.name)).ok()?;
        Some(path.file_name()?.to_str()?.to_owned())
    }

    /// Whether `XDP_TX` would crash the kernel with this driver. The crash occurs with virtio_net if the device uses
    /// more queues than there are CPUs and does not have a spare queue for each CPU.
    pub(crate) fn crashes_on_xdp_tx(&self) -> bool {
        let is_virtio = self.driver().is_some_and(|name| name == "virtio_net");
        let cpus = aya::util::nr_cpus().map_or(1, u32::from);
        let queues = self.query("counting its queues", Request::combined_queues);
        is_virtio && queues.is_ok_and(|(used, max)| lacks_spare_queues(used, max, cpus))
    }

    /// Counts the queues in sysfs whose names start with `kind`. Returns `None` if sysfs lists none.
    fn listed_queues(&self, kind: &str) -> Option<u32> {
        let queues = std::fs::read_dir(format!("/sys/class/net/{}/queues", self.name)).ok()?;
        let has_prefix = |name: std::ffi::OsString| name.to_string_lossy().starts_with(kind);
        let count = queues.flatten().filter(|queue| has_prefix(queue.file_name())).count();
        u32::try_from(count).ok().filter(|count| *count > 0)
    }

    /// Reads the driver's counters of unsent `XDP_TX` frames.
    pub fn unsent_frames(&self) -> UnsentFrames {
        self.query("reading its counters", Request::unsent_frames).unwrap_or_default()
    }

    /// The interface's MAC address.
    pub fn mac_address(&self) -> Result<[u8; 6], XdpError> {
        self.query("reading its MAC address", Request::mac_address)
    }

    /// The interface's MTU. Fails if it exceeds `MAX_MTU`.
    pub(crate) fn mtu(&self) -> Result<u32, XdpError> {
        match self.query("reading its MTU", Request::mtu)? {
            mtu @ ..=MAX_MTU => Ok(mtu),
            mtu => Err(XdpError::MtuTooLarge { interface: self.name.clone(), mtu, max: MAX_MTU }),
        }
    }

    /// Disables the offloads that modify received packets. Some drivers reject XDP programs while these are enabled.
    pub(crate) fn prepare_for_xdp(&self, disabled: &mut DisabledFeatures) {
        for offload in Offload::AT_XDP.iter() {
            self.turn_off(disabled, *offload);
        }
    }

    /// Disables the offloads that merge packets irreversibly. The lowest interfaces are handled first, because a change
    /// to an upper interface may propagate downwards and overwrite their original settings before those are saved.
    pub(crate) fn prepare_for_tc(&self, disabled: &mut DisabledFeatures) {
        self.lower_interfaces().iter().for_each(|lower| lower.prepare_for_tc(disabled));
        for offload in Offload::AT_TC.iter() {
            self.turn_off(disabled, *offload);
        }
    }

    /// Makes the kernel finish the checksums and segmentation of the packets that it sends through this interface.
    pub(super) fn complete_checksums(&self) -> Result<(), XdpError> {
        self.query("disabling its checksum offload", |r| {
            if r.has(Offload::TransmitChecksums)? {
                r.set(Offload::TransmitChecksums, false)
            } else {
                Ok(())
            }
        })
    }

    fn turn_off(&self, disabled: &mut DisabledFeatures, offload: Offload) {
        // A driver that lacks the offload reports it as off. If the query fails, assume that the driver lacks the
        // offload.
        if !matches!(self.query("reading its offloads", |r| r.has(offload)), Ok(true)) {
            return;
        }
        let result = self.query("turning an offload off", |r| r.set(offload, false));
        if disabled
            .0
            .iter()
            .any(|(other, known)| (other.index(), *known) == (self.index(), offload))
        {
            return;
        }
        disabled.0.push((self.clone(), offload));
        if let Err(e) = result {
            tracing::warn!(
                interface = self.name,
                "{e}; {}: turn it off with `ethtool -K {} {} off`",
                offload.harm(),
                self.name,
                offload.name()
            );
        }
    }
}

fn lacks_spare_queues(used: u32, max: u32, cpus: u32) -> bool {
    used > cpus && used + cpus > max
}

/// The offloads that were found enabled on the interfaces and on their lower interfaces, in the order of the changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DisabledFeatures(Vec<(Interface, Offload)>);

impl DisabledFeatures {
    pub(crate) fn append(&mut self, later: DisabledFeatures) {
        self.0.extend(later.0);
    }

    /// Enables the offloads again.
    pub(crate) fn restore(&mut self) {
        for (interface, offload) in self.0.drain(..).rev() {
            if let Err(e) = interface.query("turning an offload on again", |r| r.set(offload, true))
            {
                tracing::warn!("an offload of `{}` remains disabled: {e}", interface.name);
            }
        }
    }
}

/// The layout of an interface's packets in packet memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameLayout {
    /// The size in bytes of a chunk (one buffer of the packet memory), 2048 or 4096. A chunk must not be larger than a
    /// page (xdp_umem_reg).
    pub chunk_bytes: u32,
    /// The maximum frame length, including headroom. A frame longer than a chunk arrives in several buffers.
    pub frame_bytes: u32,
}

impl FrameLayout {
    /// The smallest layout for an MTU.
    pub(crate) fn for_mtu(mtu: u32) -> FrameLayout {
        const OVERHEAD: u32 = KERNEL_HEADROOM + LINK_HEADER_LEN;
        let (chunk_bytes, frame_bytes) = match mtu {
            _ if OVERHEAD + mtu <= 2_048 => (2_048, 2_048),
            ..=SINGLE_BUFFER_MTU => (4_096, 4_096),
            _ => (4_096, OVERHEAD + MAX_MTU),
        };
        FrameLayout { chunk_bytes, frame_bytes }
    }

    /// The largest MTU that this buffer layout supports.
    pub(crate) fn mtu(self) -> u32 {
        let fitting = self.frame_bytes - KERNEL_HEADROOM - LINK_HEADER_LEN;
        if self.is_multi_buffer() { fitting } else { fitting.min(SINGLE_BUFFER_MTU) }
    }

    /// Whether packets may be longer than a chunk.
    pub fn is_multi_buffer(self) -> bool {
        self.frame_bytes > self.chunk_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_size_depends_on_the_mtu() {
        for (mtus, expected) in [
            ([68, 1_774], (2_048, false)),
            ([1_775, 3_506], (4_096, false)),
            ([3_507, 9_216], (4_096, true)),
        ] {
            for layout in mtus.map(FrameLayout::for_mtu) {
                assert_eq!(
                    ((layout.chunk_bytes, layout.is_multi_buffer()), layout.mtu()),
                    (expected, mtus[1])
                );
            }
        }
    }

    #[test]
    fn more_queues_than_cpus_requires_spare_queues() {
        let lacks = lacks_spare_queues;
        assert!(lacks(4, 4, 1) && lacks(8, 8, 4) && lacks(5, 8, 4));
        assert!(!lacks(4, 4, 4) && !lacks(1, 1, 4) && !lacks(4, 8, 4) && !lacks(2, 8, 1));
    }

    #[test]
    fn missing_interface_error_includes_name_and_remedy() {
        let error = Interface::open("hf-no-such-if").unwrap_err().to_string();
        assert!(error.contains("hf-no-such-if") && error.contains("ip -br link"), "{error}");
    }
}
