//! Implements `holdfast-backend check`, which lists this machine's problems, each with its remedy.

use std::path::PathBuf;

use crate::config::Config;
use crate::desired::DesiredState;
use crate::machine::Machine;
use crate::programs::Programs;
use crate::source::fetch;
use crate::status::print;
use crate::survey::{own_addresses, survey};
use crate::validate::{Finding, validate};

/// Runs all checks and prints the findings. Returns whether all checks passed.
pub async fn check(config: &Config, json: bool) -> anyhow::Result<bool> {
    let mut findings = Vec::new();
    let machine = Machine::open()?;
    let own_ips = own_addresses(config, &machine).await?;
    let desired =
        match fetch(&config.source).await.and_then(|facts| DesiredState::new(&facts, &own_ips)) {
            Ok(desired) => {
                findings.push(Finding::passed("facts"));
                desired
            }
            Err(error) => {
                let remedy = "see `facts` or `directors` in the configuration".to_owned();
                findings.push(Finding::warning("facts", format!("{error:#}"), remedy));
                DesiredState::default()
            }
        };
    findings.push(check_kernel(config));
    findings.extend(validate(config, &desired, &survey(config, &desired, &machine).await?));
    let passed = findings.iter().all(|finding| finding.problem.is_none());
    if json {
        print(&(serde_json::to_string_pretty(&findings)? + "\n"))?;
        return Ok(passed);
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
    Ok(passed)
}

/// Checks kernel support by loading all BPF programs without attaching them. Loading them is more reliable than
/// checking the kernel's version number.
fn check_kernel(config: &Config) -> Finding {
    // The suffix uses dashes, because the BPF file system allows no dots in names.
    let mut folder = config.pins.clone().into_os_string();
    folder.push(format!("-check-{}", std::process::id()));
    let folder = PathBuf::from(folder);
    let result = Programs::load(&folder).and_then(|mut programs| programs.load_all());
    // Remove only the maps that this check pinned. If their directory could not be created, there is nothing to remove.
    if let Err(error) = crate::uninstall::remove(&folder) {
        tracing::warn!("{error:#}");
    }
    match result {
        Ok(()) => Finding::passed("kernel"),
        Err(error) => {
            let remedy = "use Linux 5.10 or newer, run as root, and mount /sys/fs/bpf".to_owned();
            Finding::warning("kernel", format!("{error:#}"), remedy)
        }
    }
}
