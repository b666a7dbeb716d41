//! Computes and verifies cookies.
//!
//! A cookie is the sequence number of the SYN-ACK. Its low seven bits hold the client's options, and bit 7 selects one of
//! two keys. The high 24 bits are a SipHash-2-4 of the addresses, the ports, the client's initial sequence number and
//! the cookie's low byte.

use std::hash::Hasher;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use holdfast_schema::flow::FlowKey;
use siphasher::sip::SipHasher24;

use super::{Cookie, SynOptions};
use crate::wire::proxy::address_bytes;

/// The keys that are in use. The type has no `Debug` implementation, so that no log can contain a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CookieKeys {
    /// The two keys whose cookies are accepted.
    pub keys: [[u64; 2]; 2],
    /// Whether new cookies use the second key.
    pub issues_second: bool,
}

impl CookieKeys {
    fn compute(&self, flow: &FlowKey, isn: u32, low_byte: u8) -> u32 {
        let [first, second] = self.keys[usize::from(low_byte >> 7)];
        let mut hasher = SipHasher24::new_with_keys(first, second);
        hasher.write(address_bytes(&flow.src));
        hasher.write(address_bytes(&flow.dst));
        hasher.write(&flow.src_port.to_be_bytes());
        hasher.write(&flow.dst_port.to_be_bytes());
        hasher.write(&isn.to_be_bytes());
        hasher.write_u8(low_byte);
        (hasher.finish() as u32) << 8 | u32::from(low_byte)
    }

    /// The cookie for a client's SYN.
    pub(crate) fn issue(&self, flow: &FlowKey, isn: u32, options: SynOptions) -> u32 {
        self.compute(flow, isn, options.pack(!flow.src.is_v4()) | u8::from(self.issues_second) << 7)
    }

    /// Returns the cookie that a client's first segment acknowledges, if that cookie is valid.
    pub fn verify(&self, flow: &FlowKey, seq: u32, ack: u32) -> Option<Cookie> {
        let (isn, cookie) = (seq.wrapping_sub(1), ack.wrapping_sub(1));
        (self.compute(flow, isn, cookie as u8) == cookie).then(|| Cookie::new(cookie))
    }
}

/// A pair of keys that the workers read. A reader may see a partly replaced key. That is harmless, because a key is
/// replaced only after its cookies have expired.
#[derive(Default)]
struct KeyPair {
    keys: [[AtomicU64; 2]; 2],
    /// The 1-based index of the key that new cookies use, or 0 while there are no keys.
    issuing: AtomicUsize,
}

impl KeyPair {
    fn set(&self, keys: Option<&CookieKeys>) {
        let words = keys.iter().flat_map(|keys| keys.keys.as_flattened());
        for (to, from) in self.keys.as_flattened().iter().zip(words) {
            to.store(*from, Ordering::Relaxed);
        }
        self.issuing
            .store(keys.map_or(0, |keys| usize::from(keys.issues_second) + 1), Ordering::Release);
    }

    fn get(&self) -> Option<CookieKeys> {
        let issues_second = self.issuing.load(Ordering::Acquire).checked_sub(1)? == 1;
        let load = |key: &[AtomicU64; 2]| key.each_ref().map(|half| half.load(Ordering::Relaxed));
        Some(CookieKeys { keys: self.keys.each_ref().map(load), issues_second })
    }
}

/// The SYN cookie keys: a pair that the cluster shares, and a pair that is private to this process. The private pair is
/// used while this director cannot claim cookies from the other directors.
#[derive(Default)]
pub struct KeyRing {
    shared: KeyPair,
    own: KeyPair,
    issues_own: AtomicBool,
}

impl KeyRing {
    /// Replaces the cluster's keys. Until the first call, no listener uses cookies or forwards SYNs without a session.
    pub fn set(&self, keys: &CookieKeys) {
        self.shared.set(Some(keys));
    }

    /// The cluster's keys.
    pub fn get(&self) -> Option<CookieKeys> {
        self.shared.get()
    }

    /// Replaces this process's private keys. If `issues` is true, new cookies use these keys.
    pub fn set_own(&self, keys: Option<&CookieKeys>, issues: bool) {
        self.own.set(keys);
        self.issues_own.store(issues && keys.is_some(), Ordering::Release);
    }

    /// Returns this process's private keys, or `None` if no cookie issued with them can still be valid.
    pub fn own(&self) -> Option<CookieKeys> {
        self.own.get()
    }

    /// The keys for new cookies.
    pub fn issuing(&self) -> Option<CookieKeys> {
        if self.issues_own.load(Ordering::Acquire) { self.own() } else { self.get() }
    }
}
