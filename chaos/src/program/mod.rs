//! The commands of `holdfast-chaos`.

mod demo;
mod matrix;
mod testbeds;
mod workload;

use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use crate::args::{Action, Arguments, LabAction, LabDirector, LabDown, LabUp};
use crate::interrupt::{Outcome, run_interruptible};
use crate::lab::{LabSpec, describe, down, leftovers};
use crate::{admin, doctor, files, html, lab, process, scenario};
use anyhow::{Context, Result, bail, ensure};
use clap::{CommandFactory, FromArgMatches};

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
    match process::block_on(Box::pin(dispatch(arguments.action))) {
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
            let flood =
                lab::flood::start(&load_plan(&lab)?, vec![(kind, to)], rate, seconds).await?;
            println!("{} packets were sent.", flood.wait()?.packets);
        }
        Action::Lab(LabAction::List) => list(),
        Action::Demo(demo) => return demo::run(demo).await,
        Action::Chaos(chaos) => return matrix::chaos(chaos).await,
        Action::Failover(failover) => return scenario::failover::compare(failover).await,
        Action::SingleFailures(args) => return scenario::failover::single::compare(args).await,
        Action::Summary { reports } => print!("{}", scenario::summary::summarize_files(&reports)?),
        Action::Html { report, output } => {
            let page = html::render_file(&report, output.as_deref())?;
            println!("Wrote the HTML report to {}.", page.display());
        }
        Action::Workload(workload) => return workload::run(workload).await,
        Action::StepFlood { run, step } => scenario::run::flood::send(&run, step).await?,
        Action::Process(process) => process.run().await?,
        Action::Solicit { addresses } => {
            println!("{}", serde_json::to_string(&lab::holders::solicit(&addresses)?)?);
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

async fn lab_up(up: LabUp) -> Result<ExitCode> {
    let plan = LabSpec { clocks: up.clocks, ..up.options.spec(!up.no_cluster)? }.plan()?;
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
        doctor::require().await?;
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
            files::save_logs(&plan.dir(), None, &plan.run);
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
    for (address, machines) in lab::holders::query(&plan, &addresses).await? {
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
