//! Tests re-creating the control group from one replica, with crashes before, during and after the recovery.

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState};
use tokio::sync::oneshot;

use super::network::TestPeers;
use crate::codec;
use crate::codec::disk::{ControlRecord, GroupMeta};
use crate::codec::wire::{Address, ControlEntry, Proposal, RaftEnvelope};
use crate::control::recovery::recover;
use crate::control::tests::Cluster;
use crate::raft::{Driver, Group, Input, Rebuild, ReplicaKey, Routes, stored_replica};
use crate::simulation::SimulatedDisk;
use crate::storage::{self, Batch, Tag};
use crate::store::machines::{ControlMachine, control_record, control_records};
use crate::store::published::Published;
use holdfast_schema::cluster::{ControlCommand, JoinSlot, RequestId};

const ME: u64 = 1;

/// Creates the disk of one replica in a group of three voters. The replica's log ends with an unapplied entry, whose
/// command issues a join token.
fn disk() -> SimulatedDisk {
    let disk = SimulatedDisk::new();
    let db = disk.database();
    let mut batch = Batch::default();
    let conf = ConfState::from((vec![1, 2, 3], vec![]));
    let meta = GroupMeta {
        generation: 1,
        replica: ME,
        applied: 7,
        applied_term: 4,
        conf_state: conf.write_to_bytes().unwrap(),
    };
    let put = |batch: &mut Batch, tag, rest: &[u8], value: Vec<u8>| {
        batch.put(storage::key(Address::CONTROL, tag, rest), value);
    };
    put(&mut batch, Tag::Meta, &[], codec::encode(&meta));
    let hard = HardState { term: 4, commit: 7, ..HardState::default() };
    put(&mut batch, Tag::HardState, &[], hard.write_to_bytes().unwrap());
    for (key, value) in control_records(&Cluster::of(3).record) {
        put(&mut batch, Tag::Record, &key, value);
    }
    let slot = JoinSlot { secret_hash: [4; 32], expires_at_s: 100 };
    let command = ControlCommand::IssueToken { name: "d4".into(), slot, now_s: 0 };
    let proposal = Proposal { request: RequestId(400), command, incarnation: 0 };
    let data = codec::encode(&ControlEntry::Command(Box::new(proposal))).into();
    let entry = Entry { index: 8, term: 4, data, ..Entry::default() };
    put(&mut batch, Tag::Entry, &8u64.to_be_bytes(), entry.write_to_bytes().unwrap());
    db.write(&batch, true).unwrap();
    disk
}

/// Opens the control group as the daemon does at start.
fn start(disk: &SimulatedDisk) -> (Driver<ControlMachine>, Arc<Published>) {
    let (db, published) = (disk.database(), Arc::<Published>::default());
    let replica_key = stored_replica(&db, Address::CONTROL).unwrap().unwrap();
    let config = super::config();
    let machine_published = published.clone();
    let load = |records| ControlMachine::load(records, machine_published);
    let group = Group::open(&db, replica_key, &config, load).unwrap();
    let routes = Routes::from([1, 2, 3].map(|n| (n, DirectorId(n as u32))));
    let disk_queue = disk.start_process();
    let peers = Arc::<TestPeers>::default();
    (Driver::new(config, vec![group], disk_queue, peers, routes, None, Duration::ZERO), published)
}

fn rebuild() -> Rebuild {
    Box::new(|records, entries| {
        let mut record = control_record(&records)?;
        let entries: Vec<ControlEntry> =
            entries.iter().map(|e| codec::decode(e).unwrap()).collect();
        let lost = [2, 3].map(DirectorId);
        recover(&mut record, &entries, DirectorId(1), &lost, "test").map_err(|r| r.message)?;
        let (generation, records) = (record.cluster.control.generation, control_records(&record));
        Ok(crate::raft::Rebuilt { generation, records, learners: Vec::new() })
    })
}

fn stored(disk: &SimulatedDisk) -> (u32, ControlRecord) {
    let db = disk.database();
    let key = storage::key(Address::CONTROL, Tag::Record, b"cluster");
    let record = codec::decode(&db.get(&key).unwrap().unwrap()).unwrap();
    (stored_replica(&db, Address::CONTROL).unwrap().unwrap().generation, record)
}

/// Runs the replica for a few simulated seconds, and returns whether it is then the leader.
fn becomes_leader(driver: &mut Driver<ControlMachine>, disk: &SimulatedDisk) -> bool {
    for ms in (0..5_000).step_by(10) {
        driver.poll(Duration::from_millis(ms)).unwrap();
        while disk.write_next() {}
    }
    driver.states()[0].progress().is_leader
}

#[test]
fn crash_during_recovery_leaves_old_or_new_generation() {
    let disk = disk();
    let (mut driver, _) = start(&disk);
    assert!(
        !becomes_leader(&mut driver, &disk),
        "the replica cannot be elected without the other voters"
    );
    // The disk fails during the recovery. The driver stops, and the next start finds the old state.
    let before = stored(&disk);
    disk.fail(Some("no space left"));
    let (reply, mut answer) = oneshot::channel();
    let input = Input::Recover(Address::CONTROL, rebuild(), reply);
    driver.handle_input(input, Duration::from_secs(5)).unwrap_err();
    assert!(answer.try_recv().is_err(), "success must not be reported");
    disk.fail(None);
    disk.crash_machine(0);
    assert_eq!(stored(&disk), before);

    let (mut driver, published) = start(&disk);
    let (reply, mut answer) = oneshot::channel();
    driver
        .handle_input(Input::Recover(Address::CONTROL, rebuild(), reply), Duration::ZERO)
        .unwrap();
    answer.try_recv().unwrap().unwrap();
    assert_eq!(published.view().unwrap().cluster.members.len(), 1);
    // The machine dies before anything else is written.
    disk.crash_machine(0);
    let (generation, record) = stored(&disk);
    assert_eq!((generation, record.cluster.control.generation), (2, 2));
    assert!(
        record.cluster.tokens.contains_key("d4"),
        "the recovered state must include the unapplied entry"
    );
    let (mut driver, _) = start(&disk);
    assert!(becomes_leader(&mut driver, &disk));
    assert!(driver.states()[0].progress().term > 4, "the term must keep increasing");
}

#[test]
fn follower_of_a_leader_refuses_recovery() {
    use protobuf::Message as _;
    use raft::eraftpb::{Message, MessageType};
    let disk = disk();
    let (mut driver, _) = start(&disk);
    let msg_type = MessageType::MsgHeartbeat;
    let heartbeat = Message { msg_type, from: 2, to: ME, term: 9, ..Default::default() };
    let address = Address { group: Address::CONTROL, generation: 1, from: 2, to: ME };
    let message = RaftEnvelope { address, message: heartbeat.write_to_bytes().unwrap() };
    driver.handle_input(Input::Raft(DirectorId(2), vec![message]), Duration::ZERO).unwrap();
    let (reply, mut answer) = oneshot::channel();
    driver
        .handle_input(Input::Recover(Address::CONTROL, rebuild(), reply), Duration::ZERO)
        .unwrap();
    assert!(answer.try_recv().unwrap().unwrap_err().contains("has a leader"));
}

#[test]
fn replica_joins_only_newer_generation_announced_by_member() {
    let disk = disk();
    let (mut driver, _) = start(&disk);
    let mut deliver = |director: u32, generation, to| {
        let from = u64::from(director);
        let address = Address { group: Address::CONTROL, generation, from, to };
        let message = RaftEnvelope { address, message: Vec::new() };
        driver
            .handle_input(Input::Raft(DirectorId(director), vec![message]), Duration::ZERO)
            .unwrap();
        stored_replica(&disk.database(), Address::CONTROL).unwrap().unwrap()
    };
    let replica_key = |generation| ReplicaKey { group: Address::CONTROL, generation, replica: ME };
    assert_eq!(deliver(9, 2, ME), replica_key(1), "a message from a non-member must be ignored");
    assert_eq!(deliver(2, 2, 7), replica_key(1), "a message for another replica must be ignored");
    assert_eq!(deliver(2, 3, ME), replica_key(3));
    assert_eq!(
        deliver(2, 2, ME),
        replica_key(3),
        "a message from an older generation must be ignored"
    );
    assert!(
        !becomes_leader(&mut driver, &disk),
        "the replica must wait for a snapshot instead of becoming leader"
    );
}
