//! Limits the memory that a decoder may use.

/// A memory limit that grows with the input: `base` bytes, plus `each` bytes per byte of input.
#[derive(Clone, Copy)]
pub struct Cap {
    pub base: u64,
    pub each: u64,
}

/// Runs a decoder and checks its peak memory use, its total allocated bytes and its number of
/// allocations. The number of allocations is a proxy for the running time.
pub fn within<T>(cap: Cap, length: usize, decode: impl FnOnce() -> T) -> T {
    let mut result = None;
    let used = allocation_counter::measure(|| result = Some(decode()));
    let most = cap.base + cap.each * length as u64;
    assert!(
        used.bytes_max <= most,
        "{} bytes in use at once, for an input of {length}: the limit is {most}",
        used.bytes_max
    );
    let all = most * 8;
    assert!(
        used.bytes_total <= all,
        "{} bytes in total, for an input of {length}: the limit is {all}",
        used.bytes_total
    );
    let steps = 256 + most / 8;
    assert!(
        used.count_total <= steps,
        "{} allocations, for an input of {length}: the limit is {steps}",
        used.count_total
    );
    result.expect("it was run")
}
