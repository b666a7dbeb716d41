//! Re-creates a Raft group that has lost its majority. Each re-creation starts a new *generation* of the group. The
//! control group chooses that generation's number and its first voter.

use holdfast_schema::bucket::ShardId;

use super::driver::{Driver, DriverConfig};
use super::group::{Group, ReplicaKey, bootstrap, create_empty};
use super::machine::Machine;

impl<M: Machine> Driver<M> {
    /// Moves each group to the generation that the control group has set.
    pub(super) fn follow_generations(&mut self) -> Result<(), String> {
        for at in 0..self.groups.len() {
            let Some((generation, first)) = self.groups[at].machine.target_generation() else {
                continue;
            };
            // Postpone the switch while a snapshot is being loaded. The session table already has some of the
            // snapshot's sessions, so they must be carried over to the new generation too.
            let group = &self.groups[at];
            if generation <= group.replica_key.generation || group.loading.is_some() {
                continue;
            }
            // Wait for the old generation's pending writes, so that they cannot overwrite the new generation's data.
            self.disk.wait_idle()?;
            let group = self.groups.remove(at);
            let renewed =
                recreate(group, generation, first, &self.config).map_err(|e| e.to_string())?;
            self.groups.insert(at, renewed);
        }
        Ok(())
    }
}

pub(super) fn recreate<M: Machine>(
    group: Group<M>,
    generation: u32,
    first: u64,
    config: &DriverConfig,
) -> Result<Group<M>, crate::StoreError> {
    let replica_key = ReplicaKey { generation, ..group.replica_key };
    let (db, state) = (group.db.clone(), group.state.clone());
    let mut machine = group.into_machine();
    tracing::warn!(group = replica_key.name(), generation, first, "re-creating the group");
    if first == replica_key.replica {
        bootstrap(&db, replica_key, &machine.image())?;
        // `bootstrap` has just written all records, so clear the list of records that still need to be written.
        machine.take_dirty();
        if machine.sessions() == 0
            && let Some(sink) = machine.sink()
        {
            // The new generation starts empty, but the session table (`sink`) still has sessions if this director
            // subscribed to the shard. Report the empty state, so that those sessions are proposed again.
            sink.installed(ShardId(replica_key.group), &[]);
        }
    } else {
        machine.carry_over();
        create_empty(&db, replica_key)?;
    }
    state.set_caught_up(false);
    Group::open_with(&db, replica_key, config, state, machine)
}
