//! Tests of the importer, with files in memory.

mod closures;
mod differences;
mod effects;
mod fuzz;
mod haproxy_http;
mod logs;
mod messages;
mod nginx_http;
mod nginx_restrictions;
mod nginx_sites;
mod programs;
mod requests;
mod saved_files;
mod sites;
mod vrrp;

use holdfast_config::parse_cluster;
use holdfast_schema::config::{ClusterSpec, FieldCondition, FieldTest, HttpOptions, ListenerSpec};
use holdfast_schema::pattern::compile;

use super::{Class, Error, Files, Imported, Note, Options, import};

const KEEPALIVED: &str = include_str!("samples/keepalived.conf");
const IPVS: &str = include_str!("samples/ipvs.txt");
const HAPROXY: &str = include_str!("samples/haproxy.cfg");
const NGINX: &str = include_str!("samples/nginx.conf");
const HAPROXY_HTTP: &str = include_str!("samples/haproxy-http.cfg");
const NGINX_HTTP: &str = include_str!("samples/nginx-http.conf");
const SAMPLES: [&str; 6] = [KEEPALIVED, IPVS, HAPROXY, NGINX, HAPROXY_HTTP, NGINX_HTTP];

/// Included files, as pairs of name and contents.
struct Memory<'a>(&'a [(&'a str, &'a str)]);

impl Files for Memory<'_> {
    fn find(&self, pattern: &str, _: &str) -> Result<Vec<String>, String> {
        Ok(vec![pattern.to_owned()])
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        let file = self.0.iter().find(|file| file.0 == name).ok_or("no such file")?;
        Ok(file.1.into())
    }
}

struct Outcome {
    text: String,
    spec: ClusterSpec,
    notes: Vec<Note>,
    sites: Vec<String>,
}

impl Outcome {
    /// Asserts that the file has these lines in a row. They are separated by `; ` in `lines`.
    #[track_caller]
    fn has(&self, lines: &str) -> &Outcome {
        let expected = format!("\n{}\n", lines.replace("; ", "\n"));
        assert!(self.text.contains(&expected), "{expected}is not in\n{}", self.text);
        self
    }

    /// Asserts that a line has a note of this class whose setting or reason contains `text`.
    #[track_caller]
    fn notes(&self, line: usize, class: Class, text: &str) -> &Outcome {
        let mentions = |note: &Note| note.setting.contains(text) || note.reason.contains(text);
        let found = self
            .notes
            .iter()
            .any(|note| (note.line, note.class) == (line, class) && mentions(note));
        assert!(
            found,
            "no {class:?} note with {text:?} in line {line}:\n{}",
            super::report(&self.notes, true)
        );
        self
    }

    /// The settings that apply to a host at a port: those of its site, or else those of the listener.
    fn listener(&self, port: u16, host: &str) -> ListenerSpec {
        let front = self.spec.listeners.iter().find(|l| l.port == port).expect(&self.text);
        let wildcards = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let mut patterns = [host.to_owned()].into_iter().chain(wildcards).chain([String::new()]);
        let sites = self.spec.site_listeners();
        let site =
            patterns.find_map(|p| sites.of(&front.name).iter().find(|s| s.hosts.contains(&p)));
        site.map_or(front, |site| &site.spec).clone()
    }

    /// The HTTP settings that apply to a host at the first listener's port.
    fn http(&self, host: &str) -> HttpOptions {
        self.listener(self.spec.listeners[0].port, host).options.http
    }

    /// Describes how the listener on `port` treats a request. The result is either the word `review`, or a list of the
    /// group, status, redirect, rewrite and password file. `request` is `HOST/PATH`, optionally followed by a method, a
    /// client address and `NAME=VALUE` fields.
    fn route(&self, port: u16, request: &str) -> String {
        let (host, _) = request.split_once('/').unwrap();
        let listener = self.listener(port, host);
        let with_host = format!("{request} Host={host}");
        let words = Vec::from_iter(with_host.split(' '));
        let request = words[0];
        let method =
            words.iter().find(|word| word.chars().all(char::is_uppercase)).unwrap_or(&"GET");
        let client =
            words.iter().find_map(|word| word.parse().ok()).unwrap_or([192, 0, 2, 9].into());
        let finds = |pattern: &str, text: &str| compile(pattern).unwrap().is_match(text.as_bytes());
        let has_field = |condition: &String| {
            let FieldCondition { name, test, .. } = FieldCondition::parse(condition, '=');
            let value = words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            value.is_some_and(|value| !matches!(test, FieldTest::Matches(p) if !finds(p, value)))
        };
        let (host, path) = request.split_at(request.find('/').unwrap());
        let has_host = |pattern: &String| {
            pattern.strip_prefix('*').map_or(pattern == host, |end| host.ends_with(end))
        };
        let rule = listener.options.http.rules.iter().find(|rule| {
            (rule.hosts.is_empty() || rule.hosts.iter().any(has_host))
                && (rule.methods.is_empty() || rule.methods.iter().any(|own| own == method))
                && (rule.clients.is_empty() || rule.clients.iter().any(|own| own.contains(client)))
                && rule.headers.iter().chain(&rule.cookies).chain(&rule.query).all(has_field)
                && rule.path_regex.as_ref().is_none_or(|pattern| finds(pattern, path))
                && rule.path.as_ref().is_none_or(|exact| exact == path)
                && rule.path_start.as_ref().is_none_or(|start| path.starts_with(start))
                && rule
                    .path_prefix
                    .as_ref()
                    .is_none_or(|p| format!("{path}/").starts_with(&format!("{p}/")))
        });
        let login = listener.options.http.request.basic_auth.clone();
        match rule {
            None => [listener.group.clone()].into_iter().chain(login).collect::<Vec<_>>().join(" "),
            Some(rule) if rule.name.is_some() => "review".to_owned(),
            Some(rule) => {
                let parts = [
                    rule.group.clone(),
                    rule.status.map(|s| s.to_string()),
                    rule.redirect.clone(),
                    rule.rewrite.clone(),
                    rule.request.basic_auth.clone().or(login),
                ];
                parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
            }
        }
    }

    /// Asserts the result of [`Outcome::route`] for each request.
    #[track_caller]
    fn routes(&self, port: u16, cases: &[(&str, &str)]) -> &Outcome {
        for (request, expected) in cases {
            assert_eq!(self.route(port, request), *expected, "{request} in\n{}", self.text);
        }
        self
    }

    /// Whether every listener is closed, which means that it denies all clients until an operator has reviewed it.
    fn is_closed(&self) -> bool {
        let denies_all = |l: &ListenerSpec| {
            l.options.deny.iter().any(|p| p.length() == 0) && l.options.allow.is_empty()
        };
        self.spec.listeners.iter().all(denies_all)
    }

    fn lines_of(&self, class: Class) -> Vec<usize> {
        self.notes.iter().filter(|note| note.class == class).map(|note| note.line).collect()
    }
}

fn attempt(bytes: &[u8], options: &Options, files: &[(&str, &str)]) -> Result<Outcome, Error> {
    let (result, notes) = import("main", bytes, options, &Memory(files));
    let Imported { text, sites, .. } = result?;
    Ok(Outcome { spec: parse_cluster(&text, "result").unwrap(), text, notes, sites })
}

#[track_caller]
fn imported(text: &str) -> Outcome {
    attempt(text.as_bytes(), &Options::default(), &[]).unwrap()
}

#[track_caller]
fn refusal(text: &str, files: &[(&str, &str)]) -> String {
    attempt(text.as_bytes(), &Options::default(), files)
        .err()
        .expect("the file was imported")
        .message
}
