//! Runs the recipes of docs/how-to/recipes.md on a LAN, with real servers and clients, and cuts the power of the serving
//! backend. A second client uses nginx's stream module, as a baseline. Each test prints both times until service resumes.
//!
//! A recipe's shell script defines the functions below. They run in `$SHARED`, with an empty `/run` and no name server.
//! `$NAME` and `$ADDRESS` identify a server. A client has the number `$N`, and its server is `$TO`.
//! nginx has the address `$BASELINE`.
//!
//! | function | job |
//! |---|---|
//! | `server` | runs on each backend |
//! | `client` | optional; runs for as long as the client exists |
//! | `request` | prints the name of the server that answers. Every call must depend on the same server. |
//! | `verify` | optional; checks the page's other claims |
//!
//! The next table gives the time from a server's power loss until its real client is served, in one run on two cores.
//! Holdfast has the default timing of checks. nginx gives up on a server after three failures of one second each, and
//! cannot notice a silent one.
//!
//! | balancer | syslog | DNS | RADIUS | WireGuard | mail | NFS |
//! |---|---|---|---|---|---|---|
//! | Holdfast | 11.5 s | 9.6 s | 9.5 s | 16.0 s | 1.3 s | 9.3 s |
//! | nginx | over 30 s | 7.2 s | 7.1 s | over 30 s | 1.3 s | 2.3 s |

use std::net::IpAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use holdfast_tests::manual::{Page, repository};
use holdfast_tests::prelude::*;

/// The longest outage. The default checks need 9 s, and WireGuard's client needs up to 20 s.
const LIMIT: Duration = Duration::from_secs(30);

struct Recipe {
    /// The name of the recipe's first listener and of its script.
    name: &'static str,
    port: u16,
    /// The end of nginx's `listen` directive, and further directives.
    nginx: &'static str,
    /// Whether the servers route their replies through the directors.
    routes_replies: bool,
}

macro_rules! recipes {
    ($($name:ident: $port:literal, $nginx:literal, $routes_replies:literal;)*) => {
        const NAMES: &[&str] = &[$(stringify!($name)),*];

        $(
            #[test]
            #[ignore = "make test-all: needs a real server, and waits for its failover"]
            fn $name() -> Result<()> {
                let name = stringify!($name);
                survive_power_loss(&Recipe { name, port: $port, nginx: $nginx, routes_replies: $routes_replies })
            }
        )*
    };
}

recipes! {
    syslog: 514, "udp; proxy_responses 0", false;
    dns: 53, "udp; proxy_responses 1; proxy_timeout 1s", false;
    radius: 1812, "udp; proxy_responses 1; proxy_timeout 1s", false;
    wireguard: 51820, "udp", false;
    mail: 25, "; proxy_protocol on", false;
    nfs: 2049, "", true;
}

/// The page's code blocks in one language.
fn blocks(language: &str) -> Result<Vec<String>> {
    let blocks = Page::read(&repository().join("docs/how-to/recipes.md"))?.blocks.into_iter();
    Ok(blocks.filter(|block| block.language == language).map(|block| block.text).collect())
}

#[test]
fn configurations_on_the_page_are_valid() -> Result<()> {
    let configurations = blocks("toml")?;
    let mut names = Vec::new();
    for text in &configurations {
        let file = format!("kind = 'cluster'\nlip-pool = ['192.0.2.104/29']\n{text}");
        names.push(holdfast_config::parse_cluster(&file, "recipes.md")?.listeners[0].name.clone());
    }
    ensure!(names == NAMES, "the page has the recipes {names:?}");
    let request = stdout_of(Command::new("sh").args(["-ec", &blocks("sh")?.concat()]))?;
    ensure_contains(configurations.concat(), &[&format!("send-hex = \"{}\"", request.trim())])
}

impl Recipe {
    /// The page's configuration, with the lab's addresses. The lab's remote client lies in the page's subnet.
    fn configuration(&self, lab: &Lab) -> Result<String> {
        let name = format!("name = \"{}\"", self.name);
        let text = blocks("toml")?.into_iter().find(|text| text.contains(&name));
        Ok(text
            .context("the page lacks the recipe")?
            .replace("192.0.2.100", &lab.spare_vips[0].to_string())
            .replace("192.0.2.21", &lab.backends[0].addr.to_string())
            .replace("192.0.2.22", &lab.backends[1].addr.to_string()))
    }

    /// Builds a command that runs a function of the script. All its processes end with it.
    fn command(&self, lab: &Lab, netns: &str, function: &str) -> Command {
        let script = repository().join(format!("tests/e2e/recipes/{}.sh", self.name));
        let line = format!(
            "mount --bind /dev/null /etc/resolv.conf; mount -t tmpfs -o mode=755 none /run
             client() {{ :; }}; verify() {{ :; }}; . \"$0\"; {function}"
        );
        let mut command = command_in(netns, "unshare");
        command.args(["--pid", "--kill-child", "--mount-proc", "sh", "-ec", &line]).arg(script);
        command.current_dir(lab.dir()).env("SHARED", lab.dir());
        command
    }

    fn start_server(&self, lab: &Lab, index: usize, baseline: IpAddr) -> Result<Background> {
        let backend = &lab.backends[index];
        if self.routes_replies {
            let lip = lab.directors[0].cluster()?.nodes[0].lips[0].clone();
            let mut script = format!("ip route add default via {lip} table 100\n");
            for direct in lab.directors.iter().map(|director| director.addr).chain([baseline]) {
                script += &format!("ip rule add priority 100 to {direct} lookup main\n");
            }
            let service = format!("from {} ipproto tcp sport {}", backend.addr, self.port);
            run_in(
                &backend.netns,
                &format!("{script}ip rule add priority 101 {service} lookup 100"),
            )?;
        }
        let mut command = self.command(lab, &backend.netns, "server");
        command.env("NAME", &backend.name).env("ADDRESS", backend.addr.to_string());
        Background::start(command.env("BASELINE", baseline.to_string()))
    }

    /// Starts nginx on the LAN's client, with the backend `first` in use. nginx has no active checks, so it gets the
    /// defaults of Holdfast's checks for the clients' traffic: three failures, each after a second.
    fn start_nginx(&self, lab: &Lab, first: usize) -> Result<Background> {
        let text = format!(
            "load_module /usr/lib/nginx/modules/ngx_stream_module.so;
             daemon off; master_process off; pid {}/nginx.pid; error_log stderr; events {{}}
             stream {{
                 upstream servers {{ server {} max_fails=3; server {} backup; }}
                 server {{ listen {} {}; proxy_pass servers; proxy_connect_timeout 1s; }}
             }}",
            lab.dir().display(),
            lab.server(first, self.port),
            lab.server(1 - first, self.port),
            self.port,
            self.nginx,
        );
        start_in(lab.client(), &format!("nginx -e stderr -c {}", lab.write("nginx.conf", text)?))
    }
}

/// A real client behind the gateway.
struct Client<'a> {
    recipe: &'a Recipe,
    lab: &'a Lab,
    number: u8,
    to: IpAddr,
}

impl Client<'_> {
    fn command(&self, function: &str) -> Command {
        let mut command = self.recipe.command(self.lab, &self.lab.clients[1].netns, function);
        command.env("N", self.number.to_string()).env("TO", self.to.to_string());
        command
    }

    /// Waits until a request succeeds, and returns the index of the backend that has answered.
    fn wait_for_service(&self, limit: Duration) -> Result<usize> {
        eventually(&format!("{} serves the client", self.to), limit, || {
            let answer = stdout_of(&mut self.command("request"))?;
            let index = self.lab.backends.iter().position(|backend| answer.contains(&backend.name));
            index.with_context(|| format!("no server is named in {answer:?}"))
        })
    }

    /// The seconds from the power loss until the client is served.
    fn outage(&self, since: Instant) -> Result<String> {
        self.wait_for_service(LIMIT).map(|_| format!("{:.1} s", since.elapsed().as_secs_f64()))
    }
}

fn survive_power_loss(recipe: &Recipe) -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &["--lan"])?;
    let cluster = Cluster::of(&lab);
    let client = Client { recipe, lab: &lab, number: 1, to: lab.spare_vips[0] };
    let baseline = Client { number: 2, to: lab.client_address(0)?, ..client };
    let _servers = concurrently(0..2, |index| recipe.start_server(&lab, index, baseline.to))?;
    cluster.extend_configuration(&recipe.configuration(&lab)?)?;
    cluster.wait_until_applied(&[])?;
    lab.settle()?;
    let _client = Background::start(&mut client.command("client"))?;
    let serving = client.wait_for_service(TIMEOUT)?;
    stdout_of(&mut client.command("verify"))?;
    let _nginx = recipe.start_nginx(&lab, serving)?;
    let _baseline = Background::start(&mut baseline.command("client"))?;
    ensure!(baseline.wait_for_service(TIMEOUT)? == serving, "nginx uses its backup server");

    let switch = lab.switch.as_ref().context("the lab has no switch")?;
    run_in(switch, &format!("ip link set {} nomaster", lab.backends[serving].name))?;
    let since = Instant::now();
    let (outage, of_baseline) = std::thread::scope(|scope| {
        let of_baseline = scope.spawn(|| baseline.outage(since));
        (client.outage(since), of_baseline.join().expect("the thread panicked"))
    });
    let shown = |outage: &Result<String>| {
        outage.as_ref().map_or_else(|_| format!("over {} s", LIMIT.as_secs()), String::clone)
    };
    println!(
        "\n| {} | Holdfast: {} | nginx: {} |",
        recipe.name,
        shown(&outage),
        shown(&of_baseline)
    );
    outage?;
    stdout_of(&mut client.command("verify"))?;
    lab.down()
}
