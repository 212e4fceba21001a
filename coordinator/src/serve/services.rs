//! Builds a coordinator's gRPC services, and starts its background tasks.

use std::sync::Arc;

use muster_proto::event::Event;
use muster_proto::v1::access_server::AccessServer;
use muster_proto::v1::clients_server::ClientsServer;
use muster_proto::v1::coordinators_server::CoordinatorsServer;
use muster_proto::v1::exec_server::ExecServer;
use muster_proto::v1::files_server::FilesServer;
use muster_proto::v1::operators_server::OperatorsServer;
use muster_proto::v1::workers_server::WorkersServer;
use muster_security::Connector;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::{self, AccessService, FoundingToken, Gate};
use crate::clients::ClientsService;
use crate::driver_handle::Handle;
use crate::error::Error;
use crate::event_files::EventFiles;
use crate::exec::ExecService;
use crate::hooks::{self, DeliveredUntil};
use crate::http2_guard::RefusalCounter;
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::logs::Logs;
use crate::operators::{OperatorsService, Storage};
use crate::options::{MAX_MESSAGE_BYTES, Options};
use crate::other_members::OtherMembers;
use crate::peers::CoordinatorsService;
use crate::retention::Enforcer;
use crate::task;
use crate::workers::WorkersService;
use crate::{files, machines};

/// The maximum size of a health check, which anyone may send.
const MAX_HEALTH_REQUEST_BYTES: usize = 1024;

/// The service name for gRPC health checks that succeed only on the leader.
const LEADER_SERVICE: &str = "leader";

/// The handles that the services and the background tasks share.
pub(super) struct Services<'a> {
    pub(super) options: &'a Options,
    pub(super) driver: Handle,
    pub(super) connector: Connector,
    pub(super) event_files: EventFiles,
    pub(super) logs: Logs,
    pub(super) metrics_store: LazyMetricsStore,
    pub(super) delivered: DeliveredUntil,
    pub(super) founding: FoundingToken,
    pub(super) storage: Storage,
    /// `None` unless the coordinator is secure.
    pub(super) gate: Option<Gate>,
    pub(super) refusals: RefusalCounter,
}

impl Services<'_> {
    /// Starts the tasks that belong to no service. The hooks learn of finished jobs from `finished`.
    pub(super) fn spawn_background_tasks(
        &self,
        finished: mpsc::UnboundedReceiver<Event>,
        tasks: &mut JoinSet<()>,
    ) {
        let other_members = OtherMembers {
            driver: self.driver.clone(),
            connector: self.connector.clone(),
        };
        tasks.spawn(task::boxed(self.logs.replicate(other_members.clone())));
        tasks.spawn(task::boxed(crate::disk_monitor::run(self.driver.clone())));
        if !self.options.hooks.is_empty() {
            tasks.spawn(task::boxed(hooks::watch(
                self.options.hooks.clone(),
                self.driver.clone(),
                self.event_files.clone(),
                self.storage.data.clone(),
                self.delivered.clone(),
                finished,
            )));
        }
        if let Some(gate) = &self.gate {
            tasks.spawn(task::boxed(access::sync::run(
                gate.clone(),
                self.founding.clone(),
            )));
        }
        tasks.spawn(task::boxed(crate::curve_builder::run(
            self.event_files.clone(),
            self.metrics_store.clone(),
            self.driver.disk.clone(),
        )));
        let metrics_store = self.metrics_store.clone();
        let delivered = self.delivered.clone();
        tasks.spawn(task::boxed(machines::sample(
            metrics_store,
            other_members,
            delivered,
        )));
    }

    /// Builds the gRPC services, and starts the tasks that belong to them.
    pub(super) fn into_routes(self, tasks: &mut JoinSet<()>) -> Result<Routes, Error> {
        let Self {
            options,
            driver,
            logs,
            event_files,
            storage,
            gate,
            ..
        } = self;
        let access = AccessService::new(gate.clone(), self.founding, self.refusals.clone());
        let members = CoordinatorsService::new(
            driver.clone(),
            event_files.clone(),
            logs.clone(),
            storage.snapshots.clone(),
            Arc::clone(&options.resolve_job),
        );
        let workers =
            WorkersService::new(driver.clone(), logs.clone(), self.refusals, gate.clone());
        let (files, file_tasks) = files::open(
            &storage.data,
            driver.clone(),
            self.connector,
            logs.clone(),
            gate.clone(),
            event_files.clone(),
        );
        tasks.spawn(task::boxed(file_tasks));
        let enforcer = Enforcer {
            driver: driver.clone(),
            planner: files.retention_planner(),
            delivered: (!options.hooks.is_empty()).then(|| self.delivered.clone()),
            is_audited: gate.is_some(),
        };
        tasks.spawn(task::boxed(enforcer.run()));
        let clients = ClientsService {
            driver: driver.clone(),
            event_files: event_files.clone(),
            logs,
            records: files.records(),
            name_locks: crate::clients::NameLocks::default(),
            resolve_job: Arc::clone(&options.resolve_job),
            metrics_store: self.metrics_store,
            delivered: self.delivered,
            instance: format!("{:x}-{:x}", std::process::id(), crate::system::wall_ms()),
            gate,
        };
        let operators = OperatorsService {
            driver: driver.clone(),
            event_files,
            storage,
            hooks: options.hooks.clone(),
        };
        let exec = ExecService::new(driver.clone());
        tasks.spawn(task::boxed(exec.background_task()));
        let exec = ExecServer::new(exec);
        let (health_reporter, health_service) = tonic_health::server::health_reporter();
        tasks.spawn(task::boxed(report_leader_health(health_reporter, driver)));
        let routes = Routes::default()
            .add_service(
                AccessServer::new(access)
                    .max_decoding_message_size(AccessService::MAX_REQUEST_BYTES),
            )
            .add_service(
                CoordinatorsServer::new(members).max_decoding_message_size(MAX_MESSAGE_BYTES),
            )
            .add_service(WorkersServer::new(workers).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(ClientsServer::new(clients).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(FilesServer::new(files).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(exec.max_decoding_message_size(ExecService::MAX_MESSAGE_BYTES))
            .add_service(OperatorsServer::new(operators))
            .add_service(health_service.max_decoding_message_size(MAX_HEALTH_REQUEST_BYTES));
        add_reflection(routes).map_err(|error| Error::Reflection(error.to_string()))
    }
}

/// Adds both versions of gRPC reflection. Most clients try v1alpha first.
fn add_reflection(routes: Routes) -> Result<Routes, tonic_reflection::server::Error> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(muster_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    Ok(routes
        .add_service(builder().build_v1()?)
        .add_service(builder().build_v1alpha()?))
}

/// Keeps the `leader` health check status in sync with this coordinator's leadership.
async fn report_leader_health(health_reporter: HealthReporter, driver: Handle) {
    let mut leadership = driver.leadership();
    loop {
        let is_leader = leadership.borrow_and_update().is_leader;
        let status = if is_leader {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        health_reporter
            .set_service_status(LEADER_SERVICE, status)
            .await;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}
