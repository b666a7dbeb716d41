//! Moves a certificate's secrets from an exposed storage key to a new one.

use holdfast_schema::cluster::{CertificateContent, Sealed};
use holdfast_state_store::keyring::{Keyring, StorageKey};

use super::acme::dns::TSIG_KEY;
use super::{EAB_KEY, PRIVATE_KEY};

/// Seals the secrets with `key`, except those whose old key is lost. An ACME certificate also becomes due at once, and
/// drops its order, whose private key is exposed too.
pub fn reseal(
    content: &CertificateContent,
    keyring: &Keyring,
    key: &StorageKey,
) -> CertificateContent {
    let mut content = content.clone();
    let secrets: Vec<(&str, Option<&mut Sealed>)> = match &mut content {
        CertificateContent::Authority(_) => Vec::new(),
        CertificateContent::Uploaded(keyed) => vec![(PRIVATE_KEY, Some(&mut keyed.key))],
        CertificateContent::Acme(acme) => {
            (acme.order, acme.next_attempt_s, acme.failures) = (None, 0, 0);
            vec![
                (PRIVATE_KEY, acme.issued.as_mut().map(|issued| &mut issued.key)),
                (TSIG_KEY, acme.settings.dns.as_mut().and_then(|dns| dns.key.as_mut())),
                (EAB_KEY, acme.settings.binding.as_mut().map(|binding| &mut binding.key)),
            ]
        }
    };
    for (purpose, sealed) in
        secrets.into_iter().filter_map(|(purpose, sealed)| Some((purpose, sealed?)))
    {
        if let Ok(secret) = keyring.unseal(purpose, sealed) {
            *sealed = key.seal(purpose, &secret);
        }
    }
    content
}
