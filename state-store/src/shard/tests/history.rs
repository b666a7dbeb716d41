//! Checks that the same log entries have the same effect on a shard in every software release.

use super::*;
use crate::codec::frames::history::{Checksum, SplitMix64, compare};

/// The number of log entries that the test generates.
const ENTRIES: usize = 3_000;

/// Records every notification that a sink receives.
#[derive(Default)]
struct RecordingSink(Mutex<Vec<String>>);

impl RecordingSink {
    fn note(&self, text: String) {
        self.0.lock().unwrap().push(text);
    }
}

impl SessionSink for RecordingSink {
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
    fn duplicate_found(&self, _: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> SessionLookup {
        SessionLookup::NotFound
    }
}

fn bytes(record: &SessionRecord) -> Vec<u8> {
    codec::encode(&ChangeBatch { changes: vec![SessionChange::Create(record.clone())] })
}

fn incarnation(rng: &mut SplitMix64) -> Incarnation {
    Incarnation {
        stamp: rng.below(6),
        creator: DirectorId(rng.below(3) as u32 + 1),
        counter: rng.below(2),
        isn: rng.below(4) as u32,
    }
}

fn half(rng: &mut SplitMix64) -> DirectionState {
    let age_ms = rng.pick(&[0, 0, 500, 3_000, 90_000]);
    DirectionState { age_ms, seq: rng.below(1 << 32) as u32, ack: rng.below(1 << 32) as u32 }
}

/// Generates random flags, with a bias towards the usual combinations.
fn flags(rng: &mut SplitMix64) -> SessionFlags {
    SessionFlags(if rng.once_in(4) {
        rng.below(256) as u16
    } else {
        rng.pick(&[1, 3, 7, 15, 31, 39])
    })
}

fn change(rng: &mut SplitMix64, clock_ms: u64) -> SessionChange {
    let n = rng.below(40) as u16;
    match rng.below(4) {
        0 | 1 => SessionChange::Create(SessionRecord {
            incarnation: incarnation(rng),
            generation: rng.below(5) as u32,
            owner: DirectorId(rng.below(3) as u32 + 1),
            flags: flags(rng),
            client: half(rng),
            backend_seen: half(rng),
            ..record(n, 0, rng.below(9_000) as u32)
        }),
        2 => SessionChange::Update(SessionUpdate {
            key: key(n),
            incarnation: incarnation(rng),
            from: DirectorId(rng.below(3) as u32 + 1),
            owner: DirectorId(rng.below(3) as u32 + 1),
            flags: flags(rng),
            client: rng.once_in(2).then(|| half(rng)),
            backend_seen: rng.once_in(2).then(|| half(rng)),
        }),
        _ => {
            let last_seen_ms = clock_ms.saturating_sub(rng.below(20_000));
            SessionChange::Expire { key: key(n), incarnation: incarnation(rng), last_seen_ms }
        }
    }
}

#[test]
fn log_entries_have_the_same_effect_in_every_release() {
    let (mut rng, mut sum) = (SplitMix64(11), Checksum::default());
    let (mut shard, sink) = (Shard::new(), RecordingSink::default());
    for _ in 0..ENTRIES {
        let clock_ms = shard.clock_ms();
        let mut changes: Vec<_> = (0..rng.below(12)).map(|_| change(&mut rng, clock_ms)).collect();
        // Random changes rarely match a stored session, so add some changes that target stored sessions.
        let mut records = shard.records();
        records.sort_by_key(|record| record.key);
        for stored in records {
            if rng.once_in(9) {
                let SessionRecord { key, incarnation, .. } = stored;
                let ended = SessionFlags(rng.pick(&[24, 32, 88, 0]));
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
        let elapsed_ms = rng.pick(&[0, 0, 7, 900, 4_000]);
        let applied = shard.apply(&entry(elapsed_ms, changes), Some(&sink)).unwrap();
        sum.add(format!("{} {}", applied.changes, applied.full).as_bytes());
        for t in std::mem::take(&mut *sink.0.lock().unwrap()).iter() {
            sum.add(t.as_bytes());
        }
    }
    let mut image = shard.image();
    image.sort();
    for (key, value) in image.iter() {
        sum.add(&[&key[..], value].concat());
    }
    sum.add(format!("{MAX_SESSIONS} {}", shard.clock_ms()).as_bytes());
    compare(1, "sessions", &sum);
}
