//! Selects and renders the page for a path.

mod backends;
mod certificates;
mod directors;
mod editors;
mod events;
mod explain;
mod groups;
mod history;
mod listeners;
mod overview;
mod requests;
mod rules;
mod sessions;
mod site_forms;
mod sites;
mod traffic_path;

use maud::{Html, html};

use super::html::layout::{self, Page, Refresh};
use super::problem::Problem;
use super::visit::Visit;

pub async fn get(visit: &Visit) -> Result<Html, Problem> {
    let page = match visit.path.split('/').skip(1).collect::<Vec<_>>()[..] {
        ["status"] => return Ok(layout::status(visit)),
        [""] => overview::page(visit).await?,
        ["sites"] => sites::list(visit).await?,
        ["sites", name] => sites::one(visit, name).await?,
        ["directors"] => directors::page(visit)?,
        ["listeners"] => listeners::list(visit).await?,
        ["listeners", name] => listeners::one(visit, name).await?,
        ["groups"] => groups::list(visit).await?,
        ["groups", name] => groups::one(visit, name).await?,
        ["backends"] => backends::list(visit).await?,
        ["certificates"] => certificates::list(visit).await?,
        ["sessions"] => sessions::page(visit).await?,
        ["explain"] => explain::page(visit).await?,
        ["history"] => history::list(visit).await?,
        ["history", revision] => history::one(visit, revision).await?,
        ["events"] => events::page(visit).await?,
        ["edit", "site"] if visit.text("name").is_empty() => site_forms::new(visit).await?,
        ["edit", "https"] => site_forms::https(visit).await?,
        ["edit", "servers"] => site_forms::servers(visit)?,
        ["edit", "certificate"] => certificates::upload(visit)?,
        ["edit", kind] => editors::page(visit, kind).await?,
        _ => return Err(unknown_page()),
    };
    Ok(layout::frame(visit, page))
}

fn unknown_page() -> Problem {
    Problem::new("not-found", "the console has no such page", "choose a section in the menu")
}

/// The error page for a page that could not be rendered.
pub fn failed(visit: &Visit, problem: &Problem) -> Html {
    let (title, refresh) = match problem.code {
        "not-found" => ("Not found", Refresh::Slow),
        "not-allowed" => ("Not permitted", Refresh::Never),
        _ => ("Not available", Refresh::Slow),
    };
    layout::frame(visit, Page::new("", title, refresh, html! { (problem) }))
}
