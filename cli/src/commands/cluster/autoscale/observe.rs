//! Reads the cluster's workers and jobs, and converts them for the autoscaler.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use muster_autoscale::{Demand, Files, Needs, Service, Shape, Worker};
use muster_client::{Client, Error};
use muster_cluster::pools::cluster_tag;
use muster_proto::{convert, v1};

use crate::connect::ClusterArguments;
use crate::failure::Failure;
use crate::render::stored_outputs::only_copy;

/// The reason of an autoscaler's drains, by which every autoscaler recognizes them.
pub(super) const DRAIN_REASON: &str = "released by muster autoscale";

/// The cluster that the autoscaler started with.
pub(super) struct Cluster {
    pub(super) client: Client,
    /// The start of the cluster's id, which is part of every machine's name.
    pub(super) tag: String,
    /// `None` on an open cluster.
    pub(super) login: Option<v1::Actor>,
    id: Vec<u8>,
    arguments: ClusterArguments,
}

impl Cluster {
    pub(super) async fn connect(arguments: ClusterArguments) -> Result<Self, Failure> {
        let client = arguments.client_for_persistent_cluster()?;
        let id = client.nodes().await?.cluster_id;
        if id.is_empty() {
            return Err(Failure::bad_input(
                "the coordinator reports no cluster id; upgrade it, or retry if the cluster has just started",
            ));
        }
        Ok(Self {
            tag: cluster_tag(&id),
            login: client.who_am_i().await?.actor,
            client,
            id,
            arguments,
        })
    }

    /// Reads the login again if the cluster refuses it. Returns the refusal if the new one fails too.
    pub(super) async fn renew_login(&mut self) -> Option<Error> {
        let refusal = self
            .client
            .nodes()
            .await
            .err()
            .filter(Error::is_login_refused)?;
        let Ok(client) = self.arguments.client_for_persistent_cluster() else {
            return Some(refusal);
        };
        match client.nodes().await {
            Ok(reply) if reply.cluster_id == self.id => {
                self.client = client;
                None
            }
            _ => Some(refusal),
        }
    }

    pub(super) fn check_role(&self) -> Result<(), Failure> {
        match &self.login {
            Some(v1::Actor { role, .. }) if role != "autoscaler" && role != "admin" => {
                Err(Failure::bad_input(format!(
                    "a {role} cannot scale the cluster; log in with a token from `muster token create --role autoscaler --user NAME`"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the addresses that the coordinators advertise.
    pub(super) async fn addresses(&self) -> Result<Vec<String>, Failure> {
        let members = self.client.group().await?.members;
        let mut addresses = Vec::from_iter(members.into_iter().map(|it| it.address));
        addresses.retain(|address| {
            let is_wildcard = address
                .parse()
                .is_ok_and(|it: SocketAddr| it.ip().is_unspecified());
            !address.is_empty() && !is_wildcard
        });
        if addresses.is_empty() {
            return Err(Failure::bad_input(
                "the coordinator advertises no address for new workers; pass --join HOST:PORT",
            ));
        }
        Ok(addresses)
    }

    /// Returns the demand of the open jobs, in queue order.
    pub(super) async fn demands(&self) -> Result<Vec<Demand>, Failure> {
        let open = v1::JobFilter {
            max_ended: Some(0),
            ..v1::JobFilter::default()
        };
        let mut jobs = self.client.jobs_matching(open).await?;
        jobs.sort_by_key(|job| {
            let priority = job.queue.as_ref().map(|queue| queue.priority);
            let position = job.queue.as_ref().and_then(|queue| queue.position);
            (Reverse(priority), position, job.submitted_ms)
        });
        Ok(jobs.into_iter().filter_map(demand).collect())
    }

    /// Returns all workers, with the state of the files of those in `to_examine`, and the time since
    /// the leader's process has started.
    pub(super) async fn workers(
        &self,
        to_examine: &BTreeSet<String>,
    ) -> Result<(BTreeMap<String, Worker>, Option<u64>), Failure> {
        let v1::ListNodesReply {
            nodes,
            cluster_id,
            uptime_ms,
            ..
        } = self.client.nodes().await?;
        // Another cluster knows none of the workers, so all machines would seem never to have joined.
        if cluster_id != self.id {
            return Err(Failure::failed(
                "the address now belongs to another cluster; restart `muster autoscale` to scale that one",
            ));
        }
        let mut workers =
            BTreeMap::from_iter(nodes.iter().map(|it| (it.worker.clone(), worker(it))));
        self.examine(&mut workers, to_examine).await?;

        Ok((workers, Some(uptime_ms)))
    }

    async fn examine(
        &self,
        workers: &mut BTreeMap<String, Worker>,
        names: &BTreeSet<String>,
    ) -> Result<(), Error> {
        let (released, others): (Vec<_>, Vec<_>) = workers
            .iter_mut()
            .filter(|(name, _)| names.contains(*name))
            .partition(|(_, it)| it.service == Service::Released && it.offline_ms.is_none());
        if !released.is_empty() {
            let names = released.iter().map(|(name, _)| (*name).clone());
            let status = self.client.release_status(names.collect()).await?;
            for (name, worker) in released {
                worker.files = files(name, &status.copies, status.safe_workers.contains(name));
            }
        }
        // One at a time: the leader lists working directories only if nothing else has to move.
        for (name, worker) in others {
            let request = v1::OnlyCopiesRequest {
                workers: vec![name.clone()],
                is_drain: false,
            };
            let copies = self.client.only_copies(request).await?;
            worker.files = files(name, &copies, copies.is_empty());
        }
        Ok(())
    }
}

fn files(worker: &String, copies: &[v1::OnlyCopy], is_safe: bool) -> Files {
    let is_stuck = |it: &&v1::OnlyCopy| it.workers.contains(worker) && !it.problem.is_empty();
    let describe = |copy: &v1::OnlyCopy| format!("{}; {}", only_copy(copy), copy.problem);
    let stuck = Vec::from_iter(copies.iter().filter(is_stuck));
    match stuck.split_first() {
        Some((first, [])) => Files::Stuck(describe(first)),
        Some((first, others)) => {
            let jobs = BTreeSet::from_iter(others.iter().map(|it| it.job.as_str()));
            let jobs = Vec::from_iter(jobs).join(", ");
            Files::Stuck(format!(
                "{}; it also has unique files of {jobs}",
                describe(first)
            ))
        }
        None if is_safe => Files::Safe,
        None => Files::Movable,
    }
}

fn demand(job: v1::JobView) -> Option<Demand> {
    let demand = job.demand?;
    Some(Demand {
        job: job.job,
        needs: Needs {
            device: demand.device.parse().ok()?,
            gpu_model: demand.gpu_model,
            labels: demand.labels,
            resources: convert::resources_from_proto(&demand.resources.unwrap_or_default()).ok()?,
            class: demand.class.map(Into::into),
        },
        min_ranks: demand.min_ranks,
        wanted_ranks: demand.wanted_ranks,
        placed_ranks: demand.placed_ranks,
        group_size: demand.group_size.max(1),
    })
}

fn worker(node: &v1::NodeView) -> Worker {
    let service = if node.draining && node.operator_reason == DRAIN_REASON {
        Service::Released
    } else if node.draining {
        Service::Drained
    } else if node
        .health
        .as_ref()
        .is_some_and(|it| !it.failure.is_empty())
    {
        Service::Unhealthy
    } else {
        Service::Available
    };
    Worker {
        offline_ms: (!node.connected).then_some(node.last_seen_ms_ago),
        is_busy: !node.jobs.is_empty(),
        service,
        free: free_room(node),
        files: Files::Unknown,
    }
}

fn free_room(node: &v1::NodeView) -> Shape {
    let unused = node.gpus.iter().filter(|view| view.job.is_empty());
    let gpus = unused.filter_map(|view| view.gpu.as_ref());
    let gpus = Vec::from_iter(gpus.filter(|gpu| gpu.fault.is_empty()));
    let classes = node
        .class
        .iter()
        .chain(gpus.iter().flat_map(|gpu| &gpu.class));
    let capacity = node.capacity.unwrap_or_default();
    let allocated = node.allocated.unwrap_or_default();
    Shape {
        num_slots: node.num_devices.saturating_sub(node.num_busy),
        num_gpus: gpus.len() as u32,
        gpu_model: gpus.first().map(|gpu| gpu.name.clone()).unwrap_or_default(),
        millicpus: capacity.millicpus.saturating_sub(allocated.millicpus),
        memory_bytes: capacity.memory_bytes.saturating_sub(allocated.memory_bytes),
        labels: node.labels.clone(),
        classes: classes.cloned().map(Into::into).collect(),
    }
}
