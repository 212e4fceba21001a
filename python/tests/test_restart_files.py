"""The set-up code of a restarted process does not destroy the files of its job."""

import pytest
from test_input_record import Site

# A first start, which is killed after its first step.
FIRST_START = """
os.makedirs("run/best")
open("run/settings.json", "w").write("first")
log = open("run/train.log", "w", buffering=1)
log.write("header\\n")
open("run/metrics.csv", "w").write("loss\\n")
recorder.enter_loop()
log.write("step 1\\n")
recorder.complete_step()
open("run/metrics.csv", "a").write("1\\n")
open("run/best/model.pt", "w").write("trained")
os.system("echo native > run/best/table.arrow")
"""
FILES = {
    "run/best/model.pt": "trained",
    "run/best/table.arrow": "native\n",
    "run/metrics.csv": "loss\n1\n",
    "run/settings.json": "first",
    "run/train.log": "header\nstep 1\n",
}


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.run(FIRST_START)
    return site


def contents(site):
    paths = (path for path in site.project.rglob("*") if path.is_file())
    return {str(path.relative_to(site.project)): path.read_text() for path in paths}


@pytest.mark.parametrize(
    "clean_up",
    [
        "shutil.rmtree('run'); os.makedirs('run/best')",
        "[path.unlink() for path in list(pathlib.Path('run').rglob('*.*'))]",
        "os.rename('run', 'run.old'); os.mkdir('run')",
        "shutil.move('run/best/model.pt', 'old.pt')",
        "os.mkdir('run')",
        "open('run/best/model.pt', 'w').close()",
        "os.remove('run/metrics.csv'); open('run/metrics.csv', 'x').close()",
        "open('new', 'w').close(); os.replace('new', 'run/best/model.pt')",
    ],
)
def test_clean_up_has_no_effect(site, clean_up):
    site.run(f"import pathlib, shutil\n{clean_up}\nrecorder.enter_loop()")
    assert contents(site) == FILES


@pytest.mark.parametrize("command", ["os.system('rm -rf run')", "subprocess.check_call(['rm', '-r', 'run'])"])
def test_files_that_a_command_deletes_are_put_back(site, command):
    output = site.run(f"import subprocess\n{command}\nos.makedirs('run')\nrecorder.enter_loop()")
    assert contents(site) == FILES
    assert "note: the program tried to delete run/" in output


def test_log_continues_and_settings_are_written_again(site):
    code = """
open("run/settings.json", "w").write("second")
log = open("run/train.log", "w")
log.write("header\\n")
open("run/metrics.csv", "w").close()
print(repr(open("run/metrics.csv").read()))
recorder.enter_loop()
log.write("step 2\\n")
log.close()
"""
    assert site.run(code) == "''\n"
    assert contents(site) == FILES | {"run/settings.json": "second", "run/train.log": "header\nstep 1\nstep 2\n"}


def test_result_that_is_opened_before_the_loop_and_written_after_it_is_replaced(tmp_path):
    site = Site(tmp_path)
    for value in (1, 2):
        site.run(f"file = open('result', 'w'); recorder.enter_loop(); recorder.complete_step(); file.write('{value}')")
    assert contents(site) == {"result": "2"}


@pytest.mark.parametrize("move", ["os.rename", "shutil.move"])
def test_set_up_code_can_replace_its_own_folder_link_and_database(tmp_path, move):
    code = f"""
import shutil, sqlite3
os.makedirs("partial/tokens")
open("partial/tokens/data", "w").write("prepared")
shutil.rmtree("prepared", ignore_errors=True)
{move}("partial", "prepared")
for name in ("latest", "index.db"):
    if os.path.lexists(name):
        os.remove(name)
os.symlink("prepared", "latest")
sqlite3.connect("index.db").execute("create table rows (number)")
recorder.enter_loop()
recorder.complete_step()
"""
    site = Site(tmp_path)
    for _ in range(2):
        site.run(code)
    assert sorted(path.name for path in site.project.iterdir()) == ["index.db", "latest", "prepared"]
    assert [path.name for path in (site.project / "prepared").rglob("*")] == ["tokens", "data"]


def test_own_temporary_files_and_later_deletions_are_not_affected(site):
    code = """
import shutil
os.makedirs("work/empty")
open("work/part", "w").write("temporary")
os.system("echo native > work/other")
shutil.rmtree("work")
assert not os.path.exists("work")
recorder.enter_loop()
shutil.rmtree("run/best")
"""
    assert site.run(code) == ""
    assert sorted(contents(site)) == ["run/metrics.csv", "run/settings.json", "run/train.log"]


def test_first_start_and_torchrun_scripts_clean_up(tmp_path, site):
    site.run("import shutil; shutil.rmtree('run')", kind="script")
    assert contents(site) == {}
    other = Site(tmp_path / "other")
    other.write(old_pt="earlier experiment")
    other.run("os.remove('old.pt')")
    assert contents(other) == {}
