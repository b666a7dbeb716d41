//! Computes the hash by which directors verify that their forwarding tables are equal.

use std::hash::Hasher;

use holdfast_schema::config::{
    ClientAddress, Keys, ListenerOptions, NewUdp, ReplicateAfter, Tunnel, UnknownSession, Value,
};
use holdfast_schema::session::ForwardingMode;
use siphasher::sip::SipHasher13;

use super::forwarding::ForwardingTables;

/// Hashes the tagged listener keys, or returns `None` if none of them is set. A key
/// at its default value does not affect the hash, so a release that adds a key computes the same hash as before.
pub(super) fn newer_keys_digest(options: &ListenerOptions) -> Option<u64> {
    let mut digest: Option<u64> = None;
    options.for_each_newer_key(&mut |key, _| {
        let mut hasher = SipHasher13::new();
        hasher.write(key.as_bytes());
        options.get(key).iter().for_each(|value| hash_value(value, &mut hasher));
        // The sum does not depend on the order in which the keys are declared.
        digest = Some(digest.unwrap_or(0).wrapping_add(hasher.finish()));
    });
    digest
}

fn hash_value(value: &Value, hasher: &mut SipHasher13) {
    match value {
        Value::Bool(value) => hasher.write_u8(u8::from(*value)),
        Value::Number(number) => hasher.write_u32(*number),
        Value::Text(text) => hasher.write(text.as_bytes()),
        Value::List(items) => items.iter().for_each(|item| hash_value(item, hasher)),
        Value::Table(fields) => {
            for (key, value) in fields {
                hasher.write(key.as_bytes());
                hash_value(value, hasher);
            }
        }
    }
    hasher.write_u8(0xff);
}

/// Returns the text that a listener's options contribute to `content_hash`. The text must never change, even if the
/// Rust types are renamed.
/// Newer keys are covered by `newer_keys_digest`.
fn option_bytes(options: &ListenerOptions) -> String {
    let ListenerOptions { fast_lane, reset_dead_after_ms, tunnel, client_address, mss, .. } =
        *options;
    // The first release had no options, and behaved as these values do.
    if (fast_lane, reset_dead_after_ms, tunnel, client_address, mss)
        == (true, None, Tunnel::Ipip, ClientAddress::None, None)
    {
        return String::new();
    }
    let optional = |number: Option<u32>| number.map_or("None".to_owned(), |n| format!("Some({n})"));
    let (reset, mss) = (optional(reset_dead_after_ms), optional(mss.map(u32::from)));
    let tunnel = match tunnel {
        Tunnel::Ipip => "Ipip",
        Tunnel::Gre => "Gre",
        Tunnel::Gue => "Gue",
    };
    let client_address = match client_address {
        ClientAddress::None => "None",
        ClientAddress::Toa => "Toa",
        ClientAddress::ProxyV2 => "ProxyV2",
        ClientAddress::ProxyV1 => "ProxyV1",
    };
    format!(
        "ListenerOptions {{ fast_lane: {fast_lane}, reset_dead_after_ms: {reset}, tunnel: {tunnel}, \
         client_address: {client_address}, mss: {mss} }}"
    )
}

/// Hashes everything that determines how new sessions are handled. The hash does not depend on the director or on the
/// time. Directors of different releases compare this hash, so its input must not change for an existing configuration.
pub(super) fn content_hash(tables: &ForwardingTables) -> u64 {
    let mut hasher = SipHasher13::new_with_key(&tables.bucket_key.0);
    for shard in holdfast_schema::bucket::Bucket::all().map(|bucket| tables.shards.shard(bucket)) {
        hasher.write_u16(shard.0);
    }
    for listener in &tables.listeners {
        hasher.write_u32(listener.id.0);
        hasher.write(&listener.vip.0);
        hasher.write_u16(listener.port);
        hasher.write_u8(listener.protocol.number());
        hasher.write_u8(match listener.mode {
            ForwardingMode::FullNat => 0,
            ForwardingMode::Dnat => 1,
            ForwardingMode::DsrL2 => 2,
            ForwardingMode::DsrTunnel => 3,
        });
        hasher.write_u64(match listener.replicate_after {
            ReplicateAfter::Millis(ms) => u64::from(ms),
            ReplicateAfter::Never => u64::MAX,
        });
        hasher.write_u32(listener.idle_timeout_ms);
        hasher.write_u8(u8::from(listener.unknown_session == UnknownSession::Reset));
        hasher.write_u8(u8::from(listener.new_udp == NewUdp::Ask));
        hasher.write_u64(listener.group.map_or(u64::MAX, |group| u64::from(group.0)));
        hasher.write(option_bytes(&listener.options).as_bytes());
        listener.digest.into_iter().for_each(|digest| hasher.write_u64(digest));
    }
    let mut backends: Vec<_> = tables.backends.iter().map(|(id, backend)| (*id, backend)).collect();
    backends.sort_unstable_by_key(|(id, _)| *id);
    for (_, backend) in backends {
        hasher.write_u32(backend.id.0);
        hasher.write_u32(backend.group.0);
        hasher.write(&backend.addr.0);
        hasher.write_u16(backend.port);
        hasher.write_u16(backend.weight);
        hasher.write_u8(u8::from(backend.draining) << 1 | u8::from(backend.healthy));
        backend.max_connections.into_iter().for_each(|limit| hasher.write_u32(limit));
    }
    let mut groups: Vec<_> = tables.schedules.iter().collect();
    groups.sort_by_key(|(id, _)| **id);
    for (id, schedule) in groups {
        hasher.write_u32(id.0);
        // These values determine the Maglev table, and are much shorter than its slots.
        hasher.write_u32(schedule.maglev.size() as u32);
        for (backend, weight) in &schedule.eligible {
            hasher.write_u32(backend.0);
            hasher.write_u16(*weight);
        }
    }
    hasher.finish()
}
