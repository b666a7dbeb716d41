//! Tests `holdfast-kubernetes` with a real control plane and kube-proxy. See docs/internals/kubernetes-tests.md.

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
