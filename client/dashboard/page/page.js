"use strict";
// Which view is open, and what the cluster tells it.

const VIEWS = { job: Job, sweep: Sweep, compare: SearchResults, worker: Worker, submit: Submit };
let source, view;

// A cluster is updated every second. After this long without an update, the page no longer knows its state.
const SILENCE_MS = 6000;
const outageBanner = document.getElementById("outage");
let silenceTimer, lastUpdate;

// The rows of the overview. They outlive its view, so that it fetches only the changes when it opens again.
const overviewRows = { jobs: new Map(), workers: new Map(), revision: "" };

// Shows that the state of the cluster is unknown, or with "" that it is known again.
function showOutage(cause) {
  status.textContent = "";
  const age = lastUpdate ? ` The page shows what was known at ${clock(lastUpdate / 1000)}.` : "";
  outageBanner.textContent = cause && `${cause} Jobs continue if their workers still run, but nothing new can start.${age}`;
  outageBanner.hidden = !cause;
  document.body.classList.toggle("outage", Boolean(cause));
  view?.outage?.(Boolean(cause));
}

function disconnect() {
  source?.close();
  clearTimeout(silenceTimer);
}

// The cluster tells a page of all that changes, from the beginning on.
function listen() {
  disconnect();
  if (!view) return;
  const rows = view.query ? { jobs: new Map(), workers: new Map() } : overviewRows;
  source = new EventSource(`api/updates?${view.query ?? `since=${encodeURIComponent(rows.revision)}`}`);
  source.addEventListener("open", () => view.begin?.());
  source.addEventListener("error", ({ target }) => {
    clearTimeout(silenceTimer);
    showOutage("The dashboard's server is not responding.");
    // The browser does not reconnect after an error response, such as the one to a login that has ended.
    if (target.readyState !== EventSource.CLOSED) return;
    setTimeout(async () => { if (await checkSession() && source === target && !document.hidden) listen(); }, 1000);
  });
  source.addEventListener("refused", ({ data }) => showLogin(JSON.parse(data).error));
  const nameOf = { jobs: "job", workers: "worker" };
  const tell = (now, isWhole) => {
    clearTimeout(silenceTimer);
    // While nobody leads, there is nothing new of jobs and workers.
    if (now.jobs) {
      if (isWhole) rows.workers.clear();
      for (const job of isWhole ? rows.jobs.values() : []) {
        if (!now.adds || !hasEnded(job)) rows.jobs.delete(job.job);
      }
      for (const [kind, name] of Object.entries(nameOf)) {
        for (const gone of now.gone?.[kind] ?? []) rows[kind].delete(gone);
        for (const row of now[kind]) rows[kind].set(row[name], row);
        now[kind] = [...rows[kind].values()];
      }
      rows.revision = now.revision;
      lastUpdate = Date.now();
      silenceTimer = setTimeout(() => showOutage("The cluster is not responding."), SILENCE_MS);
      if (!outageBanner.hidden || status.textContent) showOutage("");
    } else {
      showOutage(now.group?.leader === null ? "The coordinators have no leader." : "The cluster is not responding.");
    }
    if (now.group) view.cluster?.(now);
  };
  source.addEventListener("cluster", ({ data }) => tell(JSON.parse(data), true));
  // Those of before stay, but for what these say.
  source.addEventListener("changes", ({ data }) => tell(JSON.parse(data), false));
  source.addEventListener("job", ({ data }) => view.show(JSON.parse(data)));
  source.addEventListener("curves", ({ data }) => view.news(JSON.parse(data)));
  source.addEventListener("lines", ({ data }) => view.print(JSON.parse(data)));
}

// Returns a job with the state that the page can vouch for.
function asKnown(job) {
  return outageBanner.hidden || hasEnded(job) ? job : { ...job, status: "unknown" };
}

function open() {
  if (isLoggedOut) return;
  const [kind, name, part] = location.hash.slice(1).split("/").map(decodeURIComponent);
  view?.end?.();
  view = new (VIEWS[kind] ?? Cluster)(name, part);
  const title = VIEWS[kind] ? name ?? "New job" : undefined;
  document.title = title ? `${title} · Muster` : "Muster";
  listen();
}

// Browsers have few connections for all tabs together.
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : listen()));
addEventListener("hashchange", () => {
  if (takeKey()) location.reload();
  open();
  main.focus();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => view?.redraw?.());
document.getElementById("submit").hidden = !key;
document.getElementById("read-only").hidden = Boolean(key);
checkSession().then(open);
