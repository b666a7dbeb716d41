//! Tests edits of single items that several directors propose at the same time.

use std::time::Duration;

use holdfast_schema::cluster::{
    Author, ControlCommand, ControlOutcome, Edit, NewEdit, RevisionCommand,
};
use holdfast_schema::config::{BackendSpec, GroupSpec};

use crate::lab::Lab;

const TIMEOUT: Duration = Duration::from_secs(20);

pub fn command(edit: Edit) -> ControlCommand {
    let author = Author { user: "root".into(), sudo_user: None, director: "d1".into(), time_s: 1 };
    let new =
        NewEdit { edit, basis: None, validated: None, author, message: "why".into(), force: None };
    ControlCommand::Revision(RevisionCommand::Edit(Box::new(new)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_edits_keep_the_configuration_valid() {
    let lab = Lab::with(3, |_| {}).await;
    lab.control(command(Edit::PutGroup(Box::new(GroupSpec::new("web"))))).await;
    // All three directors add a backend with the same address, each under a different name. Only one of the three edits
    // may succeed for each address.
    let mut requests = tokio::task::JoinSet::new();
    for (node, port) in lab.nodes.iter().flat_map(|node| (1..=5).map(move |port| (node, port))) {
        let (store, name) = (node.store.clone(), format!("{}-{port}", node.config.name));
        let backend = Box::new(BackendSpec::new(name, ([10, 9, 0, 1], port).into()));
        let edit = Edit::PutBackend { group: "web".into(), backend };
        requests.spawn(async move { store.control(command(edit), TIMEOUT).await.unwrap() });
    }
    let outcomes = requests.join_all().await;
    let done = outcomes.iter().filter(|outcome| matches!(outcome, ControlOutcome::Done { .. }));
    assert_eq!(done.count(), 5, "{outcomes:?}");
    for node in &lab.nodes {
        assert!(node.store.catch_up(TIMEOUT).await);
        let cluster = node.store.cluster().borrow().clone().unwrap();
        assert_eq!((cluster.revision, cluster.spec.groups[0].backends.len()), (7, 5));
        assert_eq!(node.store.history().spec(7), Ok(Some(cluster.spec.clone())));
    }
}
