"""Composes training programs from ordinary set-up, loop and clean-up code. Each is right under plain ``python``."""

import textwrap
from typing import NamedTuple

STEPS_PER_EPOCH = 4


class Part(NamedTuple):
    """Code for before, in and after the loop. ``{f}`` is a file name of its own. It may add to ``scale``."""

    before: str = ""
    loop: str = ""
    after: str = ""


CLEAN_UPS = [
    "os.makedirs('out', exist_ok=True)",
    "shutil.rmtree('out', ignore_errors=True)\nos.mkdir('out')",
    "if Path('out').exists():\n    shutil.rmtree('out')\nPath('out').mkdir()",
    "Path('out').mkdir(exist_ok=True)\nfor path in list(Path('out').glob('*.*')):\n    path.unlink()",
    "if os.path.isdir('out'):\n    os.rename('out', 'old')\n    shutil.rmtree('old')\nos.makedirs('out')",
    "subprocess.run(['rm', '-rf', 'out'], check=True)\nos.makedirs('out')",
    "shutil.rmtree('out', ignore_errors=True)\nos.system('mkdir -p out')",
    "subprocess.Popen(['rm', '-rf', 'out']).wait()\nos.makedirs('out')",
    "os.system('rm -rf out')\nassert not os.path.exists('out')\nos.mkdir('out')",
]

PARTS = [
    Part(
        before="""
        if os.path.exists('{f}.data'):
            os.remove('{f}.data')
        for number in range(3):
            with open('{f}.data', 'a') as file:
                print(number, file=file)
        scale += len(open('{f}.data').readlines()) / 10
        """
    ),
    Part(
        before="""
        Path('{f}.pid').unlink(missing_ok=True)
        os.close(os.open('{f}.pid', os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        Path('{f}.pid').write_text('running')
        """,
        after="os.remove('{f}.pid')",
    ),
    Part(
        before="""
        torch.save(model.state_dict(), '{f}.pt')
        scale += torch.load('{f}.pt')['weight'].abs().sum().item()
        """,
        loop="torch.save(model.state_dict(), '{f}.pt')",
    ),
    Part(
        before="{v} = open('{f}.log', 'w')\nprint('step', file={v})",
        loop="print(run.step, file={v}, flush=True)",
        after="{v}.close()",
    ),
    Part(
        before="Path('{f}.log').write_text('step,loss\\n')\nscale += len(Path('{f}.log').read_text()) / 100",
        loop="with open('{f}.log', 'a') as file:\n    print(run.step, run.means['loss'], file=file)",
        after="with open('{f}.log', 'a') as file:\n    print('done', file=file)",
    ),
    Part(
        before="{v} = gzip.open('{f}.log.gz', 'wt')",
        loop="print(run.step, run.means['loss'], file={v}, flush=True)",
        after="{v}.close()",
    ),
    Part(
        before="""
        with gzip.open('{f}.gz', 'wt') as file:
            file.write('0.25')
        scale += float(gzip.open('{f}.gz').read())
        """
    ),
    Part(
        before="""
        Path('{f}.db').unlink(missing_ok=True)
        {v} = sqlite3.connect('{f}.db')
        {v}.execute('create table rows (step primary key, loss)')
        scale += {v}.execute('select count(*) from rows').fetchone()[0]
        """,
        loop="with {v}:\n    {v}.execute('insert or replace into rows values (?, ?)', (run.step, run.means['loss']))",
        after="{v}.close()",
    ),
    Part(
        before="""
        Path('{f}.tmp').write_text('{{"step": -1}}')
        os.replace('{f}.tmp', '{f}.json')
        scale += json.load(open('{f}.json'))['step'] / 10
        """,
        loop="Path('{f}.tmp').write_text(json.dumps({{'step': run.step}}))\nPath('{f}.tmp').replace('{f}.json')",
    ),
    Part(before="subprocess.run('echo 0.5 > {f}.txt', shell=True, check=True)\nscale += float(open('{f}.txt').read())"),
    Part(loop="subprocess.run(f'echo {{run.step}} > {f}-{{run.step}}.txt', shell=True, check=True)"),
    Part(
        before="""
        shutil.copy('numbers.txt', '{f}.txt')
        with open('{f}.txt', 'r+') as file:
            file.truncate(4)
        scale += len(Path('{f}.txt').read_text().split()) / 10
        """,
        after="os.remove('{f}.txt')",
    ),
    Part(
        before="""
        shutil.rmtree('{f}', ignore_errors=True)
        os.makedirs('{f}-partial/tokens')
        Path('{f}-partial/tokens/0.txt').write_text('1')
        shutil.move('{f}-partial', '{f}')
        scale += len(os.listdir('{f}')) / 10
        """
    ),
    Part(
        loop="""
        torch.save(model.state_dict(), f'{f}-{{run.step}}.pt')
        Path(f'{f}-{{run.step - 2}}.pt').unlink(missing_ok=True)
        Path('{f}.latest').unlink(missing_ok=True)
        os.symlink(os.path.basename(f'{f}-{{run.step}}.pt'), '{f}.latest')
        """,
        after="shutil.copy('{f}.latest', '{f}-final.pt')",
    ),
    Part(
        before="""
        Path('{f}.step').write_text('')
        beside_code = Path(sys._getframe().f_code.co_filename).with_name('numbers.txt')
        scale += len(beside_code.read_text()) / 100 if beside_code.exists() else 0
        """
    ),
    Part(
        before="""
        for path in glob.glob('{f}-*.png'):
            os.remove(path)
        scale += len(glob.glob('{f}-*.png'))
        """,
        loop="Path(f'{f}-{{run.step}}.png').write_bytes(bytes([run.step]))",
    ),
    Part(
        before="{v} = open('{f}.log', 'w')",
        loop="print(run.step, file={v})",
        after="{v}.close()",
    ),
    Part(
        before="{v} = tempfile.mkdtemp(dir='..')\ntorch.save(model.state_dict(), f'{{{v}}}/best.pt')",
        loop="if run.step == 1:\n    torch.save(model.state_dict(), f'{{{v}}}/best.pt')",
        after="shutil.copy(f'{{{v}}}/best.pt', '{f}.pt')",
    ),
    Part(
        before="{v} = open('{f}.txt', 'w')",
        after="print(model.weight.tolist(), file={v})\n{v}.close()",
    ),
    Part(
        after="""
        if os.path.exists('{f}.json'):
            os.rename('{f}.json', '{f}.bak')
        Path('{f}.json').write_text(json.dumps(model.bias.tolist()))
        Path('{f}.bak').unlink(missing_ok=True)
        """
    ),
]

_PROGRAM = """\
import glob, gzip, json, os, shutil, sqlite3, subprocess, sys, tempfile
from pathlib import Path
import muster, torch

def disturb(place):
    if os.path.exists(path := f"../events/{{place}}-{{run.step}}"):
        event = Path(path).read_text()
        os.remove(path)
        if "comment" in event:
            os.system("echo '# an idea' >> train.py")
        if "kill" in event:
            os.kill(os.getpid(), 9)
        raise RuntimeError("a passing fault")

torch.manual_seed(0)
x = torch.randn({num_samples}, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scale = 1
{before}
run = muster.Run(model, optimizer)
for step in run.steps(x, batch_size=8, epochs=int(sys.argv[1])):
    for inputs in step:
        disturb("batch")
        loss = (model(inputs) - scale * inputs.sum(1, keepdim=True)).pow(2).mean()
        loss.backward()
        run.log(loss=loss)
    optimizer.step()
{loop}
    disturb("update")
run.export("out/model.safetensors")
{after}
"""


def compose(generator):
    """Return the text of a program, which takes its number of epochs as its argument."""
    parts = [Part(before=generator.choice(CLEAN_UPS))]
    for number, part in enumerate(generator.sample(PARTS, k=generator.randint(3, 6))):
        names = {"f": f"{generator.choice(['', 'out/', 'out/'])}file{number}", "v": f"handle{number}"}
        parts.append(Part(*(textwrap.dedent(code).strip().format(**names) for code in part)))
    before, loop, after = ("\n".join(filter(None, codes)) for codes in zip(*parts, strict=True))
    return _PROGRAM.format(
        num_samples=8 * STEPS_PER_EPOCH, before=before, loop=textwrap.indent(loop, "    "), after=after
    )
