"use strict";
// The pages of the cluster, of a worker, and of a job that is to be submitted.

const TIMELINE_MS = 5000;
const LINK = (kind, name) => el("a", { href: `#${path(kind, name)}` }, name);

function stateOf(worker) {
  if (!outageBanner.hidden) return ["unknown", "unknown"];
  if (!worker.connected) return ["gone", `offline for ${since(Date.now() - worker.last_seen_ms_ago)}`];
  if (worker.health === "unhealthy") return ["gone", worker.draining ? "unhealthy, draining" : "unhealthy"];
  if (worker.draining) return ["draining", "draining"];
  return ["connected", worker.health === "checking" ? "checking health" : "connected"];
}

// The reasons why a worker takes no work, as elements.
const reasonsOf = (worker, tag) => [worker.health_reason, worker.drain_reason].filter(Boolean).map((text) => el(tag, { class: "why" }, text));

// A worker's `busy` and `devices` count only its CPU slots.
function devicesInUse(workers) {
  const sum = (name) => workers.reduce((all, worker) => all + worker[name], 0);
  const slots = `${sum("busy")} of ${sum("devices")}`;
  const gpus = workers.flatMap((worker) => worker.gpus);
  if (!gpus.length) return slots;
  const text = `${gpus.filter((gpu) => gpu.job).length} of ${gpus.length} ${gpus.length === 1 ? "GPU" : "GPUs"}`;
  return sum("busy") ? `${text}, ${slots} CPU slots` : text;
}

// Counts equal GPUs, as in "4 × H100".
function describeGpus(gpus) {
  const kinds = Map.groupBy(gpus, (gpu) => (gpu.fault ? `${gpu.name} (faulty)` : gpu.name));
  return [...kinds].map(([name, { length }]) => (length > 1 ? `${length} × ${name}` : name)).join(", ") || "CPU";
}

function drain({ worker, draining }) {
  const question = draining ? `Return ${worker} to service?` : `Move all ranks off ${worker}? Its jobs continue on other workers.`;
  return action(draining ? "Undrain" : "Drain", question, `api/${path("workers", worker, "drain")}`, { drains: !draining });
}

// Tells every hook that it is tried.
function hooks() {
  return action("Test hooks", "Send a test event to every hook?", "api/hooks/test", {}, ({ failures }) => {
    const told = Object.entries(failures).map(([hook, why]) => `${why ? `FAILED: ${why}` : "ok"}  ${hook}`);
    return told.join("\n") || "The leader has no hooks.";
  });
}

const labelsOf = (worker) => Object.entries(worker.labels).map(([name, value]) => `${name}=${value}`).join(", ");

// Orders queued jobs by their position, and those without one after them, oldest first.
const byPosition = (a, b) => (a.position ?? Infinity) - (b.position ?? Infinity) || a.submitted_ms - b.submitted_ms;

function usageTables({ teams, users, half_life_s: halfLife }) {
  const heads = ["#Jobs", "#Devices", "#Device-hours", "#Recent share", "#Goodput"];
  const ratio = (part) => (part === null ? "" : percent(part));
  const totals = (row) => [number(row.jobs), number(row.devices), row.device_hours.toFixed(2), ratio(row.recent_share), ratio(row.goodput)];
  const top = (rows) => rows.sort((a, b) => b.recent_share - a.recent_share).slice(0, MAX_ROWS);
  const hasTeams = teams.some(({ team, quota }) => team !== "default" || quota !== null);
  return [
    el("h2", {}, "Usage"),
    hasTeams && table("Usage by team", ["Team", "#Quota", "#Cap", "#Weight", ...heads],
      top(teams).map((row) => [row.team, number(row.quota), number(row.cap), number(row.weight), ...totals(row)]), ""),
    table("Usage by user", ["User", ...(hasTeams ? ["Team"] : []), ...heads],
      top(users).map((row) => [row.user, ...(hasTeams ? [row.team] : []), ...totals(row)]), "No usage yet"),
    el("p", { class: "legend" }, `Recent device time has a half-life of ${duration(halfLife)}.`,
      Math.max(teams.length, users.length) > MAX_ROWS ? ` Only the ${MAX_ROWS} largest shares are shown; muster usage lists all.` : ""),
  ];
}

class Cluster {
  constructor() {
    this.filter = el("input", { type: "search", placeholder: "search by name, user, team or state", "aria-label": "Search jobs and workers" });
    this.filter.value = sessionStorage.getItem("search") ?? "";
    this.filter.addEventListener("input", () => {
      sessionStorage.setItem("search", this.filter.value);
      this.cluster(this.last);
    });
    this.pools = el("div");
    this.top = el("div");
    this.jobs = el("div");
    this.rest = el("div");
    this.usage = el("div");
    this.events = el("div");
    main.replaceChildren(el("h1", {}, "Cluster"), this.top, this.filter, el("h2", {}, "Jobs"), this.jobs, this.pools, this.rest, this.usage, this.events);
    this.timer = setInterval(() => this.tell(), TIMELINE_MS);
  }

  end() {
    clearInterval(this.timer);
  }

  outage(isOut) {
    if (isOut) this.cluster(this.last && { group: this.last.group, isSilent: true });
  }

  async tell() {
    if (document.hidden || !outageBanner.hidden) return;
    // An older coordinator refuses this request, and the page then has no usage section.
    ask("api/usage").then((usage) => replace(this.usage, usageTables(usage)), () => undefined);
    const marks = await ask("api/timeline").catch(() => undefined);
    if (!marks) return;
    replace(this.events, [el("h2", {}, "Events"),
      marks.length ? told(marks, (mark) => (mark.job ? [LINK("job", mark.job), mark.kind === "world" || !mark.step ? `: ${mark.text}` : ` step ${mark.step}: ${mark.text}`] : [mark.text])) : el("div", { class: "scroll empty" }, "No events yet")]);
  }

  cluster(now) {
    if (!now) return;
    // The events wait for the jobs, which they would slow down.
    if (!this.last) this.tell();
    // While nobody leads, jobs and workers are those of before.
    this.last = { jobs: [], workers: [], ...this.last, isSilent: false, ...now };
    const { jobs, workers, group, autoscaler, isSilent } = this.last;
    const known = (text) => (outageBanner.hidden ? text : "unknown");
    const numKept = Object.keys(autoscaler?.kept_machines ?? {}).length;
    const count = (state) => jobs.filter((job) => job.status === state).length;
    const heard = workers.filter((worker) => worker.connected).length;
    const failing = jobs.filter((job) => job.checkpoint_failure).length;
    const answering = group.members.filter((member) => member.answers && !isSilent).length;
    replace(this.top, [facts([
      ["Running", known(String(count("running")))],
      ["Queued", known(String(count("queued"))), count("queued") ? "queued" : undefined],
      count("failed") && ["Failed", String(count("failed")), "failed"],
      numKept && ["Machines kept", String(numKept), "fault"],
      failing && ["Checkpoints failing", `${failing} ${failing === 1 ? "job" : "jobs"}`, "fault"],
      ["Devices in use", known(devicesInUse(workers))],
      ["Workers online", known(`${heard} of ${workers.length}`), heard < workers.length ? "gone" : undefined],
      ["Coordinators", `${answering} of ${group.members.length}`, answering < group.members.length ? "gone" : undefined],
    ])]);
    const words = this.filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    const has = (...texts) => words.every((word) => texts.join(" ").toLowerCase().includes(word));
    replace(this.jobs, jobsSection(jobs, this.filter.value));
    replace(this.pools, poolsSection(autoscaler, workers));
    const more = (all) => (all > MAX_ROWS ? el("p", { class: "empty" }, `${all - MAX_ROWS} more: search to see them`) : undefined);
    // Those that need somebody first.
    const place = (worker) => (worker.connected ? (worker.draining || worker.health_reason ? 1 : 2) : 0);
    const wanted = workers.filter((worker) => has(worker.worker, stateOf(worker)[1], worker.host, labelsOf(worker), ...worker.jobs));
    const shown = wanted.sort((a, b) => place(a) - place(b) || b.busy - a.busy || a.worker.localeCompare(b.worker)).slice(0, MAX_ROWS);
    const hasLabels = shown.some(labelsOf);
    const machines = shown.map((worker) => {
      const [kind, text] = stateOf(worker);
      const { machine } = worker;
      return [LINK("worker", worker.worker), el("td", { class: kind }, text, ...reasonsOf(worker, "div")), devicesInUse([worker]),
        machine ? percent(machine.processors) : "", machine?.memory_total_bytes ? percent(machine.memory_bytes / machine.memory_total_bytes) : "",
        describeGpus(worker.gpus), worker.jobs.join(", "), worker.host,
        ...(hasLabels ? [el("td", { class: "why" }, labelsOf(worker))] : []), ...(key ? [drain(worker)] : [])];
    });
    const members = group.members.map((member) => [String(member.id),
      member.answers && !isSilent ? el("td", { class: "connected" }, member.role) : el("td", { class: "gone" }, "not responding"),
      member.address, number(member.lag), member.disk_free_bytes ? gib(member.disk_free_bytes) : ""]);
    replace(this.rest, [
      el("h2", {}, "Workers"),
      table("Workers", ["Worker", "State", "#In use", "#CPU", "#Memory", "Devices", "Jobs", "Address", ...(hasLabels ? ["Labels"] : []), ...(key ? [""] : [])], machines,
        workers.length ? "No worker matches the search" : "No workers. Add one with: muster worker --join HOST:PORT"),
      more(wanted.length),
      el("h2", {}, "Coordinators"),
      table("Coordinators", ["ID", "State", "Address", "#Lag (entries)", "#Disk free"], members, ""),
      key ? el("p", { class: "actions" }, hooks()) : undefined,
    ]);
  }
}

// The numbers of a machine as people read them: the chart, the label, and how many of the number are one of its unit.
const OF_MACHINE = {
  processors: ["CPU (%)", "busy", 0.01], memory: ["memory (GiB)", "used", 2 ** 30], "disk free": ["disk (GiB)", "free", 2 ** 30],
  received: ["network (MB/s)", "received", 1e6], sent: ["network (MB/s)", "sent", 1e6],
};

class Worker {
  constructor(name) {
    this.name = name;
    this.query = `worker=${encodeURIComponent(name)}`;
    this.curves = new Map();
    this.top = el("div");
    this.charts = new Charts(["CPU (%)", "memory (GiB)"], (chart) => ({ isTime: true, detail: (from, to) => this.detail(chart, from, to) }));
    main.replaceChildren(el("h1", {}, name), this.top, this.charts.place);
  }

  end() {
    this.charts.end();
  }

  outage() {
    this.cluster({ workers: this.workers });
  }

  cluster({ workers }) {
    // While nobody leads, it is as it was.
    if (!workers) return;
    this.workers = workers;
    const worker = workers.find((one) => one.worker === this.name);
    if (!worker) {
      replace(this.top, [el("p", { class: "fault" }, `There is no worker named ${this.name}.`)]);
      return;
    }
    const [kind, text] = stateOf(worker);
    const { machine } = worker;
    const jobs = worker.jobs.flatMap((job, at) => [at ? ", " : "", LINK("job", job)]);
    const gpus = worker.gpus.map((gpu) => {
      const use = machine?.gpus.find((one) => one.index === gpu.index);
      return [String(gpu.index), gpu.name, gpu.fault ? `faulty: ${gpu.fault}` : gpu.job ? LINK("job", gpu.job) : "free",
        // An older worker measures without setting `busy_known`.
        use?.busy_known || use?.busy ? percent(use.busy) : "",
        use?.memory_total_bytes ? `${gib(use.memory_bytes)} of ${gib(use.memory_total_bytes)}` : gib(gpu.memory_bytes), use ? `${number(use.watts)} W` : "",
        use ? `${number(use.celsius)} °C` : ""];
    });
    replace(this.top, [
      facts([
        ["State", text, kind], ["Devices in use", devicesInUse([worker])], ["Address", worker.host],
        machine && ["Memory", `${gib(machine.memory_bytes)} of ${gib(machine.memory_total_bytes)}`],
        machine && ["Disk free", gib(machine.disk_free_bytes)],
      ]),
      jobs.length ? el("p", {}, "Jobs: ", ...jobs) : undefined,
      labelsOf(worker) ? el("p", {}, `Labels: ${labelsOf(worker)}`) : undefined,
      ...reasonsOf(worker, "p"),
      worker.drains ? el("p", { class: "why" }, worker.drains) : undefined,
      el("p", { class: "actions", hidden: !key }, drain(worker)),
      gpus.length ? table("GPUs", ["GPU", "Name", "Job", "#Utilization", "#Memory", "#Power", "#Temperature"], gpus, "") : undefined,
    ]);
  }

  news({ curves }) {
    grow(this.curves, curves);
    this.draw();
  }

  // The chart, the label and the unit of a number.
  look(name) {
    if (OF_MACHINE[name]) return OF_MACHINE[name];
    return name.endsWith(" memory") ? ["GPU memory (GiB)", name.replace(" memory", ""), 2 ** 30] : ["GPU utilization (%)", name, 0.01];
  }

  scaled(name, points) {
    return points.map(([at, value]) => [at, value / this.look(name)[2]]);
  }

  draw() {
    const groups = new Map();
    for (const [name, points] of this.curves) {
      const [chart, label] = this.look(name);
      groups.set(chart, [...(groups.get(chart) ?? []), [label, this.scaled(name, points)]]);
    }
    this.charts.draw(groups);
  }

  async detail(chart, from, to) {
    const curves = await ask(`api/${path("workers", this.name, "curves")}?from=${from}&to=${to}`);
    const ofChart = Object.entries(curves).filter(([name]) => this.look(name)[0] === chart);
    const found = new Map(ofChart.map(([name, points]) => [this.look(name)[1], this.scaled(name, points)]));
    return (label) => found.get(label) ?? [];
  }

  redraw() {
    this.charts.anew();
    this.draw();
  }
}

const EXAMPLE = `# The program runs in the directory in which muster dashboard was started.
# For a program with muster.Run, add train.auto_shards = true. muster job-reference lists all keys.
name = "hello"
program.command = ["sh", "-c", "echo hello from rank $RANK"]
workers = { min = 1, max = 1 }
`;

// The replies to a submission that has started nothing.
const NOT_STARTED = {
  already_finished: " has already finished, so nothing was started. To run it again, tick Start over, or choose another name.",
  already_running: " is already running. Any new rank counts, priority or time limit apply.",
};

// What `muster submit` has printed for each job, until the job's page shows it.
const submitMessages = new Map();

class Submit {
  constructor() {
    this.text = el("textarea", { "aria-label": "Job file", spellcheck: "false", rows: "16" });
    this.text.value = sessionStorage.getItem("job") ?? EXAMPLE;
    this.text.addEventListener("input", () => {
      sessionStorage.setItem("job", this.text.value);
      clearTimeout(this.timer);
      this.timer = setTimeout(() => this.check(), 400);
    });
    this.answer = el("div", { role: "status" });
    this.button = el("button", { type: "button", disabled: true }, "Submit");
    this.button.addEventListener("click", () => this.submit());
    this.fresh = el("input", { type: "checkbox" });
    const fresh = el("label", {}, this.fresh, " Start over (--fresh): discard any earlier run with this name");
    main.replaceChildren(el("h1", {}, "New job"), this.text, el("p", { class: "actions" }, this.button, fresh), this.answer);
    this.check();
    if (!key) replace(this.answer, [el("p", { class: "why" }, "This dashboard is read-only. Run muster dashboard to open one that can submit jobs.")]);
  }

  end() {
    clearTimeout(this.timer);
  }

  async check() {
    if (!key) return;
    const { value } = this.text;
    try {
      const { job, facts } = await ask("api/check", { text: value });
      if (value !== this.text.value) return;
      this.button.disabled = false;
      replace(this.answer, [el("p", {}, `${job} is ready to submit:`), el("ul", { class: "scroll marks" }, ...facts.map((fact) => el("li", {}, fact)))]);
    } catch (error) {
      if (value !== this.text.value) return;
      this.button.disabled = true;
      replace(this.answer, [el("p", { class: "fault" }, error.message)]);
    }
  }

  async submit() {
    // A pending check would replace the result.
    clearTimeout(this.timer);
    this.button.disabled = true;
    replace(this.answer, [el("p", {}, "Submitting")]);
    try {
      const { job, status, step, messages } = await ask("api/jobs", { text: this.text.value, fresh: this.fresh.checked });
      if (status in NOT_STARTED) {
        this.button.disabled = false;
        replace(this.answer, [el("div", { class: "notice warning" }, "Job ", LINK("job", job), [NOT_STARTED[status], ...messages].join("\n"))]);
        return;
      }
      submitMessages.set(job, status === "resumed" ? [`This job resumes from step ${number(step)}.`, ...messages] : messages);
      if (view === this) location.hash = `#${path("job", job)}`;
    } catch (error) {
      this.button.disabled = false;
      replace(this.answer, [el("p", { class: "fault" }, error.message)]);
    }
  }
}
