//! Scenarios for the order of matches. Ada runs each command in `/home/here`.

use std::path::Path;

use super::*;

fn ada() -> Caller {
    Caller {
        user: "ada".to_owned(),
        is_logged_in: true,
        distance_to: |project| {
            let mut folders = Path::new("/home/here").ancestors();
            folders.position(|folder| folder == project.folder)
        },
    }
}

/// Parses jobs in submission order. Each is `NAME OWNER FOLDER`, and then any of `ended`,
/// `array=NAME`, `sweep=NAME` and `alias=NAME`. A `*` marks the coordinator's choice for the name.
fn parse(lines: &[&str]) -> (Option<v1::JobView>, Vec<v1::JobView>) {
    let mut holder = None;
    let mut jobs = Vec::new();
    for (submitted_ms, line) in (1..).zip(lines) {
        let words = Vec::from_iter(line.trim_start_matches('*').split(' '));
        let mut job = v1::JobView {
            job: words[0].to_owned(),
            owner: words[1].to_owned(),
            state: "running".to_owned(),
            submitted_ms,
            ..v1::JobView::default()
        };
        job.source.insert(FOLDER.to_owned(), words[2].to_owned());
        for word in &words[3..] {
            match word.split_once('=') {
                None => job.state = "completed".to_owned(),
                Some(("array", name)) => job.queue.get_or_insert_default().array = name.to_owned(),
                Some((key, name)) => drop(job.source.insert(key.to_owned(), name.to_owned())),
            }
        }
        if line.starts_with('*') {
            holder = Some(job.clone());
        }
        jobs.push(job);
    }
    (holder, jobs)
}

/// Returns the names that the command sends to the coordinator, or its error.
fn resolve(caller: &Caller, query: &Query, lines: &[&str]) -> String {
    let (holder, jobs) = parse(lines);
    let describe = |jobs: &[v1::JobView]| {
        let Some(found) = caller.choose(query, holder.as_ref(), jobs) else {
            return "nothing".to_owned();
        };
        match found.group(query.scope) {
            Ok(Some(group)) => group.job_names().join(" "),
            Ok(None) => found.name.clone(),
            Err(failure) => failure.text,
        }
    };
    let result = describe(&jobs);
    if (holder.as_ref()).is_some_and(|it| caller.is_settled(query, it)) {
        assert_eq!(describe(&[]), result, "the list of jobs was needed");
    }
    result
}

fn cancel(name: &str, lines: &[&str]) -> String {
    let query = Query::new(name, None, Scope::JobOrGroup).unwrap();
    resolve(&ada(), &query, lines)
}

fn show(name: &str, lines: &[&str]) -> String {
    resolve(&ada(), &Query::new(name, None, Scope::Job).unwrap(), lines)
}

#[test]
fn ownership_counts_before_the_project() {
    let best_first = [
        Standing::new(false, Some(0)),
        Standing::new(false, Some(1)),
        Standing::new(false, None),
        Standing::new(true, Some(0)),
        Standing::new(true, None),
    ];
    assert!(best_first.is_sorted_by(|a, b| a < b));
}

#[test]
fn nearest_project_comes_first() {
    let jobs = [
        "*t ada /other",
        "t-2 ada /home alias=t",
        "t-3 ada /home/here ended alias=t",
    ];
    assert_eq!(cancel("t", &jobs), "t-3");
    assert_eq!(show("t", &jobs[..2]), "t-2");
    assert_eq!(show("t", &["*t ada /other", "t-2 ada /far alias=t"]), "t");
    let array = ["*t ada /other", "t.2-0 ada /home/here array=t.2 alias=t"];
    assert_eq!(cancel("t", &array), "t.2-0");
    let sweep = ["*t ada /other", "t-a ada /home/here ended sweep=t"];
    assert_eq!(cancel("t", &sweep), "t-a");
    assert_eq!(cancel("ada/t", &jobs), "ada/t");
    assert_eq!(cancel("ada/t", &sweep), "ada/t");
}

#[test]
fn another_users_job_never_beats_your_own() {
    for kind in ["array", "sweep"] {
        let own = format!("t-0 ada /other ended {kind}=t");
        let jobs = [own.as_str(), "*t bob /home/here"];
        assert_eq!(cancel("t", &jobs), "t-0");
        let expected = format!("no job named \"t\"; name one job of {kind} t, such as t-0");
        assert_eq!(show("t", &jobs), expected);
        let foreign = format!("t-1 bob /home/here {kind}=t");
        assert_eq!(cancel("t", &[&own, &foreign]), "t-0");
        assert_eq!(cancel("t", &["*t ada /other ended", &foreign]), "t");
    }
}

#[test]
fn admin_reaches_the_jobs_of_other_users() {
    assert_eq!(cancel("t", &["*t bob /other", "t@cy cy /far"]), "t");
    assert_eq!(cancel("t", &["*t bob /far", "t@cy cy /home/here"]), "t@cy");
    assert_eq!(
        cancel("t", &["t@cy cy /far", "t@bob bob /other"]),
        "2 users have a job named t; choose one: bob/t, cy/t"
    );
    let sweeps = ["t-a bob /other sweep=t", "t-a@cy cy /other sweep=t"];
    assert_eq!(cancel("t", &sweeps[..1]), "t-a");
    assert_eq!(cancel("cy/t", &sweeps), "t-a@cy");
    assert_eq!(
        cancel("t", &sweeps),
        "2 users have a sweep named t; choose one: bob/t, cy/t"
    );
}

#[test]
fn group_takes_over_the_name_of_a_job_that_has_ended() {
    for kind in ["array", "sweep"] {
        let open = format!("t-0 ada /home/here {kind}=t");
        let ended = format!("{open} ended");
        let ended_job = "*t ada /home/here ended";
        assert_eq!(cancel("t", &["*t ada /home/here", &open]), "t");
        assert_eq!(cancel("t", &[&open, ended_job]), "t-0");
        assert_eq!(cancel("t", &[ended_job, &ended]), "t-0");
        assert_eq!(cancel("t", &[&ended, ended_job]), "t");
        assert_eq!(show("t", &[ended_job, &open]), "t");
        assert_eq!(cancel("", &[&open, "u ada /other"]), "nothing");
    }
}

#[test]
fn sweeps_of_two_projects_stay_apart_but_an_array_stays_whole() {
    let sweeps = [
        "t-a ada /other sweep=t",
        "t-b ada /far sweep=t",
        "t-c ada /home/here sweep=t",
        "t-d ada /home/here sweep=t",
    ];
    assert_eq!(cancel("t", &sweeps), "t-c t-d");
    assert_eq!(
        cancel("t", &sweeps[..2]),
        "2 projects have a sweep named t; use that name in the folder of one: /far, /other"
    );
    let array = ["t-0 ada /other array=t", "t-1 ada /home/here array=t"];
    assert_eq!(cancel("t", &array), "t-0 t-1");
}

#[test]
fn open_cluster_has_one_set_of_names_in_which_your_own_jobs_come_first() {
    let caller = Caller {
        is_logged_in: false,
        ..ada()
    };
    let query = Query::new("t", None, Scope::JobOrGroup).unwrap();
    let jobs = [
        "t-0 bob /other array=t",
        "t-1 cy /other array=t",
        "t-2 ada /other array=t",
    ];
    assert_eq!(resolve(&caller, &query, &jobs[..2]), "t-0 t-1");
    assert_eq!(resolve(&caller, &query, &jobs), "t-2");
}

#[test]
fn user_option_limits_a_name_to_that_users_jobs() {
    let query = |name| Query::new(name, Some("bob"), Scope::JobOrGroup);
    let jobs = [
        "t-0 ada /home/here array=t",
        "*t bob /other",
        "t-2 bob /home/here alias=t",
    ];
    assert_eq!(resolve(&ada(), &query("t").unwrap(), &jobs[..2]), "bob/t");
    assert_eq!(resolve(&ada(), &query("t").unwrap(), &jobs), "t-2");
    assert_eq!(query("t@bob").unwrap().reference, "t@bob");
    assert!(query("cy/t").unwrap_err().text.contains("--user"));
}
