//! Renders the list of sites, and the page of one site.
//!
//! A site's page shows its verdict, servers, certificate and rules, and graphs of its requests, 5xx errors and mean
//! response time. Request rates and response times are means over 10 seconds. A rule that is added there applies only
//! to that site.

use std::collections::{HashMap, HashSet};

use holdfast_admin::{CertificateList, HttpCounts, Route, StoredCertificate, Verdict};
use holdfast_schema::config::{ClusterSpec, Fronts, ListenerSpec, SiteSpec};
use maud::{Html, html};

use super::backends::{self, Scope};
use super::groups::{self, Tally};
use super::{certificates, listeners, requests, rules};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Row};
use crate::console::html::{
    Tone, badge, card, empty, graph, host_list, link_button, review_button, settings,
};
use crate::console::problem::Problem;
use crate::console::view::{SiteRequests, site_requests, verdict_state};
use crate::console::visit::{Visit, child, url};
use crate::operations::problems::{SiteVerdicts, listener_verdicts};
use crate::operations::rates::{self, Numbers};
use crate::operations::site::services;

/// The name under which proxies count the requests that match no rule of a listener.
const NO_RULE: &str = "-";

/// Returns a copy of a site, which release 0.6.0 may have stored as a listener's rule.
pub fn find(spec: &ClusterSpec, name: &str) -> Result<SiteSpec, Problem> {
    let mut spec = spec.clone();
    spec.adopt_site(name);
    spec.site(name).cloned().ok_or_else(|| Problem::missing("site", name))
}

fn total(labels: &[String], requests: &SiteRequests) -> HttpCounts {
    let counts = labels.iter().filter_map(|label| requests.get(label));
    counts.fold(HttpCounts::default(), |sum, counts| sum.combine(*counts, u64::saturating_add))
}

/// The data from which the states of sites are derived.
struct Facts<'v> {
    verdicts: SiteVerdicts<'v>,
    fronts: Fronts<'v>,
    tallies: HashMap<&'v str, Tally>,
    requests: SiteRequests,
    certificates: HashMap<String, StoredCertificate>,
}

impl<'v> Facts<'v> {
    async fn gather(visit: &'v Visit, spec: &'v ClusterSpec) -> Result<Facts<'v>, Problem> {
        let mut certificates = HashMap::new();
        if visit.view.failure.is_none() {
            let list: CertificateList = visit.get("/v1/certificates").await?;
            certificates
                .extend(list.certificates.into_iter().map(|stored| (stored.name.clone(), stored)));
        }
        let tallies = groups::tallies(visit, spec)?;
        let requests = site_requests(visit.cluster()?);
        let verdicts = SiteVerdicts::new(visit.cluster()?);
        Ok(Facts { verdicts, fronts: Fronts::of(spec), tallies, requests, certificates })
    }

    /// The names under which proxies count a site's requests.
    fn labels(&self, site: &SiteSpec) -> Vec<String> {
        let label = |listener: &ListenerSpec| {
            // Release 0.6.0 stored a site without host names as its listener's group.
            let is_default = site.hosts.is_empty() && listener.group == site.name;
            format!("{}/{}", listener.name, if is_default { NO_RULE } else { &site.name })
        };
        self.fronts.serving(site).map(label).collect()
    }

    fn certificates(&self, site: &SiteSpec) -> impl Iterator<Item = &StoredCertificate> {
        site.http.certificates.iter().filter_map(|name| self.certificates.get(name))
    }

    fn servers(&self, group: &str) -> State {
        self.tallies.get(group).copied().unwrap_or_default().state()
    }

    fn verdict(&self, site: &SiteSpec) -> Option<&'v Verdict> {
        self.verdicts.get(site, &self.fronts)
    }

    /// A site's verdict, followed by the states of its servers and of its faulty certificates.
    fn states(&self, site: &SiteSpec) -> Vec<State> {
        let (tone, word) = verdict_state(self.verdict(site));
        let mut states = vec![(tone, word.to_owned())];
        states.extend(site.group.as_deref().map(|group| self.servers(group)));
        let faulty = self.certificates(site).filter(|c| certificates::tone(c) != Tone::Good);
        states.extend(faulty.map(|c| (certificates::tone(c), format!("certificate {}", c.state))));
        states
    }
}

type State = (Tone, String);

fn badges(states: &[State]) -> Html {
    html! { @for (tone, text) in states { (badge((*tone, text))) " " } }
}

fn worst(states: &[State]) -> Tone {
    states.iter().map(|(tone, _)| *tone).min().unwrap_or(Tone::Good)
}

fn addresses(site: &SiteSpec) -> String {
    Vec::from_iter(site.fronts().map(|front| front.to_string())).join(", ")
}

fn remove_button(visit: &Visit, name: &str) -> Html {
    review_button(
        "Remove",
        &url("/review/remove-site", &[("name", name)]),
        &visit.item_denial(name, Route::RemoveSite),
    )
}

/// A site, or a TCP or UDP service, in the list.
struct Entry<'s> {
    name: &'s str,
    /// The section that has the entry's page.
    section: &'static str,
    states: Vec<State>,
    protocol: &'static str,
    addresses: String,
    hosts: Option<&'s [String]>,
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let facts = Facts::gather(visit, &config.spec).await?;
    let mut spec = config.spec.clone();
    spec.adopt_sites();
    let mut rows = Vec::new();
    for site in &spec.sites {
        let counts = total(&facts.labels(site), &facts.requests);
        let item = Entry {
            name: &site.name,
            section: "/sites",
            states: facts.states(site),
            protocol: site.protocol().word(),
            addresses: addresses(site),
            hosts: Some(&site.hosts),
        };
        rows.push(Row {
            tone: worst(&item.states),
            item,
            numbers: Numbers::default(),
            requests: Some(counts),
        });
    }
    let verdicts = listener_verdicts(visit.cluster()?);
    for service in services(&spec) {
        let (tone, word) = verdict_state(verdicts.get(service.name.as_str()).copied());
        let item = Entry {
            name: &service.name,
            section: "/listeners",
            states: vec![(tone, word.to_owned()), facts.servers(&service.group)],
            protocol: service.protocol.word(),
            addresses: service.front(),
            hosts: None,
        };
        let numbers = visit.view.rates.listeners.get(&service.name);
        rows.push(Row { tone: worst(&item.states), item, numbers, requests: None });
    }
    rows.sort_by_key(|row| row.item.name);
    let listing = Listing::new(visit, "site", rows, |entry| {
        let hosts = entry.hosts.unwrap_or_default().join(" ");
        format!("{} {} {} {hosts}", entry.name, entry.protocol, entry.addresses)
    });
    let rows = html! {
        @for row in &listing.rows {
            @let entry = &row.item;
            tr id={ "site-" (entry.name) } {
                th scope="row" { a href=(child(entry.section, entry.name)) { (entry.name) } }
                td.wrap { (badges(&entry.states)) }
                td.wrap {
                    span.tag { (entry.protocol) } (entry.addresses)
                    @if let Some(hosts) = entry.hosts {
                        p.reason { @if hosts.is_empty() { "all other names" } @else { (certificates::some(hosts)) } }
                    }
                }
                (listing.numbers(row))
                td { .actions { (remove_button(visit, entry.name)) } }
            }
        }
    };
    let body = html! {
        section #list .card {
            @if listing.total == 0 {
                (empty("No sites yet", "One form creates a site from an address, servers and a certificate."))
            } @else {
                header { (listing.search()) }
                (listing.table(&["Site", "State", "Address and hosts"], &[""], rows))
            }
        }
    };
    let page = Page::new("/sites", "Sites", Refresh::Slow, body);
    let page = page.summary(html! { "The web sites, and the TCP and UDP services." });
    Ok(page.actions(link_button("New site", "/edit/site", &visit.denial(Route::PutConfig))))
}

pub async fn one(visit: &Visit, name: &str) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let spec = &config.spec;
    let site = find(spec, name)?;
    let facts = Facts::gather(visit, spec).await?;
    let labels = facts.labels(&site);
    let group = spec.groups.iter().find(|group| Some(&group.name) == site.group.as_ref());
    let groups = HashSet::from_iter(site.groups());
    let scope = group.filter(|own| groups.iter().all(|name| *name == own.name));
    let scope = scope.map_or(Scope::Groups(&groups), Scope::Group);
    let stored = Vec::from_iter(facts.certificates(&site).cloned());
    let body = html! {
        (listeners::verdict_notice(facts.verdict(&site)))
        (graph::requests(&visit.view, &|point| rates::http(&total(&labels, &point.sites))))
        @if !groups.is_empty() { (backends::section(visit, spec, scope)?) }
        @if let Some(group) = group.filter(|group| !group.discovery.is_empty()) { (groups::sources(visit, group).await) }
        @if !stored.is_empty() { (card("Certificate", html! {}, certificates::listing(visit, &stored))) }
        (rules::section(visit, ("site", name), &site.http.rules))
        (requests::section(visit, |_, item| labels.iter().any(|label| requests::belongs_to(item, label))))
        (card("Settings", html! {}, settings(&site, &[])))
    };
    let fronts = Vec::from_iter(facts.fronts.serving(&site).map(|listener| listener.name.as_str()));
    let summary = html! {
        (badges(&facts.states(&site))) span.tag { (site.protocol().word()) }
        (host_list(&site)) " at " (addresses(&site))
        ". Listeners: " (listeners::links("/listeners", &fronts))
        ". Group: " (listeners::links("/groups", site.group.as_deref().as_slice()))
    };
    let denial = visit.denial(Route::PutSite);
    let actions = html! {
        @if let Some(group) = group {
            (link_button("Add servers", &url("/edit/servers", &[("group", &group.name), ("site", name)]), &denial))
        }
        @if site.http.certificates.is_empty() {
            (link_button("Move to HTTPS", &url("/edit/https", &[("name", name)]), &denial))
        }
        (link_button("Edit", &url("/edit/site", &[("name", name)]), &denial))
        (remove_button(visit, name))
    };
    Ok(Page::new("/sites", name, Refresh::Slow, body).summary(summary).actions(actions))
}
