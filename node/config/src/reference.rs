//! Generates docs/configuration.md, the reference page for node files and cluster files. The page is generated from
//! the key table, which defines every configuration key.

use std::fmt::Write;

use holdfast_schema::config::keys::{
    CLUSTER, FURTHER_CHECK, Key, Kind, Only, Presence, SITE, Section,
};
use holdfast_schema::config::values::list;
use holdfast_schema::config::{
    BackendSpec, CheckStep, DiscoverySpec, GroupSpec, HealthSpec, Keys, ListenerSpec, OwnerSpec,
    RuleSpec, Settings, SiteSpec, SplitSpec, Value, format_millis,
};

use super::{ANNOUNCE, AnnounceSpec, NODE, NodeSpec, PEER, POLICY};

const PAGE_HEADER: &str = "\
# Configuration

<!-- Generated from the key table of `schema::config`. Do not edit; regenerate it with
     HOLDFAST_WRITE_DOCS=1 cargo test -p holdfast-config reference -->

Holdfast reads two kinds of TOML file, distinguished by their first key `kind`. A *node file* configures
one machine, and a *cluster file* configures the cluster's services. Unknown keys are errors.
`holdfast config check FILE` checks either kind offline and reports every error with its line, the
cause and a hint.

Durations are strings with a unit: `\"500ms\"`, `\"3s\"`, `\"15m\"`, `\"1h\"`, `\"2d\"`, `\"1m30s\"`; `0` needs none.
Names have 1 to 63 letters, digits, `.`, `_` or `-` and begin with a letter or digit.
";

/// The text of docs/configuration.md.
pub fn markdown() -> String {
    let mut out = String::from(PAGE_HEADER);
    out.push_str("\n## The node file\n\n```toml\n");
    out.push_str(EXAMPLE_NODE);
    out.push_str("```\n");
    print(&mut out, &NODE, &|key| NodeSpec::default().get(key));
    print(&mut out, &ANNOUNCE, &|key| AnnounceSpec::default().get(key));
    for section in [&PEER, &POLICY] {
        print(&mut out, section, &|_| None);
    }
    out.push_str("\n## The cluster file\n\n```toml\n");
    out.push_str(EXAMPLE_CLUSTER);
    out.push_str("```\n");
    print(&mut out, &CLUSTER, &|_| None);
    // The section of listeners lists the other keys of a site.
    print(&mut out, &Section { parts: &SITE.parts[..1], ..SITE }, &|key| {
        SiteSpec::default().get(key)
    });
    print_settings::<ListenerSpec>(&mut out);
    print_settings::<RuleSpec>(&mut out);
    print_settings::<SplitSpec>(&mut out);
    print_settings::<GroupSpec>(&mut out);
    print_settings::<HealthSpec>(&mut out);
    print_settings::<CheckStep>(&mut out);
    print_settings::<BackendSpec>(&mut out);
    print_settings::<DiscoverySpec>(&mut out);
    print_settings::<OwnerSpec>(&mut out);
    out
}

/// A small example of a node file. It appears on the reference page, and a test checks that it is valid.
pub const EXAMPLE_NODE: &str = r#"kind = "node"
id = "d1"
peer-address = "192.0.2.11:7411"
interface = "eth1"
metrics-address = "192.0.2.11:9411"

[announce]
bird-socket = "/run/bird/bird.ctl"
"#;

/// A small example of a cluster file. It appears on the reference page, and a test checks that it is valid.
pub const EXAMPLE_CLUSTER: &str = r#"kind = "cluster"
lip-pool = ["198.51.100.0/28"]

[[listener]]
name = "web"
vip = "203.0.113.10"
port = 443
group = "web"

[[group]]
name = "web"
health = { type = "http", path = "/healthz", port = 8080, interval = "2s" }

[[group.backend]]
name = "web-1"
address = "10.0.0.11:443"

[[group.backend]]
name = "web-2"
address = "10.0.0.12:443"
weight = 50
"#;

fn print_settings<T: Settings>(out: &mut String) {
    print(out, T::section(), &|key| T::default().get(key));
}

fn print(out: &mut String, section: &Section, default: &dyn Fn(&str) -> Option<Value>) {
    let title = match section.title {
        "" => "Top of the file".to_owned(),
        title => format!("`{title}`"),
    };
    let _ = write!(out, "\n### {title}\n\n{}\n\n", section.intro);
    out.push_str("| key | value | when absent | meaning |\n|---|---|---|---|\n");
    for key in section.keys() {
        let single = if key.accepts_single { "string or " } else { "" };
        let (kind, absent) = (kind(&key.kind), absent(key, default(key.name)));
        let _ = writeln!(
            out,
            "| `{}` | {single}{kind} | {absent} | {}{} |",
            key.name,
            key.description,
            conditions(key)
        );
    }
    if !section.unsupported.is_empty() {
        let _ = writeln!(out, "\nRecognised but not supported:\n");
        for unsupported in section.unsupported {
            let _ = writeln!(out, "- `{}`: {}.", unsupported.name, unsupported.hint);
        }
    }
}

/// Describes when a key has an effect.
fn conditions(key: &Key) -> String {
    let sentence = |only: &Only| match only {
        Only::Is(other, words) => {
            format!(" Only with {other} {}.", list(words.iter().copied()))
        }
        Only::With(other) => format!(" Only with `{other}`."),
        Only::Without(other) => format!(" Not with `{other}`."),
    };
    key.only.iter().map(sentence).collect()
}

fn kind(kind: &Kind) -> String {
    match kind {
        Kind::Name => "name".to_owned(),
        Kind::Text => "string".to_owned(),
        Kind::Texts => "list of strings".to_owned(),
        Kind::Numbers(range) => {
            format!(
                "number, `\"FIRST-LAST\"`, a list of both, or `\"all\"`; {} to {}",
                range.start(),
                range.end()
            )
        }
        Kind::Endpoint => "`\"ADDRESS:PORT\"` or `\"ADDRESS\"`".to_owned(),
        Kind::Overrides(section) => format!("any keys of `{}`", section.title),
        Kind::Bool => "`true` or `false`".to_owned(),
        Kind::Integer(range) => format!("number, {} to {}", range.start(), range.end()),
        Kind::Millis(range) => {
            let (from, to) = (format_millis(*range.start()), format_millis(*range.end()));
            format!("duration, {from} to {to}")
        }
        Kind::MillisOrNever(range) => {
            let (from, to) = (format_millis(*range.start()), format_millis(*range.end()));
            format!("duration, {from} to {to}, or `\"never\"`")
        }
        kind @ Kind::OneOf(_) => format!("`{}`", kind.keywords().join("`, `")),
        Kind::Address => "IP address".to_owned(),
        Kind::Socket => "`\"ADDRESS:PORT\"`".to_owned(),
        Kind::Prefixes => "list of prefixes".to_owned(),
        Kind::Path => "absolute path".to_owned(),
        Kind::Interface => "interface".to_owned(),
        Kind::Table(section) => format!("table: `{}`", section.title),
        Kind::Tables(section) if std::ptr::eq(*section, &FURTHER_CHECK) => {
            "list of checks".to_owned()
        }
        Kind::Tables(section) => format!("tables: `{}`", section.title),
    }
}

fn absent(key: &Key, default: Option<Value>) -> String {
    match key.presence {
        Presence::Optional => {
            default.map_or("not set".to_owned(), |value| format!("`{}`", key.kind.toml(&value)))
        }
        Presence::Required => "an error".to_owned(),
        Presence::Default(text) => format!("`{text}`"),
        Presence::Absent(text) => text.to_owned(),
    }
}
