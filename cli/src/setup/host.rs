//! Reads what is already installed on the machine: files, programs, services and cluster membership.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_admin::Status;
use holdfast_config::{DEFAULT_ADMIN_SOCKET, NodeSpec, parse_node};
use serde::{Deserialize, Serialize};

use super::args::SetupArgs;
use super::files::{self, BIRD_DROP_IN, DAEMON_DROP_IN, ENVIRONMENT, NETWORKD_DROP_IN, UNITS};
use crate::client::Client;
use crate::failure::Failure;
use crate::files::MAX_FILE_BYTES;
use crate::machine::{NODE_FILE, bird, read};

/// The file that records an unfinished run.
pub const JOURNAL: &str = "/etc/holdfast/setup.unfinished";

/// The directory into which programs are copied if systemd cannot safely run them where they are.
pub const PROGRAM_DIR: &str = "/usr/local/sbin";

pub const DEFAULT_DATA_DIR: &str = "/var/lib/holdfast";

/// The file that an enrolled proxy has.
pub const PROXY_IDENTITY: &str = "/var/lib/holdfast-proxy/identity.json";

/// The name of the proxy's program and of its unit.
pub const PROXY: &str = "holdfast-proxy";

/// The directories in which systemd looks for units.
const UNIT_DIRS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The directories that the daemon's unit hides from the daemon.
pub const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The unedited configurations that distributions ship with BIRD.
const STOCK_BIRD_FILES: [&str; 3] =
    ["/usr/share/bird2/bird.conf", "/usr/share/bird3/bird.conf", "/usr/share/bird/bird.conf"];

/// How a machine becomes a member of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Goal {
    Create,
    Join,
}

/// The remaining work of a run. It is saved before the first change and removed after the last.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Journal {
    /// `None` if the machine was a member before the run.
    pub goal: Option<Goal>,
    /// The units that must restart, because their files have changed since they started.
    pub stale: BTreeSet<String>,
    /// The options that no file records.
    #[serde(default)]
    pub proxy: bool,
    #[serde(default)]
    pub name_from_host: bool,
}

/// The state of the machine before a run.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The contents of each existing file that setup manages.
    pub files: BTreeMap<PathBuf, String>,
    /// The node file, if it is valid.
    pub node: Option<NodeSpec>,
    pub journal: Option<Journal>,
    pub bird_path: PathBuf,
    /// Whether BIRD's configuration is the distribution's unedited example.
    pub bird_is_stock: bool,
    pub has_bird_group: bool,
    /// Whether a package or the operator has installed a drop-in for BIRD that sets the BFD source ports.
    pub has_foreign_bird_drop_in: bool,
    /// Whether a package or the operator has installed the daemon's unit.
    pub has_foreign_units: bool,
    /// The path of the daemon that the units will start; `None` if the daemon is not installed.
    pub daemon: Option<PathBuf>,
    /// The programs that must be copied into [`PROGRAM_DIR`].
    pub copies: Vec<PathBuf>,
    /// Whether the proxy's program is installed, with its unit if the machine runs systemd.
    pub has_proxy: bool,
    pub is_proxy_enrolled: bool,
    pub has_systemd: bool,
    pub has_networkd: bool,
    /// The running units.
    pub active: BTreeSet<String>,
    /// The units that start at boot.
    pub enabled: BTreeSet<String>,
    pub admin_socket: PathBuf,
    pub data_dir: PathBuf,
    pub daemon_runs: bool,
    pub is_member: bool,
    /// The ID of the running daemon's cluster.
    pub cluster_id: Option<String>,
    /// The MAC address of a director in LAN mode whose heartbeats reach the data interface.
    pub lan_director: Option<String>,
}

/// The directory that setup treats as `/` (the option `--root`).
#[derive(Clone, Debug)]
pub struct Root(pub PathBuf);

impl Root {
    /// Resolves an absolute path below this root.
    pub fn locate(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Reads a file. Returns `None` if the file does not exist.
    pub fn read(&self, path: impl AsRef<Path>) -> Result<Option<String>, Failure> {
        let path = self.locate(path);
        let mut bytes = Vec::new();
        let opened = std::fs::File::open(&path);
        match opened.and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
            Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(file_failure("read", &path, &error)),
        }
    }
}

/// Converts the I/O error of a file operation into a failure with a hint.
pub fn file_failure(verb: &str, path: &Path, error: &std::io::Error) -> Failure {
    let message = format!("cannot {verb} {}: {error}", path.display());
    match error.kind() {
        ErrorKind::PermissionDenied => Failure::not_allowed(message, "run it as root"),
        _ => Failure::error(message, "correct that, and run the command again"),
    }
}

impl Host {
    /// The contents of a managed file.
    pub fn file(&self, path: impl AsRef<Path>) -> Option<&str> {
        self.files.get(path.as_ref()).map(String::as_str)
    }

    /// Reads the machine's state. `socket` is the admin socket that the command line selects.
    pub async fn read(args: &SetupArgs, root: &Root, socket: &Path) -> Result<Host, Failure> {
        let absolute =
            |path: &Path| std::path::absolute(path).map_err(|e| file_failure("find", path, &e));
        let mut host = Host {
            bird_path: absolute(&args.bird_config.clone().unwrap_or_else(bird::default_path))?,
            has_bird_group: matches!(nix::unistd::Group::from_name("bird"), Ok(Some(_))),
            has_systemd: args.root.is_some() || read::runs_systemd(),
            has_networkd: root.locate("/run/systemd/netif/state").exists(),
            ..Host::default()
        };
        host.read_files(root)?;
        let declared = host.node.iter().flat_map(|node| &node.announce).flat_map(|a| &a.peers);
        for path in args.peers.iter().chain(declared).filter_map(|peer| peer.password_file.as_ref())
        {
            host.files.extend(root.read(path)?.map(|text| (path.clone(), text)));
        }
        host.find_programs(root);
        let has_unit =
            UNIT_DIRS.iter().any(|dir| root.locate(format!("{dir}/{PROXY}.service")).exists());
        host.has_proxy = read::find_program(PROXY).is_some() && (has_unit || !host.has_systemd);
        host.is_proxy_enrolled = root.locate(PROXY_IDENTITY).exists();
        host.admin_socket = match &host.node {
            Some(node) if socket == Path::new(DEFAULT_ADMIN_SOCKET) => node.admin_socket.clone(),
            _ => absolute(socket)?,
        };
        host.data_dir =
            host.node.as_ref().map_or(DEFAULT_DATA_DIR.into(), |node| node.data_dir.clone());
        let identity = root.locate(host.data_dir.join("identity"));
        host.is_member = identity.try_exists().map_err(|e| file_failure("read", &identity, &e))?;
        if args.root.is_none() {
            host.query_services().await?;
        }
        Ok(host)
    }

    fn read_files(&mut self, root: &Root) -> Result<(), Failure> {
        let fixed =
            [NODE_FILE, ENVIRONMENT, files::PEERS, DAEMON_DROP_IN, BIRD_DROP_IN, NETWORKD_DROP_IN];
        let paths = fixed.into_iter().chain(UNITS.map(|(path, _)| path)).map(PathBuf::from);
        for path in paths.chain([self.bird_path.clone()]) {
            self.files.extend(root.read(&path)?.map(|text| (path, text)));
        }
        self.node = self.file(NODE_FILE).and_then(|text| parse_node(text, NODE_FILE).ok());
        self.journal =
            root.read(JOURNAL)?.map(|text| serde_json::from_str(&text).unwrap_or_default());
        let contents = |path: &Path| root.read(path).ok().flatten();
        let mut stock = STOCK_BIRD_FILES.iter().filter_map(|path| contents(Path::new(path)));
        self.bird_is_stock = stock.any(|text| self.file(&self.bird_path) == Some(text.as_str()));
        for directory in UNIT_DIRS.map(Path::new) {
            let unit = contents(&directory.join("holdfastd.service"));
            self.has_foreign_units |= unit.is_some_and(|text| !files::is_unedited(&text));
            let drop_ins = std::fs::read_dir(root.locate(directory.join("bird.service.d")));
            let mut texts = drop_ins
                .into_iter()
                .flatten()
                .flatten()
                .flat_map(|e| std::fs::read_to_string(e.path()));
            self.has_foreign_bird_drop_in |= texts
                .any(|text| text.contains("ip_local_port_range") && !files::is_unedited(&text));
        }
        Ok(())
    }

    /// Finds the daemon and its guard. Prefers the copies that were installed together with this program.
    fn find_programs(&mut self, root: &Root) {
        let own = std::env::current_exe().unwrap_or_default();
        let prefix = own.ancestors().nth(2).unwrap_or(Path::new("/"));
        let nearby = [own.with_file_name("holdfastd"), prefix.join("sbin/holdfastd")];
        let found = nearby.into_iter().chain(read::find_program("holdfastd"));
        let pairs = found
            .flat_map(|path| path.canonicalize())
            .map(|d| [d.with_file_name("holdfast-guard"), d]);
        let mut complete = pairs.filter(|pair| pair.iter().all(|path| read::is_program(path)));
        let Some(pair) = complete.next() else { return };
        self.daemon = Some(pair[1].clone());
        if self.has_systemd
            && !self.has_foreign_units
            && !pair.iter().all(|path| suits_a_unit(path))
        {
            let target =
                |path: &Path| Path::new(PROGRAM_DIR).join(path.file_name().unwrap_or_default());
            self.daemon = Some(target(&pair[1]));
            let differs = |path: &PathBuf| {
                std::fs::read(path).ok() != std::fs::read(root.locate(target(path))).ok()
            };
            self.copies = pair.into_iter().filter(differs).collect();
        }
    }

    async fn query_services(&mut self) -> Result<(), Failure> {
        match Client::new(self.admin_socket.clone()).get_parsed::<Status>("/v1/status").await {
            Ok(status) => {
                (self.daemon_runs, self.is_member) = (true, status.phase == "member");
                self.cluster_id = status.cluster.map(|cluster| cluster.id);
            }
            Err(failure) if failure.code() == "unreachable" => {}
            Err(failure) => return Err(failure),
        }
        for unit in
            ["bird", "holdfast-rules", "holdfastd", PROXY].into_iter().filter(|_| self.has_systemd)
        {
            if read::query("systemctl", &["is-active", unit]).await.is_some() {
                self.active.insert(unit.to_owned());
            }
            if read::query("systemctl", &["is-enabled", unit]).await.is_some() {
                self.enabled.insert(unit.to_owned());
            }
        }
        Ok(())
    }
}

/// Whether a unit can safely run a program from its current path. The unit runs the program as root, so other users
/// must not be able to replace the file.
fn suits_a_unit(program: &Path) -> bool {
    let only_root_writes =
        |path: &Path| path.metadata().is_ok_and(|meta| meta.uid() == 0 && meta.mode() & 0o002 == 0);
    files::is_plain_path(program)
        && !HIDDEN_DIRS.iter().any(|hidden| program.starts_with(hidden))
        && program.ancestors().all(only_root_writes)
}
