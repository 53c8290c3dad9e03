//! Overviews for operators: sizes, requests, leases and locks. Each covers only the keys that the user may read.

use serde::de::DeserializeOwned;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::target::Target;
use super::transport::Request;
use crate::api::Key;
use crate::api::kv::MAX_PAGE;
use crate::api::lease::{LeaseId, LeasePage, LockPage};
use crate::api::usage::{Traffic, Usage};
use crate::api::users::Space;

impl Client {
    /// Counts keys and bytes by folder, 1 to 32 levels below a prefix. The node scans the keys, so allow a long timeout.
    pub async fn usage(&self, keyspace: Space, prefix: &Key, depth: usize) -> Result<Usage, Error> {
        let target = Target::new("/usage").query_bytes("prefix", Some(prefix)).query("depth", depth);
        self.overview(target.query_if("keyspace", (keyspace == Space::Ring).then_some("ring"))).await
    }

    /// Counts the requests of the last ten seconds at all nodes: by client, and by prefixes of 1 to 3 folders.
    pub async fn traffic(&self, depth: usize) -> Result<Traffic, Error> {
        self.overview(Target::new("/cluster/traffic").query("depth", depth)).await
    }

    /// Lists up to 1,000 leases. `start_after` is the `next` of the page before.
    pub async fn leases(&self, start_after: Option<LeaseId>) -> Result<LeasePage, Error> {
        let target = Target::new("/leases").query("limit", MAX_PAGE).query_if("start_after", start_after);
        let request = Request { slow: true, waits: true, ..Request::get(target.into_string()) };
        self.call(&request, Aim::Leader, None).await?.into_json()
    }

    /// Lists up to 1,000 locks and elections, as any node has them. `start_after` is the `next` of the page before.
    pub async fn locks(&self, start_after: Option<&Key>) -> Result<LockPage, Error> {
        self.overview(Target::new("/locks").query("limit", MAX_PAGE).query_bytes("start_after", start_after)).await
    }

    async fn overview<T: DeserializeOwned>(&self, target: Target) -> Result<T, Error> {
        let request = Request { slow: true, patient: false, ..Request::get(target.into_string()) };
        self.call(&request, Aim::Any, None).await?.into_json()
    }
}
