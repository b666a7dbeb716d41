//! Translates the configuration of keepalived, IPVS, haproxy or nginx into a cluster file.
//!
//! A reader parses its program's syntax into `statement`s and fills the shared `model`. `build` turns the model
//! into a valid cluster configuration, and `write` formats it. Each word of the input records whether a reader has
//! used it, and every unused word becomes one of the `notes`, so no setting is dropped silently.
//!
//! This crate does no I/O.
//!
//! # Terms
//!
//! - *Source program*: the load balancer whose configuration is imported.
//! - *Front*: an address on which the source program accepts clients. A *service* consists of fronts and becomes
//!   listeners. A *pool* consists of servers and becomes a group.
//! - *Harmless setting*: a setting that cannot decide which clients reach which servers. If any other setting is *lost*
//!   (not translated), the importer *closes* the listeners and rules that it affects: they refuse every client until an
//!   operator has reviewed them.
//! - *Review rule*: a rule that closes the rule after it by answering the same requests with status 403.
//! - *Cell*: one of the sets into which the hosts and paths of a configuration divide all requests.
//! - *Budget*: the limit on the work of one import, counted in *items*.
//! - *LIP* (local IP): an address that directors use as the source of their packets to backends.
#![forbid(unsafe_code)]

mod build;
mod certificates;
mod context;
mod haproxy;
mod ipvs;
mod keepalived;
mod model;
mod nginx;
mod notes;
#[doc(hidden)]
pub mod properties;
mod routing;
mod statement;
mod text;
mod values;
mod write;

#[cfg(test)]
mod tests;

use std::net::IpAddr;

use holdfast_common::text::printable;
use holdfast_config::check_cluster;
use holdfast_schema::config::NumberSet;
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;

use context::Context;
pub use context::{Files, MAX_BYTES, NO_MATCH};
pub use notes::{Class, Note, report};
pub use values::mark as parse_mark;

/// The programs whose configuration can be imported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)]
pub enum Program {
    Keepalived,
    Ipvs,
    Haproxy,
    Nginx,
}

impl Program {
    /// Every program.
    pub const ALL: [Program; 4] =
        [Program::Keepalived, Program::Ipvs, Program::Haproxy, Program::Nginx];

    /// The program's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Program::Keepalived => "keepalived",
            Program::Ipvs => "ipvs",
            Program::Haproxy => "haproxy",
            Program::Nginx => "nginx",
        }
    }

    /// Returns the program whose configuration a line resembles.
    fn of_line(line: &str) -> Option<Program> {
        let code = line.split('#').next().unwrap_or_default().trim();
        let mut words = code.split(|c: char| c.is_whitespace() || c == '{');
        let has_nginx_syntax = code.contains([';', '{']);
        Some(match words.next()? {
            "virtual_server" | "real_server" | "vrrp_instance" | "global_defs" => {
                Program::Keepalived
            }
            "-A" | "-a" | "--add-service" | "--add-server" => Program::Ipvs,
            "stream" | "upstream" | "events" | "http" | "proxy_pass" => Program::Nginx,
            "listen" | "server" | "include" if has_nginx_syntax => Program::Nginx,
            "include" => Program::Keepalived,
            "global" | "defaults" | "frontend" | "backend" | "listen" | "bind" => Program::Haproxy,
            _ if code.split_whitespace().take(2).any(ipvs::is_command) => Program::Ipvs,
            _ => return None,
        })
    }

    /// Guesses which program a configuration is for, by counting the lines that resemble each program's syntax.
    fn detect(text: &str) -> Option<Program> {
        let mut votes = [0usize; Program::ALL.len()];
        text.lines().filter_map(Program::of_line).for_each(|program| votes[program as usize] += 1);
        let count = |program: &Program| votes[*program as usize];
        Program::ALL.into_iter().max_by_key(count).filter(|program| count(program) > 0)
    }
}

/// A firewall mark, and the VIP and ports of the traffic that receives it.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Mark {
    pub mark: u32,
    pub vip: IpAddr,
    pub ports: NumberSet,
}

/// The facts that the imported file does not contain.
#[derive(Default, Debug)]
pub struct Options {
    /// The file's format. `None` means that the format is detected.
    pub from: Option<Program>,
    /// The LIP pool.
    pub lip_pool: Vec<Prefix>,
    /// The VIPs of services that listen on every address of their machine.
    pub vips: Vec<IpAddr>,
    /// The address that replaces the loopback addresses of servers.
    pub loopback: Option<IpAddr>,
    /// The VIP and ports for each firewall mark that the imported file uses.
    pub marks: Vec<Mark>,
    /// The ports that keepalived's machines serve on a floating address without a virtual server.
    pub ports: Vec<(Protocol, NumberSet)>,
    /// The addresses of those machines, beginning with the master's.
    pub machines: Vec<IpAddr>,
    /// The contents of `/etc/services`, for ports that are given by name.
    pub services: String,
}

/// The reason why no cluster file was written.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs)]
pub struct Error {
    pub message: String,
    pub hint: &'static str,
}

/// The hint of an error that no input should cause.
const BUG_HINT: &str = "this is a bug in `holdfast import`; please report it with the file";

/// A valid cluster file, and the program from whose configuration it was translated.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct Imported {
    pub program: Program,
    pub text: String,
    /// A line for each site, which says whether it serves.
    pub sites: Vec<String>,
}

/// Translates the file `name` with contents `bytes`. The notes are returned even if the import fails, because they may
/// explain the error.
pub fn import(
    name: &str,
    bytes: &[u8],
    options: &Options,
    files: &dyn Files,
) -> (Result<Imported, Error>, Vec<Note>) {
    let mut context = Context::new(options, files);
    let result = translate(&mut context, name, bytes);
    (result, context.into_notes())
}

fn translate(context: &mut Context<'_>, name: &str, bytes: &[u8]) -> Result<Imported, Error> {
    let source = context.add_file(name, bytes)?;
    let error =
        |message: &str, hint| Error { message: format!("{}: {message}", printable(name)), hint };
    let program = context.options.from.or_else(|| Program::detect(&source.text)).ok_or_else(|| {
        error(
            "the file is not recognised as a configuration of keepalived, IPVS, haproxy or nginx",
            "name its format with `--from`; for IPVS, import the output of `ipvsadm-save -n`",
        )
    })?;
    if program != Program::Keepalived
        && !(context.options.ports.is_empty() && context.options.machines.is_empty())
    {
        let message = format!("the file is a configuration of {}", program.name());
        return Err(error(
            &message,
            "`--ports`, `--udp-ports` and `--machine` apply only to keepalived",
        ));
    }
    let (statements, keywords) = match program {
        Program::Keepalived => (keepalived::parse(context, &source)?, keepalived::KEYWORDS),
        Program::Ipvs => (ipvs::parse(context, &source)?, ""),
        Program::Haproxy => (haproxy::parse(context, &source)?, haproxy::KEYWORDS),
        Program::Nginx => (nginx::parse(context, &source)?, nginx::KEYWORDS),
    };
    let model = match program {
        Program::Keepalived => keepalived::read(context, &statements),
        Program::Ipvs => ipvs::read(context, &statements),
        Program::Haproxy => haproxy::read(context, &statements),
        Program::Nginx => nginx::read(context, &statements),
    }?;
    context.report_unused(&statements, keywords);
    let is_lan = model.lan.is_some();
    let built = build::build(context, model)?;
    if built.spec.listeners.is_empty() {
        let hint = if is_lan {
            "name the ports that the machines serve on the floating address, as in `--ports 80,443`"
        } else {
            "see the notes; if the format is wrong, name it with `--from`"
        };
        return Err(error(
            &format!("the file has no {} service that can become a listener", program.name()),
            hint,
        ));
    }
    let text = write::cluster_file(program, &built);
    if text.len() > MAX_BYTES {
        return Err(error("the cluster file would be larger than 8 MiB", context::SPLIT_HINT));
    }
    match check_cluster(&text, "result") {
        Ok(checked) if checked.spec == built.spec => {
            Ok(Imported { program, text, sites: built.verdicts })
        }
        Ok(_) => Err(error("the result does not have the intended settings", BUG_HINT)),
        Err(errors) => {
            let first = errors.0.first().map(|e| printable(&e.message)).unwrap_or_default();
            Err(error(&format!("the result is invalid: {first}"), BUG_HINT))
        }
    }
}
