//! Turns a modified copy of the configuration into a *plan*, an API request that awaits the user's review. The director
//! validates the plan in a dry run.

use std::collections::HashSet;

use holdfast_admin::{ConfigDocument, EditResponse, ItemDocument};
use holdfast_schema::config::keys::{KEY_LEVEL, UNREPORTED_KEY_LEVEL};
use holdfast_schema::config::{ClusterSpec, warnings};
use hyper::Method;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{Force, Plan};
use crate::console::logins::identify;
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::diff;
use crate::operations::coverage;
use crate::operations::effects;

/// An unfinished change to one configuration item.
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
                Err(problem) if matches!(problem.code, "not-found" | "unsupported") => {}
                Err(problem) => return Err(problem),
            }
        }
        let current: ConfigDocument = visit.get("/v1/config").await?;
        Ok(Draft { spec: current.spec.clone(), current, version })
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
        if let Some(key) =
            self.spec.keys_above(self.current.key_level.unwrap_or(UNREPORTED_KEY_LEVEL)).first()
        {
            return Err(Problem::new(
                "unsupported",
                format!("the director does not support {key}"),
                "upgrade all directors first",
            ));
        }
        self.describe(visit, &mut plan).await?;
        plan.body["expected_version"] = self.version.into();
        if !has_item_routes(visit).await? {
            let body = json!({ "expected_revision": self.current.revision, "spec": self.spec, "key_level": KEY_LEVEL });
            (plan.method, plan.path, plan.body) = (Method::PUT, "/v1/config".to_owned(), body);
            return check_without_count(visit, plan, "/v1/config/check").await;
        }
        check(visit, plan).await
    }

    /// Plans to replace the whole configuration. The dry run uses `trial`, a copy of the new configuration that omits
    /// any certificate that is not stored yet.
    pub async fn replace(
        self,
        visit: &Visit,
        title: String,
        trial: ClusterSpec,
    ) -> Result<Plan, Problem> {
        let body = json!({ "expected_revision": self.current.revision, "spec": trial, "key_level": KEY_LEVEL });
        let mut plan = Plan::new(title, Method::POST, "/v1/config/check".to_owned(), body);
        self.describe(visit, &mut plan).await?;
        let mut plan = check(visit, plan).await?;
        plan.body["spec"] = json!(self.spec);
        Ok(Plan { method: Method::PUT, path: "/v1/config".to_owned(), ..plan })
    }

    async fn describe(&self, visit: &Visit, plan: &mut Plan) -> Result<(), Problem> {
        let (old, new) = (&self.current.spec, &self.spec);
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
        plan.effects = effects::uncounted(old, new);
        (plan.force, plan.has_message) = (Force::IfRefused, true);
        Ok(())
    }
}

/// Whether the director is newer than release 0.3.0. The answer is not cached, because the director may have been
/// upgraded.
async fn has_item_routes(visit: &Visit) -> Result<bool, Problem> {
    Ok(identify(&visit.login.client).await?.is_some())
}

/// Sends the plan's request as a dry run. The dry run sets `force`, so that the director describes the harm
/// instead of refusing the change.
async fn check(visit: &Visit, mut plan: Plan) -> Result<Plan, Problem> {
    let mut body = plan.body.clone();
    body["dry_run"] = true.into();
    body["force"] = "preview in the console".into();
    let response = visit
        .login
        .client
        .send::<EditResponse>(plan.method.clone(), &plan.path, &body)
        .await?
        .value;
    plan.forecast = response.forecast;
    if plan.loses_service() || plan.forecast.as_ref().is_some_and(|f| f.irreversible.is_some()) {
        plan.force = Force::Required;
    }
    if let Some(count) = response.ended_sessions {
        if !count.missing.is_empty() {
            plan.warnings.push(format!(
                "the number of sessions omits {}, which did not respond",
                count.missing.join(", ")
            ));
        }
        plan.force = if count.total > 0 { Force::Required } else { plan.force };
        plan.ended = count.total;
    }
    Ok(plan)
}

/// Like [`check`], for a director that returns no count of the sessions that the change would end. Such a director
/// mentions the sessions only in its error message.
async fn check_without_count(visit: &Visit, mut plan: Plan, path: &str) -> Result<Plan, Problem> {
    let mut body = plan.body.clone();
    if path == plan.path {
        body["dry_run"] = true.into();
    }
    match visit.login.client.send::<Value>(Method::POST, path, &body).await {
        Err(failure) if failure.code() == "precondition" && failure.hint().contains("--force") => {
            plan.effects.push(failure.message().to_owned());
            plan.force = Force::Required;
        }
        // Ignore `not-found`, because the earliest releases have no route for checking a change.
        Err(failure) if failure.code() != "not-found" => return Err(failure.into()),
        _ => {}
    }
    Ok(plan)
}

pub async fn rollback(visit: &Visit) -> Result<Plan, Problem> {
    let revision: u64 = visit.parameters.parse("revision")?.unwrap_or_default();
    let mut draft = Draft::begin(visit, None).await?;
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
    match has_item_routes(visit).await? {
        true => check(visit, plan).await,
        false => check_without_count(visit, plan, path).await,
    }
}
