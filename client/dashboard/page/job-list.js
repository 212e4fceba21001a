// @ts-check
"use strict";
// The overview's table of jobs, in which an array or a sweep is one row.

/** The largest number of jobs that can be compared, which is also the limit of an array. */
const MAX_COMPARED_JOBS = 1000;

/**
 * The rank of the states that come first in the table. Jobs that have ended follow.
 * @type {Record<string, number>}
 */
const STATE_ORDER = { running: 0, queued: 1 };

/**
 * @param {JobRow} job
 * @returns {boolean}
 */
function hasEnded(job) { // oxlint-disable-line no-unused-vars -- page.js uses it.
  return !["queued", "running", "stopping"].includes(job.state);
}

/**
 * Returns the name of a job's array or sweep.
 * @param {JobRow} job
 * @returns {string | null}
 */
function groupOf(job) {
  return job.array ?? job.sweep;
}

/**
 * @param {string} group
 * @param {string} owner
 * @returns {HTMLElement}
 */
function groupLink(group, owner) {
  return el("a", { href: `#${path("sweep", group, owner)}` }, group);
}

/**
 * @param {string} status
 * @param {string} [text]
 * @returns {HTMLElement}
 */
function stateBadge(status, text = status) {
  return el("span", { class: `badge ${status}` }, text);
}

/**
 * Returns a badge with the number of jobs for each of their states.
 * @param {JobRow[]} jobs
 * @returns {HTMLElement[]}
 */
function stateCounts(jobs) {
  const statuses = jobs.map((job) => asKnown(job).status);
  const count = (/** @type {string} */ status) => statuses.filter((other) => other === status).length;
  return [...new Set(statuses)].map((status) => stateBadge(status, `${count(status)} ${status}`));
}

/**
 * Returns the jobs that have every word of a search in their name, owner, team or state.
 * @param {JobRow[]} jobs
 * @param {string} search
 * @returns {JobRow[]}
 */
function searchJobs(jobs, search) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  return jobs.filter((job) => {
    // The table does not show the default team.
    const team = job.team === "default" ? "" : job.team;
    const text = [job.job, job.owner, team, job.state, job.status].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

/**
 * Orders running jobs first, then queued ones by position, and then the others, newest first.
 * @param {JobRow} a
 * @param {JobRow} b
 * @returns {number}
 */
function compareJobs(a, b) {
  const byState = (STATE_ORDER[a.state] ?? 2) - (STATE_ORDER[b.state] ?? 2);
  return byState || (a.state === "queued" ? byPosition(a, b) : b.submitted_ms - a.submitted_ms);
}

/**
 * Identifies a job's row. Two users' arrays may have the same name.
 * @param {JobRow} job
 * @returns {string}
 */
function rowId(job) {
  const group = groupOf(job);
  return group ? `${job.owner}\n${group}` : job.job;
}

/**
 * Returns a cell with a name, and below it the reasons for the state.
 * @param {HTMLElement} link
 * @param {(HTMLElement | string)[]} reason
 * @param {...(HTMLElement | null | undefined)} details
 * @returns {HTMLElement}
 */
function nameCell(link, reason, ...details) {
  const excerpt = reason.some(Boolean) ? el("div", { class: "why excerpt" }, ...reason) : undefined;
  return el("td", { class: "name" }, link, ...details, excerpt);
}

/**
 * Returns the jobs of each row. A group takes the place of its first job.
 * @param {JobRow[]} jobs
 * @returns {JobRow[][]}
 */
function groupJobs(jobs) {
  return [...Map.groupBy(jobs, rowId).values()];
}

/**
 * @param {JobRow} job
 * @returns {string}
 */
function formatSteps({ step, total_steps: total }) {
  if (total) return `${number(step)} of ${number(total)}`;
  return step ? number(step) : "";
}

/**
 * @param {JobRow} job
 * @param {string[]} queueCells
 * @returns {(HTMLElement | string)[]}
 */
function jobCells(job, queueCells) {
  const isOpen = job.state in STATE_ORDER;
  const failure = job.checkpoint_failure && el("div", { class: "fault" }, job.checkpoint_failure.message);
  return [
    nameCell(LINK("job", job.job), [reasonOf(job)], failure),
    stateBadge(asKnown(job).status),
    formatSteps(job),
    isOpen ? `${job.live_ranks} of ${job.workers.max}` : "",
    job.step ? number(job.loss) : "",
    job.owner,
    ...queueCells,
    job.total_run_time_s ? duration(job.total_run_time_s) : "",
    `${since(job.submitted_ms)} ago`,
    el("a", { href: `#${path("job", job.job, "logs")}` }, "logs"),
  ];
}

/**
 * @param {JobRow[]} jobs The jobs of one array or sweep that match the search.
 * @param {number} numJobs The number of all its jobs.
 * @param {string[]} queueCells
 * @returns {(HTMLElement | string)[]}
 */
function groupCells(jobs, numJobs, queueCells) {
  const [first] = jobs;
  const count = jobs.length < numJobs ? `${jobs.length} of ${numJobs}` : numJobs;
  const kind = el("div", { class: "detail" }, `${first.array ? "array" : "sweep"}, ${count} jobs`);
  const numRanks = jobs.filter((job) => job.state === "running").reduce((total, job) => total + job.live_ranks, 0);
  const troubled = jobs.find((job) => job.state === "failed") ?? jobs.find((job) => job.state in STATE_ORDER && job.reason);
  const reason = troubled ? [LINK("job", troubled.job), `: ${troubled.reason}`] : [];
  const failure = jobs.find((job) => job.checkpoint_failure)?.checkpoint_failure;
  return [
    nameCell(groupLink(groupOf(first) ?? "", first.owner), reason, kind, failure && el("div", { class: "fault" }, failure.message)),
    el("td", { class: "badges" }, ...stateCounts(jobs)),
    "",
    numRanks ? String(numRanks) : "",
    "",
    first.owner,
    ...queueCells,
    "",
    `${since(first.submitted_ms)} ago`,
    "",
  ];
}

/**
 * @param {JobRow[]} jobs
 * @param {string} search
 * @returns {Content}
 */
function jobsSection(jobs, search) { // oxlint-disable-line no-unused-vars -- views.js uses it.
  const found = searchJobs(jobs, search).sort(compareJobs);
  const groups = groupJobs(found);
  const allGroups = Map.groupBy(jobs, rowId);
  const shown = groups.slice(0, MAX_ROWS);
  const fields = /** @type {[string, (job: JobRow) => string][]} */ (queueFields(shown.map(([first]) => first)));
  const rows = shown.map((group) => {
    // A group shows the values on which its jobs agree.
    const queueCells = fields.map(([, text]) => (new Set(group.map(text)).size === 1 ? text(group[0]) : ""));
    const numJobs = allGroups.get(rowId(group[0]))?.length ?? 0;
    return group.length > 1 ? groupCells(group, numJobs, queueCells) : jobCells(group[0], queueCells);
  });
  const heads = ["Job", "State", "#Steps", "#Ranks", "#Loss", "Owner", ...fields.map(([title]) => title), "#Duration", "#Submitted", ""];
  const empty = jobs.length ? "No job matches the search" : "No jobs. Submit one with: muster submit -- python train.py";
  const content = [table("Jobs", heads, rows, empty)];
  if (groups.length > MAX_ROWS) content.push(el("p", { class: "empty" }, `${number(groups.length - MAX_ROWS)} more: search to see them`));
  if (search.trim() && found.length > 1 && found.length <= MAX_COMPARED_JOBS) {
    content.push(el("p", {}, el("a", { href: `#${path("compare", search.trim())}` }, `Compare these ${found.length} jobs`)));
  }
  return content;
}
