//! Asks the user for the settings that cannot be detected.

use std::io::Write;

use super::args::SetupArgs;
use super::settings::Missing;
use crate::failure::Failure;
use crate::machine::{Facts, bird, interface_name, token, unicast_address};

fn cancelled() -> Failure {
    Failure::cancelled("cancelled, nothing was changed")
}

/// Repeats a question until `parse` accepts the answer. An empty answer selects `default`.
fn ask<T>(
    question: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Failure> {
    let shown = if default.is_empty() { String::new() } else { format!(" [{default}]") };
    loop {
        // Ignore write errors, because there is nowhere to report them if standard error is closed.
        let _ = write!(std::io::stderr().lock(), "{question}{shown} ");
        let mut line = String::new();
        if !matches!(std::io::stdin().read_line(&mut line), Ok(1..)) {
            return Err(cancelled());
        }
        match parse(Some(line.trim()).filter(|answer| !answer.is_empty()).unwrap_or(default)) {
            Ok(value) => return Ok(value),
            Err(cause) => drop(writeln!(std::io::stderr().lock(), "  {cause}")),
        }
    }
}

/// Asks for confirmation, and fails unless the user confirms.
pub fn confirm(question: &str) -> Result<(), Failure> {
    let is_yes = |answer: &str| Ok(matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes"));
    ask(&format!("{question} [y/N]"), "", is_yes)?.then_some(()).ok_or_else(cancelled)
}

/// Asks whether the machine joins a cluster. Returns the token if it does.
pub fn join_token() -> Result<Option<String>, Failure> {
    ask("Join token of an existing cluster, or nothing to create a new cluster:", "", |answer| {
        match answer {
            "" => Ok(None),
            _ => token::parse(answer)
                .map(|token| Some(token.encode()))
                .map_err(|e| e.message().to_owned()),
        }
    })
}

/// Asks for a missing setting and adds it to `args`.
pub fn complete(missing: Missing, args: &mut SetupArgs, facts: &Facts) -> Result<(), Failure> {
    match missing {
        Missing::Invalid(failure) => return Err(failure),
        Missing::Mode => {
            let question =
                "Mode: `lan` (answer ARP on a plain LAN) or `bgp` (announce routes to a router)?";
            args.lan = ask(question, "lan", |answer| match answer.to_ascii_lowercase().as_str() {
                "lan" => Ok(true),
                "bgp" => Ok(false),
                _ => Err("type lan or bgp".to_owned()),
            })?;
            if !args.lan {
                return complete(Missing::Router, args, facts);
            }
        }
        Missing::Router => {
            let detected = facts.candidates(&[], &[]).first().map(|link| link.name.clone());
            let gateways = facts.gateways(&args.interface.clone().or(detected).unwrap_or_default());
            let mut usable =
                gateways.iter().map(ToString::to_string).filter(|ip| unicast_address(ip).is_ok());
            args.routers =
                ask("Addresses of the routers:", &usable.next().unwrap_or_default(), |answer| {
                    let words = answer.split([' ', ',']).filter(|word| !word.is_empty());
                    let routers = words.map(unicast_address).collect::<Result<Vec<_>, _>>()?;
                    if routers.is_empty() {
                        Err("type at least one address".to_owned())
                    } else {
                        Ok(routers)
                    }
                })?;
        }
        Missing::RouterAs => {
            args.router_as = Some(ask("AS number of the routers:", "", bird::as_number)?)
        }
        Missing::LocalAs => {
            args.local_as = Some(ask("AS number of the directors:", "65100", bird::as_number)?)
        }
        Missing::Interface(candidates) => {
            let existing = |answer: &str| {
                let name = interface_name(answer)?;
                facts.link(&name).map(|_| name.clone()).ok_or(format!("{name} does not exist"))
            };
            args.interface =
                Some(ask(&format!("Interface for the traffic, of {candidates}:"), "", existing)?);
        }
    }
    Ok(())
}
