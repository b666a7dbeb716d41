//! Plans the changes of a site: its settings, its certificate and its removal.
//!
//! A removal includes the listeners and groups that only this site uses, and an unused certificate of its name.

use holdfast_admin::{CertificateAddRequest, CertificateList, CertificateSource, Route};
use holdfast_schema::cluster::certificate_uses;
use holdfast_schema::config::{ClusterSpec, Fronts, ListenerProtocol, SiteSpec};

use super::draft::{Draft, Edit};
use super::{Plan, certificates, find, operations};
use crate::console::forms::plain::{STORED_PREFIX, is_for_servers};
use crate::console::forms::{Edits, OWN_PREFIX};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child};
use crate::diff::ChangeKind;
use crate::operations::site;

/// Returns a copy of a site, after converting it if release 0.6.0 has stored it.
fn adopted(spec: &mut ClusterSpec, name: &str) -> Result<SiteSpec, Problem> {
    spec.adopt_site(name);
    find(&spec.sites, "site", name).cloned()
}

fn put(spec: &mut ClusterSpec, site: SiteSpec) -> Result<(), Problem> {
    spec.put_site(site).map_err(|error| Problem::new("invalid", error.message, error.hint))
}

/// Plans a change of one site. `edit` returns the flags of the equivalent `site set`.
pub async fn change(
    visit: &Visit,
    name: &str,
    title: String,
    edit: impl FnOnce(&mut SiteSpec) -> Result<Vec<String>, Problem>,
) -> Result<Plan, Problem> {
    let draft = Draft::begin(visit, None).await?;
    let mut site = adopted(&mut draft.spec.clone(), name)?;
    let flags = edit(&mut site)?;
    let edit = Box::new(move |spec: &mut ClusterSpec| put(spec, site.clone()));
    let plan = draft.replace(visit, title, edit, ClusterSpec::clone).await?;
    Ok(plan.command(&["site", "set", name], &flags).then(child("/sites", name)))
}

pub async fn edit(visit: &Visit) -> Result<Plan, Problem> {
    let name = visit.text("name");
    let mut edits = Edits::read::<SiteSpec>(&visit.parameters, OWN_PREFIX, false)?;
    for pair in edits.flags.chunks_mut(2) {
        // The command sets and clears the key `host` with `--hosts`.
        if pair == ["--unset", "host"] {
            pair[1].clear();
        } else if pair[0] != "--host" {
            continue;
        }
        pair[0] = "--hosts".to_owned();
    }
    let apply = |site: &mut SiteSpec| edits.apply(site).map(|()| edits.flags.clone());
    change(visit, name, format!("Change site {name}"), apply).await
}

pub async fn move_to_https(visit: &Visit) -> Result<Plan, Problem> {
    let name = visit.text("name").to_owned();
    let draft = Draft::begin(visit, None).await?;
    let mut hosts = certificates::hosts(&visit.parameters);
    hosts.extend(adopted(&mut draft.spec.clone(), &name)?.hosts);
    let title = format!("Move site {name} to HTTPS");
    let next = child("/sites", &name);
    let certificate = certificate_name(visit);
    let edit = Box::new(move |spec: &mut ClusterSpec| {
        let mut site = adopted(spec, &name)?;
        site.addresses = site.fronts().map(|front| front.ip().to_string()).collect();
        site.addresses.dedup();
        site.http.certificates = vec![certificate.clone()];
        put(spec, site)
    });
    Ok(with_certificate(visit, draft, title, &hosts, edit).await?.then(next))
}

/// The name of the certificate that the form chooses. A new certificate gets the site's name.
pub fn certificate_name(visit: &Visit) -> String {
    visit.text("type").strip_prefix(STORED_PREFIX).unwrap_or(visit.text("name")).to_owned()
}

/// Returns a configuration that a director can check before a site's certificate is stored. The site borrows the stored
/// certificate `substitute`. Without one, no other site has HTTPS, and the site gets plain HTTP on the same ports.
fn trial(spec: &ClusterSpec, name: &str, substitute: Option<String>) -> ClusterSpec {
    let mut trial = spec.clone();
    let Some(site) = trial.sites.iter_mut().find(|site| site.name == name) else { return trial };
    if let Some(substitute) = substitute {
        site.http.certificates = vec![substitute];
        return trial;
    }
    let fronts = Fronts::of(spec);
    for listener in trial.listeners.iter_mut() {
        if fronts.serving(site).any(|front| front.name == listener.name) {
            listener.protocol = ListenerProtocol::Http;
        } else if listener.group.is_empty()
            && fronts.redirecting(site).any(|front| front.name == listener.name)
        {
            listener.options.http.redirect = Some("https".to_owned());
        }
    }
    site.addresses = site.fronts().map(|front| front.to_string()).collect();
    site.http.certificates.clear();
    trial
}

/// The first host that an uploaded certificate does not name.
fn uncovered<'h>(source: &CertificateSource, hosts: &'h [String]) -> Option<&'h String> {
    let CertificateSource::Uploaded { chain, .. } = source else { return None };
    let blocks = holdfast_common::pem::parse(&chain.0).ok()?;
    let names = Vec::from_iter(
        blocks.iter().flat_map(|block| crate::console::site::names(block.contents())),
    );
    let covers = |name: &String, host: &String| {
        name == host
            || name
                .strip_prefix("*.")
                .is_some_and(|domain| host.split_once('.').unzip().1 == Some(domain))
    };
    hosts.iter().find(|host| !names.is_empty() && !names.iter().any(|name| covers(name, host)))
}

/// Plans an edit that gives a site the form's certificate. A new certificate is stored just before the change.
pub async fn with_certificate(
    visit: &Visit,
    draft: Draft,
    title: String,
    hosts: &[String],
    edit: Edit,
) -> Result<Plan, Problem> {
    if visit.text("type").starts_with(STORED_PREFIX) {
        return draft.replace(visit, title, edit, ClusterSpec::clone).await;
    }
    let name = visit.text("name");
    // Report the faults of the form's earlier fields first.
    edit(&mut draft.spec.clone())?;
    let stored = visit.get::<CertificateList>("/v1/certificates").await?.certificates;
    if stored.iter().any(|certificate| certificate.name == name) {
        let message =
            format!("certificate {name} already exists; choose it here, or remove it first");
        return Err(Problem::in_field("type", message));
    }
    let new = certificates::read(visit, name, hosts, true).await?;
    let substitute = stored.into_iter().find(is_for_servers).map(|certificate| certificate.name);
    let mut plan = draft.replace(visit, title, edit, |spec| trial(spec, name, substitute)).await?;
    // These warnings arise only because the certificate is not stored yet.
    plan.warnings.retain(|warning| !warning.contains("no certificate"));
    plan.warnings.extend(
        uncovered(&new.source, hosts)
            .map(|host| format!("the certificate is not valid for {host}")),
    );
    plan.changes.push(new.change);
    plan.certificate = Some(CertificateAddRequest { name: name.to_owned(), source: new.source });
    Ok(plan)
}

pub async fn remove(visit: &Visit) -> Result<Plan, Problem> {
    let name = visit.text("name");
    let draft = Draft::begin(visit, None).await?;
    let removed = name.to_owned();
    let edit = Box::new(move |spec: &mut ClusterSpec| {
        site::remove(spec, &removed).then_some(()).ok_or_else(|| Problem::missing("site", &removed))
    });
    let mut after = draft.spec.clone();
    edit(&mut after)?;
    let uses = |spec| certificate_uses(spec).iter().any(|place| place.certificate == name);
    let frees_certificate = uses(&draft.spec) && !uses(&after);
    let mut plan =
        draft.replace(visit, format!("Remove site {name}"), edit, ClusterSpec::clone).await?;
    if frees_certificate && visit.denial(Route::RemoveCertificate).is_some() {
        plan.warnings
            .push(format!("certificate {name} remains, because only an admin can remove it"));
    } else if frees_certificate {
        plan.changes.push(operations::change(ChangeKind::Removed, "certificate", name, Vec::new()));
        plan.warnings.push("a rollback cannot restore the site's certificate".to_owned());
        plan.unused_certificate = Some(name.to_owned());
    }
    Ok(plan.command(&["site", "remove", name], &[]).then("/sites".to_owned()))
}
