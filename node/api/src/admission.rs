//! Admission control for both APIs: decides whether this node serves, delays or refuses a call. It runs before
//! authentication, because this node's copy of the users may be missing or outdated.
//!
//! Each HTTP route and each method of etcd's API names its [`CallClass`]. [`admit_call`] is the whole policy, and
//! `testdata/admission.txt` lists its result for every input.

use std::time::Duration;

use muster_listener::Peer;
use muster_store::model::WriteError;

use super::AppState;
use super::limits::Overloaded;

/// Classifies an API call by the node state that it needs, which determines whether the call is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallClass {
    /// Exposes only the node's health, metrics or version.
    Health,
    /// The call is admitted even if this node's data is missing or outdated. It either uses only local state, or its
    /// handler waits for a leader itself.
    Local,
    /// Like [`Self::Local`], but exposes the addresses of the members.
    Members,
    /// A read through etcd's API. It waits until the node has data instead of failing, because etcd's clients would not
    /// retry on another node.
    Read,
    /// Accesses the ring keyspace. The ring works without a leader, so the call is authorized against this node's copy
    /// of the users, even if that copy is outdated.
    Ring,
    /// The call modifies state, so the node must have up-to-date users and roles before it authorizes the call.
    Write,
}

/// The security level of the client's connection, based on TLS and the client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionSecurity {
    /// The connection lacks TLS or a certificate that this node requires.
    Insecure,
    /// The connection meets this node's requirements. The client may still have to log in.
    Ordinary,
    /// The client has a root certificate, which only a holder of the cluster secret can create.
    Root,
}

/// Whether this node is still waiting for authentication to be enabled. `Pending` means that `--secret` requires
/// authentication, but the node has not yet applied the log entry that enables it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthSetup {
    Pending,
    Complete,
}

/// How current this node's data is, including its copy of the user accounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataState {
    /// The node has no data, and no other node reports that authentication is enabled.
    Missing,
    /// The node has no data, and another node reports that authentication is enabled.
    MissingWithUsers,
    /// The node was down or cut off, and may have missed changes.
    Outdated,
    Current,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Serve,
    /// Wait until this node has caught up with a leader, and then serve the call.
    Wait,
    Refuse(RefusalReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RefusalReason {
    Insecure,
    NoUsers,
    NoData,
}

/// Why a call was not admitted. Nothing was done.
#[derive(Debug)]
pub(super) enum AdmissionRefusal {
    /// The connection lacks TLS or a required certificate. The string is the error message for the client.
    Unauthenticated(&'static str),
    /// This node cannot serve the call now, but another node may.
    Unavailable(WriteError),
    Overloaded(Overloaded),
}

fn decide_admission(class: CallClass, connection: ConnectionSecurity, users: AuthSetup, data: DataState) -> Decision {
    use CallClass::{Health, Local, Members, Read, Ring, Write};
    use ConnectionSecurity::{Insecure, Ordinary, Root};
    use DataState::{Current, Missing, MissingWithUsers, Outdated};
    use Decision::{Refuse, Serve, Wait};
    match (class, connection, users, data) {
        (Health, ..) => Serve,
        (_, Insecure, ..) => Refuse(RefusalReason::Insecure),
        (_, Ordinary, AuthSetup::Pending, _) => Refuse(RefusalReason::NoUsers),

        (Local, ..) => Serve,
        (Members, Ordinary, _, MissingWithUsers) => Refuse(RefusalReason::NoUsers),
        (Members, Root, _, MissingWithUsers) | (Members, _, _, Missing | Outdated | Current) => Serve,
        (Read, _, _, Missing | MissingWithUsers) => Wait,
        (Read, _, _, Outdated | Current) => Serve,
        (Ring, _, _, Missing | MissingWithUsers) => Refuse(RefusalReason::NoData),
        (Ring, _, _, Outdated | Current) => Serve,
        (Write, _, _, Missing | MissingWithUsers | Outdated) => Wait,
        (Write, _, _, Current) => Serve,
    }
}

/// Admits a call. `timeout` is evaluated only if the call has to wait for a leader.
pub(super) async fn admit_call(
    app: &AppState,
    class: CallClass,
    peer: Option<&Peer>,
    credentials: Option<&[u8]>,
    timeout: impl FnOnce() -> Duration,
) -> Result<(), AdmissionRefusal> {
    // Probes and scrapes never stop, and must not keep an idle node awake.
    if class != CallClass::Health {
        app.keyspace.record_client_activity();
    }
    let missing_credential = peer.and_then(|peer| peer.missing_credential);
    let connection = match peer {
        _ if missing_credential.is_some() => ConnectionSecurity::Insecure,
        Some(peer) if peer.is_root() => ConnectionSecurity::Root,
        Some(_) | None => ConnectionSecurity::Ordinary,
    };
    let users = if app.gate.is_waiting_to_enable_auth() { AuthSetup::Pending } else { AuthSetup::Complete };
    let has_data = app.keyspace.check_has_data();
    let data = match has_data {
        // Only the decision about a write depends on it, and finding out takes a lock and the clock.
        Ok(()) if class != CallClass::Write || app.keyspace.is_auth_data_current() => DataState::Current,
        Ok(()) => DataState::Outdated,
        Err(_) if app.keyspace.any_member_has_auth_enabled() => DataState::MissingWithUsers,
        Err(_) => DataState::Missing,
    };

    let decision = decide_admission(class, connection, users, data);
    // The listener may close connections that it does not trust yet. If the credentials are valid, mark this connection
    // as trusted now, so that it stays open while the call waits for a leader. Skip health checks: they need no
    // credentials, so they must not reveal whether credentials are valid.
    if let (Decision::Serve | Decision::Wait, Some(peer)) = (decision, peer)
        && class != CallClass::Health
    {
        app.gate.trust_if_authenticated(credentials, peer);
    }
    match decision {
        Decision::Serve => Ok(()),
        Decision::Wait => {
            let _permit =
                app.load_limits.acquire_unauthenticated_wait_permit(peer).map_err(AdmissionRefusal::Overloaded)?;
            Box::pin(app.keyspace.wait_for_current_auth_data(timeout())).await.map_err(AdmissionRefusal::Unavailable)
        }
        Decision::Refuse(RefusalReason::Insecure) => {
            Err(AdmissionRefusal::Unauthenticated(missing_credential.unwrap_or_default()))
        }
        Decision::Refuse(RefusalReason::NoUsers) => Err(AdmissionRefusal::Unavailable(WriteError::NotReady(
            "this node has not replicated the cluster's users and roles yet; try again".to_owned(),
        ))),
        Decision::Refuse(RefusalReason::NoData) => {
            has_data.map_err(|error| AdmissionRefusal::Unavailable(error.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    #[test]
    fn every_combination_has_the_reviewed_decision() {
        use CallClass::{Health, Local, Members, Read, Ring};
        let columns = [DataState::Missing, DataState::MissingWithUsers, DataState::Outdated, DataState::Current];
        let cells = |cells: [String; 4]| cells.map(|cell| format!("{cell:18}")).concat().trim_end().to_owned();
        let mut table = format!("{:28}{}\n", "class, connection, users", cells(columns.map(|it| format!("{it:?}"))));
        for class in [Health, Local, Members, Read, Ring, CallClass::Write] {
            for connection in [ConnectionSecurity::Insecure, ConnectionSecurity::Ordinary, ConnectionSecurity::Root] {
                for users in [AuthSetup::Pending, AuthSetup::Complete] {
                    let decisions =
                        columns.map(|data| format!("{:?}", decide_admission(class, connection, users, data)));
                    assert!(class == CallClass::Write || decisions[2] == decisions[3], "`admit_call` relies on this");
                    writeln!(table, "{:28}{}", format!("{class:?} {connection:?} {users:?}"), cells(decisions))
                        .unwrap();
                }
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/admission.txt");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, &table).unwrap();
        }
        assert_eq!(std::fs::read_to_string(path).unwrap(), table, "rerun with UPDATE=1, and review the diff");
    }
}
