// The questions that people bring to the dashboard. Each answer is at most two clicks from the overview.
import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { userInfo } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { coordinator, daemon, launchBrowser } from "./cluster.js";

const TIMEOUT_MS = 60_000;
const OPTIONS = { timeout: 2 * TIMEOUT_MS };

let browser;
let lab;
let stopWorker;
let page;

before(async () => {
  browser = await launchBrowser();
  // A rank that the browser starves of CPU time must not restart, and repeat its log.
  lab = await coordinator();
  stopWorker = daemon(lab.state, "worker", "--name=w", "--devices=2", "--join", lab.addr);
  page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => assert.fail(error));
}, OPTIONS);

after(async () => {
  await browser?.close();
  await stopWorker?.();
  await lab?.end();
}, OPTIONS);

/** Submits a shell script from a folder of its own, and returns that folder. */
function submitScript(cluster, name, script, { options = [], scriptArguments = [], numRanks = 1 } = {}) {
  const folder = mkdtempSync(join(cluster.state, "code-"));
  const command = JSON.stringify(["sh", "run.sh", ...scriptArguments]);
  writeFileSync(join(folder, "run.sh"), script);
  writeFileSync(join(folder, "job.toml"), `name = '${name}'\nprogram.command = ${command}\nworkers = { min = ${numRanks}, max = ${numRanks} }`);
  cluster.muster("submit", join(folder, "job.toml"), ...options);
  return folder;
}

/** Opens the overview, and follows these links from its table of jobs. */
async function clickFromOverview(...links) {
  assert.ok(links.length <= 2);
  await page.goto(`${lab.dashboard}/#`);
  await page.getByRole("searchbox").fill("");
  for (const name of links) await page.locator("table").getByRole("link", { name, exact: true }).first().click();
}

const row = (table, text) => page.locator(`[aria-label='${table}'] tbody tr`, { hasText: text });
const tiles = () => page.locator(".facts dt").allTextContents();

test("why did my job fail?", OPTIONS, async () => {
  const scriptArguments = ["--hf-token", "hf_hidden1", "--note", "it's <b>"];
  const options = ["--set=program.variables=['API_KEY=hidden2']", "--set=program.restarts=0"];
  submitScript(lab, "broken", "echo 'ValueError: <i>no data</i>' >&2; exit 3", { scriptArguments, options });
  assert.throws(() => lab.muster("wait", "broken"));
  await clickFromOverview("broken");
  await page.locator(".description", { hasText: String.raw`sh run.sh --hf-token '***' --note 'it'\''s <b>'` }).waitFor();
  assert.match(await page.locator("h1 + div > :first-child").textContent(), /^Failed: .*code 3/s);
  await page.getByRole("log").getByText("ValueError: <i>no data</i>").waitFor();
  await page.locator(".description dd", { hasText: userInfo().username }).first().waitFor();
  assert.equal(await page.locator("main i").count(), 0);
  assert.deepEqual((await tiles()).filter((tile) => tile !== "Duration"), ["State"]);

  await page.getByRole("link", { name: "Settings" }).click();
  await row("Settings", "API_KEY").waitFor();
  for (const route of ["cluster", "timeline", "jobs/broken", "jobs/broken/settings"]) {
    const reply = await fetch(`${lab.dashboard}/api/${route}`);
    assert.doesNotMatch(await reply.text(), /hidden\d/, route);
  }
});

test("why does my job wait?", OPTIONS, async () => {
  submitScript(lab, "large", "true", { numRanks: 5, options: ["--cpus=0.5"] });
  await clickFromOverview("large");
  await page.locator("h1 + div > :first-child", { hasText: /^Not running: .*\b5\b/ }).waitFor();
  await page.getByText("5 ranks, each with 0.5 CPUs").waitFor();
  lab.muster("cancel", "large");
});

test("which trial won, and where is its model?", OPTIONS, async () => {
  const settings = ["name=rates", "train.epochs=3", "workers.min=1", "workers.max=1", "optimizer.learning_rate=0.00001,0.01,0.0002"];
  lab.muster("submit", "examples/digits/job.toml", ...settings.map((setting) => `--set=${setting}`));
  const runs = () => lab.muster("runs", "rates", "--sort=loss", "--json").split("\n").map((line) => JSON.parse(line));
  for (const { job } of runs()) lab.muster("wait", job);
  const names = runs().map(({ job }) => job);

  await clickFromOverview();
  await row("Jobs", "3 completed").waitFor();
  assert.equal(await row("Jobs", "rates").count(), 1);
  await clickFromOverview("rates");
  await page.locator(".notice", { hasText: `Best: ${names[0]}, with validation loss` }).waitFor();
  const column = (number) => page.locator(`[aria-label=Trials] td:nth-child(${number})`).allTextContents();
  assert.deepEqual(await column(1), names);
  const heads = await page.locator("[aria-label=Trials] th").allTextContents();
  assert.deepEqual(heads.filter((head) => head.includes(".")), ["optimizer.learning_rate"]);
  const rates = async () => (await column(heads.indexOf("optimizer.learning_rate") + 1)).map(Number);
  await page.getByRole("button", { name: "optimizer.learning_rate" }).click();
  assert.deepEqual(await rates(), [0.00001, 0.0002, 0.01]);
  await page.getByRole("button", { name: "optimizer.learning_rate" }).click();
  assert.deepEqual(await rates(), [0.01, 0.0002, 0.00001]);

  await page.getByRole("button", { name: "Logarithmic scale for training loss" }).click();
  // `view` is the page's global. In uPlot, 3 is the logarithmic distribution.
  const plot = await page.evaluate("(({ series, scales }) => [series.length - 1, scales.y.distr])(view.charts.charts.get('training loss').chart)");
  assert.deepEqual(plot, [3, 3]);

  await clickFromOverview("rates", names[0]);
  await row("Stored files", "checkpoint of step").first().waitFor();
  const [program, command, job, file] = (await page.locator("code.command").textContent()).split(" ");
  assert.equal(program, "muster");
  lab.muster(command, job, join(lab.state, file));
  assert.ok(readFileSync(join(lab.state, file)).length > 0);
});

test("where are the files of my array, and how do I find its jobs?", OPTIONS, async () => {
  const folder = submitScript(lab, "folds", "echo > model-$MUSTER_ARRAY_INDEX", { options: ["--array=0-2"] });
  lab.muster("wait", "folds");
  await clickFromOverview("folds");
  // The table moves until the settings have loaded.
  await row("Trials", "MUSTER_ARRAY_INDEX=1").getByRole("link", { name: "folds-1", exact: true }).click();
  await page.getByText(`The program's files are in ${folder}`).waitFor();

  await clickFromOverview();
  await page.getByRole("searchbox").fill("folds-2 completed");
  assert.equal(await row("Jobs", "").locator("td:first-child").textContent(), "folds-2");
  await page.getByRole("searchbox").fill("folds running");
  await page.getByText("No job matches").waitFor();
  await page.getByRole("searchbox").fill(`folds- ${userInfo().username}`);
  await page.getByRole("link", { name: "Compare these 3 jobs" }).click();
  await row("Trials", "MUSTER_ARRAY_INDEX=2").waitFor();
});

test("logs follow the job, filter by rank, and render colours and progress bars", OPTIONS, async () => {
  const script = String.raw`
    printf '\033[1;31mred %s\033[0m <img src=x> \033]8;;http://a\007link\033]8;;\007\n' $RANK
    printf 'train:  10%%|#  | 1/10\ntrain:  50%%|## | 5/10\n'
    until [ -e "$1" ]; do sleep 0.1; done
    seq 200; echo "last $RANK"`;
  const signal = join(lab.state, "continue");
  submitScript(lab, "colours", script, { numRanks: 2, scriptArguments: [signal] });
  await clickFromOverview();
  await row("Jobs", "colours").getByRole("link", { name: "logs" }).click();
  const log = page.getByRole("log");
  const red = log.getByText("red 0", { exact: true });
  assert.equal(await red.evaluate((span) => getComputedStyle(span).color), "rgb(255, 138, 128)");
  assert.match(await red.locator("..").textContent(), /\[0\] red 0 <img src=x> link$/);
  await log.locator("progress[value='50']").nth(1).waitFor();
  assert.equal(await log.locator("progress").count(), 2);
  assert.equal(await log.locator("img, a").count(), 0);

  await page.getByLabel("Rank", { exact: true }).selectOption("1");
  writeFileSync(signal, "");
  lab.muster("wait", "colours");
  await log.getByText("last 1").waitFor();
  assert.doesNotMatch(await log.textContent(), /\[0\]/);
  await page.waitForFunction(() => {
    const output = document.querySelector("[role=log]");
    return output.scrollTop > 0 && output.scrollTop + output.clientHeight >= output.scrollHeight - 1;
  });
});

test("what did the pool cost today?", OPTIONS, async (t) => {
  const cloud = await coordinator();
  const stops = [];
  t.after(() => Promise.all(stops.map((stop) => stop())).then(cloud.end));
  const provider = `#!/bin/sh
    [ "$1" = list ] && exec echo "$MUSTER_POOL_PREFIX"0 i-0 600
    echo 'quota <b>exceeded</b> for CLOUD_SECRET=hidden3' >&2; exit 1`;
  writeFileSync(join(cloud.state, "provider"), provider, { mode: 0o755 });
  writeFileSync(join(cloud.state, "pools.toml"), "[pool.spot]\nprovider = 'provider'\nmax = 2\nmax_machine_hours_per_day = 10");
  submitScript(cloud, "pair", "true", { numRanks: 2 });
  stops.push(daemon(cloud.state, "autoscale", "pools.toml", "--interval=200ms", "--coordinator", cloud.addr));

  await page.goto(cloud.dashboard);
  const pool = row("Pools", "quota <b>exceeded</b> for CLOUD_SECRET=***");
  const [, spending, machines] = await pool.waitFor().then(() => pool.locator("td").allTextContents());
  const hours = Number(/^([\d.]+) of 10 machine-hours/.exec(spending)[1]);
  const [, tag] = /^1 of at most 2spot-(\w+)-0 booting$/.exec(machines);

  // The file has no pool of this machine, so the autoscaler cannot release it.
  stops.push(daemon(cloud.state, "worker", `--name=old-${tag}-0`, "--devices=1", "--join", cloud.addr));
  await page.getByText(`old-${tag}-0 is kept`).waitFor();
  const metrics = await fetch(`${cloud.dashboard}/metrics`).then((reply) => reply.text());
  const seconds = Number(/^muster_pool_machine_seconds\{pool="spot"\} (.*)/m.exec(metrics)[1]);
  // The machine keeps running between the two readings, and the page rounds.
  assert.ok(hours > 0 && Math.abs(seconds - 3600 * hours) < OPTIONS.timeout / 1000, `${hours} h, ${seconds} s`);
  assert.match(metrics, /^muster_pool_max_machine_seconds\{pool="spot"\} 36000$/m);
  assert.match(metrics, /^muster_pool_machines\{pool="spot"\} 1$/m);
  assert.match(metrics, /^muster_pool_kept_machine\{machine="old-.*\} 1$/m);
  assert.match(metrics, /^muster_pool_provider_error_timestamp_seconds\{pool="spot",reason=".*quota.*=\*\*\*"\}/m);
  await page.goto("about:blank");
});
