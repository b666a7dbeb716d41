//! Rotates the keys of SYN cookies. This module does no I/O.
//!
//! All directors derive the key of an *epoch* from the cluster's secret and a shared clock. Each director broadcasts
//! its clock in its summary, and adopts the clock that has run longest. Rotation therefore needs neither a leader nor a
//! wall clock, and a director that starts does not disturb the others.
//!
//! An epoch lasts 30 s, and its key is an HMAC of the epoch under the CA's key.

use holdfast_director::syn_cookie::{CookieKeys, KeyRing};
use holdfast_node_cluster::summary::CookieClock;
use holdfast_schema::cluster::DirectorId;
use ring::hmac;

/// The time for which one key issues cookies. A cookie is valid for less than two epochs.
pub const EPOCH_MS: u64 = 30_000;

/// The tolerated clock difference between two directors. A key is accepted this long before its epoch begins.
const SKEW_MS: u64 = 3_000;

/// Identifies a cookie key by its clock's `origin` and its epoch number.
type KeyName = (u64, u64);

/// A director's clock and keys.
pub struct Rotation {
    /// The clock at the time `set_at_ms`.
    clock: CookieClock,
    set_at_ms: u64,
    slots: [Option<(KeyName, [u64; 2])>; 2],
}

fn derive(secret: &[u8], (origin, epoch): KeyName) -> [u64; 2] {
    let label = format!("holdfast syn cookie {origin} {epoch}");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label.as_bytes());
    let (words, _) = tag.as_ref().as_chunks();
    [words[0], words[1]].map(u64::from_le_bytes)
}

impl Rotation {
    /// Starts a new clock. Every start of the daemon must use a different `origin`.
    pub fn new(origin: u64, now_ms: u64) -> Rotation {
        Rotation {
            clock: CookieClock { origin, elapsed_ms: 0 },
            set_at_ms: now_ms,
            slots: [None; 2],
        }
    }

    /// The clock to send to the other directors.
    pub fn clock(&self, now_ms: u64) -> CookieClock {
        let elapsed_ms = self.clock.elapsed_ms + now_ms.saturating_sub(self.set_at_ms);
        CookieClock { elapsed_ms, ..self.clock }
    }

    /// Adopts another director's clock if it has run longer. If the two clocks are within `SKEW_MS` of each other, the
    /// smaller `origin` breaks the tie.
    pub fn observe(&mut self, other: CookieClock, now_ms: u64) {
        let own = self.clock(now_ms);
        let origin = match own.elapsed_ms.abs_diff(other.elapsed_ms) > SKEW_MS {
            true if other.elapsed_ms > own.elapsed_ms => other.origin,
            true => own.origin,
            false => own.origin.min(other.origin),
        };
        self.clock = CookieClock { origin, elapsed_ms: own.elapsed_ms.max(other.elapsed_ms) };
        self.set_at_ms = now_ms;
    }

    /// Advances the clock, and returns its new age. The other directors adopt the new age, because the oldest clock
    /// prevails.
    pub fn skip(&mut self, now_ms: u64, by_ms: u64) -> u64 {
        self.clock.elapsed_ms += by_ms;
        self.clock(now_ms).elapsed_ms
    }

    /// Returns the current keys. `secret` is called only to derive a new epoch's key, so changing the secret does not
    /// invalidate cookies that were already issued.
    pub fn keys(
        &mut self,
        now_ms: u64,
        secret: impl Fn() -> Option<Vec<u8>>,
    ) -> Option<CookieKeys> {
        let CookieClock { origin, elapsed_ms } = self.clock(now_ms);
        let newest = (elapsed_ms + SKEW_MS) / EPOCH_MS;
        for epoch in [newest.wrapping_sub(1), newest] {
            let (slot, name) = (&mut self.slots[(epoch % 2) as usize], (origin, epoch));
            if slot.is_none_or(|(current, _)| current != name) {
                *slot = Some((name, derive(&secret()?, name)));
            }
        }
        let keys = [self.slots[0]?.1, self.slots[1]?.1];
        Some(CookieKeys { keys, issues_second: elapsed_ms / EPOCH_MS % 2 == 1 })
    }
}

/// The keys that only this process has. No other director can accept a cookie issued with these keys, so accepting such
/// a cookie needs no vote.
#[derive(Default)]
pub struct OwnKeys {
    rotation: Option<Rotation>,
    /// The time until which cookies issued with these keys are accepted.
    needed_until_ms: u64,
}

impl OwnKeys {
    /// Updates this process's own keys in `ring`. New cookies use these keys only while too few directors are available
    /// to vote on cookies (`lacks_arbiters`).
    pub fn review(
        &mut self,
        (now_ms, lacks_arbiters): (u64, bool),
        (me, boot_count): (DirectorId, u64),
        secret: impl Fn() -> Option<Vec<u8>>,
        ring: &KeyRing,
    ) {
        if lacks_arbiters {
            self.needed_until_ms = now_ms + EPOCH_MS;
        }
        let secret = || Some([secret()?, format!(" {me} {boot_count}").into()].concat());
        let rotation = self.rotation.get_or_insert_with(|| Rotation::new(now_ms, now_ms));
        let keys = (now_ms < self.needed_until_ms).then(|| rotation.keys(now_ms, secret));
        ring.set_own(keys.flatten().as_ref(), lacks_arbiters);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(rotation: &mut Rotation, now_ms: u64, secret: u8) -> CookieKeys {
        rotation.keys(now_ms, || Some(vec![secret])).unwrap()
    }

    #[test]
    fn key_is_accepted_from_just_before_its_epoch_until_late_in_the_next() {
        let issued = keys(&mut Rotation::new(1, 0), EPOCH_MS, 0);
        let key = issued.keys[usize::from(issued.issues_second)];
        let mut other = Rotation::new(1, 0);
        let accepted = (0..200).filter(|s| keys(&mut other, s * 1_000, 0).keys.contains(&key));
        assert!(accepted.eq(27..87));
    }

    #[test]
    fn starting_director_adopts_the_running_clock() {
        let (mut running, mut starting) = (Rotation::new(9, 0), Rotation::new(1, 5));
        let before = keys(&mut running, 100_000, 0);
        running.observe(starting.clock(50), 100_000);
        starting.observe(running.clock(100_000), 50);
        assert!(keys(&mut running, 100_000, 0) == before && keys(&mut starting, 50, 0) == before);
    }

    #[test]
    fn clocks_converge_for_any_difference_in_age() {
        for (lead_ms, origin) in (0..2 * SKEW_MS).flat_map(|ms| [(ms, 1), (ms, 9)]) {
            let (mut one, mut other) = (Rotation::new(origin, 0), Rotation::new(5, lead_ms));
            for now_ms in [10_000, 11_000] {
                let sent = (one.clock(now_ms), other.clock(now_ms));
                one.observe(sent.1, now_ms + 20);
                other.observe(sent.0, now_ms + 20);
            }
            assert_eq!(one.clock(12_000).origin, other.clock(12_000).origin, "{lead_ms}");
        }
    }

    #[test]
    fn new_secret_applies_from_the_next_epoch() {
        let (mut changed, mut unchanged) = (Rotation::new(1, 0), Rotation::new(1, 0));
        assert!(keys(&mut changed, 0, 0) == keys(&mut changed, 1_000, 1));
        let (new, old) =
            (keys(&mut changed, EPOCH_MS, 1).keys, keys(&mut unchanged, EPOCH_MS, 0).keys);
        assert!(new[0] == old[0] && new[1] != old[1]);
    }

    #[test]
    fn own_keys_differ_between_processes_and_outlast_the_partition() {
        let keys = [(1, 1), (1, 2), (2, 1)].map(|(id, boot_count)| {
            let (mut own, ring) = (OwnKeys::default(), KeyRing::default());
            let states = [(0, false), (1, true), (2, false), (1 + EPOCH_MS, false)].map(|state| {
                own.review(state, (DirectorId(id), boot_count), || Some(vec![1]), &ring);
                (ring.issuing(), ring.own())
            });
            let keys = states[1].0;
            assert!(states == [(None, None), (keys, keys), (None, keys), (None, None)]);
            keys.unwrap()
        });
        assert!(keys[0] != keys[1] && keys[0] != keys[2]);
    }
}
