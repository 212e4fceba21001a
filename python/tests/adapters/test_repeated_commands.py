"""Seeded sequences of runs, kills, edits and repetitions, on a project with ``src``, Hydra and a variable.

After each command, the weights are those of a fresh run with the present inputs, or a message has named the change.
"""

import random
import subprocess

import pytest
from repetition_case import PROGRAM, RepetitionCase

COMPOSE = """
import hydra
with hydra.initialize_config_dir(config_dir=os.path.abspath("conf"), version_base=None):
    config = hydra.compose("config")
penalty = float(config.decay)
"""

MULTIRUN = """
import hydra, muster, torch

@hydra.main(config_path="conf", config_name="config", version_base=None)
def main(config):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), config.lr)
    for step in muster.Run(model, optimizer).steps(count=1):
        for _ in step:
            model(torch.ones(1)).sum().backward()
        optimizer.step()

main()
"""

# The name that a message must have for each input, the file that it is in, and its two values.
INPUTS = {
    "losses.py": ("../src/lab/losses.py", "pow(2)", "pow(4)"),
    "small.yaml": ("conf/optimizer/small.yaml", "0.05", "0.02"),
    "labels.txt": ("labels.txt", "1", "2"),
    "PENALTY": (None, "0", "0.1"),
    "DECAY": (None, "0", "0.2"),
}


class SequenceTest(RepetitionCase):
    def setUp(self):
        super().setUp()
        program = PROGRAM.replace('config = json.load(open("sft.json"))', COMPOSE)
        (self.directory / "train.py").write_text(program.replace("penalty = float(os", "penalty += float(os"))
        (self.directory / "conf/optimizer").mkdir(parents=True)
        (self.directory / "conf/optimizer/small.yaml").write_text("# @package _global_\nlr: 0.05")
        (self.directory / "conf/config.yaml").write_text("defaults: [optimizer: small, _self_]\ndecay: ${oc.env:DECAY}")
        self.values = dict.fromkeys(INPUTS, 0)
        self.fresh_weights = {}

    def variables(self):
        return {name: texts[self.values[name]] for name, (file, *texts) in INPUTS.items() if file is None}

    def toggle(self, name):
        """Return the shell command that gives an input its other value."""
        file, *texts = INPUTS[name]
        old = texts[self.values[name]]
        self.values[name] = 1 - self.values[name]
        return f"sed -i 's/{old}/{texts[self.values[name]]}/' {file}" if file else "true"

    def weights(self):
        return (self.directory / "model.safetensors").read_bytes()

    def expected_weights(self, epochs):
        key = (epochs, *self.values.values())
        if key not in self.fresh_weights:
            # The copy is another project, and leaves this one's results alone.
            self.shell(f"rm -rf ../copy; cp -r . ../copy; rm -rf {self.root}/other-state")
            own = self.directory
            self.directory = self.root / "copy"
            self.start(epochs=epochs, MUSTER_STATE=str(self.root / "other-state"), **self.variables())
            self.fresh_weights[key] = self.weights()
            self.directory = own
        return self.fresh_weights[key]

    def shell(self, command):
        subprocess.run(command, shell=True, cwd=self.directory, check=True)

    def check_sequence(self, seed, length):
        generator = random.Random(seed)
        epochs = 1
        self.start(**self.variables())
        trained = dict(self.values)
        # Whether the job has continued with a change, which the user was told then.
        is_mixed = False
        for number in range(length):
            action = generator.choice(["repeat", "unrelated", "edit", "edit", "extend", "kill"])
            context = f"seed {seed}, action {number}: {action}"
            if action == "unrelated":
                self.shell(f"echo '# {number}' >> plot.py; echo 'lr: 9' > conf/optimizer/unused-{number}.yaml")
            elif action == "edit":
                self.shell(self.toggle(generator.choice(sorted(INPUTS))))
            elif action == "extend":
                epochs += 1
            elif action == "kill":
                expected = self.expected_weights(epochs)
                variables = self.variables()
                trained = dict(self.values)
                (self.root / "crash.sh").write_text(self.toggle(generator.choice(["losses.py", "small.yaml"])))
                self.start("--fresh", epochs=epochs, **variables)
                self.assertFalse((self.root / "crash.sh").exists(), context)
                self.assertEqual(self.weights(), expected, context)
                is_mixed = False

            changed = [name for name in INPUTS if self.values[name] != trained[name]]
            before = self.files()
            code, output = self.attempt(epochs)
            for name in INPUTS:
                self.assertEqual(name in output, name in changed, f"{context}: {name}\n{output}")
            if action == "extend":
                if code == 0:
                    is_mixed = is_mixed or bool(changed)
                    trained = dict(self.values)
                else:
                    epochs -= 1
            elif code == 0 and not changed:
                self.assertNotRegex(output, "note:", context)
                self.assertEqual(self.files(), before, context)
            if not changed:
                self.assertEqual(code, 0, f"{context}\n{output}")
            if not changed and not is_mixed:
                self.assertEqual(self.weights(), self.expected_weights(epochs), context)

    def attempt(self, epochs):
        result = self.try_muster("run", "--detect-ms=20000", *self.command(epochs, ()), **self.variables())
        return result.returncode, result.stdout + result.stderr

    @pytest.mark.full
    def test_short_sequence(self):
        self.check_sequence(seed=5, length=4)

    @pytest.mark.full
    def test_long_sequences(self):
        for seed in range(4):
            with self.subTest(seed):
                self.setUp()
                self.check_sequence(seed, length=10)

    def test_multirun_gets_a_remedy_without_a_traceback(self):
        (self.directory / "train.py").write_text(MULTIRUN)
        command = self.command(epochs="--multirun", arguments=["lr=0.1,0.2"])
        output = self.muster("run", "--detect-ms=20000", *command, code=1)
        self.assertIn("start a job for each", output)
        self.assertNotIn("Traceback", output)
