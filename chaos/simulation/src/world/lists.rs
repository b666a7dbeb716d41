//! Changes the directors' lists of peers, and ends the directors that the lists have removed.

use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::life::Event as LifeEvent;
use holdfast_state_store::life::roster::{PeerList, Wish};

use super::World;
use super::orphans::Death;
use super::rules::Rule;
use crate::plan::cluster;

impl World {
    pub(super) fn set_list(&mut self, id: u32, listed: &[u32]) {
        let entries = listed.iter().map(|n| (cluster::address(*n), Wish::Serve)).collect();
        self.director(id).list = Some(PeerList { entries, ..PeerList::default() });
        for director in self.directors.iter_mut().filter(|d| !listed.contains(&d.id)) {
            director.omitted_by.insert(id);
        }
    }

    /// Refuses the connection of a removed director, as the transport does. Returns whether `from` is removed.
    pub(super) fn refuse_removed(&mut self, from: u32, to: u32) -> bool {
        let recipient = self.director(to).process.as_ref();
        let is_removed =
            recipient.is_some_and(|p| !p.cluster().members.contains_key(&DirectorId(from)));
        let now_us = self.queue.now_us();
        let sender = self.director(from);
        let local_us = sender.clock.local_us(now_us);
        if let Some(process) = sender.process.as_mut().filter(|_| is_removed) {
            process.store.live(local_us, Some(LifeEvent::Removed(DirectorId(to))));
        }
        is_removed
    }

    /// Ends a director that has learned of its removal.
    pub(super) fn end_removed(&mut self, id: u32) {
        if self.director(id).omitted_by.len() < 2 {
            let description =
                format!("director {id} was removed, although at most one list omits it");
            self.violate(Rule::Removal, description, None);
        }
        self.director(id).is_removed = true;
        self.kill(id, Death::Process);
    }

    /// A director that still runs, although most directors' lists omit it.
    pub(super) fn unwanted_director(&self) -> Option<u32> {
        let members = || self.directors.iter().filter(|director| !director.is_removed);
        let is_unwanted = |id: &u32| {
            let lists = members().filter_map(|director| director.list.as_ref());
            let omits = |list: &&PeerList| list.wish(cluster::address(*id)) == Some(Wish::Leave);
            2 * lists.filter(omits).count() > members().count()
        };
        members().map(|director| director.id).find(is_unwanted)
    }
}
