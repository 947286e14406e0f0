//! FNV hashes, as in Go's `hash/fnv`. They are not collision resistant.
//!
//! The values end up in object names, checkpoints and kernel rules, so they must never change.

const BASIS_32: u32 = 0x811c_9dc5;
const PRIME_32: u32 = 0x0100_0193;
const BASIS_64: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME_64: u64 = 0x0100_0000_01b3;

/// 32-bit FNV-1.
pub fn fnv32<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u32 {
    bytes.into_iter().fold(BASIS_32, |hash, byte| hash.wrapping_mul(PRIME_32) ^ u32::from(*byte))
}

/// 32-bit FNV-1a.
pub fn fnv32a<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u32 {
    bytes.into_iter().fold(BASIS_32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(PRIME_32))
}

/// 64-bit FNV-1a.
pub fn fnv64a<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(BASIS_64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME_64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_published_vectors() {
        for (text, expected) in [
            ("", (0x811c_9dc5, 0x811c_9dc5, 0xcbf2_9ce4_8422_2325)),
            ("a", (0x050c_5d7e, 0xe40c_292c, 0xaf63_dc4c_8601_ec8c)),
            ("foobar", (0x31f0_b262, 0xbf9c_f968, 0x8594_4171_f739_67e8)),
        ] {
            let bytes = text.as_bytes();
            assert_eq!((fnv32(bytes), fnv32a(bytes), fnv64a(bytes)), expected, "{text:?}");
        }
    }
}
