//! Recovers the control group after it has permanently lost its majority. It is re-created from one replica's state as
//! a new generation, and the replicas on the other remaining directors join that generation. The Raft groups that store
//! sessions are recovered differently: they are re-created when the control group orders it ([`super::generation`]).

use holdfast_schema::cluster::DirectorId;
use raft::GetEntriesContext;
use raft::eraftpb::EntryType;
use tokio::sync::oneshot;

use super::driver::Driver;
use super::generation::recreate;
use super::group::{Group, ReplicaKey, bootstrap_in_term};
use super::machine::{Machine, Records};
use crate::codec::wire::{Address, LogState};
use crate::control::take_over::is_take_over;

/// The initial state of a group's next generation.
pub struct Rebuilt {
    /// The generation's number.
    pub generation: u32,
    /// The state machine's records.
    pub records: Records,
    /// The replicas that receive messages from the start, even if their directors are declared down.
    pub learners: Vec<u64>,
}

/// A function that computes the initial state of a re-created group. Its inputs are the old state machine's records and
/// the unapplied log entries. If the group cannot be re-created, the function returns the reason.
pub type Rebuild = Box<dyn FnOnce(Records, Vec<Vec<u8>>) -> Result<Rebuilt, String> + Send>;

impl<M: Machine> Driver<M> {
    pub(super) fn report_log_end(&mut self, number: u16, reply: oneshot::Sender<LogState>) {
        if let Some(group) = self.group(number) {
            let log = &group.raw.raft.raft_log;
            let (ReplicaKey { generation, replica, .. }, conf) =
                (group.replica_key, group.raw.store().conf());
            // The caller may have stopped waiting.
            let _ = reply.send(LogState {
                replica,
                generation,
                term: log.last_term(),
                index: log.last_index(),
                applied: group.raw.store().applied(),
                voters: [&conf.voters[..], &conf.voters_outgoing].concat(),
                requests: group.machine.requests(),
            });
        }
    }

    /// Re-creates a group with this replica as its only voter. One atomic batch replaces the old generation with the
    /// new generation, so after a crash exactly one of them exists. An error in the inner `Result` means that nothing
    /// was changed.
    pub(super) fn recover(
        &mut self,
        number: u16,
        rebuild: Rebuild,
    ) -> Result<Result<(), String>, String> {
        let Some(at) =
            self.groups.iter().position(|g| g.replica_key.group == number && !g.is_halted())
        else {
            return Ok(Err("the local replica has halted".to_owned()));
        };
        // Wait for the old generation's pending writes, so that they cannot overwrite the new generation's data.
        self.disk.wait_idle()?;
        let Rebuilt { generation, records, learners } = match self.groups[at].rebuild_state(rebuild)
        {
            Ok(rebuilt) => rebuilt,
            Err(reason) => return Ok(Err(reason)),
        };
        let group = self.groups.remove(at);
        let replica_key = ReplicaKey { generation, ..group.replica_key };
        let (db, state) = (group.db.clone(), group.state.clone());
        // Use at least the generation number as the term. If both directors of a pair take over, each creates a
        // generation. The higher generation must then have the higher term, because versions of backend health are
        // ordered by term.
        let term = (group.raw.raft.term + 1).max(generation.into());
        let mut machine = group.into_machine();
        tracing::warn!(
            group = replica_key.name(),
            generation,
            "re-creating the group from this replica"
        );
        bootstrap_in_term(&db, replica_key, term, learners, &records).map_err(|e| e.to_string())?;
        machine.install(records)?;
        // `bootstrap_in_term` has just written all records, so clear the list of records that still need to be written.
        machine.take_dirty();
        let group = Group::open_with(&db, replica_key, &self.config, state, machine);
        self.groups.insert(at, group.map_err(|e| e.to_string())?);
        Ok(Ok(()))
    }

    /// Checks whether a member's message comes from a newer generation of the control group. If so, this replica
    /// discards its state, joins that generation and later receives a snapshot.
    pub(super) fn follow_recovery(
        &mut self,
        from: DirectorId,
        address: Address,
    ) -> Result<(), String> {
        let Address { group, generation, from: first, to } = address;
        if group != Address::CONTROL || !self.routes.values().any(|member| *member == from) {
            return Ok(());
        }
        // Only a pair can take over. In a larger cluster, the sender may have missed a join.
        let is_trusted = self.routes.len() <= 2 || self.followed == generation;
        let old = |g: &Group<M>| {
            g.replica_key.group == group
                && g.replica_key.replica == to
                && g.replica_key.generation < generation
                && (is_trusted || !is_take_over(g.replica_key.generation, generation))
                && !g.is_halted()
        };
        let Some(at) = self.groups.iter().position(old) else { return Ok(()) };
        self.disk.wait_idle()?;
        let group = self.groups.remove(at);
        let renewed =
            recreate(group, generation, first, &self.config).map_err(|e| e.to_string())?;
        self.groups.insert(at, renewed);
        Ok(())
    }
}

impl<M: Machine> Group<M> {
    /// Returns the data of the unapplied log entries up to the index `last`.
    fn unapplied_entries(&self, last: u64) -> Result<Vec<Vec<u8>>, String> {
        let (log, next) = (&self.raw.raft.raft_log, self.raw.store().applied() + 1);
        let entries = log
            .entries(next, None, GetEntriesContext::empty(false))
            .map_err(|e| format!("the local log cannot be read: {e}"))?;
        let normal = |e: &raft::eraftpb::Entry| {
            e.index <= last && e.get_entry_type() == EntryType::EntryNormal && !e.data.is_empty()
        };
        Ok(entries.into_iter().filter(normal).map(|e| e.data.to_vec()).collect())
    }

    /// Applies the committed entries to the state machine, without starting the replica.
    pub fn replay(mut self) -> Result<(), String> {
        let committed = self.raw.raft.raft_log.committed;
        let entries = self.unapplied_entries(committed)?;
        entries.iter().try_for_each(|data| self.machine.apply(committed, data))
    }

    /// Computes the initial state of the next generation. The state includes the unapplied entries at the end of the
    /// log, because those entries may have been committed without this replica's knowledge.
    fn rebuild_state(&self, rebuild: Rebuild) -> Result<Rebuilt, String> {
        if self.leader() != 0 && !self.is_sole_voter() {
            return Err("the group has a leader again".to_owned());
        }
        let log = &self.raw.raft.raft_log;
        if log.unstable_snapshot().is_some() {
            return Err("the local replica is installing a snapshot; try again".to_owned());
        }
        let entries = self.unapplied_entries(log.last_index())?;
        let rebuilt = rebuild(self.machine.image(), entries)?;
        if rebuilt.generation > self.replica_key.generation {
            Ok(rebuilt)
        } else {
            Err(format!("the group is already in generation {}", self.replica_key.generation))
        }
    }
}
