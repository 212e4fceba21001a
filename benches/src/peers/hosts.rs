//! Emulated hosts: network namespaces on a private bridge, each with a rate-limited link. Creating
//! them requires root. They disappear with the process that created them.

use std::path::Path;
use std::process::Command;

use super::measurements::{error_string, run_and_parse};

/// The internal subcommand that creates the hosts and measures on them.
pub(crate) const WITH_HOSTS: &str = "with-hosts";
/// The internal subcommand that `mpirun` calls in place of `ssh`.
pub(crate) const ON_HOST: &str = "on-host";

pub(super) const NUM_HOSTS: u32 = 4;
pub(super) const RANKS_PER_HOST: u32 = 4;
pub(super) const SUBNET: &str = "10.40.0.0/24";

/// Returns a host's IP address, which is also the name of its namespace.
pub(super) fn address(host: u32) -> String {
    format!("10.40.0.{}", host + 1)
}

/// Runs this program's [`WITH_HOSTS`] subcommand in private network and mount namespaces.
pub(super) fn measure(num_rounds: usize) -> Result<String, String> {
    let output = Command::new("unshare")
        .args(["--net", "--mount"])
        .arg(std::env::current_exe().map_err(error_string)?)
        .args([WITH_HOSTS, &num_rounds.to_string()])
        .output()
        .map_err(|error| format!("unshare: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(format!("this needs root: {}", text(&output.stderr)))
    }
}

/// Creates the hosts. They use CUBIC, so that results do not depend on the machine's default
/// congestion control.
pub(super) fn create() -> Result<(), String> {
    let namespace = |pid| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).map_err(error_string);
    if namespace(std::process::id())? == namespace(std::os::unix::process::parent_id())? {
        return Err(format!(
            "{WITH_HOSTS} is internal; run `peers ROUNDS hosts`"
        ));
    }
    let mut script = "mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add switch type bridge
        ip address add 10.40.0.254/24 dev switch
        ip link set switch up"
        .to_owned();
    for host in 0..NUM_HOSTS {
        let ip = address(host);
        script += &format!(
            "
            ip netns add {ip}
            ip link add port{host} mtu 9000 type veth peer name eth0 mtu 9000 netns {ip}
            ip link set port{host} master switch up
            ip -n {ip} address add {ip}/24 dev eth0
            ip -n {ip} link set lo up
            ip -n {ip} link set eth0 up
            ip -n {ip} route replace {SUBNET} dev eth0 congctl cubic"
        );
    }
    run_and_parse(Command::new("sh").args(["-ec", &script])).map(drop)
}

/// Limits both directions of each host's link.
pub(super) fn limit_links(bits_per_second: u64) -> Result<(), String> {
    let limit = format!("root tbf rate {bits_per_second}bit burst 256kb latency 50ms");
    let lines = (0..NUM_HOSTS).map(|host| {
        let ip = address(host);
        format!(
            "tc qdisc replace dev port{host} {limit}
            tc -n {ip} qdisc replace dev eth0 {limit}"
        )
    });
    let script = lines.collect::<Vec<_>>().join("\n");
    run_and_parse(Command::new("sh").args(["-ec", &script])).map(drop)
}

/// Returns a command that runs `program` on the host with this address.
pub(super) fn command(address: &str, program: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", address]).arg(program);
    command
}

/// Returns the options that make `mpirun` start its ranks on the hosts.
pub(super) fn mpirun_options() -> Result<Vec<String>, String> {
    let program = std::env::current_exe().map_err(error_string)?;
    let slots = (0..NUM_HOSTS).map(|host| format!("{}:{RANKS_PER_HOST}", address(host)));
    let slots = slots.collect::<Vec<_>>().join(",");
    // The hosts share their cores, which Open MPI cannot know.
    let options = format!("--host {slots} --mca mpi_yield_when_idle 1 --mca plm_rsh_agent");
    let agent = format!("{} {ON_HOST}", program.display());
    Ok(options
        .split(' ')
        .map(str::to_owned)
        .chain([agent])
        .collect())
}

/// Runs a shell command on a host, as `ssh HOST COMMAND...` would. Open MPI tells hosts apart by
/// name, so each gets its own.
pub(crate) fn run_on_host(arguments: &[&str]) -> Result<String, String> {
    let (address, words) = arguments.split_first().ok_or("the host is missing")?;
    let script = format!(
        "hostname host-{}; {}",
        address.replace('.', "-"),
        words.join(" ")
    );
    let mut command = command(address, Path::new("unshare"));
    let status = command.args(["--uts", "sh", "-c", &script]).status();
    match status.map_err(error_string)? {
        status if status.success() => Ok(String::new()),
        status => Err(format!("the command on {address} failed with {status}")),
    }
}
