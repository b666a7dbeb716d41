//! Checks that the same entries have the same effect on a shard in every release.

use super::*;
use crate::codec::frames::history::{Dice, Sum, compare};

/// How many entries a history has.
const ENTRIES: usize = 3_000;

/// Records every notification that a sink receives.
#[derive(Default)]
struct Told(Mutex<Vec<String>>);

impl Told {
    fn note(&self, text: String) {
        self.0.lock().unwrap().push(text);
    }
}

impl SessionSink for Told {
    fn created(&self, record: &SessionRecord) {
        self.note(format!("created {:02x?}", bytes(record)));
    }
    fn refused(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.note(format!("refused {key} {}", incarnation.stamp));
    }
    fn updated(&self, update: &SessionUpdate) {
        self.note(format!("updated {} {}", update.key, update.incarnation.stamp));
    }
    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.note(format!("expired {key} {}", incarnation.stamp));
    }
    fn installed(&self, _: ShardId, _: &[SessionRecord]) {}
    fn twin(&self, _: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> Known {
        Known::Nobody
    }
}

fn bytes(record: &SessionRecord) -> Vec<u8> {
    codec::encode(&ChangeBatch { changes: vec![SessionChange::Create(record.clone())] })
}

fn incarnation(dice: &mut Dice) -> Incarnation {
    Incarnation {
        stamp: dice.below(6),
        creator: DirectorId(dice.below(3) as u32 + 1),
        counter: dice.below(2),
        isn: dice.below(4) as u32,
    }
}

fn half(dice: &mut Dice) -> HalfSeen {
    let age_ms = dice.pick(&[0, 0, 500, 3_000, 90_000]);
    HalfSeen { age_ms, seq: dice.below(1 << 32) as u32, ack: dice.below(1 << 32) as u32 }
}

/// Any flags, the usual ones more often.
fn flags(dice: &mut Dice) -> SessionFlags {
    SessionFlags(if dice.once_in(4) {
        dice.below(256) as u16
    } else {
        dice.pick(&[1, 3, 7, 15, 31, 39])
    })
}

fn change(dice: &mut Dice, clock_ms: u64) -> SessionChange {
    let n = dice.below(40) as u16;
    match dice.below(4) {
        0 | 1 => SessionChange::Create(SessionRecord {
            incarnation: incarnation(dice),
            generation: dice.below(5) as u32,
            owner: DirectorId(dice.below(3) as u32 + 1),
            flags: flags(dice),
            client: half(dice),
            backend_seen: half(dice),
            ..record(n, 0, dice.below(9_000) as u32)
        }),
        2 => SessionChange::Update(SessionUpdate {
            key: key(n),
            incarnation: incarnation(dice),
            from: DirectorId(dice.below(3) as u32 + 1),
            owner: DirectorId(dice.below(3) as u32 + 1),
            flags: flags(dice),
            client: dice.once_in(2).then(|| half(dice)),
            backend_seen: dice.once_in(2).then(|| half(dice)),
        }),
        _ => {
            let last_seen_ms = clock_ms.saturating_sub(dice.below(20_000));
            SessionChange::Expire { key: key(n), incarnation: incarnation(dice), last_seen_ms }
        }
    }
}

#[test]
fn the_same_changes_do_the_same_in_every_release() {
    let (mut dice, mut sum) = (Dice(11), Sum::default());
    let (mut shard, told) = (Shard::new(), Told::default());
    for _ in 0..ENTRIES {
        let clock_ms = shard.clock_ms();
        let mut changes: Vec<_> =
            (0..dice.below(12)).map(|_| change(&mut dice, clock_ms)).collect();
        // Target stored sessions more often than random changes would.
        let mut records = shard.records();
        records.sort_by_key(|record| record.key);
        for kept in records {
            if dice.once_in(9) {
                let SessionRecord { key, incarnation, .. } = kept;
                let ended = SessionFlags(dice.pick(&[24, 32, 88, 0]));
                changes.push(SessionChange::Update(SessionUpdate {
                    key,
                    incarnation,
                    from: DirectorId(1),
                    owner: DirectorId(1),
                    flags: ended,
                    client: None,
                    backend_seen: None,
                }));
                changes.push(SessionChange::Expire { key, incarnation, last_seen_ms: clock_ms });
            }
        }
        let elapsed_ms = dice.pick(&[0, 0, 7, 900, 4_000]);
        let applied = shard.apply(&entry(elapsed_ms, changes), Some(&told)).unwrap();
        sum.add(format!("{} {}", applied.changes, applied.full).as_bytes());
        std::mem::take(&mut *told.0.lock().unwrap()).iter().for_each(|t| sum.add(t.as_bytes()));
    }
    let mut image = shard.image();
    image.sort();
    image.iter().for_each(|(key, value)| sum.add(&[&key[..], value].concat()));
    sum.add(format!("{MAX_SESSIONS} {}", shard.clock_ms()).as_bytes());
    compare(1, "sessions", &sum);
}
