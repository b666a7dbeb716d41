//! Tests the waiting room, which holds packets of unknown sessions while the director queries other directors for
//! those sessions. To park a packet is to put it in the waiting room.
use super::*;
use crate::core::MissKind;
use holdfast_schema::flow::Protocol;
use proptest::prelude::*;
use std::collections::{BTreeMap, VecDeque};

fn key(n: u16) -> FlowKey {
    FlowKey::new(Protocol::Tcp, ([192, 0, 2, 1], n).into(), ([203, 0, 113, 10], 80).into())
}

fn room(waiting_packets: u32, waiting_flows: u32, waiting_packets_per_flow: u32) -> WaitingRoom {
    let config = CoreConfig {
        waiting_packets,
        waiting_flows,
        waiting_packets_per_flow,
        waiting_bytes: 4,
        ..CoreConfig::for_workers(1, 1)
    };
    WaitingRoom::new(&config, RandomState::with_seeds(1, 2, 3, 4))
}

fn flow(n: u16) -> Flow {
    Flow::new(MissQuery::new(key(n), MissKind::Tcp), WaitFor::Lock, 0)
}

fn park(room: &mut WaitingRoom, n: u16, now: u64, byte: u8) -> Result<(), DropReason> {
    room.park(&flow(n), &[byte]).map(|id| id.into_iter().for_each(|id| room.checks.set(id, now)))
}

#[test]
fn each_exceeded_limit_returns_its_own_drop_reason() {
    let mut room = room(3, 2, 2);
    assert_eq!(park(&mut room, 1, 0, 0), Ok(()));
    assert_eq!(park(&mut room, 1, 0, 0), Ok(()));
    assert_eq!(park(&mut room, 1, 0, 0), Err(DropReason::WaitingFlowFull));
    let large = room.park(&flow(2), &[0; 5]);
    assert_eq!(large, Err(DropReason::ParkTooLarge));
    assert_eq!(room.by_key.len(), 1, "a refused packet must not create a flow");
    assert_eq!(park(&mut room, 2, 0, 0), Ok(()));
    assert_eq!(park(&mut room, 2, 0, 0), Err(DropReason::WaitingRoomFull));
    assert_eq!((room.len(), room.by_key.len()), (3, 2));
}

#[test]
fn reused_flow_record_gets_a_new_id() {
    let mut room = room(3, 1, 2);
    let id = room.park(&flow(1), &[0]).unwrap().unwrap();
    assert_eq!(room.by_id(id).unwrap().key, key(1));
    room.detach(&key(1)).unwrap();
    park(&mut room, 2, 0, 0).unwrap();
    assert!(room.by_id(id).is_none());
}

#[derive(Clone, Debug)]
enum Step {
    Park(u16),
    Release(u16),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![3 => (0u16..12).prop_map(Step::Park), 1 => (0u16..12).prop_map(Step::Release)]
}

proptest! {
    /// Compares the waiting room with a map of queues. Both must return the same packets in the same order, and both
    /// must hold the same number of packets and flows.
    #[test]
    fn waiting_room_behaves_like_a_map_of_queues(steps in proptest::collection::vec(step(), 1..400)) {
        let mut room = room(16, 7, 4);
        let mut model: BTreeMap<u16, VecDeque<u8>> = BTreeMap::new();
        let mut order: Vec<u16> = Vec::new();
        for (now, step) in steps.into_iter().enumerate() {
            let byte = now as u8;
            match step {
                Step::Park(n) => {
                    let total: usize = model.values().map(VecDeque::len).sum();
                    let flow = model.get(&n).map_or(0, VecDeque::len);
                    let expected = if flow >= 4 {
                        Err(DropReason::WaitingFlowFull)
                    } else if total >= 16 || (flow == 0 && model.len() >= 7) {
                        Err(DropReason::WaitingRoomFull)
                    } else {
                        if flow == 0 {
                            order.push(n);
                        }
                        model.entry(n).or_default().push_back(byte);
                        Ok(())
                    };
                    prop_assert_eq!(park(&mut room, n, now as u64, byte), expected);
                }
                Step::Release(n) => {
                    let expected = model.remove(&n);
                    order.retain(|k| *k != n);
                    let mut got = expected.as_ref().map(|_| VecDeque::new());
                    if let Some(mut chain) = room.detach(&key(n)) {
                        let got = got.get_or_insert_with(VecDeque::new);
                        while let Some(taken) = room.take(&mut chain) {
                            got.push_back(taken.data[HEADROOM]);
                            prop_assert_eq!(taken.len, 1);
                            room.recycle(taken);
                        }
                    }
                    prop_assert_eq!(got, expected);
                }
            }
            prop_assert_eq!(room.len(), model.values().map(VecDeque::len).sum::<usize>());
            prop_assert_eq!(room.by_key.len(), model.len());
            for n in 0..12 {
                prop_assert_eq!(room.contains(&key(n)), model.contains_key(&n));
            }
        }
        let due = std::iter::from_fn(|| room.checks.pop(400).map(|id| room.by_id(id).unwrap().key.src_port));
        prop_assert_eq!(due.collect::<Vec<_>>(), order);
    }
}
