//! Validates an edit on the director that receives it and on the leader. Replicas do not repeat these checks when they
//! apply the edit.
//!
//! The receiving director catches up to the leader's commit index, and checks the caller's rights and the live
//! sessions. These checks are valid only for the version of the item that the director saw, so the edit includes that
//! version's hash, the *basis*. If the leader finds the basis outdated, the director repeats its checks.
//!
//! Weights and drains are validated on an excerpt of the configuration: the edited backends, their group's settings and
//! its listeners, without HTTP rules and access lists. If you add a check that involves more, extend the excerpt. Other
//! edits are validated on the whole configuration, because rules such as unique ports involve other items. The keys of
//! an unchanged list of HTTP rules are not checked again.
//!
//! The history does not distinguish edits from whole configurations.

use std::borrow::Cow;
use std::collections::HashSet;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, Edit, NewEdit, Refusal, RefusalCode, RevisionCommand,
};
use holdfast_schema::config::{
    BackendSpec, ClusterSpec, GroupSpec, HttpOptions, ListenerSpec, SiteSpec, SpecError, validate,
};

use super::{Adjustments, change_spec, unknown};
use crate::codec;
use crate::control::validate::check_as_leader;
use crate::pki::sha256;

/// The part of the configuration that determines whether an edit is valid, before and after the edit.
pub struct Scope<'c> {
    /// The relevant part of the configuration, before the edit.
    pub old: Cow<'c, ClusterSpec>,
    /// The relevant part of the configuration, after the edit.
    pub new: ClusterSpec,
}

impl<'c> Scope<'c> {
    /// Selects the part of the configuration that must be validated after an edit. For `AdjustBackends`, an excerpt is
    /// enough. Any other edit can break a rule that involves any other item, so its scope is the whole configuration.
    pub fn of(cluster: &'c ClusterState, edit: &Edit) -> Result<Scope<'c>, Refusal> {
        let old = match edit {
            Edit::AdjustBackends { group, backends } => {
                Cow::Owned(excerpt(cluster, group, backends)?)
            }
            _ => Cow::Borrowed(&cluster.spec),
        };
        let mut new = old.as_ref().clone();
        change_spec(&mut new, edit)?;
        Ok(Scope { old, new })
    }

    /// The errors or warnings that the edit introduces. The checked configuration may be an excerpt, whose references
    /// to omitted items cause false findings. Findings that also occur before the edit are therefore left out.
    pub fn introduced(&self, check: fn(&ClusterSpec) -> Vec<SpecError>) -> Vec<SpecError> {
        let mut found = check(&self.new);
        if !found.is_empty() {
            let known: HashSet<String> = check(&self.old).into_iter().map(|e| e.message).collect();
            found.retain(|error| !known.contains(&error.message));
        }
        found
    }
}

/// Builds a configuration with only the adjusted backends, their group and its listeners. It also includes one other
/// backend that accepts sessions, to represent the rest of the group. Listeners and sites lose their rules and access
/// lists, which cannot make an adjustment invalid, and use the group directly.
fn excerpt(
    cluster: &ClusterState,
    name: &str,
    changes: &Adjustments,
) -> Result<ClusterSpec, Refusal> {
    let group = cluster.declared_group(name).ok_or_else(|| unknown("group", name))?;
    let declared = || group.spec.backends.iter();
    let is_adjusted = |backend: &&BackendSpec| changes.contains_key(&backend.name);
    let other = declared().find(|b| !is_adjusted(b) && b.weight > 0 && !b.draining);
    let backends = declared().filter(is_adjusted).chain(other).cloned().collect();
    let mut users = cluster.spec.listeners_of(name);
    users.dedup_by_key(|listener| &listener.name);
    let sites = cluster.spec.sites.iter().filter(|site| site.groups().any(|group| group == name));
    Ok(ClusterSpec {
        lip_pool: cluster.spec.lip_pool.clone(),
        lips_per_director: cluster.spec.lips_per_director,
        listeners: users.into_iter().map(|listener| bare_listener(listener, name)).collect(),
        sites: sites.map(|site| bare_site(site, name)).collect(),
        groups: vec![GroupSpec { backends, ..group.spec.without_backends() }],
        owners: Vec::new(),
        session_copies: Default::default(),
    })
}

fn bare_listener(listener: &ListenerSpec, group: &str) -> ListenerSpec {
    ListenerSpec { group: group.to_owned(), ..listener.inherited() }
}

fn bare_site(site: &SiteSpec, group: &str) -> SiteSpec {
    SiteSpec {
        group: Some(group.to_owned()),
        allow: Default::default(),
        deny: Default::default(),
        http: HttpOptions { rules: Default::default(), redirect: None, ..site.http.clone() },
        ..site.clone()
    }
}

/// Hashes a value with the cluster's key, so that the hash does not help to guess a secret in the value.
fn hash(cluster: &ClusterState, value: &impl bincode::Encode) -> [u8; 16] {
    let sum = sha256(&codec::encode_body(&(cluster.bucket_key, value)));
    std::array::from_fn(|at| sum[at])
}

/// Computes the version that the admin API reports for an item, which is a hash of the item's settings.
pub fn version(cluster: &ClusterState, settings: &impl bincode::Encode) -> String {
    format!("{:032x}", u128::from_be_bytes(hash(cluster, settings)))
}

/// Hashes the state that the receiving director reads when it checks an edit for permissions, open sessions and
/// `expected_version`. That state consists of the item's settings and the IDs that sessions refer to. For a backend, it
/// also includes the group's settings.
pub fn basis(cluster: &ClusterState, edit: &Edit) -> [u8; 16] {
    let listener = |name: &str| {
        let id = cluster.listeners.get(name).map(|listener| listener.id);
        hash(cluster, &(id, cluster.declared_listener(name)))
    };
    let whole_group = |name: &str| {
        let found = cluster.groups.get(name).map(|group| {
            (&group.spec, group.backends.values().map(|backend| backend.id).collect::<Vec<_>>())
        });
        hash(cluster, &found)
    };
    let backend = |group: &str, name: &str| {
        let settings = cluster.groups.get(group).map(|group| group.spec.without_backends());
        hash(cluster, &(settings, cluster.backend_named(group, name)))
    };
    match edit {
        Edit::PutListener(new) => listener(&new.name),
        Edit::RemoveListener { name } => listener(name),
        Edit::PutGroup(new) => whole_group(&new.name),
        Edit::RemoveGroup { name: group } | Edit::AdjustBackends { group, .. } => {
            whole_group(group)
        }
        Edit::PutBackend { group, backend: new } => backend(group, &new.name),
        Edit::RemoveBackend { group, name } => backend(group, name),
    }
}

/// Stamps an edit's command with the revision against which the leader validates it.
///
/// If the item has changed since the receiving director checked the edit, the command gets no revision, but is still
/// proposed. It may be the retry of a request that has already been applied, and only the state machine can return that
/// request's outcome.
pub fn stamp(cluster: &ClusterState, command: &mut ControlCommand) {
    if let ControlCommand::Revision(RevisionCommand::Edit(new)) = command {
        let is_current = new.basis.is_none_or(|checked| checked == basis(cluster, &new.edit));
        new.validated = is_current.then_some(cluster.revision);
    }
}

/// Returns the leader's reason, if any, for refusing to propose an edit. Returns `None` for an edit that the replicas
/// will refuse anyway when they apply it.
pub(in crate::control) fn objection(cluster: &ClusterState, new: &NewEdit) -> Option<Refusal> {
    if new.validated != Some(cluster.revision) {
        return None;
    }
    let scope = Scope::of(cluster, &new.edit).ok()?;
    if !matches!(new.edit, Edit::AdjustBackends { .. }) {
        return check_as_leader(cluster, &scope.new).err();
    }
    let errors: Vec<String> = scope.introduced(validate).iter().map(SpecError::text).collect();
    (!errors.is_empty()).then(|| Refusal {
        code: RefusalCode::Invalid,
        message: errors.join("; "),
        hint: "nothing was changed".to_owned(),
    })
}
