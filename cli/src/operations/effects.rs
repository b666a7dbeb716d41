//! Finds the configuration changes that end sessions without removing a listener or backend. The director's dry run
//! does not count these sessions.

use std::collections::HashMap;

use holdfast_schema::config::{ClusterSpec, GroupSpec, format_millis};

/// Describes the changes from `old` to `new` that end sessions but are not counted by the dry run.
pub fn uncounted(old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
    let mut effects = Vec::new();
    let listeners: HashMap<_, _> = old.listeners.iter().map(|l| (&l.name, &l.options)).collect();
    for listener in &new.listeners {
        let (Some(before), after) = (listeners.get(&listener.name), &listener.options) else {
            continue;
        };
        let has_lists = !(after.allow.is_empty() && after.deny.is_empty());
        if has_lists && (before.allow != after.allow || before.deny != after.deny) {
            effects.push(format!(
                "listener {} cuts off the connected clients that its new lists exclude",
                listener.name
            ));
        }
    }
    let groups: HashMap<_, _> = old.groups.iter().map(|group| (&group.name, group)).collect();
    for group in &new.groups {
        if let Some(before) = groups.get(&group.name).filter(|before| **before != group) {
            effects.extend(of_group(before, group));
        }
    }
    effects
}

fn of_group(before: &GroupSpec, group: &GroupSpec) -> Vec<String> {
    let deadlines: HashMap<_, _> =
        before.backends.iter().map(|b| (&b.name, b.drain_deadline_ms)).collect();
    let mut effects = Vec::new();
    for backend in &group.backends {
        let is_changed =
            deadlines.get(&backend.name).is_some_and(|old| *old != backend.drain_deadline_ms);
        if let Some(deadline) = backend.drain_deadline_ms.filter(|_| is_changed).map(format_millis)
        {
            effects.push(format!(
                "backend {}/{} loses its sessions at its deadline of {deadline}",
                group.name, backend.name
            ));
        }
    }
    if group.single_active {
        effects.push(format!(
            "if group {} gets another active backend, the former one's connections are reset",
            group.name
        ));
    }
    effects
}
