//! The ciphers for encryption at rest (AES-GCM, AES-CBC, secretbox), in upstream's formats: the
//! nonce or IV and other decryption parameters precede the ciphertext.

use aws_lc_rs::aead::{
    AES_128_GCM, AES_192_GCM, AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
};
use aws_lc_rs::cipher::{
    AES_128, AES_192, AES_256, AES_CBC_IV_LEN, DecryptionContext, EncryptionContext,
    PaddedBlockDecryptingKey, PaddedBlockEncryptingKey, UnboundCipherKey,
};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
use aws_lc_rs::iv::FixedLength;
use crypto_secretbox::aead::Aead;
use crypto_secretbox::{KeyInit, XSalsa20Poly1305};

/// Decryption failed. It deliberately has no details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unreadable;

const BOX_NONCE: usize = 24;
/// The length of the random info from which each value's key is derived.
pub(crate) const INFO: usize = 32;

/// A symmetric cipher. The AES-GCM ones authenticate `place`, so a value copied to another storage
/// key cannot be decrypted. AES-CBC and secretbox ignore it.
pub(crate) trait Cipher {
    fn seal(key: &[u8], place: &[u8], text: &[u8]) -> Result<Vec<u8>, Unreadable>;
    fn open(key: &[u8], place: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unreadable>;
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the kernel gives randomness");
    bytes
}

pub(crate) struct AesGcm;

fn gcm(key: &[u8]) -> Result<LessSafeKey, Unreadable> {
    let algorithm = match key.len() {
        16 => &AES_128_GCM,
        24 => &AES_192_GCM,
        _ => &AES_256_GCM,
    };
    UnboundKey::new(algorithm, key).map(LessSafeKey::new).map_err(|_| Unreadable)
}

impl Cipher for AesGcm {
    fn seal(key: &[u8], place: &[u8], text: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let nonce = random::<NONCE_LEN>();
        let mut out = [&nonce, text].concat();
        let key = gcm(key)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(place), &mut out[NONCE_LEN..]);
        out.extend_from_slice(tag.map_err(|_| Unreadable)?.as_ref());
        Ok(out)
    }

    fn open(key: &[u8], place: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>().ok_or(Unreadable)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut text = sealed.to_vec();
        let opened = gcm(key)?.open_in_place(nonce, Aad::from(place), &mut text);
        let len = opened.map_err(|_| Unreadable)?.len();
        text.truncate(len);
        Ok(text)
    }
}

pub(crate) struct AesCbc;

fn block(key: &[u8]) -> Result<UnboundCipherKey, Unreadable> {
    let algorithm = match key.len() {
        16 => &AES_128,
        24 => &AES_192,
        _ => &AES_256,
    };
    UnboundCipherKey::new(algorithm, key).map_err(|_| Unreadable)
}

impl Cipher for AesCbc {
    fn seal(key: &[u8], _: &[u8], text: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let iv = random::<AES_CBC_IV_LEN>();
        let key = PaddedBlockEncryptingKey::cbc_pkcs7(block(key)?).map_err(|_| Unreadable)?;
        let mut text = text.to_vec();
        let context = EncryptionContext::Iv128(FixedLength::from(iv));
        key.less_safe_encrypt(&mut text, context).map_err(|_| Unreadable)?;
        Ok([&iv, &text[..]].concat())
    }

    fn open(key: &[u8], _: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let (iv, sealed) = sealed.split_first_chunk::<AES_CBC_IV_LEN>().ok_or(Unreadable)?;
        let key = PaddedBlockDecryptingKey::cbc_pkcs7(block(key)?).map_err(|_| Unreadable)?;
        let mut text = sealed.to_vec();
        let context = DecryptionContext::Iv128(FixedLength::from(*iv));
        let len = key.decrypt(&mut text, context).map_err(|_| Unreadable)?.len();
        text.truncate(len);
        Ok(text)
    }
}

pub(crate) struct Secretbox;

fn secretbox(key: &[u8]) -> Result<XSalsa20Poly1305, Unreadable> {
    XSalsa20Poly1305::new_from_slice(key).map_err(|_| Unreadable)
}

impl Cipher for Secretbox {
    fn seal(key: &[u8], _: &[u8], text: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let nonce = random::<BOX_NONCE>();
        let sealed = secretbox(key)?.encrypt(&nonce.into(), text).map_err(|_| Unreadable)?;
        Ok([&nonce, &sealed[..]].concat())
    }

    fn open(key: &[u8], _: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let (nonce, sealed) = sealed.split_first_chunk::<BOX_NONCE>().ok_or(Unreadable)?;
        secretbox(key)?.decrypt(&(*nonce).into(), sealed).map_err(|_| Unreadable)
    }
}

/// AES-GCM with a key per value, derived from a seed.
pub(crate) struct DerivedGcm;

fn derived(seed: &[u8], info: &[u8]) -> Result<[u8; 32], Unreadable> {
    let mut key = [0; 32];
    let seed = Prk::new_less_safe(HKDF_SHA256, seed);
    let info = [info];
    let out = seed.expand(&info, HKDF_SHA256).map_err(|_| Unreadable)?;
    out.fill(&mut key).map_err(|_| Unreadable)?;
    Ok(key)
}

impl Cipher for DerivedGcm {
    fn seal(seed: &[u8], place: &[u8], text: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let info = random::<INFO>();
        let sealed = AesGcm::seal(&derived(seed, &info)?, place, text)?;
        Ok([&info, &sealed[..]].concat())
    }

    fn open(seed: &[u8], place: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let (info, sealed) = sealed.split_first_chunk::<INFO>().ok_or(Unreadable)?;
        AesGcm::open(&derived(seed, info)?, place, sealed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round<C: Cipher>(key: &[u8], authenticates: bool) {
        let sealed = C::seal(key, b"/a", b"a secret").expect("sealed");
        assert_ne!(C::seal(key, b"/a", b"a secret"), Ok(sealed.clone()), "nonces repeat");
        assert_eq!(C::open(key, b"/a", &sealed).as_deref(), Ok(&b"a secret"[..]));
        assert_eq!(C::open(key, b"/b", &sealed).is_err(), authenticates);
        assert!(C::open(key, b"/a", &sealed[..sealed.len() - 1]).is_err());
        assert!(C::open(key, b"/a", b"").is_err());

        for index in 0..key.len() {
            let mut wrong_key = key.to_vec();
            wrong_key[index] ^= 1;

            // AES-CBC has no tag: a wrong key sometimes gives garbage with valid padding.
            let opened = C::open(&wrong_key, b"/a", &sealed);
            assert_ne!(opened.as_deref(), Ok(&b"a secret"[..]), "key byte {index} is ignored");
            assert!(opened.is_err() || !authenticates);
        }
    }

    #[test]
    fn ciphertext_decrypts_only_with_its_key_and_storage_path() {
        for size in [16, 24, 32] {
            round::<AesGcm>(&[7; 32][..size], true);
            round::<AesCbc>(&[7; 32][..size], false);
        }
        round::<Secretbox>(&[7; 32], false);
        round::<DerivedGcm>(&[7; 32], true);
    }
}
