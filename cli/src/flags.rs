//! Derives command-line flags from the key table, which defines the type, range and description of every configuration
//! key. A key that is added to the table gets its flag without any change here.

use std::ffi::OsStr;
use std::marker::PhantomData;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use holdfast_config::decode;
use holdfast_schema::config::keys::{Key, Kind, Presence};
use holdfast_schema::config::{
    BackendSpec, DiscoverySpec, Fields, GroupSpec, HealthSpec, ListenerSpec, OwnerSpec, Settings,
    SiteSpec, Value, closest, limits,
};

use crate::failure::Failure;

/// Selects the keys that a command has flags for.
pub trait FlagSet {
    /// The table that has the keys.
    type Settings: Settings;
    /// The keys that have no flag, because a positional argument or another command sets them.
    const EXCLUDED: &[&str];
    /// The keys whose flags are required.
    const REQUIRED: &[&str] = &[];
    /// Whether the command creates the item, so that a key without a flag gets its default.
    const CREATES: bool = false;
}

macro_rules! flag_sets {
    ($($(#[$doc:meta])* $name:ident: $settings:ty { $($constant:item)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug)]
        pub enum $name {}

        impl FlagSet for $name {
            type Settings = $settings;
            $($constant)*
        }
    )*};
}

flag_sets! {
    /// The flags of `listener add`.
    NewListener: ListenerSpec {
        const EXCLUDED: &[&str] = &["name"];
        const REQUIRED: &[&str] = &["vip", "port"];
        const CREATES: bool = true;
    }
    /// The flags of `listener set`.
    ChangedListener: ListenerSpec { const EXCLUDED: &[&str] = &["name", "protocol"]; }
    /// The flags of `site set`.
    ChangedSite: SiteSpec {
        const EXCLUDED: &[&str] = &[
            "name", "host", "servers", "check", "trusted-proxies", "trusted-header", "trusted-only",
            "header-timeout", "keep-header-case", "header-variables",
        ];
    }
    /// The flags for a group's own keys.
    Group: GroupSpec { const EXCLUDED: &[&str] = &["name"]; }
    /// The flags of `discovery add`.
    NewSource: DiscoverySpec {
        const EXCLUDED: &[&str] = &["name"];
        const CREATES: bool = true;
    }
    /// The flags of `discovery set`.
    ChangedSource: DiscoverySpec { const EXCLUDED: &[&str] = &["name"]; }
    /// The flags of `owner add`.
    NewOwner: OwnerSpec {
        const EXCLUDED: &[&str] = &["name"];
        const REQUIRED: &[&str] = &["vip-pool", "backend-subnets"];
        const CREATES: bool = true;
    }
    /// The flags of `owner set`.
    ChangedOwner: OwnerSpec { const EXCLUDED: &[&str] = &["name"]; }
    /// The flags for a health check, or for a backend's overrides of it.
    Health: HealthSpec { const EXCLUDED: &[&str] = &[]; }
    /// The flags for a backend's own keys.
    Backend: BackendSpec { const EXCLUDED: &[&str] = &["name", "address", "drain", "health"]; }
}

/// The keys that have a flag.
pub fn keys<S: FlagSet>() -> impl Iterator<Item = &'static Key> {
    let has_flag = |key: &&Key| !key.is_nested() || is_repeated(key);
    S::Settings::section().keys().filter(has_flag).filter(|key| !S::EXCLUDED.contains(&key.name))
}

/// Whether the key's flag is given once for each item of its value.
fn is_repeated(key: &Key) -> bool {
    key.name == "rule"
}

/// The values that the user gave with the flags of a [`FlagSet`].
#[derive(Debug)]
pub struct Flags<S> {
    /// The values, by key.
    pub fields: Fields,
    set: PhantomData<S>,
}

impl<S: FlagSet> Flags<S> {
    /// Sets the keys that were given. Fails if one of them has no effect.
    pub fn apply(&self, settings: &mut S::Settings) -> Result<(), Failure> {
        settings.update(&self.fields);
        self.check(settings)
    }

    /// Fails if one of the given keys has no effect in `settings`.
    pub fn check(&self, settings: &S::Settings) -> Result<(), Failure> {
        for key in keys::<S>().filter(|key| self.fields.contains_key(key.name)) {
            if let Some(error) = settings.objection(key) {
                return Err(Failure::usage(
                    format!("--{} {}", key.flag, error.message),
                    error.hint,
                ));
            }
        }
        Ok(())
    }
}

impl<S: FlagSet> FromArgMatches for Flags<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |key: &Key| {
            let mut values = matches.get_many::<Value>(key.flag)?.cloned();
            let value =
                if is_repeated(key) { Value::List(values.collect()) } else { values.next()? };
            Some((key.name.to_owned(), value))
        };
        Ok(Flags { fields: keys::<S>().filter_map(given).collect(), set: PhantomData })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.fields.extend(Self::from_arg_matches(matches)?.fields);
        Ok(())
    }
}

impl<S: FlagSet> Args for Flags<S> {
    fn augment_args(command: Command) -> Command {
        command.args(keys::<S>().map(flag::<S>))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn flag<S: FlagSet>(key: &'static Key) -> Arg {
    use holdfast_schema::config::Keys;
    let mut help = key.summary().trim_end_matches('.').to_owned();
    if matches!(key.kind, Kind::Prefixes) {
        help += "; `@FILE` reads one prefix from each line";
    }
    if key.name == "quic-key" {
        help += "; `@FILE` reads it from a file, which keeps it out of the process list";
    }
    if is_repeated(key) {
        help +=
            ". Repeat the option for each rule, such as 'path-prefix = \"/api\", group = \"api\"'";
        help += if S::CREATES { "" } else { "; these rules replace all others" };
    }
    if let (true, Presence::Optional, Some(default)) =
        (S::CREATES, &key.presence, S::Settings::default().get(key.name))
    {
        help += &format!(" [default: {}]", key.display(Some(&default)));
    }
    let arg = Arg::new(key.flag)
        .long(key.flag)
        .help(help)
        .value_name(value_name(&key.kind))
        .value_parser(KeyParser(key));
    let alternative = key.only.iter().find_map(|only| S::Settings::section().key(only.key()));
    match (&key.kind, alternative) {
        _ if is_repeated(key) => arg.action(ArgAction::Append),
        (Kind::Bool, _) => arg.num_args(0..=1).default_missing_value("true"),
        (Kind::Text | Kind::Texts, _) => arg.allow_hyphen_values(true),
        (_, Some(other)) if S::REQUIRED.contains(&key.name) => {
            arg.required_unless_present(other.flag)
        }
        _ => arg.required(S::REQUIRED.contains(&key.name)),
    }
}

fn value_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Name | Kind::Interface => "NAME",
        Kind::Text => "TEXT",
        Kind::Texts => "TEXT,...",
        Kind::Bool => "BOOL",
        Kind::Integer(_) => "N",
        Kind::Numbers(_) => "N,FIRST-LAST,...",
        Kind::Millis(_) | Kind::MillisOrNever(_) => "DURATION",
        Kind::OneOf(_) => "WORD",
        Kind::Address | Kind::Endpoint => "ADDRESS",
        Kind::Socket => "ADDRESS:PORT",
        Kind::Prefixes => "PREFIX,...",
        Kind::Path => "PATH",
        Kind::Table(_) | Kind::Tables(_) | Kind::Overrides(_) => "TABLE",
    }
}

/// Parses a flag's argument according to its key.
#[derive(Clone, Copy)]
struct KeyParser(&'static Key);

impl TypedValueParser for KeyParser {
    type Value = Value;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Value, clap::Error> {
        let text = value.to_string_lossy();
        let parsed = match (&self.0.kind, text.strip_prefix('@')) {
            (Kind::Prefixes, Some(file)) => read_list(self.0, file),
            (_, Some(file)) if self.0.name == "quic-key" => {
                read_text(file).and_then(|text| holdfast_config::parse_flag(self.0, text.trim()))
            }
            // An unset shell variable must not remove a list.
            (Kind::Prefixes, None) if text.trim_matches([' ', '\t', '\n', ',']).is_empty() => {
                Err(format!("the list is empty; to remove it, use `--unset {}`", self.0.flag))
            }
            (Kind::Texts, _) if self.0.since >= 5 && text.trim_matches([' ', ',']).is_empty() => {
                Err(format!("the list is empty; to remove it, use `--unset {}`", self.0.flag))
            }
            _ => holdfast_config::parse_flag(self.0, &text),
        };
        parsed.map_err(|cause| {
            let arg = arg.map(ToString::to_string).unwrap_or_default();
            let shown: String = text.escape_debug().take(80).collect();
            let message = format!("invalid value '{shown}' for '{arg}': {cause}\n");
            clap::Error::raw(ErrorKind::InvalidValue, message).with_cmd(command)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        match &self.0.kind {
            Kind::OneOf(words) => Some(Box::new(words.iter().map(PossibleValue::new))),
            _ => None,
        }
    }
}

/// Reads the file of an argument `@FILE`.
fn read_text(file: &str) -> Result<String, String> {
    use std::io::Read;
    let mut bytes = Vec::new();
    let read = std::fs::File::open(file)
        .and_then(|f| f.take(limits::FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("cannot read the file: {error}"))? > limits::FILE_BYTES {
        return Err(format!("the file has more than {} bytes", limits::FILE_BYTES));
    }
    decode(bytes).map_err(|error| error.in_file(file))
}

/// Reads a list from a file that has one item on each line. `#` and `;` begin a comment.
fn read_list(key: &Key, file: &str) -> Result<Value, String> {
    let text = read_text(file)?;
    let mut items = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split(['#', ';']).next().unwrap_or_default();
        if let Value::List(found) = holdfast_config::parse_flag(key, line)
            .map_err(|cause| format!("line {number}: {cause}"))?
        {
            items.extend(found);
        }
    }
    // An empty allow list would admit every client, so an empty file must not be mistaken for one.
    if items.is_empty() {
        return Err(format!(
            "the file lists nothing; to remove the list, use `--unset {}`",
            key.flag
        ));
    }
    Ok(Value::List(items))
}

/// The flags whose keys the user wants to reset.
#[derive(Args, Debug)]
pub struct Unset {
    /// Reset a setting to its default; name it like its flag, and repeat the option for several settings
    #[arg(long, value_name = "SETTING", action = ArgAction::Append)]
    unset: Vec<String>,
}

impl Unset {
    /// Whether no setting is to be reset.
    pub fn is_empty(&self) -> bool {
        self.unset.is_empty()
    }

    /// The selected keys that belong to `S`.
    pub fn keys<S: FlagSet>(&self) -> impl Iterator<Item = &'static Key> {
        resettable::<S>().filter(|key| self.unset.iter().any(|flag| flag == key.flag))
    }

    /// Resets the selected keys that belong to `S`.
    pub fn apply<S: FlagSet>(&self, settings: &mut S::Settings) {
        self.keys::<S>().for_each(|key| reset(settings, key.name));
    }

    /// Fails if a selected setting belongs to neither `A` nor `B`.
    pub fn validate<A: FlagSet, B: FlagSet>(&self) -> Result<(), Failure> {
        let known = || resettable::<A>().chain(resettable::<B>()).map(|key| key.flag);
        match self.unset.iter().find(|flag| !known().any(|known| known == *flag)) {
            None => Ok(()),
            Some(flag) => {
                let hint = closest(flag, known())
                    .map_or("`--help` lists the settings".to_owned(), |known| {
                        format!("did you mean `{known}`?")
                    });
                Err(Failure::usage(
                    format!("--unset: `{}` is not an optional setting", flag.escape_debug()),
                    hint,
                ))
            }
        }
    }
}

/// Resets a key to its default.
pub fn reset<T: Settings>(settings: &mut T, key: &str) {
    // Some defaults depend on other keys, which `complete` takes into account if they count as given.
    let mut defaults = settings.clone();
    defaults.set(key, None);
    defaults.complete(&|other| other != key);
    settings.set(key, defaults.get(key).as_ref());
}

/// The keys that can be reset. A health check's type can be reset although a file requires it.
fn resettable<S: FlagSet>() -> impl Iterator<Item = &'static Key> {
    keys::<S>().filter(|key| {
        !matches!(key.presence, Presence::Required) || matches!(key.kind, Kind::OneOf(_))
    })
}
