//! `holdfast-backend check`: lists this machine's problems, each with its remedy.

use std::path::PathBuf;

use crate::config::Config;
use crate::judge::{Finding, judge};
use crate::machine::Machine;
use crate::programs::Programs;
use crate::source::fetch;
use crate::status::print;
use crate::survey::{own_addresses, survey};
use crate::wanted::Wanted;

/// Runs all checks and prints the findings. Returns whether all checks passed.
pub async fn check(config: &Config, json: bool) -> anyhow::Result<bool> {
    let mut findings = Vec::new();
    let machine = Machine::open()?;
    let own = own_addresses(config, &machine).await?;
    let wanted = match fetch(&config.source).await.and_then(|facts| Wanted::new(&facts, &own)) {
        Ok(wanted) => {
            findings.push(Finding::fine("facts"));
            wanted
        }
        Err(error) => {
            let remedy = "see `facts` or `directors` in the configuration".to_owned();
            findings.push(Finding::lack("facts", format!("{error:#}"), remedy));
            Wanted::default()
        }
    };
    findings.push(kernel(config));
    findings.extend(judge(config, &wanted, &survey(config, &wanted, &machine).await?));
    let fine = findings.iter().all(|finding| finding.problem.is_none());
    if json {
        print(&(serde_json::to_string_pretty(&findings)? + "\n"))?;
        return Ok(fine);
    }
    let lines = findings.iter().map(|finding| match &finding.problem {
        None => format!("ok       {}\n", finding.subject),
        Some(problem) => {
            format!(
                "MISSING  {}: {problem}\n         remedy: {}\n",
                finding.subject, finding.remedy
            )
        }
    });
    print(&lines.collect::<String>())?;
    Ok(fine)
}

/// Loads all programs without attaching them. This is a more reliable test than the kernel's version number.
fn kernel(config: &Config) -> Finding {
    // bpffs allows no dots in names.
    let mut folder = config.pins.clone().into_os_string();
    folder.push(format!("-check-{}", std::process::id()));
    let folder = PathBuf::from(folder);
    let result = Programs::load(&folder).and_then(|mut programs| programs.load_all());
    // Remove only this check's pins. If the folder could not be created, there are none.
    if let Err(error) = crate::uninstall::remove(&folder) {
        tracing::warn!("{error:#}");
    }
    match result {
        Ok(()) => Finding::fine("kernel"),
        Err(error) => {
            let remedy = "use Linux 5.10 or newer, run as root, and mount /sys/fs/bpf".to_owned();
            Finding::lack("kernel", format!("{error:#}"), remedy)
        }
    }
}
