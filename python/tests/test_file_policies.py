"""Every operation under every policy, in plain Python processes: no trained file is lost, and the program sees what it
would see without Muster.
"""

import gzip
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from test_input_record import Site, texts

TRAIN = "recorder.enter_loop(); recorder.enter_loop()\n"

# A first start, which is killed after its first step.
FIRST_START = f"""
os.makedirs("run/best")
open("run/settings.json", "w").write("first")
log = open("run/train.log", "w", buffering=1)
log.write("header\\n")
open("run/metrics.csv", "w").write("loss\\n")
{TRAIN}
log.write("step 1\\n")
open("run/metrics.csv", "a").write("1\\n")
open("run/best/model.pt", "w").write("trained")
os.system("echo native > run/best/table.arrow")
recorder.complete_step()
"""
TRAINED = {
    "run/best/model.pt": "trained",
    "run/best/table.arrow": "native\n",
    "run/metrics.csv": "loss\n1\n",
    "run/train.log": "header\nstep 1\n",
}

# Each destroys `path`.
OPERATIONS = [
    "open(path, 'w').close()",
    "os.close(os.open(path, os.O_WRONLY | os.O_TRUNC))",
    "os.truncate(path, 2)",
    "descriptor = os.open(path, os.O_RDWR); os.ftruncate(descriptor, 1); os.close(descriptor)",
    "with open(path, 'r+') as file: file.write('x'); file.truncate()",
    "open(path, 'a').truncate(0)",
    "os.rename(path, 'backup'); os.remove('backup')",
    "shutil.move(path, 'old.pt'); open('old.pt', 'a').write('more')",
    "type('Holder', (), {'open': open})().open(path, 'w').close()",
    "os.remove(path); open(path, 'x').write('new')",
    "os.remove(path); open(path, 'a').write('new')",
    "open('new', 'w').write('new'); os.replace('new', path)",
    "pathlib.Path(path).write_text('new')",
    "shutil.copy('run/metrics.csv', path)",
    "gzip.open(path, 'wb').close(); assert gzip.open(path).read() == b''; os.remove(path)",
    "[each.unlink() for each in list(pathlib.Path('run').rglob('*.*'))]",
    "shutil.rmtree('run'); os.makedirs('run/best'); open('run/best/other', 'w').write('new')",
    "os.rename('run', 'run.old'); os.mkdir('run')",
    "shutil.move('run', 'run.old'); shutil.rmtree('run.old')",
    "subprocess.run([sys.executable, '-Bc', f'import os; os.remove({path!r})'], check=True)",
]
COMMANDS = [
    "os.system('rm -rf run'); os.mkdir('run')",
    "subprocess.check_call(['rm', '-r', 'run'])",
    "subprocess.Popen(['rm', path]).wait()",
    "os.popen('mv run/best elsewhere').close()",
    "shutil.rmtree('run'); os.system('mkdir -p run/best'); open('run/best/other', 'w').write('new')",
]
IMPORTS = "import gzip, os, pathlib, shutil, subprocess, sys\n"
LISTING = "\nprint(sorted((str(it), it.is_file() and it.read_text()) for it in pathlib.Path().rglob('*')))\n"


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.run(FIRST_START)
    return site


def plain_output(site, code):
    copy = shutil.copytree(site.project, site.project.with_name("copy"), symlinks=True)
    return subprocess.run([sys.executable, "-Bc", code], cwd=copy, capture_output=True, text=True, check=True).stdout


def without_copies(listing):
    return [entry for entry in eval(listing.splitlines()[0]) if not entry[0].startswith("muster-replaced")]


@pytest.mark.full
@pytest.mark.parametrize("policy", ["restart", "join", "missing outputs", "sandbox"])
def test_operations_are_seen_by_the_program_and_change_no_trained_file(tmp_path, policy):
    for number, operation in enumerate(OPERATIONS + ([] if policy == "sandbox" else COMMANDS)):
        site = Site(tmp_path / str(number))
        site.run(FIRST_START)
        path = ("run/best/model.pt", "run/best/table.arrow")[(number + (policy == "join")) % 2]
        code = f"{IMPORTS}path = {path!r}\n{operation}{LISTING}"
        expected = plain_output(site, code)
        if policy == "sandbox":
            output = site.run_in_sandbox(code)
        elif policy == "missing outputs":
            site.submit_again()
            output = site.run(f"{code}recorder.enter_loop()", rerun="missing_outputs")
        else:
            output = site.run(code + TRAIN, is_first=policy == "restart")
        assert without_copies(output) == without_copies(expected), operation
        assert TRAINED.items() <= texts(site.project).items(), operation


@pytest.mark.full
@pytest.mark.parametrize("rerun", ["requested", "missing_outputs", "fork"])
def test_code_after_the_loop_loses_no_earlier_result(tmp_path, rerun):
    for number, operation in enumerate(OPERATIONS):
        site = Site(tmp_path / str(number))
        site.run(FIRST_START)
        code = f"{IMPORTS}path = 'run/best/model.pt'\n{operation}{LISTING}"
        expected = plain_output(site, code)
        if rerun == "fork":
            site.submit_again({"kind": "foreign", "names": list(TRAINED)})
            output = site.run(f"{TRAIN}recorder.complete_step(); recorder.leave_loop(2)\n{code}")
        else:
            site.submit_again()
            output = site.run(f"recorder.enter_loop(); recorder.leave_loop(1)\n{code}", rerun=rerun)
        assert without_copies(output) == without_copies(expected), operation
        copies = texts(site.project / "muster-replaced") if rerun != "missing_outputs" else {}
        assert "trained" in (texts(site.project).get("run/best/model.pt"), *copies.values()), operation


def test_refused_command_changes_no_file(tmp_path):
    for number, operation in enumerate(OPERATIONS + COMMANDS[:3]):
        site = Site(tmp_path / str(number))
        site.run(FIRST_START + "recorder.leave_loop(1); open('run/result.txt', 'w').write('final')")
        before = texts(site.project)
        site.submit_again()
        code = f"{IMPORTS}open('new.json', 'w').write('second'); path = 'run/result.txt'\n{operation}\n"
        site.run(f"{code}recorder.enter_loop(); recorder.is_refused = True")
        assert texts(site.project) == before, operation


@pytest.mark.parametrize("seed", range(3))
def test_random_operations_of_a_restart_behave_as_real_ones(tmp_path, seed):
    site = Site(tmp_path)
    script = str(Path(__file__).with_name("file_operations.py"))
    operations = f"import runpy, sys; sys.argv[1:] = ['{{}}']; runpy.run_path({script!r})\n"
    site.run(f"{TRAIN}{operations.format(seed)}recorder.complete_step()")
    is_trained = lambda path: path.is_file() and not path.is_symlink() and path.suffix != ".db"  # noqa: E731
    trained = {path: path.read_bytes() for path in site.project.rglob("*") if is_trained(path) and path.stat().st_size}
    expected = plain_output(site, operations.format(seed + 100))
    # A temporary file in a folder that is really a file looks like a write that bypasses the view, and leaves a copy.
    lines = site.run(operations.format(seed + 100)).splitlines()
    lines = [re.sub("(, )?'muster-replaced'", "", line) for line in lines if not line.startswith("./muster-replaced")]
    assert lines == expected.splitlines()
    assert trained and all(path.read_bytes().startswith(contents) for path, contents in trained.items())


def test_files_in_a_cache_folder_and_behind_a_link_are_protected(tmp_path):
    site = Site(tmp_path)
    (site.project / "out").symlink_to(site.outside)
    paths = ["out/a.pt", f"{site.outside}/hub/b.pt", f"{site.outside}/.cache/c.pt"]
    set_up = f"paths = {paths}\n[os.makedirs(os.path.dirname(path), exist_ok=True) for path in paths]\n"
    set_up += "[os.remove(path) for path in paths if os.path.exists(path)]\n"
    site.run(
        f"{set_up}{TRAIN}[open(it, 'w').write('1') for it in paths]; recorder.complete_step()",
        HF_HOME=str(site.outside),
    )
    site.run(set_up + TRAIN, HF_HOME=str(site.outside))
    assert texts(site.outside) == dict.fromkeys(["a.pt", "hub/b.pt", ".cache/c.pt"], "1")


def test_log_continues_and_settings_are_written_again(site):
    code = f"""
os.mkdir("run")
open("run/settings.json", "w").write("second")
log = open("run/train.log", "w")
log.write("header\\n")
print(log.name)
{TRAIN}
log.write("step 2\\n")
log.close()
"""
    assert site.run(code).startswith("run/train.log\nnote: the code before the loop has run again")
    assert texts(site.project) == TRAINED | {"run/settings.json": "second", "run/train.log": "header\nstep 1\nstep 2\n"}


def test_log_that_is_flushed_only_after_the_loop_is_continued_and_a_result_is_replaced(tmp_path):
    site = Site(tmp_path)
    for value in (1, 2):
        site.run(f"""
log, result = open("log", "w"), open("result", "w")
{TRAIN}
log.write("{value}"), recorder.complete_step(), recorder.leave_loop(1), result.write("{value}")
""")
        site.submit_again()
    assert texts(site.project) == {"log": "12", "result": "2"}


def test_kill_loses_no_buffered_line_of_a_completed_step(tmp_path):
    site = Site(tmp_path)
    for step in (1, 2):
        site.run(f"""
import gzip
logs = [open("text", "w"), gzip.open("text.gz", "wt")]
{TRAIN}
logs.append(open("late", "a"))
for log in logs:
    log.write("{step}")
recorder.complete_step()
{"os._exit(0)" if step == 1 else "logs[1].close()"}
""")
    assert [(site.project / name).read_text() for name in ("text", "late")] == ["12", "12"]
    assert gzip.decompress((site.project / "text.gz").read_bytes()) == b"12"


def test_rank_that_becomes_the_first_continues_its_log(tmp_path):
    site = Site(tmp_path)
    code = f"""
log = open("log", "w")
{TRAIN}
os.system("echo 1 >> log")
recorder.complete_step()
recorder.follow_role(is_first=True)
log.write("2")
"""
    site.run(code, is_first=False)
    assert texts(site.project) == {"log": "1\n2"}


def test_restart_can_rewrite_an_open_file_from_its_start(tmp_path):
    site = Site(tmp_path)
    for step in (1, 2):
        site.run(f"file = open('step', 'w')\n{TRAIN}file.seek(0); file.write('{step}'); recorder.complete_step()")
    assert texts(site.project) == {"step": "2"}


def test_program_reads_what_a_command_has_written_over_a_deleted_file(site):
    code = "os.remove('run/train.log'); os.system('echo new > run/train.log'); print(open('run/train.log').read())"
    assert site.run(code) == "new\n\n"


def test_open_log_continues_after_a_command_has_appended_to_it(site):
    site.run(f"log = open('run/train.log', 'w'); os.system('echo gpu >> run/train.log')\n{TRAIN}log.write('step 2')")
    assert (site.project / "run/train.log").read_text() == "header\nstep 1\ngpu\nstep 2"


def test_link_of_the_loop_survives_a_shell_command(site):
    site.run(f"{TRAIN}os.symlink('best/model.pt', 'run/latest'); recorder.complete_step()")
    site.run(f"os.system('rm -rf run'); assert not os.path.lexists('run/latest')\n{TRAIN}")
    assert (site.project / "run/latest").readlink() == Path("best/model.pt")


def test_files_of_training_continue_in_the_folder_that_each_process_chooses(tmp_path):
    site = Site(tmp_path)
    steps = {
        1: "write('best', 'a', '1'); write('last', 'w', '1'); write('old', 'w', '1'); write('rows', 'a', '1')",
        2: "write('last', 'w', '2'); write('rows', 'a', '2'); os.remove(f'{folder}/old')",
        3: "write('rows', 'a', '3')",
    }
    script = f"""
folder = os.environ["FOLDER"]
os.makedirs(folder)
def write(name, mode, text):
    with open(f"{{folder}}/{{name}}", mode) as file:
        file.write(text)
write("best", "w", "initial ")
{TRAIN}
exec(os.environ["STEP"])
recorder.complete_step()
"""
    site.write(train_py=script)
    for step, code in steps.items():
        site.run("import runpy; runpy.run_path('train.py', globals())", FOLDER=f"runs/{step}/weights", STEP=code)
    first = {"best": "initial 1", "last": "1", "old": "1", "rows": "1"}
    assert texts(site.project / "runs/1/weights") == first
    assert texts(site.project / "runs/3/weights") == {"best": "initial 1", "last": "2", "rows": "123"}


def test_new_paths_get_only_the_files_that_they_stand_for(tmp_path):
    site = Site(tmp_path)
    script = f"""
import shutil
number = os.environ["NUMBER"]
def save(name, text):
    open(name, "w").write(text)
if not os.path.exists("loss"):
    save("loss", "inf")
save(f"config-{{number}}", "config")
save(f"rows-{{number}}", "")
os.mkdir(number)
{TRAIN}
save("loss", "1")
open(f"rows-{{number}}", "a").write(number)
exec(os.environ["STEP"])
recorder.complete_step()
"""
    site.write(train_py=script)
    steps = {
        "1": "save('1/best', '1'); shutil.rmtree('1')",
        "2": "save('2/best', '2')",
        "3": "os.system('cat 3/best > seen; echo 3 > 3/best')",
    }
    for number, code in steps.items():
        site.run("import runpy; runpy.run_path('train.py', globals())", NUMBER=number, STEP=code)
    expected = {"config-2": "config", "rows-2": "2", "seen": "2", "2/best": "2", "3/best": "3\n"}
    assert expected.items() <= texts(site.project).items()


def test_copies_follow_a_trainer_that_stays_in_the_earlier_folder(tmp_path):
    site = Site(tmp_path)
    script = f"""
import shutil
own = os.environ["NUMBER"]
def save(name, text):
    os.makedirs(os.path.dirname(name), exist_ok=True)
    with open(name, "w") as file:
        file.write(text)
os.mkdir(own)
save(f"{{own}}/settings", own)
recorder.replace_folder(own, "1")
{TRAIN}
save(f"{{own}}/notes", own)
if own == "1":
    save("1/last", "1"), save("1/unwanted", "1"), save("1/archived", "1")
    save("1/partial/weights", "1"), os.rename("1/partial", "1/step-1")
    recorder.complete_step()
else:
    os.remove("2/unwanted"), os.system("rm 1/archived")
    assert open("2/last").read() == "1"
    save("1/last", "2")
    assert open("2/last").read() == "2"
    shutil.rmtree("1/step-1"), os.mkdir("1/step-2"), os.system("printf 2 > 1/step-2/weights")
    recorder.complete_step(), recorder.leave_loop(2)
    assert os.path.exists("2/step-2/weights") and not os.path.exists("2/step-1")
    save("1/best", "2")
    assert "best" in os.listdir("2")
    save("1/last", "3"), os.system("printf 44 > 2/best; touch -d '1 second' 2/best")
"""
    site.write(train_py=script)
    for number in "12":
        site.run("import runpy; runpy.run_path('train.py', globals())", NUMBER=number)
    expected = {"settings": "2", "notes": "2", "step-2/weights": "2", "last": "3", "best": "44", "archived": "1"}
    assert texts(site.project / "2") == expected
    assert {"2/last", "2/step-2/weights"} <= set(site.names("written"))


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ("shutil.rmtree('1')", {"2/best/weights": "1"}),
        ("os.rename('2', 'final')", {"1/best/weights": "1", "final/best/weights": "1"}),
        ("shutil.rmtree('2')", {"1/best/weights": "1"}),
    ],
)
def test_program_can_delete_or_rename_either_folder(tmp_path, step, expected):
    site = Site(tmp_path)
    set_up = "import shutil\nown = os.environ['NUMBER']\nos.mkdir(own)\nrecorder.replace_folder(own, '1')\n"
    site.write(train_py=f"{set_up}{TRAIN}exec(os.environ['STEP'])\nrecorder.complete_step(), recorder.leave_loop(1)")
    save = "os.mkdir('1/new'); open('1/new/weights', 'w').write('1'); os.rename('1/new', '1/best')"
    for number, code in {"1": save, "2": step}.items():
        site.run("import runpy; runpy.run_path('train.py', globals())", NUMBER=number, STEP=code)
    assert {name: text for name, text in texts(site.project).items() if name != "train.py"} == expected


def test_files_of_a_renamed_folder_continue(tmp_path):
    site = Site(tmp_path)
    site.write(train_py=f"os.mkdir(os.environ['NUMBER'])\n{TRAIN}exec(os.environ['STEP']), recorder.complete_step()")
    save = "os.mkdir('1/new'); open('1/new/weights', 'w').write('1'); os.rename('1/new', '1/best')"
    for number, code in {"1": save, "2": ""}.items():
        site.run("import runpy; runpy.run_path('train.py', globals())", NUMBER=number, STEP=code)
    assert texts(site.project / "2") == {"best/weights": "1"}


def test_copies_follow_a_trainer_behind_a_link(tmp_path):
    site = Site(tmp_path)
    (site.project / "runs").symlink_to(site.outside)
    set_up = "own = 'runs/' + os.environ['NUMBER']\nos.mkdir(own)\nrecorder.replace_folder(own, 'runs/1')\n"
    step = "open('runs/1/last', 'w').write(own); assert open(own + '/last').read() == own; recorder.complete_step()"
    site.write(train_py=set_up + TRAIN + step)
    for number in "12":
        site.run("import runpy; runpy.run_path('train.py', globals())", NUMBER=number)
    assert texts(site.outside) == {"1/last": "runs/2", "2/last": "runs/2"}


def test_only_the_first_rank_gets_the_files_of_a_folder_that_it_has_not_created(tmp_path):
    site = Site(tmp_path)
    end = "open('shared/last', 'w').write('1'); recorder.leave_loop(1)"
    (site.project / "shared").mkdir()
    for own in ("first", "second"):
        site.run(f"recorder.replace_folder({own!r}, 'shared'); {TRAIN}{end}", is_first=own == "first")
    assert texts(site.project) == {"shared/last": "1", "first/last": "1"}


def test_streams_maps_and_databases_that_stay_open_keep_what_training_has_written(tmp_path):
    site = Site(tmp_path)
    for value in (1, 2):
        output = site.run(f"""
import bz2, gzip, mmap, pathlib, sqlite3
compressed, other = gzip.open("log.gz", "wt"), bz2.open("log.bz2", "wt")
with open("losses", "w+b") as file:
    file.truncate(3)
    losses = mmap.mmap(file.fileno(), 3)
pathlib.Path("runs.db").unlink(missing_ok=True)
database = sqlite3.connect("runs.db")
database.execute("create table rows (value)")
{TRAIN}
print({value}, file=compressed, flush=True), print({value}, file=other), other.close()
losses[{value}] = {value}
with database:
    database.execute("insert into rows values ({value})")
recorder.complete_step()
{value} == 1 and os._exit(0)
compressed.close()
""")
    assert gzip.decompress((site.project / "log.gz").read_bytes()) == b"1\n2\n"
    assert "log.bz2 cannot be continued, so its earlier contents are in" in output
    assert subprocess.check_output([sys.executable, "-c", BZ2], cwd=site.project) == b"1\n2\n"
    assert (site.project / "losses").read_bytes() == bytes([0, 1, 2])
    with closing(sqlite3.connect(site.project / "runs.db")) as database:
        assert database.execute("select * from rows").fetchall() == [(1,), (2,)]


BZ2 = "import bz2; [print(bz2.open(name, 'rt').read(), end='') for name in ('log.1.bz2', 'log.bz2')]"


@pytest.mark.parametrize("move", ["os.rename", "shutil.move"])
@pytest.mark.parametrize("is_first", [True, False])
def test_set_up_code_can_replace_its_own_folder_link_and_database(tmp_path, move, is_first):
    site = Site(tmp_path)
    for value in range(3):
        code = f"""
import shutil, sqlite3
os.makedirs("partial/tokens")
open("partial/tokens/data", "w").write("{value}")
shutil.rmtree("prepared", ignore_errors=True)
{move}("partial", "prepared")
for name in ("latest", "index.db"):
    if os.path.lexists(name):
        os.remove(name)
os.symlink("prepared", "latest")
sqlite3.connect("index.db").execute("create table rows (number)")
{TRAIN}
recorder.complete_step()
"""
        site.run(code, is_first=is_first or not value)
    assert sorted(path.name for path in site.project.iterdir()) == ["index.db", "latest", "prepared"]
    assert texts(site.project / "prepared") == {"tokens/data": "2"}


def test_own_temporary_files_and_later_deletions_are_not_affected(site):
    code = f"""
import shutil
os.makedirs("work/empty")
open("work/part", "w").write("temporary")
os.system("echo native > work/other")
shutil.rmtree("work")
{TRAIN}
assert not os.path.exists("work")
shutil.rmtree("run/best")
"""
    assert site.run(code, is_first=False) == ""
    assert sorted(texts(site.project)) == ["run/metrics.csv", "run/settings.json", "run/train.log"]


def test_repeated_code_between_two_phases_keeps_the_files_of_the_first(site):
    code = """
recorder.enter_loop(), recorder.begin_repeated_code(0)
open("run/best/model.pt", "w").write("later weights")
recorder.end_repeated_code(), recorder.enter_loop()
"""
    site.run(code)
    assert TRAINED.items() <= texts(site.project).items()


def test_replaced_functions_are_pickled_like_the_originals(site):
    code = "import io, os, pickle, sqlite3; print(pickle.dumps([open, io.open, os.stat, os.remove, sqlite3.connect]))"
    assert site.run(f"{code}; assert type(open) is not type(len)") == plain_output(site, code)


def test_temporary_files_are_forgotten(tmp_path):
    site = Site(tmp_path)
    site.run(f"""
import tempfile
[tempfile.NamedTemporaryFile(dir=".").close() for _ in range(50)]
{TRAIN}
for number in range(50):
    open(f"{{number}}.tmp", "w").close(), os.replace(f"{{number}}.tmp", "last"), recorder.complete_step()
""")
    assert site.names("written") == ["last"]


def test_first_start_and_torchrun_scripts_clean_up(tmp_path, site):
    site.run("import shutil; shutil.rmtree('run')", kind="script")
    assert texts(site.project) == {}
    other = Site(tmp_path / "other")
    other.write(old_pt="earlier experiment")
    other.run("os.remove('old.pt')")
    assert texts(other.project) == {}
