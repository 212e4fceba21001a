//! Control plane benchmarks: three coordinators on this machine, compared with etcd 3.4 if it is
//! installed. Both systems get the same load over the same kind of connection, in alternating
//! rounds. With `--secure`, a secure group is compared with an open one instead.
//!
//! `group` manages the processes of a Raft group, and `system` has the clients of both systems.
//! Each benchmark is in the module of the same name.

use std::future::Future;
use std::path::Path;

mod commits;
mod failover;
mod group;
mod jobs;
mod load;
mod pages;
mod secure;
mod steps;
mod submit;
mod system;
mod workers;

/// A benchmark that prints one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Table {
    Commits,
    Failover,
    Steps,
    Submit,
    Workers,
    Jobs,
    Pages,
}

const TABLES: [(&str, Table); 7] = [
    ("commits", Table::Commits),
    ("failover", Table::Failover),
    ("steps", Table::Steps),
    ("submit", Table::Submit),
    ("workers", Table::Workers),
    ("jobs", Table::Jobs),
    ("pages", Table::Pages),
];

/// The tables selected on the command line.
#[derive(Debug)]
pub(crate) struct Selection {
    tables: Vec<Table>,
    /// The number of repetitions or the size of the load. `None` selects the table's default.
    number: Option<usize>,
    /// Whether to compare a secure group with an open one.
    is_secure: bool,
}

impl Selection {
    /// Selects the named table, or all tables if none is named. Returns `None` if the arguments are
    /// invalid.
    pub(crate) fn parse(arguments: &[&str]) -> Option<Self> {
        let (flags, arguments): (Vec<&str>, Vec<&str>) = arguments
            .iter()
            .partition(|argument| **argument == "--secure");
        let is_secure = !flags.is_empty();
        let (mut tables, number) = match &arguments[..] {
            [] => (TABLES.map(|(_, table)| table).to_vec(), None),
            [name, rest @ ..] => {
                let (_, table) = TABLES.iter().find(|(table_name, _)| table_name == name)?;
                let number = match rest {
                    [] => None,
                    [number] => Some(number.parse().ok().filter(|number| *number > 0)?),
                    _ => return None,
                };
                (vec![*table], number)
            }
        };
        tables.retain(|table| !is_secure || matches!(table, Table::Commits | Table::Failover));
        (!tables.is_empty()).then_some(Self {
            tables,
            number,
            is_secure,
        })
    }
}

/// Runs the selected benchmarks in order and returns their tables.
pub(crate) fn run(muster: &Path, selection: &Selection) -> Result<String, String> {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let mut tables = Vec::new();
        let is_secure = selection.is_secure;
        for table in &selection.tables {
            let number = |default: usize| selection.number.unwrap_or(default);
            let table = async {
                match table {
                    Table::Commits => commits::run(muster, number(5), is_secure).await,
                    Table::Failover => failover::run(muster, number(20), is_secure).await,
                    Table::Steps => steps::run(muster, number(5)).await,
                    Table::Submit => submit::run(muster, number(3)).await,
                    Table::Workers => workers::run(muster, number(10_000)).await,
                    Table::Jobs => jobs::run(muster, number(100_000)).await,
                    Table::Pages => pages::run(muster, number(5_000)).await,
                }
            };
            tables.push(run_until_ctrl_c(Box::pin(table)).await?);
        }
        Ok(tables.join("\n\n"))
    })
}

/// Runs a benchmark until it finishes or Ctrl-C is pressed. Dropping it kills its processes.
async fn run_until_ctrl_c(
    benchmark: impl Future<Output = Result<String, String>>,
) -> Result<String, String> {
    tokio::select! {
        benchmark = benchmark => benchmark,
        _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
    }
}
