//! Plans the changes of listeners, groups and discovery sources.

use holdfast_schema::config::{
    ClusterSpec, DiscoverySpec, Fronts, GroupSpec, HealthSpec, ListenerSpec, Settings,
};
use serde_json::json;

use super::draft::Draft;
use super::{Plan, index_of};
use crate::console::forms::{Edits, HEALTH_PREFIX, OWN_PREFIX, Table};
use crate::console::html::host_list;
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child};

/// A submitted form that creates or changes a named item.
pub struct Submission {
    pub kind: &'static str,
    pub name: String,
    pub is_new: bool,
    pub edits: Edits,
}

impl Submission {
    pub fn read<T: Table>(visit: &Visit, kind: &'static str) -> Result<Submission, Problem> {
        let is_new = visit.text("name").is_empty();
        let edits = Edits::read::<T>(&visit.parameters, OWN_PREFIX, is_new)?;
        let field = if is_new { format!("{OWN_PREFIX}name") } else { "name".to_owned() };
        match visit.text(&field) {
            "" => Err(Problem::in_field(field, "`name` is required")),
            name => Ok(Submission { kind, name: name.to_owned(), is_new, edits }),
        }
    }

    /// Adds the submitted item to `items`, or updates the existing item. Returns the resulting item.
    pub fn apply<'i, T: Table>(&self, items: &'i mut Vec<T>) -> Result<&'i mut T, Problem> {
        let index = match (index_of(items, self.kind, &self.name), self.is_new) {
            (Ok(_), true) => {
                return Err(Problem::in_field(
                    format!("{OWN_PREFIX}name"),
                    format!("{} \"{}\" already exists", self.kind, self.name),
                ));
            }
            (Err(_), true) => {
                items.push(T::default());
                items.len() - 1
            }
            (index, false) => index?,
        };
        self.edits.apply(&mut items[index])?;
        Ok(&mut items[index])
    }

    pub fn title(&self) -> String {
        format!("{} {} {}", if self.is_new { "Add" } else { "Change" }, self.kind, self.name)
    }

    pub fn verb(&self) -> &'static str {
        if self.is_new { "add" } else { "set" }
    }
}

/// Returns the item that a form duplicates. The form has no fields for nested tables, so the caller copies those tables
/// from this item.
fn original<T: Table>(visit: &Visit, items: &[T], kind: &str) -> Result<Option<T>, Problem> {
    Some(visit.text("from"))
        .filter(|name| !name.is_empty())
        .map(|name| super::find(items, kind, name).cloned())
        .transpose()
}

pub async fn listener(visit: &Visit) -> Result<Plan, Problem> {
    let mut form = Submission::read::<ListenerSpec>(visit, "listener")?;
    let path = child("/v1/listeners", &form.name);
    let mut draft = Draft::begin(visit, Some(&path)).await?;
    let original = original(visit, &draft.spec.listeners, "listener")?;
    let listener = form.apply(&mut draft.spec.listeners)?;
    if let Some(rules) = original.map(|original| original.options.http.rules) {
        form.edits
            .flags
            .extend(rules.iter().flat_map(|rule| ["--rule".to_owned(), rule.to_inline()]));
        listener.options.http.rules = rules;
        listener.complete(&|key| form.edits.set.contains_key(key));
    }
    let item = json!(listener);
    let plan = draft.put(visit, form.title(), path, item).await?;
    Ok(plan
        .command(&["listener", form.verb(), &form.name], &form.edits.flags)
        .then(child("/listeners", &form.name)))
}

fn require_no_sites(spec: &ClusterSpec, listener: &str) -> Result<(), Problem> {
    let fronts = Fronts::of(spec);
    let sites = spec.sites.iter().filter(|site| fronts.serving(site).any(|l| l.name == listener));
    let lines: Vec<String> = sites
        .map(|site| format!("listener {listener} serves site {} ({})", site.name, host_list(site)))
        .collect();
    if lines.is_empty() {
        return Ok(());
    }
    let hint = "remove a site on its own page; the listener is removed with its last site";
    Err(Problem::new("precondition", lines.join("\n"), hint))
}

pub async fn remove_listener(visit: &Visit) -> Result<Plan, Problem> {
    let (name, path) = (visit.text("name"), child("/v1/listeners", visit.text("name")));
    let mut draft = Draft::begin(visit, Some(&path)).await?;
    let at = index_of(&draft.spec.listeners, "listener", name)?;
    require_no_sites(&draft.spec, name)?;
    draft.spec.listeners.remove(at);
    let plan = draft.remove(visit, format!("Remove listener {name}"), path).await?;
    Ok(plan.command(&["listener", "remove", name], &[]).then("/listeners".to_owned()))
}

pub async fn group(visit: &Visit) -> Result<Plan, Problem> {
    let form = Submission::read::<GroupSpec>(visit, "group")?;
    let health = Edits::read::<HealthSpec>(&visit.parameters, HEALTH_PREFIX, form.is_new)?;
    let path = child("/v1/groups", &form.name);
    let mut draft = Draft::begin(visit, Some(&path)).await?;
    let original = original(visit, &draft.spec.groups, "group")?;
    let group = form.apply(&mut draft.spec.groups)?;
    if let Some(original) = original.clone() {
        (group.backends, group.discovery) = (original.backends, original.discovery);
    }
    health.apply(&mut group.health)?;
    group.health.reset_ineffective(&|_| false);
    let (item, flags) = (json!(group), [&form.edits.flags[..], &health.flags[..]].concat());
    let plan = draft.put(visit, form.title(), path, item).await?;
    // Show no equivalent command for a duplicated group, because no single command copies a group's backends.
    let plan = if original.is_some() {
        plan
    } else {
        plan.command(&["group", form.verb(), &form.name], &flags)
    };
    Ok(plan.then(child("/groups", &form.name)))
}

pub async fn remove_group(visit: &Visit) -> Result<Plan, Problem> {
    let (name, path) = (visit.text("name"), child("/v1/groups", visit.text("name")));
    let mut draft = Draft::begin(visit, Some(&path)).await?;
    crate::operations::edit::require_unused(&draft.spec, name)?;
    draft.spec.groups.remove(index_of(&draft.spec.groups, "group", name)?);
    let plan = draft.remove(visit, format!("Remove group {name}"), path).await?;
    Ok(plan.command(&["group", "remove", name], &[]).then("/groups".to_owned()))
}

/// Begins a change to the group in the request's `group` parameter, or to one of that group's backends. Returns the
/// draft, the index of the group, and the API path of the changed item.
pub async fn within_group(
    visit: &Visit,
    backend: Option<&str>,
) -> Result<(Draft, usize, String), Problem> {
    let group = child("/v1/groups", visit.text("group"));
    let path =
        backend.map_or_else(|| group.clone(), |name| child(&format!("{group}/backends"), name));
    let draft = Draft::begin(visit, Some(&path)).await?;
    let index = index_of(&draft.spec.groups, "group", visit.text("group"))?;
    Ok((draft, index, path))
}

pub async fn source(visit: &Visit) -> Result<Plan, Problem> {
    let (form, group) = (Submission::read::<DiscoverySpec>(visit, "source")?, visit.text("group"));
    let (mut draft, index, path) = within_group(visit, None).await?;
    form.apply(&mut draft.spec.groups[index].discovery)?.reset_ineffective(&|_| false);
    let item = json!(draft.spec.groups[index]);
    let plan = draft.put(visit, form.title(), path, item).await?;
    Ok(plan
        .command(&["discovery", form.verb(), group, &form.name], &form.edits.flags)
        .then(child("/groups", group)))
}

pub async fn remove_source(visit: &Visit) -> Result<Plan, Problem> {
    let (group, name) = (visit.text("group"), visit.text("name"));
    let (mut draft, index, path) = within_group(visit, None).await?;
    let sources = &mut draft.spec.groups[index].discovery;
    sources.remove(index_of(sources, "source", name)?);
    let item = json!(draft.spec.groups[index]);
    let plan = draft.put(visit, format!("Remove source {name}"), path, item).await?;
    Ok(plan.command(&["discovery", "remove", group, name], &[]))
}
