//! Reads this process's task number and the host of task 0 from the Slurm environment; see srun(1).

use super::task::{Task, ports};

/// Returns this process's task from the environment, or `None` if it is not part of a multi-task
/// step.
///
/// # Errors
/// Returns an error if a variable is missing or invalid.
pub(super) fn task(variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<Task>, String> {
    let number = |name: &str| {
        let Some(text) = variable(name) else {
            return Ok(None);
        };
        let number = text.parse::<u32>();
        let number = number.map_err(|_| format!("{name} is {text:?}; Slurm sets it to a number"));
        number.map(Some)
    };
    let Some(num_tasks) = number("SLURM_STEP_NUM_TASKS")?.filter(|tasks| *tasks > 1) else {
        return Ok(None);
    };
    let job = number("SLURM_JOB_ID")?.unwrap_or_default();
    let step = number("SLURM_STEP_ID")?.unwrap_or_default();
    let nodes = variable("SLURM_STEP_NODELIST").unwrap_or_default();
    let first = first_host(&nodes);
    // A Slurm node name may not resolve, so also try the address of the node that ran `srun`. In a
    // batch script, that is the first node.
    let launched_from = variable("SLURM_LAUNCH_NODE_IPADDR");
    Ok(Some(Task {
        number: number("SLURM_PROCID")?.ok_or("SLURM_PROCID is missing; srun sets it")?,
        num_tasks,
        local_index: number("SLURM_LOCALID")?.unwrap_or_default(),
        step: format!("{job}.{step}"),
        hosts: first.into_iter().chain(launched_from).collect(),
        ports: ports(u64::from(job) * 31 + u64::from(step)),
    }))
}

/// Returns the first host of a list such as `gpu[07-12,20],login`.
fn first_host(list: &str) -> Option<String> {
    let mut host = String::new();
    let mut rest = list;
    while let Some(index) = rest.find(['[', ',']) {
        host.push_str(&rest[..index]);
        if rest[index..].starts_with(',') {
            return Some(host);
        }
        let numbers = &rest[index + 1..];
        let end = numbers.find(']')?;
        host.push_str(numbers[..end].split(['-', ',']).next()?);
        rest = &numbers[end + 1..];
    }
    host.push_str(rest);
    (!host.is_empty()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_host_is_parsed_from_a_node_list() {
        for (list, first) in [
            ("n1", Some("n1")),
            ("gpu[07-12,20],login", Some("gpu07")),
            ("a-1,a-2", Some("a-1")),
            ("rack[2,4]node[3-9]x", Some("rack2node3x")),
            ("", None),
            ("broken[1", None),
        ] {
            assert_eq!(first_host(list).as_deref(), first, "{list}");
        }
    }

    #[test]
    fn task_is_returned_only_in_a_multi_task_step() {
        let task_from = |variables: &[(&str, &str)]| {
            task(&|name| {
                let entry = variables.iter().find(|(key, _)| *key == name);
                entry.map(|(_, value)| (*value).to_owned())
            })
        };
        assert_eq!(task_from(&[]), Ok(None));
        // A batch script has these variables but is not a multi-task step.
        assert_eq!(
            task_from(&[("SLURM_NTASKS", "3"), ("SLURM_PROCID", "0")]),
            Ok(None)
        );
        let step = [
            ("SLURM_STEP_NUM_TASKS", "3"),
            ("SLURM_PROCID", "1"),
            ("SLURM_JOB_ID", "4000000000"),
            ("SLURM_STEP_ID", "0"),
            ("SLURM_STEP_NODELIST", "n[1-3]"),
            ("SLURM_LAUNCH_NODE_IPADDR", "10.0.0.1"),
        ];
        let task = task_from(&step).unwrap().unwrap();
        assert_eq!((task.number, task.num_tasks), (1, 3));
        assert_eq!(task.hosts, ["n1", "10.0.0.1"]);
        assert_eq!((task.ports[0], task.ports.len()), (20_000, 8));
        let error = task_from(&[step[0], ("SLURM_PROCID", "x")]).unwrap_err();
        assert_eq!(error, "SLURM_PROCID is \"x\"; Slurm sets it to a number");
    }
}
