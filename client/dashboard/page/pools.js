// @ts-check
"use strict";
// The overview's section on an autoscaler's pools: their machines, spending and errors.

/**
 * @param {string} name
 * @param {WorkerRow | undefined} worker
 * @param {boolean} isKept
 * @returns {HTMLElement}
 */
function machineLine(name, worker, isKept) {
  let state = "idle";
  if (isKept) state = "kept";
  else if (!worker) state = "booting";
  // An offline worker may be that of an earlier machine with this name.
  else if (!worker.connected) state = "booting or offline";
  else if (worker.draining) state = "draining";
  else if (worker.jobs.length) state = "busy";
  return el("div", {}, worker ? LINK("worker", name) : name, " ", el("span", { class: isKept ? "fault" : "detail" }, state));
}

/**
 * @param {Pool} pool
 * @returns {HTMLElement}
 */
function spendingCell({ machine_hours: used, max_machine_hours: budget }) {
  if (budget === null) return el("td", {}, `${number(used)} machine-hours`, el("div", { class: "detail" }, "no budget"));
  const isUsedUp = used >= budget;
  const meter = bar([["used", isUsedUp ? 1 : used / budget, isUsedUp ? "awaited" : "computes"]]);
  return el("td", {}, `${number(used)} of ${number(budget)} machine-hours`, meter);
}

/**
 * @param {Pool} pool
 * @returns {HTMLElement}
 */
function poolStatusCell({ obstacle, last_error: error }) {
  const blocked = obstacle && el("div", { class: "waiting" }, `Creates no machines: ${obstacle}`);
  const failed = error && el("div", { class: "fault" }, `Last error, ${since(error.time * 1000)} ago: ${error.message}`);
  return el("td", { class: "why" }, blocked, failed);
}

/**
 * @param {Autoscaler | null | undefined} autoscaler
 * @param {WorkerRow[]} workers
 * @returns {Content}
 */
function poolsSection(autoscaler, workers) { // oxlint-disable-line no-unused-vars -- views.js uses it.
  if (!autoscaler) return [];
  const workersByName = new Map(workers.map((worker) => [worker.worker, worker]));
  const kept = autoscaler.kept_machines;
  const rows = autoscaler.pools.map((pool) => {
    const machines = pool.machines.map((name) => machineLine(name, workersByName.get(name), name in kept));
    return [
      pool.pool,
      spendingCell(pool),
      el("td", {}, `${machines.length} of at most ${pool.max_machines}`, el("div", { class: "machines" }, ...machines)),
      poolStatusCell(pool),
    ];
  });
  const notices = Object.entries(kept).map(([name, reason]) => el("div", { class: "notice error" }, el("b", {}, `${name} is kept: `), reason));
  return [el("h2", {}, "Pools"), ...notices, table("Pools", ["Pool", "Used today (UTC)", "Machines", "Status"], rows, "No pools")];
}
