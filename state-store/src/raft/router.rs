//! Divides groups among several drivers, and passes each input to the drivers that it concerns.
//!
//! The division is local. Messages name only groups, so directors may have different numbers of drivers.

use super::driver::{Input, Routes};
use super::shell::Handle;
use crate::codec::subscription::Subscriptions;

/// The index of the driver that runs a group. Each driver runs a range of consecutive groups. Consecutive groups have
/// different leaders, so the groups that this director leads are spread over its drivers. The last driver receives, and
/// rejects, the inputs for unknown groups.
pub fn driver_of(group: u16, groups: usize, drivers: usize) -> usize {
    (usize::from(group) * drivers / groups.max(1)).min(drivers - 1)
}

/// A handle for sending inputs to the drivers of a set of groups.
pub struct Router {
    drivers: Vec<Handle>,
    groups: usize,
}

impl Router {
    /// Creates the router for groups that are divided according to [`driver_of`].
    pub fn new(drivers: Vec<Handle>, groups: usize) -> Router {
        Router { drivers, groups }
    }

    /// See [`Handle::send`]. Returns false if any driver has not accepted its part of the input.
    pub fn send(&self, input: Input) -> bool {
        if let [only] = self.drivers.as_slice() {
            return only.send(input);
        }
        let group = match input {
            Input::Raft(from, messages) => {
                let parts = self.split(messages, |message| message.address.group);
                return self
                    .send_each(parts.map(|p| (!p.is_empty()).then(|| Input::Raft(from, p))));
            }
            Input::Subscriptions(from, Subscriptions { polls, replies }) => {
                let parts = self.split(polls, |p| p.shard).zip(self.split(replies, |r| r.shard));
                return self.send_each(parts.map(|(polls, replies)| {
                    let part = Subscriptions { polls, replies };
                    (part != Subscriptions::default()).then(|| Input::Subscriptions(from, part))
                }));
            }
            Input::Snapshot(_, address, ..) | Input::SnapshotSent(address, _) => address.group,
            Input::Propose(group, ..)
            | Input::Forwarded(group, _)
            | Input::Confirm(group, _)
            | Input::CatchUp(group, _)
            | Input::Barrier(group, _)
            | Input::LogEnd(group, _)
            | Input::Recover(group, ..) => group,
            Input::FeedReady => return self.broadcast(|| Input::FeedReady),
            Input::Written => return self.broadcast(|| Input::Written),
            Input::Members(routes) => return self.broadcast(|| Input::Members(routes.clone())),
            Input::Steady(steady) => return self.broadcast(|| Input::Steady(steady)),
            Input::SinkAttached => return self.broadcast(|| Input::SinkAttached),
            Input::Resign => return self.broadcast(|| Input::Resign),
            Input::HandOver => return self.broadcast(|| Input::HandOver),
            Input::Follow(generation) => return self.broadcast(|| Input::Follow(generation)),
            Input::Stop => return self.broadcast(|| Input::Stop),
        };
        self.drivers[driver_of(group, self.groups, self.drivers.len())].send(input)
    }

    /// Partitions `items` into one list per driver, preserving their order.
    fn split<T>(&self, items: Vec<T>, group: fn(&T) -> u16) -> impl Iterator<Item = Vec<T>> {
        let mut parts: Vec<Vec<T>> = self.drivers.iter().map(|_| Vec::new()).collect();
        for item in items {
            parts[driver_of(group(&item), self.groups, self.drivers.len())].push(item);
        }
        parts.into_iter()
    }

    fn send_each(&self, inputs: impl Iterator<Item = Option<Input>>) -> bool {
        let mut accepted = true;
        for (driver, input) in self.drivers.iter().zip(inputs) {
            accepted &= input.is_none_or(|input| driver.send(input));
        }
        accepted
    }

    fn broadcast(&self, input: impl Fn() -> Input) -> bool {
        self.send_each(std::iter::repeat_with(input).map(Some))
    }

    /// See [`Handle::set_members`].
    pub fn set_members(&self, routes: impl Fn() -> Routes) {
        self.drivers.iter().for_each(|driver| driver.set_members(&routes));
    }

    /// See [`Handle::notify_attached`].
    pub fn notify_attached(&self) {
        self.drivers.iter().for_each(Handle::notify_attached);
    }

    /// See [`Handle::set_steady`].
    pub fn set_steady(&self, steady: bool) -> bool {
        self.drivers.iter().filter(|driver| driver.set_steady(steady)).count() > 0
    }

    /// See [`Handle::is_steady`].
    pub fn is_steady(&self) -> bool {
        self.drivers.iter().all(Handle::is_steady)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_divided_evenly_and_unknown_ones_have_a_driver() {
        let drivers = [0, 1, 2, 3, 4, 5, 6, 7, 8, u16::MAX].map(|group| driver_of(group, 8, 3));
        assert_eq!(drivers, [0, 0, 0, 1, 1, 1, 2, 2, 2, 2]);
    }
}
