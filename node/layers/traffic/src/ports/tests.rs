use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ALL_BLOCKS, PortCursors, PortGrant, block_of};
use holdfast_node_fixture::cluster;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::flow::Protocol::{Tcp, Udp};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord, SessionSink,
};

use super::file;
use super::ledger::{Blocks, Inputs, Ledger, Record};

const ME: DirectorId = DirectorId(1);

struct Process {
    ledger: Ledger,
    disk: Blocks,
    disk_works: bool,
    table: SessionTable,
    ports: PortCursors,
    next_ms: u64,
}

impl Process {
    fn start(disk: Blocks, known: Blocks) -> Process {
        let (table, ports) = (SessionTable::seeded(8, 8, ME, 1, 1), PortCursors::new(1));
        let ledger = Ledger::new((ME, 1), Record { blocks: disk, is_durable: true }, known, 0);
        Process { ledger, disk, disk_works: true, table, ports, next_ms: 0 }
    }

    /// Runs the ledger's next step, and returns the blocks of local ports that it grants for TCP and for UDP.
    fn step(&mut self, caught_up: bool) -> [PortGrant; 2] {
        let (now_ms, table, ports) = (self.next_ms, &self.table, &self.ports);
        let inputs = Inputs { now_ms, cluster: &cluster(), caught_up, table, ports };
        let record = |blocks| self.disk_works.then(|| self.disk = blocks).is_some();
        self.next_ms += self.ledger.step(&inputs, record);
        let grants = [Tcp, Udp].map(|protocol| ports.grant(protocol));
        assert!(grants.iter().zip(self.disk).all(|(grant, disk)| grant.usable & !disk == 0));
        grants
    }
}

/// The blocks of local ports that a director may use during its first run.
fn common() -> Blocks {
    Process::start([0; 2], [0; 2]).step(true).map(|grant| grant.usable)
}

#[test]
fn starts_without_the_store_never_share_a_port() {
    let mut disk = common();
    for blocks in [4, 3, 2, 1, 1, 1, 0] {
        let mut process = Process::start(disk, [0; 2]);
        for (grant, earlier) in process.step(false).into_iter().zip(disk) {
            assert_eq!((grant.usable & earlier, grant.usable.count_ones()), (0, blocks));
        }
        disk = process.disk;
    }
    assert_eq!(Process::start(disk, [0; 2]).step(true)[0].usable, common()[0]);
}

#[test]
fn restart_with_memory_takes_no_further_blocks() {
    let mut first = Process::start(common(), [0; 2]);
    let grants = first.step(false);
    let mut second = Process::start(first.disk, common().map(|blocks| !blocks));
    assert_eq!((second.step(false), second.disk), (grants, first.disk));
    assert_eq!(Process::start(common(), [!0; 2]).step(false)[0].usable, common()[0]);
}

#[test]
fn block_returns_to_the_reserve_after_its_last_session() {
    let mut process = Process::start(common(), [0; 2]);
    let taken = process.step(false)[1].usable;
    let socket = |text: &str| text.parse().unwrap();
    let state = DirectionState { age_ms: 0, seq: 0, ack: 0 };
    let session = SessionRecord {
        key: FlowKey::new(Udp, socket("192.0.2.9:5000"), socket("203.0.113.10:80")),
        reply: FlowKey::new(Udp, socket("10.0.0.1:80"), socket("198.51.100.1:54000")),
        incarnation: Incarnation { stamp: 1, creator: ME, counter: 1, isn: 0 },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: ME,
        flags: SessionFlags::CLIENT_OPENED,
        created_age_ms: 0,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: state,
        backend_seen: state,
    };
    process.table.created(&session);
    assert_eq!(process.step(true).map(|grant| grant.usable), [common()[0], taken]);
    assert_eq!(process.step(true).map(|grant| grant.usable), common());
    process.step(true);
    assert_eq!(process.disk, [common()[0], common()[1] | block_of(54_000)]);
    process.table.released(&session.key, &session.incarnation);
    process.step(true);
    assert_eq!(process.disk, common());
}

#[test]
fn load_gets_the_reserve_once_it_is_recorded() {
    let mut process = Process::start(common(), [!0; 2]);
    process.step(true);
    for (load, disk_works, usable) in
        [(800, false, common()[0]), (800, true, ALL_BLOCKS), (500, true, common()[0])]
    {
        process.disk_works = disk_works;
        process.ports.note_load(Tcp, load);
        assert_eq!(process.step(true).map(|grant| grant.usable), [usable, common()[1]]);
    }
}

#[test]
fn missing_stale_or_damaged_file_frees_no_port() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("local-ports");
    let read = |incarnation| file::read(&path, incarnation);
    assert_eq!([read(1), read(2)], [Some([0; 2]), None]);
    file::write(&path, 5, [6, 8]).unwrap();
    assert_eq!([read(5), read(6), read(7)], [Some([6, 8]), Some([6, 8]), None]);
    std::fs::write(&path, "0000000000000005 0000000000000006 00").unwrap();
    assert_eq!(read(6), None);
}

#[test]
fn load_takes_only_the_blocks_that_it_needs() {
    let mut process = Process::start(common(), [0; 2]);
    process.ports.note_load(Tcp, 50);
    assert_eq!(process.step(false).map(|grant| grant.usable.count_ones()), [5, 4]);
}

#[test]
fn start_after_a_read_only_disk_takes_other_blocks() {
    let ledger = Ledger::new((ME, 1), Record { blocks: common(), is_durable: false }, [0; 2], 0);
    let unrecorded = Process { ledger, ..Process::start(common(), [0; 2]) }.step(false)[1].usable;
    let next = Process::start(common(), [0; 2]).step(false)[1].usable;
    assert_eq!((unrecorded.count_ones(), unrecorded & next), (4, 0));
}

#[test]
fn udp_returns_to_older_ports_only_without_a_reserve() {
    for (load, usable) in [(140, ALL_BLOCKS & !common()[1]), (150, ALL_BLOCKS)] {
        let mut process = Process::start(common(), [0; 2]);
        process.ports.note_load(Udp, load);
        assert_eq!(process.step(true)[1].usable, usable);
    }
}
