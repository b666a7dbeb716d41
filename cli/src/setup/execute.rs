//! Executes a plan, and waits until the director is ready.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use holdfast_admin::{
    ChangeResponse, ForceRequest, InitRequest, NodeAddRequest, NodeAdded, Obstacle, Status,
};
use holdfast_common::text::printable;
use holdfast_schema::cluster::MemberState;
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::files::{self, ENVIRONMENT};
use super::host::{JOURNAL, PROGRAM_DIR, PROXY, Root, file_failure};
use super::plan::{Plan, Replaces, Step};
use crate::client::Client;
use crate::failure::Failure;
use crate::machine::bird::PASSWORD;
use crate::machine::read;

/// The number of session groups, as in `holdfast cluster init`.
const SHARDS: u16 = 64;
/// The lifetime of the token for the next machine.
const TOKEN_LIFETIME_S: u64 = 3_600;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long setup waits for a BGP session once the director is otherwise ready. The router may not be configured yet.
const BGP_WAIT: Duration = Duration::from_secs(4);

const RESUME_HINT: &str =
    "correct that and run `holdfast setup` again, which resumes; `holdfast doctor` may help";

/// Makes the changes on one machine.
pub struct Executor {
    pub root: Root,
    pub client: Client,
    pub deadline: Instant,
    pub has_systemd: bool,
    /// Whether the machine belonged to a cluster before this run.
    pub was_member: bool,
    /// The Unix time at which this run began.
    pub started_s: u64,
}

impl Executor {
    /// Saves the journal and executes the steps. `progress` receives a line for each backup and each slow step.
    pub async fn apply(&self, plan: &Plan, progress: impl Fn(&str)) -> Result<(), Failure> {
        let journal = serde_json::to_string(&plan.journal).unwrap_or_default();
        self.write(JOURNAL, journal.as_bytes(), None)?;
        for step in &plan.steps {
            match step {
                Step::Write { path, text, replaces } => {
                    if matches!(replaces, Replaces::Stock | Replaces::Edited) {
                        let path = self.root.locate(path);
                        let backup =
                            back_up(&path).map_err(|e| file_failure("back up", &path, &e))?;
                        progress(&format!("saved {}", backup.display()));
                    }
                    self.write(path, text.as_bytes(), None)?;
                }
                Step::Copy(from) => {
                    let program = fs::read(from).map_err(|e| file_failure("read", from, &e))?;
                    let to = Path::new(PROGRAM_DIR).join(from.file_name().unwrap_or_default());
                    self.write(to, &program, Some(0o755))?;
                }
                Step::StoreToken(token) => self.store_token(token.as_deref())?,
                Step::StoreList(text) => self.write(files::PEERS, text.as_bytes(), None)?,
                Step::UseList(secret_file) => {
                    let old = self.root.read(ENVIRONMENT)?.unwrap_or_default();
                    if let Some(text) = files::with_list(&old, secret_file) {
                        self.write(ENVIRONMENT, text.as_bytes(), Some(0o600))?;
                    }
                }
                Step::Systemctl(arguments) => {
                    if arguments[0] == "restart" {
                        progress(&format!("starting {}", arguments[1]));
                    }
                    self.systemctl(arguments).await?;
                }
                Step::AwaitRoute(director) => {
                    progress("waiting for a default route from the routers");
                    let any = if director.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                    while std::net::UdpSocket::bind(any).and_then(|s| s.connect(director)).is_err()
                    {
                        self.pause(
                            "no router has sent a default route; see `birdc show protocols`",
                        )
                        .await?;
                    }
                }
                Step::CreateCluster => progress(&self.create_cluster().await?),
                Step::JoinCluster(id) => {
                    self.confirm_cluster(id).await?;
                    progress(&format!("this machine is a member of cluster {id}"));
                }
                Step::EnrolProxy { name, address } => {
                    self.enrol_proxy(name, &address.to_string()).await?;
                    progress(&format!("proxy {name} is enrolled"));
                }
            }
        }
        Ok(())
    }

    /// Removes the used token and the journal.
    pub fn finish(&self) -> Result<(), Failure> {
        self.store_token(None)?;
        self.remove(JOURNAL)
    }

    fn write(
        &self,
        path: impl AsRef<Path>,
        bytes: &[u8],
        mode: Option<u32>,
    ) -> Result<(), Failure> {
        let path = self.root.locate(path);
        replace_file(&path, bytes, mode).map_err(|e| file_failure("write", &path, &e))
    }

    fn remove(&self, path: &str) -> Result<(), Failure> {
        let path = self.root.locate(path);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(file_failure("remove", &path, &error))
            }
            _ => Ok(()),
        }
    }

    fn store_token(&self, token: Option<&str>) -> Result<(), Failure> {
        let old = self.root.read(ENVIRONMENT)?.unwrap_or_default();
        if token.is_none() && files::stored_token(&old).is_none() {
            return Ok(());
        }
        match files::with_token(&old, token).as_str() {
            "" => self.remove(ENVIRONMENT),
            text => self.write(ENVIRONMENT, text.as_bytes(), Some(0o600)),
        }
    }

    async fn systemctl(&self, arguments: &[&str]) -> Result<(), Failure> {
        let limit = self.deadline.saturating_duration_since(Instant::now());
        let Err(cause) = read::run("systemctl", arguments, limit).await else { return Ok(()) };
        let unit = arguments.last().copied().unwrap_or_default();
        let cause = self
            .logged_error(unit)
            .await
            .map_or(cause, |error| format!("{unit} did not start: {error}"));
        if arguments == ["restart", "holdfastd"] && !self.was_member {
            // systemd would otherwise keep restarting a daemon that cannot join.
            read::query("systemctl", &["stop", "holdfastd"]).await;
        }
        if Instant::now() >= self.deadline {
            Err(Failure::deadline(printable(&cause), RESUME_HINT))
        } else {
            Err(Failure::error(printable(&cause), RESUME_HINT))
        }
    }

    /// Reads the last error that a unit's program logged to the systemd journal during this run.
    async fn logged_error(&self, unit: &str) -> Option<String> {
        let prefix = match unit {
            _ if !self.has_systemd => return None,
            "bird" => "bird: ",
            PROXY => "error: ",
            _ => "holdfastd: ",
        };
        // The journal may not have processed the program's last line yet.
        read::query("journalctl", &["--sync"]).await;
        let since = format!("--since=@{}", self.started_s);
        let arguments = ["--unit", unit, &since, "--lines=200", "--output=cat", "--no-pager"];
        let log = read::query("journalctl", &arguments).await?;
        log.lines().rev().find_map(|line| line.strip_prefix(prefix)).map(printable)
    }

    /// Queries the daemon's status. The daemon has already been started, so an unreachable daemon must have exited.
    async fn status(&self) -> Result<Status, Failure> {
        match self.client.get_parsed::<Status>("/v1/status").await {
            Err(failure) if failure.code() == "unreachable" => {
                let cause = self.logged_error("holdfastd").await;
                let cause = cause.as_deref().unwrap_or(failure.message());
                Err(Failure::error(format!("holdfastd has exited: {cause}"), RESUME_HINT))
            }
            other => other,
        }
    }

    async fn pause(&self, awaited: &str) -> Result<(), Failure> {
        if Instant::now() >= self.deadline {
            return Err(Failure::deadline(
                format!("timed out: {}", printable(awaited)),
                RESUME_HINT,
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn create_cluster(&self) -> Result<String, Failure> {
        // Now that the daemon runs, ask it whether this machine is already a member. The plan can be wrong about that,
        // because a data directory may lack the identity file.
        if self.status().await?.phase == "member" {
            return Ok("this machine already belongs to a cluster".to_owned());
        }
        let request = InitRequest { shards: SHARDS };
        Ok(self
            .client
            .send::<ChangeResponse>(Method::POST, "/v1/cluster/init", &request)
            .await?
            .value
            .message)
    }

    async fn confirm_cluster(&self, id: &str) -> Result<(), Failure> {
        loop {
            match self.status().await?.cluster {
                Some(cluster) if cluster.id == id => return Ok(()),
                Some(cluster) => {
                    return Err(Failure::precondition(
                        format!(
                            "this machine belongs to cluster {}, and the token is for another cluster",
                            cluster.id
                        ),
                        "to leave that cluster, stop holdfastd and empty its data directory",
                    ));
                }
                None => self.pause("the daemon has not joined the cluster").await?,
            }
        }
    }

    /// Waits until the director is ready, is drained, or lacks only its BGP sessions.
    pub async fn wait_for_director(&self, learns_routes: bool) -> Result<Status, Failure> {
        let mut waits_for_bgp_since = None;
        loop {
            let status = self.status().await?;
            let mut nodes = status.cluster.iter().flat_map(|cluster| &cluster.nodes);
            let state = nodes.find(|node| node.name == status.director).map(|node| node.state);
            let is_active = state == Some(MemberState::Active);
            if is_active && status.not_ready.is_empty() || state == Some(MemberState::Drained) {
                return Ok(status);
            }
            let reasons = status.not_ready.join("; ");
            let waits_for_bgp = match status.obstacle {
                Some(Obstacle::Removed) => {
                    return Err(Failure::precondition(printable(&reasons), ""));
                }
                Some(Obstacle::NoRoute) => learns_routes,
                Some(Obstacle::NotAnnounced) => is_active,
                Some(Obstacle::Other) | None => false,
            };
            if waits_for_bgp {
                if waits_for_bgp_since.get_or_insert_with(Instant::now).elapsed() >= BGP_WAIT {
                    return Ok(status);
                }
            } else {
                waits_for_bgp_since = None;
            }
            self.pause(&format!("{} is not ready: {reasons}", status.director)).await?;
        }
    }

    pub async fn enrol_proxy(&self, name: &str, address: &str) -> Result<(), Failure> {
        let token = self.token("/v1/proxies", name.to_owned()).await?.token;
        // The token goes through a pipe, because other users can see a command line.
        let piped = io::pipe()
            .and_then(|(reader, mut writer)| writer.write_all(token.as_bytes()).map(|()| reader));
        let input = piped.map_err(|error| {
            Failure::error(format!("cannot create a pipe: {error}"), RESUME_HINT)
        })?;
        let limit = self.deadline.saturating_duration_since(Instant::now());
        let enrolled = read::run_with(
            PROXY,
            &["enrol", "--token-file", "-", "--address", address],
            input.into(),
            limit,
        )
        .await;
        enrolled
            .map_err(|cause| Failure::error(printable(&cause.replace('\n', " ")), RESUME_HINT))?;
        // An earlier proxy of this name may have been drained before its machine was removed.
        let (path, request) = (format!("/v1/proxies/{name}/undrain"), ForceRequest::default());
        self.post::<ChangeResponse>(&path, &request).await.map(drop)
    }

    /// Requests a token for a director or a proxy.
    pub async fn token(&self, path: &str, name: String) -> Result<NodeAdded, Failure> {
        let request = NodeAddRequest { name, expires_in_s: TOKEN_LIFETIME_S, tie_breaker: false };
        self.post(path, &request).await
    }

    /// Repeats a request while the cluster has no leader, which can happen when a join changes the voters.
    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T, Failure> {
        loop {
            match self.client.send::<T>(Method::POST, path, request).await {
                Err(failure) if failure.code() == "unavailable" => {
                    self.pause(failure.message()).await?
                }
                other => return other.map(|response| response.value),
            }
        }
    }
}

/// Copies a file to the first free name of the form `FILE.before-setup[.N]`.
fn back_up(path: &Path) -> io::Result<PathBuf> {
    let name = |suffix: String| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".before-setup{suffix}"));
        PathBuf::from(name)
    };
    let mut names =
        std::iter::once(String::new()).chain((2..).map(|n: u32| format!(".{n}"))).map(name);
    let backup = names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default();
    fs::copy(path, &backup)?;
    File::open(&backup)?.sync_all()?;
    Ok(backup)
}

/// Replaces a file atomically, following a symbolic link.
///
/// If `mode` is `None`, an existing file keeps its owner and permissions, and a new file is made world-readable,
/// because BIRD does not run as root. As an exception, a file that contains a BGP password is made readable by BIRD's
/// group instead of by everyone.
fn replace_file(path: &Path, bytes: &[u8], mode: Option<u32>) -> io::Result<()> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let directory = path.parent().unwrap_or(Path::new("/"));
    let missing: Vec<&Path> =
        directory.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    fs::create_dir_all(directory)?;
    for created in missing {
        fs::set_permissions(created, Permissions::from_mode(0o755))?;
    }
    let old = path.metadata().ok();
    let temporary = directory.join(format!(".holdfast-setup.{}", std::process::id()));
    holdfast_common::file::replace_through(&temporary, &path, 0o600, |file| {
        file.write_all(bytes)?;
        if let Some(old) = old.as_ref().filter(|_| mode.is_none()) {
            fchown(&*file, Some(old.uid()), Some(old.gid()))?;
        }
        let has_password = mode.is_none() && String::from_utf8_lossy(bytes).contains(PASSWORD);
        let mut mode = mode.or(old.as_ref().map(|old| old.mode() & 0o777)).unwrap_or(0o644);
        if has_password && mode & 0o007 != 0 {
            let group =
                nix::unistd::Group::from_name("bird")?.filter(|_| nix::unistd::geteuid().is_root());
            fchown(&*file, None, group.map(|group| group.gid.as_raw()))?;
            mode = 0o640;
        }
        file.set_permissions(Permissions::from_mode(mode))
    })
}
