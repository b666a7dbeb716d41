//! Generates nginx files with an `http` and a `stream` block.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Result;

use super::dice::Dice;
use super::probes::{CLIENTS, HOSTS, NETWORKS, PATHS, PORTS};
use super::servers::POOLS;
use super::site::Addresses;
use super::{Program, compare};

const NGINX: Program = Program {
    name: "nginx",
    generate,
    exact: include_str!("nginx.conf"),
    gateway: super::gateways::nginx,
    command: |file, pid_file| {
        let globals = format!("master_process off; pid {};", pid_file.display());
        ["nginx", "-e", "stderr", "-g", &globals, "-c", &file.to_string_lossy()]
            .map(String::from)
            .into()
    },
    seeds: 8,
    min_percent_admitted: 40,
    distinguishes_spellings: false,
};

#[test]
fn nginx_import_is_never_more_open() -> Result<()> {
    compare(&NGINX)
}

/// The index of the last pool, which supplies the servers marked `backup` or `down`.
const SPARE: usize = POOLS - 1;

const HARMLESS: [&str; 8] = [
    "gzip on;",
    "expires 1h;",
    "add_header X-Frame-Options DENY;",
    "client_max_body_size 10;",
    "proxy_buffering off;",
    "proxy_read_timeout 90s;",
    "proxy_http_version 1.1;",
    "satisfy any;",
];

const CONDITIONS: [&str; 16] = [
    "$cookie_tier = ''",
    "$arg_debug != 1",
    "$host = a.test",
    "$host != b.test",
    "$host != A.test",
    "$http_host != a.test",
    "$host ~ ^www",
    "$uri = /admin",
    "$uri ~ ^/api",
    "$uri !~ ^/api/",
    "$request_uri ~ debug",
    "$request_method = POST",
    "$http_x_role != staff",
    "$remote_addr = 10.1.1.1",
    "$server_port = 81",
    "$outside",
];

const PATTERNS: [&str; 9] = [
    r"~ \.php$",
    r"~ /\.",
    "~ ^/api/",
    "~^/admin",
    "~* ^/admin/",
    "~ ^/api/v[0-9]",
    "~ ^/(static|admin)/",
    "~ ^/admin$",
    "~*x$",
];

struct Grammar<'g> {
    dice: &'g mut Dice,
    addresses: &'g Addresses,
    /// The probability, in percent, of choosing a construct that no Holdfast listener can reproduce.
    hazard: usize,
    /// The files to include.
    files: Vec<String>,
}

fn generate(dice: &mut Dice, addresses: &Addresses) -> Result<String> {
    let hazard = dice.pick(&[0, 6, 12, 25]);
    let (http_ports, stream_ports) = PORTS.split_at(2);
    let mut grammar = Grammar { dice, addresses, hazard, files: Vec::new() };
    let (http, stream) = (grammar.http(http_ports), grammar.stream(stream_ports));
    for (number, text) in grammar.files.iter().enumerate() {
        fs::write(addresses.dir.join(format!("part-{number}.conf")), text)?;
    }
    Ok(format!(
        "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\nevents {{}}\n\
         http {{\n{http}}}\nstream {{\n{stream}}}\n"
    ))
}

impl Grammar<'_> {
    fn is_hazard(&mut self) -> bool {
        self.dice.chance(self.hazard)
    }

    /// Joins between 1 and `most` items.
    fn some(&mut self, most: usize, mut item: impl FnMut(&mut Self) -> String) -> String {
        (0..=self.dice.below(most)).map(|_| item(self)).collect()
    }

    fn upstream(&mut self) -> String {
        format!("pool{}", self.dice.below(SPARE))
    }

    fn upstreams(&mut self) -> String {
        let upstream = |pool| {
            let [first, second, spare] =
                [(pool, 0), (pool, 1), (SPARE, 0)].map(|(p, m)| self.addresses.server(p, m));
            let rest = match self.dice.below(6) {
                0 => format!("server {second} weight=2;"),
                1 => format!("server {second}; least_conn;"),
                2 => format!("server {spare} backup;"),
                3 => format!("server {spare} down;"),
                _ => String::new(),
            };
            format!("upstream pool{pool} {{ server {first}; {rest} }}\n")
        };
        (0..SPARE).map(upstream).collect()
    }

    /// The addresses on which a port is served.
    fn fronts(&mut self, port: u16) -> Vec<String> {
        let specific = format!("{}:{port}", self.dice.pick(&self.addresses.vips));
        match self.dice.below(4) {
            0 => vec![specific],
            1 => vec![port.to_string(), specific],
            _ => vec![port.to_string()],
        }
    }

    fn access_rules(&mut self) -> String {
        let rules = self.some(2, |g| {
            format!("{} {}; ", g.dice.pick(&["allow", "deny"]), g.dice.pick(&NETWORKS))
        });
        let rules = rules + self.dice.pick(&["deny all;", "allow all;", ""]);
        if self.dice.chance(70) {
            return rules;
        }
        self.files.push(rules);
        // nginx expands the wildcard `?` but the importer does not, so only nginx finds the included file.
        let letter = if self.is_hazard() { '?' } else { 'p' };
        format!("include {letter}art-{}.conf;", self.files.len() - 1)
    }

    fn http(&mut self, ports: &[u16]) -> String {
        let mut text = holdfast_tests::web::temp_paths(&self.addresses.dir.display());
        text += "access_log off;\n";
        text += &self.upstreams();
        if self.hazard > 0 {
            text += "geo $outside { default 1; 10.1.0.0/16 0; }\n\
                     map $http_x_role $chosen { default pool0; staff pool1; }\n";
        }
        if self.dice.chance(70) {
            text += "proxy_set_header Host $host;\n";
        }
        if self.dice.chance(15) {
            text += &self.access_rules();
        }
        if self.is_hazard() {
            text += "set_real_ip_from 10.1.0.0/16; real_ip_header X-Forwarded-For;\n";
        }
        for port in ports {
            for front in self.fronts(*port) {
                let count = 1 + self.dice.below(3);
                let default = self.dice.below(count + 1);
                for index in 0..count {
                    let flag = if index == default { " default_server" } else { "" };
                    let proxied = index == 0 && self.is_hazard() && self.dice.chance(50);
                    let header = if proxied { " proxy_protocol" } else { "" };
                    text += &format!(
                        "server {{\n  listen {front}{flag}{header};\n{}}}\n",
                        self.server()
                    );
                }
            }
        }
        text
    }

    fn server(&mut self) -> String {
        let names = self.some(2, |g| {
            let name = match g.is_hazard() {
                true => g.dice.pick(&["www.*", r"~^x\.", r"~b\.test$"]),
                false if g.dice.chance(30) => g.dice.pick(&["*.a.test", ".a.test", ".b.test", "_"]),
                false => g.dice.pick(&HOSTS),
            };
            format!(" {name}")
        });
        let mut text = format!("  server_name{names};\n");
        match self.dice.below(20) {
            0 => return text + "  location /status { stub_status; }\n",
            1 => return text + "  return 444;\n",
            2 => return text + "  root /nonexistent;\n",
            3..=5 => text += &format!("  {}\n", self.access_rules()),
            6..=8 => text += &format!("  {}\n", self.dice.pick(&HARMLESS)),
            9 | 10 => text += &format!("  {}\n", self.script(false)),
            11 if self.is_hazard() => text += "  auth_basic staff; auth_basic_user_file staff;\n",
            12 if self.is_hazard() => text += "  merge_slashes off;\n",
            _ => {}
        }
        if self.dice.chance(85) {
            text += &format!("  location / {{ proxy_pass http://{}; }}\n", self.upstream());
        }
        if self.hazard > 0 {
            text += "  location = /login { internal; return 401; }\n";
        }
        text + &self.locations("/")
    }

    /// Locations whose paths begin with `parent`.
    fn locations(&mut self, parent: &str) -> String {
        let mut taken = BTreeSet::new();
        self.some(4, |g| {
            let path = g.dice.pick(&PATHS[1..]).to_owned() + g.dice.pick(&["", "/"]);
            let modifier = g.dice.pick(&["", "", "", "= ", "=", "^~ ", "^~"]);
            let is_exact = modifier.starts_with('=');
            if g.is_hazard() || g.dice.chance(5) {
                let pattern = if g.hazard > 0 { g.dice.pick(&PATTERNS) } else { "~ ^/static/" };
                return format!("  location {pattern} {{ {} }}\n", g.content(None));
            }
            if !path.starts_with(parent)
                || path == parent
                || !taken.insert((is_exact, path.clone()))
            {
                return String::new();
            }
            let nested =
                if !is_exact && g.dice.chance(30) { g.locations(&path) } else { String::new() };
            format!("  location {modifier}{path} {{ {} {nested}}}\n", g.content(Some(&path)))
        })
    }

    /// The directives of a location. `path` is `None` for a regular expression.
    fn content(&mut self, path: Option<&str>) -> String {
        let upstream = self.upstream();
        let pass = format!("proxy_pass http://{upstream};");
        if self.is_hazard() {
            return match self.dice.below(11) {
                0 => format!("auth_basic staff; auth_basic_user_file staff; {pass}"),
                1 => format!("auth_request /login; {pass}"),
                2 => format!("limit_except GET {{ deny all; }} {pass}"),
                3 => format!("try_files $uri =404; {pass}"),
                4 => format!("internal; {pass}"),
                5 => "proxy_pass http://$chosen;".to_owned(),
                6 => "fastcgi_pass 127.0.0.1:1;".to_owned(),
                7 if path.is_some() => format!("proxy_pass http://{upstream}/inner/;"),
                8 => format!("proxy_pass http://{upstream}/inner$request_uri;"),
                9 => format!("{} {pass}", self.access_rules()),
                _ => format!("{} {pass}", self.script(true)),
            };
        }
        match self.dice.below(14) {
            0 | 1 => "deny all;".to_owned(),
            2 => format!("return {};", self.dice.pick(&["403", "200 up", "301 https://a.test/"])),
            3 => "root /nonexistent;".to_owned(),
            4 => format!("allow all; auth_basic off; {pass}"),
            5 => format!("{} {pass}", self.dice.pick(&HARMLESS)),
            6 => format!("proxy_pass http://{}{};", upstream.to_uppercase(), path.unwrap_or("")),
            7 => format!("proxy_pass http://{};", self.addresses.server(self.dice.below(SPARE), 0)),
            _ => pass,
        }
    }

    /// An `if` or a `rewrite`.
    fn script(&mut self, in_location: bool) -> String {
        if self.hazard == 0 {
            return "if ($host = www.a.test) { return 301 http://a.test$request_uri; }".to_owned();
        }
        let action = match self.dice.below(8) {
            0 => "return 301 https://$host$request_uri;".to_owned(),
            1 => "rewrite ^/api/(.*)$ /admin/$1 last;".to_owned(),
            2 => "rewrite ^/static /new permanent;".to_owned(),
            3 => "rewrite ^ /inner break;".to_owned(),
            6 => "rewrite /api/(.*) /inner/$1 break;".to_owned(),
            4 | 5 if in_location => {
                return format!(
                    "if ({}) {{ proxy_pass http://{}; }}",
                    self.dice.pick(&CONDITIONS),
                    self.upstream()
                );
            }
            _ => "return 403;".to_owned(),
        };
        if action.starts_with("rewrite") && self.dice.chance(60) {
            return action;
        }
        format!("if ({}) {{ {action} }}", self.dice.pick(&CONDITIONS))
    }

    fn stream(&mut self, ports: &[u16]) -> String {
        let mut text = self.upstreams();
        if self.dice.chance(20) {
            text += &self.access_rules();
        }
        for port in ports {
            for (index, front) in self.fronts(*port).into_iter().enumerate() {
                let variable = format!("$to{port}_{index}");
                let (map, mut directives) = self.stream_content(&variable);
                if self.dice.chance(40) {
                    directives += &self.access_rules();
                }
                let header = if self.is_hazard() { " proxy_protocol" } else { "" };
                text += &format!("{map}server {{ listen {front}{header}; {directives} }}\n");
            }
        }
        text
    }

    /// The block that defines `variable`, if any, and the directives of a stream server.
    fn stream_content(&mut self, variable: &str) -> (String, String) {
        let (first, second) = (self.upstream(), self.dice.pick(&["pool4", "127.0.0.1:1", "\"\""]));
        let (client, pass) = (self.dice.pick(&CLIENTS), format!("proxy_pass {variable}; "));
        if self.is_hazard() {
            let entries = format!("{variable} {{ {client} {second}; default {first}; }}\n");
            return match self.dice.below(4) {
                0 => (format!("map $remote_addr {entries}"), pass),
                1 => (format!("geo {entries}"), pass),
                2 => (
                    format!("map $server_port {variable} {{ default {first}; }}\n"),
                    format!("set {variable} {second}; {pass}"),
                ),
                _ => (String::new(), "return closed; ".to_owned()),
            };
        }
        if self.dice.chance(60) {
            let header = self.dice.pick(&["", "", "proxy_protocol on; "]);
            return (String::new(), format!("proxy_pass {first}; {header}"));
        }
        let mut entries = format!("hostnames; {} {second}; ", self.dice.pick(&HOSTS));
        entries += &format!("*.{} {}; ", self.dice.pick(&["a.test", "test"]), self.upstream());
        if self.is_hazard() {
            entries += &format!("{} {second}; ", self.dice.pick(&["~^c", "c.*", "~test$"]));
        }
        if self.dice.chance(60) {
            entries += &format!("default {first}; ");
        }
        (
            format!("map $ssl_preread_server_name {variable} {{ {entries}}}\n"),
            format!("ssl_preread on; {pass}"),
        )
    }
}
