//! Measures how long a packet takes through a machine (one hop). The time runs from when the packet is sent on the link
//! to that machine until the forwarded packet comes back on the same link.

use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::Result;

use crate::segment::Segment;
use crate::tap::Tap;

/// A packet's source and destination addresses.
pub type Endpoints = (SocketAddrV4, SocketAddrV4);

/// The pause between two packets. It is long enough for the machine's forwarding thread to go back to sleep.
pub const GAP: Duration = Duration::from_millis(2);

/// A packet to be timed, with its addresses before and after the hop. The addresses are unique within one measurement.
pub struct Probe {
    pub frame: Vec<u8>,
    pub entry: Endpoints,
    pub exit: Endpoints,
}

/// Sends the packets one by one and returns the time that each took, in nanoseconds. Packets that do not come back are
/// omitted.
pub fn measure(tap: &Tap, probes: &[Probe]) -> Result<Vec<u64>> {
    tap.captured()?;
    let mut entries: HashMap<Endpoints, i64> = HashMap::new();
    let mut exits: HashMap<Endpoints, i64> = HashMap::new();
    let mut read_captured = || -> Result<()> {
        for frame in tap.captured()? {
            let Some(segment) = Segment::read(&frame.bytes) else { continue };
            let times = if frame.outgoing { &mut entries } else { &mut exits };
            times.entry((segment.from, segment.to)).or_insert(frame.at_ns);
        }
        Ok(())
    };
    // Captured frames keep their timestamps, so read them only between batches, when nothing is being measured.
    for batch in probes.chunks(256) {
        for probe in batch {
            tap.send(&probe.frame)?;
            std::thread::sleep(GAP);
        }
        read_captured()?;
    }
    std::thread::sleep(Duration::from_millis(25)); // A director holds a packet back for at most this long.
    read_captured()?;
    let durations = probes.iter().filter_map(|p| {
        let (entry, exit) = (entries.get(&p.entry)?, exits.get(&p.exit)?);
        Some(exit.saturating_sub(*entry).max(0) as u64)
    });
    Ok(durations.collect())
}
