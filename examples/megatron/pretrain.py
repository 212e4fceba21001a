"""Pre-train a GPT with Megatron-Core, in replica groups.

muster run --nproc 2 --group-size 2 pretrain.py --tensor-parallel 2
"""

import gpt
import muster
import torch.distributed as dist
from megatron.core import parallel_state
from megatron_state import MegatronState


def main() -> None:
    args = gpt.parse_arguments()
    gpt.initialize(args)
    model = gpt.build_model(args)
    optimizer = gpt.build_optimizer(args, model)
    state = MegatronState([model], optimizer, gpt.build_scheduler(args, optimizer))
    samples = gpt.Samples(args.text, args.length)

    run = muster.Run(*state.parts)
    for step in run.steps(count=args.steps):
        unit = step.num_shards * parallel_state.get_data_parallel_world_size() * args.micro_batch_size
        if args.batch_size % unit:
            raise ValueError(f"--batch-size must be a multiple of {unit}, so that all micro-batches have one size")
        batch = range(run.step * args.batch_size, (run.step + 1) * args.batch_size)
        for shard in step:
            with state.accumulating():
                loss = gpt.forward_backward(args, model, samples, batch[shard :: step.num_shards])
            if loss is not None:
                run.log(loss=loss)
        state.step(args.batch_size)

    if run.in_first_group:
        state.gather_weights()
        gpt.save_model(model, args.output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
