//! `muster top`: a live terminal view of a cluster.

mod job_table;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_dashboard::feed::{EndedJobs, Feed, Update};
use muster_dashboard::overview::Overview;
use muster_proto::JobState;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::symbols::Marker;
use ratatui::text::{Line, Span};
use ratatui::widgets::{
    Axis, Cell, Chart, Dataset, GraphType, Paragraph, Row, Table, TableState, Wrap,
};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::commands::observe::curve_poller::CurvePoller;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::escape_control_chars;
use crate::render::queue;

/// The number of ended jobs that are listed, newest first.
const MAX_ENDED_JOBS: u32 = 200;

/// Monitor a cluster live in the terminal
#[derive(Debug, Args)]
#[command(
    after_help = "Arrow keys select a job, Enter shows its curves, Esc goes back, and q quits. Of the jobs \
     that have ended, the newest 200 are listed. In scripts, \
     use `muster ps` and `muster nodes`."
)]
pub(crate) struct Top {
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl Top {
    pub(crate) async fn run(self) -> Outcome {
        if !std::io::stdout().is_terminal() {
            let message = "top needs a terminal; in scripts, use `muster ps` and `muster nodes`";
            return Err(Failure::bad_input(message));
        }
        let client = self.cluster.client()?;
        // Report an unreachable cluster before taking over the screen.
        client.nodes().await?;
        let mut terminal = ratatui::try_init()?;
        let outcome = run_event_loop(&mut terminal, &client).await;
        ratatui::restore();
        outcome
    }
}

/// Reads terminal events on a dedicated thread.
fn spawn_event_reader() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    });
    receiver
}

async fn run_event_loop(terminal: &mut ratatui::DefaultTerminal, client: &Client) -> Outcome {
    let overview = Overview::start(client.clone());
    let mut feed = Feed::new(&overview, EndedJobs::Newest(MAX_ENDED_JOBS));
    let (sender, mut updates) = mpsc::channel(1);
    // A key press must not cancel an update.
    tokio::spawn(async move {
        while let Some(update) = feed.next().await
            && sender.send(update).await.is_ok()
        {}
    });
    let mut keys = spawn_event_reader();
    let mut screen = Screen::default();
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    loop {
        terminal.draw(|frame| screen.draw(frame))?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(Event::Key(key)) if key.is_press() => {
                    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                    if is_interrupt || screen.handle_key(key.code, client) {
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                Some(_) => {}
                None => return Ok(ExitCode::SUCCESS),
            },
            Some(update) = updates.recv() => screen.apply(update),
            // Redraw to update the curves.
            _ = ticks.tick() => {}
        }
    }
}

/// The state of the view.
#[derive(Debug, Default)]
struct Screen {
    cluster: Value,
    /// The jobs, in the order of `muster ps`.
    jobs: Vec<Value>,
    selection: TableState,
    /// The name and curves of the job whose details are open.
    open_job: Option<(String, CurvePoller)>,
}

fn json_string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn json_u64(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

fn json_array<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    value[name]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default()
}

/// Returns a table cell that shows the state of a job, worker or coordinator, color-coded.
fn state_cell(state: &str) -> Cell<'static> {
    let color = match JobState::parse(state) {
        Some(JobState::Running | JobState::Completed) => Color::Green,
        Some(JobState::Failed) => Color::Red,
        None if matches!(state, "connected" | "leader" | "follower") => Color::Green,
        None if state == "gone" => Color::Red,
        _ => Color::Yellow,
    };
    Cell::from(state.to_owned()).style(Style::new().fg(color))
}

/// Applies the changed and the removed rows of one table, whose rows have their names in `key`.
fn merge_rows(rows: &mut Vec<Value>, changes: &Value, table: &str, key: &str) {
    let changed = json_array(changes, table);
    let gone = json_array(&changes["gone"], table).iter();
    let names = changed.iter().map(|row| &row[key]).chain(gone);
    let names = BTreeSet::from_iter(names.map(Value::as_str));
    rows.retain(|row| !names.contains(&row[key].as_str()));
    rows.extend_from_slice(changed);
}

impl Screen {
    fn apply(&mut self, update: Update) {
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
        match update {
            Update::Cluster(text) => self.update(parse(&text)),
            Update::Changes(text) => {
                let mut cluster = parse(&text);
                if cluster["jobs"].is_array() {
                    let mut jobs = std::mem::take(&mut self.jobs);
                    merge_rows(&mut jobs, &cluster, "jobs", "job");
                    let mut workers = json_array(&self.cluster, "workers").to_vec();
                    merge_rows(&mut workers, &cluster, "workers", "worker");
                    workers.sort_by_cached_key(|worker| json_string(&worker["worker"]));
                    cluster["jobs"] = jobs.into();
                    cluster["workers"] = workers.into();
                }
                self.update(cluster);
            }
        }
    }

    fn update(&mut self, mut cluster: Value) {
        if cluster["error"].is_string() {
            // While there is no leader, keep showing the last known jobs and workers.
            self.cluster["error"] = cluster["error"].clone();
            if cluster["group"].is_object() {
                self.cluster["group"] = cluster["group"].clone();
            }
            return;
        }
        if let Some(jobs) = cluster.get_mut("jobs").and_then(Value::as_array_mut) {
            self.jobs = std::mem::take(jobs);
        }
        self.jobs.sort_by_cached_key(queue::sort_key);
        let is_open = |job: &Value| {
            !JobState::parse(&json_string(&job["state"])).is_some_and(JobState::has_ended)
        };
        let num_open = self.jobs.partition_point(is_open);
        self.jobs.truncate(num_open + MAX_ENDED_JOBS as usize);
        self.cluster = cluster;
        if self.selection.selected().is_none() && !self.jobs.is_empty() {
            self.selection.select(Some(0));
        }
    }

    /// Handles a key press. Returns `true` to quit.
    fn handle_key(&mut self, key: KeyCode, client: &Client) -> bool {
        match key {
            KeyCode::Char('q') => return true,
            KeyCode::Esc | KeyCode::Left | KeyCode::Backspace if self.open_job.is_some() => {
                self.open_job = None;
            }
            KeyCode::Esc => return true,
            KeyCode::Down | KeyCode::Char('j') => self.selection.select_next(),
            KeyCode::Up | KeyCode::Char('k') => self.selection.select_previous(),
            KeyCode::Enter | KeyCode::Right => {
                let selected = self
                    .selection
                    .selected()
                    .and_then(|index| self.jobs.get(index));
                self.open_job = selected.map(|job| {
                    let name = json_string(&job["job"]);
                    (name.clone(), CurvePoller::spawn(client.clone(), name))
                });
            }
            _ => {}
        }
        false
    }

    fn draw(&mut self, frame: &mut Frame<'_>) {
        let parts = [
            Constraint::Length(2),
            Constraint::Min(4),
            Constraint::Length(1),
        ];
        let [top, middle, bottom] = Layout::vertical(parts).areas(frame.area());
        frame.render_widget(Paragraph::new(self.summary_line()), top);
        let key_hints = if self.open_job.is_some() {
            self.draw_job(frame, middle);
            "Esc back  q quit"
        } else {
            self.draw_cluster(frame, middle);
            "↑↓ select  Enter open  q quit"
        };
        frame.render_widget(Line::from(key_hints).dim(), bottom);
    }

    fn summary_line(&self) -> Line<'static> {
        if let Some(error) = self.cluster["error"].as_str() {
            return Line::from(error.to_owned()).red();
        }
        let workers = json_array(&self.cluster, "workers");
        let members = json_array(&self.cluster["group"], "members");
        let count = |state: JobState| {
            let jobs = self.jobs.iter();
            jobs.filter(|job| job["status"] == state.as_str()).count()
        };
        let connected = workers
            .iter()
            .filter(|worker| worker["connected"] == true)
            .count();
        let responding = members
            .iter()
            .filter(|member| member["answers"] == true)
            .count();
        let count_span = |name: &str, number: usize, total: usize| {
            let text = format!("  {name} {number}/{total}");
            if number < total {
                Span::from(text).red()
            } else {
                Span::from(text)
            }
        };
        Line::from(vec![
            Span::from("muster").bold(),
            Span::from(format!(
                "  {} running  {} queued",
                count(JobState::Running),
                count(JobState::Queued)
            )),
            Span::from(format!("  devices {}", devices_in_use(workers))),
            count_span("workers", connected, workers.len()),
            count_span("coordinators", responding, members.len()),
        ])
    }

    fn draw_cluster(&mut self, frame: &mut Frame<'_>, area: Rect) {
        let num_workers =
            u16::try_from(json_array(&self.cluster, "workers").len()).unwrap_or(u16::MAX);
        let workers_height = num_workers.saturating_add(1).min(area.height / 2);
        let parts = [
            Constraint::Min(3),
            Constraint::Length(2),
            Constraint::Length(workers_height),
        ];
        let [jobs_area, reason_area, workers_area] = Layout::vertical(parts).areas(area);
        let table = job_table::table(&self.jobs, queue::now_s(), state_cell);
        frame.render_stateful_widget(table, jobs_area, &mut self.selection);
        // The table's last column is often too narrow for the reason.
        let selected = self.selection.selected();
        if let Some(job) = selected.and_then(|index| self.jobs.get(index))
            && let reason = queue::reason(job)
            && !reason.is_empty()
        {
            let text = escape_control_chars(&format!("{}: {reason}", json_string(&job["job"])));
            frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), reason_area);
        }
        let workers = json_array(&self.cluster, "workers").iter().map(|worker| {
            let status = match (worker["connected"] == true, worker["draining"] == true) {
                (false, _) => "gone",
                _ if worker["health"] == "unhealthy" => "unhealthy",
                (true, true) => "draining",
                (true, false) => "connected",
            };
            let jobs: Vec<String> = json_array(worker, "jobs").iter().map(json_string).collect();
            Row::new(vec![
                Cell::from(json_string(&worker["worker"])),
                state_cell(status),
                Cell::from(devices_in_use(std::slice::from_ref(worker))),
                Cell::from(jobs.join(", ")),
            ])
        });
        let widths = [
            Constraint::Length(20),
            Constraint::Length(11),
            Constraint::Length(13),
            Constraint::Fill(1),
        ];
        let table = Table::new(workers, widths)
            .header(Row::new(["WORKER", "STATE", "IN USE", "JOBS"]).dim());
        frame.render_widget(table, workers_area);
    }

    fn draw_job(&self, frame: &mut Frame<'_>, area: Rect) {
        let Some((name, poller)) = &self.open_job else {
            return;
        };
        let job = self
            .jobs
            .iter()
            .find(|job| job["job"] == **name)
            .cloned()
            .unwrap_or_default();
        let curves = poller.curves();
        let points = |name: &str| -> Vec<(f64, f64)> {
            let points = curves.points(name).iter();
            points
                .filter(|(_, value)| value.is_finite())
                .map(|(step, value)| (*step as f64, f64::from(*value)))
                .collect()
        };
        let details = queue::details(&job, queue::now_s());
        let parts = [
            Constraint::Length(1 + details.len() as u16),
            Constraint::Min(6),
            Constraint::Length(6.min(area.height / 3)),
        ];
        let [status_area, chart, events] = Layout::vertical(parts).areas(area);
        let speed = curves
            .points("samples/s")
            .last()
            .map_or(0.0, |(_, speed)| *speed);
        let step = json_u64(&job["step"]);
        let total = json_u64(&job["total_steps"]);
        let total = match total {
            0 => String::new(),
            total => format!(" of {total}"),
        };
        let status = format!(
            "{name}   {}   step {step}{total}   {} ranks   {speed:.0} samples/s",
            json_string(&job["status"]),
            json_u64(&job["live_ranks"])
        );
        let mut lines = vec![Line::from(status).bold()];
        lines.extend(details.iter().map(|line| escape_control_chars(line).into()));
        frame.render_widget(Paragraph::new(lines), status_area);

        let series = [
            ("loss", Color::Cyan, points("loss")),
            ("validation loss", Color::Yellow, points("held-out loss")),
        ];
        let all_points = || series.iter().flat_map(|(.., points)| points);
        let max_loss = all_points().map(|(_, loss)| *loss).fold(0.0, f64::max);
        let last_step = all_points().map(|(step, _)| *step).fold(1.0, f64::max);
        let datasets =
            series
                .iter()
                .filter(|(.., points)| !points.is_empty())
                .map(|(name, color, points)| {
                    let dataset = Dataset::default().name(*name).marker(Marker::Braille);
                    dataset
                        .graph_type(GraphType::Line)
                        .style(Style::new().fg(*color))
                        .data(points)
                });
        let axis = |max: f64, label: String| {
            let labels = ["0".to_owned(), label];
            Axis::default()
                .bounds([0.0, max])
                .labels(labels)
                .style(Style::new().dim())
        };
        let plot = Chart::new(datasets.collect())
            .x_axis(axis(last_step, format!("{last_step:.0}")))
            .y_axis(axis(
                max_loss.max(f64::MIN_POSITIVE),
                format!("{max_loss:.3}"),
            ));
        frame.render_widget(plot, chart);

        // Marks are the job's notable events, such as checkpoints and lost ranks.
        let marks = curves.marks().iter().rev().take(usize::from(events.height));
        let lines: Vec<Line<'_>> = marks
            .map(|mark| {
                // The text of a `world` mark (a change in the job's set of ranks) already names its
                // step.
                let line = Line::from(match mark.kind.as_str() {
                    "world" => mark.text.clone(),
                    _ => format!("step {}: {}", mark.step, mark.text),
                });
                if mark.kind == "lost" {
                    line.red()
                } else {
                    line.dim()
                }
            })
            .collect();
        frame.render_widget(Paragraph::new(lines), events);
    }
}

/// Returns the busy and total GPUs of `workers`, or their CPU slots if they have no GPU.
fn devices_in_use(workers: &[Value]) -> String {
    let gpus = || workers.iter().flat_map(|worker| json_array(worker, "gpus"));
    let num_gpus = gpus().count();
    if num_gpus > 0 {
        let num_busy = gpus().filter(|gpu| gpu["job"].is_string()).count();
        return format!("{num_busy}/{num_gpus} GPUs");
    }
    let sum = |name: &str| -> u64 { workers.iter().map(|worker| json_u64(&worker[name])).sum() };
    format!("{}/{}", sum("busy"), sum("devices"))
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    #[test]
    fn busy_gpus_count_as_devices_in_use() {
        let gpus = json!([{ "job": "digits" }, { "job": null }]);
        let with_gpus = json!({ "busy": 0, "devices": 8, "gpus": gpus });
        let without_gpus = json!({ "busy": 3, "devices": 4, "gpus": [] });
        let workers = [with_gpus, without_gpus];
        assert_eq!(devices_in_use(&workers), "1/2 GPUs");
        assert_eq!(devices_in_use(&workers[1..]), "3/4");
    }

    #[test]
    fn cluster_view_fits_80_by_24_terminal() {
        let job = |name: &str, state: &str, submitted_ms: u64| {
            json!({
                "job": name, "state": state, "status": state, "step": 40, "total_steps": 100, "live_ranks": 2, "workers": { "max": 2 },
                "loss": 0.25, "submitted_ms": submitted_ms, "reason": "\u{1b}[31m needs 8 devices",
            })
        };
        let worker = json!({ "worker": "worker-0", "connected": true, "busy": 2, "devices": 2, "jobs": ["digits"] });
        let disconnected = json!({ "worker": "worker-1", "connected": false, "busy": 0, "devices": 2, "jobs": [] });
        let mut screen = Screen::default();
        screen.update(json!({
            "jobs": [job("old", "completed", 1), job("waits", "queued", 2), job("digits", "running", 1)],
            "workers": [worker, disconnected],
            "group": { "members": [{ "answers": true }] },
        }));
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        let rendered = terminal.backend().to_string();
        let lines: Vec<&str> = rendered
            .lines()
            .map(|line| line.trim_matches('"').trim_end())
            .collect();
        assert_eq!(
            lines[0],
            "muster  1 running  1 queued  devices 2/4  workers 1/2  coordinators 1/1"
        );
        assert_eq!(
            lines[3],
            "digits               running     40/100        2/2     0.2500    [31m needs 8 de"
        );
        assert!(lines[4].starts_with("waits"), "{rendered}");
        assert_eq!(lines[18], "digits: \\u{1b}[31m needs 8 devices");
        assert_eq!(lines[22], "worker-1             gone        0/2");
        assert_eq!(lines[23], "↑↓ select  Enter open  q quit");
    }
}
