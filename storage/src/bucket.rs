//! The store under a prefix in a bucket of S3, Google Cloud Storage or Azure Blob Storage.

mod client;
mod explain;
mod transfer;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};

use crate::error::{Error, invalid};
use crate::location::BucketUrl;
use crate::store::{Children, Object, Store, check_name};
use crate::variables::Variables;
pub(crate) use client::block_on;
use client::{Client, within};

/// The start of the name of the object that [`Store::check_writable`] writes and deletes. It
/// remains if the process exits in between.
pub const PROBE_PREFIX: &str = ".muster-probe-";

/// The clients that use the process's environment, by bucket. Sharing them keeps connections open
/// and credentials cached.
static CLIENTS: Mutex<BTreeMap<String, Arc<Client>>> = Mutex::new(BTreeMap::new());

/// A prefix in a bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    url: BucketUrl,
    /// The prefix of all keys: empty, or ending with a slash.
    prefix: String,
    client: Arc<Client>,
}

impl Bucket {
    /// Configures access from `variables`, or else from the environment. Sends no request.
    pub(crate) fn open(url: BucketUrl, variables: Option<&Variables>) -> Result<Self, Error> {
        let connect = |variables: &Variables| {
            let client = Client::new(&url, variables).map(Arc::new);
            client.map_err(|cause| Error {
                action: "open",
                location: url.to_string(),
                cause,
            })
        };
        let mut clients = CLIENTS.lock().unwrap_or_else(PoisonError::into_inner);
        let client = match (variables, clients.get(&url.root()).cloned()) {
            (Some(variables), _) => connect(variables)?,
            (None, Some(client)) => client,
            (None, None) => {
                let client = connect(&Variables::of_process())?;
                clients.insert(url.root(), Arc::clone(&client));
                client
            }
        };
        let prefix = match url.prefix.as_str() {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        Ok(Self {
            url,
            prefix,
            client,
        })
    }

    /// Runs an operation on the object `name`, or on the whole prefix.
    fn run<T: Send>(
        &self,
        action: &'static str,
        name: Option<&str>,
        work: impl AsyncFnOnce(Path) -> io::Result<T> + Send,
    ) -> Result<T, Error> {
        let result = name.map_or(Ok(()), check_name).and_then(|()| {
            let path = Path::parse(format!("{}{}", self.prefix, name.unwrap_or_default()));
            let path = path.map_err(|_| invalid("expected a name without control characters"))?;
            block_on(async move || work(path).await)
        });
        result.map_err(|cause| Error {
            action,
            location: match name {
                Some(name) => format!("{}/{name}", self.url),
                None => self.url.to_string(),
            },
            cause,
        })
    }

    fn relative_name(&self, path: &Path) -> Option<String> {
        let key: &str = path.as_ref();
        key.strip_prefix(&self.prefix).map(str::to_owned)
    }

    /// Converts an entry. The marker that some tools create for the prefix itself has no name.
    fn object(&self, meta: &ObjectMeta) -> Option<Object> {
        let tag = meta.e_tag.as_deref().map(|tag| tag.trim_matches('"'));
        Some(Object {
            name: self.relative_name(&meta.location)?,
            bytes: meta.size,
            version: tag.map_or_else(|| meta.last_modified.timestamp().to_string(), str::to_owned),
        })
    }
}

impl Store for Bucket {
    fn put(&self, name: &str, parts: &[&[u8]]) -> Result<(), Error> {
        self.run("write", Some(name), async |path| {
            self.client.upload(&path, parts).await
        })
    }

    fn get(&self, name: &str, into: &mut File) -> Result<u64, Error> {
        self.run("read", Some(name), async move |path| {
            // After a truncation, ext4 writes the file to disk when it is closed, even if the file
            // is unlinked (`auto_da_alloc`). Closing a temporary copy would wait for that.
            if into.metadata()?.len() > 0 {
                into.set_len(0)?;
            }
            into.rewind()?;
            self.client.download(&path, into).await
        })
    }

    fn read_range(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<(), Error> {
        self.run("read", Some(name), async move |path| {
            let range = offset..offset + into.len() as u64;
            let write = |position: u64, bytes: &[u8]| {
                into[(position - offset) as usize..][..bytes.len()].copy_from_slice(bytes);
                Ok(())
            };
            (self.client.download_range(&path, None, range, None, write)).await
        })
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let client = &self.client;
        self.run("read", Some(name), async |path| {
            let response = within(client.timeout, client.backend.get(&path)).await?;
            within(client.timeout, response.bytes())
                .await
                .map(Vec::from)
        })
    }

    fn head(&self, name: &str) -> Result<Option<Object>, Error> {
        let client = &self.client;
        self.run("read", Some(name), async |path| {
            match within(client.timeout, client.backend.head(&path)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                result => result.map(|meta| self.object(&meta)),
            }
        })
    }

    fn list(&self) -> Result<Vec<Object>, Error> {
        let client = &self.client;
        self.run("list", None, async |path| {
            let mut entries = client.backend.list(Some(&path));
            let mut all = Children::default();
            while let Some(meta) = within(client.timeout, entries.try_next()).await? {
                all.objects.extend(self.object(&meta));
            }
            Ok(all.sorted().objects)
        })
    }

    fn children(&self) -> Result<Children, Error> {
        let client = &self.client;
        self.run("list", None, async |path| {
            let request = client.backend.list_with_delimiter(Some(&path));
            let listing = within(client.timeout, request).await?;
            let objects = listing.objects.iter();
            let folders = listing.common_prefixes.iter();
            let children = Children {
                objects: objects.filter_map(|meta| self.object(meta)).collect(),
                folders: folders
                    .filter_map(|path| self.relative_name(path))
                    .collect(),
            };
            Ok(children.sorted())
        })
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        let client = &self.client;
        self.run("remove", Some(name), async |path| {
            match within(client.timeout, client.backend.delete(&path)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            }
        })
    }

    fn remove_unfinished(
        &self,
        is_abandoned: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<String>, Error> {
        self.run("abort unfinished uploads in", None, async |_| {
            self.client.abort_uploads(&self.prefix, is_abandoned).await
        })
    }

    fn check_writable(&self) -> Result<(), Error> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let name = format!("{PROBE_PREFIX}{}-{}", std::process::id(), now.as_nanos());
        // Some servers create a missing bucket on the first write, so a listing comes first.
        let checked = self.children().and_then(|_| self.put(&name, &[b"probe"]));
        checked.map_err(|error| Error {
            action: "write into",
            location: self.url.to_string(),
            cause: error.cause,
        })?;
        // Credentials that may not delete can still write.
        let _ = self.delete(&name);
        Ok(())
    }
}
