"""Lets a script start its own processes, and refuses a launcher that would repeat the training of another rank."""

import os
import sys
from functools import partial, wraps

from .imports import when_imported
from .plan import LaunchPlan, ScriptWorld
from .warnings import require_allowed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_AGENT_STORE_VARIABLE = "TORCHELASTIC_USE_AGENT_STORE"
# Set for the processes of a launcher inside the command. Their variables are that launcher's.
_INNER_VARIABLE = "MUSTER_PROGRAM_HAS_LAUNCHER"

_LIGHTNING_PACKAGES = ("lightning.fabric", "lightning_fabric")


def install(plan: LaunchPlan) -> None:
    """Patches PyTorch and the launchers when they are imported."""
    world = plan.world
    # In the stock run of a check, `launchers` reduces each launcher to one process.
    if world is None or plan.check or _INNER_VARIABLE in os.environ:
        return
    when_imported("torch.distributed.launcher.api", partial(_check_torchrun, plan, world))
    when_imported("deepspeed.launcher.runner", partial(_check_deepspeed, plan, world))
    environments = [f"{package}.plugins.environments" for package in _LIGHTNING_PACKAGES]
    if world.store:
        when_imported("torch.distributed.rendezvous", partial(_limit_agent_store, world.store))
        for package in environments:
            when_imported(f"{package}.torchelastic", _explain_lightning_error)
    else:
        # With torchrun's variables, these two join the job's world, whatever their settings are.
        when_imported("accelerate.utils.launch", partial(_check_accelerate, plan, world))
        for package in environments:
            when_imported(f"{package}.lightning", partial(_check_lightning, plan, world))


def _limit_agent_store(store: "tuple[str, int]", module: "Any") -> None:
    """Makes rank 0 of a process group on another port start its store. PyTorch would expect Muster to serve it."""
    create = getattr(module, "_create_c10d_store", None)
    if create is None:
        return
    store_host, store_port = store

    @wraps(create)
    def create_store(hostname: str, port: int, *args: "Any", **kwargs: "Any") -> "Any":
        if os.environ.get(_AGENT_STORE_VARIABLE) != "True" or _INNER_VARIABLE in os.environ:
            return create(hostname, port, *args, **kwargs)
        if port == store_port:
            # A script may replace only the address, and the store does not listen on loopback.
            return create(store_host if hostname in ("localhost", "127.0.0.1") else hostname, port, *args, **kwargs)
        os.environ[_AGENT_STORE_VARIABLE] = "False"
        try:
            return create(hostname, port, *args, **kwargs)
        finally:
            os.environ[_AGENT_STORE_VARIABLE] = "True"

    module._create_c10d_store = create_store


def _check_torchrun(plan: LaunchPlan, world: ScriptWorld, module: "Any") -> None:
    """Patches the function behind ``torchrun``, and behind ``accelerate launch`` on several GPUs."""
    launch = module.launch_agent

    @wraps(launch)
    def launch_agent(config: "Any", *args: "Any", **kwargs: "Any") -> "Any":
        # With port 0, as after --standalone, no other machine can find the rendezvous.
        is_private = config.rdzv_endpoint.endswith(":0")
        remedy = "remove its --standalone, --nnodes and --rdzv options, or use $NNODES, $MASTER_ADDR and $MASTER_PORT"
        _begin_launcher(plan, world, "torchrun", remedy, num_nodes=1 if is_private else config.max_nodes)
        return launch(config, *args, **kwargs)

    module.launch_agent = launch_agent


def _check_deepspeed(plan: LaunchPlan, world: ScriptWorld, module: "Any") -> None:
    main = module.main

    @wraps(main)
    def checked_main(args: "list[str] | None" = None) -> "Any":
        has_hosts = os.path.isfile(module.parse_args(args).hostfile)
        remedy = "give it a host file, or start the script with torchrun"
        _begin_launcher(plan, world, "deepspeed", remedy, num_nodes=sys.maxsize if has_hosts else 1)
        return main(args)

    module.main = checked_main


def _check_accelerate(plan: LaunchPlan, world: ScriptWorld, module: "Any") -> None:
    remedy = (
        "pass --num_machines $NNODES --machine_rank $NODE_RANK --main_process_ip $MASTER_ADDR"
        " --main_process_port $MASTER_PORT"
    )

    def prepare(original: "Any", options: "Any") -> "Any":
        _begin_launcher(plan, world, "accelerate launch", remedy, num_nodes=options.num_machines or 1)
        return original(options)

    for name in ("prepare_simple_launcher_cmd_env", "prepare_multi_gpu_env"):
        if hasattr(module, name):
            setattr(module, name, partial(prepare, getattr(module, name)))


def _check_lightning(plan: LaunchPlan, world: ScriptWorld, module: "Any") -> None:
    """Gives the environment of Lightning's own launcher the check that its others have."""

    def validate_settings(self: object, num_devices: int, num_nodes: int) -> None:
        _begin_launcher(plan, world, "Lightning launcher", f"set num_nodes={world.size}", num_nodes=num_nodes)

    module.LightningEnvironment.validate_settings = validate_settings


def _begin_launcher(plan: LaunchPlan, world: ScriptWorld, name: str, remedy: str, num_nodes: int) -> None:
    """Refuses a launcher that is set up for fewer nodes than there are copies of it.

    ``remedy`` says how to connect it to the other machines.
    """
    # A torchrun script with one rank on each machine may give each of them other work.
    is_repeated = num_nodes < world.size and (world.is_per_node or world.local_size > 1)
    if is_repeated and _INNER_VARIABLE not in os.environ:
        if world.is_per_node:
            problem = (
                f"the command's {name} does not connect to the job's {world.size} machines, so each would train"
                f" separately; {remedy}"
            )
        else:
            problem = (
                f"each of the job's {world.size} ranks would start {name}, and train separately in the same files;"
                " replace Muster's --nproc with --nodes 1 (or the number of machines), or pass the script without"
                f" {name}"
            )
        require_allowed("repeated-launcher", problem, plan)
    os.environ[_INNER_VARIABLE] = "1"


def _explain_lightning_error(module: "Any") -> None:
    """Adds the remedy to the error of a Lightning that would start its own processes without torchrun's variables."""
    environment = module.TorchElasticEnvironment
    validate = getattr(environment, "validate_settings", None)
    if validate is None:
        return

    @wraps(validate)
    def validate_settings(*args: "Any", **kwargs: "Any") -> None:
        try:
            validate(*args, **kwargs)
        except ValueError as error:
            if _INNER_VARIABLE not in os.environ:
                advice = "Pass that product to Muster's --nproc, or let Lightning start its processes with --nodes"
                error.args = (f"{error} {advice}",)
            raise

    environment.validate_settings = validate_settings
