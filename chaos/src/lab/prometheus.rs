//! Runs Prometheus for a lab, with the rules and consoles from deploy/prometheus. Prometheus runs in the router's
//! namespace, and a port on the host is forwarded to it.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::plan::{METRICS_PORT, Plan};
use super::spawn::{Priority, spawn};
use super::{forward, proxies};
use crate::admin::fetch;
use crate::command::find;
use crate::wait::until;

/// Prometheus's subdirectory in the run's directory.
const SUBDIRECTORY: &str = "prometheus";
/// The address on which Prometheus listens in the router's namespace.
const LISTEN_ADDRESS: &str = "127.0.0.1:9090";
/// The file that stores the URL of the consoles, for use in `lab.json`.
const CONSOLES_URL_FILE: &str = "address";

macro_rules! shipped {
    ($($file:literal),*) => {
        [$(($file, include_str!(concat!("../../../deploy/prometheus/", $file)))),*]
    };
}

/// The relative path and content of each file that is copied from deploy/prometheus.
const SHIPPED_FILES: [(&str, &str); 5] = shipped![
    "holdfast-rules.yml",
    "console_libraries/holdfast.lib",
    "consoles/holdfast.html",
    "consoles/holdfast-director.html",
    "consoles/holdfast-listener.html"
];

/// The files that list the scrape targets of the directors and of the proxies. Prometheus watches them for changes.
const TARGETS_FILES: [&str; 2] = ["directors.json", "proxies.json"];

/// Returns the configuration from deploy/prometheus with the lab's directors and proxies as scrape targets. The scrape
/// interval is shortened to one second, because a lab runs for only a few minutes.
fn configuration() -> Result<String> {
    let shipped = include_str!("../../../deploy/prometheus/prometheus.yml");
    let (head, _) = shipped
        .split_once("static_configs:\n")
        .context("prometheus.yml has no static_configs section")?;
    let head = head.replace("scrape_interval: 5s", "scrape_interval: 1s");
    let [directors, proxies] =
        TARGETS_FILES.map(|file| format!("file_sd_configs:\n      - files: [{file}]\n"));
    Ok(format!("{head}{directors}  - job_name: proxies-holdfast\n    {proxies}"))
}

/// Updates the scrape targets to the current directors and proxies. Does nothing if the lab does not run Prometheus.
pub fn update_targets(plan: &Plan) -> Result<()> {
    if !plan.dir().join(SUBDIRECTORY).exists() {
        return Ok(());
    }
    let directors = plan.directors().map(|machine| (machine.addr(), METRICS_PORT).into());
    let proxies = plan.directors().filter(|_| plan.proxies).map(proxies::status_address);
    let targets: [Vec<SocketAddr>; 2] = [directors.collect(), proxies.collect()];
    for (file, targets) in TARGETS_FILES.into_iter().zip(targets) {
        // Rename into place, so that Prometheus never reads a partial file.
        let new = plan.file(SUBDIRECTORY, "targets.new");
        std::fs::write(&new, serde_json::json!([{ "targets": targets }]).to_string())?;
        std::fs::rename(new, plan.file(SUBDIRECTORY, file))?;
    }
    Ok(())
}

/// Starts Prometheus and waits until it responds. Returns the address of its consoles.
pub async fn start(plan: &Plan) -> Result<String> {
    if find("prometheus").is_none() {
        bail!("prometheus is not installed: apt-get install prometheus");
    }
    let path = |name: &str| plan.file(SUBDIRECTORY, name);
    for (name, text) in SHIPPED_FILES {
        let path = path(name);
        std::fs::create_dir_all(path.parent().context("a Prometheus file has no directory")?)?;
        std::fs::write(path, text)?;
    }
    update_targets(plan)?;
    std::fs::write(path("prometheus.yml"), configuration()?)?;
    let option = |name: &str, file: &str| format!("--{name}={}", path(file).display());
    let argv = [
        "prometheus".to_owned(),
        option("config.file", "prometheus.yml"),
        option("storage.tsdb.path", "data"),
        option("web.console.templates", "consoles"),
        option("web.console.libraries", "console_libraries"),
        format!("--web.listen-address={LISTEN_ADDRESS}"),
    ];
    let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
    let log = path("prometheus.log");
    spawn(&plan.router(), &argv, Priority::Normal, &log, &[]).await?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    forward::start(plan, listener, LISTEN_ADDRESS, &path("way.log"))?;
    until("Prometheus answers", Duration::from_secs(30), async || {
        let ready = tokio::task::spawn_blocking(move || fetch(address, "/-/ready"));
        ready.await?.map(|_| ())
    })
    .await
    .with_context(|| format!("Prometheus did not start; its log is {}", log.display()))?;
    let consoles = format!("http://{address}/consoles/holdfast.html");
    std::fs::write(path(CONSOLES_URL_FILE), &consoles)?;
    Ok(consoles)
}

/// The URL of the console pages, if the lab runs Prometheus.
pub fn consoles(plan: &Plan) -> Option<String> {
    std::fs::read_to_string(plan.file(SUBDIRECTORY, CONSOLES_URL_FILE)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directors_and_proxies_become_scrape_targets() {
        let text = configuration().unwrap();
        assert!(
            text.contains("    file_sd_configs:\n      - files: [directors.json]\n")
                && text.ends_with(
                    "proxies-holdfast\n    file_sd_configs:\n      - files: [proxies.json]\n"
                ),
            "{text}"
        );
        assert!(text.contains("scrape_interval: 1s") && text.contains("holdfast-rules.yml"));
        assert!(!text.contains("192.0.2."), "{text}");
    }
}
