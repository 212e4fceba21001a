"""Gallery entries for small PyTorch programs: a GAN, reinforcement learning, capsules and a neural Turing machine."""

import gzip
import json

from example import ROOT, Example, Score, Trained

DIGITS = "[1,797 digits](digits/README.md#data) of 8x8 pixels (Alpaydin and Kaynak, UCI)"
CARTPOLE = "Gymnasium's `CartPole-v1`"


def score_gan(trained: Trained) -> Score:
    values = trained.values
    return Score(
        f"{values['classes']:.0f} classes in 2,000 samples; the rarest has {100 * values['rarest']:.1f} %",
        "target: 10 classes of at least 2 % each, by a unanimous vote of the 5 nearest real digits",
        values["classes"] == 10,
    )


def score_cartpole(trained: Trained) -> Score:
    values = trained.values
    return Score(
        f"mean return {values['mean_return']:.1f} over {values['episodes']:.0f} validation episodes",
        "target: 475, of at most 500",
        values["mean_return"] >= 475,
    )


def score_capsules(trained: Trained) -> Score:
    """Compare with the built-in CNN, trained and tested on the same rows as in capsules.py."""
    with gzip.open(ROOT / "examples/digits/digits.csv.gz", "rt") as table:
        rows = list(table)
    train, test = trained.folder / "train.csv", trained.folder / "test.csv"
    train.write_text("".join(row for number, row in enumerate(rows) if number % 5))
    test.write_text("".join(rows[::5]))
    # A job needs a validation set. It gets the smallest one, which `--newest` keeps from choosing the parameters.
    settings = ["--set", f"data.source={json.dumps(str(train))}", "--set", "data.holdout=0.001"]
    trained.muster("train", "examples/digits/job.toml", "--fresh", "--nproc", "1", "--threads", "1", *settings)
    reference = json.loads(trained.muster("evaluate", "digits", test, "--newest", "--json"))["accuracy"]
    accuracy = trained.values["accuracy"]
    return Score(
        f"accuracy {100 * accuracy:.1f} %",
        f"built-in CNN on the same split: {100 * reference:.1f} %; target: within 1 point",
        accuracy >= reference - 0.01,
    )


def score_ntm(trained: Trained) -> Score:
    wrong, longer = trained.values["wrong_bits"], trained.values["wrong_bits_twice_as_long"]
    return Score(
        f"{100 * wrong:.2f} % wrong bits in 1,000 new sequences of length 8 ({100 * longer:.2f} % at length 16)",
        "target: under 1 % at length 8; guessing gives 50 %",
        wrong < 0.01,
    )


EXAMPLES = [
    Example("gan", "GAN", "muster run examples/pytorch/gan.py", DIGITS, score_gan),
    Example("dqn", "Deep RL: DQN", "muster run examples/pytorch/dqn.py", CARTPOLE, score_cartpole),
    Example("ppo", "Deep RL: PPO", "muster run examples/pytorch/ppo.py", CARTPOLE, score_cartpole),
    Example(
        "capsules",
        "Capsule network",
        "muster run examples/pytorch/capsules.py",
        f"{DIGITS}, instead of MNIST; every fifth is for validation",
        score_capsules,
    ),
    Example(
        "ntm",
        "Neural Turing machine",
        "muster run examples/pytorch/ntm.py",
        "Copy task: 1 to 8 random vectors of 8 bits, instead of up to 20",
        score_ntm,
    ),
]
