//! Tests which changes end a drain.

use holdfast_schema::cluster::{BackendAdjustment, Edit};
use holdfast_schema::format::Format;

use super::edits::{adjust, command, drain};
use super::*;

/// A file with the declared backends b1 and b2, and the source app.
fn file(change: impl Fn(&mut GroupSpec)) -> ClusterSpec {
    let mut spec = spec();
    spec.groups[0].discovery.push(discovery::source());
    change(&mut spec.groups[0]);
    spec
}

fn drain_all(group: &mut GroupSpec) {
    group.backends[0].draining = true;
    group.discovery[0].drain(SocketAddr::from(([10, 0, 1, 1], 7000)), None);
}

impl Cluster {
    fn with_file() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.record.cluster.format = Format::TWELFTH;
        cluster.apply_file(file(|_| {}));
        cluster
    }

    /// Applies a file as the admin API does. Returns the drains that are in force afterwards.
    fn apply_file(&mut self, mut spec: ClusterSpec) -> Vec<String> {
        let state = &self.record.cluster;
        state.spec.keep_drains(&mut spec, &state.extensions.declared_drains);
        self.configure(spec).unwrap();
        Vec::from_iter(self.record.cluster.spec.drains())
    }

    fn edit(&mut self, edit: Edit) {
        self.lead(command(edit, None, None)).unwrap();
    }
}

#[test]
fn drain_by_command_survives_every_file() {
    let mut cluster = Cluster::with_file();
    cluster.edit(drain("b1", Some(90_000)));
    cluster.edit(drain("app@10.0.1.1:7000", None));
    let both = ["web/app@10.0.1.1:7000", "web/b1"];
    assert_eq!(cluster.apply_file(file(|_| {})), both);
    assert_eq!(cluster.record.cluster.spec.groups[0].backends[0].drain_deadline_ms, Some(90_000));
    // The output of `config show` contains the drains, but did not begin them.
    assert_eq!(cluster.apply_file(file(drain_all)), both);
    assert_eq!(cluster.apply_file(file(|group| group.backends[0].address.set_port(81))), both);
    assert_eq!(cluster.apply_file(file(|_| {})), both);
    for _ in 0..2 {
        let renamed = cluster.apply_file(file(|group| group.backends[0].name = "new".into()));
        assert_eq!(renamed, [both[0], "web/new"]);
    }
    cluster.edit(adjust("new", BackendAdjustment { draining: Some(false), ..Default::default() }));
    assert_eq!(cluster.apply_file(file(|_| {})), [both[0]]);
}

#[test]
fn file_ends_its_own_drains_until_command_repeats_them() {
    let mut cluster = Cluster::with_file();
    assert_eq!(cluster.apply_file(file(drain_all)).len(), 2);
    assert_eq!(cluster.record.cluster.layout(), Format::TWELFTH);
    assert!(cluster.apply_file(file(|_| {})).is_empty());
    cluster.apply_file(file(drain_all));
    cluster.edit(drain("b1", None));
    assert_eq!(cluster.apply_file(file(|_| {})), ["web/b1"]);
}

#[test]
fn drain_of_whole_source_belongs_to_whoever_began_it() {
    let drained = file(|group| group.discovery[0].draining = true);
    let mut cluster = Cluster::with_file();
    assert_eq!(cluster.apply_file(drained.clone()), ["web/app@*"]);
    assert!(cluster.apply_file(file(|_| {})).is_empty());
    cluster.edit(Edit::PutGroup(Box::new(drained.groups[0].clone())));
    assert_eq!(cluster.apply_file(file(|_| {})), ["web/app@*"]);
}

#[test]
fn format_11_keeps_every_drain_and_stays_readable() {
    let mut cluster = Cluster::with_file();
    cluster.record.cluster.format = Format::ELEVENTH;
    cluster.apply_file(file(drain_all));
    assert!(cluster.record.cluster.layout() <= Format::ELEVENTH);
    assert_eq!(cluster.apply_file(file(|_| {})).len(), 2);
}
