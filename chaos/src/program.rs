//! The commands of `holdfast-chaos`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::args::{Action, Arguments, LabAction, LabDirector, LabDown, LabOptions, LabUp};
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::{LabSpec, describe, down, leftovers};
use crate::workload::flood::Flood;
use crate::workload::web::server::WebServices;
use crate::{admin, doctor, files, html, lab, router, scenario, workload};
use anyhow::{Context, Result, bail, ensure};
use clap::{CommandFactory, FromArgMatches};
use tokio::task::LocalSet;

/// The exit code of a run that could not start. It differs from the codes for failed and inconclusive runs.
pub const EXIT_SETUP_FAILED: u8 = 3;

/// Parses the command line and runs its command.
pub fn main(version: &'static str) -> ExitCode {
    let matches = Arguments::command().version(version).try_get_matches();
    let arguments = match matches.and_then(|matches| Arguments::from_arg_matches(&matches)) {
        Ok(arguments) => arguments,
        Err(error) => {
            error.print().ok();
            // The parser also returns `--help` as an error. Avoid the parser's usual exit code 2, which this program
            // reserves for reporting the result of a run.
            return ExitCode::from(if error.use_stderr() { EXIT_SETUP_FAILED } else { 0 });
        }
    };
    let failure = match arguments.action {
        Action::Demo(_) | Action::Chaos(_) | Action::Failover(_) | Action::SingleFailures(_) => {
            ExitCode::from(EXIT_SETUP_FAILED)
        }
        _ => ExitCode::FAILURE,
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start: {error}");
            return failure;
        }
    };
    match LocalSet::new().block_on(&runtime, dispatch(arguments.action)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            failure
        }
    }
}

async fn dispatch(action: Action) -> Result<ExitCode> {
    match action {
        Action::Doctor => return doctor().await,
        Action::Lab(LabAction::Up(up)) => return lab_up(up).await,
        Action::Lab(LabAction::Down(down)) => lab_down(down).await?,
        Action::Lab(LabAction::Shell { machine, lab, command }) => {
            match lab::shell::exec(&load_plan(&lab)?, &machine, &command)? {}
        }
        Action::Lab(LabAction::Console { lab }) => {
            println!("{}", lab::console::link(&load_plan(&lab)?)?)
        }
        Action::Lab(LabAction::Kill(args)) => kill_director(&args).await?,
        Action::Lab(LabAction::Start(args)) => start_director(&args).await?,
        Action::Lab(LabAction::Refresh { lab }) => refresh(&lab).await?,
        Action::Lab(LabAction::Holders { addresses, lab }) => holders(&lab, addresses).await?,
        Action::Lab(LabAction::Flood { kind, to, rate, seconds, lab }) => {
            let flood = Flood::start(&load_plan(&lab)?, vec![(kind, to)], rate, seconds).await?;
            println!("{} packets were sent.", flood.wait()?.packets);
        }
        Action::Lab(LabAction::List) => list(),
        Action::Demo(demo) => return scenario::demo(demo).await,
        Action::Chaos(chaos) => return scenario::matrix::chaos(chaos).await,
        Action::Failover(failover) => return scenario::failover::compare(failover).await,
        Action::SingleFailures(args) => return scenario::failover::single::compare(args).await,
        Action::Summary { reports } => print!("{}", scenario::summary::summarize_files(&reports)?),
        Action::Html { report, output } => {
            let page = html::render_file(&report, output.as_deref())?;
            println!("Wrote the HTML report to {}.", page.display());
        }
        Action::Workload(workload) => return scenario::workload_only(workload).await,
        Action::Client { base } => workload::client::main(base).await?,
        Action::Traffic { vip } => workload::background::run(vip).await,
        Action::Backend { name, addresses, web } => {
            use lab::backends::{
                DRIP_PORT, ECHO_PORT, GRPC_PORT, HTTP_PORT, PROXIED_PORT, UDP_PORT,
            };
            let ports = [ECHO_PORT, DRIP_PORT, UDP_PORT, PROXIED_PORT];
            let mut serving = tokio::task::JoinSet::new();
            for address in addresses {
                if web {
                    let services = WebServices::bind(address, [HTTP_PORT, GRPC_PORT]).await?;
                    let name = name.clone();
                    serving.spawn_local(async move { services.serve(&name).await });
                }
                let services = workload::server::Services::bind(address, ports).await?;
                let name = name.clone();
                serving.spawn_local(async move { services.serve(&name).await });
            }
            while let Some(ended) = serving.join_next().await {
                ended.context("a backend server failed")??;
            }
        }
        Action::Relay { directors, impairment } => lab::relay::main(directors, impairment).await?,
        Action::StepFlood { run, step } => scenario::run::flood::send(&run, step).await?,
        Action::Delay => lab::fabric::delay::main()?,
        Action::Probe => router::probes::send(std::io::stdin().lines())?,
        Action::Solicit { addresses } => {
            println!("{}", serde_json::to_string(&router::holders::solicit(&addresses)?)?);
        }
        Action::ForwardPort { inside } => lab::forward::forward_port(inside).await?,
        Action::Fetch { address, path } => print!("{}", admin::fetch(address, &path)?),
    }
    Ok(ExitCode::SUCCESS)
}

async fn doctor() -> Result<ExitCode> {
    let mounted = down::netns_is_mounted();
    let outcome = run_interruptible(async { Ok(doctor::check_requirements().await) }).await?;
    doctor::clean_up(mounted).await;
    let findings = match outcome {
        Outcome::Done(findings) => findings?,
        Outcome::Interrupted(code) => return Ok(ExitCode::from(code)),
    };
    for finding in &findings {
        println!("{}", finding.0);
    }
    if findings.is_empty() {
        println!("This machine can run the lab.");
        return Ok(ExitCode::SUCCESS);
    }
    Ok(ExitCode::FAILURE)
}

/// Checks that this host can run a lab, and fails with a list of all unmet requirements if it cannot. Also reports labs
/// that were left behind. The check creates namespaces, which the caller must remove with [`doctor::clean_up`] even if
/// the check is interrupted.
pub(crate) async fn check_requirements() -> Result<()> {
    let findings = doctor::check_requirements().await;
    if !findings.is_empty() {
        let list: Vec<&str> = findings.iter().map(|f| f.0.as_str()).collect();
        bail!("this machine cannot run the lab yet.\n{}", list.join("\n"));
    }
    let stale = down::stale_runs();
    if !stale.is_empty() {
        eprintln!(
            "note: killed runs left these labs behind: {}. Remove them with `holdfast-chaos lab down --stale`.",
            stale.join(", ")
        );
    }
    Ok(())
}

pub(crate) fn lab_spec(options: &LabOptions, cluster: bool) -> Result<LabSpec> {
    let own_directory = || -> Result<PathBuf> {
        let exe = std::env::current_exe().context("cannot determine the path of this program")?;
        Ok(exe.parent().context("the path of this program has no directory")?.to_owned())
    };
    Ok(LabSpec {
        older_bin_dir: options.older_bin_dir.clone(),
        directors: options.directors,
        backends: options.backends,
        clients: options.clients,
        guard_timeout_ms: options.guard_timeout,
        sysctls: options.sysctls,
        hooks: options.hooks.unwrap_or_default(),
        no_fast_lane: options.no_fast_lane,
        families: options.families,
        modes: options.modes,
        proxies: options.proxies,
        topology: options.topology(),
        mtu: options.mtu,
        replicate_after: options.replicate_after.clone(),
        session_copies: options.session_copies.clone(),
        bin_dir: options.bin_dir.clone().map_or_else(own_directory, Ok)?,
        cluster,
        clocks: false,
        own_disk: None,
    })
}

async fn lab_up(up: LabUp) -> Result<ExitCode> {
    let plan = LabSpec { clocks: up.clocks, ..lab_spec(&up.options, !up.no_cluster)? }.plan()?;
    if up.lab.exists() {
        bail!(
            "{} exists: remove that lab first (`lab down`), or choose another file with --lab",
            up.lab.display()
        );
    }
    let owner =
        up.owner.map(|pid| Ok::<_, anyhow::Error>((pid, process_start_time(pid)?))).transpose()?;
    let (mut running_plan, file) = (plan.clone(), up.lab.clone());
    let work = async move {
        check_requirements().await?;
        let progress = |text: &str| println!("{text} ...");
        if up.no_cluster {
            lab::create_infrastructure(&running_plan, &progress).await?;
        } else if up.no_settle {
            lab::create_serving(&running_plan, &progress).await?;
        } else {
            lab::create(&running_plan, &progress).await?;
        }
        if up.prometheus {
            progress("Prometheus");
            let consoles = lab::prometheus::start(&running_plan).await?;
            println!("The consoles are at {consoles}");
        }
        if up.console {
            progress("traffic and the web console");
            lab::console::start(&running_plan).await?;
        }
        match owner {
            // Mark the lab as persistent, so that it is not considered stale after this process exits.
            None => running_plan.persistent = true,
            Some(owner) => {
                ensure!(
                    process_start_time(owner.0)? == owner.1,
                    "process {} has exited and its PID was reused",
                    owner.0
                );
                running_plan.owner = owner;
            }
        }
        running_plan.save()?;
        describe::write(&describe::describe(&running_plan).await?, &file)
    };
    let outcome = run_interruptible(work).await?;
    doctor::clean_up(!plan.made_netns_mount).await;
    let code = match outcome {
        Outcome::Done(Ok(())) => {
            println!("Lab {} is running. Its description is in {}.", plan.run, up.lab.display());
            print_next_commands(&plan, &up.lab, !up.no_cluster);
            return Ok(ExitCode::SUCCESS);
        }
        Outcome::Done(Err(error)) => {
            eprintln!("error: {error:#}");
            save_logs(&plan.dir(), None, &plan.run);
            1
        }
        Outcome::Interrupted(code) => code,
    };
    down::remove(&plan.run).await?;
    Ok(ExitCode::from(code))
}

/// Prints the environment for using a new lab, and some commands to try.
fn print_next_commands(plan: &lab::Plan, file: &Path, has_cluster: bool) {
    let quote = |path: &Path| scenario::reproduce::quoted(&path.display().to_string());
    let is_default = std::path::absolute(file).ok() == std::path::absolute("lab.json").ok();
    let option = if is_default { String::new() } else { format!(" --lab {}", quote(file)) };
    println!("\nTo use it, run as root:\n");
    println!("export PATH={}:\"$PATH\"", quote(&plan.bin_dir));
    println!("export {}={}", lab::shell::SOCKET_VARIABLE, quote(&lab::shell::default_socket(plan)));
    println!("\nThen try:\n");
    if has_cluster {
        println!("holdfast status");
    }
    println!("holdfast-chaos lab shell c1{option}    # opens a shell on the first client");
    println!("holdfast-chaos lab down{option}        # removes the lab");
    if let (Ok(link), Some(last)) = (lab::console::link(plan), plan.directors().last()) {
        let name = last.name();
        println!("\nOpen the web console with this link, which works once:\n\n{link}\n");
        println!("Drain a director there, or kill one and watch the others take over:\n");
        println!("holdfast-chaos lab kill {name}{option}");
        println!("holdfast-chaos lab start {name}{option}");
        println!("holdfast-chaos lab console{option}     # prints a new link");
    }
}

fn process_start_time(pid: u32) -> Result<u64> {
    lab::spawn::start_time(pid).with_context(|| format!("there is no process {pid} (--owner)"))
}

/// Copies a run's logs to `to`, or by default to a directory that version control ignores, and prints the destination.
pub(crate) fn save_logs(from: &Path, to: Option<&Path>, run: &str) {
    let Some(to) = to.map(Path::to_owned).or_else(|| Some(files::saved_logs_dir()?.join(run)))
    else {
        return;
    };
    if !from.exists() {
        return;
    }
    match files::copy_logs(from, &to) {
        Ok(()) => eprintln!("logs were saved in {}", to.display()),
        Err(error) => eprintln!("warning: logs could not be saved: {error:#}"),
    }
}

async fn lab_down(args: LabDown) -> Result<()> {
    if args.stale {
        return lab_down_stale().await;
    }
    if let Some(run) = args.run {
        down::remove(&run).await?;
        println!("Lab {run} was removed.");
        return Ok(());
    }
    if !args.lab.exists() {
        println!("{} does not exist, so there is nothing to remove.", args.lab.display());
        list();
        return Ok(());
    }
    let run = describe::read(&args.lab)?.run;
    down::remove(&run).await?;
    std::fs::remove_file(&args.lab).with_context(|| format!("removing {}", args.lab.display()))?;
    println!("Lab {run} was removed.");
    Ok(())
}

/// Removes the labs, namespaces and directories that exited processes left behind. If one removal fails, the others are
/// still attempted.
async fn lab_down_stale() -> Result<()> {
    let (runs, leftovers) = (down::stale_runs(), leftovers::find());
    if runs.is_empty() && leftovers.is_empty() {
        println!("There are no stale labs, namespaces or directories.");
    }
    let mut failed = None;
    for run in runs {
        match down::remove(&run).await {
            Ok(()) => println!("Lab {run} was removed."),
            Err(error) => failed = Some(error),
        }
    }
    for leftover in leftovers {
        match leftover.remove().await {
            Ok(()) => println!("{leftover} was removed."),
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Loads the plan of the running lab that `file` describes.
fn load_plan(file: &Path) -> Result<lab::Plan> {
    if !file.exists() {
        bail!(
            "{} does not exist: start a lab with `lab up`, or name its file with `--lab`",
            file.display()
        );
    }
    let run = describe::read(file)?.run;
    lab::Plan::load(&run).with_context(|| format!("lab {run} no longer exists"))
}

/// Returns the lab's plan, the director, and the PID of its daemon if that is running.
async fn find_director(args: &LabDirector) -> Result<(lab::Plan, lab::plan::Machine, Option<u32>)> {
    let plan = load_plan(&args.lab)?;
    let machine = plan.directors().find(|machine| machine.name() == args.director);
    let machine = machine.with_context(|| {
        let names: Vec<String> = plan.directors().map(|machine| machine.name()).collect();
        format!(
            "the lab has no director \"{}\"; its directors are {}",
            args.director,
            names.join(", ")
        )
    })?;
    let daemon = describe::pids(&plan, machine).await?.daemon;
    Ok((plan, machine, daemon))
}

async fn kill_director(args: &LabDirector) -> Result<()> {
    let (name, (_, _, daemon)) = (&args.director, find_director(args).await?);
    let pid = daemon.with_context(|| {
        format!("the daemon of {name} is not running; `lab start {name}` starts it")
    })?;
    lab::spawn::signal(pid, nix::sys::signal::Signal::SIGKILL)?;
    println!("The daemon of {name} was killed.");
    refresh(&args.lab).await
}

async fn start_director(args: &LabDirector) -> Result<()> {
    let (name, (plan, machine, daemon)) = (&args.director, find_director(args).await?);
    ensure!(daemon.is_none(), "the daemon of {name} is already running");
    lab::cluster::launch(&plan, machine, None).await?;
    println!("The daemon of {name} is running.");
    refresh(&args.lab).await
}

async fn refresh(file: &Path) -> Result<()> {
    let plan = load_plan(file)?;
    describe::write(&describe::describe(&plan).await?, file)
}

async fn holders(file: &Path, mut addresses: Vec<IpAddr>) -> Result<()> {
    let plan = load_plan(file)?;
    ensure!(
        plan.topology.is_lan(),
        "addresses have holders only in a lab that was started with --lan"
    );
    if addresses.is_empty() {
        addresses = lab::cluster::addresses(&plan).await?;
    }
    for (address, machines) in router::holders::query(&plan, &addresses).await? {
        let machines =
            if machines.is_empty() { "-".into() } else { Vec::from_iter(machines).join(" ") };
        println!("{address:<14} {machines}");
    }
    Ok(())
}

fn list() {
    let stale = down::stale_runs();
    for run in down::all_runs() {
        let state = if stale.contains(&run) { "left behind by a killed run" } else { "running" };
        println!("lab {run}: {state}; remove it with `holdfast-chaos lab down --run {run}`");
    }
}
