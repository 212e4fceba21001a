// The parts of the HTTP API's replies that the page reads. See `openapi.json` for the routes.

/** A job in `/api/cluster`. */
interface JobRow {
  job: string;
  owner: string;
  team: string | null;
  project: string | null;
  array: string | null;
  sweep: string | null;
  state: string;
  /** The state for display: a running job may be `waiting`, `unreachable`, `pulling` or `storing`. */
  status: string;
  reason: string;
  step: number;
  total_steps: number;
  loss: number | null;
  live_ranks: number;
  workers: { min: number; max: number };
  submitted_ms: number;
  run_time_s: number | null;
  /** Includes the earlier submissions from which the job has resumed. */
  total_run_time_s: number | null;
  time_limit_s: number | null;
  position: number | null;
  rank_limit: number | null;
  limit_reason: string | null;
  resources: { cpus: number | null; memory_bytes: number | null; gpus: number | null; single_machine: boolean; per_node: boolean } | null;
  demand: { labels: Record<string, string>; gpu_model: string | null } | null;
  checkpoint_failure: { message: string } | null;
}

interface Checkpoint {
  step: number;
  folder: string;
  files: { bytes: number; holders: string[] }[];
}

interface StoredOutputs {
  worker: string;
  folder: string;
  file: string | null;
  bytes: number;
  holders: string[];
  problem: string | null;
  num_files: number;
  largest_files: Record<string, number>;
}

interface Revision {
  first_step: number;
  last_step: number;
  command: string[] | null;
  code: string | null;
  changes: string[];
}

/** The reply of `/api/jobs/{job}`. */
interface JobDetails extends JobRow {
  image: string | null;
  mean_step_us: number | null;
  checkpoints: Checkpoint[];
  outputs: StoredOutputs[];
  shared_folder_workers: string[];
  revisions: Revision[];
  untrained_changes: string[];
  worlds: { generation: number; first_step: number; world_size: number; reason: string }[];
}

/** The reply of `/api/jobs/{job}/settings`. */
interface JobSettings {
  kind: "built-in" | "run" | "script";
  command: string[] | null;
  settings: Record<string, string>;
  hyperparameters: Record<string, string>;
  results: Record<string, number | null> | null;
}

/** Points of step and value, by metric name. */
type Curves = Record<string, [number, number | null][]>;

interface WorkerRow {
  worker: string;
  connected: boolean;
  draining: boolean;
  jobs: string[];
}

interface Pool {
  pool: string;
  machines: string[];
  max_machines: number;
  machine_hours: number;
  max_machine_hours: number | null;
  obstacle: string | null;
  last_error: { message: string; time: number } | null;
}

interface Autoscaler {
  pools: Pool[];
  /** The reason and the remedy, by machine. */
  kept_machines: Record<string, string>;
}

/** The reply of `/api/session`. */
interface Session {
  user: string | null;
  role: string | null;
  can_log_out: boolean;
  warning: string | null;
}

/** The content of a section. `replace` drops the entries that are not elements. */
type Content = (HTMLElement | undefined)[];
