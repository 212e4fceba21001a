//! A real Prometheus server that scrapes a coordinator with the files in `deploy`.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

use muster_tests::{Failpoints, Sandbox, Signal, eventually};
use serde_json::Value;

use super::{BINARY, TIMEOUT, http_get};
use crate::gpu_assignment::{GPU_JOB, Machine};
use crate::up::LocalCluster;

fn read_deploy_file(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    fs::read_to_string(folder.join(name)).unwrap()
}

/// A Prometheus process, which is killed on drop.
struct Prometheus {
    process: Child,
    url: String,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Prometheus {
    /// Starts scraping `target` in two ways: as in `prometheus.yml`, and with Prometheus's default
    /// settings, whose series get the label `scrape="default"`.
    fn start(folder: &Path, target: &str) -> Self {
        let config = read_deploy_file("prometheus.yml");
        assert!(config.contains("127.0.0.1:4680"));
        let config = config
            .replace("127.0.0.1:4680", target)
            .replace("15s", "500ms");
        let default = format!("{{ targets: ['{target}'], labels: {{ scrape: default }} }}");
        let config = format!("{config}  - {{ job_name: other, static_configs: [{default}] }}\n");
        fs::write(folder.join("prometheus.yml"), config).unwrap();
        fs::write(folder.join("alerts.yml"), read_deploy_file("alerts.yml")).unwrap();
        let log = folder.join("prometheus.log");
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        command.args(["--web.listen-address=127.0.0.1:0", "--log.format=json"]);
        command
            .current_dir(folder)
            .stderr(File::create(&log).unwrap());
        let mut server = Self {
            process: command.spawn().unwrap(),
            url: String::new(),
        };
        server.url = eventually(TIMEOUT, "the address of Prometheus", || {
            let log = fs::read_to_string(&log).unwrap();
            let line = log.lines().find(|line| line.contains("Listening on"))?;
            let line: Value = serde_json::from_str(line).ok()?;
            Some(format!("http://{}", line["address"].as_str()?))
        });
        server
    }

    /// Waits until a query returns `num_series` series, and returns their labels.
    fn labels(&self, query: &str, num_series: usize) -> Vec<Value> {
        let encoded: Vec<String> = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!("/api/v1/query?query={}", encoded.concat());
        eventually(TIMEOUT, query, || {
            let response = http_get(&self.url, &path);
            let body: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
            let series = body["data"]["result"].as_array()?;
            let labels = series.iter().map(|series| series["metric"].clone());
            (series.len() == num_series).then(|| labels.collect())
        })
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn alerts_and_grafana_panels_use_the_job_label_of_a_real_scrape() {
    if Command::new("prometheus")
        .arg("--version")
        .output()
        .is_err()
    {
        eprintln!("SKIPPED: prometheus is not installed");
        return;
    }
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let (name, value) = failpoints.env_var();
    let mut muster = sandbox.muster();
    muster.env(name, value);
    let up = LocalCluster::start_with_command(muster, &sandbox, &[]);
    let url = up.ready["dashboard"].as_str().unwrap();
    let prometheus = Prometheus::start(sandbox.path(), url.strip_prefix("http://").unwrap());
    let pause = failpoints.pause_at(0, 30);
    let settings = ["--set=train.steps=60", "--set=checkpoint.every_steps=1"];
    let _ = up.run_ok(&["submit", "small.toml", settings[0], settings[1]]);
    let paused_rank = pause.wait("some steps", TIMEOUT);
    let machine = Machine::new(&sandbox, 1);
    let arguments = format!("worker --name gpu --join {}", up.addresses);
    let mut gpu_worker = machine.muster(&arguments).spawn().unwrap();

    let with_deploy_config = &prometheus.labels(r#"muster_job_steps{scrape=""}"#, 1)[0];
    assert_eq!(with_deploy_config["job"], "digits");
    assert_eq!(with_deploy_config.get("exported_job"), None);

    let default = &prometheus.labels(r#"muster_job_steps{scrape="default"}"#, 1)[0];
    let alerts = read_deploy_file("alerts.yml");
    let (_, job_alerts) = alerts.split_once("MusterJobMakesNoSteps").unwrap();
    let labels = job_alerts.split("$labels.").skip(1);
    let values: Vec<&Value> = labels
        .map(|text| &default[text.split(' ').next().unwrap()])
        .collect();
    assert_eq!(values, ["digits"; 4]);

    machine.write("gpu.toml", GPU_JOB);
    let _ = up.run_ok(&["submit", "gpu.toml", "--set=name=on-gpu"]);
    let grafana: Value = serde_json::from_str(&read_deploy_file("grafana.json")).unwrap();
    let variable = grafana["templating"]["list"][1]["query"].as_str().unwrap();
    let label = variable
        .strip_prefix("label_values(muster_job_steps, ")
        .unwrap();
    assert_eq!(default[label.trim_end_matches(')')], "digits");
    let mut num_job_panels = 0;
    for panel in grafana["panels"].as_array().unwrap() {
        let target = &panel["targets"][0];
        let Some(query) = target["expr"]
            .as_str()
            .filter(|query| query.contains("$job"))
        else {
            continue;
        };
        let legend = target["legendFormat"]
            .as_str()
            .unwrap()
            .trim_matches(['{', '}']);
        let job = if query.contains("_gpu_") {
            "on-gpu"
        } else {
            "digits"
        };
        for labels in prometheus.labels(&query.replace("$job", job), 2) {
            assert_eq!(labels[legend], job, "{query}");
        }
        num_job_panels += 1;
    }
    assert_eq!(num_job_panels, 8);
    let _ = up.run_ok(&["cancel", "on-gpu"]);
    sandbox.kill(gpu_worker.id(), Signal::TERM);
    gpu_worker.wait().unwrap();
    drop(paused_rank);
    up.interrupt();
}
