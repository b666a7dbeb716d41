//! Makes a change in two steps. `/review/KIND` builds a [`Plan`] and shows it, and `/apply` sends the plan's request.
//!
//! Between the steps, the plan is stored in the user's `Login`, so the director receives exactly the change that the
//! user has seen.

mod backends;
mod certificates;
mod draft;
mod hosts;
mod items;
mod new_site;
mod operations;
mod review;
mod rules;
mod site;
mod undo;

use std::rc::Rc;

use holdfast_admin::{CertificateAddRequest, Forecast};
use holdfast_schema::config::Keys;
use hyper::Method;
use maud::{Html, html};
use serde_json::{Value, json};

pub use review::differences;
pub use rules::{rule_index, rule_version};

use super::html::sentence;
use super::problem::Problem;
use super::visit::{Visit, child};
use crate::client::Client;
use crate::diff::Change;
use crate::failure::Failure;
use crate::operations::edit::BackendId;
use crate::operations::readiness;
use crate::values;

/// Whether a request accepts or requires `force`, the user's reason for overriding a precondition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Force {
    Never,
    IfRefused,
    Required,
}

/// The time for which an undrain waits for the backend's checks.
const READINESS_TIMEOUT_MS: u32 = 20_000;

/// A request to the admin API, and its description.
pub struct Plan {
    title: String,
    changes: Vec<Change>,
    /// The reasons why the director refuses the change unless it is forced.
    refusals: Vec<String>,
    /// Descriptions of the host names that lose their site.
    lost_hosts: Vec<String>,
    warnings: Vec<String>,
    /// The number of sessions that the change ends at once.
    ended: u64,
    /// Descriptions of the effects that end an unknown number of sessions.
    effects: Vec<String>,
    /// The arguments of each equivalent `holdfast` command.
    commands: Vec<Vec<String>>,
    method: Method,
    path: String,
    body: Value,
    force: Force,
    /// Whether the request creates a revision, which can have a message.
    has_message: bool,
    /// The page to open after the change. If `None`, the browser stays on the current page.
    next: Option<String>,
    /// The effect on new connections, if the director predicts it.
    forecast: Option<Forecast>,
    /// The backend to undrain. It must pass its health checks before the change is applied.
    undrained: Option<BackendId>,
    /// The certificate to store before the change is applied.
    certificate: Option<CertificateAddRequest>,
    /// The certificate to remove after the change.
    unused_certificate: Option<String>,
    /// The edit that produced the body, if the request replaces the whole configuration.
    edit: Option<draft::Edit>,
}

impl Plan {
    fn new(title: String, method: Method, path: String, body: Value) -> Plan {
        Plan {
            title,
            changes: Vec::new(),
            refusals: Vec::new(),
            lost_hosts: Vec::new(),
            warnings: Vec::new(),
            ended: 0,
            effects: Vec::new(),
            commands: Vec::new(),
            method,
            path,
            body,
            force: Force::Never,
            has_message: false,
            next: None,
            forecast: None,
            undrained: None,
            certificate: None,
            unused_certificate: None,
            edit: None,
        }
    }

    fn command(mut self, words: &[&str], flags: &[String]) -> Plan {
        self.commands.push(
            words.iter().map(|word| (*word).to_owned()).chain(flags.iter().cloned()).collect(),
        );
        self
    }

    /// Records a refusal that the user can override with a reason.
    fn refuse(&mut self, refusal: impl Into<String>) {
        self.refusals.push(refusal.into());
        self.force = Force::Required;
    }

    /// Whether the director predicts that the change takes the last serving backend from any group of a working
    /// listener, gives such a listener a group without one, or fails clients in another way.
    fn loses_service(&self) -> bool {
        self.forecast.as_ref().is_some_and(|forecast| {
            !forecast.losses.is_empty()
                || forecast.listeners.iter().any(|listener| listener.loses_service)
        })
    }

    async fn send(
        &self,
        client: &Client,
        mut body: Value,
        is_forced: bool,
    ) -> Result<Value, Failure> {
        if let Some(edit) = &self.edit {
            draft::rebase(client, edit, &self.changes, &mut body).await?;
        }
        if let Some(id) = self.undrained.as_ref().filter(|_| !is_forced) {
            readiness::wait(client, id, READINESS_TIMEOUT_MS, |_| {}).await?;
        }
        if let Some(certificate) = &self.certificate {
            client.send::<Value>(Method::POST, "/v1/certificates", certificate).await?;
        }
        let result = client.send::<Value>(self.method.clone(), &self.path, &body).await;
        if let (Err(failure), Some(CertificateAddRequest { name, .. })) =
            (&result, &self.certificate)
            && !remove_certificate(client, name).await
        {
            return Err(failure
                .clone()
                .with_context(&format!("certificate {name} is stored, but the next step failed")));
        }
        result.map(|response| response.value)
    }

    fn then(self, next: String) -> Plan {
        Plan { next: Some(next), ..self }
    }
}

/// Returns whether the certificate was removed.
async fn remove_certificate(client: &Client, name: &str) -> bool {
    client.send::<Value>(Method::DELETE, &child("/v1/certificates", name), &()).await.is_ok()
}

fn index_of<T: Keys>(items: &[T], kind: &str, name: &str) -> Result<usize, Problem> {
    let has_name = |item: &T| item.get("name").is_some_and(|value| value.as_text() == Some(name));
    items.iter().position(has_name).ok_or_else(|| Problem::missing(kind, name))
}

/// Finds a site, listener, group, backend or discovery source.
pub fn find<'i, T: Keys>(items: &'i [T], kind: &str, name: &str) -> Result<&'i T, Problem> {
    Ok(&items[index_of(items, kind, name)?])
}

pub async fn post(visit: &Visit) -> Result<Html, Problem> {
    if visit.path == "/apply" {
        return apply(visit).await;
    }
    let plan = match visit.path.strip_prefix("/review/").unwrap_or_default() {
        "listener" => items::listener(visit).await?,
        "remove-listener" => items::remove_listener(visit).await?,
        kind @ ("rule" | "remove-rule") => rules::change(visit, kind == "rule").await?,
        "group" => items::group(visit).await?,
        "remove-group" => items::remove_group(visit).await?,
        "source" => items::source(visit).await?,
        "remove-source" => items::remove_source(visit).await?,
        "backend" => backends::edit(visit).await?,
        "remove-backend" => backends::remove(visit).await?,
        "weights" => backends::weights(visit).await?,
        kind @ ("drain-backend" | "undrain-backend") => {
            backends::drain(visit, kind == "drain-backend").await?
        }
        kind @ ("drain-director" | "undrain-director") => {
            operations::drain_director(visit, kind == "drain-director").await?
        }
        kind @ ("drain-proxy" | "undrain-proxy") => {
            operations::drain_proxy(visit, kind == "drain-proxy").await?
        }
        "certificate" => certificates::store(visit).await?,
        "remove-certificate" => certificates::remove(visit).await?,
        "new-site" => new_site::add(visit).await?,
        "servers" => new_site::add_servers(visit).await?,
        "site" => site::edit(visit).await?,
        "https" => site::move_to_https(visit).await?,
        "remove-site" => site::remove(visit).await?,
        "rollback" => draft::rollback(visit).await?,
        "undo" => undo::plan(visit).await?,
        "confirm" => operations::confirm(visit)?,
        _ => {
            return Err(Problem::new(
                "not-found",
                "the console has no such operation",
                "reload the page",
            ));
        }
    };
    Ok(review::dialog(visit, Rc::new(plan), None))
}

async fn apply(visit: &Visit) -> Result<Html, Problem> {
    let message = visit.parameters.read("message", values::message)?;
    let force = visit.parameters.read("force", values::reason)?;
    let plan = visit.login.take(visit.text("plan")).ok_or_else(|| {
        Problem::new(
            "not-found",
            "this review has expired, or was already applied",
            "close it, and check the result",
        )
    })?;
    let mut body = plan.body.clone();
    if plan.has_message {
        body["note"] = json!({ "message": message });
    }
    if let Some(reason) = force.as_deref().filter(|_| plan.force != Force::Never) {
        body["force"] = reason.into();
    }
    let response = match plan.send(&visit.login.client, body, force.is_some()).await {
        Ok(response) => response,
        Err(failure) => {
            let mut problem = Problem::from(failure);
            if problem.ends_login() {
                return Err(problem);
            }
            if problem.code == "revision-conflict" {
                problem.hint =
                    "another change was made after this review; close it, and review your change again".to_owned();
            }
            return Ok(review::dialog(visit, plan, Some(&problem)));
        }
    };
    let mut leftover = None;
    if let Some(name) = &plan.unused_certificate
        && !remove_certificate(&visit.login.client, name).await
    {
        leftover = Some(name);
    }
    let revision = response["revision"].as_u64().filter(|_| plan.has_message);
    visit.login.monitor.catch_up(revision.unwrap_or(0)).await;
    Ok(html! {
        .toast data-next=[&plan.next] {
            @match (revision, response["message"].as_str()) {
                (Some(revision), _) => {
                    "Applied as " a href={ "/history/" (revision) } { "revision " (revision) } "."
                }
                (None, Some(message)) => { (sentence(message)) }
                (None, None) => "The drain has started.",
            }
            @if let Some(name) = leftover { " Certificate " (name) " could not be removed." }
        }
    })
}
