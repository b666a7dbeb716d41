//! Builds a *site*: freshly installed machines, on which tests run the commands that an operator would type. Unlike a
//! lab, a site has no configuration and runs nothing.
//!
//! A machine is a network namespace and a mount namespace with its own `/etc`, `/run`, `/var` and `/usr/local`. The
//! router has a bridge `lan` with 192.0.2.1/24 and 2001:db8::1/64.

use std::process::Command;
use std::time::Duration;

pub use holdfast_chaos::Sysctls;
use tempfile::TempDir;

use crate::prelude::*;

/// The time limit for one command.
const TIMEOUT: Duration = Duration::from_secs(180);

/// The search path on a machine.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A router, to which machines can be connected.
pub struct Site {
    /// The router.
    pub router: Machine,
    name: String,
    sysctls: Sysctls,
    dir: TempDir,
}

/// A machine. Dropping this value kills its processes and removes it.
pub struct Machine {
    name: String,
    /// The name of the network namespace.
    pub netns: String,
    /// The process that keeps the mount namespace.
    holder: Option<Background>,
}

fn ip(arguments: &str) -> Result<String> {
    run(Command::new("ip").args(arguments.split(' ')), TIMEOUT)?.ok()
}

impl Site {
    /// Creates a site whose hosts use the sysctl defaults of the given Linux distribution. `name` must be unique among
    /// the tests.
    pub fn new(name: &str, sysctls: Sysctls) -> Result<Site> {
        let dir = temp_dir()?;
        std::fs::write(dir.path().join("systemctl"), include_str!("systemctl.sh"))?;
        let router = Machine::boot(name, "router", Sysctls::Debian, &dir)?;
        router.ok("ip link add name lan mtu 1500 type bridge && ip link set lan up && \
                   ip address add 192.0.2.1/24 dev lan && ip address add 2001:db8::1/64 dev lan nodad")?;
        Ok(Site { router, name: name.to_owned(), sysctls, dir })
    }

    /// Adds a machine to the bridge. Its `eth1` has 192.0.2.`host` and 2001:db8::`host`, and can have four queues.
    pub fn on_lan(&self, name: &str, host: u8) -> Result<Machine> {
        let machine = self.connect(name, "192.0.2.", "2001:db8::", host)?;
        self.router.ok(&format!("ip link set to-{name} master lan"))?;
        Ok(machine)
    }

    /// Adds a machine on its own link of the router, with 10.0.`subnet`.2 and 2001:db8:`subnet`::2.
    pub fn behind_router(&self, name: &str, subnet: u8) -> Result<Machine> {
        let (v4, v6) = (format!("10.0.{subnet}."), format!("2001:db8:{subnet}::"));
        let machine = self.connect(name, &v4, &v6, 2)?;
        self.router.ok(&format!(
            "ip address add {v4}1/24 dev to-{name} && ip address add {v6}1/64 dev to-{name} nodad"
        ))?;
        Ok(machine)
    }

    /// Adds a machine without any link.
    pub fn machine(&self, name: &str) -> Result<Machine> {
        Machine::boot(&self.name, name, self.sysctls, &self.dir)
    }

    fn connect(&self, name: &str, v4: &str, v6: &str, host: u8) -> Result<Machine> {
        let machine = self.machine(name)?;
        machine.plug("eth1", &self.router, &format!("to-{name}"))?;
        machine.ok(&format!(
            "ip address add {v4}{host}/24 dev eth1 && ip address add {v6}{host}/64 dev eth1 nodad && \
             ip route add default via {v4}1 && ip -6 route add default via {v6}1"
        ))?;
        Ok(machine)
    }
}

impl Machine {
    fn boot(site: &str, name: &str, sysctls: Sysctls, dir: &TempDir) -> Result<Machine> {
        // `lab down --stale` removes namespaces of this form once the test process has gone.
        let netns = format!("hf-node-{site}-{name}-{}", std::process::id());
        ip(&format!("netns add {netns}"))?;
        let mut machine = Machine { name: name.to_owned(), netns, holder: None };
        let program = binary("holdfast");
        let mut command = command_in(&machine.netns, "unshare");
        command.args(["--mount", "--uts", "--propagation", "private"]);
        command.args(["bash", "-c", include_str!("boot.sh"), "boot"]);
        command
            .arg(program.parent().context("the binary's path has no parent")?)
            .arg(dir.path())
            .arg(name);
        let mut holder = Background::start(&mut command)?;
        holder.wait_for_line(TIMEOUT, |line| (line == "booted").then_some(()))?;
        machine.holder = Some(holder);
        let settings = sysctls.settings().join(" ") + " net.ipv6.conf.default.accept_dad=0";
        machine.ok(&format!("ip link set lo up && sysctl -qw {settings}"))?;
        Ok(machine)
    }

    /// Connects a new interface of this machine to a new interface of another, and brings up both.
    pub fn plug(&self, name: &str, other: &Machine, other_name: &str) -> Result<()> {
        let (here, there) = (&self.netns, &other.netns);
        ip(&format!(
            "-n {here} link add name {name} up type veth peer name {other_name} netns {there}"
        ))?;
        ip(&format!("-n {there} link set {other_name} up")).map(drop)
    }

    /// The command that runs a shell script on this machine.
    pub fn command(&self, script: &str) -> Command {
        let holder = self.holder.as_ref().expect("the machine has booted").pid().to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &holder, "--mount", "--uts", "--net", "bash", "-ec", script]);
        command.env_clear().env("PATH", PATH);
        command
    }

    /// Runs a shell script.
    pub fn run(&self, script: &str) -> Result<CommandOutput> {
        run(&mut self.command(script), TIMEOUT)
    }

    /// Runs a shell script that must succeed, and returns its output.
    pub fn ok(&self, script: &str) -> Result<String> {
        self.run(script)?.ok().with_context(|| format!("on {}", self.name))
    }

    /// Runs a command that must exit with `code`. Returns its stdout and stderr.
    pub fn expect(&self, code: i32, script: &str) -> Result<String> {
        let output = self.run(&format!("exec 2>&1; {script}"))?;
        output.expect(code, "").with_context(|| format!("on {}", self.name))?;
        Ok(output.stdout)
    }

    /// Writes a file.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        run(self.command("printf %s \"$1\" >\"$0\"").args([path, text]), TIMEOUT)?.ok().map(drop)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let pids = ip(&format!("netns pids {}", self.netns)).unwrap_or_default();
        run(Command::new("kill").arg("-KILL").args(pids.split_whitespace()), TIMEOUT).ok();
        ip(&format!("netns delete {}", self.netns)).ok();
    }
}
