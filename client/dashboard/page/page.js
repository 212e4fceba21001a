"use strict";
// Which view is open, and what the cluster tells it.

const VIEWS = { job: Job, sweep: Sweep, compare: SearchResults, worker: Worker, submit: Submit };
let source, view;

// The cluster tells a page of all that changes, from the beginning on.
function listen() {
  source?.close();
  if (!view) return;
  source = new EventSource(view.query ? `api/updates?${view.query}` : "api/updates");
  source.addEventListener("open", () => {
    status.textContent = "";
    view.begin?.();
  });
  source.addEventListener("error", ({ target }) => {
    status.textContent = "this coordinator is not responding; reconnecting";
    // The browser does not reconnect after an error response, such as the one to a login that has ended.
    if (target.readyState !== EventSource.CLOSED) return;
    setTimeout(async () => { if (await checkSession() && source === target && !document.hidden) listen(); }, 1000);
  });
  source.addEventListener("refused", ({ data }) => showLogin(JSON.parse(data).error));
  const rows = { jobs: new Map(), workers: new Map() };
  const nameOf = { jobs: "job", workers: "worker" };
  const tell = (now) => {
    for (const [kind, known] of Object.entries(rows)) {
      // While nobody leads, there is nothing new of them.
      if (!now[kind]) continue;
      if (!now.gone) known.clear();
      for (const row of now[kind]) known.set(row[nameOf[kind]], row);
      for (const name of now.gone?.[kind] ?? []) known.delete(name);
      now[kind] = [...known.values()];
    }
    status.textContent = now.group?.leader === null ? "no leader: running jobs continue, but nothing new can start" : now.error ?? "";
    if (now.group) view.cluster?.(now);
  };
  source.addEventListener("cluster", ({ data }) => tell(JSON.parse(data)));
  // Those of before stay, but for what these say.
  source.addEventListener("changes", ({ data }) => tell(JSON.parse(data)));
  source.addEventListener("job", ({ data }) => view.show(JSON.parse(data)));
  source.addEventListener("curves", ({ data }) => view.news(JSON.parse(data)));
  source.addEventListener("lines", ({ data }) => view.print(JSON.parse(data)));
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
document.addEventListener("visibilitychange", () => (document.hidden ? source?.close() : listen()));
addEventListener("hashchange", () => {
  if (takeKey()) location.reload();
  open();
  main.focus();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => view?.redraw?.());
document.getElementById("submit").hidden = !key;
checkSession().then(open);
