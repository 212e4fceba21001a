// The dashboard shows nothing that is untrue, and hides nothing that explains a result.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { launchBrowser, start } from "./cluster.js";

const TIMEOUT_MS = 60_000;
const OPTIONS = { timeout: 3 * TIMEOUT_MS };
// The cluster restarts on this port, so it is below the range from which connections take theirs.
const PORT = 10_000 + (process.pid % 5000);
const DIGITS = join(import.meta.dirname, "../../examples/digits");

const state = mkdtempSync(join(tmpdir(), "muster-page-"));
const project = mkdtempSync(join(state, "project-"));
let up;
let coordinator;
let dashboard;
let url;
let context;
let page;

async function startCluster() {
  const [child, ready] = await start(["up", "--workers=2", `--port=${PORT}`, "--detect-ms=10000", "--json"], state);
  up = child;
  coordinator = JSON.parse(ready).coordinators[0].addr;
}

async function stop(child) {
  child.kill("SIGINT");
  await once(child, "exit");
}

before(async () => {
  await startCluster();
  const [child, address] = await start(["dashboard", "--coordinator", coordinator], state, project);
  dashboard = child;
  url = address.split("#")[0];
  context = await (await launchBrowser()).newContext();
  context.setDefaultTimeout(TIMEOUT_MS);
  page = await context.newPage();
  page.on("pageerror", (error) => assert.fail(error));
  await page.goto(address);
}, OPTIONS);

after(async () => {
  await context?.browser().close();
  await Promise.all([dashboard, up].map(stop));
  rmSync(state, { recursive: true });
}, OPTIONS);

function muster(command, ...words) {
  const env = { ...process.env, MUSTER_STATE: state, XDG_CONFIG_HOME: state };
  return execFileSync(process.env.MUSTER, [command, "--coordinator", coordinator, ...words], { cwd: project, env }).toString();
}

const submitDigits = (...settings) => muster("submit", join(DIGITS, "job.toml"), ...settings.map((setting) => `--set=${setting}`));
const submitScript = (name, script, ...options) => muster("submit", `--name=${name}`, ...options, "--", "sh", "-c", script);
const tile = (title) => page.locator(".facts div", { has: page.getByText(title, { exact: true }) }).locator("dd");

async function submitForm(text) {
  await page.goto(`${url}#`);
  await page.getByRole("link", { name: "New job" }).click();
  if (text) await page.getByRole("textbox", { name: "Job file" }).fill(text);
  await page.getByText(`${/name = "(\w+)"/.exec(text)?.[1] ?? "hello"} is ready to submit`).waitFor();
  await page.getByRole("button", { name: "Submit" }).click();
}

test("the form works in any folder, and never shows old results as new ones", OPTIONS, async () => {
  await submitForm();
  await page.getByRole("log").getByText("hello from rank 0").waitFor();

  const job = (rate) => `name = "form"
    model.family = "mlp"
    data.source = "${DIGITS}/digits.csv.gz"
    train = { global_batch_size = 64, logical_shards = 1, epochs = 2, best = "accuracy" }
    optimizer = { kind = "adamw", learning_rate = ${rate} }`;
  await submitForm(job(0.01));
  await page.getByText(/^At step \d+, which has the best validation accuracy/).waitFor();
  await page.getByText(/with the best model, of step \d+/).waitFor();
  await submitForm(job(0.01));
  await page.getByText("has already finished, so nothing was started").waitFor();
  await submitForm(job(0.02));
  await page.locator(".fault", { hasText: "optimizer.learning_rate" }).waitFor();
  await page.getByLabel("Start over").check();
  await page.getByRole("button", { name: "Submit" }).click();
  await page.getByRole("heading", { name: "form" }).waitFor();
  muster("wait", "form");
  assert.match(muster("runs", "form", "--json"), /"optimizer.learning_rate":"0.02"/);
});

test("a buried traceback is shown and found, and a new job with the name has its own logs", OPTIONS, async () => {
  const script = `if [ $RANK = 1 ]; then echo 'KeyError: x'; touch raised; until [ -e printed ]; do sleep 0.1; done; exit 3; fi
    until [ -e raised ]; do sleep 0.1; done; seq 3000; touch printed; exec sleep 600`;
  submitScript("buried", script, "--nproc=2", "--max-restarts=0");
  assert.throws(() => muster("wait", "buried"));
  await page.goto(`${url}#job/buried`);
  const log = page.getByRole("log");
  await log.getByText("KeyError: x").first().waitFor();
  const rank = page.getByLabel("Rank", { exact: true });
  await rank.selectOption("0");
  await page.getByRole("link", { name: "Logs" }).click();
  await log.getByText("3000", { exact: true }).first().waitFor();
  assert.equal(await rank.inputValue(), "0");
  await rank.selectOption("");
  await page.getByLabel("Search the logs").fill("keyerror");
  await log.getByText("KeyError: x").first().waitFor();

  muster("rm", "buried", "--yes");
  submitScript("buried", "echo 'GPU  50%|  80%| table row'");
  await log.getByText("GPU 50%| 80%| table row").waitFor();
  assert.doesNotMatch(await log.textContent(), /KeyError/);
});

test("a sweep names its metrics, counts its matches, and fits every screen", OPTIONS, async () => {
  submitDigits("name=grid", "train.epochs=1", "workers.min=1", "workers.max=1", "optimizer.learning_rate=0.01,0.02", "train.seed=1,2");
  muster("wait", "grid");
  await page.goto(`${url}#`);
  await page.getByRole("searchbox").fill("lt");
  await page.getByText("No job matches").waitFor();
  await page.getByRole("searchbox").fill("grid 0.01");
  await page.getByText("sweep, 2 of 4 jobs").waitFor();
  await page.getByRole("searchbox").fill("");
  for (const view of ["", "sweep/grid"]) {
    await page.goto(`${url}#${view}`);
    await page.getByText(view ? "training accuracy" : "sweep, 4 jobs", { exact: true }).waitFor();
    for (const width of [400, 1920, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      await page.waitForFunction(() => [...document.querySelectorAll("html, .scroll")].every((box) => box.scrollWidth <= box.clientWidth));
    }
  }
  await page.getByRole("button", { name: "validation accuracy", exact: true }).waitFor();
});

test("a new tab can scale a job, and only to a valid number", OPTIONS, async () => {
  submitDigits("name=long", "train.epochs=100000", "workers.min=1", "workers.max=8");
  const tab = await context.newPage();
  await tab.goto(`${url}#job/long`);
  const answers = ["abc", "0", "1.5", "3", ""];
  tab.on("dialog", (dialog) => dialog.accept(answers.shift()));
  const reply = tab.waitForResponse(/scale$/);
  await tab.getByRole("button", { name: "Scale" }).click();
  assert.deepEqual((await (await reply).json()).workers, { min: 1, max: 3 });
  await tab.close();

  submitScript("fixed", "true", "--hold");
  await page.goto(`${url}#job/fixed`);
  await page.getByRole("button", { name: "Cancel" }).waitFor();
  assert.ok(await page.getByRole("button", { name: "Scale" }).isHidden());
  muster("cancel", "fixed");
  await tile("State").getByText("cancelled").waitFor();
  assert.doesNotMatch(await page.locator("main").textContent(), /world/);
});

test("an outage is unmistakable, and a planned stop is no failure", OPTIONS, async () => {
  await page.goto(`${url}#job/long`);
  await tile("Time left").waitFor();
  const timeLeft = (job) => page.evaluate(`timeLeft(${JSON.stringify({ status: "running", total_steps: 1100, step: 100, ...job })})`);
  assert.equal(await timeLeft({ mean_step_us: 90_000, step_us: 10_000 }), `about ${await page.evaluate("duration(90)")}`);
  assert.equal(await page.locator("h1 + div .notice").count(), 0, "a job that has all devices needs no reason");
  await page.goto(`${url}#`);
  await tile("Workers online").getByText("2 of 2").waitFor();
  await stop(up);
  await page.locator("#outage").waitFor();
  assert.equal(await tile("Workers online").textContent(), "unknown");
  assert.equal(await page.locator(".badge.running").count(), 0);
  await page.reload();
  await page.locator("#outage", { hasText: "not responding" }).waitFor();

  await startCluster();
  await page.locator("#outage").waitFor({ state: "hidden" });
  await page.goto(`${url}#job/long`);
  await page.locator(".marks", { hasText: /worker-\d was shut down; / }).waitFor();
  assert.doesNotMatch(await page.locator(".marks").textContent(), /lost|failed|exit code/);
  assert.equal(await page.locator(".marks .lost").count(), 0);
});

test("the duration of a resumed job covers all of its steps", OPTIONS, async () => {
  muster("cancel", "long");
  assert.throws(() => muster("wait", "long"));
  const read = () => fetch(`${url}api/jobs/long`).then((reply) => reply.json());
  const first = await read();
  submitDigits("name=long", "train.epochs=100000", "workers.min=1", "workers.max=8", "queue.hold=true");
  const second = await read();
  assert.ok(first.run_time_s > 1);
  assert.deepEqual([second.run_time_s, second.total_run_time_s], [0, first.run_time_s]);
  await page.goto(`${url}#job/long`);
  await tile("State").getByText("queued").waitFor();
  await tile("Duration").waitFor();
});

test("the page names the curves that it omits, and a search selects others", OPTIONS, async () => {
  await page.goto(`${url}#job/form`);
  await page.locator("figcaption", { hasText: "validation accuracy" }).waitFor();
  await page.evaluate("view.news({ curves: {}, marks: [], omitted: ['layer78', 'layer79'], unstored: [] })");
  await page.locator("details", { hasText: /Not drawn: 2 more metrics.*layer78, layer79/ }).waitFor();
  await page.getByLabel("Search the metrics").fill("validation acc");
  await page.waitForFunction(() => document.querySelectorAll("figure").length === 1);
});

test("a page lists output files, and only a curve of one point has a circle", OPTIONS, async () => {
  await page.goto(`${url}#job/buried`);
  await tile("State").getByText("completed").waitFor();
  // Workers that share the project's folder store no outputs.
  const stored = { worker: "far", file: "outputs", bytes: 3000, holders: ["far"], num_files: 3, largest_files: { "out/<model>.pt": 2000 } };
  const listed = await page.evaluate(`view.show({ ...view.job, outputs: [${JSON.stringify(stored)}] }); main.textContent`);
  assert.match(listed, /outputs from far.*out\/<model>\.pt.*and 2 other files/);

  const hasCircles = (points) => page.evaluate(`view.news({ curves: { loss: { from: 0, points: ${JSON.stringify(points)} } }, marks: [] });
    view.charts.charts.get("loss").chart.series[1].points.show()`);
  assert.equal(await hasCircles([[1, 2]]), true);
  assert.equal(await hasCircles([[1, 2], [2, 1]]), false);
});

test("a curve says if it is not finite or has stopped, and a search if it finds nothing", OPTIONS, async () => {
  const curves = { loss: [[1, 2], [2, 1]], kl: [[1, 0.5], [2, null], [9, null]], never: [[9, null]] };
  const news = Object.fromEntries(Object.entries(curves).map(([name, points]) => [name, { from: 0, points }]));
  await page.evaluate(`view.news({ curves: ${JSON.stringify(news)}, marks: [] })`);
  assert.deepEqual(await page.locator("figcaption").allTextContents(), ["loss 1 at step 2", "kl not finite", "never not finite"]);
  await page.waitForFunction("view.charts.charts.get('loss').chart.scales.x.max === 9");
  await page.getByLabel("Search the metrics").fill("absent");
  await page.getByText("No metric matches the search.").waitFor();
  await page.getByLabel("Search the logs").fill("absent");
  await page.getByText("No line matches the search.").waitFor();
});

test("a job that starts over shows none of its old progress", OPTIONS, async () => {
  submitDigits("name=again", "train.epochs=1", "workers.min=1", "workers.max=1");
  muster("wait", "again");
  muster("submit", join(DIGITS, "job.toml"), "--set=name=again", "--fresh", "--hold");
  const { step, total_steps: total, loss } = await fetch(`${url}api/jobs/again`).then((reply) => reply.json());
  assert.deepEqual([step, total, loss], [0, 0, null]);
});
