//! Implements `holdfast site list`.

use std::collections::HashMap;

use holdfast_admin::{ConfigDocument, Status, Verdict};
use holdfast_schema::cluster::name_list;
use holdfast_schema::config::Fronts;
use serde_json::json;

use crate::commands::Context;
use crate::describe::served_text;
use crate::failure::Failure;
use crate::operations::{problems, site};
use crate::table::Table;

pub async fn run(context: &Context) -> Result<(), Failure> {
    let ConfigDocument { revision, mut spec, .. } = context.client.get_parsed("/v1/config").await?;
    spec.adopt_sites();
    let services: Vec<_> = site::services(&spec).collect();
    let status = problems::complete(context.client.get_parsed::<Status>("/v1/status").await?);
    let mut servers: HashMap<&str, [usize; 2]> = HashMap::new();
    for backend in status.cluster.iter().flat_map(|cluster| &cluster.backends) {
        let [usable, all] = servers.entry(&backend.group).or_default();
        let is_eligible = !backend.draining && backend.weight > 0 && backend.unusable_by.is_empty();
        *usable += usize::from(is_eligible && backend.healthy == Some(true));
        *all += 1;
    }
    let serving = |group: &str| {
        let [usable, all] = servers.get(group).copied().unwrap_or_default();
        format!("{usable} of {all}")
    };
    let cluster = status.cluster.as_ref();
    let of_sites = cluster.map(problems::SiteVerdicts::new);
    let fronts = Fronts::of(&spec);
    let of_listeners = cluster.map(problems::listener_verdicts).unwrap_or_default();
    let state = |verdict: Option<&Verdict>| verdict.map_or("", |v| served_text(v.state)).to_owned();
    let verdicts = cluster.map_or(&[][..], |cluster| &cluster.verdicts);
    let json = json!({ "revision": revision, "sites": spec.sites, "services": services, "verdicts": verdicts });
    context.output.result(&json, || {
        if spec.sites.is_empty() && services.is_empty() {
            return "the cluster has no sites; `holdfast site add` adds one".to_owned();
        }
        let mut table = Table::new(&[
            "SITE",
            "PROTOCOL",
            "ADDRESS",
            "HOSTS",
            "STATE",
            "SERVING",
            "CERTIFICATE",
            ">RULES",
        ]);
        for site in &spec.sites {
            let hosts = name_list(site.hosts.iter().map(String::as_str));
            table.row([
                site.name.clone(),
                site.protocol().to_string(),
                Vec::from_iter(site.fronts().map(|front| front.to_string())).join(" "),
                if hosts.is_empty() { "(all others)".to_owned() } else { hosts },
                state(of_sites.as_ref().and_then(|verdicts| verdicts.get(site, &fronts))),
                site.group.as_deref().map(serving).unwrap_or_default(),
                site.http.certificates.join(" "),
                site.http.rules.len().to_string(),
            ]);
        }
        for service in &services {
            let none = String::new;
            let protocol = service.protocol.to_string();
            table.row([
                service.name.clone(),
                protocol,
                service.front(),
                none(),
                state(of_listeners.get(service.name.as_str()).copied()),
                serving(&service.group),
                none(),
                none(),
            ]);
        }
        table.print()
    })
}
