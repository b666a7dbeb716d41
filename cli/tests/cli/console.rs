//! Tests the web console's server with curl: access checks, logins, and the API requests that submitted forms trigger.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_admin::{ErrorCode, FindingKind, Identity, Served, Status, Verdict};
use holdfast_config::parse_rule;
use holdfast_schema::access_token::AccessToken;
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::keys::{BACKEND, DISCOVERY, GROUP, HEALTH, LISTENER, RULE};
use holdfast_schema::config::{BackendSpec, ClusterSpec, ListenerProtocol};
use holdfast_test_support::certificates::Certified;
use holdfast_test_support::poll;
use serde_json::json;

use crate::fake::{self, FakeDirector, Reply, Request, Stored, error, ok, verdict};
use crate::show::serving;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Console {
    process: Child,
    output: BufReader<ChildStdout>,
    origin: String,
    code: String,
    /// The options of curl for every request, which include the login's secrets.
    options: Vec<String>,
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn between<'t>(text: &'t str, start: &str, end: &str) -> &'t str {
    let rest = text.split_once(start).unwrap_or_else(|| panic!("{start} is not in {text}")).1;
    rest.split_once(end).map_or(rest, |(inner, _)| inner)
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part} is not in {text}");
}

impl Console {
    fn start(director: &FakeDirector, args: &[&str]) -> Console {
        let mut process = director.command(&[&["console"], args].concat()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut console = Console {
            process,
            output,
            origin: String::new(),
            code: String::new(),
            options: Vec::new(),
        };
        console.read_link();
        console
    }

    fn logged_in(director: &FakeDirector) -> Console {
        let mut console = Console::start(director, &[]);
        console.log_in(&format!("code={}", console.code));
        console
    }

    fn read_link(&mut self) {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        let (url, code) = line.trim().split_once("#code=").unwrap_or((line.trim(), ""));
        (self.origin, self.code) = (url.trim_end_matches('/').to_owned(), code.to_owned());
    }

    /// Returns the response with its header.
    fn curl(&self, path: &str, options: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-sSi", "--noproxy", "*", "--max-time", "30"]).args(&self.options).args(options);
        let output = curl.arg(format!("{}{path}", self.origin)).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    fn get(&self, path: &str) -> String {
        self.curl(path, &[])
    }

    /// Each field has the form `NAME=TEXT`.
    fn post(&self, path: &str, fields: &[&str]) -> String {
        let origin = format!("origin: {}", self.origin);
        let fields = fields.iter().flat_map(|field| ["--data-urlencode", field]);
        self.curl(path, &Vec::from_iter(["-X", "POST", "-H", &origin].into_iter().chain(fields)))
    }

    fn log_in(&mut self, field: &str) -> String {
        let response = self.post("/login", &[field]);
        let (cookie, key) =
            (between(&response, "set-cookie: ", ";"), between(&response, "\r\n\r\n", "\n"));
        self.options.extend([format!("-Hcookie: {cookie}"), format!("-Hx-console-key: {key}")]);
        response
    }

    fn apply(&self, review: &str) -> String {
        self.post("/apply", &[&format!("plan={}", between(review, "name=\"plan\" value=\"", "\""))])
    }
}

/// Answers like a director with this configuration.
fn answer(stored: &Mutex<Stored>, request: &Request) -> Reply {
    match request.line().as_str() {
        "GET /v1/status" => ok(&fake::status()),
        "GET /v1/identity" => ok(&Identity::local()),
        "GET /v1/certificates" => ok(&json!({ "certificates": [] })),
        _ => stored.lock().unwrap().answer(request),
    }
}

fn stored(spec: ClusterSpec) -> Mutex<Stored> {
    Mutex::new(Stored::new(spec, 0))
}

fn director(spec: &ClusterSpec) -> (FakeDirector, Arc<Mutex<Stored>>) {
    let spec = Arc::new(stored(spec.clone()));
    let shared = spec.clone();
    (FakeDirector::start(move |request| answer(&shared, request)), spec)
}

/// The example configuration, with its listener changed to HTTP and given one rule.
fn site() -> ClusterSpec {
    let mut spec = fake::example();
    spec.listeners[0].protocol = ListenerProtocol::Http;
    spec.listeners[0].options.http.rules.push(parse_rule("path = '/a', status = 200").unwrap());
    spec
}

#[test]
fn link_works_once_and_login_needs_both_secrets() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&fake::example());
    let mut console = Console::start(&director, &[]);
    let (document, code) = (console.get("/listeners"), format!("code={}", console.code));
    has(&document, "content-security-policy: default-src 'none'; script-src 'self';");
    assert!(!document.contains("203.0.113.10"), "{document}");
    has(&console.post("/login", &["code=wrong"]), " 401 ");
    has(&console.log_in(&code), "HttpOnly; SameSite=Strict");
    has(&console.get("/listeners"), "203.0.113.10:443");
    has(&console.post("/login", &[&code]), "already been used");

    let secrets = std::mem::take(&mut console.options);
    for secret in &secrets {
        console.options = vec![secret.clone()];
        assert!(!console.get("/listeners").contains("203.0.113.10"), "{secret}");
        has(&console.post("/review/remove-listener?name=web", &[]), " 401 ");
    }
    console.options = secrets;
    console.post("/logout", &[]);
    has(&console.get("/listeners"), " 401 ");
    console.options.clear();
    console.read_link();
    console.log_in(&format!("code={}", console.code));
    has(&console.get("/groups/web"), "connection refused");
}

#[test]
fn foreign_hosts_origins_and_large_forms_are_refused() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&fake::example());
    let console = Console::logged_in(&director);
    has(&console.curl("/", &["-Hhost: rebound.example"]), " 421 ");
    has(&console.curl("/", &["-Hhost: localhost:1"]), " 200 ");
    for origin in ["-Horigin:", "-Horigin: null", "-Horigin: http://127.0.0.1:1"] {
        has(&console.curl("/review/remove-listener?name=web", &["-XPOST", origin]), " 403 ");
    }
    has(&console.post("/login", &[&format!("code={}", "x".repeat(20_000))]), "larger than 16 KiB");
    has(&director.run(&["console", "--listen", "192.0.2.1:8443"]).failed(2), "needs TLS");
}

#[test]
fn form_has_the_effect_of_its_command() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let cases: [(&str, &[&str]); 15] = [
        (
            "listener",
            &[
                "key.name=dns",
                "key.vip=203.0.113.11",
                "key.ports=53,5353",
                "key.protocol=udp",
                "key.group=web",
            ],
        ),
        (
            "listener?name=web",
            &["key.set-response-headers=A: it's <b>, c\nD: e", "key.deny=10.0.0.0/8\n10.1.0.0/16"],
        ),
        (
            "rule?listener=web",
            &["position=1", "key.host=a.example", "key.split={ group = 'web', weight = 3 }"],
        ),
        (
            "group?name=web",
            &[
                "key.slow-start=30s",
                "health.type=tcp",
                "health.port=",
                "health.send=\"PING\\r\\n\"",
            ],
        ),
        (
            "backend?group=web",
            &["key.name=web-3", "key.address=10.0.0.13:443", "key.backup=true", "health.rise=5"],
        ),
        (
            "listener",
            &[
                "key.name=old",
                "key.vip=203.0.113.12",
                "key.port=80",
                "key.protocol=http",
                "key.group=web",
            ],
        ),
        ("listener?name=old", &["key.group=", "key.redirect=https://a.example/"]),
        ("listener?name=old", &["key.port=", "key.ports=80,8000-8010"]),
        ("weights?group=web", &["weight.web-1=5", "weight.web-2=0"]),
        ("drain-backend?group=web&name=web-2", &[]),
        ("source?group=web", &["key.name=pool", "key.host=pool.example", "key.port=443"]),
        ("remove-backend?group=web&name=web-1", &[]),
        ("site?name=web", &["key.host=a.example\nb.example", "key.gzip=true"]),
        ("rule?site=web", &["position=1", "key.path=/admin", "key.status=403"]),
        ("site?name=web", &["key.host=", "key.gzip="]),
    ];
    let ((by_form, form_spec), (by_command, command_spec)) = (director(&site()), director(&site()));
    let console = Console::logged_in(&by_form);
    for (path, fields) in cases {
        let before = form_spec.lock().unwrap().spec.clone();
        let review = console.post(&format!("/review/{path}"), fields);
        let text = between(&review, "<pre id=\"command\">", "</pre>");
        let commands = text
            .replace("&quot;", "\"")
            .replace("&lt;", "<")
            .replace("&gt;", ">")
            .replace("&amp;", "&");
        assert_eq!(form_spec.lock().unwrap().spec, before, "a review must change nothing");
        has(&console.apply(&review), "Applied as");
        has(&console.apply(&review), "already applied");

        let script = format!("holdfast() {{ \"$0\" --socket \"$SOCKET\" \"$@\"; }}\n{commands}");
        let mut shell = Command::new("bash");
        shell
            .args(["-ec", &script, env!("CARGO_BIN_EXE_holdfast")])
            .env("SOCKET", by_command.socket());
        let output = fake::command_output(shell.output().unwrap());
        assert_eq!(output.code, 0, "{commands}: {}", output.err);
        assert_eq!(form_spec.lock().unwrap().spec, command_spec.lock().unwrap().spec, "{commands}");
    }
}

#[test]
fn invalid_field_is_named_and_changes_nothing() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&fake::example());
    let console = Console::logged_in(&director);
    for (path, fields, field, cause) in [
        ("listener", &["key.name=web"][..], "key.name", "already exists"),
        ("listener", &["key.name=a", "key.port=80"], "key.vip", "is required"),
        ("listener?name=web", &["key.port=70000"], "key.port", "from 1 to 65535"),
        ("listener?name=web", &["key.allow=,"], "key.allow", "no items"),
        ("listener?name=web", &["key.gzip=true"], "key.gzip", "has no effect"),
        ("weights?group=web", &["weight.web-1=-1"], "weight.web-1", "from 0 to 1000"),
        ("certificate", &["name=a", "chain="], "chain", "paste a certificate"),
    ] {
        let response = console.post(&format!("/review/{path}"), fields);
        has(&response, &format!("data-field=\"{field}\""));
        has(&response, cause);
    }
    assert!(director.requests().iter().all(|request| request.method == "GET"));
}

#[test]
fn review_mentions_sessions_that_cannot_be_counted() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&fake::example());
    let console = Console::logged_in(&director);
    has(&console.post("/review/listener?name=web", &["key.idle-timeout=1h"]), "No session ends");
    for (path, field, effect) in [
        ("listener?name=web", "key.deny=10.0.0.0/8", "cuts off the connected clients"),
        ("group?name=web", "key.single-active=true", "connections are reset"),
    ] {
        let review = console.post(&format!("/review/{path}"), &[field]);
        assert!(review.contains(effect) && !review.contains("No session ends"), "{review}");
    }
}

#[test]
fn fifth_review_discards_the_oldest() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&fake::example());
    let console = Console::logged_in(&director);
    let review = |_| console.post("/review/listener?name=web", &["key.idle-timeout=1h"]);
    let reviews: Vec<String> = (0..5).map(review).collect();
    has(&console.apply(&reviews[0]), "review has expired");
    has(&console.apply(&reviews[1]), "Applied as");
}

#[test]
fn every_key_has_a_field() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, _) = director(&site());
    let console = Console::logged_in(&director);
    for (path, prefix, section) in [
        ("listener", "key", &LISTENER),
        ("rule?listener=web", "key", &RULE),
        ("group", "key", &GROUP),
        ("group", "health", &HEALTH),
        ("backend?group=web", "key", &BACKEND),
        ("source?group=web", "key", &DISCOVERY),
    ] {
        let form = console.get(&format!("/edit/{path}"));
        let has_own_control =
            |name: &str| path.starts_with("backend") && matches!(name, "drain" | "health");
        let keys = section.keys().filter(|key| !key.is_nested() && key.name != "header-variables");
        for key in keys.filter(|key| !has_own_control(key.name)) {
            has(&form, &format!("name=\"{prefix}.{}\"", key.name));
        }
    }
}

#[test]
fn site_of_earlier_release_is_listed_and_removed() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut spec = site();
    let rule = parse_rule("name = 'web', host = 'shop.test', group = 'web'").unwrap();
    spec.listeners[0].options.http.rules = [rule].into();
    let (director, spec) = director(&spec);
    let console = Console::logged_in(&director);
    has(between(&console.get("/sites"), "id=\"site-web\"", "</tr>"), "shop.test");
    has(&console.get("/sites/web"), "backend-web/web-1");
    let review = console.post("/review/remove-listener?name=web", &[]);
    has(
        &review,
        "Requests for shop.test, all other names at 203.0.113.10:443 will no longer be served",
    );
    has(&console.apply(&console.post("/review/remove-site?name=web", &[])), "Applied as");
    let spec = spec.lock().unwrap().spec.clone();
    assert!(spec.listeners.is_empty() && spec.groups.is_empty(), "{spec:?}");
}

#[test]
fn long_lists_are_paged_and_searched() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (mut spec, mut status) = (fake::example(), fake::status());
    let backends = &mut status.cluster.as_mut().unwrap().backends;
    for index in 0..120 {
        let backend = BackendSpec::new(format!("many-{index:03}"), ([10, 1, 0, index], 80).into());
        backends.push(holdfast_admin::BackendStatus {
            name: backend.name.clone(),
            ..backends[0].clone()
        });
        spec.groups[0].backends.push(backend);
    }
    let spec = stored(spec);
    let director = FakeDirector::start(move |request| match request.path.as_str() {
        "/v1/status" => ok(&status),
        _ => answer(&spec, request),
    });
    let console = Console::logged_in(&director);
    let rows = |query: &str| console.get(&format!("/backends?{query}")).matches("<tr id=").count();
    assert_eq!(
        ["", "page=3", "page=99", "q=MANY-11", "faulty=on", "q=none"].map(rows),
        [50, 23, 23, 10, 1, 0]
    );
    assert_eq!(director.request_lines().iter().filter(|line| *line == "GET /v1/config").count(), 1);
}

#[test]
fn frozen_director_is_visible_within_two_seconds() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (spec, gate) = (stored(fake::example()), Arc::new(Mutex::new(())));
    let shared = gate.clone();
    let director = FakeDirector::start(move |request| {
        drop(shared.lock());
        answer(&spec, request)
    });
    let console = Console::logged_in(&director);
    has(&console.get("/"), "shard-1 has no leader");
    let (frozen, since) = (gate.lock().unwrap(), Instant::now());
    poll::until(TIMEOUT, "the page reports the silence", || {
        console.get("/").contains("Director d1 does not respond")
    });
    assert!(since.elapsed() < Duration::from_secs(2), "{:?}", since.elapsed());
    drop(frozen);
    poll::until(TIMEOUT, "the page recovers", || {
        !console.get("/").contains("does not respond to the console")
    });
}

#[test]
fn team_member_has_the_rights_of_a_valid_token() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (spec, removed) = (stored(fake::example()), Arc::new(AtomicBool::new(false)));
    let shared = removed.clone();
    let director = FakeDirector::start(move |request| match request.path.as_str() {
        _ if shared.load(Ordering::SeqCst) => {
            error(ErrorCode::Unauthenticated, "the token is unknown", "")
        }
        "/v1/identity" => ok(
            &json!({ "token": "ann", "role": "deployer", "groups": ["web"], "expires_in_s": 600 }),
        ),
        _ => answer(&spec, request),
    });
    let made = Certified::self_signed("127.0.0.1");
    let file = director.socket().with_file_name("console.pem").display().to_string();
    std::fs::write(&file, made.pem_with_key()).unwrap();
    let token = AccessToken {
        name: "ann".into(),
        secret: [1; 32],
        authority: [2; 32],
        addresses: Vec::new(),
    };
    let token = format!("token={}", token.encode());
    let start = |director| {
        let mut console =
            Console::start(director, &["--listen", "127.0.0.1:0", "--certificate", &file]);
        console.options.extend(["--cacert".to_owned(), file.clone()]);
        console
    };

    let mut console = start(&director);
    has(&console.curl("/", &["-Hhost: localhost"]), " 421 ");
    has(&console.post("/login", &["code="]), " 401 ");
    has(&console.log_in(&token), "; Secure");
    let page = console.get("/groups/web");
    assert!(!between(&page, "name=\"weight.web-1\"", ">").contains("disabled"), "{page}");
    has(between(&page, "/review/remove-group", ">"), "disabled title=\"This needs the role editor");
    has(&console.get("/sessions"), "Not permitted");
    removed.store(true, Ordering::SeqCst);
    poll::until(TIMEOUT, "the login ends", || {
        console.get("/groups/web").contains("The token is unknown")
    });

    // The console must refuse a login if the director ignores the token, which then has the rights of the admin socket.
    let (ignoring, _) = self::director(&fake::example());
    has(&start(&ignoring).post("/login", &[&token]), "did not identify the token");
}

#[test]
fn flooded_listener_shows_its_defence_and_counts() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let spec = stored(fake::example());
    let director = FakeDirector::start(move |request| match request.line().as_str() {
        "GET /v1/status" => ok(&crate::syn_floods::flooded()),
        _ => answer(&spec, request),
    });
    let console = Console::logged_in(&director);
    has(&console.get("/listeners"), "SYN flood");
    let page = console.get("/listeners/web");
    for part in ["answer SYNs with cookies", ">5000/s<", ">90000<", ">41<", ">7<"] {
        has(&page, part);
    }
}

#[test]
fn overview_shows_unprotected_connections_with_remedy() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    for (is_failure, badge) in [(true, ">unprotected<"), (false, ">note<")] {
        let spec = stored(fake::example());
        let director = FakeDirector::start(move |request| match request.line().as_str() {
            "GET /v1/status" => ok(&crate::protection::unprotected(is_failure)),
            _ => answer(&spec, request),
        });
        let page = Console::logged_in(&director).get("/");
        for part in [badge, "New connections on d1 are unprotected", "Remedy: the action"] {
            has(&page, part);
        }
    }
}

/// Starts a fake director that reports this status.
fn reporting(status: Status, spec: ClusterSpec) -> FakeDirector {
    let spec = stored(spec);
    FakeDirector::start(move |request| match request.path.as_str() {
        "/v1/status" => ok(&status),
        _ => answer(&spec, request),
    })
}

#[test]
fn lost_bgp_sessions_show_listeners_down_and_directors_faulty() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut status = serving(None);
    status.findings =
        vec![FindingKind::BgpDown.problem("d1, d2", "d1, d2: BGP is down", "repair it")];
    status.cluster.as_mut().unwrap().verdicts = vec![verdict("web", Served::Down)];
    let director = reporting(status, fake::example());
    let console = Console::logged_in(&director);
    let page = console.get("/");
    has(between(&page, "Listeners served", "</a>"), ">0 <small>of 1");
    has(between(&page, "id=\"director-d1\"", "</header>"), "badge bad\">bgp down");
    has(between(&page, "id=\"findings\"", "</section>"), "Remedy: repair it");
    has(between(&console.get("/listeners"), "id=\"listener-web\"", "</tr>"), "badge bad\">down");
    has(&console.get("/listeners/web"), "Listener web is down: the cause");
}

#[test]
fn failing_site_is_named_beside_a_served_listener() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut spec = site();
    let rule = parse_rule("name = 'web', host = 'shop.test', group = 'web'").unwrap();
    spec.listeners[0].options.http.rules = [rule].into();
    let mut status = serving(None);
    let failing = Verdict { is_site: true, ..verdict("web", Served::Degraded) };
    status.cluster.as_mut().unwrap().verdicts.push(failing);
    let director = reporting(status, spec);
    let console = Console::logged_in(&director);
    has(between(&console.get("/"), "id=\"degraded\"", "</li>"), "1 site</b>: <a href=\"/sites/web");
    has(between(&console.get("/sites"), "id=\"site-web\"", "</tr>"), "badge bad\">degraded");
    has(&console.get("/sites/web"), "Site web is degraded: the cause");
    has(&director.run(&["site", "list"]).ok(), " DEGRADED ");
}

#[test]
fn site_of_the_previous_release_has_its_listeners_verdict() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut status = serving(None);
    status.cluster.as_mut().unwrap().verdicts = vec![verdict("web", Served::Degraded)];
    let director = reporting(status, site());
    has(&director.run(&["site", "list"]).ok(), " DEGRADED ");
    let sites = Console::logged_in(&director).get("/sites");
    has(between(&sites, "id=\"site-web\"", "</tr>"), "badge bad\">degraded");
}

#[test]
fn overview_summarises_many_verdicts_and_findings() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut status = serving(None);
    for name in (0..50).map(|index| format!("l{index}")) {
        status.findings.push(FindingKind::Down.problem("", format!("{name} is down"), "repair it"));
        status.cluster.as_mut().unwrap().verdicts.push(verdict(&name, Served::Down));
    }
    let director = reporting(status, fake::example());
    let console = Console::logged_in(&director);
    let page = console.get("/");
    has(between(&page, "id=\"verdicts\"", "id=\"served\""), "45 more");
    has(&page, "href=\"/?findings=all\"");
    assert_eq!(page.matches("Remedy: repair it").count(), 4);
    assert_eq!(console.get("/?findings=all").matches("Remedy: repair it").count(), 50);
}

#[test]
fn backends_with_weight_zero_do_not_serve() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    for (weight, expected) in [(100, "1 of 3 serving"), (0, "0 of 3 serving")] {
        let mut status = serving(None);
        status.cluster.as_mut().unwrap().backends[0].weight = weight;
        let director = reporting(status, fake::example());
        let console = Console::logged_in(&director);
        has(&console.get("/groups"), expected);
        has(&console.get("/"), expected);
    }
}

#[test]
fn drained_directors_are_healthy_whether_on_or_off() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let mut status = serving(None);
    status.not_ready = vec!["it is drained".into()];
    for node in &mut status.cluster.as_mut().unwrap().nodes {
        node.state = MemberState::Drained;
    }
    let director = reporting(status, fake::example());
    let page = Console::logged_in(&director).get("/");
    has(between(&page, "id=\"state\"", "</a>"), "Healthy");
    has(between(&page, "id=\"director-d2\"", "</header>"), "drained, off");
    assert!(!page.contains("badge bad"), "{page}");
}

#[test]
fn cluster_file_without_its_secrets_is_refused() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let (director, stored) = director(&site());
    let console = Console::logged_in(&director);
    has(&console.get("/cluster.toml"), "kind = \"cluster\"");
    let rule = parse_rule("path = '/a', status = 200, body = '[redacted]'").unwrap();
    stored.lock().unwrap().spec.listeners[0].options.http.rules = [rule].into();
    let response = console.get("/cluster.toml");
    has(&response, " 422 ");
    has(&response, "lacks its secrets");
}

#[test]
fn reviews_show_the_refusals_of_a_drain_and_a_certificate() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let spec = stored(fake::example());
    let director = FakeDirector::start(move |request| match request.path.as_str() {
        "/v1/certificates/shop/check" if request.body["force"].is_null() => {
            error(ErrorCode::Precondition, "shop.test would have no certificate", "")
        }
        "/v1/certificates/shop/check" => ok(&json!({ "name": "shop", "message": "other.test" })),
        _ => answer(&spec, request),
    });
    let console = Console::logged_in(&director);
    let chain = format!("chain={}", Certified::self_signed("other.test").pem_with_key());
    for (path, fields, refusal) in [
        ("drain-director?name=d1", &[][..], "d1 is the last serving director"),
        ("certificate", &["replaces=shop", &chain], "shop.test would have no certificate"),
    ] {
        let review = console.post(&format!("/review/{path}"), fields);
        has(between(&review, "Refused unless you force it", "</form>"), refusal);
    }
}

#[test]
fn undo_keeps_later_changes() {
    if !holdfast_test_support::installed(&["curl"]) {
        return;
    }
    let fifth = fake::example();
    let mut sixth = fifth.clone();
    sixth.groups[0].backends[0].weight = 1;
    sixth.groups[0].backends.push(BackendSpec::new("added", ([10, 0, 0, 13], 443).into()));
    let later = |spec: &ClusterSpec| {
        let mut spec = spec.clone();
        spec.groups[0].backends[1].weight = 2;
        spec.listeners[0].port = 8443;
        spec
    };
    let (seventh, expected) = (later(&sixth), later(&fifth));
    let stored = Arc::new(stored(seventh));
    let shared = stored.clone();
    let entry =
        |revision| json!({ "revision": revision, "cause": { "kind": "change" }, "message": "" });
    let director = FakeDirector::start(move |request| match request.path.as_str() {
        "/v1/config/history" => ok(&json!({ "revisions": [entry(7), entry(6), entry(5)] })),
        "/v1/config/history/5" => ok(&json!({ "revision": 5, "spec": fifth })),
        "/v1/config/history/6" => ok(&json!({ "revision": 6, "spec": sixth })),
        _ => answer(&shared, request),
    });
    let console = Console::logged_in(&director);
    has(&console.get("/history/6"), "/review/undo?revision=6");
    has(&console.apply(&console.post("/review/undo?revision=6", &[])), "Applied as");
    assert_eq!(stored.lock().unwrap().spec, expected);
    stored.lock().unwrap().spec.groups[0].backends[0].weight = 3;
    has(&console.post("/review/undo?revision=6", &[]), "has changed a setting of revision 6 again");
}
