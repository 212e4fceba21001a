"""Balance Gymnasium's CartPole with a deep Q-network, using double Q-learning and multi-step returns.

muster run --nproc 2 dqn.py

Each iteration has one round in which the ranks play, and several in which they learn. A shard plays whole episodes
from its own random seed, so no environment has to survive a failure. The replay buffer does, as part of `run.state`.
Training stops once the policy solves the validation episodes. The result is measured on other episodes.
"""

import argparse
import copy
import random
from statistics import mean

import gymnasium as gym
import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn

DISCOUNT, HORIZON = 0.99, 10
ROUNDS = ("play", *["learn"] * 24)
REPLAY_SIZE = 20_000
MOVES_PER_SHARD = 200  # the minimum in each iteration
SAMPLES_PER_SHARD = 128
NUM_TRAINING_SEEDS = 1 << 30
VALIDATION_SEEDS = range(NUM_TRAINING_SEEDS, NUM_TRAINING_SEEDS + 20)
TEST_SEEDS = range(VALIDATION_SEEDS.stop, VALIDATION_SEEDS.stop + 50)

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--iterations", type=int, default=120, help=f"the maximum; each takes {len(ROUNDS)} steps")
options = parser.parse_args()

torch.manual_seed(0)
environment = gym.make("CartPole-v1")
model = nn.Sequential(nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2))
target = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.Adam(model.parameters(), 2e-3)


@torch.no_grad()
def play(seed: int, exploration: float = 0.0) -> tuple[Tensor, Tensor, list[float], bool]:
    """Play an episode. Returns all states including the last, the actions, the rewards, and whether the pole fell."""
    states, actions, rewards = [torch.tensor(environment.reset(seed=seed)[0])], [], []
    while True:
        actions.append(random.randrange(2) if random.random() < exploration else int(model(states[-1]).argmax()))
        state, reward, has_fallen, is_out_of_time, _ = environment.step(actions[-1])
        states.append(torch.tensor(state))
        rewards.append(float(reward))
        if has_fallen or is_out_of_time:
            return torch.stack(states), torch.tensor(actions), rewards, has_fallen


def roll_out(exploration: float) -> dict[str, Tensor]:
    """Play an episode, and return a transition from each state to the one ``HORIZON`` moves later."""
    states, actions, rewards, has_fallen = play(random.randrange(NUM_TRAINING_SEEDS), exploration)
    starts = torch.arange(len(actions))
    ends = (starts + HORIZON).clamp(max=len(actions))
    upcoming_rewards = F.pad(torch.tensor(rewards), (0, HORIZON - 1)).unfold(0, HORIZON, 1)
    return {
        "states": states[starts],
        "actions": actions,
        "rewards": upcoming_rewards @ DISCOUNT ** torch.arange(HORIZON),
        "next_states": states[ends],
        "discounts": (DISCOUNT ** (ends - starts)).masked_fill((ends == len(actions)) & has_fallen, 0),
    }


def q_loss(replay: dict[str, Tensor]) -> Tensor:
    """Return the temporal-difference loss on a random sample of the replay buffer."""
    rows = torch.randint(len(replay["states"]), (SAMPLES_PER_SHARD,))
    batch = {name: values[rows] for name, values in replay.items()}
    with torch.no_grad():
        best_actions = model(batch["next_states"]).argmax(1, keepdim=True)
        next_values = target(batch["next_states"]).gather(1, best_actions).squeeze(1)
    values = model(batch["states"]).gather(1, batch["actions"].unsqueeze(1)).squeeze(1)
    return F.smooth_l1_loss(values, batch["rewards"] + batch["discounts"] * next_values)


def measure(seeds: Tensor) -> dict[str, float]:
    return {"return": mean(sum(play(seed)[2]) for seed in seeds.tolist())}


# The target network has no gradients, but `unfreeze` makes it part of the state.
run = muster.Run(model, target, optimizer, shards=2, unfreeze=target, reserve_bytes=48 * REPLAY_SIZE)
run.evaluate(VALIDATION_SEEDS, measure, every=5 * len(ROUNDS), batch_size=5)
for step in run.steps(count=options.iterations, rounds=ROUNDS):
    if step.round == "play":
        exploration = max(0.05, 1 - run.step / (20 * len(ROUNDS)))
        for _ in step:
            lengths: list[int] = []
            while sum(lengths) < MOVES_PER_SHARD:
                episode = roll_out(exploration)
                step.gather(**episode)
                lengths.append(len(episode["actions"]))
            run.log(episode_length=mean(lengths))
        for name, new in step.gathered.items():  # the transitions of all ranks
            run.state[name] = torch.cat([run.state.get(name, new[:0]), new])[-REPLAY_SIZE:]
        target.load_state_dict(model.state_dict())
        if run.evaluation.get("return", 0) >= 495:
            run.stop()
    else:
        for _ in step:
            loss = q_loss(run.state)
            loss.backward()
            run.log(loss=loss)
        nn.utils.clip_grad_norm_(model.parameters(), 10.0)
        optimizer.step()

if run.is_first:
    print(f"result: mean_return={measure(torch.tensor(TEST_SEEDS))['return']:.2f} episodes={len(TEST_SEEDS)}")
