//! Looks up the findings and verdicts in a director's status, and supplies those that an older daemon lacks. This module
//! does no I/O.

use std::collections::HashMap;

use holdfast_admin::FindingKind::Other;
use holdfast_admin::{Announcement, ClusterStatus, Finding, Served, Status, Verdict};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::{Fronts, SiteSpec};

/// The remedy for a fault that an older daemon reports without one.
const REMEDY: &str = "see `journalctl -u holdfastd` and docs/how-to/troubleshooting.md";

/// Turns the sentences of a daemon before release 0.7.0 into findings. Such a daemon does not judge what clients get, so
/// only a listener that cannot serve gets a verdict. The status of a newer daemon does not change.
pub fn complete(mut status: Status) -> Status {
    let minor = status.version.strip_prefix("0.").and_then(|rest| rest.split('.').next());
    if !matches!(minor.map(str::parse::<u32>), Some(Ok(..7))) {
        return status;
    }
    let mut problems = Vec::new();
    let mut found = Vec::new();
    if !is_drained(&status) {
        let unready = |reason| format!("{} is not ready: {reason}", status.director);
        problems.extend(status.not_ready.iter().map(unready));
    }
    let mut warnings = status.warnings.clone();
    if let Some(cluster) = &mut status.cluster {
        problems.extend_from_slice(&cluster.unsettled);
        for outage in cluster.outages.iter().flatten() {
            warnings.retain(|warning| *warning != outage.to_string());
            found.push(Other.problem("", &outage.message, &outage.remedy));
        }
        let mut live = cluster.nodes.iter().filter(|node| node.up);
        let is_withdrawn = live.all(|node| node.announcement == Some(Announcement::Withdrawn));
        let unannounced = is_withdrawn.then_some("no reachable director announces the VIPs");
        for listener in cluster.listeners.iter().flatten() {
            let name = &listener.name;
            let errors = cluster.http.as_ref().and_then(|http| http.listeners.get(name)?.errors());
            problems.extend(errors.map(|errors| format!("listener {name}: {errors}")));
            let Some(cause) = listener.problem.as_deref().or(unannounced) else { continue };
            let verdict = Verdict {
                name: name.clone(),
                is_site: false,
                state: Served::Down,
                attempts: 0,
                failures: Vec::new(),
                explanation: Some(cause.to_owned()),
            };
            problems.push(verdict_text(&verdict));
            cluster.verdicts.push(verdict);
        }
        for backend in cluster.backends.iter().filter(|b| !b.draining && !b.may_fail_check()) {
            let describe = |reason| format!("backend {}/{}: {reason}", backend.group, backend.name);
            warnings.extend(backend.reason.as_ref().map(describe));
        }
        for proxy in &cluster.proxies {
            warnings.extend(proxy.problems.iter().map(|p| format!("proxy {}: {p}", proxy.name)));
        }
    }
    found.extend(problems.into_iter().map(|text| Other.problem("", text, REMEDY)));
    found.extend(warnings.into_iter().map(|text| Other.warning("", text, REMEDY)));
    found.dedup();
    Status { findings: found, ..status }
}

/// Whether the responding director is drained.
pub fn is_drained(status: &Status) -> bool {
    let mut nodes = status.cluster.iter().flat_map(|cluster| &cluster.nodes);
    nodes.any(|node| node.name == status.director && node.state == MemberState::Drained)
}

/// Whether a finding is about a director. The subject lists all directors that share the fault.
pub fn concerns(finding: &Finding, director: &str) -> bool {
    finding.subject.split(", ").any(|name| name == director)
}

/// The verdicts on the listeners, by name.
pub fn listener_verdicts(cluster: &ClusterStatus) -> HashMap<&str, &Verdict> {
    cluster.verdicts.iter().filter(|v| !v.is_site).map(|v| (v.name.as_str(), v)).collect()
}

/// Looks up the verdicts on sites.
pub struct SiteVerdicts<'c> {
    of_sites: HashMap<&'c str, &'c Verdict>,
    of_listeners: HashMap<&'c str, &'c Verdict>,
}

impl<'c> SiteVerdicts<'c> {
    pub fn new(cluster: &'c ClusterStatus) -> Self {
        let of_sites = cluster.verdicts.iter().filter(|v| v.is_site).map(|v| (v.name.as_str(), v));
        SiteVerdicts { of_sites: of_sites.collect(), of_listeners: listener_verdicts(cluster) }
    }

    /// A site that release 0.6.0 stored is a part of its listener, and has that listener's verdict.
    pub fn get(&self, site: &SiteSpec, fronts: &Fronts<'_>) -> Option<&'c Verdict> {
        let inherited = fronts.serving(site).filter_map(|l| self.of_listeners.get(l.name.as_str()));
        self.of_sites.get(site.name.as_str()).or(inherited.min_by_key(|v| v.state)).copied()
    }
}

/// States a verdict as a sentence.
pub fn verdict_text(verdict: &Verdict) -> String {
    let noun = if verdict.is_site { "site" } else { "listener" };
    let cause = verdict.explanation.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
    format!("{noun} {} is {}{cause}", verdict.name, verdict.state.label())
}
