//! The route table, with the handlers in its submodules. Routing, admission, privileges, the `Allow` header, metrics
//! and `/openapi.json` are all derived from this table.
//!
//! To add a call:
//!
//! 1. Write its handler, with a `utoipa::path` attribute like its neighbours. The tests do not compile without it.
//! 2. Add a row to the table, and a heading with an example to `docs/reference/http.md`.
//! 3. Run `UPDATE=1 cargo test --workspace --lib openapi`, and review the change of `node/api/openapi.json`.
//! 4. Run `UPDATE=1 cargo test --workspace --test servers http_reference`, which completes the page.

mod archive;
mod cluster;
mod gateway;
pub(super) mod health;
mod history;
mod inventory;
pub(super) mod kv;
mod layout;
mod lease;
pub(super) mod metrics;
mod ring;
pub(super) mod survey;
pub(super) mod txn;
mod users;
mod versions;
mod watch;
mod whoami;

use std::sync::Arc;

use actix_web::http::Method;
use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use futures_util::future::LocalBoxFuture;

use super::error::ApiError;
use super::{dashboard, openapi};
use crate::AppState;
use crate::admission::CallClass;
use crate::etcd;
use crate::gate::PrivilegeLevel;
use crate::limits::Priority;

macro_rules! routes {
    (
        |$app:ident, $request:ident, $payload:ident, $part:ident|
        $($route:ident $path:literal $(with $slashes:ident)? {
            $($($method:ident)|+ by $level:ident as $class:ident
                => $module:ident::$handler:ident($($argument:ident),*),)+
        })+
    ) => {
        /// A route of the HTTP API. There is one variant for each path in the route table.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Route {
            $($route,)+
        }

        impl Route {
            pub(super) const ALL: &[Self] = &[$(Self::$route),+];

            /// The path, with the name of its variable part in braces.
            pub(super) fn template(self) -> &'static str {
                match self {
                    $(Self::$route => $path,)+
                }
            }

            fn allows_slashes(self) -> bool {
                match self {
                    $(Self::$route => stringify!($($slashes)?) == "slashes",)+
                }
            }

            /// The methods, each with the privilege that it requires.
            pub(super) fn methods(self) -> &'static [(&'static str, PrivilegeLevel)] {
                match self {
                    $(Self::$route => &[$($((stringify!($method), PrivilegeLevel::$level)),+),+],)+
                }
            }

            /// Returns the admission class for `method` on this route. An unsupported method gets a class that never
            /// waits, because it only produces a 405 error.
            pub(super) fn class(self, method: &Method) -> CallClass {
                match (self, method) {
                    $($((Self::$route, $(&Method::$method)|+) => CallClass::$class,)+)+
                    _ if self.required_privilege(method) == PrivilegeLevel::Anyone => CallClass::Health,
                    _ => CallClass::Local,
                }
            }

            /// Calls the handler for the method of the request.
            pub(super) fn call<'a>(
                self,
                $app: &'a Arc<AppState>,
                $request: &'a HttpRequest,
                $payload: Payload,
                $part: &'a str,
            ) -> LocalBoxFuture<'a, Result<HttpResponse, ApiError>> {
                match (self, $request.method()) {
                    $($((Self::$route, $(&Method::$method)|+) => Box::pin($module::$handler($($argument),*)),)+)+
                    _ => Box::pin(async move { Err(ApiError::method_not_allowed(self.allow_header())) }),
                }
            }
        }

        /// The descriptions of all handlers.
        #[cfg(test)]
        #[derive(utoipa::OpenApi)]
        #[openapi(paths($($($module::$handler),+),+))]
        pub(super) struct Operations;
    };
}

// Routes are tried in order, so the most frequent ones come first. `part` is the text that matched the placeholder in
// the raw path. It is a single path segment, unless the route is declared `with slashes`. GET handlers also serve HEAD,
// because the server omits the body.
routes! {
    |app, request, payload, part|

    // For speed, `http/mod.rs` calls `kv::get_key` directly. Writes use the admission class `Local` instead of `Write`,
    // so they do not wait for a leader during admission. They wait later, in `kv::authorize_and_write`, when their
    // bodies have been read and count against the memory budget.
    Key "/kv/{key}" with slashes {
        GET | HEAD by User as Local => kv::get_key(app, request, part),
        PUT | POST by User as Local => kv::put_key(app, request, payload, part),
        DELETE by User as Local => kv::delete_key(app, request, part),
    }
    RingKey "/d/{key}" with slashes {
        GET | HEAD by User as Ring => ring::get_ring_key(app, request, part),
        PUT | POST by User as Ring => ring::put_ring_key(app, request, payload, part),
        DELETE by User as Ring => ring::delete_ring_key(app, request, part),
    }
    // The router requires no privilege for gateway calls, because `etcd::handle_etcd_call` does its own admission and
    // privilege checks.
    Gateway "/v3/{call}" with slashes {
        POST by Anyone as Health => gateway::handle_gateway_call(app, request, payload, part),
    }
    Keys "/kv" {
        GET | HEAD by User as Local => kv::list_keys(app, request),
        DELETE by User as Write => kv::delete_prefix(app, request),
    }
    RingKeys "/d" { GET | HEAD by User as Ring => ring::list_ring_keys(app, request), }
    History "/history/{key}" with slashes {
        GET | HEAD by User as Local => history::get_key_history(app, request, part),
    }
    PrefixHistory "/history" { GET | HEAD by User as Local => history::get_prefix_history(app, request), }
    Watch "/watch" { GET by User as Local => watch::handle_watch(app, request), }
    Txn "/txn" { POST by User as Write => txn::handle_txn(app, request, payload), }
    Increment "/increment/{key}" with slashes {
        POST by User as Write => txn::increment_key(app, request, payload, part),
    }
    Compact "/compact" { POST by Root as Write => history::compact_history(app, request, payload), }
    RevisionAt "/revision" { GET | HEAD by User as Local => history::get_revision(app, request), }
    PauseRetention "/retention/pause" { POST by User as Write => history::pause_retention(app, request, payload), }
    KeepRules "/versions/rules" {
        GET | HEAD by User as Local => versions::list_keep_rules(app, request),
        PUT by Root as Write => versions::set_keep_rule(app, request, payload),
    }
    Purge "/versions/purge" { POST by Root as Write => versions::purge_versions(app, request, payload), }

    Usage "/usage" {
        GET | HEAD by User as Local => inventory::get_keyspace_usage(app, request),
    }
    Locks "/locks" {
        GET | HEAD by User as Local => inventory::list_locks(app, request),
    }
    Leases "/leases" {
        GET | HEAD by User as Local => inventory::list_leases(app, request),
        POST by User as Write => lease::grant_lease(app, request, payload),
    }
    Renew "/leases/{id}/renew" with slashes { POST by User as Write => lease::renew_lease(app, request, part), }
    Lease "/leases/{id}" with slashes {
        GET | HEAD by User as Local => lease::get_lease(app, request, part),
        DELETE by User as Write => lease::revoke_lease(app, request, part),
    }
    Lock "/locks/{name}" with slashes {
        GET | HEAD by User as Local => lease::get_lock_holder(app, request, part),
        POST by User as Write => lease::acquire_lock(app, request, payload, part),
        DELETE by User as Write => lease::release_lock(app, request, part),
    }

    Members "/cluster/members" { GET | HEAD by User as Members => cluster::list_members(app, request), }
    Leave "/cluster/members/{id}/leave" {
        POST by Root as Write => cluster::remove_live_member(app, request, payload, part),
    }
    Remove "/cluster/members/{id}/remove" {
        POST by Root as Write => cluster::remove_dead_member(app, request, payload, part),
    }
    State "/cluster/state" { GET | HEAD by User as Members => cluster::get_gossip_state(app, request), }
    Leader "/cluster/leader" { GET | HEAD by User as Local => cluster::get_leader(app, request), }
    Transfer "/cluster/leader/transfer" {
        POST by Root as Write => cluster::transfer_leadership(app, request, payload),
    }
    Status "/cluster/status" { GET | HEAD by User as Local => cluster::get_node_status(app, request), }
    ClusterHealth "/cluster/health" {
        GET | HEAD by User as Members => survey::get_cluster_health(app, request),
    }
    ClusterEvents "/cluster/events" {
        GET | HEAD by User as Members => survey::get_cluster_events(app, request),
    }
    Traffic "/cluster/traffic" {
        GET | HEAD by User as Local => survey::get_cluster_traffic(app, request),
    }
    SafeToStop "/cluster/safe-to-stop" { GET | HEAD by User as Local => cluster::check_safe_to_stop(app, request), }
    Activity "/cluster/activity" { GET | HEAD by User as Local => cluster::get_recent_activity(app, request), }
    Config "/cluster/config" { GET | HEAD by User as Local => cluster::get_config(app, request), }
    ConfigValue "/cluster/config/{name}" { PUT by Root as Write => cluster::set_config(app, request, payload, part), }
    Revision "/cluster/revision" { POST by Root as Write => cluster::raise_revision(app, request, payload), }
    Check "/cluster/check" {
        GET | HEAD by Operator as Write => cluster::get_check_report(app, request),
        POST by Root as Write => cluster::start_check(app, request, payload),
    }
    Finalize "/cluster/upgrade/finalize" { POST by Root as Write => cluster::finalize_upgrade(app, request, payload), }
    ArchiveSnapshot "/cluster/archive/snapshot" {
        POST by Root as Write => archive::request_archive_snapshot(app, request, payload),
    }
    ArchiveResume "/cluster/archive/resume" { POST by Root as Write => archive::resume_archiving(app, request, payload), }
    ArchiveForget "/cluster/archive/forget" { POST by Root as Write => archive::forget_archive(app, request, payload), }
    Ring "/cluster/ring" { GET | HEAD by User as Local => layout::get_ring_layout(app, request), }
    Forget "/cluster/ring/{id}/forget" with slashes {
        POST by Root as Write => layout::forget_ring_member(app, request, payload, part),
    }
    Backup "/backup" { GET by Root as Local => cluster::download_backup(app, request), }

    Users "/users" {
        GET | HEAD by User as Local => users::list_users_and_roles(app, request),
        POST by Root as Write => users::change_users_or_roles(app, request, payload),
    }
    WhoAmI "/whoami" { GET | HEAD by User as Local => whoami::get_identity(app, request), }
    Password "/password" { POST by User as Write => users::change_own_password(app, request, payload), }
    Login "/login" { POST by User as Local => users::handle_login(app, request, payload), }

    Version "/version" { GET | HEAD by Anyone as Health => gateway::get_etcd_version(request), }
    Health "/health" { GET | HEAD by Anyone as Health => gateway::get_etcd_health(app, request), }
    Live "/livez" { GET | HEAD by Anyone as Health => health::handle_livez(app, request), }
    LiveCheck "/livez/{check}" { GET | HEAD by Anyone as Health => health::handle_single_livez_check(request), }
    Ready "/readyz" { GET | HEAD by Anyone as Health => health::handle_readyz(app, request), }
    ReadyCheck "/readyz/{check}" { GET | HEAD by Anyone as Health => health::handle_single_readyz_check(app, request), }
    Metrics "/metrics" { GET | HEAD by Anyone as Health => metrics::get_metrics(app, request), }
    OpenApi "/openapi.json" { GET | HEAD by Anyone as Health => openapi::get_openapi_document(request), }
    Dashboard "/" { GET | HEAD by User as Local => dashboard::get_dashboard_page(request), }
    DashboardFile "/dashboard/{file}" with slashes {
        GET by User as Local => dashboard::get_dashboard_file(request, part),
    }
}

impl Route {
    /// Finds the route of a raw path, and the variable part of that path.
    pub(super) fn match_path(path: &str) -> Option<(Self, &str)> {
        let listed = Self::ALL.iter().find_map(|route| Some((*route, route.match_path_parameter(path)?)));
        // Older clients of etcd use this prefix.
        listed.or_else(|| Some((Self::Gateway, path.strip_prefix("/v3beta/")?)))
    }

    /// Returns the part of `path` that matches this route's placeholder (empty if there is no placeholder), or `None`
    /// if `path` does not match this route.
    fn match_path_parameter(self, path: &str) -> Option<&str> {
        let Some((prefix, rest)) = self.template().split_once('{') else {
            return (path == self.template()).then_some("");
        };
        let (_, suffix) = rest.split_once('}')?;
        let part = path.strip_prefix(prefix)?.strip_suffix(suffix)?;
        (self.allows_slashes() || (!part.is_empty() && !part.contains('/'))).then_some(part)
    }

    /// The privilege that a method requires. An unsupported method requires the same privilege as the route's last
    /// method in the route table.
    pub(super) fn required_privilege(self, method: &Method) -> PrivilegeLevel {
        let listed = self.methods().iter().find(|(name, _)| *name == method.as_str());
        listed.or(self.methods().last()).map_or(PrivilegeLevel::Root, |(_, level)| *level)
    }

    /// Returns the priority under overload. `part` is the variable part of the path.
    pub(super) fn priority(self, part: &str) -> Priority {
        use Route::*;
        match self {
            Live | LiveCheck | Ready | ReadyCheck | Health | Metrics => Priority::Monitoring,
            Renew | Members | Leader | Transfer | Status | ClusterHealth | Traffic | SafeToStop | Users | Version => {
                Priority::Reserved
            }
            Gateway => muster_etcd_wire::Method::from_json_path(part).map_or(Priority::Ordinary, etcd::priority),
            _ => Priority::Ordinary,
        }
    }

    /// Whether this route is expected to respond promptly. Gateway calls are excluded, because the etcd API measures
    /// their latency itself.
    pub(super) fn expects_prompt_response(self) -> bool {
        use Route::*;
        matches!(self, Key | Keys | RingKey | RingKeys | Txn | Increment | History | Compact | Leases | Lease | Renew)
    }

    /// The value of the `Allow` header.
    fn allow_header(self) -> String {
        let names: Vec<&str> = self.methods().iter().map(|(name, _)| *name).collect();
        names.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_route_hides_a_later_one() {
        for route in Route::ALL {
            assert_eq!(Route::match_path(route.template()).unwrap().0, *route);
        }
    }

    #[test]
    fn paths_are_not_decoded() {
        assert_eq!(Route::match_path("/kv/a//b"), Some((Route::Key, "a//b")));
        assert_eq!(Route::match_path("/kv/a/../b"), Some((Route::Key, "a/../b")));
        assert_eq!(Route::match_path("/kv/"), Some((Route::Key, "")));
        assert_eq!(Route::match_path("/kv/%2F"), Some((Route::Key, "%2F")));
        assert_eq!(Route::match_path("/kv"), Some((Route::Keys, "")));
        assert_eq!(Route::match_path("/"), Some((Route::Dashboard, "")));
        assert_eq!(Route::match_path("/cluster/members/x/leave"), Some((Route::Leave, "x")));
        assert_eq!(Route::match_path("/cluster/ring/x/forget"), Some((Route::Forget, "x")));
        assert_eq!(Route::match_path("/cluster/config/voters"), Some((Route::ConfigValue, "voters")));
        for nowhere in
            ["", "*", "//kv", "/KV", "/kvx", "/kv{key}", "/livez/", "/cluster/config/", "/cluster/ring/x", "/%6bv/a"]
        {
            assert_eq!(Route::match_path(nowhere), None, "{nowhere}");
        }
        assert_eq!(Route::match_path("/cluster/members/{id}/leave"), Some((Route::Leave, "{id}")));
    }
}
