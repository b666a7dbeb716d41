//! Holds the last known state of Kubernetes and Holdfast, and decides which requests to send and when.
//!
//! Every change names the generation or the resource version on which it is based. A decision from outdated state,
//! including that of a former leader, is therefore refused.

pub mod action;
pub mod condition;
mod entry;
mod events;
mod pace;
mod plan;
mod queue;
mod search;
mod slices;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use holdfast_admin::{OwnerDocument, ServiceDocument};

use self::action::{Action, Change, Outcome, Update};
use self::entry::{Entry, Plan};
use self::plan::Situation;
use self::queue::Queue;
use self::slices::Slices;
use super::addresses::claim::AddressClaim;
use super::addresses::{self, Claimant};
use super::mapping::detour::Detour;
use super::objects::{Kind, Node, Object};
use super::options::Options;
use super::scope::{Scope, service_name, shorten};

/// Ordinary work waits while this many requests are in progress. The limit for urgent work is twice as high.
const MAX_REQUESTS: usize = 6;
/// The maximum number of dry runs in progress. They do not count towards `MAX_REQUESTS`.
const MAX_TRIALS: usize = 4;
/// How long a Service with a new sharing key waits for its partners to get that key, before it leaves their address.
const PARTNER_DELAY: Duration = Duration::from_secs(30);

/// The numbers of Services by their state.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counts {
    pub served: usize,
    pub warning: usize,
    pub pending: usize,
}

pub struct Reconciler {
    scope: Scope,
    options: Options,
    /// The entries by the name of their service.
    entries: BTreeMap<String, Entry>,
    slices: Slices,
    nodes: BTreeMap<String, Node>,
    /// The kinds of Kubernetes object that the controller has fully listed and is now watching.
    current: BTreeSet<Kind>,
    /// The owner's document without its services, and the time at which the controller requested that document.
    grant: Option<(OwnerDocument, Instant)>,
    wants_listing: bool,
    /// The time at which Holdfast last accepted a change.
    accepted_at: Option<Instant>,
    /// The Services whose pods have changed or whose reconciliation has begun. They are handled before changes that
    /// affect all Services.
    urgent: Queue,
    ordinary: Queue,
    /// The Services that wait for a dry run.
    waiting: Queue,
    trials: usize,
    needs_allocation: bool,
    /// The next time at which a Service stops waiting for its partners.
    allocate_at: Option<Instant>,
    /// Whether Holdfast has refused a service while the owner is close to its limit on backends.
    is_crowded: bool,
    /// The reason why the services cannot be listed.
    outage: Option<String>,
    timers: BTreeSet<(Instant, String)>,
    in_progress: usize,
}

impl Reconciler {
    pub fn new(scope: Scope, options: Options) -> Reconciler {
        Reconciler {
            scope,
            options,
            entries: BTreeMap::new(),
            slices: Slices::default(),
            nodes: BTreeMap::new(),
            current: BTreeSet::new(),
            grant: None,
            wants_listing: false,
            accepted_at: None,
            urgent: Queue::default(),
            ordinary: Queue::default(),
            waiting: Queue::default(),
            trials: 0,
            needs_allocation: true,
            allocate_at: None,
            is_crowded: false,
            outage: None,
            timers: BTreeSet::new(),
            in_progress: 0,
        }
    }

    /// Ends a term as the leader. The next term needs new listings, because another leader may act in between.
    pub fn suspend(&mut self) {
        self.current.clear();
        (self.grant, self.in_progress, self.trials) = (None, 0, 0);
        self.entries.values_mut().for_each(Entry::abandon);
    }

    /// Whether the Kubernetes objects and the Holdfast services have all been listed. Until then, the controller makes
    /// no changes.
    pub fn is_current(&self) -> bool {
        self.current.len() == Kind::ALL.len() && self.grant.is_some()
    }

    pub fn update(&mut self, update: Update) {
        match update {
            Update::Changed(object) => self.store(object, true),
            Update::Deleted(object) => self.store(object, false),
            Update::Interrupted(kind) => drop(self.current.remove(&kind)),
            Update::Listed(kind, objects) => self.replace(kind, objects),
        }
    }

    fn replace(&mut self, kind: Kind, objects: Vec<Object>) {
        match kind {
            Kind::Node => self.nodes.clear(),
            Kind::EndpointSlice => self.slices = Slices::default(),
            Kind::Service => {
                let name = |object: &Object| match object {
                    Object::Service(service) => {
                        Some(service_name(&service.metadata.namespace, &service.metadata.name))
                    }
                    _ => None,
                };
                let listed: BTreeSet<_> = objects.iter().filter_map(name).collect();
                let absent = self.entries.iter_mut().filter(|(name, _)| !listed.contains(*name));
                absent.for_each(|(_, entry)| {
                    self.needs_allocation |= entry.set_service(None, AddressClaim::default())
                });
            }
        }
        let resumes = !self.current.remove(&kind) && kind == Kind::Service;
        for object in objects {
            self.store(object, true);
        }
        self.entries
            .values_mut()
            .filter(|_| resumes)
            .for_each(|entry| entry.resume(&self.scope.condition));
        self.current.insert(kind);
        self.plan_all();
    }

    fn store(&mut self, object: Object, exists: bool) {
        match object {
            Object::Service(service) => {
                let name = service_name(&service.metadata.namespace, &service.metadata.name);
                let is_running =
                    self.entries.get(&name).is_some_and(|entry| entry.running.is_some());
                let is_relevant = exists
                    && (is_running
                        || self.scope.serves(&service)
                        || self.scope.has_finalizer(&service)
                        || service.condition(&self.scope.condition).is_some());
                if is_relevant || self.entries.contains_key(&name) {
                    self.ordinary.push(&name);
                    let claim = if exists && self.scope.serves(&service) {
                        AddressClaim::of(&service)
                    } else {
                        AddressClaim::default()
                    };
                    self.needs_allocation |= self
                        .entries
                        .entry(name)
                        .or_default()
                        .set_service(is_relevant.then_some(service), claim);
                }
            }
            Object::EndpointSlice(slice) => {
                for name in self.slices.update(slice, exists) {
                    match self.entries.get(&name) {
                        Some(entry) if entry.running.is_some() && self.is_current() => {
                            self.urgent.push(&name)
                        }
                        Some(_) => self.ordinary.push(&name),
                        None => {}
                    }
                }
            }
            Object::Node(mut node) => {
                self.options.adapt(&mut node);
                if self.nodes.remove(&shorten(&node.name)).as_ref() != exists.then_some(&node)
                    && self.current.contains(&Kind::Node)
                {
                    self.plan_all();
                }
                self.nodes.extend(exists.then(|| (shorten(&node.name), node)));
            }
        }
    }

    /// Records a listing of the owner's services, which was requested at `requested_at`.
    pub fn list_services(&mut self, mut owner: OwnerDocument, requested_at: Instant) {
        let mut listed: BTreeMap<_, _> =
            owner.services.drain(..).map(|service| (service.name.clone(), service)).collect();
        for name in listed.keys() {
            self.entries.entry(name.clone()).or_default();
        }
        let used: usize = listed
            .values()
            .flat_map(|service| &service.spec.groups)
            .map(|group| group.backends.len())
            .sum();
        let is_full = owner.max_backends.is_some_and(|max| used > max as usize / 100 * 98);
        let is_crowded = is_full && self.entries.values().any(|entry| entry.refusal.is_some());
        let mut has_room = std::mem::replace(&mut self.is_crowded, is_crowded) != is_crowded
            || self.grant.as_ref().is_none_or(|(old, _)| {
                *old != OwnerDocument { draining_vips: old.draining_vips.clone(), ..owner.clone() }
            });
        if has_room {
            self.plan_all();
        }
        for (name, entry) in &mut self.entries {
            let mut running = listed.remove(name);
            if entry.holdfast.in_progress || entry.changed_at.is_some_and(|at| at >= requested_at) {
                continue;
            }
            if running.as_mut().is_none_or(|new| entry.search.observe(new.problem.take()))
                || entry.running != running
            {
                self.ordinary.push(name);
            }
            has_room |= frees_resources(entry.running.as_ref(), running.as_ref());
            entry.running = running;
        }
        self.needs_allocation = true;
        self.grant = Some((owner, requested_at));
        if has_room {
            self.retry_refused();
        }
    }

    /// Returns and clears the flag that requests a new listing of the services.
    pub fn take_listing_request(&mut self) -> bool {
        std::mem::take(&mut self.wants_listing)
    }

    fn plan_all(&mut self) {
        self.entries.keys().for_each(|name| self.ordinary.push(name));
    }

    fn retry_refused(&mut self) {
        for (name, entry) in self.entries.iter_mut().filter(|(_, entry)| !entry.refused.is_empty())
        {
            entry.refused.clear();

            self.ordinary.push(name);
        }
    }

    /// Records why the services cannot be listed. Until a listing has succeeded, every Service reports this reason.
    pub fn set_outage(&mut self, reason: Option<String>) {
        self.outage = reason;
    }

    fn allocate(&mut self, now: Instant) {
        let Some((grant, _)) = &self.grant else { return };
        for entry in self.entries.values_mut().filter(|entry| entry.has_new_key) {
            (entry.has_new_key, entry.key_changed_at) = (false, Some(now));
        }
        let waits_until =
            |entry: &Entry| Some(entry.key_changed_at? + PARTNER_DELAY).filter(|at| *at > now);
        self.allocate_at = self.entries.values().filter_map(waits_until).min();
        let mut claimants = Vec::from_iter(
            self.entries.iter().filter(|(_, entry)| !entry.claim.families.is_empty()).filter_map(
                |(name, entry)| {
                    let (published, running) =
                        (entry.service.as_ref()?.published(), entry.running.as_ref());
                    let claimant = Claimant {
                        name,
                        claim: &entry.claim,
                        published,
                        running,
                        previous: &entry.assignment.vips,
                        key_changed_at: entry.key_changed_at,
                        awaits_partners: waits_until(entry).is_some(),
                    };
                    running.is_none_or(|running| self.scope.owns(running)).then_some(claimant)
                },
            ),
        );
        claimants.sort_by_key(|claimant| &claimant.claim.created);
        let services = self
            .entries
            .values()
            .flat_map(|entry| &entry.running)
            .map(|service| (service, self.scope.owns(service)));
        let results = claimants.iter().zip(addresses::allocate(
            grant,
            &self.options.pools,
            &claimants,
            services,
        ));
        for (name, assignment) in Vec::from_iter(
            results.map(|(claimant, assignment)| (claimant.name.to_owned(), assignment)),
        ) {
            if let Some(entry) =
                self.entries.get_mut(&name).filter(|entry| entry.assignment != assignment)
            {
                entry.assignment = assignment;
                self.ordinary.push(&name);
            }
        }
    }

    /// Returns the requests to send now, each with the name of its service. The caller must pass each request's outcome
    /// to [`Reconciler::finish`].
    pub fn actions(&mut self, now: Instant) -> Vec<(String, Action)> {
        self.needs_allocation |= self.allocate_at.take_if(|at| *at <= now).is_some();
        while self.timers.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, name)) = self.timers.pop_first()
        {
            self.ordinary.push(&name);
        }
        if self.is_current() && std::mem::take(&mut self.needs_allocation) {
            self.allocate(now);
        }
        let mut actions = Vec::new();
        while let Some(name) = self.next_name() {
            for action in self.advance(&name, now).unwrap_or_default() {
                *self.counter(&action) += 1;
                actions.push((name.clone(), action));
            }
        }
        actions
    }

    fn next_name(&mut self) -> Option<String> {
        let reports_outage =
            self.grant.is_none() && self.outage.is_some() && self.current.contains(&Kind::Service);
        if !(self.is_current() || reports_outage) || self.in_progress >= 2 * MAX_REQUESTS {
            return None;
        }
        let urgent = self.urgent.pop();
        if urgent.is_some() || self.in_progress >= MAX_REQUESTS {
            return urgent;
        }
        self.ordinary.pop().or_else(|| (self.trials < MAX_TRIALS).then(|| self.waiting.pop())?)
    }

    fn counter(&mut self, action: &Action) -> &mut usize {
        if matches!(action, Action::Holdfast(Change::Try(_))) {
            &mut self.trials
        } else {
            &mut self.in_progress
        }
    }

    fn advance(&mut self, name: &str, now: Instant) -> Option<Vec<Action>> {
        self.wants_listing |= self.entries.get_mut(name)?.expire(now);
        let mut plan = self.plan(name)?;
        if plan
            .change
            .take_if(|change| matches!(change, Change::Try(_)) && self.trials >= MAX_TRIALS)
            .is_some()
        {
            self.waiting.push(name);
        }
        let entry = self.entries.get_mut(name)?;
        let actions = entry.start(plan, now);
        self.timers.extend(entry.deadline().map(|at| (at, name.to_owned())));
        // Keep a deleted service's entry until a newer listing arrives. Without the entry, a listing that was requested
        // before the deletion would add the service again.
        if entry.is_empty() && entry.changed_at < self.grant.as_ref().map(|(_, at)| *at) {
            self.entries.remove(name);
        }
        Some(actions)
    }

    fn plan(&self, name: &str) -> Option<Plan> {
        let entry = self.entries.get(name)?;
        let Some((grant, _)) = &self.grant else {
            return Some(plan::without_directors(
                &self.scope,
                entry.service.as_ref()?,
                self.outage.as_ref()?,
            ));
        };
        let Reconciler { scope, options, nodes, .. } = self;
        Some(
            Situation {
                scope,
                options,
                grant,
                nodes,
                slices: &self.slices.of(name),
                entry,
                is_crowded: self.is_crowded,
            }
            .plan(),
        )
    }

    /// Records the result of a request.
    pub fn finish(&mut self, name: &str, action: Action, outcome: Outcome, now: Instant) {
        *self.counter(&action) -= 1;
        self.urgent.push(name);
        let Some(entry) = self.entries.get_mut(name) else { return };
        match action {
            Action::Kubernetes(service, write) => {
                entry.finish_write(service.resource_version, write, &outcome, now)
            }
            Action::Holdfast(Change::Try(change)) => {
                entry.finish_trial(Detour::of(&change.spec), &outcome, now)
            }
            Action::Holdfast(change) => {
                let mut has_room = false;
                match &outcome {
                    Outcome::Done(new) => {
                        has_room = frees_resources(entry.running.as_ref(), new.as_ref());
                        self.accepted_at = Some(now);
                        self.needs_allocation |= has_room
                            || new.as_ref().is_some_and(|new| {
                                new.vips != entry.assignment.vips || entry.claim.families.is_empty()
                            });
                        if let (Some((grant, _)), Some(old), None) =
                            (&mut self.grant, &entry.running, new)
                        {
                            grant.draining_vips.extend(&old.vips);
                        }
                    }
                    Outcome::Conflict => self.wants_listing = true,
                    Outcome::Refused(_) | Outcome::Failed(_) => {}
                }
                entry.finish_change(change, outcome, now);
                if has_room {
                    self.retry_refused();
                }
            }
        }
    }

    /// The time at which [`Reconciler::actions`] must be called even without an update.
    pub fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.allocate_at).min()
    }

    /// Returns the error of a failed change. Failures from before the last accepted change are ignored.
    pub fn failure(&self) -> Option<&str> {
        let mut failures = self.entries.values().filter_map(|entry| entry.failure.as_ref());
        failures.find(|(at, _)| Some(*at) > self.accepted_at).map(|(_, reason)| reason.as_str())
    }

    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for entry in self.entries.values() {
            let Some(service) = entry.service.as_ref().filter(|service| self.scope.serves(service))
            else {
                continue;
            };
            if service.ingress().is_empty()
                || !entry.running.as_ref().is_some_and(|running| self.scope.owns(running))
            {
                counts.pending += 1;
            } else if !entry.events.warnings.is_empty() || entry.failure.is_some() {
                counts.warning += 1;
            } else {
                counts.served += 1;
            }
        }
        counts
    }
}

/// Whether a change may have made an address, a port or a listener available to another service.
fn frees_resources(old: Option<&ServiceDocument>, new: Option<&ServiceDocument>) -> bool {
    let resources = |service: &ServiceDocument| {
        let ports: Vec<_> = service
            .spec
            .listeners
            .iter()
            .map(|listener| (listener.protocol, listener.port))
            .collect();
        (service.vips.clone(), service.spec.sharing_key.clone(), ports)
    };
    old.is_some() && old.map(resources) != new.map(resources)
}
