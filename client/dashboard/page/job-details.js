// @ts-check
"use strict";
// The sections of a job's page that say what it runs, why it failed or waits, and where its results are.

/** The holder of a file whose copies have all vanished. */
const LOST_HOLDER = "(lost)";

const MAX_GENERATIONS = 50;

/**
 * Joins words into a command that a POSIX shell splits into the same words.
 * @param {string[]} words
 * @returns {string}
 */
function shellCommand(words) {
  const quoted = words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`));
  return quoted.join(" ");
}

/**
 * @param {number} bytes
 * @returns {string}
 */
function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  return `${number(bytes / 1024 ** power)} ${units[power]}`;
}

/**
 * @param {number} count
 * @param {string} noun
 * @returns {string}
 */
function formatCount(count, noun) {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/**
 * Returns the error of a failed job, or the reason for any other state.
 * @param {JobDetails} job
 * @returns {HTMLElement | undefined}
 */
function stateNotice(job) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  const reason = reasonOf(job);
  if (!reason) return undefined;
  if (job.state === "failed") return el("div", { class: "notice error" }, el("b", {}, "Failed: "), reason);
  const isWaiting = ["queued", "waiting", "unreachable", "pulling"].includes(job.status);
  if (isWaiting) return el("div", { class: "notice warning" }, el("b", {}, "Not running: "), reason);
  return el("div", { class: "notice" }, reason);
}

/**
 * Estimates the time until a running job ends, from its recent steps and its time limit. Returns "" if both are unknown.
 * @param {JobDetails} job
 * @returns {string}
 */
function timeLeft(job) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  if (job.status !== "running") return "";
  let stepsSeconds = Infinity;
  if (job.total_steps && job.mean_step_us) stepsSeconds = (Math.max(0, job.total_steps - job.step) * job.mean_step_us) / 1e6;
  const limitSeconds = Math.max(0, (job.time_limit_s ?? Infinity) - (job.run_time_s ?? 0));
  if (stepsSeconds < limitSeconds) return `about ${duration(stepsSeconds)}`;
  return limitSeconds < Infinity ? `at most ${duration(limitSeconds)}` : "";
}

/**
 * @param {JobDetails} job
 * @returns {string}
 */
function describeRequests({ workers, resources, demand }) {
  const ranks = workers.min === workers.max ? formatCount(workers.max, "rank") : `${workers.min} to ${workers.max} ranks`;
  const perRank = [];
  if (resources?.gpus) perRank.push(formatCount(resources.gpus, "GPU"));
  if (resources?.cpus) perRank.push(formatCount(resources.cpus, "CPU"));
  if (resources?.memory_bytes) perRank.push(`${formatBytes(resources.memory_bytes)} of memory`);
  const parts = [perRank.length ? `${ranks}, each with ${perRank.join(", ")}` : ranks];
  if (resources?.single_machine) parts.push("on one machine");
  if (resources?.per_node) parts.push("one per machine");
  if (demand?.gpu_model) parts.push(demand.gpu_model);
  const labels = Object.entries(demand?.labels ?? {}).map(([name, value]) => `${name}=${value}`);
  return [...parts, ...labels].join("; ");
}

/**
 * Lists who runs what, and with which resources.
 * @param {JobDetails} job
 * @param {JobSettings | undefined} about
 * @returns {HTMLElement}
 */
function jobDescription(job, about) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  const group = groupOf(job);
  const settings = about?.settings ?? {};
  const entries = {
    Owner: job.owner,
    Command: about?.command && el("code", {}, shellCommand(about.command)),
    Model: about?.kind === "built-in" && `${settings["model.family"]} on ${settings["data.source"]}`,
    Image: job.image,
    Project: job.project,
    Requests: describeRequests(job),
    Submitted: moment(job.submitted_ms / 1000),
    [job.array ? "Array" : "Sweep"]: group && groupLink(group, job.owner),
  };
  const known = Object.entries(entries).filter(([, value]) => value);
  return el("dl", { class: "description" }, ...known.flatMap(([name, value]) => [el("dt", {}, name), el("dd", {}, value)]));
}

/**
 * Returns a table cell with the machines that keep some files, or else with their folder.
 * @param {string[]} holders
 * @param {string} folder
 * @returns {HTMLElement}
 */
function locationCell(holders, folder) {
  if (holders.includes(LOST_HOLDER)) return el("td", { class: "fault" }, "lost with the machines that kept it");
  const machines = [...new Set(holders)].map((holder) => (holder === "(coordinators)" ? "the coordinators" : holder));
  return el("td", { class: "why" }, machines.join(", ") || folder);
}

/**
 * @param {string} purpose
 * @param {string[]} words
 * @returns {HTMLElement}
 */
function commandHint(purpose, words) {
  return el("p", {}, `${purpose} `, el("code", { class: "command" }, shellCommand(words)));
}

/**
 * Names the metrics that have no chart.
 * @param {string[]} omitted Those that a search can show.
 * @param {string[]} unstored The first of those that have no curve.
 * @returns {Content}
 */
function omittedCurves(omitted, unstored) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  const list = (/** @type {string} */ summary, /** @type {string[]} */ names) =>
    (names.length ? el("details", { class: "legend" }, el("summary", {}, summary), names.join(", ")) : undefined);
  return [
    list(`Not drawn: ${formatCount(omitted.length, "more metric")}. Search the metrics to draw them.`, omitted),
    list("This job has logged too many different names, so some have no curve. muster metrics exports them.", unstored),
  ];
}

/**
 * Returns the tiles with a job's final metrics, and with those of its best step.
 * @param {JobSettings | undefined} about
 * @returns {Content}
 */
function resultTiles(about) {
  const { best_step: bestStep, ...results } = about?.results ?? {};
  const tiles = (/** @type {string} */ prefix, /** @type {string[]} */ names) =>
    facts(names.map((name) => [resultTitle(name), number(results[prefix + name], 4) || "not finite"]));
  // Per-class metrics must not bury the usual ones.
  const isUsual = (/** @type {string} */ name) => Number(RANKING_METRICS.includes(name));
  const names = Object.keys(results).toSorted((a, b) => isUsual(b) - isUsual(a));
  if (!bestStep) return names.length ? [tiles("", names)] : [];
  const best = names.filter((name) => name.startsWith("best_")).map((name) => name.slice("best_".length));
  const metric = resultTitle(about?.settings["train.best"] ?? "loss");
  return [
    el("p", {}, `At step ${number(bestStep)}, which has the best ${metric}:`),
    tiles("best_", best),
    el("p", {}, "At the end:"),
    tiles("", names.filter((name) => !name.startsWith("best_"))),
  ];
}

/**
 * Returns a row for each file that stored outputs name, and one for their other files.
 * @param {StoredOutputs} stored
 * @returns {(HTMLElement | string)[][]}
 */
function outputRows({ worker, bytes, holders, folder, num_files: numFiles, largest_files: largest }) {
  const files = Object.entries(largest).map(([name, size]) => [el("td", { class: "file" }, name), formatBytes(size), ""]);
  const numOthers = numFiles - files.length;
  if (numOthers > 0) files.push([el("td", { class: "file" }, `and ${formatCount(numOthers, "other file")}`), "", ""]);
  return [[`outputs from ${worker}`, formatBytes(bytes), locationCell(holders, folder)], ...files];
}

/**
 * Lists a job's checkpoints and outputs, with the commands that fetch them.
 * @param {JobDetails} job
 * @param {JobSettings | undefined} about
 * @returns {Content}
 */
function resultsSection(job, about) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  const content = resultTiles(about);
  const bestStep = about?.results?.best_step;
  const withBest = bestStep ? `, with the best model, of step ${number(bestStep)}` : "";
  const checkpoints = job.checkpoints.toReversed().map(({ step, folder, files }, age) => [
    `checkpoint of step ${number(step)}${age ? "" : withBest}`,
    formatBytes(files.reduce((total, file) => total + file.bytes, 0)),
    locationCell(files.flatMap((file) => file.holders), folder),
  ]);
  const outputs = job.outputs.filter((stored) => stored.file).flatMap(outputRows);
  const model = bestStep ? `the model of step ${number(bestStep)}` : "the model";
  if (checkpoints.length) content.push(commandHint(`To get ${model}, run`, ["muster", "export", job.job, `${job.job}.safetensors`]));
  if (job.shared_folder_workers.length) {
    const workers = job.shared_folder_workers.join(", ");
    content.push(el("p", {}, "The program's files are in ", el("code", {}, job.project), `, where it ran on ${workers}.`));
  }
  const hasOnlySharedOutputs = job.shared_folder_workers.length > 0 && !job.outputs.length;
  if (about?.command && job.worlds.length && !hasOnlySharedOutputs) {
    content.push(commandHint("To get the files that the program wrote, run", ["muster", "download", job.job]));
  }
  const files = [...checkpoints, ...outputs];
  if (files.length) content.push(table("Stored files", ["Files", "#Size", "Location"], files.slice(0, MAX_ROWS), ""));
  return content.length ? [el("h2", {}, "Results"), ...content] : [];
}

/**
 * Lists a job's settings, the revisions of its code and settings, and the changes to its ranks.
 * @param {JobDetails} job
 * @param {JobSettings | undefined} about
 * @returns {Content}
 */
function settingsSection(job, about) { // oxlint-disable-line no-unused-vars -- job.js uses it.
  // The keys `input.*` are the digests of uploaded files.
  const entries = Object.entries(about?.settings ?? {}).filter(([name]) => !name.startsWith("input."));
  const settings = entries.map(([name, value]) => [name, el("td", { class: "value" }, value)]);
  const revisions = job.revisions.map((revision) => [
    `${number(revision.first_step)} to ${number(revision.last_step)}`,
    revision.code?.slice(0, 12) ?? "",
    el("td", { class: "value" }, shellCommand(revision.command ?? [])),
    el("td", { class: "why" }, revision.changes.join("; ")),
  ]);
  const generations = job.worlds.toReversed().slice(0, MAX_GENERATIONS).map((world) => [
    String(world.generation), String(world.first_step), String(world.world_size), el("td", { class: "why" }, world.reason),
  ]);
  const content = [el("h2", {}, "Settings"), table("Settings", ["Key", "Value"], settings, "Loading")];
  if (revisions.length) content.push(el("h2", {}, "Revisions"), table("Revisions", ["Steps", "Code", "Command", "Changes"], revisions, ""));
  if (job.untrained_changes.length) {
    content.push(el("p", { class: "why" }, `No step was trained with the last changes: ${job.untrained_changes.join("; ")}`));
  }
  const heads = ["#Generation", "#From step", "#Ranks", "Reason"];
  return [...content, el("h2", {}, "Starts and restarts"), table("Starts and restarts", heads, generations, "Not started yet")];
}
