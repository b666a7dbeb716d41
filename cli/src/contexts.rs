//! Stores contexts, and selects the cluster that a command uses. A *context* is a token that is saved under a name, in a
//! file that only its owner can read.

use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

pub use holdfast_client::parse_token;
use holdfast_config::DEFAULT_ADMIN_SOCKET;
use holdfast_schema::access_token::{AccessToken, MAX_ADDRESSES, check_address};
use holdfast_schema::config::{check_name, list_existing};

use crate::client::Client;
use crate::failure::Failure;
use crate::{private_file, values};

/// The file that names the selected context. No context can have this name.
const SELECTED: &str = ".selected";

fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The client of the local socket.
pub fn local(socket: Option<PathBuf>) -> Client {
    let socket = socket.or_else(|| variable("HOLDFAST_SOCKET").map(PathBuf::from));
    Client::new(socket.unwrap_or_else(|| DEFAULT_ADMIN_SOCKET.into()))
}

/// Returns the client for a command. The flags take precedence over the environment, and the environment over the
/// selected context.
pub fn select(socket: Option<PathBuf>, context: Option<String>) -> Result<Client, Failure> {
    if socket.is_some() {
        return Ok(local(socket));
    }
    // Treat an empty `HOLDFAST_TOKEN` as an invalid token rather than as unset. It usually means that a CI job lacks
    // its secret, and falling back could select another cluster.
    if let Some(text) = std::env::var_os("HOLDFAST_TOKEN").filter(|_| context.is_none()) {
        let origin = "$HOLDFAST_TOKEN";
        let token = parse_token(&text.to_string_lossy()).map_err(|f| f.with_context(origin))?;
        return remote(origin.to_owned(), token);
    }
    let named =
        context.or_else(|| Some(variable("HOLDFAST_CONTEXT")?.to_string_lossy().into_owned()));
    let selected =
        || Contexts::open().ok().filter(|_| variable("HOLDFAST_SOCKET").is_none())?.selected();
    match named.or_else(selected) {
        Some(name) => remote(format!("context {name}"), Contexts::open()?.read(&name)?),
        None => Ok(local(None)),
    }
}

/// The client of a token's directors. The addresses in `$HOLDFAST_ADDRESS` replace those in the token.
fn remote(origin: String, mut token: AccessToken) -> Result<Client, Failure> {
    let list = variable("HOLDFAST_ADDRESS").unwrap_or_default();
    let list = list.to_string_lossy();
    let addresses = Vec::from_iter(values::list_items(&list).map(str::to_owned));
    let fault = |cause: String| Failure::usage(format!("$HOLDFAST_ADDRESS: {cause}"), "");
    if addresses.len() > MAX_ADDRESSES {
        return Err(fault(format!("give at most {MAX_ADDRESSES} addresses")));
    }
    for address in &addresses {
        check_address(address).map_err(fault)?;
    }
    if !addresses.is_empty() {
        token.addresses = addresses;
    }
    Client::remote(origin, &token)
}

/// The user's folder of contexts.
pub struct Contexts {
    folder: PathBuf,
}

fn file_error(path: &Path, error: std::io::Error) -> Failure {
    Failure::error(format!("{}: {error}", path.display()), "")
}

impl Contexts {
    /// Locates the folder, which need not exist.
    pub fn open() -> Result<Contexts, Failure> {
        let home = || Some(Path::new(&variable("HOME")?).join(".config"));
        let base =
            variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home).ok_or_else(|| {
                Failure::error("there is no folder for contexts", "set $HOME or $XDG_CONFIG_HOME")
            })?;
        Ok(Contexts { folder: base.join("holdfast/contexts") })
    }

    /// The names of the contexts, in order.
    pub fn names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| check_name(name).is_ok()).collect();
        names.sort();
        names
    }

    /// The path of a context that exists.
    fn existing(&self, name: &str) -> Result<PathBuf, Failure> {
        let names = self.names();
        if names.iter().any(|known| known == name) {
            return Ok(self.folder.join(name));
        }
        let hint = match names.iter().map(String::as_str).collect::<Vec<_>>() {
            none if none.is_empty() => "`holdfast context add NAME` saves a token".to_owned(),
            all => list_existing(&all),
        };
        Err(Failure::not_found(format!("there is no context \"{}\"", name.escape_debug()), hint))
    }

    /// Reads a context's token.
    pub fn read(&self, name: &str) -> Result<AccessToken, Failure> {
        let path = self.existing(name)?;
        let shown = path.display().to_string();
        if path.metadata().map_err(|e| file_error(&path, e))?.mode() & 0o077 != 0 {
            let message = format!("other users can access the token in {shown}");
            return Err(Failure::not_allowed(message, format!("run `chmod 600 {shown}`")));
        }
        parse_token(&crate::files::read(&path)?).map_err(|f| f.with_context(&shown))
    }

    fn write_file(&self, name: &str, line: &str) -> Result<(), Failure> {
        let path = self.folder.join(name);
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        created
            .and_then(|()| private_file::write(&path, format!("{line}\n").as_bytes()))
            .map_err(|e| file_error(&path, e))
    }

    /// Creates or replaces a context.
    pub fn write(&self, name: &str, token: &AccessToken) -> Result<(), Failure> {
        self.write_file(name, &token.encode())
    }

    /// Removes a context.
    pub fn remove(&self, name: &str) -> Result<(), Failure> {
        let path = self.existing(name)?;
        if self.selected().as_deref() == Some(name) {
            self.select(None)?;
        }
        std::fs::remove_file(&path).map_err(|e| file_error(&path, e))
    }

    /// The context that commands use by default.
    pub fn selected(&self) -> Option<String> {
        Some(std::fs::read_to_string(self.folder.join(SELECTED)).ok()?.trim().to_owned())
    }

    /// Selects the context that commands use by default. With `None`, they use the local socket.
    pub fn select(&self, name: Option<&str>) -> Result<(), Failure> {
        let path = self.folder.join(SELECTED);
        match name {
            Some(name) => self.existing(name).and_then(|_| self.write_file(SELECTED, name)),
            None => match std::fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error(&path, error)),
                _ => Ok(()),
            },
        }
    }
}
