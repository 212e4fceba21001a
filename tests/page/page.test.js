// A person's way through the page: submit a job, see its curves move, lose a rank and the leader, and cancel the job.
import assert from "node:assert/strict";
import { existsSync, mkdtempSync, renameSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { NVML_STANDIN, cluster, coordinator, gpuWorker } from "./cluster.js";

const JOB = `
name = "<b>digits</b>"
model.family = "mlp"
data.source = "examples/digits/digits.csv.gz"
train = { global_batch_size = 64, logical_shards = 8, epochs = 2000 }
optimizer = { kind = "adamw", learning_rate = 0.001 }
workers = { min = 2, max = 3 }
`;
const MS = 20_000;

let it, page;
before(async () => {
  it = await cluster();
  page = await it.browser.newPage();
  page.setDefaultTimeout(MS);
  page.on("dialog", (dialog) => dialog.accept());
  page.on("pageerror", (error) => assert.fail(error));
  await page.goto(it.address);
}, { timeout: MS });
after(() => it?.end(), { timeout: MS });

/** Waits until the page has a text, and says how long that took since `begin`. */
async function seen(text, begin) {
  await page.getByText(text).first().waitFor();
  return `${((performance.now() - begin) / 1000).toFixed(1)} s`;
}

/** The last number in the caption of the chart of losses. */
const loss = () => page.locator("figcaption span", { hasText: /^loss/ }).first().textContent();

test("a user edits, submits and follows a job, and sees rank and leader failures", { timeout: 4 * MS }, async (t) => {
  await page.getByRole("link", { name: "New job" }).click();
  const file = page.getByRole("textbox", { name: "Job file" });
  await file.fill(JOB);
  await page.locator(".fault", { hasText: "<b>digits</b>" }).waitFor();
  assert.ok(await page.getByRole("button", { name: "Submit" }).isDisabled(), "markup is not a valid job name");
  await file.fill(JOB.replace("<b>digits</b>", "digits"));
  await page.getByText("digits is ready to submit").waitFor();
  await page.getByRole("button", { name: "Submit" }).click();

  await page.getByRole("heading", { name: "digits" }).waitFor();
  await page.locator("figcaption span", { hasText: /^loss/ }).first().waitFor();
  const before = await loss();
  await page.waitForFunction((text) => ![...document.querySelectorAll("figcaption span")].some((one) => one.textContent === text), before);

  const job = JSON.parse(it.muster("show", "digits", "--json"));
  const { pid, worker, rank } = job.ranks.at(-1);
  let begin = performance.now();
  process.kill(pid, "SIGKILL");
  t.diagnostic(`the rank failure appears after ${await seen(`rank ${rank} on ${worker} was lost`, begin)}`);

  const group = JSON.parse(it.muster("coordinator", "status", "--json"));
  const leader = group.members.find((member) => member.id === group.leader);
  await page.goto(`${it.address.split("#")[0]}#`);
  await page.getByText("3 of 3").first().waitFor();
  begin = performance.now();
  process.kill(leader.pid, "SIGKILL");
  await page.waitForFunction((old) => {
    const rows = [...document.querySelectorAll("[aria-label=Coordinators] tr")].map((row) => row.textContent);
    return rows.some((row) => row.includes("leader") && !row.startsWith(old));
  }, String(leader.id));
  t.diagnostic(`the new leader appears after ${((performance.now() - begin) / 1000).toFixed(1)} s`);

  await page.getByRole("link", { name: "digits" }).first().click();
  await page.getByRole("button", { name: "Cancel" }).click();
  await page.locator("dd.cancelled").waitFor();
});

test("user input is rendered as text, and a dashboard without a key has no buttons", { timeout: MS }, async () => {
  const other = await it.browser.newPage();
  await other.goto(`${it.shown}/#${encodeURIComponent("job")}/${encodeURIComponent("<img src=x onerror=alert(1)>")}`);
  await other.getByRole("heading", { name: "<img src=x onerror=alert(1)>" }).waitFor();
  assert.equal(await other.locator("img").count(), 0);
  await other.goto(`${it.shown}/#`);
  await other.getByRole("heading", { name: "Cluster" }).waitFor();
  assert.equal(await other.locator("button").count(), 0);
  await other.close();
});

test("queued jobs show their team, priority and time limit, and count in the usage", { timeout: MS }, async () => {
  const settings = ["name=later", "queue.team=vision", "queue.priority=7", "queue.time_limit=90m", "queue.hold=true"];
  it.muster("submit", "examples/digits/job.toml", ...settings.flatMap((setting) => ["--set", setting]));
  await page.goto(`${it.address.split("#")[0]}#`);
  const row = page.locator("[aria-label=Jobs] tr", { hasText: "vision" });
  await row.waitFor();
  assert.deepEqual((await row.locator("td").allTextContents()).slice(6, 10), ["vision", "7", "held", "0 s of 1 h 30 min"]);
  await page.locator("[aria-label='Usage by team'] tr", { hasText: "vision" }).waitFor();
  await row.getByRole("link", { name: "later" }).click();
  await page.locator("dd", { hasText: "held" }).waitFor();
});

test("a job whose checkpoints fail is marked, with the cause as text", { timeout: 2 * MS }, async () => {
  // The job may write here until the cluster stops, which then removes its state folder.
  const folder = mkdtempSync(join(it.state, "muster-<i>-"));
  const link = join(folder, "disk");
  symlinkSync(folder, link);
  const settings = ["name=risky", "train.epochs=2000", "workers.max=1", "checkpoint.every_steps=10", `checkpoint.folder=${link}`];
  it.muster("submit", "examples/digits/job.toml", ...settings.flatMap((setting) => ["--set", setting]));
  await page.goto(`${it.address.split("#")[0]}#job/risky`);
  await page.locator("dd", { hasText: /^step .* ago$/ }).waitFor();
  symlinkSync("/dev/null", `${link}.next`);
  renameSync(`${link}.next`, link);
  await page.locator("p.fault", { hasText: /the last good one .* old; .*muster-<i>-/ }).waitFor();
  await page.goto(`${it.address.split("#")[0]}#`);
  await page.getByText("Checkpoints failing").waitFor();
  await page.locator("[aria-label=Jobs] .fault", { hasText: "muster-<i>-" }).waitFor();
  // The job needs its folder for a final checkpoint.
  symlinkSync(folder, `${link}.next`);
  renameSync(`${link}.next`, link);
  it.muster("cancel", "risky");
});

test("jobs show the use of their GPUs, and an unknown utilization stays empty", { timeout: 2 * MS }, async (t) => {
  if (!existsSync(NVML_STANDIN)) return t.skip("the NVML stand-in is not built");
  const { addr, dashboard, state, muster, end } = await coordinator();
  writeFileSync(join(state, "0.utilization"), "87");
  writeFileSync(join(state, "0.used_mib"), "1536");
  writeFileSync(join(state, "1.utilization"), "unsupported");
  const stopWorker = gpuWorker(addr, state);
  t.after(() => stopWorker().then(end));
  const file = join(mkdtempSync(join(state, "code-")), "job.toml");
  writeFileSync(file, "program.command = ['sleep', '600']");
  const devices = { busy: "cuda:0", unknown: "cuda:1" };
  for (const [name, device] of Object.entries(devices)) muster("submit", file, `--set=name=${name}`, `--set=workers.device=${device}`);

  const other = await it.browser.newPage();
  other.on("pageerror", (error) => assert.fail(error));
  const cells = async (table, job) => {
    const row = other.locator(`[aria-label=${table}] tr`, { hasText: new RegExp(`${job}.*of 6 GiB`) });
    await row.waitFor();
    return row.locator("td").allTextContents();
  };
  await other.goto(dashboard);
  assert.deepEqual((await cells("Jobs", "busy")).slice(6, 8), ["87 %", "1.5 of 6 GiB"]);
  assert.deepEqual((await cells("Jobs", "unknown")).slice(6, 8), ["", "0 of 6 GiB"]);
  await other.locator(".facts div", { hasText: "Devices in use" }).getByText("2 of 2 GPUs").waitFor();
  await other.goto(`${dashboard}/#job/busy`);
  await other.locator(".facts div", { hasText: "GPU utilization" }).getByText("87 %").waitFor();
  await other.goto(`${dashboard}/#worker/gpu`);
  assert.equal((await cells("GPUs", "busy"))[3], "87 %");
  assert.equal((await cells("GPUs", "unknown"))[3], "");
  await other.close();
  for (const name of Object.keys(devices)) muster("cancel", name);
});

test("a secure dashboard asks for a token, and asks again after logout and revocation", { timeout: 2 * MS }, async (t) => {
  const { dashboard, muster, end } = await coordinator("--secure");
  t.after(end);
  const token = muster("token", "create", "--role", "viewer", "--user", "dana");
  // The end-to-end tests verify the certificate.
  const other = await it.browser.newPage({ ignoreHTTPSErrors: true });
  other.on("pageerror", (error) => assert.fail(error));
  other.on("request", (request) => assert.ok(!request.url().includes("muster1")));
  const logIn = async (text, expected) => {
    await other.getByLabel("Token").fill(text);
    await other.getByRole("button", { name: "Log in" }).click();
    await other.getByText(expected).waitFor();
  };
  await other.goto(dashboard);
  await logIn(token.slice(0, 40), "the token is truncated");
  await logIn(token, "dana (viewer)");
  assert.equal(await other.evaluate(() => document.cookie), "");
  assert.ok(await other.locator("#banner").isHidden());
  await other.getByRole("button", { name: "Log out" }).click();
  await logIn(token, "Workers online");
  muster("token", "revoke", token);
  // The status line may show the reason a moment before the form replaces the page.
  await other.locator("form.login").getByText("was revoked").waitFor();
  assert.equal(await other.getByText("Workers online").count(), 0);
  await other.close();
});

test("a cluster that still allows plaintext has a banner", { timeout: MS }, async (t) => {
  const { dashboard, end } = await coordinator("--secure", "--allow-plaintext");
  t.after(end);
  const other = await it.browser.newPage();
  await other.goto(dashboard);
  await other.getByRole("alert").getByText("without --allow-plaintext").waitFor();
  await other.close();
});
