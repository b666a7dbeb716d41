//! Connects the ledger of local ports to a simulated director.

use holdfast_director::tables::{PortBlocks, PortGrant};
use holdfast_node_traffic::ports::ledger::{Blocks, Inputs, Ledger, Record};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::Protocol;

use super::Process;
use crate::director::store::Disks;
use crate::plan::Without;

pub(super) struct Ports {
    ledger: Ledger,
    disks: Disks,
    /// The number of blocks to which each grant is reduced.
    max_blocks: Option<u32>,
    /// The time at which the next step is due.
    due_ms: u64,
}

impl Ports {
    pub(super) fn new(
        start: (DirectorId, u64),
        disks: Disks,
        known: Blocks,
        max_blocks: Option<u32>,
        without: Option<Without>,
        now_ms: u64,
    ) -> Ports {
        let blocks = match without {
            Some(Without::PortLedger) => Blocks::default(),
            _ => disks.identity.borrow().ports,
        };
        Ports {
            ledger: Ledger::new(start, Record { blocks, is_durable: true }, known, now_ms),
            disks,
            max_blocks,
            due_ms: now_ms,
        }
    }
}

impl Process {
    pub(super) fn grant_ports(&mut self, now_ms: u64) {
        let Ports { ledger, disks, max_blocks, due_ms } = &mut self.ports;
        let ports = self.tables.ports();
        let is_loaded = [Protocol::Tcp, Protocol::Udp].map(|p| ports.peak_load(p, false)) != [0; 2];
        if ledger.has_caught_up() && now_ms < *due_ms && !is_loaded {
            return;
        }
        let (cluster, caught_up) = (self.store.cluster(), self.store.caught_up().is_ok());
        let inputs = Inputs { now_ms, cluster, caught_up, table: &self.table, ports };
        let record = |blocks| {
            disks.identity.borrow_mut().ports = blocks;
            true
        };
        *due_ms = now_ms + ledger.step(&inputs, record);
        let Some(max_blocks) = *max_blocks else { return };
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let grant = ports.grant(protocol);
            let blocks =
                (0..PortBlocks::BITS).map(|n| grant.usable & (1 << n)).filter(|block| *block != 0);
            let usable = blocks.take(max_blocks as usize).sum();
            ports.set_grant(protocol, PortGrant { usable, ..grant });
        }
        self.table.room().set_class_ports(ports.grant(Protocol::Tcp).class_ports());
    }
}
