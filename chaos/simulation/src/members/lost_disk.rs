//! Simulates a director that returns with an empty disk, and joins through its list of peers.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{ControlCommand, DirectorId};
use holdfast_state_store::control::REPLACED;
use holdfast_state_store::life::Event;
use holdfast_state_store::life::gather::{
    self, Ask, Gathering, Knowledge, Reply, Welcome, welcome,
};
use holdfast_state_store::life::roster::Lists;

use super::World;
use super::episodes::{CONVERGE_US, Step};
use crate::world::coverage::CoveragePoint;
use crate::world::rules::Rule;

impl World {
    /// A director loses its disk. In half of the cases another one is off for a while, and so has missed the latest changes.
    pub(super) fn lose_disk(&mut self) -> Step {
        let cluster = self
            .process(self.members()[0])
            .expect("the cluster has healed")
            .store
            .cluster()
            .clone();
        let mut directors = Vec::from_iter(cluster.members.values());
        let lost = directors.swap_remove(self.rng.below(directors.len() as u64) as usize);
        let restarted = self.rng.chance(1, 2).then_some(directors[0].id);
        self.crash(lost.id);
        self.machine(lost.id).is_removed = true;
        if let Some(id) = restarted {
            self.crash(id);
        }

        let name = format!("d{}", self.machines.len() + 1);
        let ask = Ask { name, address: lost.address, wanted: None };
        let peers = BTreeSet::from_iter(cluster.members.values().map(|member| member.address));
        let (mut gathering, mut outcome) =
            (Gathering::new(ask.address, peers, self.rng.draw()), None);
        let mut rounds_until_restart = self.rng.below(12);
        self.until(2 * CONVERGE_US, Rule::Liveness, |world| {
            if let Some(id) =
                restarted.filter(|id| rounds_until_restart == 0 && world.process(*id).is_none())
            {
                world.start(id);
            }
            rounds_until_restart = rounds_until_restart.saturating_sub(1);
            let id_at = |address| {
                directors
                    .iter()
                    .find(|member| member.address == address)
                    .expect("the peer is listed")
                    .id
            };
            let replies = gathering
                .others()
                .into_iter()
                .map(id_at)
                .map(|id| world.reply(id, &ask, restarted == Some(id)));
            match gathering.step(replies.collect()) {
                gather::Step::Wait(reason) => {
                    Some(format!("the machine with the empty disk waits: {reason}"))
                }
                step => outcome.replace(step).and(None),
            }
        })?;
        let Some(gather::Step::Join(admitter)) = outcome else {
            return self.fail(
                Rule::Removal,
                "the machine with the empty disk creates a second cluster".to_owned(),
            );
        };
        self.coverage.reach(CoveragePoint::ReplacedItself, 1);
        self.join(
            DirectorId(admitter.parse().expect("the token is a member's ID")),
            false,
            Some(ask.address),
        )
    }

    /// Carries out a member's decision. A token is represented by the member's ID.
    fn reply(&mut self, id: DirectorId, ask: &Ask, has_restarted: bool) -> Reply {
        let Some(process) = self.process(id) else { return Reply::Wait("silent".to_owned()) };
        let (store, is_pair) = (&process.store, process.store.cluster().is_bare_pair());
        let knowledge = match store.control_leader().is_some() && store.has_current_cluster() {
            true => Knowledge::Confirmed,
            false if has_restarted => Knowledge::Doubtful,
            false => Knowledge::Recent,
        };
        match welcome(store.cluster(), knowledge, &Lists::default(), ask, 0) {
            Welcome::Invite => return Reply::Token(id.to_string()),
            Welcome::Replace(director) | Welcome::Succeed(director) => self
                .submit(|_| ControlCommand::Remove { director, force: Some(REPLACED.to_owned()) }),
            Welcome::TakeOver => self.tell(id, Event::TakeOver),
            // The operator runs `take-over`, as the manual describes.
            Welcome::Refuse(_) if is_pair && knowledge == Knowledge::Doubtful => {
                self.tell(id, Event::TakeOver)
            }
            Welcome::Refuse(reason) => return Reply::Wait(reason),
        }
        Reply::Wait("it is replacing the former member".to_owned())
    }
}
