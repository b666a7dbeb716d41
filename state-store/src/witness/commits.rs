//! Handles the datagrams of commits, as an owner and as a witness. Times are microseconds of the clock of [`Roles`].
//!
//! A worker holds the SYN, not the SYN-ACK. That is one rule for every forwarding mode, and it settles a split SYN
//! before a backend sees it. No later packet of the handshake has to wait, so the kernel can forward them all. The
//! faster witness decides, so two directors can still commit one SYN to different witnesses, and the rules for
//! duplicates remain necessary.
//!
//! Each worker sends its own commits and reads their verdicts, as datagrams beside QUIC, with keys from the peers' TLS
//! sessions. A query would pass through two more threads, and a lost packet of a stream would delay all later commits.
//! Probes choose the witnesses, because an election takes longer than a client's first retransmission.
//!
//! These alternatives were rejected:
//!
//! - A lost session cannot be recomputed, because with full NAT a local port cannot identify the client.
//! - If the witness forwarded the SYN, no acknowledgement would be needed. However, a witness without a path to the
//!   backend would fail the handshakes of other directors. Doing it in the kernel would also need authentication in
//!   BPF.
//! - With SYN cookies for every connection, `connect()` would return before any session exists.

use std::sync::atomic::Ordering;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::protection::{Commit, CommitTable, CommitVerdict, Datagram, Protection};

use super::protection::{Protector, Surroundings};
use super::roles::Roles;

impl Roles {
    /// Updates the workers' plan, and returns the probes to send. Call this at least every 100 ms, and by
    /// [`Roles::protect_in_us`].
    pub fn protect(
        &self,
        now_us: u64,
        surroundings: &Surroundings,
        table: &dyn CommitTable,
    ) -> Vec<(DirectorId, Datagram)> {
        let protector = &mut self.protector.lock();
        std::iter::from_fn(|| table.take_overdue()).for_each(|id| protector.on_refusal(now_us, id));
        let probed = protector.tick(now_us, surroundings);
        self.publish_plan(now_us, protector, table);
        probed.into_iter().map(|id| (id, Datagram::Probe(now_us))).collect()
    }

    /// The time until [`Roles::protect`] is due, if that is before its regular call.
    pub fn protect_in_us(&self) -> Option<u64> {
        self.protector.lock().tick_in_us()
    }

    /// The protection of the sessions that open now.
    pub fn protection(&self) -> Protection {
        self.protector.lock().protection()
    }

    /// Refuses further commits. The caller then sends [`Datagram::Stopping`] to the peers, which spares them a pause.
    pub fn stop_accepting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn publish_plan(&self, now_us: u64, protector: &mut Protector, table: &dyn CommitTable) {
        let plan = protector.decide(now_us);
        self.registrar().lock().set_plan(plan);
        table.set_plan(plan);
    }

    fn on_refusal(&self, now_us: u64, from: DirectorId, table: &dyn CommitTable) {
        let protector = &mut self.protector.lock();
        protector.on_refusal(now_us, from);
        self.publish_plan(now_us, protector, table);
    }

    /// Handles a datagram, and returns the reply. A tie-breaker and a starting director have no table.
    pub fn on_datagram(
        &self,
        now_us: u64,
        from: DirectorId,
        datagram: Datagram,
        table: Option<&dyn CommitTable>,
    ) -> Option<Datagram> {
        let accepting = table.filter(|_| !self.is_stopping.load(Ordering::Relaxed));
        match datagram {
            Datagram::Probe(sent_us) => {
                let accepts = accepting.is_some_and(CommitTable::has_room);
                return Some(Datagram::ProbeReply { sent_us, accepts });
            }
            Datagram::Commits(origin, commits) => {
                let batch = self.witness.on_commits(from, origin.boot, commits.len());
                let verdict = |commit: &Commit| match accepting {
                    Some(table) => table.store_commit(commit, batch),
                    None if commit.is_update => Some(CommitVerdict::Updated(false)),
                    None => Some(CommitVerdict::Full),
                };
                let verdicts =
                    commits.iter().filter_map(|commit| Some((commit.ticket, verdict(commit)?)));
                return Some(Datagram::Verdicts(origin, verdicts.collect()));
            }
            Datagram::ProbeReply { sent_us, accepts } => {
                self.protector.lock().on_reply(now_us, from, sent_us, accepts);
            }
            Datagram::Verdicts(origin, verdicts) => {
                if verdicts.iter().any(|(_, verdict)| *verdict == CommitVerdict::Full) {
                    self.on_refusal(now_us, from, table?);
                }
                table?.deliver(origin, verdicts);
            }
            Datagram::Stopping => self.on_refusal(now_us, from, table?),
        }
        None
    }
}
