//! An S3 server's objects and multipart uploads, in memory. Signatures are not verified.

use std::collections::{BTreeMap, BTreeSet};

use super::http::Message;

/// The minimum size of every part of an upload except the last.
const MIN_PART_BYTES: usize = 5 << 20;

/// The number of entries in one page of a listing. It is small, so that tests need several pages.
const PAGE_ENTRIES: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Memory {
    buckets: BTreeMap<String, Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// The entity tag and content of each object.
    objects: BTreeMap<String, (String, Vec<u8>)>,
    /// The parts of each upload, by its key and id.
    uploads: BTreeMap<(String, String), BTreeMap<u32, Vec<u8>>>,
    num_uploads: u64,
}

impl Memory {
    pub(super) fn handle(&mut self, request: Message) -> Message {
        let path = request.path();
        let (name, key) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        if request.word(0) == "PUT" && key.is_empty() {
            self.buckets.entry(name.to_owned()).or_default();
            return Message::response(200, "");
        }
        match self.buckets.get_mut(name) {
            Some(bucket) => bucket.handle(key, request),
            None => Message::error(404, "NoSuchBucket"),
        }
    }
}

impl Bucket {
    fn handle(&mut self, key: &str, request: Message) -> Message {
        if let Some(id) = request.query("uploadId") {
            return self.continue_upload(&(key.to_owned(), id), request);
        }
        match request.word(0) {
            "GET" if request.query("uploads").is_some() => self.list_uploads(&request),
            "GET" if key.is_empty() => self.list(&request),
            "GET" | "HEAD" => self.get(key, &request),
            "PUT" => Message::response(200, "").with("etag", &self.put(key, request.body)),
            "POST" if request.query("uploads").is_some() => {
                self.num_uploads += 1;
                let id = self.num_uploads.to_string();
                let body = format!("<Result><UploadId>{id}</UploadId></Result>");
                self.uploads.insert((key.to_owned(), id), BTreeMap::new());
                Message::response(200, body)
            }
            "DELETE" => {
                self.objects.remove(key);
                Message::response(204, "")
            }
            _ => Message::error(501, "NotImplemented"),
        }
    }

    /// Stores an object, and returns its entity tag.
    fn put(&mut self, key: &str, bytes: Vec<u8>) -> String {
        let tag = entity_tag(&bytes);
        self.objects.insert(key.to_owned(), (tag.clone(), bytes));
        tag
    }

    fn get(&self, key: &str, request: &Message) -> Message {
        let Some((tag, bytes)) = self.objects.get(key) else {
            return Message::error(404, "NoSuchKey");
        };
        if request.header("if-match").is_some_and(|other| other != tag) {
            return Message::error(412, "PreconditionFailed");
        }
        let range = request.header("range").and_then(|range| {
            let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
            Some((first.parse::<usize>().ok()?, last.parse::<usize>().ok()?))
        });
        let response = match range {
            None => Message::response(200, bytes.clone()),
            Some((first, _)) if first >= bytes.len() => return Message::error(416, "InvalidRange"),
            Some((first, last)) => {
                let last = last.min(bytes.len() - 1);
                let total = bytes.len();
                Message::response(206, &bytes[first..=last])
                    .with("content-range", &format!("bytes {first}-{last}/{total}"))
            }
        };
        response
            .with("etag", tag)
            .with("last-modified", "Wed, 01 Jan 2025 00:00:00 GMT")
    }

    fn continue_upload(&mut self, upload: &(String, String), request: Message) -> Message {
        let Some(parts) = self.uploads.get_mut(upload) else {
            return Message::error(404, "NoSuchUpload");
        };
        if let Some(number) = request.query("partNumber") {
            let response = Message::response(200, "").with("etag", &entity_tag(&request.body));
            parts.insert(number.parse().expect("a part number"), request.body);
            return response;
        }
        let parts: Vec<Vec<u8>> = std::mem::take(parts).into_values().collect();
        self.uploads.remove(upload);
        if request.word(0) == "DELETE" {
            return Message::response(204, "");
        }
        let mut all_but_last = parts.iter().rev().skip(1);
        if all_but_last.any(|part| part.len() < MIN_PART_BYTES) {
            return Message::error(400, "EntityTooSmall");
        }
        let tag = self.put(&upload.0, parts.concat());
        Message::response(200, format!("<Result><ETag>{tag}</ETag></Result>"))
    }

    fn list(&self, request: &Message) -> Message {
        let prefix = request.query("prefix").unwrap_or_default();
        let is_delimited = request.query("delimiter").is_some();
        let after = request.query("continuation-token").unwrap_or_default();
        let entries = self.objects.keys().filter_map(|key| {
            let slash = key
                .strip_prefix(&prefix)?
                .find('/')
                .filter(|_| is_delimited);
            Some(slash.map_or(&key[..], |slash| &key[..=prefix.len() + slash]))
        });
        let entries: BTreeSet<&str> = entries.filter(|entry| *entry > after.as_str()).collect();
        // The client expects all elements of one kind to be adjacent.
        let mut objects = String::new();
        let mut folders = String::new();
        let page: Vec<&str> = entries.iter().copied().take(PAGE_ENTRIES).collect();
        for entry in &page {
            match self.objects.get(*entry) {
                Some((tag, bytes)) => {
                    objects += &format!(
                        "<Contents><Key>{entry}</Key><Size>{}</Size><ETag>{tag}</ETag>\
                         <LastModified>2025-01-01T00:00:00Z</LastModified></Contents>",
                        bytes.len()
                    );
                }
                None => {
                    folders +=
                        &format!("<CommonPrefixes><Prefix>{entry}</Prefix></CommonPrefixes>");
                }
            }
        }
        let last = page.last().filter(|_| entries.len() > page.len());
        let next =
            last.map(|last| format!("<NextContinuationToken>{last}</NextContinuationToken>"));
        let next = next.unwrap_or_default();
        Message::response(200, format!("<Result>{objects}{folders}{next}</Result>"))
    }

    fn list_uploads(&self, request: &Message) -> Message {
        let prefix = request.query("prefix").unwrap_or_default();
        let mut body = String::new();
        for (key, id) in self.uploads.keys() {
            if key.starts_with(&prefix) {
                body += &format!("<Upload><Key>{key}</Key><UploadId>{id}</UploadId></Upload>");
            }
        }
        Message::response(200, format!("<Result>{body}</Result>"))
    }
}

fn entity_tag(bytes: &[u8]) -> String {
    format!("\"{}\"", &blake3::hash(bytes).to_hex()[..32])
}
