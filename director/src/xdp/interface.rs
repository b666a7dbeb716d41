//! Reads and changes those properties and settings of a network interface that matter to XDP.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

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
    is_bond: bool,
    control: Arc<OwnedFd>,
}

impl Interface {
    /// Looks up an interface. Fails if an AF_XDP socket cannot be bound to the interface.
    pub fn open(name: &str) -> Result<Interface, XdpError> {
        let control = control_socket().map_err(|source| XdpError::Query {
            interface: name.to_owned(),
            operation: "opening a socket for requests",
            source,
        })?;
        let interface = Interface::named(name, control)?;
        let flags = interface.query("reading its flags", Request::flags)?;
        if flags & libc::IFF_SLAVE != 0 {
            return Err(XdpError::BondMember { interface: name.to_owned() });
        }
        if flags & libc::IFF_UP == 0 {
            return Err(XdpError::InterfaceDown { interface: name.to_owned() });
        }
        Ok(interface)
    }

    /// Looks up the one or two interfaces of a director.
    pub fn open_all(first: &str, second: Option<&str>) -> Result<Vec<Interface>, XdpError> {
        let mut all = vec![Interface::open(first)?];
        if let Some(name) = second {
            let second = Interface::open(name)?;
            // The source MAC address selects a packet's outgoing interface, so the two addresses must differ.
            if second.mac_address()? == all[0].mac_address()? {
                let (interface, other) = (name.to_owned(), first.to_owned());
                return Err(XdpError::SameMacAddress { interface, other });
            }
            all.push(second);
        }
        Ok(all)
    }

    fn named(name: &str, control: Arc<OwnedFd>) -> Result<Interface, XdpError> {
        let index = Request::new(&control, name).and_then(|mut r| r.index());
        let index = index.map_err(|source| match source.raw_os_error() {
            Some(libc::ENODEV) => XdpError::NoInterface { interface: name.to_owned() },
            _ => XdpError::Query { interface: name.to_owned(), operation: "looking it up", source },
        })?;
        let is_bond = std::fs::exists(format!("/sys/class/net/{name}/bonding")).unwrap_or(false);
        Ok(Interface { name: name.to_owned(), index, is_bond, control })
    }

    /// Whether this interface is a bond. A bond has no native XDP, because its packets arrive on its member interfaces.
    pub fn is_bond(&self) -> bool {
        self.is_bond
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

    /// Whether this interface's name now belongs to a different interface.
    pub fn is_replaced(&self) -> bool {
        self.query("looking it up", Request::index).is_ok_and(|index| index != self.index)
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
        if self.is_bond {
            // A packet keeps the index of the queue on which the bond's member received it.
            let members = self.lower_interfaces();
            let member_queues =
                members.iter().filter_map(|lower| Some(lower.queues()?.receive)).max()?;
            // If the bond has no queue with that index, the packet goes to the bond's first queue.
            let receive = member_queues.min(self.listed_queues("rx-")?);
            return Some(Queues { receive, send: self.listed_queues("tx-")? });
        }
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
        let cpus = aya::util::nr_cpus().unwrap_or(1) as u32;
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

    /// The numbers of `XDP_TX` frames that the driver has not sent.
    pub fn unsent_frames(&self) -> UnsentFrames {
        self.query("reading its counters", Request::unsent_frames).unwrap_or_default()
    }

    /// The interface's MAC address.
    pub fn mac_address(&self) -> Result<[u8; 6], XdpError> {
        self.query("reading its MAC address", Request::mac_address)
    }

    /// The layout of the interface's packets in packet memory.
    pub fn frame_layout(&self) -> Result<FrameLayout, XdpError> {
        let mtu = self.query("reading its MTU", Request::mtu)?;
        FrameLayout::for_mtu(mtu).ok_or_else(|| XdpError::MtuTooLarge {
            interface: self.name.clone(),
            mtu,
            max: MAX_MTU,
        })
    }

    /// Disables the offloads that modify received packets. Some drivers reject XDP programs while these are enabled.
    pub(crate) fn disable_offloads(&self) -> DisabledFeatures {
        let mut disabled = DisabledFeatures::default();
        self.disable_below(&mut disabled);
        Offload::OF_DATA_INTERFACE
            .iter()
            .for_each(|offload| self.turn_off(&mut disabled, *offload));
        disabled
    }

    /// Disables merging on all interfaces below this one, such as the members of a VLAN's bond. The lowest come first,
    /// because a change may propagate downwards, and their original settings could then no longer be read.
    fn disable_below(&self, disabled: &mut DisabledFeatures) {
        for lower in self.lower_interfaces() {
            lower.disable_below(disabled);
            Offload::OF_LOWER_INTERFACE
                .iter()
                .for_each(|offload| lower.turn_off(disabled, *offload));
        }
    }

    /// Makes the kernel complete the packets that it sends through this interface.
    pub(crate) fn complete_checksums(&self) -> Result<(), XdpError> {
        self.query("disabling its checksum offload", |r| r.set(Offload::TransmitChecksums, false))
    }

    /// Disables GRO, as SKB (generic XDP) mode requires.
    pub(crate) fn disable_gro(&self, disabled: &mut DisabledFeatures) {
        self.turn_off(disabled, Offload::Gro);
    }

    fn turn_off(&self, disabled: &mut DisabledFeatures, offload: Offload) {
        // A driver that lacks the offload reports it as off. If the query fails, assume that the driver lacks the
        // offload.
        if !matches!(self.query("reading its offloads", |r| r.has(offload)), Ok(true)) {
            return;
        }
        match self.query("turning an offload off", |r| r.set(offload, false)) {
            Ok(()) => disabled.0.push((self.clone(), offload)),
            Err(e) => tracing::warn!(
                interface = self.name,
                "{e}; {}: turn it off with `ethtool -K {} {} off`",
                offload.harm(),
                self.name,
                offload.name()
            ),
        }
    }

    /// Whether received packets may be merged (GRO or LRO).
    pub fn merges_packets(&self) -> Result<bool, XdpError> {
        self.query("reading its offloads", |r| Ok(r.has(Offload::Gro)? || r.has(Offload::Lro)?))
    }
}

fn lacks_spare_queues(used: u32, max: u32, cpus: u32) -> bool {
    used > cpus && used + cpus > max
}

/// The offloads that were disabled on an interface and below it, in the order of the changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DisabledFeatures(Vec<(Interface, Offload)>);

impl DisabledFeatures {
    /// Enables the offloads again.
    pub(crate) fn restore(&self) {
        for (interface, offload) in self.0.iter().rev() {
            if let Err(e) =
                interface.query("turning an offload on again", |r| r.set(*offload, true))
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
    /// The layout for an MTU, or `None` if the MTU is too large.
    fn for_mtu(mtu: u32) -> Option<FrameLayout> {
        let frame_bytes = KERNEL_HEADROOM + LINK_HEADER_LEN + mtu;
        let single_chunk = [2048, 4096].into_iter().find(|chunk| frame_bytes <= *chunk);
        match single_chunk {
            Some(chunk_bytes) => Some(FrameLayout { chunk_bytes, frame_bytes: chunk_bytes }),
            None => (mtu <= MAX_MTU).then_some(FrameLayout { chunk_bytes: 4096, frame_bytes }),
        }
    }

    /// The layout that one XDP program must assume to serve all of these interfaces.
    pub fn common(layouts: &[FrameLayout]) -> FrameLayout {
        let multi_buffer = layouts.iter().find(|layout| layout.is_multi_buffer());
        let smallest = || layouts.iter().min_by_key(|layout| layout.chunk_bytes);
        let none = FrameLayout { chunk_bytes: 2048, frame_bytes: 2048 };
        *multi_buffer.or_else(smallest).unwrap_or(&none)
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
        let layout_for = |mtu| {
            FrameLayout::for_mtu(mtu).map(|layout| (layout.chunk_bytes, layout.is_multi_buffer()))
        };
        assert_eq!(layout_for(1500), Some((2048, false)));
        assert_eq!(layout_for(1774), Some((2048, false)));
        assert_eq!(layout_for(1775), Some((4096, false)));
        assert_eq!(layout_for(3822), Some((4096, false)));
        assert_eq!(layout_for(9000), Some((4096, true)));
        assert_eq!(layout_for(9217), None);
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
