//! Compares the session table with a reference model under random sequences of operations.

use std::collections::HashMap;

use holdfast_schema::session::{SessionFlags, SessionSink};
use proptest::prelude::*;

use super::super::{OpenError, Side};
use super::*;
use crate::session::storage::key::PackedKey;

/// The number of flows, and also of local ports. The number is small, so that sessions often compete for one key.
const SPACE: u32 = 6;

#[derive(Clone, Debug)]
enum Op {
    Open { n: u32, local: u32, open: bool, replace: bool },
    Flags { n: u32, flags: u16 },
    Remove { n: u32 },
    Created { n: u32, local: u32, stamp: u64, open: bool },
    Installed { n: u32, local: u32, stamp: u64, open: bool },
    Confirmed { n: u32 },
    Expired { n: u32 },
}

fn op() -> impl Strategy<Value = Op> {
    let n = 0..SPACE;
    let local = 0..SPACE;
    let stamp = 900u64..1_100;
    prop_oneof![
        (n.clone(), local.clone(), any::<bool>(), any::<bool>())
            .prop_map(|(n, local, open, replace)| Op::Open { n, local, open, replace }),
        (n.clone(), 0u16..128).prop_map(|(n, flags)| Op::Flags { n, flags }),
        n.clone().prop_map(|n| Op::Remove { n }),
        (n.clone(), local.clone(), stamp.clone(), any::<bool>())
            .prop_map(|(n, local, stamp, open)| Op::Created { n, local, stamp, open }),
        (n.clone(), local, stamp, any::<bool>())
            .prop_map(|(n, local, stamp, open)| Op::Installed { n, local, stamp, open }),
        n.clone().prop_map(|n| Op::Confirmed { n }),
        n.prop_map(|n| Op::Expired { n }),
    ]
}

#[derive(Clone, Debug)]
struct Entry {
    local: u32,
    incarnation: Incarnation,
    flags: SessionFlags,
    is_local: bool,
    acked: bool,
    expiring: bool,
}

impl Entry {
    fn open(&self) -> bool {
        self.flags.established() && !self.flags.closing()
    }
}

/// The table's expected contents. `sessions` is indexed by flow. `detached` holds the sessions that were replaced by a
/// newer session of their client and now only reserve a local port.
#[derive(Default)]
struct Model {
    sessions: HashMap<u32, Entry>,
    detached: Vec<Entry>,
}

fn flags(open: bool) -> SessionFlags {
    if open { established() } else { OPENED }
}

impl Model {
    fn occupant(&self, local: u32) -> Option<u32> {
        self.sessions.iter().find(|(_, entry)| entry.local == local).map(|(n, _)| *n)
    }

    fn is_reserved(&self, local: u32) -> bool {
        self.detached.iter().any(|entry| entry.local == local)
    }

    fn supersede(&mut self, n: u32) {
        if let Some(old) = self.sessions.remove(&n)
            && old.flags.closing()
            && old.flags.idle_limit_ms(900_000) == 60_000
        {
            self.detached.push(old);
        }
    }

    fn accept(&mut self, n: u32, remote: &SessionRecord, local: u32, acked: bool) {
        if let Some(entry) = self.sessions.get_mut(&n)
            && entry.incarnation == remote.incarnation
        {
            entry.flags = entry.flags.with(remote.flags);
            entry.acked |= acked;
            entry.expiring &= !acked;
            return;
        }
        if let Some(entry) = self.sessions.get_mut(&n) {
            let duplicates = entry.incarnation.isn == remote.incarnation.isn;
            let prevails = match (remote.flags.established(), entry.open()) {
                (new, existing) if duplicates && new != existing => new,
                _ => remote.incarnation > entry.incarnation,
            };
            if !prevails {
                // The store keeps the remote session, so the store no longer has the existing one.
                entry.acked &= !acked;
                return;
            }
        }
        // The session that holds the client key is removed first, even if the new session is then rejected because its
        // reply key is in use.
        self.supersede(n);
        let detached_at = self.detached.iter().position(|entry| entry.local == local);
        let other = self.occupant(local);
        let occupant =
            other.map(|n| &self.sessions[&n]).or(detached_at.map(|at| &self.detached[at]));
        if let Some(occupant) = occupant {
            let better = match (remote.flags.established(), occupant.open()) {
                (true, false) => true,
                (false, true) => false,
                _ => remote.incarnation > occupant.incarnation,
            };
            if !better {
                return;
            }
            other.map(|n| self.sessions.remove(&n));
            detached_at.map(|at| self.detached.remove(at));
        }
        let incarnation = remote.incarnation;
        let flags = remote.flags;
        let entry = Entry { local, incarnation, flags, is_local: false, acked, expiring: false };
        self.sessions.insert(n, entry);
    }
}

fn run(ops: &[Op]) {
    let (table, handle) = table(64);
    let mut model = Model::default();
    for op in ops {
        handle.quiescent();
        table.reclaim(64);
        apply(&table, &mut model, op);
        check(&table, &model);
    }
}

fn apply(table: &SessionTable, model: &mut Model, op: &Op) {
    match *op {
        Op::Open { n, local, open, replace } => {
            let old = lookup_slot(table, &key(n)).map(|(slot, _)| slot);
            let replaces = old.filter(|_| replace);
            let outcome = table
                .opener()
                .open(NewSession { replaces, ..new_session(n, local, flags(open)) }, 0);
            let expected = if model.occupant(local).is_some() || model.is_reserved(local) {
                Err(OpenError::ReplyTaken)
            } else if let (Some(old), None) = (old, replaces) {
                Err(OpenError::Exists(old))
            } else {
                Ok(())
            };
            assert_eq!(outcome.map(|_| ()), expected);
            if let Ok(slot) = outcome {
                let incarnation = table.session(slot).incarnation();
                if let Some(older) = model.sessions.get(&n) {
                    assert!(incarnation > older.incarnation);
                }
                model.supersede(n);
                let flags = flags(open);
                let is_local = true;
                let entry =
                    Entry { local, incarnation, flags, is_local, acked: false, expiring: false };
                model.sessions.insert(n, entry);
            }
        }
        Op::Flags { n, flags } => {
            if let Some((slot, _)) = lookup_slot(table, &key(n)) {
                table.session(slot).set_flags(SessionFlags(flags));
                let entry = model.sessions.get_mut(&n).unwrap();
                entry.flags = entry.flags.with(SessionFlags(flags));
            }
        }
        Op::Remove { n } => {
            if let Some((slot, _)) = lookup_slot(table, &key(n)) {
                assert!(table.removal().remove(slot, &key(n)));
                model.sessions.remove(&n);
            }
        }
        Op::Created { n, local, stamp, open } => {
            let remote = record(n, local, stamp, flags(open));
            table.created(&remote);
            model.accept(n, &remote, local, true);
        }
        Op::Installed { n, local, stamp, open } => {
            let remote = record(n, local, stamp, flags(open));
            let _ = table.remote().install(&remote, 0);
            model.accept(n, &remote, local, false);
        }
        Op::Confirmed { n } => {
            if let Some((slot, _)) = lookup_slot(table, &key(n)) {
                table.created(&table.session(slot).describe(0));
                let entry = model.sessions.get_mut(&n).unwrap();
                (entry.acked, entry.expiring) = (true, false);
            }
        }
        Op::Expired { n } => {
            if let Some(entry) = model.sessions.get_mut(&n) {
                table.expired(&key(n), &entry.incarnation);
                // Local sessions saw a packet at time 0, which is now, so their expiry is cancelled.
                // Other open sessions stay until their client and backend have been probed for signs of life.
                if entry.is_local || entry.open() {
                    (entry.acked, entry.expiring) = (false, !entry.is_local);
                } else {
                    model.sessions.remove(&n);
                }
            }
        }
    }
}

fn check(table: &SessionTable, model: &Model) {
    for n in 0..SPACE {
        match (lookup_slot(table, &key(n)), model.sessions.get(&n)) {
            (None, None) => {}
            (Some((slot, Side::Client)), Some(entry)) => {
                let session = table.session(slot);
                assert_eq!(session.key(), key(n));
                assert_eq!(session.reply(), reply(entry.local));
                assert_eq!(session.incarnation(), entry.incarnation);
                assert_eq!(session.flags(), entry.flags);
                assert_eq!(session.replicated(), entry.acked);
                assert_eq!(lookup_slot(table, &reply(entry.local)), Some((slot, Side::Backend)));
            }
            other => panic!("flow {n}: {other:?}"),
        }
    }
    let taken = |local| model.occupant(local).is_some() || model.is_reserved(local);
    let class = |local| table.classes.counter_index(&PackedKey::new(&reply(local)));
    for local in 0..SPACE {
        assert_eq!(lookup_slot(table, &reply(local)).is_some(), taken(local), "port {local}");
        // Several port classes (subsets of the local ports) may share one counter.
        let used =
            (0..SPACE).filter(|other| taken(*other) && class(*other) == class(local)).count();
        assert_eq!(table.room().class_used(&reply(local)) as usize, used, "class of port {local}");
    }
    let all = model.sessions.values();
    let unreplicated =
        all.clone().filter(|e| !e.acked && !e.expiring && !e.flags.closing()).count();
    assert_eq!(table.flush().unreplicated(), unreplicated as u64, "unreplicated");
    assert_eq!(table.sessions() as usize, model.sessions.len() + model.detached.len(), "sessions");
    let half_open =
        all.chain(&model.detached).filter(|e| e.is_local && !e.flags.established()).count();
    assert_eq!(table.stats().half_open as usize, half_open);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn table_matches_the_model(ops in prop::collection::vec(op(), 1..80)) {
        run(&ops);
    }
}
