//! Implements `holdfast site set`.

use std::net::SocketAddr;

use clap::{ArgGroup, Args};
use holdfast_schema::config::{
    ClusterSpec, Fronts, GroupSpec, Keys, ListenerSpec, RuleSpec, SiteSpec,
};

use super::{commit, unknown};
use crate::commands::Context;
use crate::commands::certificate::{KEY_OPTIONS, SourceArgs};
use crate::commands::editing::Note;
use crate::commands::listener::require_rules_kept;
use crate::failure::Failure;
use crate::flags::{ChangedSite, Flags, Unset};
use crate::operations::servers;
use crate::values;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").args(["chain", "acme", "certificate", "certificates"])))]
pub struct SetArgs {
    /// The site's name
    #[arg(value_parser = values::name)]
    name: String,
    /// The site's host names, separated by commas; an empty list stands for all names that no other site has
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    hosts: Option<Vec<String>>,
    /// All the site's servers, separated by commas; servers that stay keep their settings
    #[arg(long, value_name = "SERVERS", value_delimiter = ',', conflicts_with = "group")]
    servers: Vec<String>,
    /// The path of the health check
    #[arg(long, value_name = "PATH", conflicts_with = "group")]
    check: Option<String>,
    /// Use this stored certificate
    #[arg(long, value_name = "NAME", value_parser = values::name, conflicts_with_all = KEY_OPTIONS)]
    certificate: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    flags: Flags<ChangedSite>,
    #[command(flatten)]
    unset: Unset,
    #[command(flatten)]
    note: Note,
}

/// The group of a site's servers.
fn group_of<'s>(spec: &'s mut ClusterSpec, site: &SiteSpec) -> Result<&'s mut GroupSpec, Failure> {
    if let Some((other, group)) = spec.sharer_of_group(site).zip(site.group.as_ref()) {
        let message = format!("{other} also uses the group {group} of site {}", site.name);
        let hint = "to change both, use `holdfast backend` or `holdfast group set`; otherwise add a group, and pass --group";
        return Err(Failure::precondition(message, hint));
    }
    let group = spec.groups.iter_mut().find(|group| Some(&group.name) == site.group.as_ref());
    group.ok_or_else(|| {
        let hint = "add one with `holdfast group add`, and pass --group";
        Failure::precondition(format!("site {} has no group of servers", site.name), hint)
    })
}

/// The keys of a site that decide who may use it.
const ACCESS_KEYS: [&str; 5] = ["basic-auth", "forward-auth", "client-ca", "allow", "deny"];

/// Fails if a change of this key would have no effect, because the site's last rule or its listener sets the key too.
fn require_effect(spec: &ClusterSpec, site: &SiteSpec, key: &str) -> Result<(), Failure> {
    let name = &site.name;
    let rules = &site.http.rules;
    let overrides =
        |rule: &RuleSpec| rule.is_unconditional() && !rule.same(&RuleSpec::default(), key);
    if let Some(position) = rules.iter().position(overrides) {
        let message = format!("rule {} of site {name} has its own `{key}`", position + 1);
        return Err(Failure::precondition(
            message,
            "change that rule with --rule, or in the cluster file",
        ));
    }
    let fronts = Fronts::of(spec);
    let inherited = fronts.serving(site).find(|l| !l.same(&ListenerSpec::default(), key));
    match inherited.filter(|_| site.same(&SiteSpec::default(), key)) {
        Some(ListenerSpec { name: listener, .. }) => Err(Failure::precondition(
            format!("site {name} would still have the `{key}` of listener {listener}"),
            "unset it with `holdfast listener set`, which affects all sites of that listener",
        )),
        None => Ok(()),
    }
}

pub async fn run(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let SetArgs { name, hosts, servers: list, check, certificate, source, flags, unset, note } =
        args;
    unset.validate::<ChangedSite, ChangedSite>()?;
    let options = note.options();
    let guards_rules = flags.fields.contains_key("rule") && options.force.is_none();
    let certificate = certificate.or(source.is_given().then(|| name.clone()));
    let change = |spec: &mut ClusterSpec| {
        spec.adopt_site(&name);
        let old = spec.site(&name).ok_or_else(|| unknown(spec, &name))?.clone();
        let mut site = old.clone();
        unset.apply::<ChangedSite>(&mut site);
        if let Some(hosts) = &hosts {
            site.hosts = hosts.iter().filter(|host| !host.is_empty()).cloned().collect();
        }
        if let Some(certificate) = &certificate {
            site.http.certificates = vec![certificate.clone()];
            // A site that moves to HTTPS leaves port 80 to its redirect.
            for address in &mut site.addresses {
                if let Some(front) = address.parse::<SocketAddr>().ok().filter(|f| f.port() == 80) {
                    *address = front.ip().to_string();
                }
            }
        }
        flags.apply(&mut site)?;
        let changed = unset.keys::<ChangedSite>().map(|key| key.name.to_owned());
        for key in changed.chain(flags.fields.keys().cloned()) {
            if ACCESS_KEYS.contains(&key.as_str()) {
                require_effect(spec, &site, &key)?;
            }
        }
        if guards_rules {
            require_rules_kept(&old.http.rules, &site.http.rules, &format!("site {name}"))?;
        }
        if !list.is_empty() {
            let mut new = GroupSpec::new(&name);
            servers::add(&mut new, &list.join("\n"), Some(80))
                .map_err(|cause| Failure::usage(format!("--servers: {cause}"), ""))?;
            group_of(spec, &site)?.replace_servers(new);
        }
        if check.is_some() {
            group_of(spec, &site)?.set_check_path(check.clone(), &[]);
        }
        spec.put_site(site).map_err(|error| Failure::usage(error.message, error.hint))
    };
    let committed = commit(context, &name, source, options, change).await?;
    committed.print(context.output, &format!("site {name} changed"))
}
