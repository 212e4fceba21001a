"use strict";
// What all views are made of. All that comes from the cluster is shown as text: nothing of it is ever parsed as HTML.

const main = document.getElementById("main");
const status = document.getElementById("status");
const MAX_ROWS = 100;

// From `muster dashboard`: who has it may change the cluster. It stays in this tab, and out of its history.
function takeKey() {
  if (!location.hash.startsWith("#key=")) return false;
  sessionStorage.setItem("key", location.hash.slice(5));
  history.replaceState(null, "", "#");
  return true;
}
takeKey();
const key = sessionStorage.getItem("key");

// A new tab gets the key from the open ones, so that it is never written to the disk.
const otherTabs = new BroadcastChannel("key");
otherTabs.addEventListener("message", ({ data }) => {
  if (key && !data) otherTabs.postMessage(key);
  if (key || !data) return;
  sessionStorage.setItem("key", data);
  location.reload();
});
if (!key) otherTabs.postMessage("");

function el(tag, attributes = {}, ...children) {
  const one = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) one.setAttribute(name, value);
  }
  one.append(...children.filter((child) => child !== undefined && child !== null));
  return one;
}

const number = (value, digits = 3) =>
  value === null || value === undefined ? "" : value.toLocaleString("en", { maximumSignificantDigits: Math.max(digits, Math.trunc(Math.abs(value)).toString().length) });
const percent = (part) => `${(100 * part).toFixed(part < 0.1 ? 1 : 0)} %`;
const gib = (bytes) => `${number(bytes / 2 ** 30)} GiB`;
const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hour12: false });
const moment = (seconds) => {
  const isToday = new Date(seconds * 1000).toDateString() === new Date().toDateString();
  return isToday ? clock(seconds) : new Date(seconds * 1000).toLocaleString([], { hour12: false });
};
const path = (...parts) => parts.map(encodeURIComponent).join("/");

function since(ms) {
  const seconds = Math.max(0, Date.now() - ms) / 1000;
  const [unit, size] = seconds < 90 ? ["s", 1] : seconds < 5400 ? ["min", 60] : seconds < 129600 ? ["h", 3600] : ["d", 86400];
  return `${Math.round(seconds / size)} ${unit}`;
}

// Formats a duration in its two largest units.
function duration(seconds) {
  const whole = Math.floor(seconds);
  const parts = [[Math.floor(whole / 86400), "d"], [Math.floor(whole / 3600) % 24, "h"], [Math.floor(whole / 60) % 60, "min"], [whole % 60, "s"]];
  const largest = parts.findIndex(([count]) => count);
  return largest < 0 ? "0 s" : parts.slice(largest, largest + 2).filter(([count]) => count).flat().join(" ");
}

// A job's scheduling details: the title, the text for a job, and the text that counts as the default. An older coordinator sends null.
const QUEUE_FIELDS = [
  ["Team", (job) => job.team ?? "default", "default"],
  ["#Priority", (job) => String(job.priority ?? 0), "0"],
  ["#Position", (job) => (job.held ? "held" : number(job.position)), ""],
  ["#Est. start", ({ estimated_start: start }) => {
    const wait = start - Date.now() / 1000;
    return start === null ? "" : wait < 1 ? "soon" : `in ${duration(wait)}`;
  }, ""],
  ["#Time used", (job) => (job.time_limit_s === null ? "" : `${duration(job.run_time_s)} of ${duration(job.time_limit_s)}`), ""],
];

// The use of a job's GPUs, in the same form. An unknown value is empty.
const GPU_FIELDS = [
  ["#GPU utilization", ({ gpu_use: use }) => (Number.isFinite(use?.utilization) ? percent(use.utilization) : ""), ""],
  ["#GPU memory", ({ gpu_use: use }) => (use?.memory_total_bytes ? `${number(use.memory_bytes / 2 ** 30)} of ${gib(use.memory_total_bytes)}` : ""), ""],
  ["#GPUs idle", ({ gpu_use: use }) => (use?.idle_s >= 1 ? duration(use.idle_s) : ""), ""],
];

// Returns the fields in which at least one of the jobs differs from the default.
const queueFields = (jobs) => [...GPU_FIELDS, ...QUEUE_FIELDS].filter(([, text, unused]) => jobs.some((job) => text(job) !== unused));

// Returns the reason for a job's state, followed by the reason for its rank limit.
function reasonOf({ reason, rank_limit: limit, limit_reason: why }) {
  const limited = limit === null ? "" : `at most ${limit} ${limit === 1 ? "rank" : "ranks"}${why ? `: ${why}` : ""}`;
  return [reason, limited].filter(Boolean).join("; ");
}

function facts(pairs) {
  return el("dl", { class: "facts" }, ...pairs.filter(Boolean).map(([name, value, kind]) =>
    el("div", {}, el("dt", {}, name), el("dd", { class: kind }, value))));
}

// A narrow screen has no room for columns, and shows the title with each cell.
function tableCell(content, title, kind) {
  const cell = content instanceof HTMLTableCellElement ? content : el("td", { class: kind }, content ?? "");
  if (title && cell.textContent) cell.dataset.title = title;
  return cell;
}

function table(label, heads, rows, empty) {
  if (!rows.length) return el("div", { class: "scroll empty" }, empty);
  const kind = (head) => (head.startsWith("#") ? "number" : undefined);
  const names = heads.map((head) => el("th", { scope: "col", class: kind(head) }, head.replace("#", "")));
  const lines = rows.map((cells) => el("tr", {}, ...cells.map((cell, at) => tableCell(cell, heads[at].replace("#", ""), kind(heads[at])))));
  return el("div", { class: "scroll", role: "region", "aria-label": label, tabindex: "0" },
    el("table", {}, el("thead", {}, el("tr", {}, ...names)), el("tbody", {}, ...lines)));
}

// Parts of a whole as a bar, each [name, share, kind]; what is not named stays empty.
function bar(parts) {
  const text = parts.map(([name, share]) => `${name} ${percent(share)}`).join(", ");
  return el("span", { class: "bar", role: "img", "aria-label": text, title: text },
    ...parts.map(([, share, kind]) => el("span", { class: kind, style: `width: ${(100 * Math.min(share, 1)).toFixed(1)}%` })));
}

// What happened, the newest first; `what` makes the text of a mark.
function told(marks, what) {
  const lines = marks.map((mark) => el("li", {}, el("time", {}, moment(mark.time)), el("span", { class: mark.kind }, ...what(mark))));
  return el("ul", { class: "scroll marks", tabindex: "0", "aria-label": "Events" }, ...lines);
}

// Makes the children of one element like those of another, and keeps all that can stay: what is scrolled, marked, pressed
// or has the focus.
function patch(old, fresh) {
  const before = [...old.childNodes];
  const now = [...fresh.childNodes];
  now.forEach((node, at) => {
    const was = before[at];
    if (!was) old.append(node);
    else if (was.isEqualNode(node)) return;
    // A button and a link belong to what they are for.
    else if (was.nodeType !== Node.ELEMENT_NODE || was.tagName !== node.tagName || ["A", "BUTTON"].includes(was.tagName)) was.replaceWith(node);
    else {
      for (const { name } of [...was.attributes]) if (!node.hasAttribute(name) && name !== "open") was.removeAttribute(name);
      for (const { name, value } of node.attributes) if (was.getAttribute(name) !== value) was.setAttribute(name, value);
      patch(was, node);
    }
  });
  before.slice(now.length).forEach((node) => node.remove());
}

function replace(place, content) {
  const focused = place.contains(document.activeElement) ? document.activeElement : undefined;
  patch(place, el("div", {}, ...content.filter(Boolean)));
  // It may be in another row now.
  if (focused && !focused.isConnected) [...place.querySelectorAll("a, button")].find((one) => one.isEqualNode(focused))?.focus({ preventScroll: true });
}

// The reads that have no reply yet, by URL. Repeating them during an outage would use up the browser's connections.
const pendingReads = new Map();

// Asks this server for something, or to do something; an error has its sentence.
function ask(to, body) {
  if (body !== undefined) return request(to, body);
  if (!pendingReads.has(to)) pendingReads.set(to, request(to).finally(() => pendingReads.delete(to)));
  return pendingReads.get(to);
}

async function request(to, body) {
  const options = body === undefined ? {} : {
    method: "POST", body: JSON.stringify(body), headers: { Authorization: `Bearer ${key}`, "Content-Type": "application/json" },
  };
  const answer = await fetch(to, options);
  const told = await answer.json();
  if (!answer.ok) throw new Error(told.error);
  return told;
}

// A button that asks before it acts, where this page may act.
// `answer` makes what is shown afterwards, if anything is.
function action(label, question, to, body, answer) {
  if (!key) return undefined;
  const button = el("button", { type: "button", value: to }, label);
  button.addEventListener("click", async () => {
    const told = typeof body === "function" ? body() : body;
    if (told === undefined || !confirm(typeof question === "function" ? question(told) : question)) return;
    button.disabled = true;
    await ask(to, told).then((done) => answer && alert(answer(done)), (error) => alert(error.message));
    button.disabled = false;
  });
  return button;
}
