//! Tests the admin API over TLS from a client's machine: roles, secrets, the audit log, contexts and a deployment.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_admin::{Role, Route};
use holdfast_tests::manual::{Page, repository};
use holdfast_tests::prelude::*;

const SECRET: &str = "hunter2";

/// The routes that roles below `admin` may use. This deliberately duplicates the product's table, so that the test
/// fails if a route's required role is lowered by accident.
const ROUTES: [(Role, &str); 3] = [
    (
        Role::Viewer,
        "OpenApi Identity Status AllStatuses Traffic Metrics Machines Discovery Config History Revision Listener \
         Group Backend CountSessions Certificates NodeDrain Proxies Proxy RecoveryPlan Owners Owner Events CompareConfig \
         Listeners Groups Backends Sites Site OwnerBackends",
    ),
    (Role::Deployer, "AdjustBackends CheckBackend"),
    (
        Role::Editor,
        "PutConfig CheckConfig Rollback Confirm PutListener RemoveListener PutGroup RemoveGroup PutBackend \
         RemoveBackend Sessions Explain ExplainRequest Persistence ClearPersistence PutService RemoveService \
         PutSite RemoveSite",
    ),
];

/// An operator's machine.
struct Laptop<'a> {
    lab: &'a Lab,
    /// The first director's admin API.
    address: SocketAddr,
}

impl Laptop<'_> {
    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = command_in(self.lab.client(), program);
        let path = [self.lab.dir(), binary("holdfast").parent().expect("a file is in a folder")]
            .map(|folder| folder.display().to_string());
        let path = format!("{}:{}", path.join(":"), std::env::var("PATH").unwrap_or_default());
        command
            .env("XDG_CONFIG_HOME", self.lab.dir())
            .env("PATH", path)
            .current_dir(self.lab.dir());
        command
    }

    /// Runs a shell command with a token in the environment.
    fn shell(&self, token: &str, line: &str) -> Result<CommandOutput> {
        run(self.command("sh").env("HOLDFAST_TOKEN", token).args(["-c", line]), TIMEOUT)
    }

    fn expect(&self, token: &str, line: &str, code: i32, text: &str) -> Result<()> {
        self.shell(token, line)?.expect(code, text)
    }

    /// Sends a request with curl, which verifies the director's certificate. Returns the status and the body.
    fn request(&self, token: Option<&str>, method: &str, path: &str) -> Result<(u16, String)> {
        let mut curl = self.command("curl");
        curl.args(["-sS", "--cacert", "ca.pem", "-w", "%{http_code}", "-X", method]);
        curl.args(token.map(|token| format!("-HAuthorization: Bearer {token}")));
        if method != "GET" {
            // Send invalid JSON, so that even a permitted request fails and changes nothing.
            curl.args(["-HContent-Type: application/json", "-d["]);
        }
        let mut body = stdout_of(curl.arg(format!("https://{}{path}", self.address)))?;
        Ok((body.split_off(body.len() - 3).parse()?, body))
    }
}

fn token(cluster: &Cluster, arguments: &str) -> Result<String> {
    cluster.live()[0].token(&format!("token add {arguments}"))
}

#[test]
fn roles_limit_remote_clients_and_contexts_survive_directors() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let address = (lab.directors[0].addr, holdfast_chaos::ADMIN_PORT).into();
    let laptop = Laptop { lab: &lab, address };
    let _servers = serve_site(&lab, &cluster)?;
    let tokens = [
        token(&cluster, "viewer --role viewer")?,
        token(&cluster, "ci --role deployer --group site")?,
        token(&cluster, "editor --role editor")?,
        token(&cluster, "ada --role admin --expires never")?,
    ];
    let [viewer, deployer, editor, admin] = &tokens;
    laptop.shell(viewer, "holdfast context show --ca >ca.pem")?.ok()?;

    deployment_fails_no_request(&laptop, &cluster, deployer)?;
    changes_predict_their_effect(&laptop, &tokens)?;
    secrets_stay_hidden(&laptop, &cluster, &tokens)?;
    every_route_has_its_role(&laptop, &cluster, &tokens)?;
    idle_connections_block_no_client(&laptop, &cluster, viewer)?;
    lab.settle()?;
    contexts_skip_failed_directors(&laptop, &mut cluster, editor, admin)?;
    lab.down()
}

/// Starts a web server on each backend, and adds the listener `site`.
fn serve_site(lab: &Lab, cluster: &Cluster) -> Result<Vec<Background>> {
    // Keep the default check timing, with which a server counts as healthy for seconds after it has stopped. The
    // deployment must cope with that delay.
    cluster.holdfast(&format!("group add site --health http --path /?key={SECRET}"))?;
    let mut servers = Vec::new();
    for machine in &lab.backends {
        let (name, address) = (&machine.name, machine.addr);
        let www = lab.dir().join(format!("www-{name}"));
        std::fs::create_dir_all(&www)?;
        std::fs::write(www.join("version"), "old")?;
        // While a release is being installed, the file `version` is missing and the server answers 503.
        let directives = "if (!-f $document_root/version) { return 503; } index version;";
        servers.push(web::nginx(lab, &machine.netns, &www, "8090", directives)?);
        cluster.holdfast(&format!("backend add site {name} {address}:8090"))?;
    }
    lab.add_listener("site", lab.front(80), "")?;
    cluster.wait_until_served()?;
    Ok(servers)
}

fn deployment_fails_no_request(laptop: &Laptop, cluster: &Cluster, token: &str) -> Result<()> {
    let page = Page::read(&repository().join("docs/how-to/remote-access.md"))?;
    let block = page.blocks.iter().find(|block| block.text.starts_with("#!/bin/sh"));
    let folder = laptop.lab.dir();
    script(&folder.join("deploy"), &block.context("the manual has no script")?.text)?;
    // This stand-in for `ssh` returns at once. The server begins to serve the new release 3 s later, or never if the
    // release is named `broken`.
    let install = "#!/bin/sh\nrm www-$1/version\n\
                   (sleep 3; [ $RELEASE = broken ] || printf $RELEASE >www-$1/version) >/dev/null 2>&1 &\n";
    script(&folder.join("ssh"), install)?;

    let (is_done, lab) = (AtomicBool::new(false), laptop.lab);
    let get = |_| Ok(http::get(net::connect(lab.client(), lab.front(80), TIMEOUT)?, "/")?.body);
    let (deployed, versions) = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let pace = holdfast_tests::numbered::paced(60_000, 100);
            let requests = pace.take_while(|_| !is_done.load(Ordering::Relaxed));
            requests.map(get).collect::<Result<BTreeSet<String>>>()
        });
        let deployed =
            laptop.expect(token, "RELEASE=new deploy site b1 b2 b3", 0, "").and_then(|()| {
                laptop.expect(
                    token,
                    "RELEASE=broken START_TIMEOUT=4s deploy site b1 b2 b3",
                    7,
                    "site/b1 is not ready",
                )
            });
        is_done.store(true, Ordering::Relaxed);
        (deployed, client.join().expect("the client does not panic"))
    });
    deployed?;
    ensure!(folder.join("www-b2/version").exists(), "the broken release has spread");
    ensure!(Vec::from_iter(versions?) == ["new", "old"]);

    laptop.expect(token, "holdfast backend set site b1 --weight 50", 0, "revision")?;
    laptop.expect(token, "holdfast config history", 0, "token ci")?;
    laptop.expect(token, "holdfast backend set site b1 --backup", 4, "needs the role editor")?;
    let status = cluster.holdfast("status")?;
    let other = &status["cluster"]["backends"][0];
    let line = format!("holdfast backend drain {} {}", other["group"], other["name"]);
    laptop.expect(token, &line, 4, "limited to these groups: site")?;
    let (log, from) = (cluster.live()[0].log()?, laptop.lab.client_address(0)?);
    for event in ["done", "refused"] {
        let line = format!("audit: {event} token=\"ci\" from={from}:");
        ensure!(log.contains(&line), "no `{line}` in {log}");
    }
    Ok(())
}

/// Expects that the preceding deployment has left the backend `b1` broken and drained.
fn changes_predict_their_effect(laptop: &Laptop, tokens: &[String; 4]) -> Result<()> {
    let [viewer, deployer, editor, _] = tokens;
    laptop.shell(editor, "holdfast config show | grep -v '^revision\\|^drain' >git.toml")?.ok()?;
    laptop
        .shell(
            editor,
            &format!(
                "sed s/{SECRET}/x/ git.toml >secret.toml; sed s/?key/typo/ git.toml >typo.toml"
            ),
        )?
        .ok()?;
    for (token, line, code, text) in [
        (viewer, "config diff git.toml --exit-code", 0, "no difference"),
        (viewer, "config diff git.toml --exit-code --keep-drains", 0, "no difference"),
        (viewer, "config diff secret.toml --exit-code", 8, "cannot read"),
        (editor, "apply git.toml --dry-run", 0, "the drain of site/b1 is kept"),
        (editor, "apply git.toml", 0, "nothing to change"),
        (editor, "apply typo.toml --dry-run", 6, "no serving backend in group site"),
        (editor, "apply typo.toml --keep-drains", 6, "404"),
        (editor, "group set site --path /typo", 6, "404"),
        (deployer, "backend drain site b2", 0, "revision"),
        (deployer, "backend undrain site b1 --timeout 1s", 7, "site/b1 is not ready"),
        (deployer, "backend undrain site b1 --force test", 0, "revision"),
        (deployer, "backend drain site b3", 6, "no serving backend"),
        (deployer, "backend undrain site b2", 0, "revision"),
    ] {
        laptop.expect(token, &format!("holdfast {line}"), code, text).context(line)?;
    }
    for event in ["backend site/b1 is unhealthy", "backend site/b1 is healthy"] {
        eventually(event, TIMEOUT, || laptop.expect(viewer, "holdfast events", 0, event))?;
        laptop.lab.write("www-b1/version", "new")?;
    }
    ensure_contains(
        laptop.request(Some(viewer), "GET", "/v1/groups/site/backends")?.1,
        &["b1", "b3"],
    )
}

fn secrets_stay_hidden(laptop: &Laptop, cluster: &Cluster, tokens: &[String; 4]) -> Result<()> {
    let [viewer, deployer, editor, admin] = tokens;
    // Add a health check that fails, because its error message quotes the secret in `--expect`.
    let backend = laptop.lab.backends[0].addr;
    cluster.holdfast(&format!("group add quoted --health http --expect {SECRET} {FAST_CHECKS}"))?;
    cluster.holdfast(&format!("backend add quoted b1 {backend}:8090"))?;
    eventually("the check fails", TIMEOUT, || {
        laptop.expect(editor, "holdfast backend list quoted", 0, SECRET)
    })?;
    let revision = cluster.holdfast("status")?["cluster"]["revision"].to_string();
    for token in [viewer, deployer] {
        for route in Route::ALL.iter().filter(|route| route.method() == "GET") {
            let path = route.path().replace("{group}", "site").replace("{name}", "b1");
            let (_, body) =
                laptop.request(Some(token), "GET", &path.replace("{revision}", &revision))?;
            ensure!(!body.contains(SECRET), "{path}: {body}");
        }
    }
    let bundle =
        laptop.shell(admin, "holdfast support-bundle b.tgz >&2 && tar -xzOf b.tgz")?.ok()?;
    ensure!(bundle.contains("/?[redacted]") && !bundle.contains(SECRET), "{bundle}");
    laptop.shell(viewer, "holdfast config show >redacted.toml")?.ok()?;
    laptop.expect(editor, "holdfast apply --yes redacted.toml", 1, "[redacted]")?;
    let password = "holdfast group set quoted --health redis --password-file db";
    laptop.expect(
        editor,
        password,
        4,
        "`password-file` for backend quoted/b1 needs the role admin",
    )?;
    laptop.expect(admin, password, 0, "revision")?;
    let recipient = format!("holdfast backend add quoted b2 {backend}:1");
    laptop.expect(editor, &recipient, 4, "needs the role admin")?;
    laptop.expect(editor, "holdfast group remove quoted", 0, "revision")?;
    laptop.expect(viewer, "holdfast session count --client 192.0.2.1", 4, "needs the role editor")
}

fn every_route_has_its_role(
    laptop: &Laptop,
    cluster: &Cluster,
    tokens: &[String; 4],
) -> Result<()> {
    let expired = token(cluster, "expired --role admin --expires 1s")?;
    let removed = token(cluster, "removed --role admin")?;
    laptop.expect(&removed, "holdfast token remove removed", 0, "removed")?;
    laptop.expect(&removed, "holdfast status", 4, "was removed")?;
    eventually("the token expires", TIMEOUT, || {
        laptop.expect(&expired, "holdfast status", 4, "has expired")
    })?;
    cluster.holdfast("owner add owner --vip-pool 192.0.2.0/28 --backend-subnets 0.0.0.0/0,::/0")?;
    let owner = token(cluster, "owner --role owner --owner owner")?;
    for &route in Route::ALL {
        let is_listed = |names: &str| names.split(' ').any(|name| name == format!("{route:?}"));
        let lowest = ROUTES.iter().find(|(_, names)| is_listed(names)).map_or(Role::Admin, |r| r.0);
        let path = route.path().replace("{group}", "site").replace(['{', '}'], "");
        let status = |token| anyhow::Ok(laptop.request(token, route.method(), &path)?.0);
        for invalid in [None, Some(&*expired), Some(&*removed)] {
            ensure!(status(invalid)? == 401, "{route:?} accepts an invalid token");
        }
        for (role, token) in Role::ALL.into_iter().zip([&owner].into_iter().chain(tokens)) {
            // Skip `RotateCa` for admins. It needs no body, so it would succeed and remove all tokens. The test's last
            // step covers it.
            if (route, role) != (Route::RotateCa, Role::Admin) {
                let status = status(Some(token))?;
                let is_own = role == Role::Owner
                    && is_listed("Identity Owners Owner OwnerBackends PutService RemoveService");
                let is_expected =
                    (status == 403) == (role < lowest && !is_own) && status != 401 && status < 500;
                ensure!(is_expected, "{route:?} responds with {status} to the role {role}");
            }
        }
    }
    for (method, path) in [("GET", "/v1/absent"), ("POST", "/v1/status")] {
        ensure!(laptop.request(None, method, path)?.0 == 401, "{path} responds without a token");
    }
    ensure!(cluster.total("holdfast_admin_refused_total", &["unauthenticated"])? > 150.0);

    // The director must refuse an unauthenticated request without waiting for its body, which is never sent in full.
    let unsent = format!(
        "curl -sS --cacert ca.pem -m 30 -X PUT -H 'Content-Length: 1000000' -d x https://{}/v1/config",
        laptop.address
    );
    laptop.expect("", &unsent, 0, "unauthenticated")
}

fn idle_connections_block_no_client(laptop: &Laptop, cluster: &Cluster, token: &str) -> Result<()> {
    let connect = || (0..300).map(|_| Ok(TcpStream::connect(laptop.address)?)).collect();
    let _idle: Vec<TcpStream> = in_netns(laptop.lab.client(), connect)?;
    ensure!(laptop.request(Some(token), "GET", "/v1/status")?.0 == 200);
    ensure!(cluster.total("holdfast_admin_evicted_total", &[])? > 0.0);
    Ok(())
}

fn contexts_skip_failed_directors(
    laptop: &Laptop,
    cluster: &mut Cluster,
    editor: &str,
    admin: &str,
) -> Result<()> {
    let holdfast = |line: &str| format!("unset HOLDFAST_TOKEN; holdfast --context prod {line}");
    laptop.expect(editor, "echo $HOLDFAST_TOKEN | holdfast context add prod", 0, "role editor")?;
    let file: PathBuf = laptop.lab.dir().join("holdfast/contexts/prod");
    laptop.expect("", &format!("stat -c %a {}", file.display()), 0, "600")?;
    laptop.expect("", &holdfast("doctor || true"), 0, "context prod is remote")?;

    // Isolate the director that issued the token. The token lists that director first, so the CLI tries it before the
    // others.
    let first = cluster.live()[0].clone();
    net::filter(&first.netns, "input", "udp dport 7400 drop")?;
    net::filter(&first.netns, "output", "udp sport 7400 drop")?;
    eventually("the isolated director refuses privileged requests", TIMEOUT, || {
        let (status, body) = laptop.request(Some(admin), "GET", "/v1/tokens")?;
        ensure!(status == 503 && body.contains("no contact with a leader"), "{status} {body}");
        Ok(())
    })?;
    let (status, body) = laptop.request(Some(admin), "GET", "/v1/groups/site")?;
    ensure!(status == 200 && !body.contains(SECRET), "{status} {body}");
    laptop.expect("", &holdfast("context show"), 0, "no contact with a leader")?;
    let isolated =
        format!("echo $HOLDFAST_TOKEN | holdfast context add one --address {}", laptop.address);
    laptop.expect(
        editor,
        &format!("{isolated}; holdfast --context one config show"),
        5,
        "lacks its secrets",
    )?;
    eventually("another director makes the change", TIMEOUT, || {
        laptop.shell("", &holdfast("backend set site b1 --weight 10"))?.ok()
    })?;
    ["input", "output"].iter().try_for_each(|hook| net::filter(&first.netns, hook, ""))?;

    signal(first.daemon, "STOP")?;
    let result = laptop.expect("", &holdfast("backend set site b1 --weight 20"), 0, "revision");
    cluster.kill(&first.id)?;
    result?;
    eventually("the dead director is shown", TIMEOUT, || {
        laptop.expect("", &holdfast("context show"), 0, "Connection refused")
    })?;

    laptop.expect(
        admin,
        "holdfast cluster rotate-ca --force test",
        0,
        "all tokens of the admin API were removed",
    )?;
    eventually("the directors present the new CA", TIMEOUT, || {
        laptop.expect("", &holdfast("status"), 3, "the cluster's CA was replaced")
    })?;
    ensure!(cluster.holdfast("token list")?["tokens"] == serde_json::json!([]));
    Ok(())
}
