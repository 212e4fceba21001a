//! The flags of torchrun, spelled with dashes or underscores, and the `PET_*` variables that
//! provide their defaults. [`super::torchrun`] interprets the values.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::ranks::Ranks;
use Support::{Ignored, Supported, Unsupported};

/// How Muster handles a torchrun flag.
#[derive(Clone, Copy)]
enum Support {
    /// The flag works, and has this help text.
    Supported(&'static str),
    /// The flag has no effect, and this note is printed.
    Ignored(&'static str),
    /// The flag is rejected, with this advice.
    Unsupported(&'static str),
}

/// The value name of a flag that takes no value.
const SWITCH: &str = "";

/// The name, value name and handling of each flag.
#[rustfmt::skip]
const FLAGS: [(&str, &str, Support); 31] = [
    ("nproc-per-node", "N", Supported("Number of ranks on this node: N, cpu, gpu or auto")),
    ("nnodes", "N", Supported("Number of nodes, each with its own launcher: N, or MIN:MAX for an elastic job [default: 1]")),
    ("standalone", SWITCH, Supported("Run on this node only, whatever the environment says")),
    ("node-rank", "N", Supported("This node's number, for the static backend [default: 0]")),
    ("master-addr", "HOST", Supported("The first node [default: 127.0.0.1]")),
    ("master-port", "PORT", Supported("The port of the first node's launcher [default: 29500]")),
    ("rdzv-backend", "NAME", Supported("static, or c10d to number the nodes as they arrive [default: static]")),
    ("rdzv-endpoint", "HOST:PORT", Supported("The first node; overrides --master-addr and --master-port")),
    ("rdzv-id", "ID", Supported("An id that all nodes of the job share")),
    ("rdzv-conf", "KEY=VALUE,...", Supported("join_timeout and last_call_timeout in seconds, and is_host")),
    ("local-addr", "HOST", Supported("The address at which other nodes reach this one")),
    ("max-restarts", "N", Supported("Maximum number of times that all ranks restart after a failure [default: 3]")),
    ("shutdown-timeout", "SECONDS", Supported("Time that a script may take to exit after a signal [default: 30]")),
    ("module", SWITCH, Supported("Run the program as a Python module, like python -m")),
    ("no-python", SWITCH, Supported("Execute the program directly, even if it is a .py file")),
    ("run-path", SWITCH, Supported("Run the program as a Python script, whatever its name")),
    ("role", "NAME", Supported("The value of ROLE_NAME [default: default]")),
    ("log-dir", "FOLDER", Supported("Directory for the files of --redirects and --tee [default: a temporary directory]")),
    ("redirects", "STREAMS", Supported("Write streams to files instead of the console: 1 stdout, 2 stderr, 3 both, or by local rank, such as 0:1,1:3")),
    ("tee", "STREAMS", Supported("Write streams to both files and the console")),
    ("local-ranks-filter", "RANK,...", Supported("Print only the output of these local ranks")),
    ("monitor-interval", "SECONDS", Ignored("exits are noticed immediately")),
    ("start-method", "METHOD", Ignored("each rank runs the program in its own process")),
    ("event-log-handler", "NAME", Ignored("use --json for the job's events")),
    ("numa-binding", "MODE", Ignored("ranks are not bound to CPUs")),
    ("signals-to-handle", "SIGNALS", Ignored("SIGINT, SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 stop the job")),
    ("log-line-prefix-template", "TEXT", Ignored("lines are prefixed with their rank")),
    ("duplicate-stdout-filters", "TEXTS", Ignored("no filtered copy is written; search the files of --tee")),
    ("duplicate-stderr-filters", "TEXTS", Ignored("no filtered copy is written; search the files of --tee")),
    ("logs-specs", "NAME", Unsupported("use --log-dir, --redirects and --tee")),
    ("virtual-local-rank", SWITCH, Unsupported("select the GPU by LOCAL_RANK in the script")),
];

/// The torchrun flags on a command line, and the environment's defaults for the others.
#[derive(Debug, Default)]
pub(super) struct Flags {
    explicit: BTreeMap<&'static str, String>,
    defaults: BTreeMap<&'static str, String>,
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.map(|(name, value_name, support)| {
            let mut flag = Arg::new(name).long(name).help_heading("torchrun options");
            if name.contains('-') {
                flag = flag.alias(&*name.replace('-', "_").leak());
            }
            flag = match name {
                "module" => flag.short('m'),
                "redirects" => flag.short('r'),
                "tee" => flag.short('t'),
                // torchrun accepts abbreviated flags, and this abbreviation is common.
                "nnodes" => flag.alias("nnode"),
                _ => flag,
            };
            flag = match value_name {
                SWITCH => flag.num_args(0).default_missing_value("1"),
                _ => flag.value_name(value_name),
            };
            match support {
                Supported(help) => flag.action(ArgAction::Set).help(help),
                Ignored(_) | Unsupported(_) => flag.action(ArgAction::Set).hide(true),
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (name, ..) in FLAGS {
            if let Some(value) = matches.get_one::<String>(name) {
                self.explicit.insert(name, value.clone());
            }
        }
        Ok(())
    }
}

fn variable_name(flag: &str) -> String {
    format!("PET_{}", flag.replace('-', "_").to_uppercase())
}

impl Flags {
    /// Reads the `PET_*` variables.
    pub(super) fn read_defaults(&mut self, variable: &dyn Fn(&str) -> Option<String>) {
        for (name, ..) in FLAGS {
            let value = variable(&variable_name(name));
            self.defaults.extend(value.map(|value| (name, value)));
        }
        if let Some(seconds) = variable("TORCH_ELASTIC_SHUTDOWN_TIMEOUT") {
            self.defaults.entry("shutdown-timeout").or_insert(seconds);
        }
    }

    /// Discards a flag's default, because another flag overrides it.
    pub(super) fn discard_default(&mut self, name: &str) {
        self.defaults.remove(name);
    }

    /// Applies `--nodes`, which replaces `--nproc-per-node`. If other flags say how the nodes find
    /// each other, it also stands for `--nnodes`.
    pub(super) fn set_nodes(&mut self, nodes: Ranks) -> Result<(), String> {
        if self.is_given("nproc-per-node") {
            let advice = "pass --nproc-per-node to the launcher in the command instead";
            return Err(format!("--nodes starts one process per machine; {advice}"));
        }
        self.discard_default("nproc-per-node");
        let mut rendezvous = ["node-rank", "master-addr", "rdzv-endpoint"].into_iter();
        if self.text("nnodes").is_none() && rendezvous.any(|name| self.text(name).is_some()) {
            (self.defaults).insert("nnodes", format!("{}:{}", nodes.min, nodes.max));
        }
        Ok(())
    }

    /// Whether the flag is on the command line.
    pub(super) fn is_given(&self, name: &str) -> bool {
        self.explicit.contains_key(name)
    }

    /// Returns a flag's unparsed value. An empty value selects the built-in default, as in
    /// torchrun.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        let text = self.explicit.get(name).or_else(|| self.defaults.get(name));
        text.map(|text| text.trim()).filter(|text| !text.is_empty())
    }

    /// Returns the flag or variable that a value came from.
    pub(super) fn source(&self, name: &str) -> String {
        if self.is_given(name) {
            format!("--{name}")
        } else {
            variable_name(name)
        }
    }

    /// Returns an error message about a flag's value.
    pub(super) fn invalid(&self, name: &str, reason: impl Display) -> String {
        let text = self.text(name).unwrap_or_default();
        format!("{} is {text:?}: {reason}", self.source(name))
    }

    /// Parses a flag's value.
    pub(super) fn value<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, String> {
        let value = self.text(name).map(str::parse).transpose();
        value.map_err(|error| self.invalid(name, error))
    }

    /// Parses a flag's value as an integer from 0 to `max`.
    pub(super) fn number(&self, name: &str, max: u32) -> Result<Option<u32>, String> {
        let number = self.value::<u32>(name).ok();
        let number = number.filter(|number| number.is_none_or(|number| number <= max));
        number.ok_or_else(|| self.invalid(name, format!("expected an integer from 0 to {max}")))
    }

    /// Whether a flag that takes no value is set.
    pub(super) fn is_enabled(&self, name: &str) -> Result<bool, String> {
        Ok(self.number(name, 1)? == Some(1))
    }

    /// Returns a note for each flag that has no effect, or an error for an unsupported one.
    pub(super) fn notes(&self) -> Result<Vec<String>, String> {
        let mut notes = Vec::new();
        for (name, value_name, support) in FLAGS {
            let is_set = match value_name {
                SWITCH => self.is_enabled(name)?,
                _ => self.text(name).is_some(),
            };
            let source = self.source(name);
            match support {
                Ignored(note) if is_set => notes.push(format!("{source} has no effect: {note}")),
                Unsupported(advice) if is_set => {
                    return Err(format!("{source} is not supported: {advice}"));
                }
                _ => {}
            }
        }
        Ok(notes)
    }
}
