//! Verifies passwords against a file in the format of `htpasswd`.
//!
//! A proxy caches correct passwords until the file changes, and verifies uncached passwords on at most half of its
//! processors.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use ring::{digest, hmac};
use sha_crypt::{Params, sha256_crypt, sha512_crypt};

pub(crate) struct Passwords {
    users: BTreeMap<String, User>,
    /// The HMAC key that is used to remember correct passwords, and to compare hashes in constant time.
    key: hmac::Key,
}

struct User {
    scheme: Scheme,
    hash: String,
    /// The MAC of the last correct password. It lets the user's later requests skip the slow hash.
    remembered: Mutex<Option<hmac::Tag>>,
}

#[derive(Clone, Copy)]
enum Scheme {
    Bcrypt,
    ShaCrypt,
    Md5Crypt,
    Sha1,
}

impl Scheme {
    fn of(hash: &str) -> Option<Scheme> {
        let parts: Vec<&str> = hash.split('$').collect();
        match (&parts[..], parts.last()?.len()) {
            (["", "2a" | "2b" | "2y", _, _], 53) => Some(Scheme::Bcrypt),
            (["", "5", _, _, ..], 43) | (["", "6", _, _, ..], 86) => Some(Scheme::ShaCrypt),
            (["", "1" | "apr1", _, _], 22) => Some(Scheme::Md5Crypt),
            ([_], 33) if hash.starts_with("{SHA}") => Some(Scheme::Sha1),
            _ => None,
        }
    }
}

impl Passwords {
    /// Returns the users of all valid lines, and a message about the first problem. The message never quotes the file,
    /// because an invalid line may contain a plaintext password.
    pub fn parse(text: &str) -> (Passwords, Option<String>) {
        let (mut users, mut problem) = (BTreeMap::new(), None);
        let lines = (1..).zip(text.lines().map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let mut fields = line.split(':').map(str::trim);
            let (name, hash) =
                (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
            let cause = match Scheme::of(hash) {
                Some(_) if users.contains_key(name) => "it repeats a user; remove one of the lines",
                Some(scheme) if !name.is_empty() && !name.contains(char::is_control) => {
                    users.insert(
                        name.to_owned(),
                        User { scheme, hash: hash.to_owned(), remembered: Mutex::default() },
                    );
                    continue;
                }
                _ => "it is not USER:HASH with a supported hash; write it with `htpasswd -B`",
            };
            problem.get_or_insert_with(|| format!("line {number} is ignored, because {cause}"));
        }
        let problem =
            problem.or_else(|| users.is_empty().then(|| "the file has no users".to_owned()));
        (
            Passwords {
                users,
                key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            },
            problem,
        )
    }

    pub fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    pub fn is_remembered(&self, name: &str, password: &[u8]) -> bool {
        let tag = self.users.get(name).and_then(|user| *user.remembered.lock());
        tag.is_some_and(|tag| hmac::verify(&self.key, password, tag.as_ref()).is_ok())
    }

    /// Checks a password against the user's hash. This is slow, because password hashes are expensive by design.
    pub fn verify(&self, name: &str, password: &[u8]) -> bool {
        // For an unknown user, compute another user's hash, so that the response time does not reveal which users
        // exist.
        let known = self.users.get(name);
        let Some(user) = known.or_else(|| self.users.values().next()) else { return false };
        let hash = user.hash.as_str();
        let equals = |computed: String| {
            hmac::verify(
                &self.key,
                computed.as_bytes(),
                hmac::sign(&self.key, hash.as_bytes()).as_ref(),
            )
            .is_ok()
        };
        let matches = match user.scheme {
            Scheme::Bcrypt => bcrypt::verify(password, hash).unwrap_or(false),
            Scheme::ShaCrypt => sha_crypt(password, hash).is_some_and(equals),
            Scheme::Md5Crypt => md5_crypt(password, hash).is_some_and(equals),
            Scheme::Sha1 => {
                let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password);
                equals(format!("{{SHA}}{}", STANDARD.encode(digest)))
            }
        };
        let is_correct = matches && known.is_some();
        if is_correct {
            *user.remembered.lock() = Some(hmac::sign(&self.key, password));
        }
        is_correct
    }
}

/// Encodes the bytes of a digest in the base64 of crypt(3), in which the least significant bits come first.
fn encode(setting: &str, bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digits = bytes.chunks(3).flat_map(|group| {
        let number = group.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte));
        (0..=group.len()).map(move |digit| char::from(ALPHABET[(number >> (6 * digit)) % 64]))
    });
    format!("{setting}${}", String::from_iter(digits))
}

/// Computes SHA-crypt with the settings of `hash`. The library's own parser refuses salts with characters such as `_`.
fn sha_crypt(password: &[u8], hash: &str) -> Option<String> {
    let (setting, _) = hash.rsplit_once('$')?;
    let (start, salt) = setting.rsplit_once('$')?;
    let params = match start.split_once("$rounds=") {
        Some((_, rounds)) => Params::new(rounds.parse().ok()?).ok()?,
        None => Params::RECOMMENDED,
    };
    let is_256 = hash.starts_with("$5$");
    let digest = if is_256 {
        sha256_crypt(password, salt.as_bytes(), params).to_vec()
    } else {
        sha512_crypt(password, salt.as_bytes(), params).to_vec()
    };
    // Each group of three bytes takes one from each third of the digest, in a rotating order.
    let third = digest.len() / 3;
    let groups = (0..third).flat_map(|index| {
        let mut group = [2, 1, 0].map(|part| digest[index + part * third]);
        group.rotate_left(if is_256 { index % 3 } else { 2 * index % 3 });
        group
    });
    Some(encode(setting, &Vec::from_iter(groups.chain(digest[3 * third..].iter().copied()))))
}

/// Computes MD5-crypt with the variant and the salt of `hash`. It is implemented here because the crates `md5crypt` and
/// `pwhash` lack the variant `apr1`, which is still the default of `htpasswd`.
fn md5_crypt(password: &[u8], hash: &str) -> Option<String> {
    let (setting, _) = hash.rsplit_once('$')?;
    let salt = setting.rsplit_once('$')?.1.as_bytes();
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let length = password.len();
    let mut filler: Vec<u8> =
        md5(&[password, salt, password]).into_iter().cycle().take(length).collect();
    let bits = 0..usize::BITS - length.leading_zeros();
    filler.extend(bits.map(|bit| if (length >> bit) & 1 == 1 { 0 } else { password[0] }));
    let mut state = md5(&[password, setting.as_bytes(), &filler]);
    for round in 0..1_000 {
        let (first, last) =
            if round % 2 == 1 { (password, &state[..]) } else { (&state[..], password) };
        state = md5(&[
            first,
            if round % 3 > 0 { salt } else { &[] },
            if round % 7 > 0 { password } else { &[] },
            last,
        ]);
    }
    let order = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];
    Some(encode(setting, &order.map(|index| state[index])))
}
