//! Compresses each object with zstd, and then encrypts it if the target has a key.

use std::io;

use bytes::Bytes;
use raftwright_backup::Error;

use super::key::{BackupKey, DecryptError, ENCRYPTED_MAGIC};

/// The fastest standard zstd level. Higher levels gain little on keys and values, and take CPU time
/// away from the server.
const ZSTD_LEVEL: i32 = 1;

/// The first bytes of an unencrypted object, which is a zstd frame (RFC 8878).
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Maximum size of an object, both before and after packing. The largest log object has about half
/// this size. A larger object is corrupt, and must not be allowed to exhaust memory.
pub(super) const OBJECT_BYTES_MAX: usize = 64 << 20;

/// Compresses an object, and encrypts it if there is a key.
pub(super) fn pack(plain: &[u8], key: Option<&BackupKey>) -> io::Result<Vec<u8>> {
    let compressed = zstd::bulk::compress(plain, ZSTD_LEVEL)?;
    let packed = match key {
        Some(key) => key.encrypt(&compressed)?,
        None => compressed,
    };
    if plain.len().max(packed.len()) > OBJECT_BYTES_MAX {
        return Err(too_large());
    }
    Ok(packed)
}

/// Decrypts and decompresses an object.
///
/// If there is a key, an unencrypted object is rejected, because anyone with write access to the
/// target could have forged it.
pub(super) fn unpack(name: &str, packed: &[u8], key: Option<&BackupKey>) -> Result<Bytes, Error> {
    let other_key = |why: &str| Error::OtherKey { name: name.into(), why: why.into() };
    let plain = match (key, packed.starts_with(ENCRYPTED_MAGIC)) {
        (None, false) => decompress(packed),
        (None, true) => return Err(other_key("is encrypted, but no key was given")),
        (Some(_), false) if packed.starts_with(ZSTD_MAGIC) => {
            return Err(other_key("is not encrypted, but a key was given"));
        }
        (Some(_), false) => Err(io::Error::other("its header is invalid")),
        (Some(key), true) => match key.decrypt(packed) {
            Ok(compressed) => decompress(&compressed),
            Err(DecryptError::Corrupt) => {
                Err(io::Error::other("its authentication tag does not match"))
            }
            Err(DecryptError::OtherKey) => return Err(other_key("is encrypted with another key")),
        },
    };
    let corrupt = |error: io::Error| Error::Corrupt { name: name.into(), why: error.to_string() };
    plain.map(Bytes::from).map_err(corrupt)
}

fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let Ok(Some(size)) = zstd::zstd_safe::get_frame_content_size(compressed) else {
        return Err(io::Error::other("its header is invalid"));
    };
    if size > OBJECT_BYTES_MAX as u64 {
        return Err(too_large());
    }
    // This fails if the contents are larger than the header says.
    zstd::bulk::decompress(compressed, size as usize)
}

pub(super) fn too_large() -> io::Error {
    io::Error::other(format!("it exceeds the limit of {} MiB", OBJECT_BYTES_MAX >> 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decompression_bomb_is_corrupt() {
        let zeros = vec![0; OBJECT_BYTES_MAX + 1];
        let with_size = zstd::bulk::compress(&zeros, ZSTD_LEVEL).unwrap();
        let without_size = zstd::encode_all(&zeros[..], ZSTD_LEVEL).unwrap();
        let behind_a_small_frame = [pack(b"beer", None).unwrap(), with_size.clone()].concat();
        for bomb in [with_size, without_size, behind_a_small_frame] {
            assert!(matches!(unpack("name", &bomb, None), Err(Error::Corrupt { .. })));
        }
        assert!(pack(&zeros, None).is_err(), "an object that cannot be read must not be written");
    }
}
