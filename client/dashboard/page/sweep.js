// @ts-check
"use strict";
// The pages that compare jobs: those of an array or a sweep, or those that match a search.

/**
 * A job with its settings, once they have arrived.
 * @typedef {{ row: JobRow, about?: JobSettings }} Trial
 */

/**
 * A column by which the table can be sorted. `isHigherBetter` sets the direction of the first click.
 * @typedef {object} Column
 * @property {string} title
 * @property {(trial: Trial) => number | string | undefined} value
 * @property {(trial: Trial) => HTMLElement | string} [cell]
 * @property {boolean} [isNumber]
 * @property {boolean} [isHigherBetter]
 */

/** The validation metrics that can rank trials, in order of preference. */
const RANKING_METRICS = ["loss", "accuracy", "rmse", "mae", "r2"];
const HIGHER_IS_BETTER = ["accuracy", "r2"];

/** The curves that describe the cluster rather than the model. */
const SYSTEM_CURVES = ["ranks", "samples/s", "contribute ms", "reduce ms", "update ms"];

/** Browsers open six connections to a server, and the live updates need one. */
const NUM_PARALLEL_REQUESTS = 4;
const REFRESH_MS = 5000;

const naturalOrder = new Intl.Collator("en", { numeric: true });

/**
 * Returns the title of one of a job's final metrics.
 * @param {string} name
 * @returns {string}
 */
function resultTitle(name) {
  return name.endsWith("_rmse") ? `baseline: ${name.replaceAll("_", " ")}` : `validation ${name}`;
}

/**
 * Returns the title of a curve's chart, which tells a training metric from the validation metric with its name.
 * @param {string} curve
 * @returns {string}
 */
function chartTitle(curve) {
  return curve.startsWith("held-out ") || ["learning rate", "gradient norm"].includes(curve) ? labelOf(curve) : `training ${curve}`;
}

/**
 * Returns a metric of a trial's best checkpoint, or else of its last step. `muster export` makes the same choice.
 * @param {Trial} trial
 * @param {string} name
 * @returns {number | undefined}
 */
function resultOf({ about }, name) {
  return about?.results?.[`best_${name}`] ?? about?.results?.[name] ?? undefined;
}

/**
 * @param {Trial[]} trials
 * @returns {Map<string, Column>} The columns of the final metrics, by metric name. Those that rank trials come first.
 */
function resultColumns(trials) {
  const reported = trials.flatMap(({ about }) => Object.keys(about?.results ?? {}));
  const names = new Set(reported.filter((name) => !name.startsWith("best_")));
  const ordered = new Set([...RANKING_METRICS.filter((name) => names.has(name)), ...names]);
  return new Map([...ordered].map((name) => [name, {
    title: resultTitle(name),
    value: (trial) => resultOf(trial, name),
    cell: (trial) => number(resultOf(trial, name), 4) || (trial.about?.results?.[name] === null ? "not finite" : ""),
    isNumber: true,
    isHigherBetter: HIGHER_IS_BETTER.includes(name),
  }]));
}

/**
 * @param {Trial[]} trials
 * @returns {Column[]} A column for each setting or argument that differs between the trials.
 */
function settingColumns(trials) {
  const known = trials.flatMap(({ about }) => (about ? [about.hyperparameters] : []));
  const keys = [...new Set(known.flatMap(Object.keys))];
  const differing = keys.filter((name) => known.some((settings) => settings[name] !== known[0][name]));
  return differing.map((name) => ({
    title: name,
    value: ({ about }) => about?.hyperparameters[name],
    cell: ({ about }) => el("td", { class: "value" }, about?.hyperparameters[name]),
  }));
}

/** @type {Column} */
const STEPS = { title: "steps", value: ({ row }) => row.step, cell: ({ row }) => formatSteps(row), isNumber: true };

/** @type {Column} */
const TRAINING_LOSS = {
  title: "last training loss",
  value: ({ row }) => (row.step ? row.loss ?? undefined : undefined),
  isNumber: true,
};

/**
 * Returns the column that decides which trial is best: `train.best`, a validation metric, or the training loss.
 * @param {Trial[]} trials
 * @param {Map<string, Column>} results
 * @returns {Column}
 */
function rankingColumn(trials, results) {
  const chosen = trials.find(({ about }) => about)?.about?.settings["train.best"] ?? "";
  const name = [chosen, ...RANKING_METRICS].find((metric) => results.has(metric));
  return results.get(name ?? "") ?? TRAINING_LOSS;
}

/**
 * Sorts trials by a column. Those without a value come last in both directions.
 * @param {Trial[]} trials
 * @param {Column} column
 * @param {boolean} isDescending
 * @returns {Trial[]}
 */
function sortTrials(trials, column, isDescending) {
  const known = trials.filter((trial) => column.value(trial) !== undefined);
  const unknown = trials.filter((trial) => column.value(trial) === undefined);
  // Settings are text, in which 1e-3 has to precede 0.01.
  const areNumbers = known.every((trial) => !Number.isNaN(Number(column.value(trial))));
  known.sort((a, b) => {
    const first = column.value(isDescending ? b : a);
    const second = column.value(isDescending ? a : b);
    return areNumbers ? Number(first) - Number(second) : naturalOrder.compare(String(first), String(second));
  });
  return [...known, ...unknown];
}

/** Compares the jobs that `select` picks from the cluster's list. */
class Comparison {
  /**
   * @param {string} title
   * @param {(jobs: JobRow[]) => JobRow[]} select
   */
  constructor(title, select) {
    this.select = select;
    /** @type {JobRow[]} */
    this.rows = [];
    /**
     * The settings of each job, and the submission and state for which they were fetched.
     * @type {Map<string, { version: string, about?: JobSettings }>}
     */
    this.settings = new Map();
    /** @type {Map<string, { version: string, curves: Curves }>} */
    this.curves = new Map();
    /**
     * The jobs whose curves are drawn.
     * @type {JobRow[]}
     */
    this.plotted = [];
    /** @type {{ title: string, isDescending: boolean } | undefined} */
    this.order = undefined;
    this.isLoading = false;
    this.hasEnded = false;

    this.summary = el("div");
    this.table = el("div");
    this.caption = el("div");
    this.charts = new Charts(["validation loss", "training loss"], (/** @type {string} */ chart) => ({
      hasTitle: true,
      detail: (/** @type {number} */ from, /** @type {number} */ to) => this.detail(chart, from, to),
    }));
    main?.replaceChildren(el("h1", {}, title), this.summary, this.table, this.caption, this.charts.place);
    this.timer = setInterval(() => document.hidden || this.loadCurves(), REFRESH_MS);
  }

  /** @returns {void} */
  end() {
    this.hasEnded = true;
    clearInterval(this.timer);
    this.charts.end();
  }

  /** @returns {void} */
  outage() {
    if (this.rows.length) this.render();
  }

  /**
   * @param {{ jobs?: JobRow[] }} cluster Has no jobs while there is no leader.
   * @returns {void}
   */
  cluster({ jobs }) {
    if (!jobs) return;
    const selected = this.select(jobs).sort((a, b) => naturalOrder.compare(a.job, b.job));
    this.rows = selected.slice(0, MAX_COMPARED_JOBS);
    this.numOmitted = selected.length - this.rows.length;
    this.render();
    this.loadSettings();
  }

  /**
   * @param {JobRow} row
   * @returns {boolean} Whether the job's settings and results are missing or outdated.
   */
  needsSettings(row) {
    return this.settings.get(row.job)?.version !== settingsVersion(row);
  }

  /** @returns {Promise<void>} */
  async loadSettings() {
    const pending = this.rows.filter((row) => this.needsSettings(row));
    if (this.isLoading || !pending.length) return;
    this.isLoading = true;
    const loadPending = async () => {
      for (let row = pending.shift(); row && !this.hasEnded; row = pending.shift()) {
        // After a failure, the next update of the cluster tries again.
        const about = await ask(`api/${path("jobs", row.job, "settings")}`).catch(() => undefined);
        if (about) this.settings.set(row.job, { version: settingsVersion(row), about });
      }
    };
    await Promise.all(Array.from({ length: NUM_PARALLEL_REQUESTS }, loadPending));
    this.isLoading = false;
    if (!this.hasEnded) this.render();
  }

  /** @returns {void} */
  render() {
    const trials = this.rows.map((row) => ({ row, about: this.settings.get(row.job)?.about }));
    const results = resultColumns(trials);
    const ranking = rankingColumn(trials, results);
    const progress = trials.some(({ row }) => row.step) ? [STEPS, TRAINING_LOSS] : [];
    const columns = [...this.jobColumns(), ...progress, ...results.values(), ...settingColumns(trials)];
    const order = this.order ?? { title: ranking.title, isDescending: Boolean(ranking.isHigherBetter) };
    const sorted = sortTrials(trials, columns.find(({ title }) => title === order.title) ?? ranking, order.isDescending);
    this.shownOrder = order;

    const omitted = this.numOmitted ? el("p", { class: "fault" }, `${number(this.numOmitted)} more jobs are not compared.`) : undefined;
    replace(this.summary, [this.verdict(trials, ranking), el("p", { class: "badges" }, ...stateCounts(this.rows)), omitted]);
    replace(this.table, [trials.length ? this.trialsTable(sorted, columns, order) : el("div", { class: "scroll empty" }, "No jobs")]);

    const plotted = sorted.map(({ row }) => row).filter((row) => row.step).slice(0, COLORS.length);
    const versions = (/** @type {JobRow[]} */ rows) => rows.map((row) => `${row.job} ${settingsVersion(row)}`).join();
    const hasChanged = versions(plotted) !== versions(this.plotted);
    this.plotted = plotted;
    if (hasChanged) this.loadCurves();
  }

  /** @returns {Column[]} */
  jobColumns() {
    return [
      { title: "job", value: ({ row }) => row.job, cell: ({ row }) => nameCell(LINK("job", row.job), [row.reason]) },
      { title: "state", value: ({ row }) => row.status, cell: ({ row }) => stateBadge(asKnown(row).status) },
    ];
  }

  /**
   * Names the best completed trial, once the results of all are known.
   * @param {Trial[]} trials
   * @param {Column} ranking
   * @returns {HTMLElement | undefined}
   */
  verdict(trials, ranking) {
    const completed = trials.filter(({ row }) => row.state === "completed");
    if (completed.some(({ row }) => this.needsSettings(row))) return el("div", { class: "notice" }, "Loading the results");
    const [best] = sortTrials(completed, ranking, Boolean(ranking.isHigherBetter));
    const value = best && ranking.value(best);
    if (value === undefined) return undefined;
    const isOpen = trials.some(({ row }) => row.state in STATE_ORDER);
    const numTied = completed.filter((trial) => ranking.value(trial) === value).length - 1;
    const tie = numTied ? `, tied with ${formatCount(numTied, "other job")}` : "";
    return el("div", { class: "notice success" },
      el("b", {}, isOpen ? "Best so far: " : "Best: "), LINK("job", best.row.job), `, with ${ranking.title} ${number(value, 4)}${tie}`);
  }

  /**
   * @param {Trial[]} trials
   * @param {Column[]} columns
   * @param {{ title: string, isDescending: boolean }} order
   * @returns {HTMLElement}
   */
  trialsTable(trials, columns, order) {
    const heads = columns.map((column) => {
      const button = el("button", { type: "button" }, column.title);
      button.addEventListener("click", () => this.sortBy(column));
      const direction = order.isDescending ? "descending" : "ascending";
      return el("th", { scope: "col", class: column.isNumber && "number", "aria-sort": column.title === order.title && direction }, button);
    });
    const lines = trials.map((trial) => el("tr", {}, ...columns.map((column) => {
      const content = column.cell?.(trial) ?? number(column.value(trial), 4);
      return tableCell(content, column.title, column.isNumber && "number");
    })));
    return el("div", { class: "scroll trials", role: "region", "aria-label": "Trials", tabindex: "0" },
      el("table", {}, el("thead", {}, el("tr", {}, ...heads)), el("tbody", {}, ...lines)));
  }

  /**
   * @param {Column} column
   * @returns {void}
   */
  sortBy({ title, isHigherBetter }) {
    const isDescending = this.shownOrder?.title === title ? !this.shownOrder.isDescending : Boolean(isHigherBetter);
    this.order = { title, isDescending };
    this.render();
  }

  /** @returns {Promise<void>} */
  async loadCurves() {
    for (const row of this.plotted) {
      const version = `${settingsVersion(row)} ${row.step}`;
      if (this.curves.get(row.job)?.version === version) continue;
      const curves = await ask(`api/${path("jobs", row.job, "curves")}?limit=${MAX_CURVES}`).catch(() => undefined);
      if (curves) this.curves.set(row.job, { version, curves });
    }
    if (!this.hasEnded) this.draw();
  }

  /** @returns {void} */
  draw() {
    const loaded = this.plotted.map(({ job }) => ({ job, curves: this.curves.get(job)?.curves ?? {} }));
    const names = new Set(loaded.flatMap(({ curves }) => Object.keys(curves)));
    const charted = [...names].filter((name) => !SYSTEM_CURVES.includes(name));
    // Every chart has every job, so that a job has the same colour in all of them.
    this.charts.draw(new Map(charted.map((name) => [chartTitle(name), loaded.map(({ job, curves }) => [job, curves[name] ?? []])])));
    const isPartial = this.rows.filter((row) => row.step).length > loaded.length;
    const hint = el("p", { class: "legend" }, `These are the first ${loaded.length} rows. Sort the table to see others.`);
    const limit = el("p", { class: "legend" }, `At most ${MAX_CURVES} training and ${MAX_CURVES} validation metrics are compared. A job's page has all.`);
    replace(this.caption, charted.length ? [el("h2", {}, "Curves"), isPartial && hint, charted.length >= MAX_CURVES && limit] : []);
  }

  /**
   * Fetches one chart's points between two steps.
   * @param {string} chart
   * @param {number} from
   * @param {number} to
   * @returns {Promise<(job: string) => Curves[string]>}
   */
  async detail(chart, from, to) {
    /** @type {Map<string, Curves[string] | undefined>} */
    const points = new Map();
    for (const { job } of this.plotted) {
      /** @type {Curves} */
      const curves = await ask(`api/${path("jobs", job, "curves")}?from=${from}&to=${to}&limit=${MAX_CURVES}`);
      points.set(job, Object.entries(curves).find(([name]) => chartTitle(name) === chart)?.[1]);
    }
    return (job) => points.get(job) ?? [];
  }

  /** @returns {void} */
  redraw() {
    this.charts.anew();
    this.draw();
  }
}

/**
 * Returns a text that changes whenever a job's settings or results may have changed.
 * @param {JobRow} job
 * @returns {string}
 */
function settingsVersion({ submitted_ms: submitted, state, step }) {
  return state in STATE_ORDER ? `${submitted} ${state}` : `${submitted} ${state} ${step}`;
}

class Sweep extends Comparison { // oxlint-disable-line no-unused-vars -- page.js uses it.
  /**
   * @param {string} name
   * @param {string} [owner]
   */
  constructor(name, owner) {
    super(name, (jobs) => jobs.filter((job) => groupOf(job) === name && (owner === undefined || job.owner === owner)));
  }
}

class SearchResults extends Comparison { // oxlint-disable-line no-unused-vars -- page.js uses it.
  /** @param {string} [search] */
  constructor(search = "") {
    super(`Jobs that match "${search}"`, (jobs) => searchJobs(jobs, search));
  }
}
