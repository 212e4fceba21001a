//! Uploads and downloads large objects in parallel parts, in bounded memory.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::signer::{Method, SignedUrlOptions, Signer as _};
use object_store::{GetOptions, GetResult, ObjectStoreExt as _, PutPayload};

use super::client::{Client, within};
use super::explain::{elements, explain_response};
use crate::error::is_persistent;

/// The size of an uploaded part, unless the object would need more than [`MAX_PARTS`].
const PART_BYTES: usize = 8 << 20;
const MAX_PARTS: usize = 10_000;

/// The size of a downloaded range. Ranges are streamed to disk, so their size costs no memory.
const RANGE_BYTES: u64 = 32 << 20;

/// The number of parts or ranges of one object that are in transit at a time.
const CONCURRENCY: usize = 8;

/// The number of attempts for a part or range, each with the retries of a single request. One that
/// fails would waste all others.
const PART_ATTEMPTS: usize = 3;

impl Client {
    /// Returns the time limit for sending `bytes`.
    fn upload_timeout(&self, bytes: usize) -> Duration {
        self.timeout
            .mul_f64(1.0 + bytes as f64 / f64::from(2 << 20))
    }

    pub(super) async fn upload(&self, path: &Path, parts: &[&[u8]]) -> io::Result<()> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        if total <= PART_BYTES {
            let request = self.backend.put(path, parts.concat().into());
            return within(self.upload_timeout(total), request).await.map(drop);
        }
        let id = within(self.timeout, self.backend.create_multipart(path)).await?;
        let part_bytes = PART_BYTES.max(total.div_ceil(MAX_PARTS));
        let send = |(index, start): (usize, usize)| {
            let payload = copy_range(parts, start..total.min(start + part_bytes));
            self.upload_part(path, &id, index, payload.into())
        };
        let starts = stream::iter((0..total).step_by(part_bytes).enumerate());
        let result: io::Result<()> = async {
            let sent = starts.map(send).buffer_unordered(CONCURRENCY);
            let mut sent: Vec<(usize, PartId)> = sent.try_collect().await?;
            sent.sort_by_key(|(index, _)| *index);
            let sent = sent.into_iter().map(|(_, part)| part).collect();
            let request = self.backend.complete_multipart(path, &id, sent);
            within(self.upload_timeout(part_bytes), request)
                .await
                .map(drop)
        }
        .await;
        if result.is_err() {
            // If this fails too, `abort_uploads` finds the upload later.
            let _ = within(self.timeout, self.backend.abort_multipart(path, &id)).await;
        }
        result
    }

    async fn upload_part(
        &self,
        path: &Path,
        id: &String,
        index: usize,
        payload: PutPayload,
    ) -> io::Result<(usize, PartId)> {
        let limit = self.upload_timeout(payload.content_length());
        let mut attempt = 1;
        loop {
            let request = self.backend.put_part(path, id, index, payload.clone());
            match within(limit, request).await {
                Err(error) if attempt < PART_ATTEMPTS && !is_persistent(&error) => attempt += 1,
                result => return result.map(|part| (index, part)),
            }
        }
    }

    /// Writes an object to `file`, and returns its size.
    pub(super) async fn download(&self, path: &Path, file: &File) -> io::Result<u64> {
        // Unlike HEAD, this request has an error code if it fails. It also serves the first range.
        let whole = within(self.timeout, self.backend.get(path)).await?;
        let total = whole.meta.size;
        let version = whole.meta.e_tag.clone();
        let mut whole = Some(whole);
        let write = |offset: u64, bytes: &[u8]| {
            file.write_all_at(bytes, offset).map_err(|error| {
                let message = format!("its local copy cannot be written: {error}");
                io::Error::new(error.kind(), message)
            })
        };
        let receive = |index: u64| {
            let range = index * RANGE_BYTES..total.min((index + 1).saturating_mul(RANGE_BYTES));
            self.download_range(path, version.as_deref(), range, whole.take(), write)
        };
        let ranges = stream::iter(0..total.div_ceil(RANGE_BYTES)).map(receive);
        let ranges = ranges.buffer_unordered(CONCURRENCY);
        ranges.try_collect::<()>().await?;
        Ok(total)
    }

    /// Passes one range of an object to `write` in chunks, each with its offset. A retry starts
    /// over. `opened` is a response that starts at this range.
    pub(super) async fn download_range(
        &self,
        path: &Path,
        version: Option<&str>,
        range: Range<u64>,
        mut opened: Option<GetResult>,
        mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut attempt = 1;
        loop {
            let options = GetOptions {
                range: Some(range.clone().into()),
                if_match: version.map(str::to_owned),
                ..GetOptions::default()
            };
            let response = match opened.take() {
                Some(response) => Ok(response),
                None => within(self.timeout, self.backend.get_opts(path, options)).await,
            };
            let result = match response {
                Ok(response) => self.receive(response, range.clone(), &mut write).await,
                Err(error) => Err(error),
            };
            match result {
                Err(error) if attempt < PART_ATTEMPTS && !is_persistent(&error) => attempt += 1,
                result => return result,
            }
        }
    }

    /// Passes the start of a response to `write` as `range`. `object_store` resumes a broken body.
    async fn receive(
        &self,
        response: GetResult,
        range: Range<u64>,
        mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut chunks = response.into_stream();
        let mut offset = range.start;
        while offset < range.end {
            let chunk = within(self.timeout, chunks.try_next()).await?;
            let chunk = chunk.ok_or_else(|| io::Error::other("the store sent too few bytes"))?;
            let len = (range.end - offset).min(chunk.len() as u64);
            write(offset, &chunk[..len as usize])?;
            offset += len;
        }
        Ok(())
    }

    /// Aborts the multipart uploads under `prefix` whose relative names `is_abandoned` accepts, and
    /// returns those names. Only S3 is supported, and at most 1,000 uploads are seen in one call.
    pub(super) async fn abort_uploads(
        &self,
        prefix: &str,
        is_abandoned: &(dyn Fn(&str) -> bool + Sync),
    ) -> io::Result<Vec<String>> {
        let Some((store, http)) = &self.s3 else {
            return Ok(Vec::new());
        };
        let options = SignedUrlOptions::new().with_query([("uploads", ""), ("prefix", prefix)]);
        let root = Path::default();
        let validity = Duration::from_secs(900);
        let url = store.signed_url_opts(Method::GET, &root, validity, &options);
        let url = within(self.timeout, url).await?;
        let mut request = object_store::client::HttpRequest::new(Vec::<u8>::new().into());
        *request.uri_mut() = url.as_str().parse().map_err(io::Error::other)?;
        let response = within(self.timeout, http.execute(request)).await?;
        let status = response.status();
        let body = within(self.timeout, response.into_body().bytes()).await?;
        let body = String::from_utf8_lossy(&body);
        if !status.is_success() {
            return Err(explain_response(status.as_u16(), &body));
        }
        let mut aborted = Vec::new();
        for upload in elements(&body, "Upload") {
            let field = |name: &str| elements(upload, name).next().unwrap_or_default();
            let key = field("Key");
            let id = field("UploadId").to_owned();
            if let Some(name) = key.strip_prefix(prefix).filter(|name| is_abandoned(name))
                && let Ok(path) = Path::parse(key)
            {
                within(self.timeout, self.backend.abort_multipart(&path, &id)).await?;
                aborted.push(name.to_owned());
            }
        }
        Ok(aborted)
    }
}

/// Copies a range of the concatenation of `parts`.
fn copy_range(parts: &[&[u8]], range: Range<usize>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(range.len());
    let mut offset = 0;
    for part in parts {
        let clamp = |position: usize| position.saturating_sub(offset).min(part.len());
        bytes.extend_from_slice(&part[clamp(range.start)..clamp(range.end)]);
        offset += part.len();
    }
    bytes
}
