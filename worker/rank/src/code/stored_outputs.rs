//! Packs a job's outputs for storage, and uploads them if the job has a bucket. Like `outputs`, this
//! runs under the job's account.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use muster_cluster::partition::format_bytes;
use muster_cluster::state::StoredOutputs;
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_storage::archive;
use v1::packer_message::Message;

use super::destination::Destination;
use super::listing::Name;
use super::outputs::{Outputs, OutputsFolder, OutputsSummary, ProgramFolder};
use super::parts::{Content, Division, KnownContents};

/// A worker's request to store the outputs of a job.
#[derive(Debug)]
pub struct OutputsRequest<'a> {
    /// The job's name.
    pub job: &'a str,
    /// The id that ends the names of the job's folders, in hex.
    pub folder_id: &'a str,
    /// The limit for the total size of the files. With 0, they are only named.
    pub max_bytes: u64,
    /// The leader's order.
    pub order: v1::StoreOutputs,
}

impl OutputsRequest<'_> {
    /// Writes frames with [`v1::PackerMessage`]s, of which the last has the reply.
    ///
    /// # Errors
    /// Returns an error if `out` fails. Any other error is part of the reply.
    pub fn answer(&self, out: impl Write + Send) -> io::Result<()> {
        let mut destination = Destination::new(&self.order, out);
        let mut reply = v1::StoreOutputsReply::default();
        if let Err(error) = self.pack(&mut destination, &mut reply) {
            reply.problem = error.to_string();
        }
        destination.send(Message::Reply(reply))
    }

    fn pack(
        &self,
        destination: &mut Destination<'_, impl Write + Send>,
        reply: &mut v1::StoreOutputsReply,
    ) -> io::Result<()> {
        let folder =
            OutputsFolder::locate(self.job, self.folder_id, self.order.includes_project_copy)?;
        if !folder.root.exists() {
            if let ProgramFolder::Found(origin) = ProgramFolder::examine() {
                reply.program_folder = serde_json::to_string(&origin.shortened())?;
            }
            return Ok(());
        }
        let work = &folder.work;
        if self.max_bytes == 0 {
            let outputs = Outputs::find(&folder, 0)?;
            reply.last_world = Some(outputs.summary.generation);
            let mut names = outputs.summary.over_limit;
            names.extend(
                outputs
                    .unread
                    .iter()
                    .map(|(it, _)| it.display().to_string()),
            );
            if !names.is_empty() {
                reply.skipped = name_some(&names);
            }
            return Ok(());
        }
        // A restore ends first, and the next world waits.
        let _lock = work.create_and_lock()?;
        let mut outputs = Outputs::find(&folder, self.max_bytes)?;
        reply.directory_id = outputs.summary.directory_id;
        reply.last_world = Some(outputs.summary.generation);
        let is_whole = outputs.unread.is_empty() && outputs.summary.over_limit.is_empty();
        if is_whole && outputs.summary.listing.is_empty() {
            return Ok(());
        }
        let division = self.divide(&folder, &outputs, destination)?;
        let reused = BTreeSet::from_iter(division.reused.values().map(|it| it.part.clone()));
        outputs.contents = division.reused;
        let groups = division.parts.iter().chain([&division.rest]);
        destination.send(Message::TotalBytes(groups.map(|it| it.bytes).sum()))?;
        for group in &division.parts {
            let pack =
                |out: &mut dyn Write| archive::pack_readable(&folder.root, &group.names, out);
            let (part, packed) = destination.store(work, group.bytes, pack)?;
            outputs.unread.extend(packed.failures);
            for (name, hash) in packed.hashes {
                let content = Content {
                    part: part.name.clone(),
                    member: Name(name.clone()),
                    hash: hash.to_string(),
                };
                outputs.contents.insert(name, content);
            }
        }
        outputs.summary.listing.set_contents(&outputs.contents);
        let listing_bytes = serde_json::to_vec(&outputs.summary.listing)?.len() as u64;
        let pack = |out: &mut dyn Write| {
            let mut summary = outputs.finish(&division.rest.names, &mut *out)?;
            summary.write(out).map(|()| summary)
        };
        let (file, summary) = destination.store(work, division.rest.bytes + listing_bytes, pack)?;
        work.record_shared(&summary.listing)?;
        let mut known = KnownContents::default();
        for (name, metadata) in &outputs.files {
            if let Some(content) = outputs.contents.remove(name) {
                known.insert(metadata, content);
            }
        }
        work.record_contents(&known)?;
        destination.delete_retired();
        reply.problem = self.describe_omissions(&summary);
        reply.file = Some(file);
        let files = outputs.files.iter().filter(|(_, it)| it.is_file());
        let files = files.map(|(name, it)| (name.display().to_string(), it.len()));
        reply.num_files = files.clone().count() as u64;
        reply.largest_files = StoredOutputs::largest(files);
        reply.reused = Vec::from_iter(reused);
        reply.absorbed = summary.absorbed;
        // Workers may share the directory itself.
        reply
            .absorbed
            .insert(summary.directory_id, summary.generation);
        Ok(())
    }

    fn divide(
        &self,
        folder: &OutputsFolder,
        outputs: &Outputs,
        destination: &mut Destination<'_, impl Write + Send>,
    ) -> io::Result<Division> {
        if !self.order.takes_parts {
            return Err(io::Error::other("the coordinators run 0.6.0; upgrade them"));
        }
        let stored = self.order.stored_parts.iter();
        let stored = BTreeMap::from_iter(stored.map(|it| (&*it.name, it.bytes)));
        let known = folder.work.contents()?;
        Ok(known.divide(&folder.root, &outputs.files, &stored, || {
            destination.report_progress();
        }))
    }

    fn describe_omissions(&self, summary: &OutputsSummary) -> String {
        let mut problems = Vec::new();
        if !summary.over_limit.is_empty() {
            problems.push(format!(
                "they exceed the worker's --max-stored-outputs of {}, which leaves out {}",
                format_bytes(self.max_bytes),
                name_some(&summary.over_limit)
            ));
        }
        if !summary.unread.is_empty() {
            let names: Vec<&String> = summary.unread.keys().collect();
            problems.push(format!("cannot read {}", name_some(&names)));
        }
        problems.join("; ")
    }
}
