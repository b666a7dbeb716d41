//! Defines `Visit`, an authenticated request. Pages use it to read parameters, fetch data and check the user's rights.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

use holdfast_admin::{ClusterStatus, ConfigDocument, Route};
use holdfast_schema::cluster::ServiceName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;

use super::logins::Login;
use super::monitor::get_within;
use super::problem::Problem;
use super::view::View;

/// The time for which a page waits for the director.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a control is disabled, if it is.
pub type Denial = Option<String>;

/// The fields of a query string and of a form.
#[derive(Clone, Default)]
pub struct Parameters(pub BTreeMap<String, String>);

impl Parameters {
    /// Adds URL-encoded fields.
    pub fn extend(&mut self, encoded: &[u8]) {
        self.0.extend(
            serde_urlencoded::from_bytes::<Vec<(String, String)>>(encoded).unwrap_or_default(),
        );
    }

    /// A field without surrounding white space. An absent field is empty.
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", |text| text.trim())
    }

    /// Fails if another user has changed a submitted field since the form was opened. Applying the form would undo that
    /// user's change.
    pub fn require_unchanged(&self, name: &str, current: &str) -> Result<(), Problem> {
        if self.0.get(&format!("was.{name}")).is_none_or(|was| was == current)
            || self.text(name) == current
        {
            return Ok(());
        }
        let shown =
            if current.is_empty() { "its default".to_owned() } else { current.replace('\n', ", ") };
        Err(Problem {
current: Some(current.to_owned()),
hint: "a list now contains both changes, and any other field keeps your value; check it, and review again".to_owned(),
..Problem::in_field(name, format!("someone else has meanwhile changed this to {shown}"))
})
    }

    /// Parses a field with `parse`, unless the field is empty.
    pub fn read<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Problem> {
        let text = Some(self.text(name)).filter(|text| !text.is_empty());
        text.map(parse).transpose().map_err(|cause| Problem::in_field(name, cause))
    }

    /// Parses a field, unless it is empty.
    pub fn parse<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, Problem> {
        self.read(name, |text| text.parse().map_err(|error| format!("{name}: {error}")))
    }
}

/// Appends a name to a path, as one segment.
pub fn child(path: &str, name: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');
    format!("{path}/{}", utf8_percent_encode(name, RESERVED))
}

/// Builds a URL from `path` and the query parameters `fields`, omitting empty values.
pub fn url(path: &str, fields: &[(&str, &str)]) -> String {
    let fields: Vec<_> = fields.iter().filter(|(_, value)| !value.is_empty()).collect();
    match serde_urlencoded::to_string(fields) {
        Ok(query) if !query.is_empty() => format!("{path}?{query}"),
        _ => path.to_owned(),
    }
}

pub struct Visit {
    pub login: Rc<Login>,
    pub path: String,
    pub parameters: Parameters,
    pub view: Rc<View>,
}

impl Visit {
    pub async fn new(login: Rc<Login>, path: &str, parameters: Parameters) -> Visit {
        Visit { view: login.monitor.view().await, login, path: path.to_owned(), parameters }
    }

    pub fn text(&self, name: &str) -> &str {
        self.parameters.text(name)
    }

    /// Returns this page's URL, with the parameters in `changed` added or replaced.
    pub fn url_with(&self, changed: &[(&str, &str)]) -> String {
        let all = self.parameters.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let fields: BTreeMap<&str, &str> = all.chain(changed.iter().copied()).collect();
        url(&self.path, &Vec::from_iter(fields))
    }

    /// The page to which a form for a group's servers returns: the site from which it was opened, or else the group.
    pub fn page_of_group(&self) -> String {
        match self.text("site") {
            "" => child("/groups", self.text("group")),
            site => child("/sites", site),
        }
    }

    /// The last known state of the cluster.
    pub fn cluster(&self) -> Result<&ClusterStatus, Problem> {
        let Some(status) = &self.view.status else {
            let message = "the console has not received the cluster's state yet";
            return Err(Problem::new(
                "unreachable",
                message,
                "this page appears as soon as a director responds",
            ));
        };
        status.cluster.as_ref().ok_or_else(|| {
            let message = format!("director {} belongs to no cluster yet", status.director);
            Problem::new("unavailable", message, "run `holdfast setup` on its machine")
        })
    }

    /// Returns the configuration for the revision in the latest cluster status.
    pub async fn config(&self) -> Result<Rc<ConfigDocument>, Problem> {
        let ClusterStatus { revision, services_version, .. } = self.cluster()?;
        self.login
            .monitor
            .config(
                (&self.login.client, self.login.identity.role),
                [*revision, services_version.unwrap_or(0)],
                PAGE_TIMEOUT,
            )
            .await
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Problem> {
        get_within(&self.login.client, path, PAGE_TIMEOUT).await
    }

    /// Returns why the user's role may not use an API route, or `None` if it may. The console uses the result only for
    /// display; the director enforces the roles.
    pub fn denial(&self, route: Route) -> Denial {
        let identity = &self.login.identity;
        (!identity.may(route)).then(|| {
            format!("This needs the role {}; your role is {}", route.role(), identity.role)
        })
    }

    /// Returns why the user may not call `route` to change a listener or group, or `None` if the call is allowed.
    pub fn item_denial(&self, item: &str, route: Route) -> Denial {
        let owned = ServiceName::of(item).map(|s| format!("Only owner {} changes this", s.owner));
        owned.or_else(|| self.denial(route))
    }

    /// Returns why the user may not drain or reweight a group's backends, or `None` if that is allowed.
    pub fn deploy_denial(&self, group: &str) -> Denial {
        let is_unnamed = !self.login.identity.may_deploy(group);
        let unnamed = is_unnamed.then(|| format!("Your token does not name group {group}"));
        self.item_denial(group, Route::AdjustBackends).or(unnamed)
    }

    pub fn require(&self, route: Route) -> Result<(), Problem> {
        self.denial(route).map_or(Ok(()), |reason| Err(Problem::new("not-allowed", reason, "")))
    }
}
