//! Turns a modified copy of the configuration into a *plan*, an API request that awaits the user's review. The director
//! validates the plan in a dry run.

use std::collections::HashSet;

use holdfast_admin::{ConfigDocument, EditResponse, ItemDocument};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, warnings};
use hyper::Method;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::{Force, Plan, hosts};
use crate::client::Client;
use crate::console::forms::faults::locate;
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::diff::{self, Change};
use crate::failure::Failure;
use crate::operations::coverage;
use crate::operations::effects;

/// A change that spans several items, and that can be repeated on a newer configuration.
pub type Edit = Box<dyn Fn(&mut ClusterSpec) -> Result<(), Problem>>;

/// An unfinished change to the configuration.
pub struct Draft {
    current: ConfigDocument,
    /// The configuration after the change.
    pub spec: ClusterSpec,
    /// The item's version; empty if it does not exist.
    version: String,
}

impl Draft {
    /// Reads the version of the item at `path`, and then the configuration. If the item changes between the two reads,
    /// the version is stale, so the director will refuse the planned change.
    pub async fn begin(visit: &Visit, path: Option<&str>) -> Result<Draft, Problem> {
        let mut version = String::new();
        if let Some(path) = path {
            match visit.get::<ItemDocument<IgnoredAny>>(path).await {
                Ok(item) => version = item.version,
                Err(problem) if problem.code == "not-found" => {}
                Err(problem) => return Err(problem),
            }
        }
        let current: ConfigDocument = visit.get("/v1/config").await?;
        Ok(Draft { spec: current.spec.clone(), current, version })
    }

    /// The revision on which the draft is based.
    pub fn revision(&self) -> u64 {
        self.current.revision
    }

    /// Plans to create or replace the item at `path`.
    pub async fn put(
        self,
        visit: &Visit,
        title: String,
        path: String,
        item: Value,
    ) -> Result<Plan, Problem> {
        self.finish(
            visit,
            Plan::new(title, Method::PUT, path, json!({ "spec": item, "key_level": KEY_LEVEL })),
        )
        .await
    }

    /// Plans to remove the item at `path`.
    pub async fn remove(self, visit: &Visit, title: String, path: String) -> Result<Plan, Problem> {
        self.finish(visit, Plan::new(title, Method::DELETE, path, json!({}))).await
    }

    /// Completes a plan that changes a single item, rather than replacing the whole configuration.
    pub async fn finish(self, visit: &Visit, mut plan: Plan) -> Result<Plan, Problem> {
        self.describe(visit, &mut plan).await?;
        plan.body["expected_version"] = self.version.into();
        check(visit, plan).await.map_err(|problem| locate(problem, &visit.path, &self.spec))
    }

    /// Plans to replace the whole configuration with the result of `edit`. The dry run uses the result of `trial`, which
    /// must name only stored certificates.
    pub async fn replace(
        mut self,
        visit: &Visit,
        title: String,
        edit: Edit,
        trial: impl FnOnce(&ClusterSpec) -> ClusterSpec,
    ) -> Result<Plan, Problem> {
        edit(&mut self.spec)?;
        let trial = trial(&self.spec);
        let body = json!({ "expected_revision": self.current.revision, "spec": trial, "key_level": KEY_LEVEL });
        let mut plan = Plan::new(title, Method::POST, "/v1/config/check".to_owned(), body);
        self.describe(visit, &mut plan).await?;
        let mut plan =
            check(visit, plan).await.map_err(|problem| locate(problem, &visit.path, &trial))?;
        plan.body["spec"] = json!(self.spec);
        Ok(Plan { method: Method::PUT, path: "/v1/config".to_owned(), edit: Some(edit), ..plan })
    }

    async fn describe(&self, visit: &Visit, plan: &mut Plan) -> Result<(), Problem> {
        let old = &self.current.spec;
        let new = &self.spec;
        if let Some(key) = new.keys_above(self.current.key_level.unwrap_or_default()).first() {
            let message = format!("the director does not support {key}");
            return Err(Problem::new("unsupported", message, "upgrade all directors first"));
        }
        plan.changes = diff::changes(old, new);
        if plan.changes.is_empty() {
            return Err(Problem::new(
                "invalid",
                "there is nothing to change",
                "the configuration already has these settings",
            ));
        }
        let known: HashSet<String> =
            warnings(old).into_iter().map(|warning| warning.message).collect();
        let added = warnings(new).into_iter().filter(|warning| !known.contains(&warning.message));
        plan.warnings
            .extend(added.map(|warning| format!("{} ({})", warning.message, warning.hint)));
        plan.warnings.extend(coverage::notes(&visit.login.client, old, new, false).await);
        plan.lost_hosts = hosts::lost(old, new);
        plan.effects = effects::uncounted(old, new);
        (plan.force, plan.has_message) = (Force::IfRefused, true);
        Ok(())
    }
}

/// Repeats a reviewed edit on the current configuration, so that an unrelated change does not refuse it. If its
/// differences are no longer the reviewed ones, `body` keeps its old revision, and the director reports the conflict.
pub async fn rebase(
    client: &Client,
    edit: &Edit,
    reviewed: &[Change],
    body: &mut Value,
) -> Result<(), Failure> {
    let current: ConfigDocument = client.get_parsed("/v1/config").await?;
    let mut spec = current.spec.clone();
    let reviewed = reviewed.iter().filter(|change| change.what != "certificate");
    if edit(&mut spec).is_ok() && diff::changes(&current.spec, &spec).iter().eq(reviewed) {
        body["expected_revision"] = current.revision.into();
        body["spec"] = json!(spec);
    }
    Ok(())
}

/// Sends a request that changes nothing. If the director refuses it, repeats it with `force`, so that the director
/// describes the harm. Returns the response, and the refusal that `force` has overridden.
pub async fn dry_run<T: DeserializeOwned>(
    client: &Client,
    method: &Method,
    path: &str,
    mut body: Value,
) -> Result<(T, Option<String>), Failure> {
    let refusal = match client.send(method.clone(), path, &body).await {
        Ok(response) => return Ok((response.value, None)),
        Err(failure) if matches!(failure.code(), "precondition" | "invalid") => failure,
        Err(failure) => return Err(failure),
    };
    body["force"] = "preview in the console".into();
    let response = client.send(method.clone(), path, &body).await?;
    Ok((response.value, Some(refusal.message().to_owned())))
}

/// Sends the plan's request as a dry run, and adds the results to the plan.
async fn check(visit: &Visit, mut plan: Plan) -> Result<Plan, Problem> {
    let mut body = plan.body.clone();
    body["dry_run"] = true.into();
    let (response, refusal) =
        dry_run::<EditResponse>(&visit.login.client, &plan.method, &plan.path, body).await?;
    if let Some(refusal) = refusal {
        plan.refuse(refusal);
    }
    plan.forecast = response.forecast;
    if let Some(count) = response.ended_sessions {
        if !count.missing.is_empty() {
            plan.warnings.push(format!(
                "the number of sessions omits {}, which did not respond",
                count.missing.join(", ")
            ));
        }
        plan.ended = count.total;
    }
    Ok(plan)
}

pub async fn rollback(visit: &Visit) -> Result<Plan, Problem> {
    let revision: u64 = visit.parameters.parse("revision")?.unwrap_or_default();
    roll_back(visit, Draft::begin(visit, None).await?, revision).await
}

/// Plans to replace the draft's configuration with that of `revision`.
pub async fn roll_back(visit: &Visit, mut draft: Draft, revision: u64) -> Result<Plan, Problem> {
    draft.spec = visit.get::<ConfigDocument>(&format!("/v1/config/history/{revision}")).await?.spec;
    let (path, body) = (
        "/v1/config/rollback",
        json!({ "revision": revision, "expected_revision": draft.current.revision }),
    );
    let plan =
        Plan::new(format!("Roll back to revision {revision}"), Method::POST, path.to_owned(), body);
    let mut plan = plan
        .command(&["config", "rollback", &revision.to_string()], &[])
        .then("/history".to_owned());
    draft.describe(visit, &mut plan).await?;
    check(visit, plan).await
}
