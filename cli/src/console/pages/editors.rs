//! Renders the forms that create or change a site, listener, rule, group, backend or discovery source.

use holdfast_admin::Route;
use holdfast_schema::cluster::is_owned;
use holdfast_schema::config::HealthSpec;
use maud::{Html, html};

use super::sites;
use crate::console::changes::{find, rule_index};
use crate::console::forms::fields::Fieldset;
use crate::console::forms::{HEALTH_PREFIX, OWN_PREFIX, Table};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::link_button;
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child};

pub async fn page(visit: &Visit, kind: &str) -> Result<Page, Problem> {
    visit.require(Route::PutListener)?;
    let config = visit.config().await?;
    let (spec, name) = (&config.spec, visit.text("name"));
    let is_new = name.is_empty() && visit.text("rule").is_empty();
    // The parameter `from` names an item to duplicate. The form then starts with that item's values, and submits all of
    // them.
    let (from, is_copy) = (visit.text("from"), is_new && !visit.text("from").is_empty());
    let shown = if is_copy { from } else { name };
    let own = |fields: Fieldset| if is_copy { fields.copied() } else { fields }.render("Settings");
    let group = || find(&spec.groups, "group", visit.text("group"));
    let (section, back, fields) = match kind {
        "listener" => {
            let listener = existing(&spec.listeners, kind, shown)?;
            let back = if is_new { "/listeners".to_owned() } else { child("/listeners", name) };
            ("/listeners", back, own(Fieldset::of(OWN_PREFIX, listener)))
        }
        "site" => {
            let site = sites::find(spec, name)?;
            ("/sites", child("/sites", name), own(Fieldset::of(OWN_PREFIX, Some(&site))))
        }
        "rule" => {
            let (section, owner, rules) = match visit.text("site") {
                "" => {
                    let listener = find(&spec.listeners, "listener", visit.text("listener"))?;
                    ("/listeners", listener.name.as_str(), &listener.options.http.rules)
                }
                site => ("/sites", site, &sites::find(spec, site)?.http.rules),
            };
            let index = rule_index(&visit.parameters, rules)?;
            let original =
                from.parse().ok().and_then(|position: usize| rules.get(position.checked_sub(1)?));
            let fields = html! {
                (position(index.unwrap_or(rules.len()) + 1, rules.len() + usize::from(is_new)))
                (own(Fieldset::of(OWN_PREFIX, index.map(|index| &rules[index]).or(original))))
            };
            (section, child(section, owner), fields)
        }
        "group" => {
            let group = existing(&spec.groups, kind, shown)?;
            let health =
                Fieldset::of::<HealthSpec>(HEALTH_PREFIX, group.map(|group| &group.health));
            let back = if is_new { "/groups".to_owned() } else { child("/groups", name) };
            (
                "/groups",
                back,
                html! { (own(Fieldset::of(OWN_PREFIX, group))) (health.render("Health check")) },
            )
        }
        "backend" => {
            let group = group()?;
            let backend = existing(&group.backends, kind, shown)?;
            let overrides =
                Fieldset::overrides(&group.health, backend.map(|backend| &backend.health));
            let fields = html! {
                (own(Fieldset::of(OWN_PREFIX, backend))) (overrides.render("Overrides of the group's health check"))
            };
            ("/groups", visit.page_of_group(), fields)
        }
        "source" => {
            let source = existing(&group()?.discovery, kind, shown)?;
            ("/groups", child("/groups", &group()?.name), own(Fieldset::of(OWN_PREFIX, source)))
        }
        _ => return Err(super::unknown_page()),
    };
    let action = visit.url_with(&[]).replacen("/edit/", "/review/", 1);
    let body = html! {
        form #editor method="post" action=(action) data-changes[!is_copy] {
            (fields)
            datalist #groups { @for group in spec.groups.iter().filter(|g| !is_owned(&g.name)) { option value=(group.name) {} } }
            footer { a.button href=(back) { "Cancel" } button.primary { "Review" } }
        }
    };
    let owner = ["listener", "group", "site"].map(|field| visit.text(field));
    let owner = owner.into_iter().find(|name| !name.is_empty()).unwrap_or_default();
    let title = if is_new {
        format!("New {kind}")
    } else {
        format!("Edit {kind} {name}{}", visit.text("rule"))
    };
    let title = if owner.is_empty() { title } else { format!("{title} of {owner}") };
    let summary = html! { "An empty field has its default. Nothing changes before you have reviewed the difference." };
    let duplicate = html! {
        @if !name.is_empty() && kind != "site" { (link_button("Duplicate", &visit.url_with(&[("name", ""), ("from", name)]), &None)) }
    };
    Ok(Page::new(section, title, Refresh::Never, body).summary(summary).actions(duplicate))
}

/// The item that the form changes, or `None` if the form creates one.
fn existing<'i, T: Table>(
    items: &'i [T],
    kind: &str,
    name: &str,
) -> Result<Option<&'i T>, Problem> {
    (!name.is_empty()).then(|| find(items, kind, name)).transpose()
}

fn position(position: usize, last: usize) -> Html {
    html! {
        section.card { .field {
            label for="position" { "Position" }
            .control {
                input #position name="position" type="number" min="1" max=(last) value=(position) required;
                p.help { "The first rule that matches a request applies." }
            }
        } }
    }
}
