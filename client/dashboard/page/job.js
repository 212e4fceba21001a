"use strict";
// The page of one job.

const MAX_MARKS = 500;
// Between two looks at the jobs that this one is compared with.
const OTHERS_MS = 5000;
// The number of validation metrics, and of other metrics, that a page draws at once.
const MAX_CURVES = 40;
const CHART_LEGEND = "In a long job, a point is the mean of several steps; muster metrics exports every value. Ticks at the top mark points without a finite value.";
const TABS = { "": "Overview", logs: "Logs", settings: "Settings" };

// Which curves share a chart, and its name.
function chartOf(curve) {
  if (["contribute ms", "reduce ms", "update ms"].includes(curve)) return "step time (ms)";
  return curve.replace(/^held-out /, "");
}

// The name of a curve as it is displayed.
const labelOf = (curve) => curve.replace(/^held-out /, "validation ").replace(/^contribute ms$/, "compute ms");

// The step of a job's last good checkpoint, and its age if the job is running.
function lastCheckpointOf({ checkpoints, last_checkpoint: last, state }) {
  if (!checkpoints.length) return "none yet";
  const age = last?.time && state === "running" ? `, ${since(last.time * 1000)} ago` : "";
  return `step ${number(checkpoints.at(-1).step)}${age}`;
}

// A warning for each worker whose newest outputs are not completely stored.
function outputWarningsOf({ outputs }) {
  const newest = new Map(outputs.map(({ worker, problem }) => [worker, problem]));
  return [...newest].filter(([, problem]) => problem)
    .map(([worker, problem]) => el("p", { class: "fault" }, `Not all outputs on ${worker} are stored: ${problem}`));
}

class Job {
  constructor(name, tab) {
    this.name = name;
    this.tab = Object.hasOwn(TABS, tab) ? tab : "";
    this.curves = new Map();
    this.marks = [];
    // By name: the curves of other jobs, to compare with.
    this.others = new Map();
    this.top = el("div");
    this.charts = new Charts(["loss", "accuracy", "rmse", "mae", "r2", "samples/s", "ranks"], () => ({
      marks: () => this.marks.filter((mark) => mark.kind === "lost" || mark.kind === "spike"),
      detail: (from, to) => this.detail(from, to),
      lastStep: () => this.lastStep,
    }));
    this.events = el("div");
    this.rest = el("div");
    this.smooth = el("input", { type: "checkbox", id: "smooth" });
    this.smooth.addEventListener("change", () => this.redraw());
    this.names = el("datalist", { id: "jobs" });
    this.compare = el("input", { type: "search", list: "jobs", placeholder: "compare with another job", "aria-label": "Compare with another job" });
    this.compare.addEventListener("change", () => this.addOther(this.compare.value.trim()));
    this.compare.addEventListener("focus", () => this.offerJobs());
    this.metric = searchBox("search the metrics", () => listen());
    this.chartLegend = el("p", { class: "legend" });
    this.omitted = el("div");
    this.compared = el("span", { class: "actions" });
    this.timer = setInterval(() => document.hidden || this.refresh(), OTHERS_MS);
    this.logs = new Logs(name, () => listen());
    this.logs.place.hidden = this.tab !== "logs";
    this.results = el("div");
    this.settings = el("div");
    this.scale = action("Scale", ({ max }) => `Scale ${name} to at most ${max} ranks?`, `api/${path("jobs", name, "scale")}`, () => this.askForRanks());
    this.actions = el("p", { class: "actions", hidden: true }, this.scale,
      action("Cancel", `Save a checkpoint and cancel ${name}?`, `api/${path("jobs", name, "cancel")}`, {}));
    this.metrics = el("section", { hidden: true }, el("h2", {}, "Metrics"),
      el("p", { class: "option" }, el("label", { for: "smooth" }, this.smooth, " smooth curves"), this.metric, this.compare, this.names, this.compared),
      this.charts.place, this.chartLegend, this.omitted);
    const tabs = Object.entries(TABS).map(([part, title]) =>
      el("a", { href: `#${path("job", name, ...(part ? [part] : []))}`, "aria-current": part === this.tab && "page" }, title));
    const content = { "": [this.results, this.logs.place, this.metrics, this.rest, this.events], logs: [this.logs.place], settings: [this.settings] };
    const messages = submitMessages.get(name) ?? [];
    submitMessages.delete(name);
    const submitted = el("div", { class: "notice", hidden: !messages.length }, messages.join("\n"));
    main.replaceChildren(el("h1", {}, name), this.top, submitted, this.actions, el("nav", { class: "tabs" }, ...tabs), ...content[this.tab]);
  }

  get query() {
    return new URLSearchParams({ job: this.name, metric: this.metric.value.replace(/^validation( |$)/i, "held-out "), limit: MAX_CURVES, ...this.logs.filter });
  }

  // Returns the body of a request to scale the job, or nothing if the user gives up.
  askForRanks() {
    const { workers: { min, max: current }, scale_limit: limit } = this.job;
    const question = `Maximum number of ranks, from ${min} to ${limit}:`;
    let answer = prompt(question, current);
    while (answer !== null) {
      const max = Number(answer);
      if (Number.isInteger(max) && max >= min && max <= limit) return { max };
      answer = prompt(`"${answer}" is not a whole number in this range. ${question}`, current);
    }
    return undefined;
  }

  outage() {
    if (this.job) this.show(this.job);
  }

  end() {
    clearInterval(this.timer);
    this.charts.end();
  }

  // All is told anew.
  begin() {
    this.marks = [];
    this.curves.clear();
    this.logs.clear();
  }

  async offerJobs() {
    const { jobs } = await ask("api/cluster").catch(() => ({}));
    const others = (jobs ?? []).filter((job) => job.job !== this.name && job.step).sort(compareJobs);
    replace(this.names, others.slice(0, MAX_ROWS).map((job) => el("option", { value: job.job })));
  }

  async addOther(name) {
    this.compare.value = "";
    if (!name || name === this.name) return;
    this.others.set(name, new Map());
    await this.refresh().catch((error) => {
      this.others.delete(name);
      alert(error.message);
    });
    const without = (other) => {
      const button = el("button", { type: "button", value: other }, `remove ${other}`);
      button.addEventListener("click", () => {
        this.others.delete(other);
        button.remove();
        this.draw();
      });
      return button;
    };
    this.compared.replaceChildren(...[...this.others.keys()].map(without));
  }

  // Asks for the curves of the jobs that this one is compared with.
  async refresh() {
    await Promise.all([...this.others.keys()].map(async (name) => {
      const curves = new Map(Object.entries(await ask(`api/${path("jobs", name, "curves")}?${this.curveFilter()}`)));
      if (this.others.has(name)) this.others.set(name, curves);
    }));
    if (this.others.size) this.draw();
  }

  curveFilter() {
    return new URLSearchParams({ search: this.query.get("metric"), limit: MAX_CURVES });
  }

  print(lines) {
    this.logs.append(lines);
  }

  // A new submission changes the settings, and the job's end adds its results.
  async loadSettings(job) {
    const version = settingsVersion(job);
    if (version === this.settingsVersion) return;
    this.settingsVersion = version;
    const about = await ask(`api/${path("jobs", this.name, "settings")}`).catch(() => undefined);
    if (version !== this.settingsVersion) return;
    if (!about) {
      this.settingsVersion = undefined;
      return;
    }
    this.about = about;
    this.show(this.job);
  }

  show(reply) {
    // An outage has its own banner, and says nothing about the job.
    if (reply.is_unavailable) return;
    // All else on the page belongs to the job that had this name.
    if (this.job && this.job.removal_round !== reply.removal_round) {
      open();
      return;
    }
    this.job = reply;
    if (reply.error) {
      replace(this.top, [el("p", { class: "fault" }, reply.error)]);
      return;
    }
    const job = asKnown(reply);
    this.loadSettings(job);
    const isScript = this.about?.kind === "script";
    const isOpen = ["running", "queued"].includes(job.state);
    this.logs.offerRanks(job.worlds.reduce((most, world) => Math.max(most, world.world_size), 0), job.failed_rank);
    // The logs are all that a script reports, and they explain a failure.
    if (this.logs.place.hidden && job.worlds.length && (isScript || job.state === "failed")) {
      this.logs.place.hidden = false;
      this.logs.scrollIfFollowing();
    }
    if (this.scale) this.scale.hidden = job.scale_limit <= job.workers.min;
    this.actions.hidden = !key || !isOpen;
    const time = job.rank_time;
    const total = Object.values(time).reduce((all, part) => all + part, 0);
    const parts = Object.entries(time).filter(([, part]) => total && part / total >= 0.005)
      .map(([name, part]) => `${name.replace(/_s$/, "").replace("healing", "recovery").replace("world", "ranks").replaceAll("_", " ")} ${percent(part / total)}`);
    replace(this.top, [
      stateNotice(job),
      job.checkpoint_failure ? el("p", { class: "fault" }, job.checkpoint_failure.message) : undefined,
      ...outputWarningsOf(job),
      jobDescription(job, this.about),
      job.total_steps && isOpen ? el("progress", { max: job.total_steps, value: job.step, "aria-label": `step ${job.step} of ${job.total_steps}` }) : undefined,
      facts([
        ["State", job.status, job.status],
        ["Step", formatSteps(job)],
        ["Duration", job.total_run_time_s ? duration(job.total_run_time_s) : ""],
        ["Time left", timeLeft(job)],
        ["Ranks", isOpen ? `${job.live_ranks} of ${job.workers.max}` : ""],
        ["Goodput", total > time.queued_s && job.step ? percent(time.useful_s / (total - time.queued_s)) : ""],
        ["Checkpoint", job.step || job.checkpoint_failure ? lastCheckpointOf(job) : "", job.checkpoint_failure ? "fault" : undefined],
        ...queueFields([job]).map(([title, text]) => [title.replace("#", ""), text(job)]),
      ].filter(([, value]) => value)),
    ]);
    replace(this.results, resultsSection(job, this.about));
    replace(this.settings, settingsSection(job, this.about));
    const notes = [
      job.partition ? el("p", { class: "why" }, `Partition: ${job.partition.name} (${job.partition.reason})`) : undefined,
      parts.length && job.step ? el("p", { class: "why" }, `Rank time: ${parts.join(", ")}`) : undefined,
    ].filter(Boolean);
    const hasGroups = job.ranks.some((rank) => rank.group);
    const membership = ({ group }) => (group ? `${group.index}, position ${group.position} (${group.state})` : "");
    const ranks = job.ranks.map((rank) => {
      const share = (us, times = 1) => Math.min(1, ((us ?? 0) * times) / (job.step_us ?? Infinity));
      const spent = [["compute", share(rank.shard_us, rank.shards[1] - rank.shards[0]), "computes"], ["update", share(rank.update_us), "updates"],
        ["blocking other ranks", share(rank.awaited_us), "awaited"]];
      return [String(rank.rank), el("a", { href: `#${path("worker", rank.worker)}` }, rank.worker), rank.device, rank.state,
        hasGroups ? membership(rank) : `${rank.shards[0]} to ${rank.shards[1] - 1}`, job.step_us && rank.shard_us ? bar(spent) : "",
        el("td", { class: "why" }, rank.busy ?? (rank.slow ? `straggler (${rank.slow.in}): ${rank.slow.percent} % of the other ranks' time` : ""))];
    });
    const heads = ["Rank", "Worker", "Device", "State", hasGroups ? "Replica group" : "Shards", "Step time", "Notes"];
    // A script has neither shards nor steps.
    const columns = (cells) => (isScript ? cells.slice(0, 4) : cells);
    replace(this.rest, [
      ranks.length || notes.length ? el("h2", {}, "Ranks") : undefined,
      ranks.length ? table("Ranks", columns(heads), ranks.map(columns), "") : undefined,
      ranks.length && !isScript ? el("p", { class: "legend" }, "Step time:", ...[["compute", "--a"], ["update", "--c"], ["blocking other ranks", "--bad"]]
        .map(([name, color]) => el("span", { style: `--color: var(${color})` }, name))) : undefined,
      ...notes,
    ]);
  }

  news({ curves, marks, omitted, unstored }) {
    grow(this.curves, curves);
    if (omitted) replace(this.omitted, omittedCurves(omitted.map(labelOf), unstored.map(labelOf)));
    for (const mark of marks) {
      // Of checkpoints in a row the newest tells all.
      if (mark.kind === "checkpoint" && this.marks.at(-1)?.kind === "checkpoint") this.marks.pop();
      this.marks.push(mark);
    }
    this.marks = this.marks.slice(-MAX_MARKS);
    this.draw();
    if (marks.length) {
      replace(this.events, [el("h2", {}, "Events"), told([...this.marks].reverse(), (mark) => [mark.kind === "world" || !mark.step ? mark.text : `step ${mark.step}: ${mark.text}`])]);
    }
  }

  draw() {
    const groups = new Map();
    const add = (name, label, points) => {
      const group = chartOf(name);
      groups.set(group, [...(groups.get(group) ?? []), [label, this.smooth.checked ? smoothed(points) : points]]);
    };
    const names = [...this.curves.keys()].sort((a, b) => a.startsWith("held-out ") - b.startsWith("held-out "));
    for (const name of names) add(name, labelOf(name), this.curves.get(name));
    for (const [job, curves] of this.others) {
      for (const name of names) if (curves.has(name)) add(name, `${job}: ${labelOf(name)}`, curves.get(name));
    }
    this.lastStep = Math.max(0, ...this.curves.values().map((points) => points.at(-1)?.[0] ?? 0));
    this.metrics.hidden = !groups.size && !this.metric.value;
    this.chartLegend.textContent = groups.size ? `${this.smooth.checked ? "The curves and their last values are smoothed. " : ""}${CHART_LEGEND}` : "No metric matches the search.";
    if (!this.tab) this.charts.draw(groups);
  }

  // What a chart is to show of its curves between two steps.
  async detail(from, to) {
    const parts = `from=${from}&to=${to}&${this.curveFilter()}`;
    const jobs = [["", this.name], ...[...this.others.keys()].map((job) => [`${job}: `, job])];
    const found = await Promise.all(jobs.map(async ([head, job]) => [head, await ask(`api/${path("jobs", job, "curves")}?${parts}`)]));
    const curves = new Map(found.flatMap(([head, curves]) => Object.entries(curves).map(([name, points]) => [head + labelOf(name), points])));
    const shown = this.smooth.checked ? smoothed : (points) => points;
    return (name) => shown(curves.get(name) ?? []);
  }

  redraw() {
    this.charts.anew();
    this.draw();
  }
}
