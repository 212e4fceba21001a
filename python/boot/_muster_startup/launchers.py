"""Makes a launcher inside an adapted program start one process, because Muster has already started the other ranks.

``torchrun``, ``python -m torch.distributed.run`` and ``accelerate launch`` on several GPUs all call ``launch_agent``.
DeepSpeed has a launcher of its own. Its engine is refused here, because a program may use it without a framework.
"""

import os
import sys
from functools import partial

from . import exits
from .imports import when_imported
from .plan import LaunchPlan
from .warnings import warn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# The variables with which Muster places a process, and which `accelerate launch` overwrites.
_PLACEMENT = ("CUDA_VISIBLE_DEVICES", "MASTER_ADDR", "MASTER_PORT", "OMP_NUM_THREADS")

_initial_values: "dict[str, str]" = {}
_group_size = 1


def install(plan: LaunchPlan) -> None:
    """Patches the launchers when they are imported."""
    global _group_size
    _group_size = int(os.environ.get("WORLD_SIZE", "1")) if plan.kind == "groups" else 1
    _initial_values.update({name: os.environ[name] for name in _PLACEMENT if name in os.environ})
    launch_once = partial(_launch_once, plan)
    when_imported("torch.distributed.launcher.api", lambda module: vars(module).update(launch_agent=launch_once))
    when_imported("accelerate.utils.launch", partial(_keep_placement, plan))
    when_imported("accelerate.commands.launch", partial(_replace_accelerate_deepspeed, plan))
    when_imported("deepspeed.launcher.runner", partial(_replace_deepspeed_launcher, plan))
    when_imported("deepspeed", partial(_refuse_deepspeed_engine, plan))
    when_imported("axolotl.cli.cloud", lambda module: vars(module).update(do_cli_train=_refuse_cloud))
    _hide_launcher_errors()


def _hide_launcher_errors() -> None:
    """Keeps a launcher's traceback from following that of its child, and from being reported as the job's error."""
    show = sys.excepthook

    def show_own_error(kind: "Any", error: "Any", traceback: "Any") -> None:
        if kind.__name__ == "CalledProcessError" and exits.is_launcher():
            print(error, file=sys.stderr)
        else:
            show(kind, error, traceback)

    sys.excepthook = show_own_error


def _launch_once(
    plan: LaunchPlan, config: "Any", entrypoint: "Any", args: "list[Any]", *_: object, **__: object
) -> "dict[int, Any]":
    _check_size(plan, num_nodes=config.max_nodes, num_processes=config.nproc_per_node)
    os.environ.update(_initial_values)
    if callable(entrypoint):
        return {0: entrypoint(*args)}
    local_rank = os.environ.get("LOCAL_RANK", "0")
    _run([entrypoint, *(str(word).replace("${local_rank}", local_rank) for word in args)])
    return {0: None}


def _run(command: "list[str]") -> None:
    import subprocess

    code = subprocess.call(command)
    if code:
        # A shell reports a signal as 128 plus its number.
        raise SystemExit(128 - code if code < 0 else code)


def _interpreter(options: "Any") -> "list[str]":
    """Returns the words that precede the script, given a launcher's options."""
    if options.no_python:
        return []
    return [sys.executable, "-u", "-m"] if options.module else [sys.executable, "-u"]


def _replace_deepspeed_launcher(plan: LaunchPlan, module: "Any") -> None:
    """Patches the ``deepspeed`` command, which would choose the GPUs itself."""

    def main(args: "list[str] | None" = None) -> None:
        options = module.parse_args(args)
        # DeepSpeed ignores a host file that does not exist.
        if options.hostfile != module.DLTS_HOSTFILE and os.path.isfile(options.hostfile):
            raise _unsupported(
                f"DeepSpeed's host file ({options.hostfile}); remove --hostfile, and pass"
                " --nnodes or --hosts to `muster run`"
            )
        if options.autotuning:
            raise _unsupported("DeepSpeed's --autotuning; remove it")
        hosts = options.include.split("@")
        num_processes = options.num_gpus if options.num_gpus > 0 else len(hosts[0].split(","))
        _check_size(plan, num_nodes=max(options.num_nodes, len(hosts)), num_processes=num_processes)
        rank_option = [] if options.no_local_rank else [f"--local_rank={os.environ.get('LOCAL_RANK', '0')}"]
        _run([*_interpreter(options), options.user_script, *rank_option, *options.user_args])

    module.main = main


def _replace_accelerate_deepspeed(plan: LaunchPlan, module: "Any") -> None:
    """Patches ``accelerate launch --use_deepspeed``, which would need the package."""

    def launch(options: "Any") -> None:
        _check_size(plan, num_nodes=options.num_machines or 1, num_processes=options.num_processes or 1)
        _, variables = module.prepare_deepspeed_cmd_env(options)
        os.environ.update({**variables, **_initial_values})
        _run([*_interpreter(options), options.training_script, *options.training_script_args])

    module.deepspeed_launcher = launch


def _refuse_deepspeed_engine(plan: LaunchPlan, module: "Any") -> None:
    def refuse(name: str, remedy: str, *_: object, **__: object) -> None:
        raise _unsupported(
            f"{name}; {remedy}, or use `muster run` without --adapt as a replacement for"
            " torchrun, which restarts from your last checkpoint"
        )

    module.initialize = partial(refuse, "deepspeed.initialize", "pass the configuration to a Transformers trainer")
    if plan.kind != "groups":
        # It would join the ranks in a process group, which none of them could leave.
        name = "deepspeed.init_distributed without --group-size"
        module.init_distributed = partial(refuse, name, "remove the call or the deepspeed.zero.Init that makes it")
        module.comm.init_distributed = module.init_distributed


def _keep_placement(plan: LaunchPlan, module: "Any") -> None:
    """Patches the launcher that Accelerate uses on one GPU or on CPUs."""
    prepare = getattr(module, "prepare_simple_launcher_cmd_env", None)
    if prepare is None:
        return

    def prepare_in_place(args: "Any") -> "tuple[list[str], dict[str, str]]":
        # Accelerate has found only this rank's GPU. Without GPUs, it starts several processes only through MPI.
        starts_several = (plan.has_gpu and not args.cpu) or getattr(args, "mpirun_hostfile", None)
        num_processes = args.num_processes if starts_several else 1
        _check_size(plan, num_nodes=args.num_machines or 1, num_processes=num_processes or 1)
        command, variables = prepare(args)
        return command, {**variables, **_initial_values}

    module.prepare_simple_launcher_cmd_env = prepare_in_place


def _refuse_cloud(*_: object, **__: object) -> None:
    raise _unsupported("Axolotl's --cloud, which each rank would start; use `muster submit`")


def _unsupported(text: str) -> SystemExit:
    return SystemExit(f"error: --adapt does not support {text}")


def _check_size(plan: LaunchPlan, num_nodes: int, num_processes: int) -> None:
    if num_nodes > 1:
        raise _unsupported(
            f"a launcher with {num_nodes} nodes inside the command; remove its --nnodes,"
            " --num_nodes, --num_machines or NNODES, and pass --nnodes or --hosts to `muster run`"
        )
    num_shards = plan.adapted_replicas
    if num_shards is None:
        # This is the stock run of a check, whose adapted runs have already compared the sizes.
        return
    # A tool that is given no number counts the GPUs that this rank sees.
    num_visible = len((plan.gpus or "").split(","))
    if num_processes in (1, num_visible, num_shards * _group_size):
        return
    problem = (
        f"the command's launcher asks for {num_processes} processes, but the job has the global batch of"
        f" {num_shards * _group_size}"
    )
    options = f"--shards {num_processes // _group_size}"
    if num_processes % _group_size:
        options = f"--shards 1 --group-size {num_processes}"
    if num_processes < num_shards * _group_size:
        options += f" --nproc {num_processes}"
    advice = f"to match the launcher, start over with --fresh {options}"
    if not (plan.has_explicit_shards or plan.has_checkpoint):
        raise SystemExit(f"error: {problem}; {advice}, or pass --shards {num_shards} to keep the job's batch")
    if plan.is_first:
        warn(f"{problem} (--shards {num_shards}); {advice}", kind="accepted")
