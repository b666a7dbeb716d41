//! Formats the OpenAPI description as the manual's reference page.

use std::fmt::Write;

use serde_json::Value;

use super::{entries, first_sentence, is_required, items, keywords, text};

const HEADER: &str = "\
# Admin API reference

<!-- Generated from openapi.json. Do not edit; regenerate both files with `make generate`. -->

This page lists the routes and types of the [admin API](how-to/remote-access.md#admin-api). [openapi.json](openapi.json) has the same content
for programs. A route's [role](how-to/remote-access.md) is the lowest one that may use it. A question mark denotes a field,
parameter or body that may be absent. Success has status 200 unless another status is given.
";

/// The text of docs/admin-api-reference.md.
pub(super) fn markdown(description: &Value) -> String {
    let mut out = format!("{HEADER}\n## Routes\n");
    for tag in items(&description["tags"]) {
        write_routes(&mut out, &description["paths"], text(&tag["name"]));
    }
    out.push_str("\n## Types\n");
    for (name, schema) in entries(&description["components"]["schemas"]) {
        write_type(&mut out, name, schema);
    }
    out
}

fn write_routes(out: &mut String, paths: &Value, topic: &str) {
    let _ = writeln!(out, "\n### {topic}\n");
    out.push_str(
        "| route | role | dry run | body | response | description |\n|---|---|---|---|---|---|\n",
    );
    // Each table of query parameters, with the routes that have it.
    let mut queries: Vec<(String, Vec<String>)> = Vec::new();
    for (path, methods) in entries(paths) {
        let operations = ["get", "post", "put", "patch", "delete"].map(|m| (m, &methods[m]));
        for (method, operation) in operations.into_iter().filter(|(_, o)| o["tags"][0] == topic) {
            let route = format!("`{} {path}`", method.to_uppercase());
            let body = &operation["requestBody"];
            let mark = if body["required"] == false { "?" } else { "" };
            let (status, response) = entries(&operation["responses"]).next().unwrap();
            let status = if status == "200" { String::new() } else { format!("{status}, ") };
            let about =
                format!("{} {}", text(&operation["summary"]), text(&operation["description"]));
            let _ = writeln!(
                out,
                "| {route} | `{}` | {} | {}{mark} | {status}{} | {} |",
                text(&operation["x-role"]),
                text(&operation["x-dry-run"]),
                content_type(body),
                content_type(response),
                prose(&about),
            );
            let rows: String = items(&operation["parameters"])
                .filter(|parameter| parameter["in"] == "query")
                .map(|p| {
                    row(
                        text(&p["name"]),
                        p["required"] == true,
                        &p["schema"],
                        text(&p["description"]),
                    )
                })
                .collect();
            match queries.iter_mut().find(|(known, _)| *known == rows) {
                Some((_, routes)) => routes.push(route),
                None => queries.push((rows, vec![route])),
            }
        }
    }
    for (rows, routes) in queries.iter().filter(|(rows, _)| !rows.is_empty()) {
        let _ = writeln!(out, "\nThe query parameters of {}:\n", routes.join(" and "));
        let _ = write!(out, "| parameter | type | description |\n|---|---|---|\n{rows}");
    }
}

fn content_type(message: &Value) -> String {
    entries(&message["content"]).map(|(_, media)| type_text(&media["schema"])).collect()
}

fn write_type(out: &mut String, name: &str, schema: &Value) {
    let _ = writeln!(out, "\n### {name}\n\n{}", prose(text(&schema["description"])));
    if schema["enum"].is_array() {
        out.push_str("\n| value | description |\n|---|---|\n");
        for (word, description) in keywords(schema) {
            let _ = writeln!(out, "| `{word}` | {} |", prose(description));
        }
    }
    // Describe configuration keys only briefly, because docs/configuration.md describes them in full.
    let is_brief = text(&schema["description"]).ends_with("docs/configuration.md.");
    write_fields(out, schema, is_brief);
    for variant in items(&schema["oneOf"]) {
        let mut fields = entries(&variant["properties"]);
        let (tag, word) = fields.find(|(_, field)| field["const"].is_string()).unwrap();
        let (word, about) = (text(&word["const"]), prose(text(&variant["description"])));
        let _ = writeln!(out, "\n**With `{tag}` = `{word}`.** {about}");
        write_fields(out, variant, is_brief);
    }
}

fn write_fields(out: &mut String, object: &Value, is_brief: bool) {
    let fields = entries(&object["properties"]).filter(|(_, field)| field["const"].is_null());
    let rows: String = fields
        .map(|(name, field)| {
            let whole = text(&field["description"]);
            let mut about = if is_brief { first_sentence(whole) } else { whole }.to_owned();
            if let Some(key) = field["x-key"].as_str().filter(|key| key.replace('-', "_") != *name)
            {
                let _ = write!(about, " Its key is `{key}`.");
            }
            row(name, is_required(object, name), field, &about)
        })
        .collect();
    if !rows.is_empty() {
        let _ = write!(out, "\n| field | type | description |\n|---|---|---|\n{rows}");
    }
}

fn row(name: &str, is_required: bool, schema: &Value, description: &str) -> String {
    let mark = if is_required { "" } else { "?" };
    format!("| `{name}`{mark} | {} | {} |\n", type_text(schema), prose(description))
}

fn type_text(schema: &Value) -> String {
    let joined = |parts: Vec<String>, separator| parts.join(separator);
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    if schema["anyOf"].is_array() {
        return joined(items(&schema["anyOf"]).map(type_text).collect(), " or ");
    }
    let (kind, null) = match &schema["type"] {
        Value::Array(kinds) => (text(&kinds[0]), " or null"),
        kind => (text(kind), ""),
    };
    let name = match kind {
        "string" if schema["enum"].is_array() => {
            let words = items(&schema["enum"]).filter_map(Value::as_str);
            joined(words.map(|word| format!("`{word}`")).collect(), ", ")
        }
        "string" if schema["format"] == "ip" => "IP address".to_owned(),
        "string" if schema["format"] == "ip-port" => "`ADDRESS:PORT`".to_owned(),
        "integer" => match (schema["minimum"].as_u64(), schema["maximum"].as_u64()) {
            (Some(0), Some(0xffff | 0xffff_ffff)) | (None, _) | (_, None) => kind.to_owned(),
            (Some(least), Some(most)) => format!("integer from {least} to {most}"),
        },
        "array" if schema["minItems"] == 2 && schema["maxItems"] == 2 => "pair".to_owned(),
        "array" => format!("list of {}", type_text(&schema["items"])),
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_text(&schema["additionalProperties"]))
        }
        "object" if schema["required"].is_array() => {
            let fields = entries(&schema["properties"]);
            let fields = fields.map(|(name, field)| format!("`{name}` ({})", type_text(field)));
            format!("object with {}", joined(fields.collect(), ", "))
        }
        _ => kind.to_owned(),
    };
    name + null
}

/// Escapes a description for a table's cell, and turns the paths of the manual's pages into links.
fn prose(description: &str) -> String {
    let link = |word: &str| {
        let Some(rest) = word.strip_prefix("docs/") else { return word.replace('|', "\\|") };
        let target = rest.trim_end_matches('.');
        let page = target.split('#').next().unwrap_or(target);
        format!("[{page}]({target}){}", &rest[target.len()..])
    };
    Vec::from_iter(description.split_whitespace().map(link)).join(" ")
}
