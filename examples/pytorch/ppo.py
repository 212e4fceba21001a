"""Balance Gymnasium's CartPole with proximal policy optimization (Schulman and others, 2017).

muster run --nproc 2 ppo.py

Each iteration has one round in which the ranks play, and several in which they learn. A shard plays whole episodes
from its own random seed, so no environment has to survive a failure: another rank can play the same episodes again.
"""

import argparse
import random
from collections.abc import Callable
from statistics import mean

import gymnasium as gym
import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributions import Categorical

DISCOUNT, GAE_LAMBDA, CLIP = 0.99, 0.95, 0.2
REWARD_SCALE = 0.1  # keeps values below 10, which the critic reaches quickly
ROUNDS = ("play", *["learn"] * 16)
MOVES_PER_SHARD = 400  # the minimum in each iteration
SAMPLES_PER_SHARD = 256
NUM_TRAINING_SEEDS = 1 << 30

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--iterations", type=int, default=30, help=f"each takes {len(ROUNDS)} steps")
options = parser.parse_args()


def mlp(outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, outputs))


torch.manual_seed(0)
environment = gym.make("CartPole-v1")
actor, critic = mlp(2), mlp(1)
optimizer = torch.optim.Adam([*actor.parameters(), *critic.parameters()], 3e-3)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, options.iterations * ROUNDS.count("learn"))


@torch.no_grad()
def play(seed: int, choose: Callable[[Tensor], Tensor]) -> tuple[Tensor, Tensor, list[float], bool]:
    """Play an episode. Returns all states including the last, the actions, the rewards, and whether the pole fell."""
    states, actions, rewards = [torch.tensor(environment.reset(seed=seed)[0])], [], []
    while True:
        actions.append(int(choose(actor(states[-1]))))
        state, reward, has_fallen, is_out_of_time, _ = environment.step(actions[-1])
        states.append(torch.tensor(state))
        rewards.append(float(reward))
        if has_fallen or is_out_of_time:
            return torch.stack(states), torch.tensor(actions), rewards, has_fallen


@torch.no_grad()
def roll_out() -> dict[str, Tensor]:
    """Play an episode with sampled actions, and compute its generalized advantage estimates."""
    seed = random.randrange(NUM_TRAINING_SEEDS)
    states, actions, rewards, has_fallen = play(seed, lambda logits: logits.softmax(0).multinomial(1))
    values = critic(states).squeeze(1)
    if has_fallen:
        values[-1] = 0
    errors = REWARD_SCALE * torch.tensor(rewards) + DISCOUNT * values[1:] - values[:-1]
    estimates = errors.tolist()
    for move in reversed(range(len(estimates) - 1)):
        estimates[move] += DISCOUNT * GAE_LAMBDA * estimates[move + 1]
    advantages = torch.tensor(estimates)
    return {
        "states": states[:-1],
        "actions": actions,
        "log_probs": Categorical(logits=actor(states[:-1])).log_prob(actions),
        "advantages": advantages,
        "returns": advantages + values[:-1],
    }


def ppo_loss(rollouts: dict[str, Tensor]) -> Tensor:
    """Return the clipped policy loss plus the value loss, on a random sample of the rollouts."""
    rows = torch.randint(len(rollouts["states"]), (SAMPLES_PER_SHARD,))
    batch = {name: values[rows] for name, values in rollouts.items()}
    advantages = (batch["advantages"] - rollouts["advantages"].mean()) / (rollouts["advantages"].std() + 1e-8)
    ratios = (Categorical(logits=actor(batch["states"])).log_prob(batch["actions"]) - batch["log_probs"]).exp()
    policy_loss = -torch.minimum(ratios * advantages, ratios.clamp(1 - CLIP, 1 + CLIP) * advantages).mean()
    return policy_loss + F.mse_loss(critic(batch["states"]).squeeze(1), batch["returns"])


run = muster.Run(actor, critic, optimizer, schedule, shards=4, reserve_bytes=1 << 20)
for step in run.steps(count=options.iterations, rounds=ROUNDS):
    if step.round == "play":
        for _ in step:
            lengths: list[int] = []
            while sum(lengths) < MOVES_PER_SHARD:
                episode = roll_out()
                step.gather(**episode)
                lengths.append(len(episode["actions"]))
            run.log(episode_length=mean(lengths))
        run.state["rollouts"] = step.gathered  # the episodes of all ranks, which now survive failures
    else:
        for _ in step:
            loss = ppo_loss(run.state["rollouts"])
            loss.backward()
            run.log(loss=loss)
        nn.utils.clip_grad_norm_(actor.parameters(), 0.5)
        optimizer.step()
        schedule.step()

if run.is_first:
    returns = [sum(play(NUM_TRAINING_SEEDS + number, torch.argmax)[2]) for number in range(50)]
    print(f"result: mean_return={mean(returns):.2f} episodes={len(returns)}")
