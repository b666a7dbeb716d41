//! Measures what an idle daemon and a replicated session cost, in CPU time and in memory.
//!
//! ```text
//! session_cost [--rounds MIN-MAX] [--only CASE,CASE...] [--seconds N] [--other DIR]      (as root)
//! ```
//!
//! Each measurement uses a new lab. After the daemons have been idle, a client opens UDP flows at a fixed rate, and
//! every flow gets replicated. The cases are:
//!
//! - `large`: three directors, 10,000 flows a second for 50 seconds.
//! - `three` and `eight`: three and eight directors, 2,500 flows a second for 20 seconds.
//!
//! `--seconds` replaces these durations. The programs are taken from `HOLDFAST_BIN_DIR`, and `--other` adds a second
//! build to the same rounds. After an interrupted run, `holdfast-chaos lab down --stale` removes the lab.
//!
//! A daemon's CPU time includes its time in the kernel, where veth devices also charge it for delivering its packets.
//! Eight directors saturate two cores, and then need 1.6 times as much for a session as three. Idle sessions need no
//! visits, but their groups are not quiescent, which causes most of the cost of holding them.

mod flows;
mod measure;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::binary;
use holdfast_tests::rounds::{Rounds, Summary, print_row};
use measure::{Case, Cost};

const LARGE: Case = Case { name: "large", directors: 3, per_s: 10_000, seconds: 50 };
const THREE: Case = Case { name: "three", directors: 3, per_s: 2_500, seconds: 20 };
const EIGHT: Case = Case { name: "eight", directors: 8, per_s: 2_500, seconds: 20 };

struct Options {
    rounds: Rounds,
    cases: Vec<Case>,
    /// The directories of the builds to measure.
    builds: Vec<PathBuf>,
}

fn options() -> Result<Options> {
    let mut this = binary("holdfastd");
    this.pop();
    let mut options = Options {
        rounds: Rounds { min: 3, max: 5 },
        cases: vec![LARGE, THREE, EIGHT],
        builds: vec![this],
    };
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        match option.as_str() {
            "--rounds" => options.rounds = Rounds::parse(&value).map_err(anyhow::Error::msg)?,
            "--seconds" => {
                let seconds = value.parse().ok().filter(|seconds| (1..=300).contains(seconds));
                let seconds = seconds.context("--seconds: a number from 1 to 300")?;
                options.cases.iter_mut().for_each(|case| case.seconds = seconds);
            }
            "--only" => {
                options.cases.retain(|case| value.split(',').any(|name| name == case.name));
                let all_known = options.cases.len() == value.split(',').count();
                ensure!(all_known, "--only: `{value}` is not a list of large, three and eight");
            }
            "--other" => {
                let dir = PathBuf::from(value);
                ensure!(
                    dir.join("holdfastd").exists(),
                    "--other: {} has no holdfastd",
                    dir.display()
                );
                options.builds.push(dir);
            }
            _ => bail!("unknown option {option}; known: --rounds, --only, --seconds, --other"),
        }
    }
    Ok(options)
}

/// The measurements of one case with one build.
struct Series {
    case: Case,
    build: usize,
    costs: Vec<Cost>,
}

impl Series {
    fn summary(&self, metric: fn(&Cost) -> f64) -> Summary {
        Summary::of(self.costs.iter().map(metric))
    }

    fn is_narrow(&self) -> bool {
        self.summary(|cost| cost.session_us).is_narrow()
            && self.summary(|cost| cost.idle_percent).is_narrow()
    }
}

fn main() -> Result<()> {
    let options = options()?;
    let builds = 0..options.builds.len();
    let of_case =
        |&case| builds.clone().map(move |build| Series { case, build, costs: Vec::new() });
    let mut all: Vec<Series> = options.cases.iter().flat_map(of_case).collect();
    while options.rounds.continues(all[0].costs.len(), || all.iter().all(Series::is_narrow)) {
        for Series { case, build, costs } in &mut all {
            let programs = &options.builds[*build];
            let name = format!("{}, {}", case.name, programs.display());
            let cost = measure::measure(programs, *case).with_context(|| name.clone())?;
            eprintln!("{name}: {cost:.1?}");
            costs.push(cost);
        }
    }
    for series in all.iter() {
        print(series, &options);
    }
    print_rows(&all);
    Ok(())
}

fn print(series: &Series, options: &Options) {
    let Case { directors, per_s, seconds, .. } = series.case;
    let programs = options.builds[series.build].display();
    println!("{directors} directors, {per_s} flows a second for {seconds} s, {programs}");
    println!("  idle, % of a core                  {:.1}", series.summary(|c| c.idle_percent));
    println!("  idle, MiB                          {:.0}", series.summary(|c| c.idle_mib));
    println!("  flows a second, as sent            {:.0}", series.summary(|c| c.sent_per_s));
    println!("  a session, us, average director    {:.1}", series.summary(|c| c.session_us));
    println!("  a session, us, busiest director    {:.1}", series.summary(|c| c.busiest_us));
    println!("  a session, bytes                   {:.0}", series.summary(|c| c.session_bytes));
    println!("  holding the sessions, % of a core  {:.1}", series.summary(|c| c.holding_percent));
}

fn print_rows(all: &[Series]) {
    let find = |case: Case| all.iter().find(|series| series.case.name == case.name);
    if let Some(large) = find(LARGE) {
        let what =
            "CPU time of a director for a replicated session, us (3 directors, 10,000 a second)";
        print_row(what, "10", large.summary(|cost| cost.session_us), 1);
        let what = format!(
            "growth of a daemon's memory for each of {} sessions, bytes",
            large.case.sessions()
        );
        print_row(&what, "500", large.summary(|cost| cost.session_bytes), 0);
    }
    if let (Some(three), Some(eight)) = (find(THREE), find(EIGHT)) {
        let pairs = eight.costs.iter().zip(&three.costs);
        let ratios = Summary::of(pairs.map(|(eight, three)| eight.session_us / three.session_us));
        let what = "CPU time of a director for a replicated session, 8 directors against 3 (2,500 a second)";
        print_row(what, "1.2", ratios, 2);
    }
    for (case, target) in [(THREE, "1.5"), (EIGHT, "2")] {
        if let Some(series) = find(case) {
            let what = format!("idle daemon, {} directors, % of a core", case.directors);
            print_row(&what, target, series.summary(|cost| cost.idle_percent), 1);
        }
    }
}
