//! Writes captured packets as pcapng, with one interface for each director and stage.
//!
//! A packet's comment gives its session, its drop reason, and `held` if the packet had to wait until its session or
//! backend was known. Each director takes timestamps from its own clock, once before and once after each batch of
//! packets.

use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_admin::{CaptureSpec, CaptureStage, CapturedPacket};
use pcap_file::DataLink;
use pcap_file::pcapng::PcapNgWriter;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
};
use pcap_file::pcapng::blocks::interface_statistics::{
    InterfaceStatisticsBlock, InterfaceStatisticsOption,
};
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::blocks::section_header::{SectionHeaderBlock, SectionHeaderOption};

/// The names of the stages, indexed by their discriminants.
const STAGES: [&str; 3] = ["in", "out", "drop"];
/// The values of a packet's direction flag.
const INBOUND: u32 = 1;
const OUTBOUND: u32 = 2;
/// The room that is kept for each director's final statistics.
const STATISTICS_BYTES: u64 = 64;

pub struct CaptureFile {
    /// Encodes blocks into a buffer, so that the destination receives only whole blocks.
    encoder: PcapNgWriter<Vec<u8>>,
    destination: Box<dyn Write>,
    bytes: u64,
    packets: u64,
    max_bytes: u64,
    max_packets: u64,
    is_full: bool,
}

impl CaptureFile {
    /// Writes the file's headers.
    pub fn new(
        destination: Box<dyn Write>,
        spec: &CaptureSpec,
        directors: &[String],
        (max_bytes, max_packets): (u64, u64),
    ) -> io::Result<CaptureFile> {
        let options = vec![
            SectionHeaderOption::UserApplication(
                concat!("holdfast ", env!("CARGO_PKG_VERSION")).into(),
            ),
            SectionHeaderOption::Common(CommonOption::Comment(
                format!("filter: {}", spec.filter).into(),
            )),
        ];
        let section = SectionHeaderBlock { options, ..Default::default() };
        let mut encoder =
            PcapNgWriter::with_section_header(Vec::new(), section).map_err(io::Error::other)?;
        for name in
            directors.iter().flat_map(|director| STAGES.map(|stage| format!("{director}:{stage}")))
        {
            let options = vec![
                InterfaceDescriptionOption::IfName(name.into()),
                InterfaceDescriptionOption::IfTsResol(InterfaceTsResolution::NANO),
            ];
            let interface = InterfaceDescriptionBlock {
                linktype: DataLink::ETHERNET,
                snaplen: spec.snap_length,
                options,
            };
            encoder.write_pcapng_block(interface).map_err(io::Error::other)?;
        }
        let max_bytes = max_bytes.saturating_sub(STATISTICS_BYTES * directors.len() as u64);
        let mut file = CaptureFile {
            encoder,
            destination,
            bytes: 0,
            packets: 0,
            max_bytes,
            max_packets,
            is_full: false,
        };
        file.flush()?;
        Ok(file)
    }

    /// Writes packets, each with its director's index, until a limit is reached.
    pub fn write(&mut self, packets: &[(usize, CapturedPacket)]) -> io::Result<()> {
        for (director, packet) in packets {
            if self.reached_limit().is_some() {
                break;
            }
            let direction = if packet.stage == CaptureStage::Out { OUTBOUND } else { INBOUND };
            let block = EnhancedPacketBlock {
                interface_id: (director * STAGES.len() + packet.stage as usize) as u32,
                timestamp: Duration::from_nanos(packet.time_ns),
                original_len: packet.length,
                data: packet.bytes.0.as_slice().into(),
                options: vec![
                    EnhancedPacketOption::Flags(direction),
                    EnhancedPacketOption::Common(CommonOption::Comment(
                        packet.comment.as_str().into(),
                    )),
                ],
            };
            let before = self.encoder.get_ref().len();
            self.encoder.write_pcapng_block(block).map_err(io::Error::other)?;
            self.is_full = self.bytes + self.encoder.get_ref().len() as u64 > self.max_bytes;
            if self.is_full {
                self.encoder.get_mut().truncate(before);
            } else {
                self.packets += 1;
            }
        }
        self.flush()
    }

    /// Writes the number of packets that each director lost. It is attributed to the director's first interface.
    pub fn finish(&mut self, lost: &[u64]) -> io::Result<()> {
        let timestamp = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for (director, lost) in lost.iter().enumerate() {
            let (interface_id, lost) =
                ((director * STAGES.len()) as u32, InterfaceStatisticsOption::IsbIfDrop(*lost));
            let statistics =
                InterfaceStatisticsBlock { interface_id, timestamp, options: vec![lost] };
            self.encoder.write_pcapng_block(statistics).map_err(io::Error::other)?;
        }
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        let blocks = std::mem::take(self.encoder.get_mut());
        self.destination.write_all(&blocks)?;
        self.bytes += blocks.len() as u64;
        self.destination.flush()
    }

    /// The name of the option whose limit has been reached, if any.
    pub fn reached_limit(&self) -> Option<&'static str> {
        self.is_full.then_some("max-size").or((self.packets == self.max_packets).then_some("count"))
    }

    pub fn packets(&self) -> u64 {
        self.packets
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}
