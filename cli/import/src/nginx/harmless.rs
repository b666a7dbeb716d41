//! Lists nginx's translated and harmless directives. Any other directive is a *restriction*: it may limit access, so
//! the importer makes the affected listeners and rules refuse every client.

use std::collections::HashSet;
use std::sync::LazyLock;

use crate::Class;
use crate::context::{Context, Explanation};
use crate::model::{
    CIPHERS_REASON, CONNECT_REASON, ERROR_PAGE_REASON, GZIP_REASON, HTTP_REASON, KEEP_ALIVE_REASON,
    MONITORING_REASON, PROCESS_REASON, STATIC_REASON, TICKET_REASON, TLS_REASON,
};
use crate::statement::{Statement, is_one_of};

pub const HTTP2_REASON: &str =
    "an `https` listener offers HTTP/2 if any server of its address does";
const RESOLVER_REASON: &str =
    "directors resolve host names themselves (docs/how-to/groups.md#discovery)";
const RESTRICTION_REASON: &str = "has no equivalent, and may decide which clients reach a server";

/// The kinds of block, each of which has its own directives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Module {
    Stream,
    Http,
    Upstream,
}

/// The harmless directives of `stream` and `http` blocks, and of the top level.
const COMMON: &[Explanation] = &[
    (
        "user worker_* events pid lock_file daemon master_process load_module pcre_jit thread_pool env timer_resolution \
         working_directory tcp_no* sendfile* proxy_buffer_size preread_buffer_size preread_timeout \
         proxy_socket_keepalive proxy_protocol_timeout types_hash_* server_names_hash_* map_hash_* variables_hash_* \
         lua_* init_by_lua* init_worker_by_lua* js_import js_path",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    (
        "error_log access_log log_* open_log_file_cache rewrite_log uninitialized_variable_warn status_zone \
         vhost_traffic_status_* server_traffic_status* opentracing* opentelemetry* otel_* limit_conn_log_level",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    ("types default_type", Class::NotNeeded, "applies only to files that nginx serves itself"),
    ("proxy_connect_timeout proxy_next_upstream_timeout", Class::Approximated, CONNECT_REASON),
    ("resolver*", Class::Network, RESOLVER_REASON),
    (
        "proxy_bind",
        Class::Network,
        "connections to backends come from `lip-pool`; mode `dnat` keeps the client's address",
    ),
    (
        "map geo geoip* split_clients set set_by_lua* js_set keyval* ancient_browser* modern_browser*",
        Class::LeftOut,
        "listeners cannot define variables",
    ),
    (
        "set_real_ip_from real_ip_*",
        Class::LeftOut,
        "needs an HTTP listener whose servers all trust the same proxies, and these must not be all addresses",
    ),
    (
        "health_check* match",
        Class::LeftOut,
        "write the check in the group's `health` (docs/how-to/health-checks.md)",
    ),
];

/// The TLS settings that do not restrict access. `ssl_verify_client` also matches this list, but is handled separately.
const TLS: &str = "ssl_certificate ssl_certificate_key ssl_certificate_cache ssl_protocols ssl_ciphers ssl_prefer_* \
    ssl_ecdh_curve ssl_dhparam ssl_session_* ssl_stapling* ssl_buffer_size ssl_early_data ssl_conf_command ssl_alpn \
    ssl_handshake_timeout ssl_password_file ssl_trusted_certificate ssl_client_certificate ssl_crl ssl_verify_* proxy_ssl_*";

const STREAM_TRANSLATED: &str = "server upstream listen proxy_pass allow deny limit_conn* proxy_timeout \
    proxy_protocol proxy_ssl proxy_next_upstream*";

const STREAM: &[Explanation] = &[
    (
        "proxy_responses proxy_requests",
        Class::Approximated,
        "a UDP flow ends only after `idle-timeout`, or after up to 100 `udp-replies` for each datagram",
    ),
    (
        "ssl_preread",
        Class::LeftOut,
        "a `tls` listener needs a `map` of `$ssl_preread_server_name` in `proxy_pass`",
    ),
    (
        "ssl_protocols ssl_ciphers ssl_prefer_* ssl_ecdh_curve ssl_dhparam ssl_session_*",
        Class::Approximated,
        CIPHERS_REASON,
    ),
    (TLS, Class::LeftOut, TLS_REASON),
    ("proxy_download_rate proxy_upload_rate", Class::LeftOut, "listeners do not limit bandwidth"),
    ("proxy_half_close", Class::NotNeeded, "each direction of a connection closes separately"),
];

const HTTP_TRANSLATED: &str = "server upstream listen server_name ssl location if return rewrite proxy_pass grpc_pass \
    allow deny limit_conn*";

const HTTP: &[Explanation] = &[
    ("gzip_static", Class::LeftOut, STATIC_REASON),
    ("gzip*", Class::NotNeeded, GZIP_REASON),
    ("keepalive_* proxy_http_version", Class::Approximated, KEEP_ALIVE_REASON),
    ("http2*", Class::NotNeeded, HTTP2_REASON),
    (
        "ssl_protocols ssl_ciphers ssl_prefer_* ssl_ecdh_curve ssl_dhparam",
        Class::Approximated,
        CIPHERS_REASON,
    ),
    ("ssl_session_* proxy_ssl_session_reuse", Class::NotNeeded, "TLS sessions resume on any proxy"),
    ("ssl_certificate ssl_certificate_key", Class::NotNeeded, "no listener with TLS uses it"),
    (
        "proxy_buffer* proxy_busy_* proxy_request_buffering proxy_max_temp_* proxy_temp_* grpc_buffer_size \
         client_body_buffer_size client_body_temp_path client_body_in_* output_buffers postpone_output \
         fastcgi_temp_path uwsgi_temp_path scgi_temp_path",
        Class::NotNeeded,
        "proxies size and place their buffers themselves",
    ),
    (
        "aio* directio* read_ahead open_file_cache* lingering_* reset_timedout_connection proxy_headers_hash_* \
         connection_pool_size request_pool_size send_lowat proxy_send_lowat grpc_socket_keepalive \
         subrequest_output_buffer_size",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    (
        "proxy_send_timeout grpc_send_timeout client_body_timeout send_timeout",
        Class::Approximated,
        "`idle-timeout` limits the time without progress",
    ),
    (
        "proxy_next_upstream* grpc_next_upstream*",
        Class::Approximated,
        "proxies try another backend whenever that is safe",
    ),
    (
        "proxy_set_header grpc_set_header add_header proxy_hide_header grpc_hide_header proxy_read_timeout \
         grpc_read_timeout proxy_connect_timeout grpc_connect_timeout client_max_body_size",
        Class::NotNeeded,
        "no imported location inherits it",
    ),
    ("server_tokens", Class::NotNeeded, "proxies send no version"),
    ("error_page recursive_error_pages", Class::LeftOut, ERROR_PAGE_REASON),
    (
        "proxy_intercept_errors grpc_intercept_errors",
        Class::Approximated,
        "a server's error response reaches the client unchanged",
    ),
    (TLS, Class::LeftOut, HTTP_REASON),
    // Directives that serve files, or that reach servers by protocols other than HTTP.
    (
        "root alias index try_files autoindex* etag if_modified_since max_ranges disable_symlinks fastcgi_* uwsgi_* scgi_* \
         memcached_* dav_* create_full_put_path min_delete_depth mp4_* fancyindex* proxy_cache* proxy_no_cache proxy_store*",
        Class::LeftOut,
        STATIC_REASON,
    ),
    // Directives that change or store responses.
    (
        "expires charset* source_charset override_charset add_trailer more_set_headers more_clear_headers sub_filter* \
         brotli* zstd* gunzip* chunked_transfer_encoding msie_* absolute_redirect port_in_redirect \
         server_name_in_redirect proxy_redirect proxy_cookie_* proxy_pass_header grpc_pass_header proxy_ignore_* \
         proxy_force_ranges http3* quic_* slice userid* mirror* ssi* \
         add_before_body add_after_body addition_types subs_filter* pagespeed header_filter_by_lua* body_filter_by_lua*",
        Class::LeftOut,
        HTTP_REASON,
    ),
    // Directives that treat all clients equally: size limits, rate limits, request syntax, and TLS towards gRPC
    // servers.
    (
        "client_* large_client_header_buffers limit_req* limit_rate* proxy_limit_rate underscores_in_headers \
         ignore_invalid_headers merge_slashes grpc_ssl_*",
        Class::LeftOut,
        HTTP_REASON,
    ),
    // These directives are harmless, because they restrict nothing unless another directive uses them.
    (
        "satisfy break auth_basic_user_file auth_request_set auth_delay auth_pam_* auth_ldap_* ldap_server auth_jwt_key_* \
         auth_digest_* modsecurity_rules* valid_referers referer_hash_* secure_link secure_link_md5",
        Class::LeftOut,
        HTTP_REASON,
    ),
];

const UPSTREAM_TRANSLATED: &str = "server least_conn least_time hash ip_hash random";

const UPSTREAM: &[Explanation] = &[
    ("zone keepalive*", Class::NotNeeded, PROCESS_REASON),
    ("resolver*", Class::Network, RESOLVER_REASON),
    (
        "sticky* fair consistent_hash queue ntlm check check_* health_check*",
        Class::LeftOut,
        "has no equivalent in a group",
    ),
];

/// Directives that count as restrictions although they match a wildcard in the lists of harmless directives. They pass
/// requests elsewhere.
const EXCEPTIONS: &str = "fastcgi_pass uwsgi_pass scgi_pass memcached_pass";

/// The restrictions that accept the argument `off`, which disables them in a block and in its nested blocks.
const SWITCHES: &str =
    "auth_* modsecurity ssl_ocsp ssl_reject_handshake app_protect_enable testcookie";

/// Whether a statement is `limit_except METHOD... { deny all; }`.
pub fn denies_methods(statement: &Statement) -> bool {
    statement.keyword() == "limit_except"
        && matches!(&statement.children[..], [rule] if rule.words_from(0).eq(["deny", "all"]))
}

impl Module {
    fn translated(self) -> &'static str {
        match self {
            Module::Stream => STREAM_TRANSLATED,
            Module::Http => HTTP_TRANSLATED,
            Module::Upstream => UPSTREAM_TRANSLATED,
        }
    }

    fn tables(self) -> &'static [&'static [Explanation]] {
        match self {
            Module::Stream => &[STREAM, COMMON],
            Module::Http => &[HTTP, COMMON],
            Module::Upstream => &[UPSTREAM],
        }
    }

    /// Whether a keyword is translated or is listed in one of the module's tables. The lookup uses an index, because it
    /// runs for every directive and address.
    fn lists(self, keyword: &str) -> bool {
        /// The exact keywords of a module, and its prefix patterns.
        type Index = (HashSet<&'static str>, HashSet<&'static str>);
        static INDEX: LazyLock<[Index; 3]> = LazyLock::new(|| {
            [Module::Stream, Module::Http, Module::Upstream].map(|module| {
                let lists = module.tables().iter().copied().flatten().map(|entry| entry.0);
                let items =
                    lists.chain([module.translated()]).flat_map(str::split_ascii_whitespace);
                items.partition(|item| !item.ends_with('*'))
            })
        });
        let (keywords, patterns) = &INDEX[self as usize];
        keywords.contains(keyword)
            || patterns.iter().any(|pattern| keyword.starts_with(&pattern[..pattern.len() - 1]))
    }

    fn is_harmless(self, statement: &Statement) -> bool {
        let keyword = statement.keyword();
        match (keyword, statement.word(1)) {
            ("set", name) if is_one_of(name, "$args $arg_* $http_* $cookie_*") => false,
            _ if denies_methods(statement) => self == Module::Http,
            ("proxy_pass_request_headers" | "proxy_pass_request_body", value) => value == "on",
            ("ssl_verify_client", value) => is_one_of(value, "on off optional optional_no_ca"),
            ("proxy_ssl_verify" | "grpc_ssl_verify", value) => is_one_of(value, "on off"),
            ("proxy_ssl_crl", _) => self == Module::Http,
            _ if is_one_of(keyword, EXCEPTIONS) => false,
            _ => self.lists(keyword),
        }
    }

    /// The restrictions that apply in a block: its own, and the inherited ones that it does not disable.
    pub fn restrictions<'s>(
        self,
        statements: &'s [Statement],
        inherited: &[&'s Statement],
    ) -> Vec<&'s Statement> {
        let own = statements.iter().filter(|statement| !self.is_harmless(statement));
        let (disabled, mut found): (Vec<_>, Vec<_>) =
            own.partition(|s| s.word(1) == "off" && is_one_of(s.keyword(), SWITCHES));
        let disabled: HashSet<_> =
            disabled.into_iter().inspect(|s| _ = s.take(1)).map(Statement::keyword).collect();
        found.extend(inherited.iter().filter(|outer| !disabled.contains(outer.keyword())));
        found
    }

    /// Writes the notes for the harmless statements of a block that have no translation.
    pub fn explain_rest(self, context: &mut Context<'_>, statements: &[Statement]) {
        for statement in statements.iter().filter(|statement| !statement.is_handled()) {
            if is_one_of(statement.keyword(), "auth_* access_by_* limit_except")
                && !self.is_harmless(statement)
            {
                context.explain(statement, Class::LeftOut, RESTRICTION_REASON);
            }
            match (statement.keyword(), statement.word(1)) {
                ("ssl_session_tickets", "off") => {
                    context.explain(statement, Class::Approximated, TICKET_REASON)
                }
                ("proxy_cache" | "proxy_store" | "gzip_static" | "autoindex", "off") => {
                    context.explain(statement, Class::NotNeeded, "proxies do not do this either")
                }
                _ => {}
            }
        }
        self.tables().iter().for_each(|table| context.explain_known(statements, table));
    }
}
