//! Converts DER, PKCS#12 and encrypted keys into plain PEM, so that a passphrase never leaves this machine. Anything else
//! is passed on unchanged, because the director validates the result.

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use holdfast_admin::Blob;
use holdfast_common::pem::{self, Pem};
use md5::{Digest, Md5};
use p12_keystore::Pkcs12Archive;
use p12_keystore::error::Error as Pkcs12Error;
use pkcs8::EncryptedPrivateKeyInfoRef;
use pkcs8::pkcs5::pbes2::Kdf;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

/// The directory of Let's Encrypt.
pub const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The limit on key derivation iterations. The key file specifies the count, so without a limit a file could make
/// decryption arbitrarily slow.
const MAX_ITERATIONS: u32 = 1_000_000;

#[derive(PartialEq, Debug, thiserror::Error)]
pub enum Unreadable {
    #[error("the passphrase is missing or wrong")]
    Passphrase,
    #[error(
        "the key's encryption is unsupported; remove it with `openssl pkey -in FILE -out NEW.pem`"
    )]
    Encryption,
    #[error(
        "the PKCS#12 file cannot be read ({0}); convert it with `openssl pkcs12 -in FILE -noenc -out NEW.pem`"
    )]
    Pkcs12(String),
}

fn key_block(der: &[u8]) -> Option<String> {
    let label = match PrivateKeyDer::try_from(der).ok()? {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Some(pem::encode(label, der))
}

pub fn to_pem(bytes: &[u8], passphrase: &str) -> Result<Blob, Unreadable> {
    let converted = match bytes {
        [0x30, 0x80, 2, 1, 3, ..]
        | [0x30, 0x82, _, _, 2, 1, 3, ..]
        | [0x30, 0x83, _, _, _, 2, 1, 3, ..] => Some(pkcs12(bytes, passphrase)?),
        _ if x509_parser::parse_x509_certificate(bytes).is_ok() => Some(certificates(bytes)),
        _ if EncryptedPrivateKeyInfoRef::try_from(bytes).is_ok() => {
            Some(decrypt(bytes, passphrase)?)
        }
        _ => key_block(bytes).or(unlock(bytes, passphrase)?),
    };
    Ok(Blob(converted.map_or_else(|| bytes.to_vec(), String::into_bytes)))
}

pub fn revocation_list_to_pem(file: Blob) -> Blob {
    match x509_parser::parse_x509_crl(&file.0) {
        Ok(_) => Blob(pem::encode("X509 CRL", &file.0).into_bytes()),
        Err(_) => file,
    }
}

fn certificates(mut der: &[u8]) -> String {
    let next = || {
        let rest = x509_parser::parse_x509_certificate(der).map_or(0, |(rest, _)| rest.len());
        der.split_off(..der.len() - rest)
            .filter(|one| !one.trim_ascii().is_empty())
            .map(|one| pem::encode("CERTIFICATE", one))
    };
    std::iter::from_fn(next).collect()
}

fn pkcs12(bytes: &[u8], passphrase: &str) -> Result<String, Unreadable> {
    let archive = Pkcs12Archive::from_pkcs12(bytes, passphrase).map_err(|error| match error {
        Pkcs12Error::MacError(_) => Unreadable::Passphrase,
        other => Unreadable::Pkcs12(other.to_string()),
    })?;
    let keys = archive.keys.iter().map(|bag| pem::encode("PRIVATE KEY", bag.key.as_der()));
    Ok(archive
        .certs
        .iter()
        .map(|bag| pem::encode("CERTIFICATE", bag.cert.as_der()))
        .chain(keys)
        .collect())
}

fn decrypt(der: &[u8], passphrase: &str) -> Result<String, Unreadable> {
    let key = EncryptedPrivateKeyInfoRef::try_from(der).map_err(|_| Unreadable::Encryption)?;
    match key.encryption_algorithm.pbes2().map(|scheme| &scheme.kdf) {
        Some(Kdf::Pbkdf2(kdf)) if kdf.iteration_count <= MAX_ITERATIONS => key
            .decrypt(passphrase)
            .ok()
            .and_then(|plain| key_block(plain.as_bytes()))
            .ok_or(Unreadable::Passphrase),
        _ => Err(Unreadable::Encryption),
    }
}

/// Decrypts the first encrypted key of a PEM file. Returns `None` if there is none.
fn unlock(bytes: &[u8], passphrase: &str) -> Result<Option<String>, Unreadable> {
    let blocks = pem::parse(bytes).unwrap_or_default();
    let Some(at) = blocks.iter().position(pem::is_encrypted) else { return Ok(None) };
    let data = blocks[at].contents();
    let encode = |block: &Pem| pem::encode(block.tag(), block.contents());
    let mut texts: Vec<String> = blocks.iter().map(encode).collect();
    texts[at] = match blocks[at].headers().get("DEK-Info") {
        Some(scheme) => decrypt_traditional(scheme, data.to_vec(), passphrase)?,
        None => decrypt(data, passphrase)?,
    };
    Ok(Some(texts.concat()))
}

/// Decrypts the format that OpenSSL wrote before version 3, whose key is derived with `EVP_BytesToKey`.
fn decrypt_traditional(
    scheme: &str,
    mut data: Vec<u8>,
    passphrase: &str,
) -> Result<String, Unreadable> {
    fn with<C: BlockCipherDecrypt + KeyInit>(
        key: &[u8],
        iv: &[u8],
        data: &mut [u8],
    ) -> Option<String> {
        key_block(
            cbc::Decryptor::<C>::new_from_slices(&key[..C::key_size()], iv)
                .ok()?
                .decrypt_padded::<Pkcs7>(data)
                .ok()?,
        )
    }
    let (cipher, hex) = scheme.split_once(',').ok_or(Unreadable::Encryption)?;
    let iv: Vec<u8> =
        (0..16).map_while(|n| u8::from_str_radix(hex.get(2 * n..2 * n + 2)?, 16).ok()).collect();
    let secret = [passphrase.as_bytes(), iv.get(..8).ok_or(Unreadable::Encryption)?].concat();
    let first = Md5::digest(&secret);
    let key = [first, Md5::new().chain_update(first).chain_update(secret).finalize()].concat();
    let decrypt = match cipher {
        "AES-128-CBC" => with::<aes::Aes128>,
        "AES-192-CBC" => with::<aes::Aes192>,
        "AES-256-CBC" => with::<aes::Aes256>,
        "DES-EDE3-CBC" => with::<des::TdesEde3>,
        _ => return Err(Unreadable::Encryption),
    };
    decrypt(&key, &iv, &mut data).ok_or(Unreadable::Passphrase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_of_openssl_become_plain_pem() {
        if !holdfast_test_support::installed(&["openssl"]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let openssl = |arguments: &str| {
            let output = std::process::Command::new("openssl")
                .current_dir(&dir)
                .args(arguments.split(' '))
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        openssl("req -x509 -newkey rsa:2048 -noenc -keyout key -out cert -subj /CN=a.test");
        let [cert, key, old] =
            ["x509 -in cert", "pkey -in key", "pkey -in key -traditional"].map(openssl);
        let both = [&cert[..], &key].concat();
        assert_eq!(
            to_pem(&openssl("x509 -in cert -outform der").repeat(2), "").unwrap().0,
            cert.repeat(2)
        );
        assert_eq!(
            to_pem(&openssl("pkcs8 -topk8 -nocrypt -in key -outform der"), "").unwrap().0,
            key
        );
        for (command, expected) in [
            ("pkey -in key -aes256", &key),
            ("pkey -in key -des3", &key),
            ("pkcs8 -topk8 -in key -outform der", &key),
            ("pkey -in key -traditional -aes256", &old),
            ("pkey -in key -traditional -des3", &old),
            ("pkcs12 -export -in cert -inkey key", &both),
            (
                "pkcs12 -export -in cert -inkey key -keypbe PBE-SHA1-3DES -certpbe PBE-SHA1-3DES -macalg sha1",
                &both,
            ),
        ] {
            let file = openssl(&format!("{command} -passout pass:sécret"));
            assert_eq!(
                to_pem(&file, "sécret").expect(command).0.trim_ascii(),
                expected.trim_ascii(),
                "{command}"
            );
            assert_eq!(to_pem(&file, ""), Err(Unreadable::Passphrase), "{command}");
        }
    }
}
