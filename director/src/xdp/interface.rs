//! The properties and settings of a network interface that matter to XDP.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::error::XdpError;
use super::ethtool::{Offload, Queues, Request, control_socket};

/// Ethernet header, and a VLAN tag that a card may have left in.
const LINK_HEADER: u32 = 18;

/// The headroom that the kernel reserves before every received packet (XDP_PACKET_HEADROOM).
pub(crate) const KERNEL_HEADROOM: u32 = 256;

/// The largest supported MTU. Most switches support no more.
const MOST_MTU: u32 = 9216;

/// A network interface of the network namespace it was looked up in.
#[derive(Clone, Debug)]
pub struct Interface {
    name: String,
    index: u32,
    is_bond: bool,
    control: Arc<OwnedFd>,
}

impl Interface {
    /// Looks up an interface, and rejects it if it cannot carry an AF_XDP socket.
    pub fn usable(name: &str) -> Result<Interface, XdpError> {
        let control = control_socket().map_err(|source| XdpError::Query {
            interface: name.to_owned(),
            what: "opening a socket for requests",
            source,
        })?;
        let interface = Interface::named(name, control)?;
        let flags = interface.ask("reading its flags", Request::flags)?;
        if flags & libc::IFF_SLAVE != 0 {
            return Err(XdpError::PartOfBond { interface: name.to_owned() });
        }
        if flags & libc::IFF_UP == 0 {
            return Err(XdpError::InterfaceDown { interface: name.to_owned() });
        }
        Ok(interface)
    }

    /// Looks up the one or two interfaces of a director.
    pub fn all_usable(first: &str, second: Option<&str>) -> Result<Vec<Interface>, XdpError> {
        let mut all = vec![Interface::usable(first)?];
        if let Some(name) = second {
            let second = Interface::usable(name)?;
            // The source MAC address selects a packet's outgoing interface, so the two addresses must differ.
            if second.station()? == all[0].station()? {
                let (interface, other) = (name.to_owned(), first.to_owned());
                return Err(XdpError::SameStation { interface, other });
            }
            all.push(second);
        }
        Ok(all)
    }

    fn named(name: &str, control: Arc<OwnedFd>) -> Result<Interface, XdpError> {
        let index = Request::new(&control, name).and_then(|mut r| r.index());
        let index = index.map_err(|source| match source.raw_os_error() {
            Some(libc::ENODEV) => XdpError::NoInterface { interface: name.to_owned() },
            _ => XdpError::Query { interface: name.to_owned(), what: "looking it up", source },
        })?;
        let is_bond = std::fs::exists(format!("/sys/class/net/{name}/bonding")).unwrap_or(false);
        Ok(Interface { name: name.to_owned(), index, is_bond, control })
    }

    /// Whether this is a bond. A bond's packets arrive on its members, so it has no native XDP.
    pub fn is_bond(&self) -> bool {
        self.is_bond
    }

    /// The lower interfaces on which its packets arrive: the members of a bond, or the parent of a VLAN.
    fn below(&self) -> Vec<Interface> {
        let Ok(entries) = std::fs::read_dir(format!("/sys/class/net/{}", self.name)) else {
            return Vec::new();
        };
        let names = entries.flatten().filter_map(|entry| {
            entry.file_name().to_str()?.strip_prefix("lower_").map(str::to_owned)
        });
        names.filter_map(|name| Interface::named(&name, self.control.clone()).ok()).collect()
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its index.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Whether its name now belongs to a different interface.
    pub fn replaced(&self) -> bool {
        self.ask("looking it up", Request::index).is_ok_and(|index| index != self.index)
    }

    fn ask<T>(
        &self,
        what: &'static str,
        question: impl FnOnce(&mut Request) -> io::Result<T>,
    ) -> Result<T, XdpError> {
        Request::new(&self.control, &self.name)
            .and_then(|mut request| question(&mut request))
            .map_err(|source| XdpError::Query { interface: self.name.clone(), what, source })
    }

    /// The number of queues in use, or `None` if the driver does not report it.
    pub fn queues(&self) -> Option<Queues> {
        if self.is_bond {
            // A packet keeps the index of the queue on which the bond's member received it.
            let parts = self.below();
            let of_parts = parts.iter().filter_map(|part| Some(part.queues()?.receive)).max()?;
            // An index that the bond does not have maps to the bond's first queue.
            let receive = of_parts.min(self.listed_queues("rx-")?);
            return Some(Queues { receive, send: self.listed_queues("tx-")? });
        }
        let listed = self.listed_queues("rx-").zip(self.listed_queues("tx-"));
        let asked = self.ask("counting its queues", Request::queues).ok();
        match (asked.filter(|queues| queues.receive > 0), listed) {
            // virtio_net includes the queues that it enabled for an XDP program, but the kernel does not send from
            // sockets on those.
            (Some(Queues { receive, send }), Some((_, listed))) => {
                Some(Queues { receive, send: send.min(listed) })
            }
            (None, Some((receive, send))) => Some(Queues { receive, send }),
            (asked, None) => asked,
        }
    }

    /// Whether `XDP_TX` would crash the kernel with this driver. virtio_net does so when it uses more queues than there
    /// are CPUs and lacks a spare queue for each CPU.
    pub(super) fn crashes_by_sending(&self) -> bool {
        let driver = std::fs::read_link(format!("/sys/class/net/{}/device/driver", self.name));
        let is_virtio = driver.is_ok_and(|path| path.ends_with("virtio_net"));
        let processors = aya::util::nr_cpus().unwrap_or(1) as u32;
        let queues = self.ask("counting its queues", Request::combined_queues);
        is_virtio && queues.is_ok_and(|(used, most)| lacks_spare_queues(used, most, processors))
    }

    /// Counts the queues in sysfs whose names start with `kind`. Returns `None` if sysfs lists none.
    fn listed_queues(&self, kind: &str) -> Option<u32> {
        let queues = std::fs::read_dir(format!("/sys/class/net/{}/queues", self.name)).ok()?;
        let is_meant = |name: std::ffi::OsString| name.to_string_lossy().starts_with(kind);
        let count = queues.flatten().filter(|queue| is_meant(queue.file_name())).count();
        u32::try_from(count).ok().filter(|count| *count > 0)
    }

    /// How many frames of XDP programs the driver did not send, if it counts them.
    pub fn program_errors(&self) -> Option<u64> {
        self.ask("reading its counters", Request::program_errors).ok().flatten()
    }

    /// Its MAC address.
    pub fn station(&self) -> Result<[u8; 6], XdpError> {
        self.ask("reading its MAC address", Request::station)
    }

    /// The layout of its packets in packet memory.
    pub fn room(&self) -> Result<FrameRoom, XdpError> {
        let mtu = self.ask("reading its MTU", Request::mtu)?;
        FrameRoom::of(mtu).ok_or_else(|| XdpError::MtuTooLarge {
            interface: self.name.clone(),
            mtu,
            most: MOST_MTU,
        })
    }

    /// Disables the offloads that modify received packets. Some drivers accept no XDP program until then.
    pub(super) fn leave_packets_alone(&self) -> Changed {
        let mut changed = Changed::default();
        // Lower interfaces come first: a change to this interface may propagate to them and hide their old state.
        for part in self.below() {
            let mut of_part = Changed::default();
            part.turn_off(&mut of_part, Offload::Merge, "lro", "merged packets are dropped");
            changed.below.push((part, of_part));
        }
        for (offload, switch, harm) in [
            (Offload::Merge, "lro", "merged packets are dropped"),
            (Offload::Untag, "rxvlan", "VLAN packets for a VIP are answered without their tag"),
        ] {
            self.turn_off(&mut changed, offload, switch, harm);
        }
        changed
    }

    fn turn_off(&self, changed: &mut Changed, offload: Offload, switch: &str, harm: &str) {
        // A driver that lacks the offload reports it as off. If the query fails, assume that it has none.
        if !matches!(self.ask("reading its offloads", |r| r.has(offload)), Ok(true)) {
            return;
        }
        match self.ask("turning an offload off", |r| r.set(offload, false)) {
            Ok(()) => changed.offloads.push(offload),
            Err(e) => tracing::warn!(
                interface = self.name,
                "{e}; {harm}: turn it off with `ethtool -K {} {switch} off`",
                self.name
            ),
        }
    }

    /// Disables GRO, for SKB mode. Lower interfaces are included, because the kernel merges packets where they arrive.
    pub(super) fn stop_merging(&self, changed: &mut Changed) {
        changed.below.iter_mut().for_each(|(part, changed)| part.stop_merging(changed));
        let warn = |e: XdpError| {
            tracing::warn!(
                interface = self.name,
                "{e}; merged packets are dropped in SKB mode, which slows bulk TCP severely: disable GRO with \
                 `ethtool -K {} gro off`",
                self.name
            );
        };
        match self.ask("reading its GRO setting", Request::gro) {
            Ok(false) => {}
            Ok(true) => match self.ask("turning GRO off", |r| r.set_gro(false)) {
                Ok(()) => changed.gro = true,
                Err(e) => warn(e),
            },
            Err(e) => warn(e),
        }
    }

    /// Re-enables the features that were disabled.
    pub(super) fn restore(&self, changed: &Changed) {
        let say =
            |e: XdpError| tracing::warn!("an offload of `{}` remains disabled: {e}", self.name);
        if changed.gro {
            let _ = self.ask("turning GRO on again", |r| r.set_gro(true)).map_err(say);
        }
        for offload in &changed.offloads {
            let _ = self.ask("turning an offload on again", |r| r.set(*offload, true)).map_err(say);
        }
        changed.below.iter().for_each(|(part, changed)| part.restore(changed));
    }

    /// Whether received packets may be merged (GRO or LRO).
    pub fn merges(&self) -> Result<bool, XdpError> {
        let gro = self.ask("reading its GRO setting", Request::gro)?;
        Ok(gro || self.ask("reading its LRO setting", |r| r.has(Offload::Merge)).unwrap_or(false))
    }
}

fn lacks_spare_queues(used: u32, most: u32, processors: u32) -> bool {
    used > processors && used + processors > most
}

/// The features that were disabled on an interface.
#[derive(Clone, Debug, Default)]
pub(super) struct Changed {
    gro: bool,
    offloads: Vec<Offload>,
    /// The changes to its lower interfaces.
    below: Vec<(Interface, Changed)>,
}

/// The layout of an interface's packets in packet memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameRoom {
    /// Size of a chunk, 2048 or 4096: it may not be larger than a page (xdp_umem_reg).
    pub chunk_bytes: u32,
    /// The longest frame, including headroom. A frame longer than a chunk arrives in several buffers.
    pub frame_bytes: u32,
}

impl FrameRoom {
    /// The layout for an MTU, or `None` if the MTU is too large.
    fn of(mtu: u32) -> Option<FrameRoom> {
        let frame_bytes = KERNEL_HEADROOM + LINK_HEADER + mtu;
        let whole = [2048, 4096].into_iter().find(|chunk| frame_bytes <= *chunk);
        match whole {
            Some(chunk_bytes) => Some(FrameRoom { chunk_bytes, frame_bytes: chunk_bytes }),
            None => (mtu <= MOST_MTU).then_some(FrameRoom { chunk_bytes: 4096, frame_bytes }),
        }
    }

    /// The layout that one XDP program must assume to serve all of these interfaces.
    pub fn of_all(rooms: &[FrameRoom]) -> FrameRoom {
        let in_pieces = rooms.iter().find(|room| room.in_pieces());
        let smallest = || rooms.iter().min_by_key(|room| room.chunk_bytes);
        let none = FrameRoom { chunk_bytes: 2048, frame_bytes: 2048 };
        *in_pieces.or_else(smallest).unwrap_or(&none)
    }

    /// Whether packets may be longer than a chunk.
    pub fn in_pieces(self) -> bool {
        self.frame_bytes > self.chunk_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_size_depends_on_the_mtu() {
        let of = |mtu| FrameRoom::of(mtu).map(|room| (room.chunk_bytes, room.in_pieces()));
        assert_eq!(of(1500), Some((2048, false)));
        assert_eq!(of(1774), Some((2048, false)));
        assert_eq!(of(1775), Some((4096, false)));
        assert_eq!(of(3822), Some((4096, false)));
        assert_eq!(of(9000), Some((4096, true)));
        assert_eq!(of(9217), None);
    }

    #[test]
    fn more_queues_than_cpus_requires_spare_queues() {
        let lacks = lacks_spare_queues;
        assert!(lacks(4, 4, 1) && lacks(8, 8, 4) && lacks(5, 8, 4));
        assert!(!lacks(4, 4, 4) && !lacks(1, 1, 4) && !lacks(4, 8, 4) && !lacks(2, 8, 1));
    }

    #[test]
    fn missing_interface_error_includes_name_and_remedy() {
        let error = Interface::usable("hf-no-such-if").unwrap_err().to_string();
        assert!(error.contains("hf-no-such-if") && error.contains("ip -br link"), "{error}");
    }
}
