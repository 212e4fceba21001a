//! Tests of torchrun's flags and variables.

use clap::Parser as _;

use super::*;
use crate::commands::{Arguments, Command};

/// Parses `VARIABLE=value ... flags ... program ...`, and returns the options and the command.
fn resolve(line: &str) -> Result<(Torchrun, Vec<String>), String> {
    let is_variable = |word: &&str| word.starts_with("PET_");
    let (variables, command_line): (Vec<_>, Vec<_>) =
        line.split_whitespace().partition(is_variable);
    let arguments = Arguments::try_parse_from(["muster", "run"].into_iter().chain(command_line));
    let Command::Run(mut run) = arguments.map_err(|error| error.to_string())?.command else {
        panic!("expected the run command");
    };
    run.flags.read_defaults(&|name| {
        let mut values = variables.iter();
        values.find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    });
    Ok((Torchrun::from_flags(run.flags, false)?, run.command))
}

fn options(line: &str) -> Torchrun {
    resolve(&format!("{line} a.py")).unwrap().0
}

fn nodes(line: &str) -> NodeOptions {
    match options(line).launchers {
        Launchers::Nodes(nodes) => nodes,
        launchers => panic!("{line}: {launchers:?}"),
    }
}

#[test]
fn dashed_flags_underscored_flags_and_variables_are_equivalent() {
    let flags = "nproc-per-node=4 nnodes=2:3 node-rank=1 master-addr=a master-port=9 \
        rdzv-backend=static rdzv-endpoint=b:7 rdzv-id=x rdzv-conf=timeout=5 local-addr=c \
        max-restarts=0 shutdown-timeout=9 role=r log-dir=d redirects=0:1 tee=2 local-ranks-filter=0,1";
    let parse_with_spelling = |spell: &dyn Fn(&str) -> String| {
        let command_line = flags.split_whitespace().map(|flag| {
            let (name, value) = flag.split_once('=').unwrap();
            spell(name) + value
        });
        options(&command_line.collect::<Vec<_>>().join(" "))
    };
    let dashes = parse_with_spelling(&|name| format!("--{name} "));
    assert_eq!(dashes.nproc_per_node, Some(NumRanks::Exact(4)));
    assert_eq!(
        (dashes.max_restarts, dashes.shutdown_timeout_s),
        (0, Some(9))
    );
    assert_eq!(
        parse_with_spelling(&|name| format!("--{}=", name.replace('-', "_"))),
        dashes
    );
    let variable = |name: &str| format!("PET_{}=", name.replace('-', "_").to_uppercase());
    assert_eq!(parse_with_spelling(&variable), dashes);
    assert_eq!(
        options("-r3 -t 1 -m"),
        options("--redirects 3 --tee 1 PET_MODULE=1")
    );
}

#[test]
fn flags_override_variables() {
    assert_eq!(options("").max_restarts, 3);
    assert_eq!(
        options("PET_MAX_RESTARTS=x --max-restarts 1 --max-restarts 2").max_restarts,
        2
    );
    for flag in ["--standalone", "--nnodes 1"] {
        let line = format!("PET_NNODES=2 PET_NODE_RANK=1 {flag}");
        assert_eq!(options(&line).launchers, Launchers::Single);
    }
    assert_eq!(nodes("PET_STANDALONE=1 --nnodes 2").max, 2);
    assert_eq!(
        nodes("PET_RDZV_ENDPOINT=a:1 --nnodes 2 --master-addr b").host,
        "b"
    );
}

#[test]
fn rendezvous_endpoint_matches_torchrun() {
    for (line, host, port, rank) in [
        ("", "127.0.0.1", 29500, Some(0)),
        (
            "--master-addr a --master-port 7 --node-rank 1",
            "a",
            7,
            Some(1),
        ),
        ("--master-addr a --rdzv-endpoint b:8", "b", 8, Some(0)),
        ("--rdzv-backend c10d --rdzv-endpoint b", "b", 29400, None),
        (
            "--rdzv-backend c10d --rdzv-endpoint [::1]",
            "::1",
            29400,
            None,
        ),
        (
            "--rdzv-backend c10d --rdzv-endpoint [::1]:5",
            "::1",
            5,
            None,
        ),
    ] {
        let nodes = nodes(&format!("--nnodes 2 {line}"));
        assert_eq!(
            (nodes.host.as_str(), nodes.port, nodes.rank),
            (host, port, rank),
            "{line}"
        );
    }
}

#[test]
fn arguments_after_the_program_are_passed_through() {
    let line = "-m pkg.train --nnodes 2 -m x --name y --help -- --shards";
    let (options, command) = resolve(line).unwrap();
    assert_eq!(options.launchers, Launchers::Tasks);
    assert_eq!(format!("-m {}", command.join(" ")), line);
}

#[test]
fn flags_without_effect_get_a_note() {
    let notes = options("--monitor_interval 5 PET_START_METHOD=fork --master-port 1").notes;
    let sources = notes.iter().filter_map(|note| note.split(' ').next());
    let sources: Vec<&str> = sources.collect();
    assert_eq!(
        sources,
        ["--monitor-interval", "PET_START_METHOD", "--master-port"]
    );
}

#[test]
fn error_names_the_invalid_flag_or_variable() {
    for (line, start) in [
        ("--nnodes 3:2", "--nnodes is \"3:2\": expected a number"),
        ("PET_NNODES=0", "PET_NNODES is \"0\""),
        ("--nnodes 2 --standalone", "--nnodes is \"2\": --standalone"),
        (
            "--nnodes 2 --node-rank 2",
            "--node-rank is \"2\": expected less",
        ),
        ("PET_NODE_RANK=1", "PET_NODE_RANK is \"1\": expected less"),
        (
            "--nnodes 2 --rdzv-endpoint a:0",
            "--rdzv-endpoint is \"a:0\"",
        ),
        ("--nnodes 2 --rdzv-endpoint :1", "\"\" is not a host name"),
        (
            "--nnodes 2 --rdzv-conf timeout=x",
            "--rdzv-conf is \"timeout=x\"",
        ),
        ("--rdzv-backend etcd", "--rdzv-backend is \"etcd\""),
        ("--nproc-per-node xpu", "--nproc-per-node is \"xpu\""),
        ("--tee 4", "--tee is \"4\""),
        ("PET_MODULE=yes", "PET_MODULE is \"yes\""),
        ("-m --no_python", "--module needs Python"),
        (
            "--virtual_local_rank",
            "--virtual-local-rank is not supported",
        ),
        ("--logs-specs x", "--logs-specs is not supported"),
    ] {
        let error = resolve(&format!("{line} a.py")).unwrap_err();
        assert!(error.starts_with(start), "{line}: {error}");
    }
}
