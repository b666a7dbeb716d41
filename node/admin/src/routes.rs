//! Lists the admin API's routes. Each route states the lowest role that may use it and how it treats `dry_run`. The
//! daemon builds its router from this table, so no route can lack these two properties. docs/openapi.json is also
//! generated from this table.

use super::Role;
#[cfg(test)]
use {
    super::*,
    crate::openapi::{Operation, Schemas},
    holdfast_schema::config::{BackendSpec, GroupSpec, ListenerSpec, SiteSpec},
    holdfast_schema::proxy::{RequestExplanation, RequestQuery},
};

/// How a route treats a request with `dry_run`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DryRun {
    /// The route never changes anything.
    ReadOnly,
    /// The change is validated, but not made.
    Honoured,
    /// A request with `dry_run` is rejected before it reaches its handler.
    Refused,
}

impl DryRun {
    /// The name in the audit log and in the OpenAPI description.
    pub fn name(self) -> &'static str {
        match self {
            DryRun::ReadOnly => "read-only",
            DryRun::Honoured => "honoured",
            DryRun::Refused => "refused",
        }
    }
}

/// Declares the routes, by topic. A row has this form, and its doc comment is its text in the reference:
///
/// ```text
/// /// Drains a director.
/// DrainNode: POST "/v1/nodes/{name}/drain", Admin, Refused, query(Q) body(B) -> 202 Response;
/// ```
///
/// A body of the type `Option<B>` may be missing. A response of the type `String` is plain text.
macro_rules! routes {
    ($($topic:literal: $(
        $(#[doc = $doc:literal])+
        $name:ident: $method:ident $path:literal, $role:ident, $dry_run:ident,
            $(query($query:ty))? $(body($body:ty))? -> $status:literal $response:ty;
    )*)*) => {
        /// A method and a path of the admin API.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Route {
            $($($(#[doc = $doc])+ $name,)*)*
        }

        impl Route {
            /// All routes.
            pub const ALL: &[Route] = &[$($(Route::$name,)*)*];

            /// The HTTP method.
            pub fn method(self) -> &'static str {
                match self { $($(Route::$name => stringify!($method),)*)* }
            }

            /// The path, with its parameters in braces.
            pub fn path(self) -> &'static str {
                match self { $($(Route::$name => $path,)*)* }
            }

            /// The lowest role that may use the route.
            pub fn role(self) -> Role {
                match self { $($(Route::$name => Role::$role,)*)* }
            }

            /// How the route treats a request with `dry_run`.
            pub fn dry_run(self) -> DryRun {
                match self { $($(Route::$name => DryRun::$dry_run,)*)* }
            }

            /// The route's row, with its types as schemas.
            #[cfg(test)]
            pub(crate) fn operation(self, schemas: &mut Schemas) -> Operation {
                match self {
                    $($(Route::$name => Operation {
                        route: self,
                        topic: $topic,
                        text: concat!($($doc),+),
                        query: None$(.or(Some(schemas.query::<$query>())))?,
                        body: None$(.or(Some(schemas.request::<$body>())))?,
                        status: $status,
                        response: schemas.response::<$response>(),
                    },)*)*
                }
            }
        }
    };
}

impl Route {
    /// The routes that the role `owner` may use. A token of that role may act only on the owner that it names.
    pub const OF_OWNERS: [Route; 6] = [
        Route::Identity,
        Route::Owners,
        Route::Owner,
        Route::OwnerBackends,
        Route::PutService,
        Route::RemoveService,
    ];
}

// Each route states its role, because the HTTP method does not show how sensitive it is. A backup or a join token gives
// access to the CA's key, a proxy's token to the certificates' keys, and a capture to packet payloads.
routes! {
    "Monitoring":
    /// Returns this description of the API, in the OpenAPI format.
    OpenApi: GET "/v1/openapi.json", Viewer, ReadOnly, -> 200 serde_json::Value;
    /// Returns the client's own role.
    Identity: GET "/v1/identity", Viewer, ReadOnly, -> 200 Identity;
    /// Returns the status of this director, and its view of the cluster.
    Status: GET "/v1/status", Viewer, ReadOnly, -> 200 Status;
    /// Returns the status of every director.
    AllStatuses: GET "/v1/status/all", Viewer, ReadOnly, -> 200 DirectorReports<Status>;
    /// Returns the traffic counters of every director.
    Traffic: GET "/v1/traffic", Viewer, ReadOnly, -> 200 DirectorReports<Traffic>;
    /// Lists the recent events of all directors.
    Events: GET "/v1/events", Viewer, ReadOnly, query(EventQuery) -> 200 EventList;
    /// Returns this director's metrics, in Prometheus' text format. See docs/metrics.md.
    Metrics: GET "/v1/metrics", Viewer, ReadOnly, -> 200 String;
    /// Describes the directors' machines, and compares their clocks.
    Machines: GET "/v1/machines", Viewer, ReadOnly, -> 200 MachineList;
    /// Lists the sources of discovered backends.
    Discovery: GET "/v1/discovery", Viewer, ReadOnly, -> 200 SourceList;

    "Configuration":
    /// Returns the whole configuration.
    Config: GET "/v1/config", Viewer, ReadOnly, -> 200 ConfigDocument;
    /// Replaces the whole configuration.
    PutConfig: PUT "/v1/config", Editor, Honoured, body(ConfigChange) -> 200 EditResponse;
    /// Validates a new configuration without applying it. It returns the error that `PUT /v1/config` would return.
    CheckConfig: POST "/v1/config/check", Editor, ReadOnly, body(ConfigChange) -> 200 EditResponse;
    /// Reports whether a configuration equals the current one, including the secrets that a viewer cannot read.
    CompareConfig: POST "/v1/config/compare", Viewer, ReadOnly, body(CompareRequest) -> 200 Comparison;
    /// Lists the revisions of the configuration. See docs/how-to/remote-access.md#history-and-rollback.
    History: GET "/v1/config/history", Viewer, ReadOnly, -> 200 RevisionList;
    /// Returns an earlier revision of the configuration.
    Revision: GET "/v1/config/history/{revision}", Viewer, ReadOnly, -> 200 ConfigDocument;
    /// Restores an earlier revision.
    Rollback: POST "/v1/config/rollback", Editor, Honoured, body(RollbackRequest) -> 200 EditResponse;
    /// Keeps the change that awaits confirmation.
    Confirm: POST "/v1/config/confirm", Editor, Refused, body(ConfirmRequest) -> 200 ChangeResponse;

    "Sites":
    /// Lists the sites. See docs/how-to/sites.md.
    Sites: GET "/v1/sites", Viewer, ReadOnly, -> 200 ItemList<SiteSpec>;
    /// Returns a site.
    Site: GET "/v1/sites/{name}", Viewer, ReadOnly, -> 200 ItemDocument<SiteSpec>;
    /// Creates or replaces a site, and adds the listeners that it needs.
    PutSite: PUT "/v1/sites/{name}", Editor, Honoured, body(ItemChange<SiteSpec>) -> 200 EditResponse;
    /// Removes a site, with the listeners and groups that nothing else uses.
    RemoveSite: DELETE "/v1/sites/{name}", Editor, Honoured, body(Option<EditOptions>) -> 200 EditResponse;

    "Listeners, groups and backends":
    /// Lists the listeners.
    Listeners: GET "/v1/listeners", Viewer, ReadOnly, -> 200 ItemList<ListenerSpec>;
    /// Returns a listener.
    Listener: GET "/v1/listeners/{name}", Viewer, ReadOnly, -> 200 ItemDocument<ListenerSpec>;
    /// Creates or replaces a listener.
    PutListener: PUT "/v1/listeners/{name}", Editor, Honoured, body(ItemChange<ListenerSpec>) -> 200 EditResponse;
    /// Removes a listener.
    RemoveListener: DELETE "/v1/listeners/{name}", Editor, Honoured, body(Option<EditOptions>) -> 200 EditResponse;
    /// Lists the groups.
    Groups: GET "/v1/groups", Viewer, ReadOnly, -> 200 ItemList<GroupSpec>;
    /// Returns a group with its backends and discovery sources.
    Group: GET "/v1/groups/{group}", Viewer, ReadOnly, -> 200 ItemDocument<GroupSpec>;
    /// Creates or replaces a group with its backends and discovery sources.
    PutGroup: PUT "/v1/groups/{group}", Editor, Honoured, body(ItemChange<GroupSpec>) -> 200 EditResponse;
    /// Removes a group.
    RemoveGroup: DELETE "/v1/groups/{group}", Editor, Honoured, body(Option<EditOptions>) -> 200 EditResponse;
    /// Drains, undrains or weights some backends of a group. A deployer's token must name the group.
    AdjustBackends: PATCH "/v1/groups/{group}/backends", Deployer, Honoured, body(BackendAdjustments) -> 200 EditResponse;
    /// Lists a group's backends, including the discovered ones.
    Backends: GET "/v1/groups/{group}/backends", Viewer, ReadOnly, -> 200 ItemList<BackendSpec>;
    /// Returns a backend, which may be a discovered one.
    Backend: GET "/v1/groups/{group}/backends/{name}", Viewer, ReadOnly, -> 200 ItemDocument<BackendSpec>;
    /// Runs a backend's health check now. A deployer's token must name the group.
    CheckBackend: POST "/v1/groups/{group}/backends/{name}/check", Deployer, ReadOnly, -> 200 CheckResult;
    /// Creates or replaces a backend.
    PutBackend: PUT "/v1/groups/{group}/backends/{name}", Editor, Honoured, body(ItemChange<BackendSpec>) -> 200 EditResponse;
    /// Removes a backend.
    RemoveBackend: DELETE "/v1/groups/{group}/backends/{name}", Editor, Honoured, body(Option<EditOptions>) -> 200 EditResponse;

    "Owners":
    /// Lists the owners with their services. An owner's token may use this route, and receives only that owner. See
    /// docs/reference/kubernetes-reference.md#owners.
    Owners: GET "/v1/owners", Viewer, ReadOnly, -> 200 OwnerList;
    /// Returns an owner with its services. The owner's own token may also use this route.
    Owner: GET "/v1/owners/{owner}", Viewer, ReadOnly, -> 200 OwnerDocument;
    /// Lists the backends of an owner's services, with their health. The owner's own token may also use this route.
    OwnerBackends: GET "/v1/owners/{owner}/backends", Viewer, ReadOnly, -> 200 BackendStatusList;
    /// Creates or replaces a service, and allocates its VIPs. The owner's own token may also use this route.
    PutService: PUT "/v1/owners/{owner}/services/{name}", Editor, Honoured, body(ServiceRequest) -> 200 ServiceDocument;
    /// Deletes a service, whose connections then drain. The owner's own token may also use this route.
    RemoveService: DELETE "/v1/owners/{owner}/services/{name}", Editor, Honoured, body(Option<ServiceRemoval>) -> 200 ChangeResponse;

    "Sessions and packets":
    /// Counts the sessions of all live directors that match every given parameter. The parameter `client` needs the
    /// role `editor`.
    CountSessions: GET "/v1/sessions/count", Viewer, ReadOnly, query(SessionQuery) -> 200 SessionCount;
    /// Lists the sessions of all live directors that match every given parameter.
    Sessions: GET "/v1/sessions", Editor, ReadOnly, query(SessionQuery) -> 200 SessionList;
    /// Explains where a client's connections went or would go. See docs/how-to/troubleshooting.md#explain-a-connection.
    Explain: GET "/v1/explain", Editor, ReadOnly, query(ExplainQuery) -> 200 Explanation;
    /// Explains how a proxy would handle an HTTP request. See docs/how-to/troubleshooting.md#explain-a-connection.
    ExplainRequest: POST "/v1/explain/request", Editor, ReadOnly, body(RequestQuery) -> 200 RequestExplanation;
    /// Lists the persistence entries.
    Persistence: GET "/v1/persistence", Editor, ReadOnly, query(BindingFilter) -> 200 BindingList;
    /// Clears the matching persistence entries, or all entries if no parameter is given.
    ClearPersistence: DELETE "/v1/persistence", Editor, Refused, query(BindingFilter) -> 200 BindingsCleared;
    /// Starts a capture of packets.
    StartCapture: POST "/v1/captures", Admin, Refused, body(CaptureRequest) -> 200 CaptureStarted;
    /// Reads one director's captured packets. Read each director at least every 10 s, until `ended` is true.
    ReadCapture: POST "/v1/captures/read", Admin, Refused, body(CaptureRead) -> 200 CaptureBatch;

    "Certificates":
    /// Lists the certificates, without their keys.
    Certificates: GET "/v1/certificates", Viewer, ReadOnly, -> 200 CertificateList;
    /// Adds a certificate.
    AddCertificate: POST "/v1/certificates", Admin, Refused, body(CertificateAddRequest) -> 200 CertificateChanged;
    /// Replaces a certificate.
    ReplaceCertificate: PUT "/v1/certificates/{name}", Admin, Refused, body(CertificateReplaceRequest) -> 200 CertificateChanged;
    /// Validates and describes a new certificate or a replacement, without storing it.
    CheckCertificate: POST "/v1/certificates/{name}/check", Admin, ReadOnly, body(CertificateReplaceRequest) -> 200 CertificateChanged;
    /// Removes a certificate.
    RemoveCertificate: DELETE "/v1/certificates/{name}", Admin, Refused, -> 200 CertificateChanged;

    "Directors":
    /// Issues the token with which a new director joins.
    AddNode: POST "/v1/nodes", Admin, Refused, body(NodeAddRequest) -> 200 NodeAdded;
    /// Starts to drain a director. The drain continues in the background.
    DrainNode: POST "/v1/nodes/{name}/drain", Admin, Refused, body(DrainRequest) -> 202 DrainStatus;
    /// Returns the progress of a director's drain.
    NodeDrain: GET "/v1/nodes/{name}/drain", Viewer, ReadOnly, -> 200 DrainStatus;
    /// Returns a drained director to service.
    UndrainNode: POST "/v1/nodes/{name}/undrain", Admin, Refused, -> 200 ChangeResponse;
    /// Removes a director.
    RemoveNode: DELETE "/v1/nodes/{name}", Admin, Refused, body(ForceRequest) -> 200 ChangeResponse;
    /// Removes a stolen machine's director and proxies, and replaces the secrets that its disk held. This removes all
    /// tokens.
    RemoveStolenNode: POST "/v1/nodes/{name}/stolen", Admin, Refused, -> 200 StolenMachine;

    "Proxies":
    /// Lists the proxies.
    Proxies: GET "/v1/proxies", Viewer, ReadOnly, -> 200 ProxyList;
    /// Issues the token with which a new proxy enrols.
    AddProxy: POST "/v1/proxies", Admin, Refused, body(NodeAddRequest) -> 200 NodeAdded;
    /// Returns the status of a proxy.
    Proxy: GET "/v1/proxies/{name}", Viewer, ReadOnly, -> 200 ProxyStatus;
    /// Starts to drain a proxy. The drain continues in the background.
    DrainProxy: POST "/v1/proxies/{name}/drain", Admin, Refused, body(DrainRequest) -> 202 ProxyStatus;
    /// Returns a drained proxy to service.
    UndrainProxy: POST "/v1/proxies/{name}/undrain", Admin, Refused, -> 200 ChangeResponse;
    /// Removes a proxy.
    RemoveProxy: DELETE "/v1/proxies/{name}", Admin, Refused, body(ForceRequest) -> 200 ChangeResponse;

    "Tokens":
    /// Lists the tokens, without their secrets.
    Tokens: GET "/v1/tokens", Admin, ReadOnly, -> 200 TokenList;
    /// Creates a token.
    AddToken: POST "/v1/tokens", Admin, Refused, body(TokenRequest) -> 200 TokenAdded;
    /// Removes a token.
    RemoveToken: DELETE "/v1/tokens/{name}", Admin, Refused, -> 200 ChangeResponse;

    "Cluster":
    /// Creates a cluster on this director.
    Init: POST "/v1/cluster/init", Admin, Refused, body(InitRequest) -> 200 ChangeResponse;
    /// Sets or clears this director's hold, which keeps the cluster at its current format.
    HoldFormat: PUT "/v1/cluster/format", Admin, Refused, body(HoldRequest) -> 200 ChangeResponse;
    /// Switches the cluster to the newest format. Directors cannot be downgraded afterwards.
    SwitchFormat: POST "/v1/cluster/format", Admin, Refused, -> 200 ChangeResponse;
    /// Replaces the cluster's CA. It needs `force` if there are tokens, which it removes, or if backends fetch facts.
    RotateCa: POST "/v1/cluster/authority", Admin, Refused, body(Option<ForceRequest>) -> 200 ChangeResponse;
    /// Issues a certificate for `holdfast-backend`.
    CertifyBackend: POST "/v1/cluster/backend-certificates", Admin, Refused, body(CertificateRequest) -> 200 BackendCertificate;
    /// Makes this director of a pair run the cluster.
    TakeOver: POST "/v1/cluster/take-over", Admin, Refused, -> 200 ChangeResponse;
    /// Reports whether and where the cluster must be recovered.
    RecoveryPlan: GET "/v1/cluster/recover", Viewer, ReadOnly, -> 200 RecoveryPlan;
    /// Recovers a cluster that has lost its majority.
    Recover: POST "/v1/cluster/recover", Admin, Refused, body(RecoverRequest) -> 200 ChangeResponse;
    /// Returns an encrypted backup.
    Backup: POST "/v1/cluster/backup", Admin, Refused, body(BackupRequest) -> 200 BackupResponse;
    /// Restores a cluster from a backup.
    Restore: POST "/v1/cluster/restore", Admin, Refused, body(RestoreRequest) -> 200 RestoreResponse;
}
