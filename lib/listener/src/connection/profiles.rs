//! The connections of profiles: their expiry, and who still uses an old profile during a rotation of the secret.
//!
//! TLS checks a certificate's expiry only in the handshake, and can report it only as an alert. So the handshake accepts
//! an expired profile, whose requests then get a clear error, and each connection ends soon after its profile.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_secret::SecretFile;
use parking_lot::{Mutex, MutexGuard};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::{Peer, Tls};

/// The error for every request with an expired profile.
pub const PROFILE_EXPIRED: &str = "this profile has expired; create a new profile with `muster user profile`";

/// How long a connection outlives its profile, so that its open calls can end with [`PROFILE_EXPIRED`].
const EXPIRY_GRACE: Duration = Duration::from_secs(2);
const MIN_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Counts the connections of each profile.
///
/// A closed connection is remembered only between the first two steps of a rotation. The table is bounded, because only
/// a holder of the secret can issue a profile.
#[derive(Debug)]
pub(crate) struct ProfileTracker {
    secret: SecretFile,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    /// The name of the new CA, between the first two steps of a rotation.
    new_ca: Option<String>,
    /// Whether this process has started after the first step.
    has_missed_first_step: bool,
    profiles: HashMap<ProfileId, Connections>,
}

/// The user, the version of the user's credentials, and the name of the CA.
type ProfileId = (String, u64, String);

#[derive(Debug)]
struct Connections {
    open: u64,
    latest: Instant,
    expires_at: Duration,
}

/// Counts as an open connection until it is dropped.
pub(crate) struct TrackedConnection(Arc<ProfileTracker>, ProfileId);

/// The profiles that have had a connection to this server since the first step of a rotation.
#[derive(Debug)]
pub struct ProfilesInUse {
    /// False if the server has started after that step, and so may have missed connections.
    pub is_complete: bool,
    /// One entry for the profiles of each user, version of its credentials, and CA.
    pub profiles: Vec<ProfileInUse>,
}

/// The connections of a profile.
#[derive(Debug)]
pub struct ProfileInUse {
    /// The user.
    pub user: String,
    /// See [`Peer::generation`].
    pub generation: u64,
    /// See [`Peer::profile_expiry`].
    pub expires_at: Duration,
    /// Whether the old secret has signed the profile.
    pub is_old: bool,
    /// The number of open connections.
    pub open: u64,
    /// When the latest connection was opened.
    pub latest: Instant,
}

/// Verifies an expired profile as of its last moment. [`Peer::profile_expiry`] then keeps its requests out.
#[derive(Debug)]
pub(crate) struct AcceptExpiredProfiles(pub(crate) Arc<dyn ClientCertVerifier>);

impl ProfileTracker {
    pub(crate) fn new(secret: SecretFile) -> Self {
        let new_ca = find_new_ca(&secret);
        let table = Table { has_missed_first_step: new_ca.is_some(), new_ca, profiles: HashMap::new() };
        Self { secret, table: Mutex::new(table) }
    }

    /// Records a new connection, or returns `None` if the client has no valid profile.
    pub(crate) fn track(self: &Arc<Self>, peer: &Peer) -> Option<TrackedConnection> {
        let (id, expires_at) = ((peer.name.clone()?, peer.generation?, peer.issuer.clone()?), peer.profile_expiry?);
        let latest = Instant::now();
        let mut table = self.lock_table();
        let known = table.profiles.entry(id.clone()).or_insert(Connections { open: 0, latest, expires_at });
        *known = Connections { open: known.open + 1, latest, expires_at: known.expires_at.max(expires_at) };
        Some(TrackedConnection(self.clone(), id))
    }

    /// Returns `None` unless a rotation is between its first two steps.
    pub(crate) fn profiles_in_use(&self) -> Option<ProfilesInUse> {
        let table = self.lock_table();
        let new_ca = table.new_ca.as_ref()?;
        let profiles = table.profiles.iter().map(|((user, generation, ca), connections)| ProfileInUse {
            user: user.clone(),
            generation: *generation,
            expires_at: connections.expires_at,
            is_old: ca != new_ca,
            open: connections.open,
            latest: connections.latest,
        });
        Some(ProfilesInUse { is_complete: !table.has_missed_first_step, profiles: profiles.collect() })
    }

    /// Locks the table, and forgets the closed connections if the rotation has advanced since the last call.
    fn lock_table(&self) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        let new_ca = find_new_ca(&self.secret);
        if table.new_ca != new_ca {
            (table.new_ca, table.has_missed_first_step) = (new_ca, false);
            table.profiles.retain(|_, connections| connections.open > 0);
        }
        table
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let Self(tracker, id) = self;
        let mut table = tracker.lock_table();
        let Some(connections) = table.profiles.get_mut(id) else { return };
        connections.open -= 1;
        if connections.open == 0 && table.new_ca.is_none() {
            table.profiles.remove(id);
        }
    }
}

fn find_new_ca(secret: &SecretFile) -> Option<String> {
    let secrets = secret.current();
    secrets.awaits_new_profiles().then(|| secrets.newest_ca().name())
}

/// Returns how long to sleep before comparing an expiry with the wall clock again, which may jump meanwhile. Most
/// profiles are valid for years, and their idle connections should not wake the server.
pub fn expiry_check_delay(time_left: Duration) -> Duration {
    time_left.min(MIN_EXPIRY_CHECK_INTERVAL.max(time_left / 64))
}

/// Waits until a connection must end because its profile has expired. A client that has a new profile then reconnects.
pub(crate) async fn wait_until_profile_has_expired(tls: Option<&Tls>, peer: &Peer) {
    let (Some(tls), Some(expiry)) = (tls, peer.profile_expiry) else { return std::future::pending().await };
    // The timers are boxed, so that other connections need no memory for them.
    while let Some(left) = expiry.checked_sub(tls.unix_time()) {
        Box::pin(tokio::time::sleep(expiry_check_delay(left))).await;
    }
    Box::pin(tokio::time::sleep(EXPIRY_GRACE)).await;
}

impl ClientCertVerifier for AcceptExpiredProfiles {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(certificate, chain, now).or_else(|error| {
            let mut claimed = Peer::default();
            claimed.set_identity_from_certificate(certificate);
            let expiry = claimed.profile_expiry.map(UnixTime::since_unix_epoch).filter(|expiry| *expiry < now);
            self.0.verify_client_cert(certificate, chain, expiry.ok_or(error)?)
        })
    }

    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use muster_common::tls::{Issuer, crypto_provider};
    use muster_secret::Secrets;
    use rustls::RootCertStore;
    use rustls::server::WebPkiClientVerifier;

    use super::*;

    #[test]
    fn only_an_expired_profile_of_a_trusted_ca_passes_the_handshake() {
        let [own, foreign] = [(); 2].map(|()| Secrets::generate(false).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(own.signing_ca().der()).unwrap();
        let strict = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider()).build().unwrap();
        let verifier = AcceptExpiredProfiles(strict);
        let profile = |secrets: &Secrets| {
            let issued = secrets.signing_ca().issue_user_certificate("ann", "1", Some(Duration::from_secs(60)));
            issued.unwrap().into_identity().unwrap()
        };
        let next_week = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + 7 * 24 * 3_600));
        let identities = [profile(&own), profile(&foreign), own.issue_client_certificate().unwrap()];
        let passes = identities.map(|identity| verifier.verify_client_cert(&identity.cert[0], &[], next_week).is_ok());
        assert_eq!(passes, [true, false, false]);
    }
}
