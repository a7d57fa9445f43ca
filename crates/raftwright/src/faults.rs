//! The faults that a program can inject into its node. `runtime/faults.rs` carries them out.

/// Faults that a program gives its own node, to see how the cluster reacts. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Faults {
    /// The node has no connections to other members. Clients still reach it.
    pub is_cut_off: bool,
    /// The node's clock runs ten times slower, and messages from other members arrive a quarter of a second
    /// late. Use it on all members at once. Leases last ten times as long.
    pub is_slow: bool,
}
