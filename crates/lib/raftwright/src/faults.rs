//! Faults that an application can inject into its own node. `runtime/faults.rs` implements them.

/// Faults to inject into a node, to observe how the cluster reacts. The default injects none.
///
/// Apply them with [`Node::set_faults`](crate::Node::set_faults).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Faults {
    /// Partitions the node from all other members. Clients can still reach it.
    pub is_cut_off: bool,
    /// Runs the node in slow motion. Its clock runs ten times slower, so leases last ten times as
    /// long, and messages from other members are delayed by 250 ms. Set this on all members at the
    /// same time.
    pub is_slow: bool,
}
