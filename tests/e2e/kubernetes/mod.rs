//! Tests `holdfast-kubernetes` with a real control plane and kube-proxy.
//!
//! etcd, the API server and the controller manager are real, and kube-proxy runs in its nftables and iptables modes.
//!
//! | selection | effect |
//! |---|---|
//! | `kubernetes::short::` | two labs without time targets, for CI |
//! | `kubernetes::full::` | ten labs with all cases. Pass `--test-threads 1`, and `--nocapture` to see the figures. |
//! | `HOLDFAST_CASES=rollout,affinity` | only the cases whose names contain one of these words |
//! | `HOLDFAST_KUBERNETES_BIN` | the controller's path, if it is not beside the other binaries |
//!
//! The cases follow `test/e2e/network/loadbalancer.go` in Kubernetes' repository, but permit no failed requests in a
//! rolling update, where that suite permits 5 %. That suite itself needs kubelets, and is not run. Further cases cover
//! annotations, shared addresses, draining, and failures of the controller, the API server and directors.
//!
//! A client retransmits a lost SYN after one second. The lab can lose a SYN for two reasons:
//!
//! - A director stalls for longer than `guard-timeout`, and then drops the waiting packets as `stale`.
//! - kube-proxy rejects a new Service's node port until it has applied the endpoints. The node limits the rate of these
//!   ICMP errors (`IcmpOutRateLimitHost`), so some SYNs get no reply.

/// Pairs each function with its name.
macro_rules! cases {
    ($($case:path),* $(,)?) => {
        &[$((stringify!($case), $case)),*]
    };
}

mod addresses;
mod changes;
mod draining;
mod failures;
mod full;
mod on_nodes;
mod scale;
mod short;
mod testbed;
mod traffic;
