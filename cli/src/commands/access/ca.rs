//! `muster coordinator ca` and `muster coordinator rotate-ca`.

use std::process::ExitCode;

use clap::Args;
use muster_cluster::access::short_id;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::print_lines;

/// Print the CA certificate of a secure cluster, for browsers and Prometheus
#[derive(Debug, Args)]
#[command(after_help = "Example: muster coordinator ca > muster-ca.pem")]
pub(crate) struct ShowCa {
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl ShowCa {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client()?;
        // The call renews a login that is still under a replaced CA.
        client.who_am_i().await?;
        let connector = client.connector();
        let login = connector.login();
        let login =
            login.ok_or_else(|| Failure::bad_input("this cluster is open, so it has no CA"))?;
        print_lines(login.root_pem().lines().map(str::to_owned));
        Ok(ExitCode::SUCCESS)
    }
}

/// Replace the CA of a secure cluster, without interrupting jobs
#[derive(Debug, Args)]
#[command(
    after_help = "Workers, logins and tokens switch to the new CA by themselves. Browsers and \
     Prometheus need its certificate, which `muster coordinator ca` prints."
)]
pub(crate) struct RotateCa {
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl RotateCa {
    pub(crate) async fn run(self) -> Outcome {
        let reply = self.cluster.client()?.rotate_ca().await?;
        let missing = reply.missing.iter();
        let missing =
            missing.map(|id| format!("member {id} did not respond, and gets it when it returns"));
        let done = format!("the cluster's CA is now {}", short_id(&reply.root));
        print_lines([done].into_iter().chain(missing));
        Ok(ExitCode::SUCCESS)
    }
}
