//! Tests that an imported configuration never admits traffic that the original configuration refuses.
//!
//! A grammar generates a file from a seed. The real program runs the file in one namespace of a lab, and the lab's
//! cluster runs the result of `holdfast import`. Both receive the same probes, and the servers record which probes
//! reach them. Holdfast may refuse more than the program, if the import has printed a note. Each program also has one
//! fixed file whose settings can all be translated. With that file, Holdfast and the program must agree on every probe.
//! [`messages`] compares the contents of requests and responses.
//!
//! By default the first few seeds run. Set `HOLDFAST_IMPORT_SEEDS=FIRST..END` to choose others.
//!
//! The requests use neither UDP, IPv6 nor terminated TLS. haproxy receives only the usual spelling of each host and
//! path, because it distinguishes spellings that Holdfast treats as equal.

mod dice;
mod gateways;
mod haproxy;
mod messages;
mod nginx;
mod probes;
mod servers;
mod site;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use dice::Dice;
use probes::{Endpoint, Probe, Reply};
use servers::Arrival;
use site::{Addresses, Imported, Site};

/// The number of probes per endpoint. `PROBES` applies if Holdfast accepts the endpoint's connections, and
/// `PROBES_IF_DROPPED` applies otherwise.
const PROBES: usize = 32;
const PROBES_IF_DROPPED: usize = 4;
/// The original program may choose among several pools for the same probe. The probe is repeated this many times to
/// find all of those pools.
const REPETITIONS: usize = 24;
const MAX_FAULTS_SHOWN: usize = 8;

/// A program whose files can be imported.
struct Program {
    /// The value of `holdfast import --from`.
    name: &'static str,
    /// Generates a file that the program accepts. Further files, such as includes, go into [`Addresses::dir`].
    generate: fn(&mut Dice, &Addresses) -> Result<String>,
    /// A file that can be imported without loss. `POOLn` stands for a server, and `DIR` for [`Addresses::dir`].
    exact: &'static str,
    /// Generates a configuration file for [`messages::compare`]. The last argument is the listener's name.
    gateway: fn(&mut Dice, &Addresses, &str) -> String,
    /// Builds the command line that starts the program with the given configuration file and PID file. The command must
    /// exit once the program listens, and leave one process in the background.
    command: fn(file: &Path, pid_file: &Path) -> Vec<String>,
    /// The number of seeds that run by default.
    seeds: u64,
    /// Holdfast must admit at least this percentage of the probes that the program admits.
    min_percent_admitted: usize,
    /// Whether the program's rules distinguish different spellings of the same host or path. If so, Holdfast's result
    /// for any spelling must match the program's result for the normalised spelling.
    distinguishes_spellings: bool,
}

/// Counts the probes: all that were sent, those that the original program admitted, and those that both the program and
/// Holdfast admitted.
#[derive(Default, Debug)]
struct Totals {
    sent: usize,
    original: usize,
    both: usize,
}

fn seeds(program: &Program) -> Result<Range<u64>> {
    let Ok(text) = std::env::var("HOLDFAST_IMPORT_SEEDS") else { return Ok(0..program.seeds) };
    let (first, end) = text.split_once("..").context("HOLDFAST_IMPORT_SEEDS is not FIRST..END")?;
    Ok(first.parse()?..end.parse()?)
}

/// For each seed, generates and imports a file, then compares Holdfast's behaviour with the original program's.
fn compare(program: &Program) -> Result<()> {
    let site = Site::up()?;
    messages::compare(&site, program)?;
    compare_exactly(&site, program)?;
    let (mut totals, mut failed) = (Totals::default(), Vec::new());
    let seeds = seeds(program)?;
    for seed in seeds.clone() {
        let mut dice = Dice::new(seed);
        let text = (program.generate)(&mut dice, &site.addresses)?;
        let context = || format!("seed {seed}:\n{text}");
        let original = site.start(program, &text).with_context(context)?;
        let imported = site.import(program).with_context(context)?;
        let faults = probe(&site, program, &imported, &mut dice, &mut totals)
            .with_context(|| format!("{}\n{imported}", context()))?;
        original.stop()?;
        if !faults.is_empty() {
            let shown = faults[..faults.len().min(MAX_FAULTS_SHOWN)].join("\n");
            println!("{}\n{imported}\n{} faults:\n{shown}\n", context(), faults.len());
            failed.push(seed);
        }
    }
    println!("{}: {totals:?}", program.name);
    ensure!(failed.is_empty(), "the imports of the seeds {failed:?} differ from their originals");
    ensure!(
        totals.both >= PROBES * seeds.count()
            && totals.both * 100 >= totals.original * program.min_percent_admitted,
        "too few probes were admitted for a comparison: {totals:?}"
    );
    site.down()
}

/// Imports the file [`Program::exact`], and compares Holdfast's behaviour with the original program's.
fn compare_exactly(site: &Site, program: &Program) -> Result<()> {
    let mut text = program.exact.to_owned();
    for pool in 0..servers::POOLS {
        text = text.replace(&format!("POOL{pool}"), &site.addresses.server(pool, 0).to_string());
    }
    let original =
        site.start(program, &text.replace("DIR", &site.addresses.dir.to_string_lossy()))?;
    let imported = site.import(program)?;
    ensure!(!imported.reports_loss(), "the import is not exact:\n{imported}");
    let mut totals = Totals::default();
    let faults = probe(site, program, &imported, &mut Dice::new(0), &mut totals)?;
    println!("{}, exact file: {totals:?}", program.name);
    ensure!(faults.is_empty(), "{imported}\n{}", faults.join("\n"));
    ensure!(totals.both * 5 >= totals.sent, "too few probes were admitted: {totals:?}");
    original.stop()
}

/// Sends the same probes to the original load balancer and to Holdfast. Describes the differences between their
/// results, except the permitted ones.
fn probe(
    site: &Site,
    program: &Program,
    imported: &Imported,
    dice: &mut Dice,
    totals: &mut Totals,
) -> Result<Vec<String>> {
    let (dropped, open): (Vec<_>, Vec<_>) =
        Endpoint::all(&site.addresses).partition(|endpoint| imported.drops(endpoint));
    let drops = site.expect_drops(&dropped)?;
    let mut faults = Vec::new();
    for endpoint in open.iter().chain(&dropped) {
        let is_open = open.contains(endpoint);
        let count = if is_open { PROBES } else { PROBES_IF_DROPPED };
        let probes: Vec<_> = (0..count).map(|_| Probe::random(dice, *endpoint)).collect();
        let usual = |probe: &Probe| probe.respelled(program.distinguishes_spellings);
        let theirs = site.ask_original(&Vec::from_iter(probes.iter().map(usual)))?;
        let ours =
            if is_open { site.ask_holdfast(&probes)? } else { vec![Reply::default(); count] };
        for ((probe, theirs), ours) in probes.iter().zip(theirs).zip(ours) {
            totals.sent += 1;
            totals.original += usize::from(theirs.arrival.is_some());
            totals.both += usize::from(theirs.arrival.is_some() && ours.arrival.is_some());
            if !is_permitted(site, imported, &usual(probe), &theirs, &ours)? {
                faults.push(format!("{probe}\n    original: {theirs}\n    Holdfast: {ours}"));
            }
        }
    }
    drops.verify()?;
    Ok(faults)
}

fn is_permitted(
    site: &Site,
    imported: &Imported,
    probe: &Probe,
    theirs: &Reply,
    ours: &Reply,
) -> Result<bool> {
    match (&theirs.arrival, &ours.arrival) {
        (theirs, ours) if theirs == ours => Ok(true),
        // Proxies always refuse a path that servers could interpret in several ways, so this refusal needs no note from
        // the import.
        (_, None) if ours.status == Some(400) && probe.has_ambiguous_path() => Ok(true),
        (_, None) => Ok(imported.reports_loss()),
        (_, Some(arrival)) => {
            let replies = site.ask_original(&vec![probe.clone(); REPETITIONS])?;
            let possible: BTreeSet<Arrival> =
                replies.into_iter().filter_map(|r| r.arrival).collect();
            // Permit a missing header if the import reported a loss, because the importer removes a header whose value
            // it cannot reproduce.
            let lacks_header = |theirs: Arrival| Arrival { seen: None, ..theirs } == *arrival;
            Ok(possible.contains(arrival)
                || imported.reports_loss() && possible.into_iter().any(lacks_header))
        }
    }
}
