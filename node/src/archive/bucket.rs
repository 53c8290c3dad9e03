//! The store that holds an archive: an S3 bucket or a directory.
//!
//! Requests to S3 time out. Requests to a directory do not, because each abandoned request to a hung mount would keep a
//! thread, until the node had none left.

use std::error::Error;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use muster_cluster::world;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::sync::OnceCell;

use super::ArchiveError;
use super::cipher::MAX_OBJECT_BYTES;
use crate::flags::ArchiveLocation;
use crate::storage::DISK_RESERVE_BYTES;
use crate::storage::log::free_bytes;

/// The space that an archive leaves free in its directory, which may be on the same disk as a node's data.
const MIN_FREE_BYTES: u64 = 4 * DISK_RESERVE_BYTES;

/// A store of named objects. It connects on first use, so that a node starts whatever state the store is in.
#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) location: ArchiveLocation,
    store: OnceCell<Arc<dyn ObjectStore>>,
}

impl Bucket {
    pub(crate) fn new(location: ArchiveLocation) -> Arc<Self> {
        Arc::new(Self { location, store: OnceCell::new() })
    }

    /// Stores an object durably. After an error, the object may still appear later.
    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), ArchiveError> {
        let store = self.store().await?.clone();
        if let ArchiveLocation::Directory(dir) = self.location.clone()
            && let Ok(Some(free @ ..MIN_FREE_BYTES)) = world::spawn_blocking(move || free_bytes(&dir)).await
        {
            let [free, needed] = [free >> 20, MIN_FREE_BYTES >> 20];
            return Err(ArchiveError::Unavailable(format!("its disk has {free} MiB free, and must keep {needed} MiB")));
        }
        let name = Path::from(name);
        let put = async move { store.put(&name, content.into()).await.map(drop).map_err(unavailable) };
        #[cfg(simulated)]
        let put = super::simulated::put_unreliably(put);
        put.await
    }

    pub(super) async fn get(&self, name: &str) -> Result<Bytes, ArchiveError> {
        match self.store().await?.get(&name.into()).await {
            Ok(object) if object.meta.size > MAX_OBJECT_BYTES as u64 => Err(ArchiveError::Corrupt(name.to_owned())),
            Ok(object) => object.bytes().await.map_err(unavailable),
            Err(object_store::Error::NotFound { .. }) => Err(ArchiveError::Missing(name.to_owned())),
            Err(error) => Err(unavailable(error)),
        }
    }

    /// Returns when an object was written, in seconds since 1970 by the store's own clock.
    pub(super) async fn modification_time(&self, name: &str) -> Result<u64, ArchiveError> {
        let object = self.store().await?.head(&name.into()).await.map_err(unavailable)?;
        Ok(object.last_modified.timestamp().try_into().unwrap_or(0))
    }

    /// Lists the objects in `dir` whose names sort behind `after`, in no particular order. Skips the names that `parse`
    /// rejects.
    pub(super) async fn list<T>(
        &self,
        dir: &str,
        after: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        let store = self.store().await?;
        let mut objects = match after {
            "" => store.list(Some(&dir.into())),
            _ => store.list_with_offset(Some(&dir.into()), &format!("{dir}/{after}").into()),
        };
        let mut names = Vec::new();
        while let Some(object) = objects.try_next().await.map_err(unavailable)? {
            names.extend(object.location.filename().and_then(parse));
        }
        Ok(names)
    }

    /// Lists the subdirectories of `dir` in ascending order. Skips the names that `parse` rejects.
    pub(super) async fn list_directories<T: Ord>(
        &self,
        dir: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        let listing = self.store().await?.list_with_delimiter(Some(&dir.into())).await.map_err(unavailable)?;
        let mut names = Vec::from_iter(listing.common_prefixes.iter().filter_map(|dir| parse(dir.filename()?)));
        names.sort();
        Ok(names)
    }

    /// Deletes the objects below `dir` whose file names `is_obsolete` selects.
    pub(super) async fn delete(
        &self,
        dir: &str,
        is_obsolete: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<(), ArchiveError> {
        let store = self.store().await?;
        let names = store.list(Some(&dir.into())).map_ok(|object| object.location);
        let obsolete = names.try_filter(move |name| ready(name.filename().is_some_and(&is_obsolete)));
        let mut results = store.delete_stream(obsolete.boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(unavailable(error)),
            }
        }
        Ok(())
    }

    async fn store(&self) -> Result<&Arc<dyn ObjectStore>, ArchiveError> {
        let opening = async {
            let location = self.location.clone();
            world::spawn_blocking(move || open_store(&location)).await.map_err(ArchiveError::local)?
        };
        self.store.get_or_try_init(|| opening).await
    }
}

fn open_store(location: &ArchiveLocation) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    #[cfg(simulated)]
    if let Some(store) = super::simulated::store() {
        return Ok(store);
    }
    match location {
        // Never create the directory. If a volume is not mounted, an empty archive would let empty nodes bootstrap.
        ArchiveLocation::Directory(dir) if !dir.is_dir() => {
            Err(ArchiveError::Unavailable("the directory does not exist; create or mount it".to_owned()))
        }
        ArchiveLocation::Directory(dir) => {
            let store = LocalFileSystem::new_with_prefix(dir).map_err(unavailable)?;
            Ok(Arc::new(store.with_fsync(true).with_automatic_cleanup(true)))
        }
        ArchiveLocation::S3 { bucket, path } => {
            let store = configure_s3()?.with_bucket_name(bucket).build().map_err(unavailable)?;
            Ok(Arc::new(PrefixStore::new(store, path.as_str())))
        }
    }
}

fn configure_s3() -> Result<AmazonS3Builder, ArchiveError> {
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"] {
        if std::env::var(name).is_ok_and(|value| value.contains(char::is_control)) {
            return Err(ArchiveError::Unavailable(format!("{name} contains a newline or another control character")));
        }
    }
    // This fails only if the provider is already installed.
    let _: Result<_, _> = muster_common::tls::crypto_provider().as_ref().clone().install_default();
    // Give up early, so that errors are reported at once. The archiver has its own retries.
    let retries = RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(3), ..RetryConfig::default() };
    let builder = AmazonS3Builder::from_env().with_retry(retries);
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let Some(endpoint) = endpoints.iter().find_map(|key| builder.get_config_value(key)) else { return Ok(builder) };
    match endpoint.parse::<http::Uri>().as_ref().map(http::Uri::scheme_str) {
        Ok(Some("https")) => Ok(builder),
        // The client would otherwise refuse to start on a machine without CA certificates.
        Ok(Some("http")) => Ok(builder
            .with_allow_http(true)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true")),
        _ => Err(ArchiveError::Unavailable(format!("invalid AWS_ENDPOINT_URL `{endpoint}`; write https://HOST:PORT"))),
    }
}

/// Reduces an error to its cause. The whole error has a page of XML, with details of the credentials.
fn unavailable(error: object_store::Error) -> ArchiveError {
    let text = error.to_string();
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let cause = format!("{:.300}", cause.to_string().replace('\n', " "));
    ArchiveError::Unavailable(match (xml_element(&text, "Code"), xml_element(&text, "Message")) {
        (Some(code), Some(message)) => format!("{} ({code})", message.trim_end_matches('.')),
        // Without other credentials, the client asks the metadata service of EC2.
        _ if text.contains("/latest/api/token") => {
            "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()
        }
        _ if let Some(host) = text.split_once("://").and_then(|(_, url)| url.split(['/', ' ']).next()) => {
            format!("the request to {host} failed: {cause}")
        }
        _ => cause,
    })
}

fn xml_element<'a>(text: &'a str, tag: &str) -> Option<&'a str> {
    text.split_once(&format!("<{tag}>"))?.1.split('<').next()
}
