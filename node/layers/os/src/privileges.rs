//! Checks at startup that the daemon has the Linux capabilities that it needs.

use caps::{CapSet, Capability};

/// The required capabilities and their purposes.
const REQUIRED: [(Capability, &str); 3] = [
    (Capability::CAP_NET_ADMIN, "routes, the TUN device and attaching XDP"),
    (Capability::CAP_NET_RAW, "AF_XDP sockets"),
    (Capability::CAP_BPF, "loading the XDP program"),
];

/// A message that names the missing capabilities, or `None` if none is missing.
pub fn missing() -> Option<String> {
    let has = |cap| {
        let held = |c| caps::has_cap(None, CapSet::Effective, c).unwrap_or(false);
        // Before Linux 5.8 there was no CAP_BPF, and BPF required CAP_SYS_ADMIN. CAP_SYS_ADMIN is still sufficient.
        held(cap) || (cap == Capability::CAP_BPF && held(Capability::CAP_SYS_ADMIN))
    };
    let absent: Vec<String> = REQUIRED
        .iter()
        .filter(|(cap, _)| !has(*cap))
        .map(|(cap, purpose)| format!("{cap} ({purpose})"))
        .collect();
    if absent.is_empty() {
        return None;
    }
    Some(format!(
        "holdfastd lacks {}; run it as root, or give it these capabilities and, to keep it responsive in every \
         situation, CAP_SYS_NICE, CAP_IPC_LOCK and CAP_SYS_RESOURCE",
        absent.join(", ")
    ))
}
