// A cluster of three coordinators and three workers, and a browser that shows its page.
import { execFileSync, spawn } from "node:child_process";
import { globSync, mkdtempSync, rmSync, statSync, symlinkSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const MUSTER = process.env.MUSTER;
const CHROMIUM = process.env.CHROMIUM ?? "/usr/bin/chromium";
const ROOT = join(import.meta.dirname, "../..");
export const NVML_STANDIN = globSync(join(MUSTER, "../build/muster-standin-nvml/*/out/*.so"))
  .toSorted((a, b) => statSync(a).mtimeMs - statSync(b).mtimeMs)
  .at(-1);

// A busy machine can stall a process for seconds, which is not a failure.
const LONG_DETECT = "--detect-ms=10000";

const environment = (state) => ({ ...process.env, MUSTER_STATE: state, XDG_CONFIG_HOME: state });

/** Starts a program that prints a line when it is ready, and returns it with that line. */
export async function start(args, state, cwd = ROOT) {
  const child = spawn(MUSTER, args, { cwd, env: environment(state), stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill("SIGINT"));
  for await (const line of createInterface({ input: child.stdout })) {
    child.stdout.resume();
    return [child, line];
  }
  throw new Error(`muster ${args.join(" ")} exited before it was ready`);
}

/** Starts one coordinator with these options, and returns the URL of its dashboard. */
export async function coordinator(...options) {
  const state = mkdtempSync(join(tmpdir(), "muster-page-"));
  const [child, ready] = await start(["coordinator", "--data", join(state, "data"), "--listen", "127.0.0.1:0", "--ready-json", LONG_DETECT, ...options], state);
  const { addr, dashboard } = JSON.parse(ready);
  const muster = (...args) => execFileSync(MUSTER, [...args, "--coordinator", addr], { cwd: ROOT, env: environment(state) }).toString().trim();
  const end = async () => {
    await new Promise((resolve) => child.on("exit", resolve).kill("SIGINT"));
    rmSync(state, { recursive: true });
  };
  return { addr, dashboard, state, muster, end };
}

/** Starts the worker `gpu` with two stand-in GPUs, whose loads are files in `state`. Returns a function that stops it. */
export function gpuWorker(addr, state) {
  symlinkSync(NVML_STANDIN, join(state, "libnvidia-ml.so.1"));
  const standin = { LD_LIBRARY_PATH: state, STANDIN_FAULTS: state, STANDIN_GPUS: "2", STANDIN_MACHINE: String(process.pid) };
  const env = { ...environment(state), ...standin, CUDA_VISIBLE_DEVICES: "0,1" };
  const child = spawn(MUSTER, ["worker", "--name", "gpu", "--join", addr], { env, stdio: ["ignore", "ignore", "inherit"] });
  const exited = new Promise((resolve) => child.on("exit", resolve));
  return () => {
    child.kill("SIGINT");
    return exited;
  };
}

/** Starts a command that runs until it is interrupted, such as a worker. Returns a function that stops it. */
export function daemon(state, ...args) {
  const child = spawn(MUSTER, args, { cwd: state, env: environment(state), stdio: ["ignore", "ignore", "inherit"] });
  const exited = new Promise((resolve) => child.on("exit", resolve));
  return () => {
    child.kill("SIGINT");
    return exited;
  };
}

export function launchBrowser() {
  return chromium.launch({
    executablePath: CHROMIUM,
    args: ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
  });
}

export async function cluster() {
  const state = mkdtempSync(join(tmpdir(), "muster-page-"));
  const [up, ready] = await start(["up", "--workers", "3", "--coordinators", "3", "--port=0", LONG_DETECT, "--json"], state);
  const { coordinators, dashboard } = JSON.parse(ready);
  const to = ["--coordinator", coordinators.map(({ addr }) => addr).join(",")];
  const [served, address] = await start(["dashboard", ...to], state);
  const muster = (...args) => execFileSync(MUSTER, [...args, ...to], { cwd: ROOT, env: environment(state) }).toString();
  const browser = await launchBrowser();
  const end = async () => {
    await browser.close();
    const ended = [served, up].map((child) => new Promise((resolve) => child.on("exit", resolve)));
    served.kill("SIGINT");
    up.kill("SIGINT");
    await Promise.all(ended);
    rmSync(state, { recursive: true });
  };
  return { browser, address, shown: dashboard, state, muster, end };
}
