//! Generates haproxy files with frontends in TCP and HTTP mode.

use anyhow::Result;

use super::dice::Dice;
use super::probes::{CLIENTS, HOSTS, NETWORKS, PATHS, PORTS};
use super::servers::POOLS;
use super::site::Addresses;
use super::{Program, compare};

const HAPROXY: Program = Program {
    name: "haproxy",
    generate,
    exact: include_str!("haproxy.cfg"),
    gateway: super::gateways::haproxy,
    command: |file, pid_file| {
        let [file, pid_file] = [file, pid_file].map(|path| path.to_string_lossy());
        ["haproxy", "-D", "-p", &pid_file, "-f", &file].map(String::from).into()
    },
    seeds: 8,
    min_percent_admitted: 30,
    distinguishes_spellings: true,
};

#[test]
fn haproxy_import_is_never_more_open() -> Result<()> {
    compare(&HAPROXY)
}

/// The last pool holds the servers that must stay unused.
const UNUSED: usize = POOLS - 1;

const HARMLESS: [&str; 6] = [
    "option dontlognull",
    "maxconn 200",
    "timeout client 20s",
    "option clitcpka",
    "tcp-request content set-var(txn.client) src",
    "tcp-request connection reject if { fe_conn gt 150 }",
];

/// The ACL conditions that Holdfast's rules can reproduce only in some combinations, or not at all.
const HAZARDOUS_TESTS: [&str; 11] = [
    "hdr(x-role) -m str staff",
    "method POST",
    "req.cook(tier) -m beg go",
    "req.hdr_val(content-length) gt 10",
    "path_end .php",
    "path_reg ^/api/v[0-9]",
    "path_beg -i /admin",
    "hdr_beg(host) -i www.",
    "hdr_dom(host) -i a.test",
    "url_param(debug) -m found",
    "pathq -m beg /api?",
];

const HAZARDOUS_ACTIONS: [&str; 10] = [
    "set-path %[path,regsub(^/api,/admin)]",
    "set-header X-Role staff",
    "set-header X-Seen %[src]",
    "set-src hdr_ip(x-forwarded-for)",
    "set-path /static%[path]",
    "set-header Host b.test",
    "replace-header Host (.*) www.\\1",
    "set-method POST",
    "auth",
    "reject",
];

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Tcp,
    /// TCP mode, in which the TLS server name selects the backend.
    Tls,
    Http,
}

struct Grammar<'g> {
    dice: &'g mut Dice,
    addresses: &'g Addresses,
    /// The probability, in percent, of choosing a construct that no Holdfast listener can reproduce.
    hazard: usize,
    /// The ACLs of the current section.
    acls: Vec<String>,
    backends: Vec<String>,
}

fn generate(dice: &mut Dice, addresses: &Addresses) -> Result<String> {
    let hazard = dice.pick(&[0, 4, 10, 20]);
    let mut grammar = Grammar { dice, addresses, hazard, acls: Vec::new(), backends: Vec::new() };
    // Bind each address at most once. If several frontends bound the same address, the kernel would divide the
    // connections among them.
    let mut fronts = vec![Vec::new(); 4];
    for port in PORTS {
        let wildcard = grammar.dice.pick(&["", "*", "0.0.0.0", "::"]).to_owned();
        for host in [wildcard, addresses.vips[0].to_string(), addresses.vips[1].to_string()] {
            if fronts[0].is_empty() {
                // Always bind the first address, because haproxy refuses a file without any listener.
                fronts[0].push(format!("{host}:{port}"));
            } else if grammar.dice.chance(60) {
                fronts[grammar.dice.below(4)].push(format!("{host}:{port}"));
            }
        }
    }
    let mut text = "global\n maxconn 500\n nbthread 1\n\
                    defaults base\n timeout connect 5s\n timeout client 30s\n timeout server 30s\n"
        .to_owned();
    for (number, fronts) in fronts.iter().enumerate().filter(|(_, fronts)| !fronts.is_empty()) {
        text += &grammar.frontend(number, fronts);
    }
    Ok(text + &grammar.backends.concat())
}

impl Grammar<'_> {
    fn is_hazard(&mut self) -> bool {
        self.dice.chance(self.hazard)
    }

    /// Formats a section's body: first the pending ACL definitions, and then `lines`, which use those ACLs.
    fn body(&mut self, lines: Vec<String>) -> String {
        self.acls.drain(..).chain(lines).map(|line| format!(" {line}\n")).collect()
    }

    fn test(&mut self, mode: Mode) -> String {
        let (host, path) = (self.dice.pick(&HOSTS), self.dice.pick(&PATHS[1..]));
        if self.is_hazard() {
            return match mode {
                Mode::Http if self.dice.chance(75) => self.dice.pick(&HAZARDOUS_TESTS).to_owned(),
                _ if self.dice.chance(50) => format!("dst {}", self.addresses.vips[0]),
                _ => format!("src {}", self.dice.pick(&["::/0", "10.1.0.0/16"])),
            };
        }
        match (mode, self.dice.below(8)) {
            (_, 0) => format!("dst_port {}", self.dice.pick(&PORTS)),
            (Mode::Tcp, 1) => {
                format!("src {} {}", self.dice.pick(&CLIENTS), self.dice.pick(&CLIENTS))
            }
            (Mode::Tcp, _) => format!("src {}", self.dice.pick(&NETWORKS)),
            (Mode::Tls, 1 | 2) => "req.ssl_sni -i -m end .a.test".to_owned(),
            (Mode::Tls, _) => format!("req.ssl_sni -i {host}"),
            (Mode::Http, 1) => format!("hdr(host) -i {host}"),
            (Mode::Http, 2) => format!("hdr(host) {host} {}", self.dice.pick(&HOSTS)),
            (Mode::Http, 3) => "hdr_end(host) -i .a.test".to_owned(),
            (Mode::Http, 4) => format!("path {path}"),
            (Mode::Http, 5) => format!("path_reg ^{path}/"),
            (Mode::Http, _) => format!("path_beg {path}{}", self.dice.pick(&["", "/"])),
        }
    }

    fn term(&mut self, mode: Mode) -> String {
        let negation = self.dice.pick(&["", "", "", "!", "! "]);
        if self.dice.chance(50) {
            return format!("{negation}{{ {} }}", self.test(mode));
        }
        let name = format!("acl{}", self.acls.len());
        for _ in 0..self.dice.pick(&[1, 1, 2]) {
            let test = self.test(mode);
            self.acls.push(format!("acl {name} {test}"));
        }
        format!("{negation}{name}")
    }

    fn condition(&mut self, mode: Mode) -> String {
        let mut text =
            format!("{} {}", self.dice.pick(&["if", "if", "if", "unless"]), self.term(mode));
        if self.dice.chance(25) {
            text += &format!(" {}{}", self.dice.pick(&["", "|| ", "or ", "OR "]), self.term(mode));
        }
        text
    }

    /// Generates `tcp-request` rules for the given rule sets, such as `connection`.
    fn tcp_rules(&mut self, sets: &[&str]) -> Vec<String> {
        let mut rules = Vec::new();
        for set in sets {
            for _ in 0..self.dice.pick(&[0, 0, 0, 0, 1, 2]) {
                let action = match *set {
                    "connection" if self.is_hazard() => {
                        self.dice.pick(&["expect-proxy layer4", "set-src ipv4(10.2.1.1)"])
                    }
                    _ => self.dice.pick(&["accept", "reject"]),
                };
                rules.push(format!("tcp-request {set} {action} {}", self.condition(Mode::Tcp)));
            }
        }
        rules
    }

    fn http_rules(&mut self) -> Vec<String> {
        let mut rules = Vec::new();
        for _ in 0..self.dice.below(3) {
            let harmless = [
                "deny",
                "deny",
                "allow",
                "redirect location /login",
                "return status 200",
                "set-header X-A 1",
            ];
            let action = if self.is_hazard() {
                self.dice.pick(&HAZARDOUS_ACTIONS)
            } else {
                self.dice.pick(&harmless)
            };
            let mode = if self.dice.chance(15) { Mode::Tcp } else { Mode::Http };
            rules.push(format!("http-request {action} {}", self.condition(mode)));
        }
        if self.dice.chance(10) {
            let keyword = self.dice.pick(&["stats uri", "monitor-uri"]);
            rules.push(format!("{keyword} {}", self.dice.pick(&PATHS[1..])));
        }
        rules
    }

    fn servers(&mut self, mode: Mode) -> Vec<String> {
        let pool = self.dice.below(UNUSED);
        let server = |name: &str, pool, member, options: &str| {
            format!("server {name} {} {options}", self.addresses.server(pool, member))
        };
        let (unused, off) = (
            |options| server("unused", UNUSED, 0, options),
            self.dice.pick(&["disabled", "weight 0"]),
        );
        let mut lines = match self.dice.below(12) {
            0 => vec![unused(off), server("a", pool, 0, "")],
            1 => vec![unused("backup"), server("a", pool, 0, ""), server("b", pool, 1, "weight 3")],
            2 => {
                vec![server("a", UNUSED, 1, off), server("b", pool, 0, "backup"), unused("backup")]
            }
            3 => vec![
                server("a", UNUSED, 1, &format!("backup {off}")),
                server("b", pool, 0, "backup"),
                unused("backup"),
            ],
            4 => vec!["balance first".to_owned(), server("a", pool, 0, ""), unused("")],
            5 => vec![
                "default-server disabled".to_owned(),
                unused(""),
                server("a", pool, 0, "enabled"),
            ],
            6 => vec![unused(off)],
            _ => vec![server("a", pool, 0, ""), server("b", pool, 1, "")],
        };
        let special = server("special", UNUSED, 2, "weight 0");
        if self.is_hazard() {
            let mode = if mode == Mode::Http { mode } else { Mode::Tcp };
            lines.extend([special, format!("use-server special {}", self.condition(mode))]);
        } else if mode == Mode::Http && self.is_hazard() {
            lines.insert(0, "default-server redir http://elsewhere.test".to_owned());
        }
        lines
    }

    /// Adds a backend, and returns its name.
    fn backend(&mut self, mode: Mode) -> String {
        let outer = std::mem::take(&mut self.acls);
        let name = format!("back{}", self.backends.len());
        let mode = if mode == Mode::Tcp && self.is_hazard() { Mode::Http } else { mode };
        let mut lines =
            if self.dice.chance(30) { self.tcp_rules(&["content"]) } else { Vec::new() };
        if mode == Mode::Http {
            lines.insert(0, "mode http".to_owned());
            if self.dice.chance(40) {
                lines.extend(
                    self.http_rules().into_iter().filter(|rule| !rule.starts_with("monitor")),
                );
            }
        }
        match self.dice.below(14) {
            0 => {}
            1 => {
                lines.extend(self.servers(mode).into_iter().chain(["disabled".to_owned()]));
                // Remove the `use-server` rules, because haproxy 2.6 crashes if one matches in a disabled default
                // backend.
                lines.retain(|line| !line.starts_with("use-server"));
            }
            _ => lines.extend(self.servers(mode)),
        }
        let body = self.body(lines);
        self.backends.push(format!("backend {name} from base\n{body}"));
        self.acls = outer;
        name
    }

    /// Generates a `defaults` section, followed by the `frontend` or `listen` section that uses it.
    fn frontend(&mut self, number: usize, fronts: &[String]) -> String {
        let mode =
            self.dice.pick(&[Mode::Tcp, Mode::Tcp, Mode::Tls, Mode::Http, Mode::Http, Mode::Http]);
        let is_listen = self.dice.chance(30);
        let mut defaults =
            vec![format!("mode {}", if mode == Mode::Http { "http" } else { "tcp" })];
        // haproxy refuses rules in the defaults of a `listen` section.
        if !is_listen && self.dice.chance(30) {
            defaults.extend(self.tcp_rules(&["connection"]));
            defaults.extend(self.http_rules().into_iter().filter(|_| mode == Mode::Http));
        }
        if self.dice.chance(15) {
            defaults.push(format!("default_backend {}", self.backend(mode)));
        }
        if number > 0 && self.dice.chance(8) {
            defaults.push("disabled".to_owned());
        }
        let defaults = self.body(defaults);

        let mut lines = Vec::new();
        for addresses in fronts.chunks(self.dice.pick(&[1, 1, 2])) {
            let options = if self.is_hazard() {
                self.dice.pick(&[
                    "accept-proxy",
                    "accept-proxy",
                    "interface lo",
                    "v6only accept-proxy",
                ])
            } else {
                self.dice.pick(&["", "", "backlog 99", "v6only"])
            };
            lines.push(format!("bind {} {options}", addresses.join(",")));
        }
        lines.extend(self.tcp_rules(&["connection", "session"]));
        lines.push(self.dice.pick(&HARMLESS).to_owned());
        if mode == Mode::Tls {
            lines.push("tcp-request inspect-delay 2s".to_owned());
            lines.push("tcp-request content accept if { req.ssl_hello_type 1 }".to_owned());
        }
        lines.extend(self.tcp_rules(&["content"]));
        if mode == Mode::Http {
            lines.extend(self.http_rules());
        }
        for _ in 0..self.dice.below(3) + usize::from(mode == Mode::Tls) {
            lines.push(format!("use_backend {} {}", self.backend(mode), self.condition(mode)));
        }
        if is_listen {
            lines.extend(self.servers(mode));
        } else if self.dice.chance(85) {
            lines.push(format!("default_backend {}", self.backend(mode)));
        }
        let keyword = if is_listen { "listen" } else { "frontend" };
        format!(
            "defaults own{number} from base\n{defaults}{keyword} front{number} from own{number}\n{}",
            self.body(lines)
        )
    }
}
