//! Implements `holdfast setup`, which turns a machine into a director.
//!
//! [`host`] reads the machine's state. [`settings`] and [`plan`] decide what to change, and [`files`] generates the
//! files' contents. [`execute`] makes the changes. Every run plans from the current state, so a second run changes
//! nothing, and a run after a failure does only what remains.

mod args;
mod bird_file;
pub mod container;
mod dialogue;
mod execute;
mod files;
mod host;
mod peer_list;
mod plan;
mod settings;
mod show;
#[cfg(test)]
mod tests;

use std::io::IsTerminal;
use std::time::{Duration, Instant, SystemTime};

pub use args::SetupArgs;
use execute::Executor;
use holdfast_common::text::printable;
use holdfast_schema::join_token::{ANY_NAME, TokenFields};
use host::{Host, Root};
use plan::Plan;
use serde_json::{Value, json};
use settings::Settings;

use crate::client::Client;
use crate::doctor::{self, Check, Report, Severity, Subject};
use crate::failure::Failure;
use crate::machine::{Facts, NODE_FILE, list, probe, read, token};
use crate::operations::{edit, site};
use crate::output::Context;
use crate::output::Output;

pub async fn run(context: &Context, mut args: SetupArgs) -> Result<(), Failure> {
    let output = context.output;
    let is_interactive = !args.yes && std::io::stdin().is_terminal();
    let given_token = args.join.as_deref().map(token::from_argument).transpose()?;
    if args.root.is_none() && !nix::unistd::geteuid().is_root() {
        return Err(Failure::not_allowed(
            "setup reads and changes the system's files",
            "run it as root",
        ));
    }
    let root = Root(args.root.clone().unwrap_or_else(|| "/".into()));
    let facts = read::facts().await?;
    let socket = context
        .client
        .socket()
        .unwrap_or(std::path::Path::new(holdfast_config::DEFAULT_ADMIN_SOCKET));
    let mut host = Host::read(&args, &root, socket).await?;
    if let Some(unfinished) = &host.journal {
        args.proxy |= unfinished.proxy && host.has_proxy;
        args.name_from_host |=
            unfinished.name_from_host && args.name.is_none() && args.join.is_none();
    }
    if let Some(text) = host.file(NODE_FILE).filter(|_| !args.has_mode()) {
        holdfast_config::parse_node(text, NODE_FILE).map_err(|errors| Failure::config(&errors))?;
    }
    if args.invite.is_some() && !host.is_member && !args.has_mode() {
        let hint = "run `holdfast setup --invite` on a director of the cluster";
        return Err(Failure::precondition("this machine belongs to no cluster", hint));
    }
    peer_list::complete(&mut args, &root, &facts, &host)?;
    let may_create = !host.is_member && !args.new_cluster && !peer_list::applies(&args, &host);
    let token = match given_token {
        None if may_create => find_token(&mut args, &host, is_interactive)?,
        given => given,
    };
    let settings = loop {
        match Settings::derive(&args, token.as_ref(), &facts, &host) {
            Ok(settings) => break settings,
            Err(missing) if is_interactive => dialogue::complete(missing, &mut args, &facts)?,
            Err(missing) => return Err(missing.into_failure()),
        }
    };
    if may_create && token.is_none() && args.root.is_none() {
        // Ignore errors. The probe fails only if CAP_NET_RAW is missing, and the daemon reports that problem itself.
        host.lan_director = probe::lan_director(&settings.link).unwrap_or_default();
    }
    let plan = plan::plan(&args, token.as_ref(), &settings, &host)?;
    let checks = check_machine(&args, token.as_ref(), &settings, &facts, &host).await;
    let mut result = json!({
        "director": settings.name,
        "interface": settings.link.name,
        "peer_address": settings.peer_address,
        "dry_run": args.dry_run,
        "findings": checks.findings,
        "changes": show::plan_json(&plan),
    });
    let mut preview = vec![show::settings(&settings, &facts) + "\n", checks.text()];
    preview.extend((!plan.steps.is_empty()).then(|| show::plan(&plan, &host, args.dry_run)));
    let firewall = show::firewall_commands(&settings, &facts);
    if !firewall.is_empty() && !plan.steps.is_empty() {
        preview.push(format!(
            "This machine has a firewall. Open the ports with:\n  {}\n",
            firewall.join("\n  ")
        ));
        result["firewall_commands"] = firewall.into();
    }
    preview.retain(|part| !part.is_empty());
    match output.is_json() {
        // Standard output is reserved for JSON, but the user must see the changes before confirming them.
        true if is_interactive => output.note(&preview.join("\n")),
        true => {}
        false => output.text(&preview.join("\n"))?,
    }
    let first_problem = checks.faults().find(|finding| finding.severity == Severity::Problem);
    if let Some(problem) = first_problem.filter(|_| !args.writes_only()) {
        return Err(Failure::precondition(
            format!("{}; nothing was changed", problem.message),
            &problem.remedy,
        ));
    }
    if args.dry_run {
        return output.change(false, result, || "\nnothing was changed".to_owned());
    }
    obtain_consent(&args, &plan, is_interactive)?;
    let executor = Executor {
        root,
        client: Client::new(host.admin_socket.clone()),
        deadline: Instant::now() + Duration::from_millis(args.timeout.into()),
        has_systemd: host.has_systemd,
        was_member: host.is_member,
        started_s: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
    };
    let conclusion =
        carry_out(output, &executor, &args, &settings, &plan, &host, &mut result).await?;
    let changed = !plan.steps.is_empty() || result["next_command"].is_string();
    output.change(changed, result, || format!("\n{conclusion}"))
}

/// Returns the stored token of an unfinished join. If there is none, an interactive run prompts for a token, unless the
/// options select LAN mode or name a router.
fn find_token(
    args: &mut SetupArgs,
    host: &Host,
    is_interactive: bool,
) -> Result<Option<TokenFields>, Failure> {
    if let Some(stored) = host.file(files::ENVIRONMENT).and_then(files::stored_token) {
        return token::parse(stored)
            .map(Some)
            .map_err(|failure| failure.with_context(files::ENVIRONMENT));
    }
    if is_interactive && host.journal.is_none() && !args.has_mode() {
        args.join = dialogue::join_token()?;
    }
    args.join.as_deref().map(token::parse).transpose()
}

/// Returns the faults that `holdfast doctor` finds on a machine that is not a member yet.
async fn check_machine(
    args: &SetupArgs,
    token: Option<&TokenFields>,
    settings: &Settings,
    facts: &Facts,
    host: &Host,
) -> Report {
    if host.is_member || args.root.is_some() {
        return Report::default();
    }
    let subject = Subject {
        interfaces: settings.interfaces().map(str::to_owned).collect(),
        awaits_routes: settings.learns_routes(),
        mode: Some(settings.mode()),
        peer_address: Some(settings.peer_address),
        daemon_runs: host.daemon_runs,
        peers: token
            .filter(|_| !settings.learns_routes())
            .map(doctor::token_peers)
            .unwrap_or_default(),
        ..Subject::default()
    };
    let mut report = doctor::examine_machine(facts, &subject).await;
    if host.journal.is_none()
        && host.daemon_runs
        && host.has_systemd
        && !host.active.contains("holdfastd")
    {
        report.problem(Check::Daemon, "holdfastd was started outside systemd", "stop that process");
    }
    Report { findings: report.faults().cloned().collect() }
}

fn obtain_consent(args: &SetupArgs, plan: &Plan, is_interactive: bool) -> Result<(), Failure> {
    let edited = printable(&list(plan.edited_files().map(|path| path.display())));
    if !edited.is_empty() && !args.overwrite {
        if !is_interactive {
            return Err(Failure::precondition(
                format!(
                    "setup would replace {edited}, which it did not write or which was edited; nothing was changed"
                ),
                "pass --overwrite to replace it and keep a backup, or make it agree with the output of --dry-run",
            ));
        }
        dialogue::confirm(&format!("Replace {edited}?"))?;
    }
    match (plan.steps.is_empty() || args.yes, is_interactive) {
        (true, _) => Ok(()),
        (false, true) => dialogue::confirm("Make these changes?"),
        (false, false) => Err(Failure::usage(
            "there is no terminal for the confirmation; nothing was changed",
            "pass --yes",
        )),
    }
}

/// Makes the changes and waits for the director. Adds the outcome to `result`, and returns it as text.
async fn carry_out(
    output: Output,
    executor: &Executor,
    args: &SetupArgs,
    settings: &Settings,
    plan: &Plan,
    host: &Host,
    result: &mut Value,
) -> Result<String, Failure> {
    if !plan.steps.is_empty() {
        let progress = |line: &str| {
            if !output.is_json() {
                output.note(&printable(line));
            }
        };
        progress("");
        executor.apply(plan, progress).await?;
    }
    let is_unchanged = plan.steps.is_empty();
    let is_listed = peer_list::applies(args, host);
    if !plan.daemon_runs {
        let next = match args.writes_only() {
            true if is_unchanged => "nothing to change".to_owned(),
            true if args.root.is_some() => "the files were written".to_owned(),
            true => "the files were written; `holdfast setup` without --no-start does the rest"
                .to_owned(),
            false => show::manual_start(settings, plan, host, is_listed),
        };
        result["message"] = next.as_str().into();
        return Ok(next);
    }
    if is_listed {
        // Do not wait for the cluster, which needs the other machines.
        executor.finish()?;
        let state = if is_unchanged {
            "nothing to change"
        } else {
            "the director follows its list of peers"
        };
        let next = format!(
            "{state}; `holdfast status --check --wait` waits until the members match the list"
        );
        result["message"] = next.as_str().into();
        return Ok(next);
    }
    if is_unchanged && host.journal.is_none() && args.invite.is_none() {
        // Do not issue a token, because it would invalidate the token that an earlier run printed.
        return Ok("nothing to change; `holdfast doctor` checks this director, and `holdfast setup --invite` adds \
                   another"
            .to_owned());
    }
    let status = executor.wait_for_director(settings.learns_routes()).await?;
    executor.finish()?;
    let mut added = None;
    let nodes = status.cluster.iter().flat_map(|cluster| &cluster.nodes);
    let taken: Vec<String> = nodes.map(|node| node.name.clone()).collect();
    let spec = edit::current(&executor.client).await?.value.spec;
    if args.invite.is_some()
        || plan.journal.goal.is_some() && site::pool_suffices(&spec, taken.len() + 1)
    {
        let name = (args.invite.clone().flatten())
            .or(args.name_from_host.then(|| ANY_NAME.to_owned()))
            .unwrap_or_else(|| settings::next_name(&settings.name, &taken));
        let context = format!(
            "{} is set up, but no token was issued for {}",
            settings.name,
            show::invited(&name)
        );
        added = Some(
            executor
                .token("/v1/nodes", name)
                .await
                .map_err(|failure| failure.with_context(&context))?,
        );
    }
    result["cluster"] = status.cluster.as_ref().map(|cluster| cluster.id.as_str()).into();
    result["ready"] = status.not_ready.is_empty().into();
    // The shell's own `echo` creates no process whose arguments would show the token.
    let piped = |added: &holdfast_admin::NodeAdded| {
        format!("echo {} | {}", added.token, show::join_command(settings, added))
    };
    result["next_command"] = added.as_ref().map(piped).into();
    Ok(show::conclusion(settings, &status, added.as_ref()))
}
