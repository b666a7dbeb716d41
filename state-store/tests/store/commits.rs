//! Tests commits and probes between real stores. The in-memory network delivers a datagram before its sender continues.

use holdfast_schema::protection::{Commit, CommitVerdict, Coverage, Mode, Origin, Shortfall};
use holdfast_state_store::witness::Surroundings;

use crate::lab::{Lab, record};

/// Lets the first director probe until its workers have this mode.
async fn reach(lab: &Lab, mode: Mode) {
    lab.until("the mode", || {
        lab.nodes[0].store.protect(Surroundings::default());
        *lab.nodes[0].table.commits.mode.lock() == Some(mode)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partner_acknowledges_commits_until_it_stops() {
    let lab = Lab::new(2).await;
    let (owner, witness) = (&lab.nodes[0], &lab.nodes[1]);
    assert_eq!(owner.store.protection(), None);
    reach(&lab, Mode::Commit).await;
    assert_eq!(owner.store.protection().unwrap().coverage, Coverage::Domain);

    let commit = |n: u16| Commit {
        ticket: n.into(),
        replaces: false,
        is_update: false,
        record: record(n, owner.id()),
    };
    let commits = Vec::from_iter((0..100).map(commit));
    let origin = Origin { boot: owner.store.incarnation(), worker: 0 };
    owner.store.open_commit_link(1).unwrap().send(witness.id(), origin, &mut commits.iter());
    assert_eq!(*witness.table.commits.stored.lock(), commits);
    let verdicts = Vec::from_iter((0..100u32).map(|ticket| (ticket, CommitVerdict::Stored)));
    assert_eq!(*owner.table.commits.verdicts.lock(), verdicts);

    witness.store.clone().shutdown().await;
    assert_eq!(*owner.table.commits.mode.lock(), Some(Mode::Forward));
    assert_eq!(owner.store.protection().unwrap().shortfall, Some(Shortfall::Refused));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_director_pauses_and_reports_it() {
    let lab = Lab::new(3).await;
    let store = &lab.nodes[0].store;
    store.set_convergence_ms(60_000);
    let changes = store.changes();
    reach(&lab, Mode::Commit).await;
    assert!(changes.has_changed().unwrap());
    lab.network.isolate(lab.nodes[0].id());
    reach(&lab, Mode::Pause).await;
    assert!(store.protection().unwrap().is_isolated);
    assert!(store.protect(Surroundings::default()).is_some(), "a pause needs earlier calls");
}
