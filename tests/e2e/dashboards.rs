//! Tests the Prometheus consoles and Grafana dashboards in `deploy/` against a real Prometheus. Every query must find
//! data. Each of these must be shown in red: a listener without healthy backends, a failed director, and firing alerts.
//!
//! Invariant: Every query in the shipped dashboards returns data.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use holdfast_tests::prelude::*;

use crate::prometheus::Prometheus;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The path of a console or dashboard, and one of the queries in that file.
type Query = (PathBuf, String);

fn files(dir: &str) -> Result<Vec<(PathBuf, String)>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(dir);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        files.push((path.clone(), std::fs::read_to_string(path)?));
    }
    Ok(files)
}

/// Extracts the queries of a console. They are the string literals in its template actions (`{{ ... }}`) that name a
/// metric. Each `%s` placeholder is replaced with a pattern that matches any director, listener or backend.
fn console_queries(text: &str) -> Vec<String> {
    let actions = text.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
    let texts = actions.flat_map(|action| action.split('"').skip(1).step_by(2));
    let queries =
        texts.filter(|text| ["holdfast_", "up{", "ALERTS{"].iter().any(|m| text.contains(m)));
    queries.map(|query| query.replace("%s", ".+")).collect()
}

/// Extracts the queries of a dashboard: those of its panels, and those that supply the values of its variables.
fn dashboard_queries(text: &str) -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_str(text)?;
    let mut queries = Vec::new();
    for panel in dashboard["panels"].as_array().context("the dashboard has no panels")? {
        let targets = panel["targets"].as_array().context("a panel has no targets")?;
        for target in targets {
            queries.push(target["expr"].as_str().context("a target has no query")?.to_owned());
        }
    }
    for variable in
        dashboard["templating"]["list"].as_array().context("the dashboard has no variables")?
    {
        queries.extend(selector(variable)?.map(str::to_owned));
    }
    Ok(queries)
}

/// The query that supplies the values of a dashboard variable, if the variable has a query.
fn selector(variable: &Value) -> Result<Option<&str>> {
    let Some(query) = variable["definition"].as_str() else { return Ok(None) };
    let inner = query.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')'));
    let (inner, _) = inner.with_context(|| format!("{query} is not a function call"))?;
    // The definition is either `label_values(SELECTOR, LABEL)` or `query_result(QUERY)`.
    if !query.starts_with("label_values(") {
        return Ok(Some(inner));
    }
    Ok(Some(inner.rsplit_once(", ").context("label_values has no label argument")?.0))
}

/// Replaces the dashboard variables in a query with the directors' job and with patterns that match everything.
fn expand_variables(query: &str) -> String {
    let variables = ["$director", "$listener", "$group"];
    let query = query.replace("$__rate_interval", "1m").replace("$cluster", "holdfast");
    variables.iter().fold(query, |query, variable| query.replace(variable, ".+"))
}

fn all_queries() -> Result<Vec<Query>> {
    let mut all = Vec::new();
    for dir in ["prometheus/consoles", "prometheus/console_libraries", "grafana"] {
        for (path, text) in files(dir)? {
            let queries =
                if dir == "grafana" { dashboard_queries(&text)? } else { console_queries(&text) };
            ensure!(!queries.is_empty(), "{} has no queries", path.display());
            all.extend(queries.into_iter().map(|query| (path.clone(), query)));
        }
    }
    Ok(all)
}

/// Finds the row of a console's table that begins with a link to the director or listener `name`.
fn row<'p>(page: &'p str, name: &str) -> Result<&'p str> {
    let (_, rest) = page
        .split_once(&format!(">{name}</a></td>"))
        .with_context(|| format!("{name} has no row in {page}"))?;
    Ok(rest.split("</tr>").next().unwrap_or(rest).trim())
}

/// Finds the cell under `title` in a console's summary row.
fn summary<'p>(page: &'p str, title: &str) -> Result<&'p str> {
    let (_, table) = page.split_once("id=\"summary\">").context("the page has no top row")?;
    let (titles, cells) = table.split_once("</tr>").context("the top row has no cells")?;
    let column =
        titles.split("<th>").position(|t| t == title).context("the top row lacks the title")?;
    cells.split("<td").nth(column).context("the top row has no cell under the title")
}

fn ensure_red(page: &str, title: &str, text: &str) -> Result<()> {
    let cell = summary(page, title)?;
    ensure!(cell.starts_with(" class=\"bad\"") && cell.contains(text), "{title}: {cell}");
    Ok(())
}

fn dashboard(name: &str) -> Result<Value> {
    let file = format!("holdfast-{name}.json");
    let found = files("grafana")?.into_iter().find(|(path, _)| path.ends_with(&file));
    Ok(serde_json::from_str(&found.with_context(|| format!("{file} is missing"))?.1)?)
}

fn panel<'d>(dashboard: &'d Value, title: &str) -> Result<&'d Value> {
    let mut panels = dashboard["panels"].as_array().into_iter().flatten();
    panels
        .find(|panel| panel["title"] == title)
        .with_context(|| format!("the dashboard has no panel {title}"))
}

/// The colour in which a stat panel shows a value. A value mapping takes precedence over the thresholds.
fn colour(panel: &Value, value: f64) -> &str {
    let defaults = &panel["fieldConfig"]["defaults"];
    let mapped = defaults["mappings"][0]["options"][value.to_string()]["color"].as_str();
    let steps = defaults["thresholds"]["steps"].as_array().into_iter().flatten();
    let step = steps.rev().find(|step| step["value"].as_f64().is_none_or(|from| value >= from));
    mapped.or_else(|| step?["color"].as_str()).unwrap_or("none")
}

impl Prometheus {
    /// Runs a query and returns its values, keyed by the value of `label`.
    fn values_by_label(&self, label: &str, query: &str) -> Result<BTreeMap<String, f64>> {
        let name = |labels: Value| labels[label].as_str().unwrap_or_default().to_owned();
        Ok(self
            .query(&expand_variables(query))?
            .into_iter()
            .map(|(labels, value)| (name(labels), value))
            .collect())
    }

    /// Runs a panel's first query. The values are keyed by the label that the panel's legend uses, or by director if
    /// the panel is a table.
    fn values(&self, panel: &Value) -> Result<BTreeMap<String, f64>> {
        let target = &panel["targets"][0];
        let legend = target["legendFormat"].as_str().filter(|legend| !legend.is_empty());
        let label = legend.map_or("director", |legend| legend.trim_matches(['{', '}']));
        self.values_by_label(label, target["expr"].as_str().context("the panel has no query")?)
    }

    /// Checks that the stat panel `title` is in one of the two top rows, and that its tile `name` has the colour `expected`.
    fn ensure_tile(
        &self,
        dashboard: &Value,
        title: &str,
        name: &str,
        expected: &str,
    ) -> Result<()> {
        let panel = panel(dashboard, title)?;
        ensure!(panel["gridPos"]["y"].as_u64() <= Some(6), "{title} is not at the top");
        let tiles = self.values(panel)?;
        let shown = tiles.get(name).map(|value| colour(panel, *value));
        ensure!(shown == Some(expected), "{title}: {name} is {shown:?}, not {expected}: {tiles:?}");
        Ok(())
    }

    fn console(&self, page: &str) -> Result<String> {
        web::get(Command::new("curl"), &format!("{}/consoles/{page}", self.address), &[])
    }

    /// Runs every query and retains only those with an empty result.
    fn keep_empty(&self, queries: &mut Vec<Query>) -> Result<()> {
        let mut empty = Vec::new();
        for (path, query) in queries.iter() {
            if self
                .query(&expand_variables(query))
                .with_context(|| path.display().to_string())?
                .is_empty()
            {
                empty.push((path.clone(), query.clone()));
            }
        }
        *queries = empty;
        Ok(())
    }
}

const UP_CELL: &str = "<td>yes</td>";
const DOWN_CELL: &str = "<td class=\"bad\">no</td>";
/// The number of idle connections that the test opens through the listener `echo`. The chance that one of the two
/// directors owns all of their sessions, which would fail the test, is 2 in 2^40.
const SESSIONS: usize = 40;

/// The distinct values in a column of the table of findings.
fn findings(prometheus: &Prometheus, column: &str) -> Result<Vec<String>> {
    let cluster = dashboard("cluster")?;
    let query = panel(&cluster, "Findings")?["targets"][0]["expr"].as_str().context("no query")?;
    Ok(prometheus.values_by_label(column, query)?.into_keys().collect())
}

fn ensure_healthy(prometheus: &Prometheus, directors: [&Director; 2]) -> Result<()> {
    let (cluster, page) = (dashboard("cluster")?, prometheus.console("holdfast.html")?);
    prometheus.ensure_tile(&cluster, "Verdicts", "All listeners and sites", "green")?;
    prometheus.ensure_tile(&cluster, "Directors", "All directors", "green")?;
    prometheus.ensure_tile(&cluster, "Firing alerts", "Alerts", "green")?;
    let findings = findings(prometheus, "severity")?;
    ensure!(findings == ["none"], "{findings:?}");
    ensure!(!page.contains("class=\"bad\"") && !page.contains(" bad\""), "{page}");
    let owned = prometheus.values(panel(&cluster, "Sessions by owner")?)?;
    for director in directors {
        ensure!(row(&page, &director.id)?.starts_with(UP_CELL), "{page}");
        ensure!(owned.get(&director.id).is_some_and(|sessions| *sessions > 0.0), "{owned:?}");
    }
    let replicated = prometheus
        .values_by_label("listener", "min by (listener) (holdfast_listener_sessions_replicated)")?;
    ensure!(replicated.get("echo") == Some(&(SESSIONS as f64)), "{replicated:?}");
    ensure_all_sessions_counted(prometheus)
}

fn ensure_all_sessions_counted(prometheus: &Prometheus) -> Result<()> {
    for (name, title) in [("cluster", "Sessions by listener"), ("listener", "Sessions")] {
        let sessions = prometheus.values(panel(&dashboard(name)?, title)?)?;
        ensure!(sessions.get("echo") == Some(&(SESSIONS as f64)), "{title}: {sessions:?}");
    }
    let cell = format!("<td class=\"n\">{SESSIONS}</td>");
    let page = prometheus.console("holdfast.html")?;
    ensure!(row(&page, "echo")?.contains(&cell), "{page}");
    let page = prometheus.console("holdfast-listener.html?listener=echo")?;
    ensure!(page.contains("<td>b1</td>"), "{page}");
    ensure!(
        page.matches(&cell).count() >= 2,
        "the count must appear for both listener and backend: {page}"
    );
    Ok(())
}

fn ensure_dead_listener_is_red(prometheus: &Prometheus) -> Result<()> {
    let (cluster, listener) = (dashboard("cluster")?, dashboard("listener")?);
    for name in ["cluster", "director", "listener", "proxy"] {
        prometheus.ensure_tile(&dashboard(name)?, "Verdicts", "dead", "red")?;
    }
    ensure_contains(findings(prometheus, "subject")?.join(", "), &["listener dead"])?;
    prometheus.ensure_tile(&cluster, "Unhealthy backends", "", "red")?;
    prometheus.ensure_tile(&listener, "State", "dead", "red")?;
    prometheus.ensure_tile(&listener, "State", "echo", "green")?;
    prometheus.ensure_tile(&listener, "Backend health", "closed", "red")?;
    let page = prometheus.console("holdfast.html")?;
    ensure_red(&page, "Not served", ">dead: down<")?;
    ensure_red(&page, "Findings", ">down listener dead<")?;
    ensure_red(&page, "Unhealthy backends", ">1<")?;
    ensure!(
        row(&page, "dead")?.starts_with("<td class=\"bad\">down</td>")
            && row(&page, "echo")?.starts_with("<td>served</td>"),
        "{page}"
    );
    let drops = prometheus.values(panel(&dashboard("director")?, "Drops per second by reason")?)?;
    ensure!(
        drops.contains_key("no_backend") && drops.values().all(|rate| *rate > 0.0),
        "{drops:?}"
    );
    Ok(())
}

fn ensure_dead_director_is_shown(
    prometheus: &Prometheus,
    alive: &Director,
    dead: &Director,
) -> Result<()> {
    let cluster = dashboard("cluster")?;
    prometheus.ensure_tile(&cluster, "Directors", &dead.id, "red")?;
    let expected = BTreeMap::from([(alive.id.clone(), 1.0), (dead.id.clone(), 0.0)]);
    for title in ["Up", "Director status"] {
        let shown = prometheus.values(panel(&cluster, title)?)?;
        ensure!(shown == expected, "{title}: {shown:?}");
    }
    let director = dashboard("director")?;
    let mut variables = director["templating"]["list"].as_array().into_iter().flatten();
    let picker = variables
        .find(|v| v["name"] == "director")
        .context("the dashboard has no director picker")?;
    let choices = prometheus
        .values_by_label("director", selector(picker)?.context("the picker has no query")?)?;
    ensure!(choices.keys().eq(expected.keys()), "{choices:?}");

    let page = prometheus.console("holdfast.html")?;
    ensure_red(&page, "Directors down", &format!(">{}<", dead.id))?;
    ensure!(row(&page, &dead.id)?.starts_with(DOWN_CELL), "{page}");
    ensure!(row(&page, &alive.id)?.starts_with(UP_CELL), "{page}");
    let instance = dead.metrics.trim_start_matches("http://").trim_end_matches("/metrics");
    let page = prometheus.console(&format!("holdfast-director.html?instance={instance}"))?;
    ensure!(page.contains(&format!("<h1>Director {}</h1>", dead.id)), "{page}");
    Ok(())
}

/// Adds a listener and a group that use the features whose metrics exist only while the feature is in use.
fn use_optional_features(lab: &Lab, vip: IpAddr, backend: IpAddr) -> Result<()> {
    Cluster::of(lab).extend_configuration(&format!(
        r#"
[[listener]]
name = "optional"
vip = "{vip}"
port = 10
group = "optional"
persistence = "1m"
deny = ["192.0.2.0/24"]

[[group]]
name = "optional"
slow-start = "1s"
health = {{ type = "none" }}

[[group.backend]]
name = "spare"
address = "{backend}:10"
backup = true
max-connections = 10

[[group.discovery]]
name = "listed"
type = "file"
file = "backends.txt"
"#
    ))
}

/// Sends HTTPS requests until every query of the proxies' dashboard has returned data.
fn ensure_proxies_are_shown(
    lab: &Lab,
    prometheus: &Prometheus,
    empty: &mut Vec<Query>,
) -> Result<()> {
    let (vip, backend) = (lab.vips[0], lab.backends[0].addr);
    Cluster::of(lab).extend_configuration(&proxies::https_listener("site", vip, &[backend]))?;
    let is_of_proxies = |(path, _): &mut Query| path.ends_with("holdfast-proxy.json");
    let mut queries: Vec<Query> = empty.extract_if(.., is_of_proxies).collect();
    ensure!(!queries.is_empty(), "the proxies have no dashboard");
    eventually("the proxies' dashboard has data", 2 * TIMEOUT, || {
        proxies::wait_until_served(lab, &format!("https://{vip}/"))?;
        prometheus.keep_empty(&mut queries)?;
        ensure!(queries.is_empty(), "these queries return no data: {queries:#?}");
        Ok(())
    })?;
    let scraped = prometheus.query("up{job='proxies-holdfast'} == 1")?;
    ensure!(scraped.len() == 2, "{scraped:?}");
    Ok(())
}

#[test]
fn dashboards_highlight_failed_listener_and_director() -> Result<()> {
    let mut empty = all_queries()?;
    let lab = Lab::serving(2, 1, 1, &["--prometheus", "--proxies"])?;
    let prometheus = Prometheus::of(&lab)?;
    let [first, second] = &lab.directors[..] else { anyhow::bail!("expected two directors") };
    let listeners = eventually("listeners are scraped", TIMEOUT, || {
        prometheus
            .query("holdfast_listener_info{listener='echo'}")?
            .pop()
            .context("the listener has not been scraped yet")
    })?;
    let label = |name: &str| listeners.0[name].as_str().context("a label is missing");
    let (vip, client) = (label("vip")?.parse::<IpAddr>()?, lab.client());
    let echo: SocketAddr = format!("{vip}:{}", label("port")?).parse()?;

    let _idle: Vec<_> =
        (0..SESSIONS).map(|_| net::connect(client, echo, TIMEOUT)).collect::<Result<_>>()?;
    eventually("everything is green", TIMEOUT, || ensure_healthy(&prometheus, [first, second]))?;

    ensure_proxies_are_shown(&lab, &prometheus, &mut empty)?;

    let backend = lab.backends[0].addr;
    use_optional_features(&lab, vip, backend)?;
    let dead = SocketAddr::new(vip, 9);
    lab.holdfast("group add dead")?;
    lab.holdfast(&format!("backend add dead closed {backend}:9"))?;
    lab.add_listener("dead", dead, "")?;
    eventually("the dead listener is red", TIMEOUT, || {
        let attempt = net::connect(client, dead, TIMEOUT / 300);
        ensure!(attempt.is_err(), "the dead listener accepted a connection");
        ensure_dead_listener_is_red(&prometheus)
    })?;
    prometheus.keep_empty(&mut empty)?;

    lab.settle()?;
    second.kill()?;
    eventually("the dead director is shown", TIMEOUT, || {
        ensure_dead_director_is_shown(&prometheus, first, second)
    })?;
    ensure_all_sessions_counted(&prometheus)?;

    eventually("firing alerts are red", 3 * TIMEOUT, || {
        let alert = "HoldfastClientsFailing";
        prometheus.ensure_tile(&dashboard("cluster")?, "Firing alerts", alert, "red")?;
        ensure_red(&prometheus.console("holdfast.html")?, "Firing alerts", alert)
    })?;

    prometheus.keep_empty(&mut empty)?;
    ensure!(empty.is_empty(), "these queries return no data: {empty:#?}");
    lab.down()
}
