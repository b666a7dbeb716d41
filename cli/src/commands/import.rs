//! Implements `holdfast import`, which reads another load balancer's configuration and prints a cluster file.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use holdfast_import::{self as import, Files, MAX_BYTES, Mark, Note, Options, Program};
use holdfast_schema::config::{NumberSet, limits};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use serde_json::{Value, json};

use super::Context;
use crate::failure::Failure;

/// The arguments of `holdfast import`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("floating").args(["ports", "udp_ports"]).multiple(true))]
pub struct ImportArgs {
    /// The file to translate; `-` reads standard input
    file: PathBuf,
    /// The file's format [default: detected]
    #[arg(long, value_name = "PROGRAM", value_parser = program())]
    from: Option<Program>,
    /// A prefix from which directors get their local IPs; repeat the option for each prefix
    #[arg(long, value_name = "PREFIX")]
    lip_pool: Vec<Prefix>,
    /// The VIP of services that listen on every address, such as `*:80`; repeat the option for IPv6
    #[arg(long, value_name = "ADDRESS")]
    vip: Vec<IpAddr>,
    /// The address of the servers that the file reaches on a loopback address
    #[arg(long, value_name = "ADDRESS")]
    loopback: Option<IpAddr>,
    /// The traffic that has a firewall mark, such as `1=203.0.113.10:80,443`; repeat the option for each VIP
    #[arg(long, value_name = "MARK=VIP:PORTS", value_parser = mark)]
    fwmark: Vec<Mark>,
    /// The TCP ports that keepalived's machines serve on a floating address, such as `80,443`; the lowest is checked
    #[arg(long, value_name = "PORTS", value_parser = ports)]
    ports: Option<NumberSet>,
    /// The UDP ports that keepalived's machines serve on a floating address
    #[arg(long, value_name = "PORTS", value_parser = ports)]
    udp_ports: Option<NumberSet>,
    /// The address of one of those machines; repeat the option, beginning with the master [default: the unicast peers]
    #[arg(long, value_name = "ADDRESS", requires = "floating")]
    machine: Vec<IpAddr>,
    /// Also list the settings that are not needed
    #[arg(long)]
    all_notes: bool,
}

fn ports(text: &str) -> Result<NumberSet, String> {
    NumberSet::parse(text, &limits::PORT).map_err(|e| format!("the list of ports {e}"))
}

fn program() -> impl TypedValueParser<Value = Program> {
    PossibleValuesParser::new(Program::ALL.map(Program::name)).try_map(|name| {
        Program::ALL.into_iter().find(|p| p.name() == name).ok_or("unknown program")
    })
}

fn mark(text: &str) -> Result<Mark, String> {
    let syntax = || {
        "write MARK=VIP:PORTS, for example 1=203.0.113.10:80,443 or 2=[2001:db8::1]:all".to_owned()
    };
    let (mark, rest) = text.split_once('=').ok_or_else(syntax)?;
    let (vip, list) = rest.rsplit_once(':').ok_or_else(syntax)?;
    Ok(Mark {
        mark: import::parse_mark(mark).ok_or_else(syntax)?,
        vip: vip.trim_matches(['[', ']']).parse().map_err(|_| syntax())?,
        ports: ports(list)?,
    })
}

pub fn run(context: &Context, args: ImportArgs) -> Result<(), Failure> {
    let ImportArgs {
        file,
        from,
        lip_pool,
        vip: vips,
        loopback,
        fwmark: marks,
        ports,
        udp_ports,
        machine: machines,
        all_notes,
    } = args;
    let ports = [(Protocol::Tcp, ports), (Protocol::Udp, udp_ports)];
    let ports =
        ports.into_iter().filter_map(|(protocol, ports)| Some((protocol, ports?))).collect();
    let (name, bytes) = match file.to_string_lossy().into_owned() {
        name if name == "-" => ("stdin".to_owned(), read_bounded(io::stdin())),
        name => (name, File::open(&file).and_then(read_bounded)),
    };
    let bytes = bytes
        .map_err(|e| Failure::error(format!("cannot read {}: {e}", name.escape_debug()), ""))?;
    let services = fs::read_to_string("/etc/services").unwrap_or_default();
    let options = Options { from, lip_pool, vips, loopback, marks, ports, machines, services };
    let (result, notes) = import::import(&name, &bytes, &options, &Disk);
    let output = context.output;
    let mut report = result.as_ref().map(|imported| imported.sites.clone()).unwrap_or_default();
    report.extend((!notes.is_empty()).then(|| import::report(&notes, all_notes)));
    if !output.is_json() && !report.is_empty() {
        output.note(&report.join("\n"));
    }
    let notes: Value = notes.iter().filter(|_| output.is_json()).map(note_json).collect();
    match result {
        Ok(imported) => {
            let json = json!({ "from": imported.program.name(), "file": imported.text, "sites": imported.sites, "notes": notes });
            output.result(&json, || imported.text)
        }
        Err(error) => Err(Failure::import(error.message, error.hint, notes)),
    }
}

fn note_json(Note { file, line, class, setting, reason, closes }: &Note) -> Value {
    json!({ "file": file, "line": line, "class": class.name(), "setting": setting, "reason": reason, "closes": closes })
}

/// Reads one byte more than the limit, so that the importer detects a file that is too large.
fn read_bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
}

/// The file system. A pattern may have `*` in its last part.
struct Disk;

impl Files for Disk {
    fn find(&self, pattern: &str, beside: &str) -> Result<Vec<String>, String> {
        let path = Path::new(beside).with_file_name(pattern);
        let name_pattern = path.file_name().unwrap_or_default().to_string_lossy();
        if !name_pattern.contains('*') {
            return Ok(vec![path.to_string_lossy().into_owned()]);
        }
        let folder =
            path.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
        let mut found = Vec::new();
        for entry in fs::read_dir(folder).map_err(|e| e.to_string())? {
            let name = entry.map_err(|e| e.to_string())?.file_name().to_string_lossy().into_owned();
            if !name.starts_with('.') && matches_pattern(&name, &name_pattern) {
                found.push(path.with_file_name(name).to_string_lossy().into_owned());
            }
        }
        found.sort();
        if found.is_empty() { Err(import::NO_MATCH.to_owned()) } else { Ok(found) }
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        // Opening a pipe or a device could block forever.
        if !fs::metadata(name).map_err(|e| e.to_string())?.is_file() {
            return Err("it is not a regular file".to_owned());
        }
        File::open(name).and_then(read_bounded).map_err(|e| e.to_string())
    }
}

/// Whether a name matches a pattern that has at least one `*`.
fn matches_pattern(name: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let (start, end) = (parts.next().unwrap_or_default(), parts.next_back().unwrap_or_default());
    let middle = name.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
    middle
        .and_then(|middle| parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}
