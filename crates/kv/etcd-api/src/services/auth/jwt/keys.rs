//! Parses JWT signing and verification keys in every encoding that etcd accepts.
//!
//! The `jsonwebtoken` crate accepts only one encoding per algorithm, so this module converts the
//! other encodings.

use aws_lc_rs::signature::{
    self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaKeyPair, RsaParameters,
    VerificationAlgorithm,
};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::Certificate;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Encode};
use x509_cert::spki::SubjectPublicKeyInfoRef;

/// Parses the contents of the `priv-key` and `pub-key` files. Returns the signing key, which is
/// `None` without a private key, and the verification key.
pub(super) fn read(
    algorithm: Algorithm,
    private: Option<&[u8]>,
    public: Option<&[u8]>,
) -> Result<(Option<EncodingKey>, DecodingKey), String> {
    if algorithm.family() == AlgorithmFamily::Hmac {
        let secret = private.unwrap_or_default();
        return match (EncodingKey::from_secret(secret), DecodingKey::from_secret(secret)) {
            (Ok(signing), Ok(verifying)) => Ok((Some(signing), verifying)),
            _ => Err(format!("{algorithm:?} needs a priv-key that is not empty")),
        };
    }

    let invalid = |option: &str| {
        format!(
            "{option} is not a valid key for {algorithm:?}; it must be unencrypted PEM, and an RSA \
             key must have 2048 to 8192 bits"
        )
    };
    let mut signing = None;
    let mut derived_public = None;
    if let Some(pem) = private {
        let (key, bits) = private_key(algorithm, pem).ok_or_else(|| invalid("priv-key"))?;
        signing = Some(key);
        derived_public = Some(bits);
    }
    let given_public = match public {
        Some(pem) => Some(public_key(algorithm, pem).ok_or_else(|| invalid("pub-key"))?),
        None => None,
    };

    let public = match (derived_public, given_public) {
        (Some(derived), Some(given)) if derived != given => {
            return Err("pub-key does not match priv-key".into());
        }
        (Some(key), _) | (None, Some(key)) => key,
        (None, None) => return Err("jwt requires priv-key or pub-key".into()),
    };
    let verifying = match algorithm.family() {
        AlgorithmFamily::Rsa => DecodingKey::from_rsa_der(&public),
        AlgorithmFamily::Ec => DecodingKey::from_ec_der(&public),
        _ => DecodingKey::from_ed_der(&public),
    };
    Ok((signing, verifying))
}

/// Parses a private key in PKCS #8, PKCS #1 or SEC 1 format. Returns the signing key and the raw
/// bytes of the matching public key.
fn private_key(algorithm: Algorithm, pem: &[u8]) -> Option<(EncodingKey, Vec<u8>)> {
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    let der = key.secret_der();
    let curve = match algorithm {
        Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
        Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8(der).ok()?;
            return Some((EncodingKey::from_ed_der(der), pair.public_key().as_ref().into()));
        }
        _ => {
            let pkcs1 = match key {
                // PKCS #8 wraps the PKCS #1 key as its third field, after the version and the
                // algorithm.
                PrivateKeyDer::Pkcs8(_) => Vec::<AnyRef<'_>>::from_der(der).ok()?.get(2)?.value(),
                _ => der,
            };
            let pair = RsaKeyPair::from_der(pkcs1).ok()?;
            return Some((EncodingKey::from_rsa_der(pkcs1), pair.public_key().as_ref().into()));
        }
    };
    let pair = EcdsaKeyPair::from_private_key_der(curve, der).ok()?;
    // The caller reports that the key is unusable.
    let pkcs8 = pair.to_pkcs8v1().ok()?;
    Some((EncodingKey::from_ec_der(pkcs8.as_ref()), pair.public_key().as_ref().into()))
}

/// Extracts the raw public key from a certificate, a `SubjectPublicKeyInfo` or a PKCS #1 public
/// key. Returns `None` if the key is not valid for `algorithm`.
fn public_key(algorithm: Algorithm, pem: &[u8]) -> Option<Vec<u8>> {
    let block = pem::parse(pem).ok()?;
    let der = match Certificate::from_der(block.contents()) {
        Ok(certificate) => certificate.tbs_certificate().subject_public_key_info().to_der().ok()?,
        Err(_) => block.into_contents(),
    };
    let info = SubjectPublicKeyInfoRef::from_der(&der);
    let bits = info.map_or(&der[..], |info| info.subject_public_key.raw_bytes());
    // Validate the key now. With a key of the wrong type or size, every token would be rejected
    // later without an explanation.
    let kind: &dyn VerificationAlgorithm = match algorithm {
        Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
        Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
        Algorithm::EdDSA => &signature::ED25519,
        _ => {
            let length = RsaParameters::public_modulus_len(bits).ok()?;
            if !(2048..=8192).contains(&length) {
                return None;
            }
            &signature::RSA_PKCS1_2048_8192_SHA256
        }
    };
    // The caller reports that the key is unusable.
    ParsedPublicKey::new(kind, bits).ok()?;
    Some(bits.into())
}
