//! Tests the commands that change a single listener, group or backend.

use holdfast_schema::cluster::{BackendAdjustment, Edit, NewEdit, NewRevision, RevisionCommand};
use holdfast_schema::config::{ListenerProtocol, RuleSpec, warnings};
use holdfast_schema::format::Format;

use super::*;
use crate::codec;
use crate::codec::frames::history::SplitMix64;
use crate::control::edits::change_spec;
use crate::control::edits::checks::{Scope, basis, stamp};

pub(crate) fn command(
    edit: Edit,
    basis: Option<[u8; 16]>,
    validated: Option<u64>,
) -> ControlCommand {
    let (author, message) = (revisions::author(), "why".into());
    let new = NewEdit { edit, basis, validated, author, message, force: None };
    ControlCommand::Revision(RevisionCommand::Edit(Box::new(new)))
}

pub(crate) fn adjust(name: &str, change: BackendAdjustment) -> Edit {
    Edit::AdjustBackends { group: "web".into(), backends: [(name.into(), change)].into() }
}

pub(crate) fn weight(name: &str, weight: u16) -> Edit {
    adjust(name, BackendAdjustment { weight: Some(weight), ..Default::default() })
}

pub(super) fn drain(name: &str, drain_deadline_ms: Option<u32>) -> Edit {
    adjust(name, BackendAdjustment { weight: None, draining: Some(true), drain_deadline_ms })
}

fn listener(name: &str, port: u16, group: &str) -> Edit {
    let (name, group) = (name.into(), group.into());
    Edit::PutListener(Box::new(ListenerSpec { name, port, group, ..spec().listeners.remove(0) }))
}

fn put_backend(name: &str, host: u8) -> Edit {
    let backend = Box::new(BackendSpec::new(name, SocketAddr::from(([10, 9, 0, host], 80))));
    Edit::PutBackend { group: "web".into(), backend }
}

fn remove_backend(name: &str) -> Edit {
    Edit::RemoveBackend { group: "web".into(), name: name.into() }
}

/// A random edit, which may be invalid.
pub(super) fn draw(rng: &mut SplitMix64) -> Edit {
    let (name, group) = (rng.pick(&["web", "l1", "l2"]), rng.pick(&["web", "web", "db"]));
    let backend = rng.pick(&["b1", "b2", "b3", "app@10.0.1.1:7000"]);
    match rng.below(12) {
        0 | 1 => {
            let mut edit = listener(name, rng.pick(&[80, 81, 82]), group);
            if let (Edit::PutListener(new), true) = (&mut edit, rng.once_in(3)) {
                new.protocol = ListenerProtocol::Http;
            }
            edit
        }
        2 => Edit::RemoveListener { name: name.into() },
        3 | 4 => {
            let mut new = GroupSpec { name: group.into(), ..spec().groups.remove(0) };
            new.discovery.extend((!rng.once_in(4)).then(discovery::source));
            Edit::PutGroup(Box::new(new))
        }
        5 => Edit::RemoveGroup { name: group.into() },
        6 => put_backend(backend, rng.pick(&[1, 2, 3, 4])),
        7 => remove_backend(backend),
        8 => weight(backend, rng.pick(&[0, 7, 1_001])),
        9 => adjust(backend, BackendAdjustment { draining: Some(false), ..Default::default() }),
        _ => drain(backend, rng.pick(&[None, Some(0), Some(90_000)])),
    }
}

impl Cluster {
    /// The command that a director sends after it has checked the edit against the current state.
    fn checked(&self, edit: Edit) -> ControlCommand {
        let basis = basis(&self.record.cluster, &edit);
        command(edit, Some(basis), None)
    }

    pub(super) fn lead(&mut self, mut command: ControlCommand) -> Result<(), RefusalCode> {
        stamp(&self.record.cluster, &mut command);
        self.propose(command).map(drop).map_err(|refusal| refusal.code)
    }
}

fn configured() -> Cluster {
    let (mut cluster, mut spec) = (Cluster::new(), spec());
    spec.groups.push(GroupSpec::new("db"));
    cluster.configure(spec).unwrap();
    cluster
}

#[test]
fn edit_has_effect_of_whole_configuration() {
    let (mut rng, mut edited, mut replaced) = (SplitMix64(3), configured(), configured());
    let mut accepted = 0;
    for _ in 0..1_000 {
        let state = &edited.record.cluster;
        let (revision, version) = (state.revision, state.discovery.version);
        let updates = vec![history::source_update(&mut rng)];
        let discover = ControlCommand::Discover { revision, version, updates };
        assert_eq!(edited.propose(discover.clone()), replaced.propose(discover));
        let (edit, mut spec) = (draw(&mut rng), edited.record.cluster.spec.clone());
        let expected = change_spec(&mut spec, &edit).and_then(|()| replaced.configure(spec));
        let outcome = edited.lead(edited.checked(edit.clone()));
        assert_eq!(outcome, expected.map(drop).map_err(|refusal| refusal.code), "{edit:?}");
        edited.record.cluster.requests.clear();
        replaced.record.cluster.requests.clear();
        // The one intended difference is that an edit declares no drain.
        replaced.record.cluster.extensions.declared_drains.clear();
        assert_eq!(edited.record, replaced.record, "{edit:?}");
        accepted += usize::from(outcome.is_ok());
    }
    assert!((300..900).contains(&accepted), "{accepted}");
}

#[test]
fn edits_of_different_items_do_not_conflict() {
    let mut cluster = configured();
    let edits = [
        weight("b1", 9),
        put_backend("b3", 3),
        put_backend("b4", 4),
        remove_backend("b2"),
        listener("other", 81, "web"),
        Edit::RemoveGroup { name: "db".into() },
    ];
    for command in edits.map(|edit| cluster.checked(edit)) {
        assert_eq!(cluster.lead(command), Ok(()));
    }
    let names: Vec<_> = cluster.record.cluster.groups["web"].backends.keys().collect();
    assert_eq!(names, ["b1", "b3", "b4"]);
}

#[test]
fn second_of_two_incompatible_edits_is_refused() {
    for pair in [
        [listener("db", 81, "db"), Edit::RemoveGroup { name: "db".into() }],
        [listener("one", 81, "web"), listener("two", 81, "web")],
        [put_backend("b3", 3), put_backend("b4", 3)],
    ] {
        for order in [[0, 1], [1, 0]] {
            let mut cluster = configured();
            let [first, second] = order.map(|at| cluster.checked(pair[at].clone()));
            assert_eq!(cluster.lead(first), Ok(()));
            assert_eq!(cluster.lead(second), Err(RefusalCode::Invalid), "{pair:?}");
        }
    }
}

#[test]
fn edit_is_refused_after_its_item_changed() {
    let group = |rise| {
        let mut group = spec().groups.remove(0);
        group.health.rise = rise;
        Edit::PutGroup(Box::new(group))
    };
    for (checked, overtaking) in [
        (remove_backend("b1"), vec![weight("b1", 9)]),
        (put_backend("b3", 3), vec![group(5)]),
        (group(5), vec![put_backend("b3", 3)]),
        (listener("web", 81, "web"), vec![listener("web", 82, "web")]),
        // Removing and re-adding b2 restores its settings but gives it a new ID, so the edit must still conflict.
        (remove_backend("b2"), vec![remove_backend("b2"), group(spec().groups[0].health.rise)]),
    ] {
        let mut cluster = configured();
        let command = cluster.checked(checked.clone());
        for edit in overtaking {
            cluster.lead(cluster.checked(edit)).unwrap();
        }
        assert_eq!(cluster.lead(command), Err(RefusalCode::RevisionConflict), "{checked:?}");
    }
}

/// The revision can change after the leader has validated an edit, because an entry of a former leader may still be
/// committed. Replicas must then refuse the edit.
#[test]
fn edit_applies_only_to_validated_revision() {
    let mut cluster = configured();
    let mut late = cluster.checked(listener("one", 81, "web"));
    stamp(&cluster.record.cluster, &mut late);
    cluster.lead(cluster.checked(listener("two", 81, "web"))).unwrap();
    cluster.expect_refused(RefusalCode::RevisionConflict, late);
}

#[test]
fn repeated_request_gets_its_first_outcome() {
    let mut cluster = configured();
    let sent = cluster.checked(remove_backend("b1"));
    let outcomes = [sent.clone(), sent].map(|mut command| {
        stamp(&cluster.record.cluster, &mut command);
        assert_eq!(objection(&cluster.record.cluster, &command), None);
        cluster.apply_with_id(99, command)
    });
    assert!(matches!(outcomes[0], ControlOutcome::Done { .. }) && outcomes[0] == outcomes[1]);
}

#[test]
fn pending_change_or_older_format_blocks_edit() {
    let (mut pending, mut older) = (configured(), configured());
    let new = NewRevision { confirm_within_ms: Some(5_000), ..revisions::change(2, spec()) };
    pending.expect_done(ControlCommand::Revision(RevisionCommand::Create(Box::new(new))));
    older.record.cluster.format = Format::SIXTH;
    for mut cluster in [pending, older] {
        assert_eq!(cluster.lead(cluster.checked(weight("b1", 9))), Err(RefusalCode::Precondition));
    }
}

#[test]
fn adjustment_is_small_in_a_large_group() {
    let (mut cluster, mut spec) = (Cluster::new(), spec());
    let backend = |n: u16| BackendSpec::new(format!("c{n}"), ([10, 9, 1, 1], n).into());
    spec.groups[0].backends.extend((1..=1_000).map(backend));
    cluster.configure(spec).unwrap();
    let scope = Scope::of(&cluster.record.cluster, &weight("c7", 0)).unwrap();
    assert_eq!((scope.new.groups[0].backends.len(), scope.introduced(warnings).len()), (2, 0));
    assert!(codec::encoded_len(&cluster.checked(weight("c7", 0))) < 200);
}

#[test]
fn adjustment_is_checked_without_the_rules() {
    let scope_bytes = |rules: usize| {
        let (mut cluster, mut spec) = (Cluster::new(), spec());
        let rule = |n| RuleSpec { path: Some(format!("/{n}")), ..Default::default() };
        spec.listeners[0].protocol = ListenerProtocol::Http;
        spec.listeners[0].options.http.rules = (0..rules).map(rule).collect();
        cluster.configure(spec).unwrap();
        codec::encoded_len(&Scope::of(&cluster.record.cluster, &drain("b1", None)).unwrap().new)
    };
    assert_eq!(scope_bytes(1_000), scope_bytes(1));
}

#[test]
fn draining_the_last_backend_causes_warning() {
    let mut cluster = configured();
    cluster.lead(cluster.checked(drain("b1", None))).unwrap();
    let notes =
        Scope::of(&cluster.record.cluster, &drain("b2", None)).unwrap().introduced(warnings);
    assert!(notes.len() == 1 && notes[0].message.contains("every backend"), "{notes:?}");
}
