//! The layout of the API server's keys.
//!
//! | objects | key after the prefix |
//! |---|---|
//! | most built-in kinds | `RESOURCE/[NAMESPACE/]NAME` |
//! | Services and Endpoints | `services/specs/NAMESPACE/NAME`, `services/endpoints/NAMESPACE/NAME` |
//! | custom resources, their definitions and APIServices | `GROUP/RESOURCE/[NAMESPACE/]NAME` |
//!
//! A group always contains a dot, and a resource never does. Names contain no slash, so the number
//! of segments tells whether an object has a namespace.

/// Returns the key of the Namespace object.
pub fn namespace_key(prefix: &[u8], namespace: &str) -> Vec<u8> {
    [prefix, b"namespaces/", namespace.as_bytes()].concat()
}

/// Returns `true` for the keys of the objects in a namespace, and of the Namespace object itself.
pub fn is_in_namespace(prefix: &[u8], namespace: &str, key: &[u8]) -> bool {
    let Some((resource, rest)) = split_resource(prefix, key) else { return false };
    match rest.strip_prefix(namespace.as_bytes()) {
        Some([]) => resource == b"namespaces",
        Some([b'/', name @ ..]) => !name.is_empty() && !name.contains(&b'/'),
        _ => false,
    }
}

/// Splits a key into its resource, such as `pods` or `example.com/widgets`, and `[NAMESPACE/]NAME`.
pub(super) fn split_resource<'a>(prefix: &[u8], key: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let path = key.strip_prefix(prefix)?;
    let mut slashes = (0..path.len()).filter(|&at| path[at] == b'/');
    let mut end = slashes.next()?;
    if &path[..end] == b"services" || path[..end].contains(&b'.') {
        end = slashes.next()?;
    }
    Some((&path[..end], &path[end + 1..]))
}
