//! Drives the commits of new sessions: the probes of the peers, the workers' batches, and the witness's verdicts.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::protection::{CommitTable, CommitVerdict, Datagram, Protection};

use super::{Effects, Process, TURN_US};
use crate::director::message::Message;
use crate::plan::Without;

/// The regular probes are sent in the first turn after this time, and thus within 100 ms.
const PROBE_INTERVAL_US: u64 = 100_000 - TURN_US;

impl Process {
    /// The protection that this director reports for its new sessions.
    pub fn protection(&self) -> Protection {
        self.young.state().protection()
    }

    /// Probes the peers and updates the workers' plan, if that is due.
    pub(super) fn protect(&mut self, now_us: u64, out: &mut Effects) {
        if now_us < self.due.protect_us {
            return;
        }
        self.surroundings.voters = self.store.control_voters();
        let (roles, before) = (self.young.state(), self.protection());
        let table = self.sink.commits().expect("the sink has a session table");
        let probes = roles.protect(now_us, &self.surroundings, table);
        out.messages.extend(probes.into_iter().map(|(to, probe)| (to, Message::Datagram(probe))));
        self.due.protect_us = now_us + roles.protect_in_us().unwrap_or(PROBE_INTERVAL_US);
        out.protection = Some(self.protection()).filter(|after| *after != before);
    }

    pub(super) fn handle_datagram(
        &mut self,
        now_us: u64,
        from: DirectorId,
        datagram: Datagram,
        out: &mut Effects,
    ) {
        if let Datagram::Commits(_, commits) = &datagram {
            self.young.received += commits.len() as u64;
            self.table.tick(now_us / 1_000);
        }
        let before = matches!(datagram, Datagram::Verdicts(..)).then(|| self.protection());
        let reply = self.young.state().on_datagram(now_us, from, datagram, self.sink.commits());
        out.messages.extend(reply.map(|reply| (from, Message::Datagram(reply))));
        if let Some(before) = before {
            out.protection = Some(self.protection()).filter(|after| *after != before);
            self.advance_commits(now_us, out);
        }
    }

    /// Releases the held packets whose wait has ended, and sends the commits that are due.
    pub(super) fn advance_commits(&mut self, now_us: u64, out: &mut Effects) {
        let was_busy = self.packets.held() + self.packets.updates() > 0;
        self.packets.advance_commits(
            &self.tables,
            now_us * 1_000,
            |sent| out.sent.push(sent),
            |to, datagram| match datagram {
                Datagram::Commits(origin, commits) if self.without == Some(Without::Commits) => {
                    let verdicts = commits.iter().map(|commit| {
                        if commit.is_update {
                            (commit.ticket, CommitVerdict::Updated(false))
                        } else {
                            (commit.ticket, CommitVerdict::Stored)
                        }
                    });
                    self.table.deliver(origin, verdicts.collect());
                }
                datagram => out.messages.push((to, Message::Datagram(datagram))),
            },
        );
        if was_busy {
            self.take_opened(now_us);
        }
    }
}
