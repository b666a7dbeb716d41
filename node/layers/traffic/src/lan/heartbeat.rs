//! Encodes and authenticates the heartbeats that directors broadcast on the LAN. This module does no I/O.
//!
//! A heartbeat is one Ethernet frame. It carries one *page* of the sender's table of addresses, so that the traffic
//! does not grow with the number of addresses while nothing changes. All integers are big-endian.
//!
//! LAN mode has its own heartbeats for these reasons:
//!
//! - With holders in Raft, failover would need a quorum, and an election takes a second or more.
//! - The directors' QUIC connections cannot show which director is on the LAN, because they may use another network.
//! - VRRP has no authentication, has 255 IDs that all clusters on a LAN must share, and needs one instance for each
//!   group of addresses that moves together.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use holdfast_admin::AddressKind;
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{DirectorId, MAX_LAN_DIRECTORS};
use ring::hmac;

use super::frames::{BROADCAST, Mac, ethernet_header};

/// The EtherType of heartbeats: Local Experimental EtherType 1 of IEEE 802.
pub const ETHER_TYPE: u16 = 0x88b5;

/// The number of entries in a page. A full heartbeat then fits into an MTU of 1,280 bytes.
pub const PAGE_ENTRIES: usize = 32;

/// The maximum number of pages. The XDP program steers at most this many times `PAGE_ENTRIES` addresses.
pub const MAX_PAGES: usize = 512;

/// Identifies the protocol and its version.
const MAGIC: [u8; 3] = *b"HF\x01";

const TAG_LEN: usize = 32;

/// The flags of an entry.
const IS_VIP: u8 = 1;
const IS_HELD: u8 = 2;

/// The number of values of [`Entry::takes`], which is stored in the six bits above the flags.
pub const TAKES: u8 = 64;

/// Orders the heartbeats of one director. A receiver ignores a heartbeat that is not later than the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Stamp {
    /// The sender's boot count.
    pub incarnation: u64,
    /// The number of releases by the sender's guard in this incarnation.
    pub term: u64,
    /// The heartbeat's sequence number.
    pub sequence: u64,
}

/// One director's state of one address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Whether the address is a VIP or a LIP.
    pub kind: AddressKind,
    /// The metric with which the director offers to hold the address. The lowest metric wins.
    pub offer: Option<u16>,
    /// Whether the director answers for the address.
    pub held: bool,
    /// How often the director has taken the address, modulo [`TAKES`]. The count reveals a claim that began and ended
    /// between two received heartbeats.
    pub takes: u8,
    /// The host outside the cluster that answers for the address.
    pub foreign: Option<Mac>,
}

/// A heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Heartbeat {
    /// The sender.
    pub from: DirectorId,
    /// The heartbeat's position among those of the sender.
    pub stamp: Stamp,
    /// Two of the sender's MAC addresses: that of its first data interface, then that of another. A sender with one
    /// interface repeats the address.
    pub macs: [Mac; 2],
    /// Whether the receivers should send all their pages at once.
    pub wants_reply: bool,
    /// The directors from which the sender receives heartbeats, with their boot counts.
    pub receives: Vec<(DirectorId, u64)>,
    /// The version of the sender's table.
    pub version: u32,
    /// The index of this page.
    pub page: u16,
    /// The number of pages in the table.
    pub pages: u16,
    /// The page's entries.
    pub entries: Vec<(IpAddr, Entry)>,
    /// The sender's peer address, so that directors find each other after all their addresses have changed. The address
    /// is placed after the authentication tag, and has a tag of its own.
    pub peer_address: Option<SocketAddr>,
}

impl Heartbeat {
    /// The last heartbeat of a term, which the guard sends when the daemon dies or hangs.
    pub fn farewell(from: DirectorId, incarnation: u64, term: u64, macs: [Mac; 2]) -> Heartbeat {
        let stamp = Stamp { incarnation, term, sequence: u64::MAX };
        Heartbeat { from, stamp, macs, pages: 1, ..Heartbeat::default() }
    }

    /// Whether this heartbeat ends its term.
    pub fn is_farewell(&self) -> bool {
        self.stamp.sequence == u64::MAX
    }
}

/// The reason why a frame is not accepted as a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// The frame belongs to another cluster or another protocol.
    OtherCluster,
    /// The frame names this cluster, but is damaged or forged.
    Invalid,
}

/// The key that authenticates a cluster's heartbeats.
#[derive(Clone, Debug)]
pub struct Key {
    /// Distinguishes clusters on one LAN without a computation for each frame.
    cluster: [u8; 8],
    secret: hmac::Key,
    source: BucketKey,
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        (self.cluster, self.source) == (other.cluster, other.source)
    }
}

impl Key {
    /// Derives the key from values that every director has even before its store has started. The bucket key only
    /// identifies the cluster, so that the identifier stays the same when `secret` is replaced.
    pub fn derive(cluster_id: &str, bucket_key: &BucketKey, secret: &BucketKey) -> Key {
        let derive = |root: &BucketKey, purpose: &str| {
            hmac::sign(
                &hmac::Key::new(hmac::HMAC_SHA256, &root.0),
                format!("{purpose} {cluster_id}").as_bytes(),
            )
        };
        Key {
            cluster: derive(bucket_key, "LAN cluster")
                .as_ref()
                .first_chunk()
                .copied()
                .unwrap_or_default(),
            secret: hmac::Key::new(hmac::HMAC_SHA256, derive(secret, "LAN heartbeat").as_ref()),
            source: *secret,
        }
    }

    /// The director that a frame of this cluster names as its sender. The frame need not be authentic.
    pub fn claimed_sender(&self, frame: &[u8]) -> Option<DirectorId> {
        let mut reader = Reader(frame);
        let is_own = reader.take::<14>().is_some()
            && reader.take() == Some(MAGIC)
            && reader.take() == Some(self.cluster);
        reader
            .take::<6>()
            .filter(|_| is_own)
            .and(reader.take())
            .map(|id| DirectorId(u32::from_be_bytes(id)))
    }

    /// Builds the frame of a heartbeat.
    pub fn seal(&self, heartbeat: &Heartbeat) -> Vec<u8> {
        let Heartbeat { from, stamp, macs, receives, entries, .. } = heartbeat;
        let receives = &receives[..receives.len().min(MAX_LAN_DIRECTORS)];
        let mut frame = ethernet_header(BROADCAST, macs[0], ETHER_TYPE);
        frame.extend(MAGIC);
        frame.extend(self.cluster);
        frame.extend(macs[1]);
        frame.extend(from.0.to_be_bytes());
        for word in [stamp.incarnation, stamp.term, stamp.sequence] {
            frame.extend(word.to_be_bytes());
        }
        frame.extend(heartbeat.version.to_be_bytes());
        frame.extend(heartbeat.page.to_be_bytes());
        frame.extend(heartbeat.pages.to_be_bytes());
        frame.extend([heartbeat.wants_reply.into(), receives.len() as u8, entries.len() as u8]);
        for (id, incarnation) in receives {
            frame.extend(id.0.to_be_bytes());
            frame.extend((*incarnation as u32).to_be_bytes());
        }
        for (address, entry) in entries {
            frame.extend(octets(*address));
            let is_vip = entry.kind == AddressKind::Vip;
            frame.push(
                u8::from(is_vip) * IS_VIP + u8::from(entry.held) * IS_HELD + (entry.takes << 2),
            );
            frame.extend(entry.offer.unwrap_or(0).to_be_bytes());
            frame.extend(entry.foreign.unwrap_or_default());
        }
        frame.extend(hmac::sign(&self.secret, &frame).as_ref());
        if let Some(address) = heartbeat.peer_address {
            frame.extend(octets(address.ip()));
            frame.extend(address.port().to_be_bytes());
            frame.extend(hmac::sign(&self.secret, &frame).as_ref());
        }
        frame
    }

    /// Authenticates and decodes a frame.
    pub fn open(&self, frame: &[u8]) -> Result<Heartbeat, Rejection> {
        let mut reader = Reader(frame);
        let (_, source, _) = (reader.take::<6>(), reader.take::<6>(), reader.take::<2>());
        if reader.take() != Some(MAGIC) || reader.take() != Some(self.cluster) {
            return Err(Rejection::OtherCluster);
        }
        let heartbeat = source.and_then(|source| reader.heartbeat(source));
        let is_signed = |reader: &mut Reader<'_>| {
            let signed = &frame[..frame.len() - reader.0.len()];
            let tag = reader.take::<TAG_LEN>();
            tag.is_some_and(|tag| hmac::verify(&self.secret, signed, &tag).is_ok())
        };
        let heartbeat = heartbeat.filter(|_| is_signed(&mut reader)).ok_or(Rejection::Invalid)?;
        let peer_address = reader.socket_address().filter(|_| is_signed(&mut reader));
        Ok(Heartbeat { peer_address, ..heartbeat })
    }
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

struct Reader<'f>(&'f [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    fn heartbeat(&mut self, source: Mac) -> Option<Heartbeat> {
        let macs = [source, self.take()?];
        let from = DirectorId(u32::from_be_bytes(self.take()?));
        let mut word = || self.take().map(u64::from_be_bytes);
        let stamp = Stamp { incarnation: word()?, term: word()?, sequence: word()? };
        let version = u32::from_be_bytes(self.take()?);
        let (page, pages) = (u16::from_be_bytes(self.take()?), u16::from_be_bytes(self.take()?));
        let [flags, receives, entries] = self.take::<3>()?;
        let receives = (0..receives).map(|_| self.director()).collect::<Option<_>>()?;
        let entries = (0..entries).map(|_| self.entry()).collect::<Option<_>>()?;
        let wants_reply = flags & 1 != 0;
        (page < pages && usize::from(pages) <= MAX_PAGES).then_some(Heartbeat {
            from,
            stamp,
            macs,
            wants_reply,
            receives,
            version,
            page,
            pages,
            entries,
            peer_address: None,
        })
    }

    fn socket_address(&mut self) -> Option<SocketAddr> {
        let address = Ipv6Addr::from(self.take::<16>()?).to_canonical();
        Some((address, u16::from_be_bytes(self.take()?)).into())
    }

    fn director(&mut self) -> Option<(DirectorId, u64)> {
        let mut word = || self.take().map(u32::from_be_bytes);
        Some((DirectorId(word()?), word()?.into()))
    }

    fn entry(&mut self) -> Option<(IpAddr, Entry)> {
        let address = Ipv6Addr::from(self.take::<16>()?).to_canonical();
        let [flags] = self.take::<1>()?;
        let entry = Entry {
            kind: if flags & IS_VIP != 0 { AddressKind::Vip } else { AddressKind::Lip },
            offer: Some(u16::from_be_bytes(self.take()?)).filter(|metric| *metric != 0),
            held: flags & IS_HELD != 0,
            takes: flags >> 2,
            foreign: Some(self.take::<6>()?).filter(|mac| *mac != [0; 6]),
        };
        Some((address, entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(cluster: &str) -> Key {
        Key::derive(cluster, &BucketKey([7; 16]), &BucketKey([7; 16]))
    }

    fn full() -> Heartbeat {
        let entry = |n: u8| {
            let entry = Entry {
                kind: if n < 9 { AddressKind::Vip } else { AddressKind::Lip },
                offer: (n > 3).then_some(900),
                held: n > 20,
                takes: 2 * n + 1,
                foreign: (n == 5).then_some([2; 6]),
            };
            (if n < 16 { IpAddr::from([10, 0, 0, n]) } else { IpAddr::from([n; 16]) }, entry)
        };
        Heartbeat {
            from: DirectorId(3),
            stamp: Stamp { incarnation: 4, term: 5, sequence: 6 },
            macs: [[2; 6], [4; 6]],
            wants_reply: true,
            receives: (0..MAX_LAN_DIRECTORS as u32).map(|id| (DirectorId(id), 9)).collect(),
            version: 7,
            page: 1,
            pages: 2,
            entries: (0..PAGE_ENTRIES as u8).map(entry).collect(),
            peer_address: Some(([10, 0, 0, 1], 7400).into()),
        }
    }

    #[test]
    fn full_heartbeat_round_trips_within_smallest_mtu() {
        let mut frame = key("a").seal(&full());
        assert!(frame.len() <= 14 + 1_280, "{}", frame.len());
        frame.extend([0; 4]);
        assert_eq!(key("a").open(&frame), Ok(full()), "padding is ignored");
    }

    #[test]
    fn changed_or_truncated_frame_is_rejected() {
        let (key, frame) = (key("a"), key("a").seal(&full()));
        let plain = Heartbeat { peer_address: None, ..full() };
        for at in 0..frame.len() {
            let mut changed = frame.clone();
            changed[at] ^= 1;
            // If the damage lies after the first authentication tag, the heartbeat is still accepted, but without its
            // peer address.
            let expected = Some(&plain).filter(|plain| at >= key.seal(plain).len());
            assert_eq!(key.open(&changed).ok().as_ref(), expected, "byte {at}");
            assert_eq!(key.open(&frame[..at]).ok().as_ref(), expected, "length {at}");
        }
    }

    #[test]
    fn heartbeat_of_other_cluster_is_recognised() {
        assert_eq!(key("b").open(&key("a").seal(&full())), Err(Rejection::OtherCluster));
    }

    #[test]
    fn farewell_fits_into_the_shared_page() {
        let frame = key("a").seal(&Heartbeat::farewell(DirectorId(1), 2, 3, [[2; 6]; 2]));
        assert!(frame.len() <= holdfast_node_os::shm::FAREWELL_BYTES);
        assert!(key("a").open(&frame).unwrap().is_farewell());
    }
}
