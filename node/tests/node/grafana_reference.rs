//! Generates the Grafana dashboards from deploy/grafana-panels.toml, and checks that the files are current.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Map, Value, json};

const COLUMNS: u32 = 24;
const OPENING_HEIGHT: u64 = 6;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Source {
    stat: BTreeMap<String, Stat>,
    table: BTreeMap<String, Table>,
    opening: Vec<Panel>,
    dashboard: Vec<Dashboard>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct Stat {
    values: Vec<[String; 3]>,
    colours: Vec<Value>,
    unnamed: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Table {
    columns: Vec<[String; 2]>,
    hidden: Vec<String>,
    sort_by: String,
    coloured: [String; 2],
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Dashboard {
    name: String,
    title: String,
    #[serde(default)]
    variable: Vec<Variable>,
    panel: Vec<Panel>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct Variable {
    name: String,
    label: String,
    query: String,
    regex: String,
    hidden: bool,
    multiple: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Panel {
    title: String,
    description: Option<String>,
    style: Option<String>,
    width: Option<u32>,
    unit: Option<String>,
    queries: Vec<Query>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Query {
    expr: String,
    legend: Option<String>,
}

fn datasource() -> Value {
    json!({"type": "prometheus", "uid": "${datasource}"})
}

fn thresholds(colours: &[Value]) -> Value {
    let step = |step: &Value| json!({"color": step["color"], "value": step["value"]});
    json!({"mode": "absolute", "steps": colours.iter().map(step).collect::<Vec<_>>()})
}

impl Stat {
    fn mappings(&self) -> Value {
        let options = self.values.iter().enumerate().map(|(index, [value, text, color])| {
            (value.clone(), json!({"text": text, "color": color, "index": index}))
        });
        json!([{"type": "value", "options": Map::from_iter(options)}])
    }

    fn panel(&self) -> Value {
        let mut defaults = json!({});
        if !self.values.is_empty() {
            defaults["mappings"] = self.mappings();
        }
        if !self.colours.is_empty() {
            defaults["thresholds"] = thresholds(&self.colours);
        }
        if !self.values.is_empty() && !self.colours.is_empty() {
            defaults["noValue"] = json!("No data");
        }
        json!({
            "type": "stat", "gridPos": {"h": 5}, "fieldConfig": {"defaults": defaults, "overrides": []},
            "options": {
                "colorMode": if self.values.is_empty() { "value" } else { "background" }, "graphMode": "none",
                "textMode": if self.unnamed { "value" } else { "value_and_name" },
                "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": false},
            },
        })
    }
}

impl Table {
    fn panel(&self, source: &Source, queries: usize) -> Value {
        let columns = || self.columns.iter().enumerate();
        let organize = json!({"id": "organize", "options": {
            "excludeByName": Map::from_iter(self.hidden.iter().map(|field| (field.clone(), json!(true)))),
            "indexByName": Map::from_iter(columns().map(|(index, [field, _])| (field.clone(), json!(index)))),
            "renameByName": Map::from_iter(columns().map(|(_, [field, title])| (field.clone(), json!(title)))),
        }});
        let merge = (queries > 1).then(|| json!({"id": "merge", "options": {}}));
        let [column, style] = &self.coloured;
        json!({
            "type": "table", "gridPos": {"h": 8},
            "fieldConfig": {
                "defaults": {"thresholds": thresholds(&[json!({"color": "transparent"})])},
                "overrides": [{"matcher": {"id": "byName", "options": column}, "properties": [
                    {"id": "mappings", "value": source.stat[style].mappings()},
                    {"id": "custom.cellOptions", "value": {"type": "color-background"}},
                ]}],
            },
            "options": {"sortBy": [{"displayName": self.sort_by, "desc": false}]},
            "transformations": Vec::from_iter(merge.into_iter().chain([organize])),
        })
    }
}

fn graph() -> Value {
    json!({
        "type": "timeseries", "gridPos": {"h": 7},
        "fieldConfig": {"defaults": {"min": 0, "custom": {"fillOpacity": 10, "showPoints": "never"}}, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi", "sort": "desc"}},
    })
}

impl Panel {
    /// The panel without its ID and its position.
    fn json(&self, source: &Source) -> Value {
        let table = self.style.as_ref().and_then(|style| source.table.get(style));
        let mut panel = match (&self.style, table) {
            (_, Some(table)) => table.panel(source, self.queries.len()),
            (Some(style), None) => source.stat[style].panel(),
            (None, None) => graph(),
        };
        let targets = self.queries.iter().zip('A'..).map(|(query, id)| {
            let mut target = json!({"refId": id, "datasource": datasource(), "expr": query.expr});
            query.legend.iter().for_each(|legend| target["legendFormat"] = json!(legend));
            if self.style.is_some() {
                (target["instant"], target["range"]) = (json!(true), json!(false));
            }
            if table.is_some() {
                target["format"] = json!("table");
            }
            target
        });
        panel["targets"] = targets.collect();
        (panel["title"], panel["datasource"]) = (json!(self.title), datasource());
        self.description.iter().for_each(|text| panel["description"] = json!(text));
        self.unit.iter().for_each(|unit| panel["fieldConfig"]["defaults"]["unit"] = json!(unit));
        panel
    }
}

impl Variable {
    fn json(&self) -> Value {
        let mut variable = json!({
            "name": self.name, "label": self.label, "type": "query", "datasource": datasource(),
            "query": {"query": self.query, "refId": self.name}, "definition": self.query, "refresh": 2, "sort": 1,
            "regex": self.regex, "hide": if self.hidden { 2 } else { 0 }, "multi": self.multiple,
            "includeAll": self.multiple, "current": {}, "options": [],
        });
        if self.multiple {
            variable["allValue"] = json!(".+");
        }
        variable
    }
}

impl Dashboard {
    /// The dashboard's file, which has one line for each panel.
    fn text(&self, source: &Source) -> String {
        let datasource = json!({
            "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus",
            "current": {}, "hide": 0, "refresh": 1, "options": [],
        });
        let (name, label) = ("cluster".to_owned(), "Cluster".to_owned());
        let query = "label_values(holdfast_build_info, job)".to_owned();
        let cluster = Variable { name, label, query, ..Variable::default() }.json();
        let variables =
            [datasource, cluster].into_iter().chain(self.variable.iter().map(Variable::json));
        let head = json!({
            "uid": format!("holdfast-{}", self.name), "title": self.title, "tags": ["holdfast"], "schemaVersion": 38,
            "version": 1, "editable": true, "refresh": "10s", "time": {"from": "now-1h", "to": "now"},
            "timezone": "browser", "annotations": {"list": []}, "templating": {"list": Vec::from_iter(variables)},
            "links": [{
                "type": "dashboards", "title": "Holdfast", "tags": ["holdfast"], "asDropdown": true, "keepTime": true,
                "includeVars": true,
            }],
        });
        let (mut x, mut y, mut row_height) = (0, 0, 0);
        let panels = source.opening.iter().chain(&self.panel).zip(1..).map(|(spec, id)| {
            let (mut panel, width) = (spec.json(source), spec.width.unwrap_or(8));
            if x + width > COLUMNS {
                (x, y) = (0, y + row_height);
            }
            let height = panel["gridPos"]["h"].as_u64().expect("every style has a height");
            row_height = if id <= source.opening.len() { OPENING_HEIGHT } else { height };
            (panel["id"], panel["gridPos"]) =
                (json!(id), json!({"x": x, "y": y, "w": width, "h": row_height}));
            x += width;
            panel.to_string()
        });
        let (head, panels) = (head.to_string(), Vec::from_iter(panels).join(",\n"));
        format!("{},\"panels\":[\n{panels}\n]}}\n", &head[..head.len() - 1])
    }
}

#[test]
fn grafana_files_match_the_table_of_panels() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let text = std::fs::read_to_string(deploy.join("grafana-panels.toml")).unwrap();
    let source: Source = toml::from_str(&text).unwrap();
    for dashboard in &source.dashboard {
        let path = deploy.join(format!("grafana/holdfast-{}.json", dashboard.name));
        let expected = dashboard.text(&source);
        if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
            std::fs::write(&path, &expected).unwrap();
        }
        let is_current = std::fs::read_to_string(&path).is_ok_and(|actual| actual == expected);
        assert!(is_current, "{} is out of date; run `make generate`", path.display());
    }
    assert_eq!(std::fs::read_dir(deploy.join("grafana")).unwrap().count(), source.dashboard.len());
}
