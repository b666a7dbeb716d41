//! Turns a [`ProxyConfig`] into a [`Routing`], and carries state from one configuration to the next.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{
    ErrorPage, Keys, ListenerProtocol, ListenerSpec, RuleSpec, SiteListener,
};
use holdfast_schema::proxy::{MAX_UNUSABLE_BACKENDS, ProxyConfig, ProxyGroup};
use http::{HeaderValue, StatusCode};
use ring::hmac;

use super::cookie::Cookie;
use super::edits::Edits;
use super::group::{Backend, BackendState, Group};
use super::hosts::Hosts;
use super::matcher::Matcher;
use super::prefixes::AccessList;
use super::queue::Queue;
use super::redirect::Redirect;
use super::restrictions::{Inherited, Restrictions};
use super::rewrite::Rewrite;
use super::trust::Trust;
use super::usability::Usability;
use super::{Action, Listener, Report, Routing, Rule, Target, Timeouts, derive, leading};
use crate::access_log::{AccessLogs, ListenerLog};
use crate::files::Files;
use crate::limits::QUEUED;
use crate::metrics::{ListenerMetrics, Metrics, NO_RULE};
use crate::tls::TlsConfigs;

pub(crate) struct Compiler {
    metrics: Arc<Metrics>,
    logs: AccessLogs,
    pub files: Files,
    tls: TlsConfigs,
    /// The last usable version of each listener and site. Its matcher is kept, because regular expressions are slow to
    /// compile.
    specs: Specs,
    groups: BTreeMap<String, Arc<Group>>,
    /// The state of each backend. A removed backend keeps its entry until its last request has ended.
    backends: BTreeMap<BackendId, Weak<BackendState>>,
    last_pool: u64,
    probe_interval: Duration,
    logged_problems: Vec<String>,
}

type Specs = BTreeMap<String, (ListenerSpec, Arc<Matcher>)>;

/// The context in which a site's listener is compiled.
#[derive(Clone, Copy)]
struct Site<'a> {
    name: &'a str,
    /// The declared listener at the site's address.
    front: &'a Listener,
    front_spec: &'a ListenerSpec,
    front_list: &'a Option<Arc<AccessList>>,
}

/// The values that all listeners of one configuration share.
struct Common<'a> {
    old_specs: Specs,
    old_groups: BTreeMap<String, Arc<Group>>,
    config: &'a ProxyConfig,
    secret: hmac::Key,
    challenges: Arc<BTreeMap<String, String>>,
}

impl Compiler {
    pub fn new(
        metrics: Arc<Metrics>,
        logs: AccessLogs,
        files: Files,
        probe_interval: Duration,
    ) -> Compiler {
        Compiler {
            metrics,
            logs,
            files,
            tls: TlsConfigs::default(),
            specs: BTreeMap::new(),
            groups: BTreeMap::new(),
            backends: BTreeMap::new(),
            last_pool: 0,
            probe_interval,
            logged_problems: Vec::new(),
        }
    }

    /// Returns the routing, and a message for each unusable part of the configuration.
    pub fn compile(&mut self, config: &ProxyConfig) -> (Routing, Vec<String>) {
        let mut problems = self.tls.update(config);
        let mut common = Common {
            old_specs: std::mem::take(&mut self.specs),
            old_groups: BTreeMap::new(),
            config,
            secret: hmac::Key::new(hmac::HMAC_SHA256, config.secret.0.as_bytes()),
            challenges: Arc::new(config.challenges.clone()),
        };
        self.backends.retain(|_, state| state.strong_count() > 0);
        let groups = config.groups.iter();
        let groups = groups.map(|(name, group)| (name.clone(), self.group(name, group, &common)));
        let groups = groups.collect();
        common.old_groups = std::mem::replace(&mut self.groups, groups);
        self.retire_usability(&common.old_groups);
        let mut sites: BTreeMap<&str, Vec<&SiteListener>> = BTreeMap::new();
        for site in &config.sites {
            sites.entry(&site.spec.name).or_default().push(site);
        }

        let mut routing = Routing {
            lips: config.lips.clone(),
            header_key: config.header_key,
            fronts: BTreeMap::new(),
        };
        for spec in config.listeners.iter().filter(|spec| spec.protocol.is_proxied()) {
            let Some(mut listener) = self.usable(spec, None, &common, &mut problems) else {
                continue;
            };
            if let Some(sites) = sites.get(spec.name.as_str()) {
                listener.sites = self.sites(sites, (&listener, spec), &common, &mut problems);
            }
            let spec = &self.specs[&spec.name].0;
            let fronts = routing.fronts.entry(spec.vip).or_default();
            let position = if spec.options.ports.is_none() { 0 } else { fronts.len() };
            fronts.insert(position, (spec.ports(), Arc::new(listener)));
        }

        for problem in problems.iter().filter(|problem| !self.logged_problems.contains(problem)) {
            tracing::warn!("{problem}");
        }
        self.logged_problems.clone_from(&problems);
        (routing, problems)
    }

    /// Compiles a listener or site. If that fails, reports the cause and compiles its last usable version.
    fn usable(
        &mut self,
        spec: &ListenerSpec,
        site: Option<Site>,
        common: &Common,
        problems: &mut Vec<String>,
    ) -> Option<Listener> {
        let label = site.map_or(spec.name.clone(), |site| format!("{}/{}", spec.name, site.name));
        let old = common.old_specs.get(&label);
        let matcher = match old {
            Some((old, matcher)) if old == spec => Ok(matcher.clone()),
            _ => Matcher::new(&spec.options.http.rules).map(Arc::new),
        };
        let (spec, listener) =
            match matcher.and_then(|m| self.listener(spec, &label, site, m, common)) {
                Ok(listener) => (spec, listener),
                Err(error) => {
                    problems.push(format!("listener `{label}` was not applied: {error:#}"));
                    let (old, matcher) = old?;
                    for name in old.groups() {
                        if let Some(group) = common.old_groups.get(name) {
                            self.groups.entry(name.to_owned()).or_insert_with(|| group.clone());
                        }
                    }
                    (old, self.listener(old, &label, site, matcher.clone(), common).ok()?)
                }
            };
        self.specs.insert(label, (spec.clone(), listener.matcher.clone()));
        Some(listener)
    }

    /// Compiles the sites of one listener. The hosts of its own rules compete with theirs.
    fn sites(
        &mut self,
        sites: &[&SiteListener],
        (front, front_spec): (&Listener, &ListenerSpec),
        common: &Common,
        problems: &mut Vec<String>,
    ) -> Hosts<Option<Arc<Listener>>> {
        let mut hosts = Hosts::default();
        for host in front_spec.options.http.rules.iter().flat_map(|rule| &rule.hosts) {
            hosts.insert(host, None);
        }
        let front_list = &access_list(front_spec);
        for lowered in sites {
            let site = Site { name: &lowered.site, front, front_spec, front_list };
            let listener = self.usable(&lowered.spec, Some(site), common, problems).map(Arc::new);
            for host in &lowered.hosts {
                hosts.insert(host, listener.clone());
            }
        }
        hosts
    }

    /// The access log of a listener. A site shares that of its listener, unless it has settings of its own.
    fn log(
        &self,
        spec: &ListenerSpec,
        site: Option<Site>,
        metrics: &Arc<ListenerMetrics>,
    ) -> Option<Arc<ListenerLog>> {
        let metrics = metrics.clone();
        let count = move |reason, lines| metrics.dropped_lines(reason, lines);
        let Some(site) = site else {
            return self.logs.listener(&spec.name, &spec.options.http, count);
        };
        let keys = ["access-log", "access-log-format", "access-log-days"];
        if keys.iter().all(|key| spec.same(site.front_spec, key)) {
            return site.front.default.report.log.clone();
        }
        self.logs.listener(site.name, &spec.options.http, count)
    }

    /// Counts the requests of the proxy's other processes against the backends' limits.
    pub fn set_sibling_requests(&self, requests: &BTreeMap<BackendId, u64>) {
        for group in self.groups.values() {
            for backend in &group.backends {
                let count = requests.get(&backend.spec.id).copied().unwrap_or(0);
                backend.state.sibling_requests.store(count.try_into().unwrap_or(u32::MAX), SeqCst);
            }
            if !group.queue.is_empty() {
                group.queue.dispatch();
            }
        }
    }

    /// Reloads the files that have changed. Returns the problems found in the files and in the last configuration.
    pub fn reload_files(&self) -> Vec<String> {
        [self.logged_problems.clone(), self.files.reload()].concat()
    }

    pub fn requests_by_backend(&self) -> BTreeMap<BackendId, u32> {
        let counts = self
            .backends
            .iter()
            .filter_map(|(id, state)| Some((*id, state.upgrade()?.requests.load(Relaxed))));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the backends that are in service but keep failing, each with the cause.
    pub fn unusable_backends(&self) -> BTreeMap<BackendId, String> {
        let backends = self.groups.values().flat_map(|group| &group.backends);
        let serving = backends.filter(|backend| backend.spec.keeps_clients);
        let unusable =
            serving.filter_map(|backend| Some((backend.spec.id, backend.usability.problem()?)));
        unusable.take(MAX_UNUSABLE_BACKENDS).collect()
    }

    /// Stops the probes of each `Usability` record that is in `old_groups` but not in the current groups.
    fn retire_usability(&self, old_groups: &BTreeMap<String, Arc<Group>>) {
        let current = self.groups.values().flat_map(|group| &group.backends);
        let current: HashSet<_> = current.map(|backend| Arc::as_ptr(&backend.usability)).collect();
        for backend in old_groups.values().flat_map(|group| &group.backends) {
            if !current.contains(&Arc::as_ptr(&backend.usability)) {
                backend.usability.retire();
            }
        }
    }

    fn group(&mut self, name: &str, spec: &ProxyGroup, common: &Common) -> Arc<Group> {
        let tls = self.tls.backend(name);
        let keep_alive = spec.keep_alive_ms.map(millis);
        let unchanged = self.groups.get(name).filter(|old| {
            old.protocol == spec.protocol
                && (old.sends_host, old.keep_alive) == (spec.sends_host, keep_alive)
                && old.tls.as_ref().map(Arc::as_ptr) == tls.as_ref().map(Arc::as_ptr)
        });
        let previous = unchanged.iter().flat_map(|old| &old.backends);
        let previous: BTreeMap<BackendId, &Arc<Backend>> =
            previous.map(|old| (old.spec.id, old)).collect();
        let pool = unchanged.map(|old| old.pool).unwrap_or_else(|| {
            self.last_pool += 1;
            self.last_pool
        });
        let queue = match self.groups.get(name) {
            Some(old) => old.queue.clone(),
            None => Arc::new(Queue::new(self.metrics.group(name))),
        };
        let backends = spec.backends.iter().map(|backend| {
            let known = self.backends.entry(backend.id).or_default();
            let state = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&state);
            let same = previous.get(&backend.id).filter(|old| {
                (old.spec.address, old.spec.keeps_clients)
                    == (backend.address, backend.keeps_clients)
            });
            let subject = [name.as_bytes(), &backend.id.0.to_be_bytes()];
            Arc::new(Backend {
                spec: backend.clone(),
                group: name.to_owned(),
                tag: leading(&derive(&common.secret, "backend tag", &subject)),
                state,
                queue: queue.clone(),
                usability: same.map_or_else(
                    || Arc::new(Usability::new(self.probe_interval)),
                    |old| old.usability.clone(),
                ),
                metrics: self.metrics.backend(name, &backend.name),
            })
        });
        let group = Arc::new(Group {
            tag: leading(&derive(&common.secret, "group tag", &[name.as_bytes()])),
            protocol: spec.protocol,
            tls,
            sends_host: spec.sends_host,
            keep_alive,
            pool,
            backends: backends.collect(),
            queue: queue.clone(),
            queue_timeout: spec.queue_timeout_ms.map(millis),
            max_queued: spec.max_queued.map_or(QUEUED, |count| count as usize),
            turn: Default::default(),
        });
        if let Some(previous) = self.groups.get(name) {
            group.rescale_credits(previous);
        }
        queue.follow(&group);
        group
    }

    fn listener(
        &self,
        spec: &ListenerSpec,
        label: &str,
        site: Option<Site>,
        matcher: Arc<Matcher>,
        common: &Common,
    ) -> anyhow::Result<Listener> {
        let http = &spec.options.http;
        let metrics = self.metrics.listener(&spec.name);
        let log = self.log(spec, site, &metrics);
        let trust = Trust::new(http)?;
        let owned_headers = spec.owned_headers();
        let address = trust
            .as_ref()
            .and_then(Trust::address_header)
            .map(|name| format!("{name}: {{client}}"));
        // Some headers may be set only by the proxy, so add edits that remove the client's copies. `CleanRequest`
        // already removes them from the request's header, but only these edits apply to the trailers, which arrive
        // later.
        let identity =
            Edits::default().then(&Vec::from_iter(owned_headers.clone()), address.as_slice())?;
        let inherited = Inherited {
            name: label,
            options: &http.request,
            lists: site
                .and_then(|site| site.front_list.clone())
                .into_iter()
                .chain(access_list(spec))
                .collect(),
            secret: &common.secret,
            files: &self.files,
            target: &|name| {
                Target::new(
                    self.groups.get(name).map(|group| (group.clone(), 1)).into_iter().collect(),
                )
            },
        };
        let rule = |rule: &RuleSpec, label: String| -> anyhow::Result<Rule> {
            let login = inherited.logins(rule).find(|options| options.forward_auth.is_some());
            let request = (identity.clone())
                .then(login.map_or(&[], |options| &options.forward_auth_headers), &[])?
                .then(&http.remove_request_headers, &http.set_request_headers)?
                .then(&rule.remove_request_headers, &rule.set_request_headers)?;
            let restrictions =
                Restrictions::new(&inherited, rule, &label, &request.of_owned_headers())?
                    .map(Box::new);
            let response = Edits::default()
                .then(&http.remove_response_headers, &http.set_response_headers)?
                .then(&rule.remove_response_headers, &rule.set_response_headers)?;
            let pages =
                rule.request.error_pages.iter().chain(&http.request.error_pages).map(|text| {
                    let page = ErrorPage::parse(text)
                        .with_context(|| format!("{text:?} is not an error page"))?;
                    Ok((page.statuses, page.content_type, self.files.page(page.file)?))
                });
            let idle_ms = rule.idle_timeout_ms.unwrap_or(spec.idle_timeout_ms);
            let response_ms = rule.response_timeout_ms.or(http.response_timeout_ms);
            Ok(Rule {
                idle_timeout: millis(idle_ms),
                response_timeout: millis(response_ms.unwrap_or(idle_ms)),
                connect_timeout: millis(
                    rule.connect_timeout_ms.unwrap_or(http.connect_timeout_ms()),
                ),
                restrictions,
                request_body: rule.request.request_body.or(http.request.request_body),
                rewrite: rule
                    .rewrite
                    .as_ref()
                    .map(|target| Rewrite::new(rule, target))
                    .transpose()?,
                error_pages: pages.collect::<anyhow::Result<_>>()?,
                retry_status: rule
                    .request
                    .retry_status
                    .as_ref()
                    .or(http.request.retry_status.as_ref())
                    .cloned(),
                action: self.action(spec, rule, common)?,
                request_edits: request,
                response_edits: response,
                report: Arc::new(Report {
                    listener: metrics.clone(),
                    metrics: metrics.rule(&label),
                    rule: label,
                    log: log.clone(),
                }),
            })
        };
        let default = RuleSpec { redirect: http.redirect.clone(), ..RuleSpec::default() };
        let default = rule(&default, site.map_or(NO_RULE, |site| site.name).to_owned())?;
        let rules = http.rules.iter().enumerate().map(|(index, spec)| {
            let own = spec.label(index);
            let label = site.map_or(own.clone(), |site| format!("{}/{own}", site.name));
            rule(spec, label).with_context(|| format!("rule {own}"))
        });
        Ok(Listener {
            protocol: spec.protocol,
            sites: Hosts::default(),
            rules: rules.collect::<anyhow::Result<_>>()?,
            default,
            matcher,
            trust,
            owned_headers,
            serves_postgresql: http.alpn.iter().any(|name| name == "postgresql"),
            terminates_tls: crate::tls::terminates(spec),
            scheduler: spec.options.scheduler,
            hash_key: leading(&derive(&common.secret, "scheduler", &[])),
            backend_port: spec.options.backend_port,
            client_address: spec.options.client_address,
            timeouts: Timeouts {
                header: millis(http.header_timeout_ms()),
                idle: millis(spec.idle_timeout_ms),
            },
            cookie: http.cookie.map(|mode| Cookie::new(mode, spec, &common.secret)).transpose()?,
            gzip: http.gzip,
            keeps_header_case: http.keep_header_case,
            has_strict_header_names: http.strict_header_names,
            tls: self.tls.listener(label),
            challenges: common.challenges.clone(),
        })
    }

    fn action(
        &self,
        listener: &ListenerSpec,
        rule: &RuleSpec,
        common: &Common,
    ) -> anyhow::Result<Action> {
        let status = rule.status.map(final_status).transpose()?;
        if let Some(target) = &rule.redirect {
            let port = https_port(common.config, listener);
            return Ok(Action::Redirect(Redirect::new(target, status, port)?));
        }
        if let Some(status) = status {
            let content_type = rule.content_type.as_deref().unwrap_or("text/plain; charset=utf-8");
            return Ok(Action::Respond {
                status,
                content_type: HeaderValue::from_bytes(content_type.as_bytes())
                    .context("`content-type`")?,
                body: Bytes::from(rule.body.clone().unwrap_or_default()),
            });
        }
        let share = |name: &str, weight: u16| Some((self.groups.get(name)?.clone(), weight));
        let shares: Vec<_> = match &rule.group {
            Some(group) => share(group, 1).into_iter().collect(),
            None if !rule.split.is_empty() => {
                rule.split.iter().filter_map(|item| share(&item.group, item.weight)).collect()
            }
            None => match share(&listener.group, 1) {
                Some(share) => vec![share],
                None => return Ok(Action::NotFound),
            },
        };
        Ok(Action::Forward(Target::new(shares)))
    }
}

fn access_list(spec: &ListenerSpec) -> Option<Arc<AccessList>> {
    AccessList::new(&spec.options.allow, &spec.options.deny).map(Arc::new)
}

fn millis(millis: u32) -> Duration {
    Duration::from_millis(millis.into())
}

fn final_status(number: u16) -> anyhow::Result<StatusCode> {
    let status = StatusCode::from_u16(number).ok().filter(|status| !status.is_informational());
    status.with_context(|| format!("{number} is not the status of a final response"))
}

/// The port on which the listener's VIP serves HTTPS. Port 443 is preferred, and is also the default.
fn https_port(config: &ProxyConfig, from: &ListenerSpec) -> u16 {
    let port_of = |protocol| {
        let secure =
            config.listeners.iter().filter(|to| to.vip == from.vip && to.protocol == protocol);
        let ports =
            secure.map(|to| if to.ports().contains(443) { 443 } else { to.ports().first() });
        ports.min_by_key(|port| (*port != 443, *port))
    };
    port_of(ListenerProtocol::Https).or_else(|| port_of(ListenerProtocol::Tls)).unwrap_or(443)
}
