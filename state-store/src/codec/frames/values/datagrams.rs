//! Builds the sample datagrams of commits.

use holdfast_schema::protection::{Commit, CommitVerdict, Datagram, Origin};

use super::{Samples, name, nth_wrapping, values};
use crate::codec::datagram::DatagramFrame;

impl Samples {
    pub(super) fn datagrams(&self) -> Vec<(&'static str, DatagramFrame)> {
        let origin = Origin { boot: 1, worker: 2 };
        let commits = (3u32..).zip(self.sessions()).map(|(ticket, record)| Commit {
            ticket,
            replaces: ticket == 4,
            is_update: ticket == 3,
            record,
        });
        let verdicts = values(each!(self.0, CommitVerdict {
            11 CommitVerdict::Stored => CommitVerdict::Stored,
            11 CommitVerdict::Full => CommitVerdict::Full,
            11 CommitVerdict::Preceded(_) => CommitVerdict::Preceded(nth_wrapping(&self.sessions(), 0)),
            11 CommitVerdict::Updated(_) => CommitVerdict::Updated(true),
        }));
        let all = each!(self.0, Datagram {
            11 Datagram::Commits(..) => Datagram::Commits(origin, commits.collect()),
            11 Datagram::Verdicts(..) => Datagram::Verdicts(origin, (7u32..).zip(verdicts).collect()),
            11 Datagram::Probe(_) => Datagram::Probe(10),
            11 Datagram::ProbeReply { .. } => Datagram::ProbeReply { sent_us: 11, accepts: true },
            11 Datagram::Stopping => Datagram::Stopping,
        });
        all.into_iter().map(|(label, datagram)| (label, DatagramFrame(datagram))).collect()
    }
}
