"""Trains the example's model in Megatron's usual loop, without Muster."""

import gpt
import torch.distributed as dist

args = gpt.parse_arguments()
gpt.initialize(args)
model = gpt.build_model(args)
optimizer = gpt.build_optimizer(args, model)
scheduler = gpt.build_scheduler(args, optimizer)
samples = gpt.Samples(args.text, args.length)
for step in range(args.steps):
    model.zero_grad_buffer()
    optimizer.zero_grad()
    loss = gpt.forward_backward(args, model, samples, range(step * args.batch_size, (step + 1) * args.batch_size))
    is_updated, _, _ = optimizer.step()
    assert is_updated
    scheduler.step(increment=args.batch_size)
    if loss is not None and dist.get_rank() == dist.get_world_size() - 1:
        print(f"loss {float(loss)}", flush=True)
if model.ddp_config.overlap_param_gather:
    model.disable_forward_pre_hook(param_sync=True)
gpt.save_model(model, args.output)
dist.destroy_process_group()
